"""ProxySQL servers send writes to the published primary only; a stand-in has their admin tables."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from datetime import timedelta

import pytest

from lab.eventually import eventually
from services.recovery.controller.state import NodeState
from services.recovery.core.cluster.record import Closure, ClusterRecord, Drain
from services.recovery.integrations.publish.proxysql import (
    ProxysqlAccount,
    ProxysqlPublisher,
    ProxysqlServer,
    resumed_hostgroups,
    wanted_hostgroups,
)
from services.recovery.integrations.publish.proxysql_statements import (
    ClusterHostgroups,
    ListedServer,
    WantedHostgroup,
    changes,
    require_distinct,
    wanted_readers,
    wanted_writer,
)
from services.shared.runtime.clock import utc_now
from services.shared.topology.key import InstanceKey
from tests.support.proxysql_stand_in import ProxysqlStandIn, proxysql_stand_in
from tests.support.recovery.topologies import CLUSTER, NOW, READ, key, primary, replica, snapshot

DB1, DB2 = InstanceKey("db1", 3306), InstanceKey("db2", 3306)


class Wanted:
    """What the hostgroups should have."""

    def __init__(self, *hostgroups: WantedHostgroup) -> None:
        self.hostgroups = hostgroups


@asynccontextmanager
async def publishing(wanted: Wanted, proxies: Sequence[ProxysqlStandIn]) -> AsyncIterator[ProxysqlPublisher]:
    account = ProxysqlAccount("admin", lambda: "admin")
    servers = [ProxysqlServer(f"127.0.0.1:{each.port}", account, timedelta(seconds=5)) for each in proxies]
    interval = timedelta(seconds=0.2)
    publisher = ProxysqlPublisher(servers, lambda: wanted.hostgroups, lambda: wanted.hostgroups, interval)
    running = asyncio.create_task(publisher.run())
    try:
        yield publisher
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


async def test_writer_follows_a_failover_on_each_server_and_difference_is_repaired() -> None:
    with proxysql_stand_in() as first, proxysql_stand_in() as second:
        first.answer(
            "INSERT INTO mysql_servers (hostgroup_id, hostname, port, max_connections) VALUES (10, 'db1', 3306, 77)"
        )
        first.answer("INSERT INTO mysql_servers (hostgroup_id, hostname, port) VALUES (20, 'db2', 3306)")
        first.answer("LOAD MYSQL SERVERS TO RUNTIME")
        second.broken = True
        wanted = Wanted(wanted_writer(10, DB1, failed=True))
        async with publishing(wanted, (first, second)) as publisher:
            publisher.notice()
            await eventually(lambda: first.history[-1] == [(20, "db2", 3306, "ONLINE")], within=10)
            assert (10, "db1", 3306, "OFFLINE_HARD") in first.listed("mysql_servers")

            wanted.hostgroups = (wanted_writer(10, DB2),)
            publisher.notice()
            after = [(10, "db2", 3306, "ONLINE"), (20, "db2", 3306, "ONLINE")]
            await eventually(lambda: first.history[-1] == after, within=10)
            await eventually(lambda: first.listed("disk.mysql_servers") == after, within=10)
            assert first.answer("SELECT max_connections FROM mysql_servers WHERE hostgroup_id = 10") == [
                {"max_connections": "77"}
            ]

            second.broken = False
            await eventually(lambda: second.listed("runtime_mysql_servers") == after[:1], within=10)

            second.answer("UPDATE mysql_servers SET hostname = 'db9'")
            second.answer("LOAD MYSQL SERVERS TO RUNTIME")
            await eventually(lambda: second.listed("runtime_mysql_servers") == after[:1], within=10)
            count = len(second.history)
            await asyncio.sleep(0.5)  # Several intervals: a correct server is not changed again.
            assert len(second.history) == count


def test_server_that_the_monitor_shunned_is_left_to_it() -> None:
    shunned = [ListedServer(DB1, "SHUNNED")]
    assert changes(wanted_writer(10, DB1), [ListedServer(DB1, "ONLINE")], shunned) == ()


def test_any_node_ends_an_expired_drain_but_revives_no_failed_writer() -> None:
    node_state, groups = NodeState(), [ClusterHostgroups("shop", 10)]

    def drain(left: timedelta) -> None:
        entry = ClusterRecord("c1", "shop", DB1, "", 1, drain=Drain(7, utc_now() + left))
        node_state.change_primaries([entry], first=True)

    drain(timedelta(hours=1))
    assert wanted_hostgroups(node_state, groups)[0].statuses == {DB1: "OFFLINE_SOFT"}
    assert not resumed_hostgroups(node_state, groups)
    drain(-timedelta(seconds=1))
    assert wanted_hostgroups(node_state, groups)[0].online == {DB1}
    (resumed,) = resumed_hostgroups(node_state, groups)
    assert "SET status = 'ONLINE'" in changes(resumed, (), [ListedServer(DB1, "OFFLINE_SOFT")])[0]
    assert changes(resumed, (), [ListedServer(DB1, "OFFLINE_HARD"), ListedServer(DB2, "OFFLINE_SOFT")]) == ()


def test_hostile_name_is_not_quoted() -> None:
    with pytest.raises(ValueError, match="not a host name"):
        changes(wanted_writer(10, InstanceKey("a' OR '1", 1)), (), ())


def test_cluster_without_a_unique_alias_is_left_alone() -> None:
    node_state = NodeState()
    groups = [ClusterHostgroups.parse("shop=10/20"), ClusterHostgroups.parse("blog=11")]
    entries = [
        ClusterRecord("c1", "shop", DB1, "", 1),
        ClusterRecord("c2", "blog", DB1, "", 1),
        ClusterRecord("c3", "blog", DB2, "", 1),
    ]
    node_state.change_primaries(entries, first=True)
    assert wanted_hostgroups(node_state, groups) == (wanted_writer(10, DB1),), "no member is known, so no reader"


def test_only_replicas_that_replicate_are_readers_and_only_the_directory_names_the_writer() -> None:
    node_state = NodeState()
    node_state.change_primaries([ClusterRecord(CLUSTER, "shop", key("p"), "", 2)], first=True)
    former = replica("former", channels=(), read_only=False)
    late, current = replica("late", lag=timedelta(minutes=1)), replica("current", lag=timedelta())
    node_state.replace_topology(snapshot(primary(reading=READ), former, late, current))
    writer, readers = wanted_hostgroups(node_state, [ClusterHostgroups("shop", 10, 20)])
    assert (writer.online, readers.online) == ({key("p")}, {key("current")})

    node_state.change_primaries([replace(node_state.primaries[CLUSTER], closure=Closure("ann", "", NOW))], first=False)
    node_state.replace_topology(snapshot(primary(reading=READ), late))
    writer, readers = wanted_hostgroups(node_state, [ClusterHostgroups("shop", 10, 20)])
    assert (writer.online, readers.online) == (set(), {key("p")}), "a closed primary serves only reads"


def test_readers_keep_their_columns_and_the_primary_serves_while_there_is_none() -> None:
    with closing(ProxysqlStandIn()) as proxy:

        def correct(*readable: InstanceKey, failed: bool = False) -> dict[str, str]:
            wanted = wanted_readers(20, wanted_writer(10, DB1, failed=failed), (DB1, DB2), readable)

            def pending() -> tuple[str, ...]:
                rows = [row for row in proxy.listed("mysql_servers") if row[0] == 20]
                listed = [ListedServer(InstanceKey(host, port), status) for _, host, port, status in rows]
                return changes(wanted, listed, listed)

            assert not any(map(proxy.answer, pending()))
            assert pending() == ()
            return {host: status for number, host, _, status in proxy.listed("runtime_mysql_servers") if number == 20}

        proxy.answer("INSERT INTO mysql_servers (hostgroup_id, hostname, use_ssl) VALUES (10, 'db1', 1)")
        assert correct(DB2) == {"db2": "ONLINE"}
        proxy.answer("UPDATE mysql_servers SET weight = 7 WHERE hostname = 'db2'")
        proxy.answer("INSERT INTO mysql_servers (hostgroup_id, hostname) VALUES (20, 'forgotten')")
        assert correct() == {"db1": "ONLINE", "db2": "OFFLINE_SOFT"}
        assert correct(DB2) == {"db1": "OFFLINE_SOFT", "db2": "ONLINE"}
        assert correct(DB2, failed=True) == {"db2": "ONLINE"}
        columns = proxy.answer("SELECT weight, use_ssl FROM mysql_servers WHERE hostname = 'db2'")
        assert columns == [{"weight": "7", "use_ssl": "1"}]


@pytest.mark.parametrize("row", ["10, 99", "99, 10"], ids=["as writer", "as reader"])
async def test_monitored_hostgroup_is_corrected_and_reported_until_the_remedy_is_run(row: str) -> None:
    with proxysql_stand_in() as proxy:
        proxy.answer(
            f"INSERT INTO mysql_replication_hostgroups VALUES ({row}, 'read_only', ''), (30, 40, 'read_only', '')"
        )
        async with publishing(Wanted(wanted_writer(10, DB1)), [proxy]) as publisher:
            remedy = await eventually(lambda: "".join(publisher.monitor_removals.values()), within=10)
            assert proxy.online(10) == {"db1:3306"}
            for statement in remedy.split("; "):
                assert proxy.answer(statement) is None
            await eventually(lambda: not any(publisher.monitor_removals.values()), within=10)
        assert proxy.answer("SELECT writer_hostgroup FROM mysql_replication_hostgroups") == [{"writer_hostgroup": "30"}]


@pytest.mark.parametrize("texts", [["shop=10/10"], ["shop=10/20", "blog=20"], ["shop=10/"], ["=10"]], ids=str)
def test_invalid_hostgroups_are_refused(texts: list[str]) -> None:
    with pytest.raises(ValueError, match=r"named twice|is not CLUSTER"):
        require_distinct(tuple(map(ClusterHostgroups.parse, texts)))
