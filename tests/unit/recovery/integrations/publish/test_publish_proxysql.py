"""The rows of a ProxySQL follow a cluster, and stay as they are where primacy does not understand them."""

import re
from collections.abc import AsyncIterator
from copy import replace
from datetime import timedelta

import pytest
from primacy.consensus.v1.registry_pb2 import ClusterName
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from lab.eventually import eventually
from lab.nodes.registry_items import registry_of
from lab.proxy import TcpProxy
from services.ctl.views.proxysql import preview_lines
from services.recovery.core.model.recovery import JournalRecord
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.health.routers import find_misrouted, find_update_problems, select_doubtful_routes
from services.recovery.integrations.proxysql.reach import Reach
from services.recovery.integrations.proxysql.rows import (
    LOAD,
    SAVE,
    Change,
    ClusterHostgroups,
    Pool,
    Row,
    require_distinct,
    statements,
)
from services.recovery.integrations.publish.stores import system_resolver
from services.shared.group.record import Closure, Drain, unix_ms_of
from services.shared.registry.policy import Mode
from services.shared.topology.key import InstanceKey
from tests.support.proxysql import READER, WRITER, LabProxysql, lab_proxysql
from tests.support.recovery.proxysql_node import ProxysqlNode
from tests.support.recovery.topologies import CLUSTER, NOW, READ, RECOVERY, primary, replica

SERVERS = PRIMARY, FIRST, SECOND = primary(reading=READ), *(replica(name, lag=timedelta()) for name in ("r1", "r2"))
RETRIES = "mysql-query_retries_on_failure"
P, R1, R2 = (str(server.key) for server in SERVERS)
IP, IP1, IP2 = (f"127.0.5.{number}:3306" for number in (1, 2, 3))


@pytest.fixture
async def proxysql() -> AsyncIterator[LabProxysql]:
    async with lab_proxysql(monitor=False) as running:  # No server exists.
        yield running


async def routes(proxysql: LabProxysql, writers: set[str], readers: set[str]) -> None:
    def has_routes() -> bool:
        assert (proxysql.online(WRITER), proxysql.online(READER)) == (writers, readers)
        return True

    await eventually(has_routes, within=20)


async def reported(node: ProxysqlNode, *phrases: str) -> None:
    """Wait until health has exactly one problem with each phrase."""

    def has_problems() -> bool:
        reports, published = node.port.reports(), node.state.primaries[CLUSTER].endpoint
        problems = [
            *find_update_problems("node1", reports),
            *find_misrouted(select_doubtful_routes(reports)[CLUSTER], published),
        ]
        assert len(problems) == len(phrases), problems
        assert all(phrase in problem.evidence for phrase, problem in zip(phrases, problems, strict=True)), problems
        return bool(reports)

    await eventually(has_problems, within=20)


async def check(node: ProxysqlNode, server: str) -> RouterReport:
    request = CheckRoutersRequest(cluster_id=CLUSTER, server=server)
    request.wait.FromSeconds(60)
    (report,) = await node.port.check(request)
    return report


@pytest.mark.parametrize("is_seen_down", [False, True])
async def test_old_rows_are_corrected_after_a_restart_without_waiting_for_a_round(
    proxysql: LabProxysql, is_seen_down: bool
) -> None:
    proxysql.add(WRITER, P)
    async with TcpProxy("127.0.0.1", proxysql.port) as link:
        node = ProxysqlNode(link.endpoint, SERVERS, interval=timedelta(hours=1))
        async with node.running():
            await reported(node)
            if (stand_in := proxysql.stand_in) is not None:  # The first rounds have ended.
                await eventually(lambda: stand_in.statements[-2:] == ["SELECT 1"] * 2, within=20)
            await link.cut()
            if is_seen_down:
                assert (await check(node, P)).state == RouterReport.STATE_SILENT
            proxysql.sql("DELETE FROM mysql_servers")
            proxysql.add(WRITER, R1)
            await link.heal()
            await routes(proxysql, {P}, {R1, R2})


async def test_server_keeps_its_address_and_its_limits_in_both_hostgroups(proxysql: LabProxysql) -> None:
    proxysql.add(WRITER, IP)
    proxysql.add(READER, IP1, R2.upper())
    proxysql.sql(
        "UPDATE mysql_servers SET weight = hostgroup_id, max_replication_lag = hostgroup_id - 10, comment = hostname"
    )
    node = ProxysqlNode(proxysql.endpoint, SERVERS, addresses=[f"{R1}={IP1}"])
    node.dns[PRIMARY.key.host] = "127.0.5.1"
    async with node.running():
        await reported(node)
        node.dns.clear()
        node.record(endpoint=FIRST.key, epoch=2)
        await routes(proxysql, {IP1}, {R2.upper()})
        await eventually(lambda: proxysql.online(WRITER, "disk.mysql_servers") == {IP1}, within=20)
    columns = "hostgroup_id, comment, weight, max_replication_lag"
    assert sorted(proxysql.sql(f"SELECT {columns} FROM mysql_servers WHERE hostname LIKE '127.%'")) == [
        ("10", "127.0.5.1", "10", "0"),
        ("10", "127.0.5.2", "20", "0"),
        ("20", "127.0.5.1", "10", "10"),
        ("20", "127.0.5.2", "20", "10"),
    ]


@pytest.mark.parametrize(
    ("writer", "mode", "phrase"), [(IP, Mode.ACT, "is left unchanged"), (R2, Mode.OBSERVE, f"sends writes to {R2}")]
)
async def test_nothing_changes_with_an_unknown_writer_or_in_another_mode(
    proxysql: LabProxysql, writer: str, mode: Mode, phrase: str
) -> None:
    proxysql.add(WRITER, writer)
    proxysql.add(READER, R1)
    before, node = proxysql.sql("SELECT * FROM mysql_servers"), ProxysqlNode(proxysql.endpoint, SERVERS, mode=mode)
    async with node.running():
        await reported(node, phrase)
        assert phrase in (await check(node, R1)).error
    assert proxysql.sql("SELECT * FROM mysql_servers") == before


async def test_unknown_reader_stays_and_does_not_hold_back_a_new_writer(proxysql: LabProxysql) -> None:
    proxysql.add(WRITER, P)
    proxysql.add(READER, R1, IP2)
    async with (node := ProxysqlNode(proxysql.endpoint, SERVERS)).running():
        await reported(node, f"reads from {IP2}")
        assert "has no row" in (await check(node, R2)).error
        node.record(endpoint=FIRST.key, epoch=2)
        await routes(proxysql, {R1}, {IP2})


async def test_cluster_is_found_by_its_present_name_and_by_a_former_one(proxysql: LabProxysql) -> None:
    async with (node := ProxysqlNode(proxysql.endpoint, SERVERS, ["store=10"])).running():
        await reported(node, "matches no cluster")
        node.state.change_registry(registry_of(ClusterName(cluster_id=CLUSTER, alias="store")), complete=True)
        await routes(proxysql, {P}, set())
        await reported(node)
        node.state.change_registry(registry_of(ClusterName(cluster_id=CLUSTER, alias="mall")), complete=True)
        node.record(alias="mall", endpoint=FIRST.key, epoch=2)
        await routes(proxysql, {R1}, set())
        await reported(node, "a former name of mall")
        node.state.change_primaries([ClusterRecord(other, "store", SECOND.key, "", 1) for other in "ab"], first=False)
        await reported(node, "or several")


async def test_readers_are_the_fit_replicas_or_else_a_primary_that_is_not_down(proxysql: LabProxysql) -> None:
    late, former = replica("r1", lag=timedelta(minutes=1)), replica("former", channels=(), read_only=False)
    async with (node := ProxysqlNode(proxysql.endpoint, [PRIMARY, late, SECOND, former])).running():
        await routes(proxysql, {P}, {R2})
        proxysql.sql("UPDATE mysql_servers SET status = 'online'", LOAD)
        await routes(proxysql, {P}, {R2})
        stopped = replica("r2", channels=())
        node.read(primary(), stopped)
        await routes(proxysql, {P}, set())
        node.read(PRIMARY, stopped)
        node.record(closure=Closure("ann", "", unix_ms_of(NOW)))
        await routes(proxysql, set(), {P})


async def test_failover_takes_the_writer_out_and_leaves_the_readers_that_it_stops(proxysql: LabProxysql) -> None:
    async with (node := ProxysqlNode(proxysql.endpoint, SERVERS)).running():
        await reported(node)
        node.state.change_records([JournalRecord(RECOVERY, open=True, fencing_token=1, log_index=1)], first=True)
        node.read(primary(), replica("r1", channels=()), SECOND)
        await routes(proxysql, set(), {R1, R2})
        assert proxysql.online(WRITER, "disk.mysql_servers") == {P}


async def test_new_leader_saves_what_the_former_one_has_only_loaded(proxysql: LabProxysql) -> None:
    proxysql.add(WRITER, R1)
    proxysql.sql(SAVE, "UPDATE mysql_servers SET status = 'OFFLINE_HARD'")
    proxysql.add(WRITER, P)
    proxysql.add(READER, P, R1, R2)
    former, node = (ProxysqlNode(proxysql.endpoint, SERVERS) for _ in range(2))
    await check(former, P)
    await former.port.close()
    assert proxysql.online(WRITER, "disk.mysql_servers") == {R1}

    async with node.running():
        await reported(node)
    assert proxysql.online(WRITER, "disk.mysql_servers") == {P}


async def test_late_drain_ends_only_if_there_is_no_leader_and_the_primary_is_writable(proxysql: LabProxysql) -> None:
    async with (node := ProxysqlNode(proxysql.endpoint, SERVERS)).running():
        node.record(drain=Drain(7, unix_ms_of(NOW - timedelta(minutes=1)), 0))
        await routes(proxysql, set(), {R1, R2})
        node.leads = False
        node.read(replace(PRIMARY, read_only=True))
        assert not any(cluster.is_drain_abandoned for cluster in node.wanted.current())
        node.read(PRIMARY)
        await routes(proxysql, {P}, {R1, R2})


async def test_settings_of_proxysql_that_defeat_primacy_are_reported(proxysql: LabProxysql) -> None:
    async with (node := ProxysqlNode(proxysql.endpoint, SERVERS)).running():
        proxysql.sql("INSERT INTO mysql_replication_hostgroups VALUES (99, 10, 'read_only', '')")
        proxysql.sql("INSERT INTO mysql_users (username, default_hostgroup) VALUES ('app', 1)")
        await reported(node, "mysql_replication_hostgroups", "no user and no query rule")
        proxysql.sql("PROXYSQL READONLY")
        assert (await check(node, R1)).state == RouterReport.STATE_NOT_UPDATED
        proxysql.sql("PROXYSQL READWRITE", "DELETE FROM mysql_replication_hostgroups", LOAD)
        proxysql.sql("UPDATE mysql_users SET default_hostgroup = 10")
        await reported(node)


async def test_advised_takeover_keeps_the_writer_that_the_monitor_has_chosen(proxysql: LabProxysql) -> None:
    proxysql.sql("INSERT INTO mysql_replication_hostgroups VALUES (10, 20, 'read_only', '')")
    proxysql.add(WRITER, P)
    proxysql.add(READER, R1, R2)
    # The monitor changes only the runtime, so mysql_servers still has a former writer.
    proxysql.sql(f"UPDATE mysql_servers SET hostname = '{FIRST.key.host}' WHERE hostgroup_id = {WRITER}")
    node = ProxysqlNode(proxysql.endpoint, SERVERS, mode=Mode.OBSERVE)
    before = await node.port.preview()
    (problem,) = before.problems
    (advised,) = re.findall("`(.*)`", problem.advice.text)
    proxysql.sql(*advised.split("; "))
    after = await node.port.preview()
    await node.port.close()

    assert proxysql.online(WRITER) == proxysql.online(WRITER, "disk.mysql_servers") == {P}
    assert not after.problems
    assert "ONLINE (mysql_servers differs)" in str(preview_lines(before))


async def test_statements_do_not_grow_with_the_number_of_clusters() -> None:
    counts = []
    for numbers in (range(100, 101), range(100, 200)):
        async with lab_proxysql("") as proxysql:
            assert proxysql.stand_in is not None
            node = ProxysqlNode(proxysql.endpoint, SERVERS, ["shop=10/20", *(f"c{n}={n}" for n in numbers)])
            records = (ClusterRecord(str(n), f"c{n}", InstanceKey("db", n), "", 1) for n in numbers)
            node.state.change_primaries(records, first=False)
            await check(node, P)
            counts.append(len(proxysql.stand_in.statements))
            async with node.running():
                await reported(node)
            assert proxysql.stand_in.statements.count(LOAD) == 1
    assert counts[0] == counts[1]


def test_only_recent_failures_to_connect_count_against_a_server() -> None:
    reach, server = Reach(), FIRST.key
    row = Row(READER, server)
    for errors in (["Plugin 'mysql_native_password' is not loaded"] * 2, ["", "Lost connection"]):
        reach.note_pings((server, error) for error in errors)
        assert not reach.error(server, row, 0)
    for pool in (Pool("ONLINE"), Pool("SHUNNED", error_count=18), Pool("ONLINE", error_count=18)):
        reach.note_pools({row: pool}, 0)
    assert reach.error(server, row, 1), "a LOAD is no evidence"
    assert not reach.error(server, row, 20)

    reach.note_pings([(server, "timeout")] * 2)
    reach.note_member(server, 20, responds=False)
    reach.note_member(server, 30, responds=True)
    assert not reach.error(server, row, 31), "it has just restarted"
    assert reach.error(server, row, 50)


@pytest.mark.parametrize("host", ["db1..example", "x" * 64], ids=["empty-label", "long-label"])
async def test_mistyped_host_of_a_row_has_no_address(host: str) -> None:
    assert await system_resolver(timedelta(seconds=20))(InstanceKey(host, 0)) is None


def test_hostile_name_is_not_quoted() -> None:
    with pytest.raises(ValueError, match="not a host name"):
        list(statements([Change(Row(WRITER, InstanceKey("a' OR '1", 1)), "ONLINE")]))


@pytest.mark.parametrize("texts", [["shop=10/10"], ["shop=10/20", "blog=20"], ["shop=10/"], ["=10"]], ids=str)
def test_invalid_hostgroups_are_refused(texts: list[str]) -> None:
    with pytest.raises(ValueError, match=r"named twice|is not CLUSTER"):
        require_distinct(tuple(map(ClusterHostgroups.parse, texts)))


def retries(proxysql: LabProxysql, table: str = "runtime_global_variables") -> str:
    return proxysql.sql(f"SELECT variable_value FROM {table} WHERE variable_name = '{RETRIES}'")[0][0]


async def test_statements_are_not_repeated_even_after_a_restart_with_stock_variables(proxysql: LabProxysql) -> None:
    node = ProxysqlNode(proxysql.endpoint, SERVERS)
    async with node.running():
        await eventually(lambda: retries(proxysql, "disk.global_variables") == "0", within=20)
        assert retries(proxysql) == "0"
        proxysql.sql(f"SET {RETRIES} = 1", "LOAD MYSQL VARIABLES TO RUNTIME")
        await eventually(lambda: retries(proxysql) == "0", within=20)
        await reported(node)


async def test_only_query_rules_that_cannot_lead_to_a_writer_keep_their_retries(proxysql: LabProxysql) -> None:
    rules = [
        (WRITER, 3, 1),
        ("NULL", 3, 1),  # The user's default hostgroup applies.
        (READER, 3, 0),  # A later rule may choose another hostgroup.
        (READER, 3, 1),
        (WRITER, "NULL", 1),
    ]
    insert = "INSERT INTO mysql_query_rules (active, destination_hostgroup, retries, apply) VALUES (1, {}, {}, {})"
    proxysql.sql(*(insert.format(*rule) for rule in rules), "LOAD MYSQL QUERY RULES TO RUNTIME")

    def are_corrected(table: str) -> bool:
        rows = proxysql.sql(f"SELECT COALESCE(retries, 'none') FROM {table} ORDER BY rule_id")
        return [value for (value,) in rows] == ["0", "0", "0", "3", "none"]

    node = ProxysqlNode(proxysql.endpoint, SERVERS)
    async with node.running():
        await eventually(lambda: are_corrected("disk.mysql_query_rules"), within=5)
        assert are_corrected("runtime_mysql_query_rules")
        await reported(node)


async def test_variables_stay_unless_the_mode_is_act(proxysql: LabProxysql) -> None:
    proxysql.add(WRITER, R2)
    node = ProxysqlNode(proxysql.endpoint, SERVERS, mode=Mode.OBSERVE)
    async with node.running():
        await reported(node, f"sends writes to {R2}")
    assert retries(proxysql) == "1"
