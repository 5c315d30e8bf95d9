"""ProxySQL servers send writes to the published primary only; a stand-in has their admin tables."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import pytest

from services.recovery.core.model.finding import PublishedPrimary
from services.recovery.core.proxysql import ListedServer, WantedWriter, WriterHostgroup, changes
from services.recovery.integrations.publish.proxysql import (
    ProxysqlAccount,
    ProxysqlPublisher,
    ProxysqlServer,
    Writers,
    wanted_writers,
)
from services.recovery.node.state import NodeState
from services.shared.topology.key import InstanceKey
from tests.support.eventually import eventually
from tests.support.proxysql_stand_in import ProxysqlStandIn, proxysql_stand_in

DB1, DB2 = InstanceKey("db1", 3306), InstanceKey("db2", 3306)


class Wanted:
    """What the hostgroups should have."""

    def __init__(self, writers: Writers) -> None:
        self.writers = writers


@asynccontextmanager
async def publishing(wanted: Wanted, proxies: Sequence[ProxysqlStandIn]) -> AsyncIterator[ProxysqlPublisher]:
    account = ProxysqlAccount("admin", lambda: "admin")
    servers = [ProxysqlServer(f"127.0.0.1:{each.port}", account, timedelta(seconds=5)) for each in proxies]
    interval = timedelta(seconds=0.2)
    publisher = ProxysqlPublisher(servers, lambda: wanted.writers, lambda: wanted.writers, interval)
    running = asyncio.create_task(publisher.run())
    try:
        yield publisher
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


async def test_writer_follows_a_failover_on_each_server_and_drift_is_repaired() -> None:
    with proxysql_stand_in() as first, proxysql_stand_in() as second:
        first.answer(
            "INSERT INTO mysql_servers (hostgroup_id, hostname, port, max_connections) VALUES (10, 'db1', 3306, 77)"
        )
        first.answer("INSERT INTO mysql_servers (hostgroup_id, hostname, port) VALUES (20, 'db2', 3306)")
        first.answer("LOAD MYSQL SERVERS TO RUNTIME")
        second.broken = True
        wanted = Wanted({10: WantedWriter(DB1, failed=True)})
        async with publishing(wanted, (first, second)) as publisher:
            publisher.notice()
            await eventually(lambda: (10, "db1", 3306, "OFFLINE_HARD") in first.history[-1], within=10)

            wanted.writers = {10: WantedWriter(DB2)}
            publisher.notice()
            after = [(10, "db2", 3306, "ONLINE"), (20, "db2", 3306, "ONLINE")]
            await eventually(lambda: first.history[-1] == after, within=10)
            await eventually(lambda: first.listed("disk_mysql_servers") == after, within=10)
            assert first.answer("SELECT max_connections FROM mysql_servers WHERE hostgroup_id = 10") == [
                {"max_connections": 77}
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
    assert changes(10, WantedWriter(DB1), [ListedServer(DB1, "ONLINE")], shunned) == ()


def test_hostile_name_is_not_quoted() -> None:
    with pytest.raises(ValueError, match="not a host name"):
        changes(10, WantedWriter(InstanceKey("a' OR '1", 1)), (), ())


def test_cluster_without_a_unique_alias_is_left_alone() -> None:
    node_state = NodeState()
    groups = [WriterHostgroup.parse("shop=10"), WriterHostgroup.parse("blog=11")]
    entries = [
        PublishedPrimary("c1", "shop", DB1, "", 1),
        PublishedPrimary("c2", "blog", DB1, "", 1),
        PublishedPrimary("c3", "blog", DB2, "", 1),
    ]
    node_state.change_primaries(entries, first=True)
    assert wanted_writers(node_state, groups) == {10: WantedWriter(DB1)}
