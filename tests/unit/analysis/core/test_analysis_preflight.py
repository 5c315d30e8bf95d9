"""What would break or slow a failover: each rule, on values, with what fixes it."""

from collections.abc import Callable, Mapping, Sequence
from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import pytest
from primacy.analysis.v1.analysis_pb2 import PreflightResponse

from services.analysis.core.checks.model import Account, ClusterReading, Impact, PreflightReading
from services.analysis.core.checks.preflight import RULES, report
from services.analysis.core.view import ClusterContext, ClusterView
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.inspection import LOCK_INSTRUMENT, queries
from services.shared.registry.durability import is_remote
from services.shared.topology.channel import ChannelSettings, ReplicationChannel, ReplicationFilters, ThreadState
from services.shared.topology.convert import key_from_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading, ReadingGap
from services.shared.topology.server import Flavor, SemiSync, ServerSettings
from services.shared.topology.shortfall import Lack, Shortfall
from services.shared.topology.snapshot import Cluster
from tests.support.calls import calls_of

NOW: Final = datetime(2026, 1, 31, tzinfo=UTC)
READ: Final = Reading(last_checked_time=NOW, last_seen_time=NOW, last_check_valid=True)
HEALTHY: Final = {
    Flavor.MYSQL: {
        "binlog_expire_logs_seconds": "2592000",
        "binlog_format": "ROW",
        "enforce_gtid_consistency": "ON",
        "event_scheduler": "ON",
        "gtid_mode": "ON",
        "innodb_flush_log_at_trx_commit": "1",
        "log_bin": "ON",
        "log_replica_updates": "ON",
        "max_connections": "500",
        "offline_mode": "OFF",
        "relay_log_recovery": "ON",
        "replica_net_timeout": "60",
        "replica_parallel_workers": "4",
        "replica_preserve_commit_order": "ON",
        "report_host": "r",
        "rpl_semi_sync_source_enabled": "ON",
        "rpl_semi_sync_source_wait_for_replica_count": "1",
        "sync_binlog": "1",
    },
    Flavor.MARIADB: {
        "binlog_expire_logs_seconds": "2592000",
        "binlog_format": "ROW",
        "event_scheduler": "OFF",
        "gtid_strict_mode": "ON",
        "innodb_flush_log_at_trx_commit": "1",
        "log_bin": "ON",
        "log_slave_updates": "ON",
        "max_connections": "500",
        "relay_log_recovery": "OFF",
        "report_host": "r",
        "slave_net_timeout": "60",
        "slave_parallel_threads": "4",
        "sync_binlog": "1",
    },
}
GRANTS: Final = {
    Flavor.MYSQL: (
        "GRANT SELECT, RELOAD, PROCESS, EVENT, SHOW VIEW, TRIGGER, SYSTEM_USER,"
        " PERSIST_RO_VARIABLES_ADMIN, REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO x",
        "GRANT CONNECTION_ADMIN,REPLICATION_SLAVE_ADMIN,SYSTEM_VARIABLES_ADMIN ON *.* TO `primacy`@`%`",
        "GRANT BACKUP_ADMIN,BINLOG_ADMIN,CLONE_ADMIN ON *.* TO `primacy`@`%`",
        "GRANT INSERT ON `mysql`.`plugin` TO `primacy`@`%`",
    ),
    Flavor.MARIADB: (
        "GRANT SELECT, RELOAD, PROCESS, EVENT, SUPER, BINLOG MONITOR, SLAVE MONITOR, REPLICATION MASTER ADMIN,"
        " REPLICATION SLAVE, SHOW VIEW, TRIGGER,"
        " REPLICATION SLAVE ADMIN, CONNECTION ADMIN, READ_ONLY ADMIN ON *.* TO `primacy`@`%` IDENTIFIED BY 'x'",
    ),
}
VERSIONS: Final = {Flavor.MYSQL: "8.4.3", Flavor.MARIADB: "10.11.6-MariaDB"}
SEMI_SYNC: Final = SemiSync(
    source_enabled=True,
    source_status=True,
    wait_for_replica_count=1,
    timeout=timedelta(hours=2),
    replica_enabled=True,
    wait_point="AFTER_SYNC",
)
P, R1, R2 = (InstanceKey(name, 3306) for name in ("p", "r1", "r2"))


def channel(flavor: Flavor, **changes: Any) -> ReplicationChannel:
    settings = ChannelSettings(
        user="repl",
        connect_retry=timedelta(seconds=1),
        retry_count=86_400 if flavor is Flavor.MYSQL else None,
        filters=ReplicationFilters(),
    )
    healthy = ReplicationChannel(
        P,
        configured_source=InstanceKey("10.0.0.1", 3306),
        io_state=ThreadState.ON,
        sql_state=ThreadState.ON,
        lag=timedelta(),
        gtid_positioning=True,
        heartbeat_period=timedelta(seconds=1),
        settings=settings,
    )
    return replace(healthy, **changes)


def server(key: InstanceKey, flavor: Flavor) -> PreflightReading:
    """A server that nothing can be said against."""
    replica, number = key != P, (P, R1, R2).index(key) + 1
    instance = Instance(
        key,
        server_uuid=f"uuid-{number}",
        server_id=number,
        flavor=flavor,
        version=VERSIONS[flavor],
        cluster_id="c",
        read_only=replica,
        super_read_only=replica if flavor is Flavor.MYSQL else None,
        log_bin=True,
        log_replica_updates=True,
        channels=(channel(flavor),) if replica else (),
        semi_sync=SEMI_SYNC,
        reading=READ,
    )
    account = Account("primacy@%", GRANTS[flavor])
    return PreflightReading(
        instance,
        variables=HEALTHY[flavor],
        exempt_accounts=("primacy@%", "root@localhost"),
        auth_plugins=(),
        # A primary was made writable while it ran.
        origins={"read_only": "explicit" if replica else "dynamic"},
        persisted={} if replica else {"super_read_only": "ON"},
        probes=account,
        recoveries=account,
    )


Change = Callable[[PreflightReading], PreflightReading]


def unchanged(reading: PreflightReading) -> PreflightReading:
    return reading


def variables(**changes: str) -> Change:
    return lambda reading: replace(reading, variables={**(reading.variables or {}), **changes})


def instance(**changes: Any) -> Change:
    return lambda reading: replace(reading, instance=replace(reading.instance, **changes))


def channels(**changes: Any) -> Change:
    return lambda reading: instance(channels=tuple(replace(each, **changes) for each in reading.instance.channels))(
        reading
    )


def channel_settings(**changes: Any) -> Change:
    def changed(reading: PreflightReading) -> PreflightReading:
        settings = reading.instance.channels[0].settings
        assert settings is not None
        return channels(settings=replace(settings, **changes))(reading)

    return changed


def semi_sync(**changes: Any) -> Change:
    return lambda reading: instance(semi_sync=replace(reading.instance.semi_sync, **changes))(reading)


def reading(**changes: Any) -> Change:
    return lambda before: replace(before, **changes)


def grants(*rows: str) -> Change:
    account = Account("primacy@%", rows)
    return reading(probes=account, recoveries=account)


def report_of(cluster: ClusterReading) -> PreflightResponse:
    members = [server.instance for server in cluster.servers]
    return report(cluster, ClusterView(Cluster("c", "c", cluster.primary), members, ClusterContext(NOW)))


def looked_at(
    flavor: Flavor, changes: Mapping[InstanceKey, Change], primary: InstanceKey | None = P
) -> PreflightResponse:
    servers = tuple(changes.get(key, unchanged)(server(key, flavor)) for key in (P, R1, R2))
    return report_of(ClusterReading(primary, servers, replication_user="repl"))


def said(found: PreflightResponse, check: str) -> list[tuple[str, Impact, tuple[str, ...]]]:
    return [
        (key_from_proto(each.instance).host, Impact(each.severity), tuple(each.statements))
        for each in found.advice
        if each.check == check
    ]


@pytest.mark.parametrize("flavor", list(Flavor))
def test_of_a_healthy_cluster_nothing_is_said(flavor: Flavor) -> None:
    found = looked_at(flavor, {})
    assert [(each.check, each.problem) for each in found.advice] == []
    assert not found.undecided
    assert tuple(map(key_from_proto, found.read)) == (P, R1, R2)
    assert found.check_count == len(RULES)


MY, MARIA = Flavor.MYSQL, Flavor.MARIADB
CRITICAL, WARNING, NOTE = Impact.BREAKS, Impact.RISK, Impact.NOTE
TIMERS: Final = (
    "STOP REPLICA IO_THREAD FOR CHANNEL ''",
    "CHANGE REPLICATION SOURCE TO SOURCE_HEARTBEAT_PERIOD = 1, SOURCE_CONNECT_RETRY = 1, SOURCE_RETRY_COUNT = 86400"
    " FOR CHANNEL ''",
    "START REPLICA IO_THREAD FOR CHANNEL ''",
)


def persist(name: str, value: object) -> tuple[str, ...]:
    return (f"SET PERSIST {name} = {value}",)


def stopped(name: str, value: object) -> tuple[str, ...]:
    channel = "FOR CHANNEL ''"
    return (f"STOP REPLICA SQL_THREAD {channel}", *persist(name, value), f"START REPLICA SQL_THREAD {channel}")


def set_global(name: str, value: object) -> tuple[str, ...]:
    return (f"SET GLOBAL {name} = {value}",)


@pytest.mark.parametrize(
    ("flavor", "key", "change", "check", "severity", "statements"),
    [
        pytest.param(MY, R1, instance(log_bin=False), "no-log", CRITICAL, (), id="no binary log"),
        pytest.param(
            MY,
            R1,
            variables(binlog_row_value_options="PARTIAL_JSON"),
            "binlog-partial-json",
            NOTE,
            persist("binlog_row_value_options", "''"),
            id="partial JSON updates",
        ),
        pytest.param(
            MY,
            R1,
            instance(log_replica_updates=False),
            "no-log",
            CRITICAL,
            ("SET PERSIST_ONLY log_replica_updates = ON",),
            id="replicated transactions are not logged",
        ),
        pytest.param(MARIA, R1, instance(log_replica_updates=False), "no-log", CRITICAL, (), id="nor on MariaDB"),
        pytest.param(
            MY,
            R1,
            instance(gtid_mode="OFF_PERMISSIVE"),
            "no-gtid",
            CRITICAL,
            (),
            id="GTIDs half on",
        ),
        pytest.param(
            MY,
            P,
            variables(enforce_gtid_consistency="WARN"),
            "enforce-gtid-consistency",
            WARNING,
            (),
            id="GTID consistency",
        ),
        pytest.param(
            MARIA,
            R1,
            variables(gtid_strict_mode="OFF"),
            "gtid-strict-mode",
            WARNING,
            set_global("gtid_strict_mode", "ON"),
            id="strict mode",
        ),
        pytest.param(
            MY,
            P,
            variables(binlog_format="MIXED"),
            "binlog-format",
            WARNING,
            persist("binlog_format", "ROW"),
            id="format",
        ),
        pytest.param(
            MARIA, P, variables(sync_binlog="0"), "sync-binlog", WARNING, set_global("sync_binlog", 1), id="sync-binlog"
        ),
        pytest.param(
            MY,
            P,
            variables(innodb_flush_log_at_trx_commit="2"),
            "flush-log-at-commit",
            WARNING,
            persist("innodb_flush_log_at_trx_commit", 1),
            id="redo log not flushed",
        ),
        pytest.param(
            MY,
            P,
            variables(binlog_error_action="IGNORE_ERROR"),
            "binlog-error-action",
            WARNING,
            persist("binlog_error_action", "ABORT_SERVER"),
            id="binary log is closed at an error",
        ),
        pytest.param(
            MY,
            P,
            variables(binlog_expire_logs_seconds="3600"),
            "binlog-expiry",
            WARNING,
            persist("binlog_expire_logs_seconds", 604800),
            id="kept for an hour",
        ),
        pytest.param(
            MARIA,
            P,
            variables(binlog_expire_logs_seconds="0"),
            "binlog-without-expiry",
            NOTE,
            set_global("binlog_expire_logs_seconds", 604800),
            id="kept for ever",
        ),
        pytest.param(
            MY,
            R1,
            channels(heartbeat_period=timedelta(seconds=30)),
            "heartbeat-period",
            WARNING,
            TIMERS,
            id="heartbeat",
        ),
        pytest.param(
            MARIA,
            R1,
            channel_settings(connect_retry=timedelta(minutes=1)),
            "connect-retry",
            WARNING,
            (
                "STOP SLAVE ''",
                "CHANGE MASTER '' TO MASTER_HEARTBEAT_PERIOD = 1, MASTER_CONNECT_RETRY = 1",
                "START SLAVE ''",
            ),
            id="connect retry, with the heartbeat that MariaDB would forget",
        ),
        pytest.param(
            MY,
            R1,
            channel_settings(retry_count=10),
            "connect-retry-count",
            WARNING,
            TIMERS,
            id="gives up",
        ),
        pytest.param(
            MY,
            R1,
            variables(replica_net_timeout="3600"),
            "net-timeout",
            WARNING,
            persist("replica_net_timeout", 10),
            id="net timeout",
        ),
        pytest.param(
            MARIA,
            R1,
            variables(slave_net_timeout="1"),
            "net-timeout-below-heartbeat",
            WARNING,
            set_global("slave_net_timeout", 10),
            id="net timeout of a heartbeat",
        ),
        pytest.param(
            MY,
            R1,
            channels(gtid_positioning=False),
            "no-gtid",
            CRITICAL,
            (
                "STOP REPLICA FOR CHANNEL ''",
                "CHANGE REPLICATION SOURCE TO SOURCE_AUTO_POSITION = 1 FOR CHANNEL ''",
                "START REPLICA FOR CHANNEL ''",
            ),
            id="reads by position",
        ),
        pytest.param(
            MY,
            R1,
            channels(io_state=ThreadState.OFF),
            "replica-not-receiving",
            CRITICAL,
            ("START REPLICA FOR CHANNEL ''",),
            id="stopped",
        ),
        pytest.param(
            MY,
            R1,
            channels(sql_state=ThreadState.OFF, sql_errno=1062),
            "replica-broken",
            CRITICAL,
            (),
            id="stumbled",
        ),
        pytest.param(
            MY,
            P,
            instance(channels=(channel(MY, source=R2, io_state=ThreadState.OFF),), channels_left_over=True),
            "left-over-channel",
            WARNING,
            ("STOP REPLICA FOR CHANNEL ''", "RESET REPLICA ALL FOR CHANNEL ''"),
            id="led by hand",
        ),
        pytest.param(MY, R1, channels(lag=timedelta(minutes=5)), "replica-lags", WARNING, (), id="lags"),
        pytest.param(MY, R1, channels(sql_delay=timedelta(hours=1)), "replication-delay", NOTE, (), id="delayed"),
        pytest.param(
            MY,
            R1,
            channel_settings(filters=ReplicationFilters(ignore_databases=("tmp",))),
            "replication-filters",
            WARNING,
            (),
            id="filters",
        ),
        pytest.param(
            MY,
            R1,
            variables(replica_parallel_workers="1"),
            "parallel-workers",
            NOTE,
            stopped("replica_parallel_workers", 4),
            id="one worker",
        ),
        pytest.param(
            MY,
            R1,
            variables(replica_preserve_commit_order="OFF"),
            "preserve-commit-order",
            WARNING,
            stopped("replica_preserve_commit_order", "ON"),
            id="commit order",
        ),
        pytest.param(
            MY,
            R1,
            variables(relay_log_recovery="OFF"),
            "relay-log-recovery",
            WARNING,
            ("SET PERSIST_ONLY relay_log_recovery = ON",),
            id="relay log",
        ),
        pytest.param(
            MY, R1, variables(offline_mode="ON"), "offline-mode", NOTE, persist("offline_mode", "OFF"), id="offline"
        ),
        pytest.param(
            MARIA,
            R1,
            variables(event_scheduler="ON"),
            "event-scheduler",
            NOTE,
            set_global("event_scheduler", "OFF"),
            id="events",
        ),
        pytest.param(
            MY,
            R1,
            instance(shortfalls=(Shortfall(Lack.SETTING, "it is lower", "max_connections"),)),
            "not-ready",
            CRITICAL,
            persist("max_connections", 500),
            id="connections",
        ),
        pytest.param(
            MY,
            R1,
            instance(server_id=1),
            "server-id",
            CRITICAL,
            (
                "SET PERSIST server_id = 5",
                "STOP REPLICA FOR CHANNEL ''",
                "START REPLICA FOR CHANNEL ''",
            ),
            id="the primary's server id",
        ),
        pytest.param(
            MY,
            R1,
            instance(read_only=False, super_read_only=False),
            "several-writable",
            CRITICAL,
            set_global("super_read_only", "ON"),
            id="writable",
        ),
        pytest.param(
            MY,
            R1,
            instance(super_read_only=False),
            "super-read-only",
            WARNING,
            set_global("super_read_only", "ON"),
            id="writable for some",
        ),
        pytest.param(
            MARIA,
            R1,
            instance(read_only=False),
            "several-writable",
            CRITICAL,
            set_global("read_only", 1),
            id="writable MariaDB",
        ),
        pytest.param(
            MY,
            P,
            reading(origins={"read_only": "COMPILED"}, persisted={}),
            "read-only-at-start",
            WARNING,
            ("SET PERSIST_ONLY read_only = ON", "SET PERSIST_ONLY super_read_only = ON"),
            id="starts writable",
        ),
        pytest.param(
            MY,
            R1,
            instance(errant_gtid_set="3e11fa47-71ca-11e1-9e33-c80aa9429562:1"),
            "errant-transactions",
            CRITICAL,
            (),
            id="errant",
        ),
        pytest.param(MY, R1, instance(version="9.7.0"), "version", WARNING, (), id="newer than the others"),
        pytest.param(MY, R1, variables(report_host=""), "report-host", NOTE, (), id="no report_host"),
        pytest.param(MY, R1, variables(skip_name_resolve="OFF"), "reverse-lookups", NOTE, (), id="reverse lookups"),
        pytest.param(
            MY,
            R1,
            semi_sync(replica_enabled=None),
            "semi-sync-plugins",
            WARNING,
            (
                "SET GLOBAL super_read_only = OFF",
                "INSTALL PLUGIN rpl_semi_sync_replica SONAME 'semisync_replica.so'",
                "SET GLOBAL super_read_only = ON",
            ),
            id="no plugin",
        ),
        pytest.param(
            MY,
            P,
            semi_sync(wait_for_replica_count=2),
            "semi-sync-replica-count",
            WARNING,
            persist("rpl_semi_sync_source_wait_for_replica_count", 1),
            id="no acknowledgement to spare",
        ),
        pytest.param(
            MY,
            P,
            semi_sync(wait_for_replica_count=3),
            "semi-sync-replica-count",
            CRITICAL,
            persist("rpl_semi_sync_source_wait_for_replica_count", 1),
            id="too few acknowledge",
        ),
        pytest.param(
            MARIA,
            P,
            semi_sync(timeout=timedelta(seconds=10)),
            "semi-sync-timeout",
            NOTE,
            set_global("rpl_semi_sync_source_timeout", 3600000),
            id="time-out",
        ),
        pytest.param(
            MY,
            P,
            semi_sync(wait_point="AFTER_COMMIT"),
            "semi-sync-wait-point",
            WARNING,
            persist("rpl_semi_sync_source_wait_point", "AFTER_SYNC"),
            id="wait point",
        ),
        pytest.param(MY, P, semi_sync(source_status=False), "durability-reduced", WARNING, (), id="fell back"),
        pytest.param(
            MY,
            P,
            grants(GRANTS[MY][0]),
            "recovery-grants",
            CRITICAL,
            ("GRANT REPLICATION_SLAVE_ADMIN, SYSTEM_VARIABLES_ADMIN, CONNECTION_ADMIN ON *.* TO 'primacy'@'%'",),
            id="a recovery may not do its work",
        ),
        pytest.param(
            MARIA,
            R1,
            grants("GRANT SELECT, PROCESS, EVENT ON *.* TO x"),
            "probe-grants",
            WARNING,
            (
                "SET SESSION sql_log_bin = 0",
                "GRANT BINLOG MONITOR, SLAVE MONITOR, REPLICATION MASTER ADMIN ON *.* TO 'primacy'@'%'",
                "SET SESSION sql_log_bin = 1",
            ),
            id="probes of one replica see too little",
        ),
        pytest.param(
            MY,
            R1,
            instance(shortfalls=(Shortfall(Lack.REPLICATION_ACCOUNT, "no repl"),)),
            "replication-account",
            CRITICAL,
            (),
            id="no account",
        ),
    ],
)
def test_what_is_wrong_is_named_with_what_fixes_it(
    flavor: Flavor,
    key: InstanceKey,
    change: Change,
    check: str,
    severity: Impact,
    statements: tuple[str, ...],
) -> None:
    found = looked_at(flavor, {key: change})
    assert said(found, check) == [(key.host, severity, statements)]


def test_who_lacks_a_grant_that_the_primary_lacks_too_gets_it_from_there() -> None:
    poor = grants(GRANTS[MY][0])
    found = looked_at(MY, {P: poor, R1: poor})
    assert [(host, bool(statements)) for host, _, statements in said(found, "recovery-grants")] == [
        ("p", True),
        ("r1", False),
    ]


def test_read_only_account_is_one_note_and_gets_no_privilege_of_recovery() -> None:
    reader = grants("GRANT SELECT, PROCESS, REPLICATION CLIENT, REPLICATION SLAVE, EVENT ON *.* TO `primacy`@`%`")
    found = looked_at(MY, dict.fromkeys((P, R1, R2), reader))
    assert said(found, "read-only-account") == [("p", NOTE, ())]
    assert said(found, "recovery-grants") == said(found, "command-grants") == []


def test_optional_grant_for_triggers_is_one_note() -> None:
    documented = grants(*(grant.replace(" SHOW VIEW, TRIGGER,", "") for grant in GRANTS[MY]))
    assert said(looked_at(MY, {P: documented, R1: documented}), "schema-grants") == [
        ("p", NOTE, ("GRANT SHOW VIEW, TRIGGER ON *.* TO 'primacy'@'%'",))
    ]


def test_grants_that_only_commands_need_are_one_note() -> None:
    earlier = grants(*GRANTS[MY][:2], "GRANT BACKUP_ADMIN,CLONE_ADMIN ON *.* TO `primacy`@`%`")
    statements = ("GRANT BINLOG_ADMIN ON *.* TO 'primacy'@'%'", "GRANT INSERT ON mysql.plugin TO 'primacy'@'%'")
    assert said(looked_at(MY, {P: earlier, R1: earlier}), "command-grants") == [("p", NOTE, statements)]


def test_binlog_admin_is_advised_where_super_does_not_include_it() -> None:
    assert said(looked_at(MARIA, {}), "binlog-admin-grant") == []
    newer = dict.fromkeys((P, R1, R2), instance(version="11.8.3-MariaDB"))
    assert said(looked_at(MARIA, newer), "binlog-admin-grant") == [
        ("p", NOTE, ("GRANT BINLOG ADMIN ON *.* TO 'primacy'@'%'",))
    ]


@pytest.mark.parametrize(("partner_domain", "is_reported"), [(0, True), (2, False)])
def test_mariadb_co_primaries_need_a_domain_each(partner_domain: int, is_reported: bool) -> None:
    changes = {
        P: instance(channels=(channel(Flavor.MARIADB, source=R1),), settings=ServerSettings(gtid_domain_id=0)),
        R1: instance(settings=ServerSettings(gtid_domain_id=partner_domain)),
        R2: instance(settings=ServerSettings(gtid_domain_id=0)),
    }

    advice = said(looked_at(Flavor.MARIADB, changes), "co-primary-domain")

    assert advice == ([(R1.host, WARNING, ())] if is_reported else [])


def test_same_server_uuid_is_reported() -> None:
    found = looked_at(MY, {R1: instance(server_uuid="uuid-3")})
    assert [host for host, _, _ in said(found, "seen-twice")] == ["r2"]


def test_two_replicas_of_one_server_id_get_different_ones() -> None:
    found = looked_at(MY, {R1: instance(server_id=3)})
    assert [statements[0] for _, _, statements in said(found, "server-id")] == [
        "SET PERSIST server_id = 5",
        "SET PERSIST server_id = 6",
    ]


def test_without_a_fit_replica_nobody_can_take_over() -> None:
    unfit = instance(log_bin=False)
    assert [host for host, _, _ in said(looked_at(MY, {R1: unfit, R2: unfit}), "not-protected")] == ["p"]
    assert said(looked_at(MY, {R1: unfit}), "not-protected") == []


def test_a_cluster_without_a_writable_primary_is_said_once() -> None:
    assert [
        severity for _, severity, _ in said(looked_at(MY, {P: instance(read_only=True)}), "no-writable-primary")
    ] == [CRITICAL]


def test_a_cluster_without_semi_sync_proves_nothing() -> None:
    found = looked_at(MY, dict.fromkeys((P, R1, R2), instance(semi_sync=SemiSync())))
    assert [each.check for each in found.advice if each.check.startswith("semi")] == ["semi-sync-unused"]


@pytest.mark.parametrize(
    ("change", "checks"),
    [
        pytest.param(reading(variables=None), {"sync-binlog", "relay-log-recovery"}, id="variables"),
        pytest.param(reading(recoveries=Account()), {"recovery-grants"}, id="grants"),
        pytest.param(
            grants("GRANT USAGE ON *.* TO x", "GRANT `r`@`%` TO x"), {"recovery-grants", "probe-grants"}, id="a role"
        ),
        pytest.param(instance(shortfalls=(Shortfall(Lack.NOT_CHECKED, "denied"),)), {"not-ready"}, id="accounts"),
        pytest.param(reading(origins={"read_only": "DYNAMIC"}), {"read-only-at-start"}, id="set by hand"),
        pytest.param(channels(heartbeat_period=None), {"heartbeat-period"}, id="heartbeat"),
        pytest.param(
            channels(settings=None), {"connect-retry", "connect-retry-count", "replication-filters"}, id="channel"
        ),
        pytest.param(
            instance(reading=replace(READ, gaps=(ReadingGap("semi_sync", 1142, "denied", ""),))),
            {"semi-sync-plugins"},
            id="semi-sync",
        ),
        pytest.param(instance(errant_gtid_unknown_reason="not read"), {"errant-transactions"}, id="errant"),
        pytest.param(instance(read_only=None), {"super-read-only"}, id="read-only"),
    ],
)
def test_what_was_not_read_is_said_to_be_unknown_and_never_fine(change: Change, checks: set[str]) -> None:
    found = looked_at(MY, {R1: change})
    assert checks <= {each.check for each in found.undecided if key_from_proto(each.instance) == R1}
    assert all(each.reason for each in found.undecided)
    assert not checks & {each.check for each in found.advice if key_from_proto(each.instance) == R1}


def test_the_worst_comes_first() -> None:
    changed = {R2: instance(log_bin=False), P: variables(sync_binlog="0"), R1: variables(replica_parallel_workers="0")}
    found = looked_at(MY, changed)
    assert [each.severity for each in found.advice] == sorted((each.severity for each in found.advice), reverse=True)


@pytest.mark.parametrize("flavor", list(Flavor))
def test_queries_only_read(flavor: Flavor) -> None:
    asked = queries(Dialect.for_server(flavor, VERSIONS[flavor]))
    show_role = "EXECUTE IMMEDIATE IF(CURRENT_ROLE() IS NULL, 'DO 0', 'SHOW GRANTS FOR CURRENT_ROLE')"
    assert {sql.split()[0] for sql in asked.values() if sql != show_role} == {"SHOW", "SELECT"}


def test_queries_leave_out_what_a_version_has_not() -> None:
    assert "origins" not in queries(Dialect.for_server(MY, "5.7.44"))
    assert "variables_info" in queries(Dialect.for_server(MY, "8.0.11"))["origins"]
    assert "SYSTEM_VARIABLES" in queries(Dialect.for_server(MARIA, "10.6.1"))["origins"]


def test_missing_account_for_a_former_primary_is_said_where_no_other_server_shows_one() -> None:
    def found(flavor: Flavor, keys: Sequence[InstanceKey], user: str = "") -> list[InstanceKey]:
        cluster = ClusterReading(P, tuple(server(key, flavor) for key in keys), replication_user=user)
        return [key_from_proto(each.instance) for each in report_of(cluster).advice if each.check == "rejoin-account"]

    assert found(MY, (P, R1)) == [P]
    assert found(MARIA, (P, R1, R2)) == [P]
    assert found(MY, (P, R1, R2)) == found(MY, (P,)) == found(MARIA, (P, R1), user="repl") == []


def test_unsupported_series_is_named() -> None:
    report = looked_at(MARIA, {R1: instance(version="10.6.22-MariaDB")})
    assert said(report, "version-unsupported") == [("r1", NOTE, ())]


@pytest.mark.parametrize(
    ("flavor", "version", "remedy"),
    [
        (MARIA, "11.4.5-MariaDB", "upgrade to 11.8;"),
        (MARIA, "12.3.3-MariaDB", "test this version"),
        (MY, "26.10.0", "test this version"),
    ],
)
def test_no_upgrade_to_an_older_series_is_advised(flavor: Flavor, version: str, remedy: str) -> None:
    report = looked_at(flavor, {R1: instance(version=version)})
    (advice,) = (advice for advice in report.advice if advice.check == "version-unsupported")
    assert advice.remedy.startswith(remedy)


def test_binary_log_inside_innodb_is_named_and_needs_no_sync_binlog() -> None:
    report = looked_at(MARIA, {R1: variables(binlog_storage_engine="innodb", sync_binlog="0")})
    assert (said(report, "binlog-storage-engine"), said(report, "sync-binlog")) == ([("r1", WARNING, ())], [])


def test_server_without_a_site_is_named_if_others_have_one() -> None:
    report = looked_at(MY, {P: instance(data_center="dc1"), R2: instance(data_center="dc2")})
    assert said(report, "site") == [("r1", WARNING, ())]


def test_sites_that_differ_only_in_case_are_named_and_not_remote() -> None:
    sites = {P: instance(data_center="east"), R1: instance(data_center="East"), R2: instance(data_center="west")}
    assert sorted(said(looked_at(MY, sites), "site")) == [("p", WARNING, ()), ("r1", WARNING, ())]
    assert not is_remote(Instance(R1, data_center="East"), Instance(P, data_center="east"))


def test_notes_and_ordered_changes_are_not_applied() -> None:
    change = variables(sync_binlog="0", binlog_expire_logs_seconds="0", binlog_format="MIXED", offline_mode="ON")
    assert looked_at(MY, {R1: change}).fixes[str(R1)].variables == {"sync_binlog": "1"}
    report = looked_at(MARIA, {R1: change})
    in_file = {"sync_binlog": "1", "binlog_format": "ROW"}  # A roll restarts the replicas first, which is that order.
    assert (dict(report.fixes[str(R1)].variables), dict(report.option_file)) == (in_file, in_file)


def test_another_persisted_variable_does_not_make_a_server_start_read_only() -> None:
    report = looked_at(MY, {P: reading(persisted={"sync_binlog": "1"})})
    assert report.fixes[str(P)].variables == {"read_only": "ON", "super_read_only": "ON"}


@pytest.mark.parametrize("flavor", list(Flavor))
@pytest.mark.parametrize("may_degrade", [False, True])
def test_pair_needs_no_further_replica_if_it_may_degrade(flavor: Flavor, may_degrade: bool) -> None:
    pair = ClusterReading(P, (server(P, flavor), server(R1, flavor)), "repl", may_degrade)
    assert bool(said(report_of(pair), "semi-sync-replica-count")) is not may_degrade


@pytest.mark.parametrize(
    ("variables", "code"),
    [
        ({}, ""),
        ({"binlog_expire_logs_seconds": "3600"}, "binlog-expiry-beside-policy"),
        ({"binlog_expire_logs_seconds": "3600", "binlog_expire_logs_auto_purge": "OFF"}, ""),
        ({"max_binlog_total_size": "1073741824"}, "binlog-expiry-beside-policy"),
        ({"relay_log_space_limit": "0"}, "relay-log-space-limit"),
    ],
)
def test_server_must_not_undo_the_policy_for_binary_logs(variables: dict[str, str], code: str) -> None:
    healthy = server(P, Flavor.MYSQL)
    own = replace(healthy, variables={**(healthy.variables or {}), "binlog_expire_logs_seconds": "0", **variables})
    report = report_of(ClusterReading(P, (own,), "repl", log_retention=timedelta(days=1)))
    codes = ("binlog-expiry", "binlog-without-expiry", "binlog-expiry-beside-policy", "relay-log-space-limit")
    assert [known for known in codes if said(report, known)] == ([code] if code else [])


def test_instrument_for_metadata_locks_is_required_on_mysql_5_7() -> None:
    def on_5_7(**values: str) -> Change:
        return lambda before: variables(**values)(instance(version="5.7.44")(before))

    off, on = ({LOCK_INSTRUMENT: value} for value in ("OFF", "ON"))
    report = looked_at(MY, {P: on_5_7(**off), R1: on_5_7(**on), R2: on_5_7()})
    assert said(report, "lock-instrument") == [("p", WARNING, ())]
    assert [check.instance for check in report.undecided if check.check == "lock-instrument"] == [str(R2)]


@pytest.mark.parametrize("flavor", [Flavor.MYSQL, Flavor.MARIADB])
def test_work_is_in_proportion_to_the_servers(flavor: Flavor) -> None:
    def count_calls(replica_count: int) -> int:
        model = server(R1, flavor)
        instances = (
            replace(model.instance, key=InstanceKey(f"r{number}", 3306), server_id=number, server_uuid=f"uuid-{number}")
            for number in range(2, replica_count + 2)
        )
        servers = (*(replace(model, instance=instance) for instance in instances), server(P, flavor))
        return calls_of(lambda: report_of(ClusterReading(P, servers, "repl")))

    assert count_calls(60) < 3.1 * count_calls(20)
