"""The rules of a preflight that list the failed readiness checks of a server. They only add the remedies.

The other reasons have findings. The primary is checked too, because it is a replica after a failover.
"""

from collections.abc import Callable
from typing import Final

from services.analysis.core.checks.model import Fault, Impact, Problem, Subject, Undecided, Verdict
from services.analysis.core.checks.variables import Setting, set_variable, wrong_variable
from services.shared.mysql.change_source import change_channel
from services.shared.replication.readiness import FailedCheck, Reason, text_of
from services.shared.topology.shortfall import Lack


def _listing(kind: FailedCheck | Lack, effect: str, remedy: Callable[[Subject, str], Verdict] | str) -> Problem:
    def judge(subject: Subject) -> Verdict:
        if not (text := text_of(reason for reason in subject.reasons if reason.kind is kind)):
            return None
        return Fault(text, remedy=remedy) if isinstance(remedy, str) else remedy(subject, text)

    return Problem(kind.value, Impact.BREAKS, effect, judge)


def _enable_log(subject: Subject, problem: str) -> Fault:
    if not subject.instance.has_binary_log:
        return wrong_variable(subject, problem, "log_bin", "binlog", Setting.FILE)
    name, _ = subject.variable("log_replica_updates") or ("log_slave_updates", "")
    return wrong_variable(subject, problem, name, "ON", Setting.RESTART)


def _enable_gtids(subject: Subject, problem: str) -> Fault:
    dialect, statements = subject.dialect, list[str]()
    if subject.primary is not None and not subject.primary.instance.has_flavor_of(subject.instance):
        return Fault(problem, remedy=subject.never_promote)
    for channel in subject.channels:
        if not (channel.gtid_positioning or subject.instance.allows_anonymous):
            stop, start = dialect.stop_replica(channel.name), dialect.start_replica(channel.name)
            statements += str(stop), change_channel(dialect, channel.name, dialect.gtid_positioning_option), str(start)
    return Fault(problem, tuple(statements), subject.enable_gtids)


def _change_id(subject: Subject, problem: str) -> Verdict:
    if subject.is_primary:  # Its twin changes instead.
        return None
    dialect, servers = subject.dialect, subject.cluster.servers
    number = max(server.instance.server_id for server in servers) + 1 + servers.index(subject.server)
    statements, remedy = set_variable(dialect, "server_id", str(number))
    restart = (dialect.stop_replica, dialect.start_replica)
    restarts = (str(statement(channel.name)) for channel in subject.instance.channels for statement in restart)
    return Fault(problem, (*statements, *restarts), remedy)


def _shortfalls(subject: Subject) -> Verdict:
    reasons = [reason for reason in subject.reasons if isinstance(reason.kind, Lack) and reason.effect.work]
    if not reasons:
        return next((Undecided(reason.text) for reason in subject.reasons if reason.kind is Lack.NOT_CHECKED), None)
    variables = {reason.subject: value for reason in reasons if (value := _value_of_primary(subject, reason))}
    return Fault(
        text_of(reasons),
        tuple(sql for name, value in variables.items() for sql in set_variable(subject.dialect, name, value)[0]),
        reasons[0].work_on(subject.instance),
        None if reasons[0].effect.severity else Impact.NOTE,
        variables,
    )


def _value_of_primary(subject: Subject, reason: Reason) -> str:
    """Return the value of a limit in which a replica falls short; empty for any other reason."""
    if reason.kind is not Lack.SETTING or subject.primary is None or subject.is_primary:
        return ""
    return (subject.primary.variables or {}).get(reason.subject, "")


READINESS_RULES: Final = (
    _listing(
        FailedCheck.SERVER_ID,
        "a replica skips events with its own server id, and a source treats two replicas with the same id as one",
        _change_id,
    ),
    _listing(
        FailedCheck.NO_LOG,
        "if it is promoted, other servers cannot fetch the transactions that it replicated, "
        "because they are not in its binary log",
        _enable_log,
    ),
    _listing(
        FailedCheck.NO_GTID,
        "after a failover it cannot be re-pointed, "
        "unless it is at exactly the new primary's position or is promoted itself",
        _enable_gtids,
    ),
    _listing(
        FailedCheck.GTID_MODE,
        "if it is promoted, replicas with GTID auto-positioning cannot connect to it",
        lambda subject, problem: Fault(problem, remedy=subject.enable_gtids),
    ),
    _listing(FailedCheck.PURGED, "it cannot catch up", "rebuild it, unless its relay log has these transactions"),
    _listing(
        Lack.REPLICATION_ACCOUNT,
        "if this server is promoted, the others cannot connect to it as replicas",
        "create that account as on the primary (same authentication plugin, REPLICATION SLAVE), with sql_log_bin = 0",
    ),
    Problem(
        "not-ready",
        Impact.BREAKS,
        "if it is promoted, applications may not work as they do on the current primary",
        _shortfalls,
    ),
)
