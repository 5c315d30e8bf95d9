"""What a preflight says of real servers: what is broken is named, and the statements it names fix it."""

from collections.abc import Iterable

import pytest
from primacy.analysis.v1 import analysis_pb2 as pb
from primacy.discovery.v1 import discovery_pb2

from lab import Fleet, Lab
from lab.eventually import eventually
from lab.replication import executed_gtids
from services.analysis.convert import inspection_from_proto
from services.analysis.core.checks.preflight import report
from services.analysis.core.view import ClusterContext
from services.ctl.views.plan import would_break
from services.shared.mysql.privileges import Task
from services.shared.runtime.clock import utc_now
from services.shared.topology.convert import key_from_proto
from services.shared.topology.server import Flavor
from tests.integration.discovery.conftest import StartDiscovery
from tests.integration.discovery.discovery_world import Discovery

HARDENED = {
    Flavor.MYSQL: ("--relay-log-recovery=ON", "--replica-parallel-workers=4"),
    Flavor.MARIADB: (
        "--gtid-strict-mode=ON",
        "--slave-parallel-threads=2",
        "--expire-logs-days=7",
        "--rpl-semi-sync-master-timeout=7200000",
        "--rpl-semi-sync-master-wait-point=AFTER_SYNC",
    ),
}
BROKEN = {
    Flavor.MYSQL: {
        "p": (
            "SET @tagged = 1 /*!80300 , gtid_next = 'AUTOMATIC:shop' */",  # Before 8.3 GTIDs have no tags.
            "CREATE TABLE app.tagged (id INT PRIMARY KEY)",
            "SET gtid_next = AUTOMATIC",
            "REVOKE RELOAD, SYSTEM_VARIABLES_ADMIN ON *.* FROM 'primacy'@'%'",
            "SET PERSIST sync_binlog = 0",
            "SET PERSIST innodb_flush_log_at_trx_commit = 2",
            "SET PERSIST binlog_format = MIXED",
            "SET PERSIST binlog_expire_logs_seconds = 3600",
            "SET PERSIST rpl_semi_sync_source_wait_point = AFTER_COMMIT",
            "SET PERSIST rpl_semi_sync_source_wait_for_replica_count = 3",
        ),
        "r1": (
            "STOP REPLICA",
            "CHANGE REPLICATION SOURCE TO SOURCE_HEARTBEAT_PERIOD = 30,"
            " SOURCE_CONNECT_RETRY = 60, SOURCE_RETRY_COUNT = 2",
            "SET PERSIST replica_parallel_workers = 1",
            "SET PERSIST replica_net_timeout = 3600",
            "SET PERSIST event_scheduler = OFF",
            "SET PERSIST max_connections = 50",
            "SET GLOBAL read_only = OFF",
            "START REPLICA",
        ),
        "r2": (
            "SET PERSIST server_id = 1",
            "SET GLOBAL super_read_only = OFF",
            "STOP REPLICA",
            "SET PERSIST replica_preserve_commit_order = OFF",
            "CHANGE REPLICATION SOURCE TO SOURCE_AUTO_POSITION = 0",
            "UNINSTALL PLUGIN rpl_semi_sync_replica",
        ),
    },
    Flavor.MARIADB: {
        "p": (
            "SET GLOBAL sync_binlog = 0",
            "SET GLOBAL innodb_flush_log_at_trx_commit = 2",
            "SET GLOBAL binlog_format = MIXED",
            "SET GLOBAL expire_logs_days = 0",
            "SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_COMMIT",
            "SET GLOBAL rpl_semi_sync_master_timeout = 500",
            "SET GLOBAL gtid_strict_mode = OFF",
            "REVOKE SUPER, READ_ONLY ADMIN ON *.* FROM 'primacy'@'%'",
        ),
        "r1": (
            "STOP SLAVE",
            "CHANGE MASTER TO MASTER_HEARTBEAT_PERIOD = 30, MASTER_CONNECT_RETRY = 60",
            "SET GLOBAL slave_parallel_threads = 0",
            "SET GLOBAL slave_net_timeout = 3600",
            "SET GLOBAL event_scheduler = ON",
            "SET GLOBAL max_connections = 50",
            "SET GLOBAL read_only = 0",
            "START SLAVE",
        ),
        "r2": ("SET GLOBAL server_id = 1", "STOP SLAVE", "CHANGE MASTER TO MASTER_USE_GTID = no"),
    },
}
NAMED = {
    "p": {
        "sync-binlog",
        "flush-log-at-commit",
        "binlog-format",
        "semi-sync-wait-point",
        "recovery-grants",
    },
    "r1": {
        "heartbeat-period",
        "connect-retry",
        "net-timeout",
        "parallel-workers",
        "event-scheduler",
        "not-ready",
        "several-writable",
        "recovery-grants",
    },
    "r2": {"no-gtid", "replica-not-receiving"},
}
NAMED_TOO = {
    Flavor.MYSQL: {
        "p": {"semi-sync-replica-count", "binlog-expiry"},
        "r1": {"connect-retry-count"},
        "r2": {"super-read-only", "preserve-commit-order", "semi-sync-plugins"},
    },
    Flavor.MARIADB: {"p": {"semi-sync-timeout", "gtid-strict-mode", "binlog-without-expiry"}, "r1": set(), "r2": set()},
}


async def preflight(discovery: Discovery) -> pb.PreflightResponse:
    cluster = next(iter((await discovery.topology()).clusters))
    inspection = await discovery.stub.Inspect(discovery_pb2.InspectRequest(cluster=cluster), timeout=20)
    return report(*inspection_from_proto(inspection, ClusterContext(utc_now())))


def checks(fleet: Fleet, name: str, found: Iterable[pb.PreflightAdvice]) -> set[str]:
    return {each.check for each in found if key_from_proto(each.instance).port == fleet[name].port}


@pytest.mark.parametrize(
    "flavor",
    [
        pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql, id="mysql"),
        pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb, id="mariadb"),
    ],
)
async def test_what_is_broken_is_named_and_its_statements_fix_it(
    lab: Lab, start_discovery: StartDiscovery, flavor: Flavor
) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor, semi_sync=True, options=HARDENED[flavor])
    await fleet.permit(Task.RELAX_FLUSHING)
    if flavor is Flavor.MYSQL:
        await fleet["p"].execute("SET PERSIST rpl_semi_sync_source_timeout = 7200000")
        for name in ("p", "r1", "r2"):
            await fleet[name].execute("SET PERSIST_ONLY read_only = ON")
    discovery = await start_discovery(fleet, [fleet["p"].endpoint])

    # MariaDB takes the one from its option file only, and shows the password of no channel.
    beyond_statements = (
        {"read-only-at-start", "rejoin-account", "unfenced-accounts"} if flavor is Flavor.MARIADB else set()
    ) | {"version-unsupported", "schema-grants", "command-grants"}

    async def clean() -> bool:
        found = await preflight(discovery)
        advice = (each for each in found.advice if each.check not in beyond_statements)
        wrong = [f"{key_from_proto(each.instance).port} {each.check}: {each.problem}" for each in advice]
        assert wrong == []
        assert not would_break(found)
        assert len(found.read) == 3
        return True

    await eventually(clean, within=20)
    for name, statements in BROKEN[flavor].items():
        await fleet[name].execute(*statements)

    async def all_named() -> pb.PreflightResponse:
        found = await preflight(discovery)
        if ":shop:" in await executed_gtids(fleet["p"]):
            assert "gtid-tag-grant" in checks(fleet, "p", found.advice)
        for name, expected in NAMED.items():
            assert checks(fleet, name, found.advice) >= expected | NAMED_TOO[flavor][name], name
        return found

    found = await eventually(all_named, within=20)
    assert would_break(found)
    by_port = {instance.port: instance for instance in fleet}
    for each in found.advice:
        await by_port[key_from_proto(each.instance).port].execute(*each.statements)
    await eventually(clean, within=20)


@pytest.mark.mysql
@pytest.mark.parametrize("flavor", list(Flavor))
async def test_table_without_a_key_is_named_once(lab: Lab, start_discovery: StartDiscovery, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> r1", flavor=flavor)
    await fleet["p"].execute(
        "CREATE TABLE app.clicks (page INT, KEY (page))",
        "CREATE TABLE app.tags (name CHAR(9) NOT NULL UNIQUE)",
        "CREATE VIEW app.pages AS SELECT page FROM app.clicks",
    )
    await fleet.caught_up()
    report = await preflight(await start_discovery(fleet, [fleet["p"].endpoint]))
    problems = [advice.problem for advice in report.advice if advice.check == "table-without-key"]
    assert problems == ["no primary or unique key in app.clicks"]
