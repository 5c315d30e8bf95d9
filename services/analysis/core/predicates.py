"""The conditions of the rules. Each has a description, a test, and a text that shows the observed values."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from primacy.analysis.v1.analysis_pb2 import ConditionTrace

from services.analysis.core.instance_facts import InstanceFacts
from services.analysis.core.replica import GtidKind


@dataclass(frozen=True, slots=True)
class Condition:
    """One condition on the facts about an instance.

    Attributes:
        text: The condition in words: `no replica replicates`.
        seen: Returns the observed values in words: `2 of 3 replicas replicate`.
    """

    text: str
    holds: Callable[[InstanceFacts], bool]
    seen: Callable[[InstanceFacts], str]

    def trace(self, instance_facts: InstanceFacts) -> ConditionTrace:
        return ConditionTrace(text=self.text, seen=self.seen(instance_facts), holds=self.holds(instance_facts))


def _role(c: InstanceFacts) -> str:
    if not c.read_before:
        return "it was never read; its sources are unknown"
    return f"it replicates from {', '.join(map(str, c.sources))}" if c.sources else "it has no source"


def _group(c: InstanceFacts) -> str:
    return "it is a member of a replication group" if c.group_member else "it is in no known replication group"


def _answer(c: InstanceFacts) -> str:
    if c.answers:
        return "its last probe succeeded"
    return f"its last probe failed: {c.error}" if c.error else "its last probe failed or has been hanging"


def _probe_result_text(c: InstanceFacts) -> str:
    return "the last probe got an incomplete answer" if c.partial else "the last probe got no answer"


def _replicas(c: InstanceFacts) -> str:
    return f"{c.counts.replicas} direct {'replica' if c.counts.replicas == 1 else 'replicas'}"


def _of_replicas(count: int, c: InstanceFacts, what: str) -> str:
    return f"{count} of {c.counts.replicas} direct replicas {what}" if c.counts.replicas else "it has no replicas"


def _valid(c: InstanceFacts) -> str:
    return _of_replicas(c.counts.valid, c, "respond")


def _replicating(c: InstanceFacts) -> str:
    text = _of_replicas(c.counts.replicating, c, "replicate")
    if not c.silent:
        return text
    names = ", ".join(map(str, c.silent))
    return f"{text}; not counted, because neither a heartbeat nor an event reached them in time: {names}"


def _reaching(c: InstanceFacts) -> str:
    rejected = f"; it rejects the logins of {', '.join(map(str, c.rejected))}" if c.rejected else ""
    waiting = f"; {c.timeout.waits_for} has not ended" if c.timeout.waits_for and not c.counts.replicating else ""
    return _replicating(c) + rejected + waiting


def _failing(c: InstanceFacts) -> str:
    return _of_replicas(c.counts.failing_to_connect, c, "cannot connect")


def _formats(c: InstanceFacts) -> str:
    counts = c.counts
    return (
        f"replicas by binary log format: {counts.statement_based} STATEMENT, {counts.mixed_based} MIXED, "
        f"{counts.row_based} ROW"
    )


def _gtid_modes(c: InstanceFacts) -> str:
    modes = sorted({c.gtids.smallest_mode, c.gtids.largest_mode})
    return f"its GTID mode: {c.gtid_mode or 'none'}; of its replicas: {' to '.join(mode or 'none' for mode in modes)}"


def _gtid_kinds(c: InstanceFacts) -> str:
    kinds = sorted(kind.value for kind in c.gtids.kinds)
    return (
        f"every replica that responds uses {', '.join(kinds)}"
        if kinds
        else ("the responding replicas have no positioning method (such as GTID) in common")
    )


def _lagging(c: InstanceFacts) -> str:
    return _of_replicas(c.counts.lagging, c, f"lag more than {c.limits.lag.total_seconds():g} s")


def _number(value: int | None) -> str:
    return "not known" if value is None else str(value)


def _state(value: bool | None) -> str:
    return {True: "on", False: "off", None: "not known"}[value]


def _clients(c: InstanceFacts) -> str:
    clients, wanted = _number(c.semi_sync.clients), _number(c.semi_sync.wait_for_replica_count)
    return f"semi-synchronous replicas: {clients}; commits wait for: {wanted}"


def _standstill(c: InstanceFacts) -> str:
    limit = f"{c.limits.standstill.total_seconds():g} s"
    if c.standstill is None:
        return f"there is no earlier binary log position to compare with (limit {limit})"
    return f"the binary log position has been unchanged for {c.standstill.total_seconds():.1f} s (limit {limit})"


def _clients_differ(compare: Callable[[int, int], bool]) -> Callable[[InstanceFacts], bool]:
    def holds(c: InstanceFacts) -> bool:
        clients, wanted = c.semi_sync.clients, c.semi_sync.wait_for_replica_count
        return clients is not None and wanted is not None and compare(clients, wanted)

    return holds


IS_PRIMARY: Final = Condition("it is a primary", lambda c: c.primary, _role)
IS_NO_PRIMARY: Final = Condition("it is a replica", lambda c: not c.primary, _role)
IS_CO_PRIMARY: Final = Condition(
    "it is a co-primary",
    lambda c: c.co_primary,
    lambda c: (
        "it and its source replicate from each other" if c.co_primary else "none of its sources replicates from it"
    ),
)
IS_GROUP_MEMBER: Final = Condition("it is a member of a replication group", lambda c: c.group_member, _group)
IS_NO_GROUP_MEMBER: Final = Condition("it is not a member of a replication group", lambda c: not c.group_member, _group)
IS_BINLOG_SERVER: Final = Condition(
    "it is a binlog server",
    lambda c: c.binlog_server,
    lambda c: "it is a MaxScale binlog server" if c.binlog_server else "it is a database server",
)
IS_FIRST_TIER: Final = Condition(
    "it replicates directly from a primary",
    lambda c: c.depth == 1,
    lambda c: f"its depth is {'not known' if c.depth is None else c.depth}",
)
CANNOT_REACH_SOURCE: Final = Condition(
    "it cannot connect to its source",
    lambda c: c.cannot_reach_source,
    lambda c: (
        "its SQL thread runs, and its IO thread cannot connect" if c.cannot_reach_source else "it reports no such error"
    ),
)
ANSWERS: Final = Condition("it responds", lambda c: c.answers, _answer)
DOES_NOT_ANSWER: Final = Condition("it does not respond", lambda c: not c.answers, _answer)
ANSWERED_NOTHING: Final = Condition("the last probe did not fail half-way", lambda c: not c.partial, _probe_result_text)
ANSWERED_PARTLY: Final = Condition("the last probe failed half-way", lambda c: c.partial, _probe_result_text)

NO_REPLICAS: Final = Condition("it has no replicas", lambda c: c.counts.replicas == 0, _replicas)
HAS_REPLICAS: Final = Condition("it has replicas", lambda c: c.counts.replicas > 0, _replicas)
ONE_REPLICA: Final = Condition("it has one replica", lambda c: c.counts.replicas == 1, _replicas)
SEVERAL_REPLICAS: Final = Condition("it has several replicas", lambda c: c.counts.replicas > 1, _replicas)

ALL_VALID: Final = Condition("every replica responds", lambda c: c.counts.valid == c.counts.replicas, _valid)
ANY_VALID: Final = Condition("a replica responds", lambda c: c.counts.valid > 0, _valid)
NONE_VALID: Final = Condition("no replica responds", lambda c: c.counts.valid == 0, _valid)
SOME_VALID: Final = Condition(
    "some replicas respond, others do not", lambda c: 0 < c.counts.valid < c.counts.replicas, _valid
)

NONE_REPLICATING: Final = Condition("no replica replicates", lambda c: c.counts.replicating == 0, _replicating)
ANY_REPLICATING: Final = Condition("a replica replicates", lambda c: c.counts.replicating > 0, _replicating)
PRESUMED_DEAD: Final = Condition(
    "no replica reaches it, and the failure timeout has expired", lambda c: not c.may_be_alive, _reaching
)
MAY_BE_ALIVE: Final = Condition(
    "a replica still reaches it, or the failure timeout has not expired", lambda c: c.may_be_alive, _reaching
)
ANY_FAILING_TO_CONNECT: Final = Condition(
    "a replica cannot connect to it",
    lambda c: c.counts.failing_to_connect > 0,
    _failing,
)
ALL_CONNECTING_FAIL: Final = Condition(
    "none of the responding replicas can connect to it",
    lambda c: c.counts.failing_to_connect == c.counts.valid,
    lambda c: f"{c.counts.failing_to_connect} of {c.counts.valid} replicas that respond cannot connect",
)
ONE_FAILING_TO_CONNECT: Final = Condition(
    "one replica cannot connect to it", lambda c: c.counts.failing_to_connect == 1, _failing
)
ALL_LAGGING: Final = Condition("every replica lags", lambda c: c.counts.lagging == c.counts.replicas, _lagging)
NOT_ALL_DELAYED: Final = Condition(
    "not every replica is delayed on purpose",
    lambda c: c.counts.delayed < c.counts.replicas,
    lambda c: _of_replicas(c.counts.delayed, c, "have a configured delay"),
)

IS_ANY_PRIMARY: Final = Condition("it is a primary or a co-primary", lambda c: c.primary or c.co_primary, _role)
CANNOT_COMMIT: Final = Condition(
    "its commits wait for a frozen or full disk",
    lambda c: c.stalled_for is not None,
    lambda c: c.wait_cause.text if c.wait_cause else "no commit is known to wait",
)
STALL_TIMEOUT_OVER: Final = Condition(
    "the stall timeout has ended",
    lambda c: c.stalled_for is not None and c.stalled_for >= c.limits.stall_timeout,
    lambda c: (
        f"{c.stalled_for.total_seconds() if c.stalled_for else 0:.0f} s of {c.limits.stall_timeout.total_seconds():g} s"
    ),
)

SEMI_SYNC_ENABLED: Final = Condition(
    "semi-synchronous replication is switched on",
    lambda c: c.semi_sync.source_enabled is True,
    lambda c: _state(c.semi_sync.source_enabled),
)
SEMI_SYNC_WORKING: Final = Condition(
    "it has not fallen back to asynchronous",
    lambda c: c.semi_sync.source_status is True,
    lambda c: f"semi-synchronous status {_state(c.semi_sync.source_status)}",
)
COMMITS_WAIT: Final = Condition(
    "commits wait for replicas",
    lambda c: (c.semi_sync.wait_for_replica_count or 0) > 0,
    lambda c: f"number of replicas: {_number(c.semi_sync.wait_for_replica_count)}",
)
TOO_FEW_CLIENTS: Final = Condition(
    "fewer semi-synchronous replicas than commits wait for",
    _clients_differ(lambda clients, wanted: clients < wanted),
    _clients,
)
TOO_MANY_CLIENTS: Final = Condition(
    "more semi-synchronous replicas than commits wait for",
    _clients_differ(lambda clients, wanted: clients > wanted),
    _clients,
)
STANDS_STILL: Final = Condition("its binary log has stopped growing", lambda c: c.stale_position, _standstill)
NOT_PROVEN_STILL: Final = Condition(
    "there is no evidence that its binary log has stopped growing", lambda c: not c.stale_position, _standstill
)
ENFORCES_EXACT_SEMI_SYNC: Final = Condition(
    "enforce_exact_semi_sync_replicas is on",
    lambda c: c.limits.enforce_exact_semi_sync_replicas,
    lambda c: _state(c.limits.enforce_exact_semi_sync_replicas),
)

RECOVERS_READ_ONLY: Final = Condition(
    "the policy's recover_read_only_primary is on",
    lambda c: c.limits.recover_read_only_primary,
    lambda c: _state(c.limits.recover_read_only_primary),
)
READ_ONLY: Final = Condition(
    "it is read-only",
    lambda c: c.read_only is True and not c.writes_closed,
    lambda c: (
        f"read_only {_state(c.read_only)}"
        + ((", as intended: an operator has disabled writes") if c.writes_closed else "")
    ),
)

SEMI_SYNC_FALLEN_BACK: Final = Condition(
    "it has fallen back to asynchronous",
    lambda c: c.semi_sync.source_status is False,
    lambda c: f"semi-synchronous status {_state(c.semi_sync.source_status)}",
)
NONE_LOGGING: Final = Condition(
    "no replica writes replicated changes to its binary log",
    lambda c: c.counts.logging == 0,
    lambda c: _of_replicas(c.counts.logging, c, "do"),
)
NOT_ORACLE_GTID: Final = Condition(
    "not every replica that responds uses automatic GTID positioning",
    lambda c: GtidKind.ORACLE not in c.gtids.kinds,
    _gtid_kinds,
)
NOT_MARIADB_GTID: Final = Condition(
    "not every replica that responds uses MariaDB's GTIDs", lambda c: GtidKind.MARIADB not in c.gtids.kinds, _gtid_kinds
)
NOT_BINLOG_SERVERS: Final = Condition(
    "not every replica that responds is a binlog server",
    lambda c: GtidKind.BINLOG_SERVER not in c.gtids.kinds,
    _gtid_kinds,
)
NO_PSEUDO_GTID: Final = Condition(
    "it has no Pseudo-GTID", lambda c: not c.pseudo_gtid, lambda c: f"Pseudo-GTID {_state(c.pseudo_gtid)}"
)
ANY_STATEMENT_BASED: Final = Condition("a replica logs STATEMENT", lambda c: c.counts.statement_based > 0, _formats)
ANY_MIXED_BASED: Final = Condition("a replica logs MIXED", lambda c: c.counts.mixed_based > 0, _formats)
ANY_ROW_BASED: Final = Condition("a replica logs ROW", lambda c: c.counts.row_based > 0, _formats)
SEVERAL_VERSIONS: Final = Condition(
    "replicas with a binary log have several major versions",
    lambda c: c.counts.major_versions > 1,
    lambda c: (
        f"different major versions among {c.counts.logging} replicas with a binary log: {c.counts.major_versions}"
    ),
)
GTID_MODES_DIFFER: Final = Condition(
    "GTID modes differ",
    lambda c: c.gtid_mode != c.gtids.smallest_mode or c.gtid_mode != c.gtids.largest_mode,
    _gtid_modes,
)
ANY_ERRANT: Final = Condition(
    "a replica has transactions its source never had",
    lambda c: bool(c.gtids.errant),
    lambda c: f"{c.gtids.errant_at} has {c.gtids.errant}" if c.gtids.errant else "no such transaction is known",
)
