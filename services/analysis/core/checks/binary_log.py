"""Rules about the binary log, GTIDs, and semi-synchronous replication."""

from collections.abc import Callable
from copy import replace
from datetime import timedelta
from typing import Final

from services.analysis.core.checks.model import Fault, Impact, Problem, Subject, Undecided, Verdict
from services.analysis.core.checks.variables import (
    Wanted,
    among,
    is_on,
    set_variable,
    wrong_variable,
)
from services.shared.advice.replication import as_unlocked
from services.shared.mysql.durable_settings import DURABLE_SETTINGS
from services.shared.mysql.inspection import LOG_FILTER_OPTIONS, LOG_FILTERS, VARIABLES
from services.shared.registry.policy import value_text

_DAY_S: Final = 86_400
_LOG_SIZE_LIMITS: Final = ("max_binlog_total_size", "binlog_space_limit")
_LOG_LIMITS: Final = {**dict.fromkeys(_LOG_SIZE_LIMITS, 0), "binlog_expire_logs_seconds": 1, "expire_logs_days": _DAY_S}
"""The variables with which a server purges its own binary logs, each with its unit in seconds; 0 = it is a size."""


def _gtid_consistency(subject: Subject) -> Verdict:
    """It must change on all members together, and after a check of the workload."""
    if not subject.traits.has_gtid_mode:
        return None
    if subject.server.variables is None:
        return subject.unread(VARIABLES)
    value = subject.server.variables.get("enforce_gtid_consistency", "OFF")
    return None if is_on(value) else Fault(f"enforce_gtid_consistency = {value}", remedy=subject.enable_gtids)


def _kept_for(fine: Callable[[int], bool], words: str) -> Callable[[Subject], Verdict]:
    """Return a rule about the expiry of binary logs; 0 seconds = they never expire."""

    def judge(subject: Subject) -> Verdict:
        if subject.cluster.log_retention is not None:
            return None  # See `_purges_by_itself`.
        if subject.server.variables is None:
            return subject.unread(VARIABLES)
        variable = subject.variable("binlog_expire_logs_seconds", "expire_logs_days")
        if variable is None or not variable[1].isdigit():
            return None
        name, value = variable
        in_days = name == "expire_logs_days"
        if fine(int(value) * (_DAY_S if in_days else 1)):
            return None
        return wrong_variable(subject, f"{name} = {value}: {words}", name, "7" if in_days else str(7 * _DAY_S))

    return judge


def _purges_by_itself(subject: Subject) -> Verdict:
    """A server's own limits ignore what the other members need, and the minimum age of the policy."""
    retention, variables = subject.cluster.log_retention, subject.server.variables
    if retention is None:
        return None
    if variables is None:
        return subject.unread(VARIABLES)
    if variables.get("binlog_expire_logs_auto_purge", "ON").upper() == "OFF":
        variables = {name: value for name, value in variables.items() if name in _LOG_SIZE_LIMITS}
    for name, unit_s in _LOG_LIMITS.items():
        if (value := variables.get(name, "")).replace(".", "", 1).isdigit() and float(value):
            expiry_s, problem = float(value) * unit_s, f"{name} = {value}"
            if 0 < expiry_s < retention.total_seconds():
                problem += f": less than the {value_text(retention)} of the policy"
            is_long = expiry_s >= max(_DAY_S, retention.total_seconds())
            return Fault(problem, *set_variable(subject.dialect, name, "0"), Impact.NOTE if is_long else None)
    return None


def _relay_log_limit(subject: Subject) -> Verdict:
    if subject.cluster.log_retention is None:
        return None
    if subject.server.variables is None:
        return subject.unread(VARIABLES)
    if subject.server.variables.get("relay_log_space_limit") != "0":
        return None
    remedy = (
        "set it to about a tenth of the disk size in the option file, then restart the server; "
        "at that limit, a replica sends no semi-sync acknowledgements until it has applied part of its relay log"
    )
    return Fault("relay_log_space_limit = 0", remedy=remedy)


def _log_filters(subject: Subject) -> Verdict:
    if LOG_FILTERS in subject.server.gaps:
        return subject.unread(LOG_FILTERS)
    variables = subject.server.variables or {}
    filters = [f"{name} = {variables[name]}" for name in LOG_FILTER_OPTIONS if variables.get(name)]
    return Fault("; ".join(filters), remedy="remove it from the option file, then restart") if filters else None


def _has_log_files(subject: Subject) -> bool:
    """Return whether a server has the usual binary log. Since 12.3, MariaDB can keep it inside InnoDB instead."""
    return (subject.server.variables or {}).get("binlog_storage_engine", "").lower() != "innodb"


def _durable(name: str) -> Wanted:
    setting = DURABLE_SETTINGS[name]
    return Wanted((name,), setting.accepts, setting.value)


def _log_engine(subject: Subject) -> Verdict:
    if _has_log_files(subject):
        return None
    return Fault("binlog_storage_engine = innodb", remedy="remove it from the option file, then restart")


BINARY_LOG_RULES: Final = (
    Problem(
        "binlog-storage-engine",
        Impact.RISK,
        "with the binary log stored in InnoDB, semi-sync is unavailable, so the durability can only be async; "
        "agents cannot fetch or truncate the log or copy the server, and errant transactions cannot be exported",
        _log_engine,
    ),
    Problem(
        "enforce-gtid-consistency",
        Impact.RISK,
        "replicas or the change to GTIDs can break, because statements that are unsafe with GTIDs are accepted",
        _gtid_consistency,
    ),
    Problem(
        "gtid-strict-mode",
        Impact.RISK,
        "data can diverge unnoticed after a failover, because out-of-order transactions are accepted",
        _durable("gtid_strict_mode"),
    ),
    Problem(
        "binlog-format",
        Impact.RISK,
        "a promoted replica may have different data, because statements can have another effect there",
        Wanted(("binlog_format",), among("ROW"), "ROW"),
    ),
    Problem(
        "binlog-filters",
        Impact.RISK,
        "a failover silently loses the filtered changes, because they reach no replica",
        _log_filters,
    ),
    Problem(
        "binlog-row-image",
        Impact.NOTE,
        "when its errant transactions are exported, primacy cannot check them for conflicts with the primary's rows",
        Wanted(("binlog_row_image",), among("FULL"), "FULL"),
    ),
    Problem(
        "binlog-partial-json",
        Impact.NOTE,
        "errant transactions that change JSON values cannot be exported, which stops a rebuild",
        Wanted(("binlog_row_value_options",), among(""), "''"),
    ),
    Problem(
        "sync-binlog",
        Impact.RISK,
        "a host crash can lose committed transactions from its binary log",
        replace(_durable("sync_binlog"), where=_has_log_files),
    ),
    Problem(
        "flush-log-at-commit",
        Impact.RISK,
        "a host crash can lose committed transactions that its replicas already have",
        _durable("innodb_flush_log_at_trx_commit"),
    ),
    Problem(
        "binlog-error-action",
        Impact.RISK,
        "after a write error in its binary log, a primary commits without any replica",
        _durable("binlog_error_action"),
    ),
    Problem(
        "binlog-expiry",
        Impact.RISK,
        "a server that is down for longer than the expiry time needs a rebuild, "
        "because the binary logs that it needs are purged",
        _kept_for(lambda seconds: seconds == 0 or seconds >= _DAY_S, "less than a day"),
    ),
    Problem(
        "binlog-without-expiry",
        Impact.NOTE,
        "a full disk stops all writes and makes a failover difficult",
        _kept_for(bool, "binary logs are kept until the disk is full"),
    ),
    Problem(
        "binlog-expiry-beside-policy",
        Impact.RISK,
        "the server purges binary logs that the policy would keep for a server that is down, "
        "which then needs a rebuild",
        _purges_by_itself,
    ),
    Problem(
        "relay-log-space-limit",
        Impact.NOTE,
        "a replica that was down downloads its whole backlog at once, and its relay logs can fill the disk",
        _relay_log_limit,
    ),
)


LONG_ENOUGH: Final = timedelta(hours=1)
_SHORTEST: Final = timedelta(seconds=1)


def _where_used(judge: Callable[[Subject], Verdict]) -> Callable[[Subject], Verdict]:
    """Return a rule that applies only to clusters with semi-synchronous replication; undecided if that is unknown."""

    def judged(subject: Subject) -> Verdict:
        if subject.gap("semi_sync"):
            return Undecided(subject.gap("semi_sync"))
        return judge(subject) if subject.cluster.uses_semi_sync else None

    return judged


def _unused(subject: Subject) -> Verdict:
    is_in_group = subject.instance.group is not None
    if not subject.is_primary or is_in_group or subject.cluster.uses_semi_sync or not _has_log_files(subject):
        return None
    return Fault(
        "no server uses semi-sync, so a failover may lose the last writes",
        remedy="set a durability, see docs/how-to/durability.md",
    )


def _name(subject: Subject, part: str) -> str:
    """Return the full name of a variable on this server: `source_timeout` may be `rpl_semi_sync_master_timeout`."""
    old = part.replace("source", "master").replace("replica", "slave")
    variable = subject.variable(f"rpl_semi_sync_{part}", f"rpl_semi_sync_{old}")
    return variable[0] if variable is not None else f"rpl_semi_sync_{part}"


def _plugins(subject: Subject) -> Verdict:
    state = subject.instance.semi_sync
    sides = ("source", "replica")
    read = (state.source_enabled, state.replica_enabled)
    missing = [number for number, enabled in enumerate(read) if enabled is None]
    if not missing or not subject.traits.needs_semi_sync_plugins:
        return None
    names = [subject.dialect.semi_sync_words[number] for number in missing]
    installs = (f"INSTALL PLUGIN rpl_semi_sync_{name} SONAME 'semisync_{name}.so'" for name in names)
    missing_sides = " and ".join(sides[number] for number in missing)
    return Fault(f"semi-sync plugin not installed: {missing_sides}", as_unlocked(subject.instance, *installs))


def _enough_replicas(subject: Subject) -> Verdict:
    state = subject.instance.semi_sync
    wanted = state.wait_for_replica_count
    if not subject.is_primary or not state.source_enabled:
        return None
    if wanted is None:
        return Undecided("the number of acknowledgements that commits wait for was not read")
    able = [replica for replica in subject.replicas if replica.semi_sync.replica_enabled]
    fix: tuple[tuple[str, ...], str] = ((), "enable semi-sync on another replica, or add a semi-sync replica")
    enough = max(len(able) - 1, 1)  # One of them is promoted in a failover.
    if not subject.traits.waits_for_one_replica and wanted > enough:
        fix = set_variable(subject.dialect, _name(subject, "source_wait_for_replica_count"), str(enough))
    if len(able) < wanted:
        problem = f"too few semi-sync replicas: each commit needs {wanted}, and it has {len(able)}"
        return Fault(problem, *fix, severity=Impact.BREAKS)
    if len(able) == wanted and not (wanted == 1 and subject.cluster.may_degrade):
        reason = (
            f"{able[0].key} is the only semi-sync replica"
            if wanted == 1
            else f"each commit needs all {wanted} semi-sync replicas"
        )
        return Fault(f"after a failover, commits would wait: {reason}", *fix)
    return None


def _timeout(subject: Subject) -> Verdict:
    state = subject.instance.semi_sync
    if not state.source_enabled:
        return None
    if state.timeout is None:
        return Undecided("its semi-sync timeout could not be read")
    if state.timeout >= LONG_ENOUGH:
        return None
    statements, remedy = set_variable(
        subject.dialect, _name(subject, "source_timeout"), str(int(LONG_ENOUGH.total_seconds() * 1000))
    )
    severity = Impact.RISK if state.timeout < _SHORTEST else None
    return Fault(
        f"commits wait for a semi-sync replica for {state.timeout.total_seconds():g} s at most",
        statements,
        remedy,
        severity,
    )


def _wait_point(subject: Subject) -> Verdict:
    state = subject.instance.semi_sync
    if not state.source_enabled:
        return None
    if not state.wait_point:
        return Undecided("its semi-sync wait point could not be read")
    if state.wait_point.upper() == "AFTER_SYNC":
        return None
    name = _name(subject, "source_wait_point")
    return Fault(f"{name} = {state.wait_point}", *set_variable(subject.dialect, name, "AFTER_SYNC"))


SEMI_SYNC_RULES: Final = (
    Problem(
        "semi-sync-unused",
        Impact.NOTE,
        "after a failover, it cannot be proven that no acknowledged transaction was lost",
        _unused,
    ),
    Problem(
        "semi-sync-plugins",
        Impact.RISK,
        "after a failover, it cannot take part in semi-sync",
        _where_used(_plugins),
    ),
    Problem(
        "semi-sync-replica-count",
        Impact.RISK,
        "each commit waits for missing acknowledgements until its timeout",
        _where_used(_enough_replicas),
    ),
    Problem(
        "semi-sync-timeout",
        Impact.NOTE,
        "if no replica acknowledges within this time, commits no longer wait, and their transactions may be lost in a"
        " failover; a longer time makes applications wait instead",
        _where_used(_timeout),
    ),
    Problem(
        "semi-sync-wait-point",
        Impact.RISK,
        "other sessions can read a transaction before a replica has it, and a failover may lose it",
        _where_used(_wait_point),
    ),
)
