"""Describes findings in sentences, names what resolves those without a recovery, and sorts them for lists."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from primacy.analysis.v1.analysis_pb2 import RuleTrace, Suppression, Witness

from services.analysis.core.checks.catalogue import PROBLEMS
from services.analysis.core.checks.outages import ACKNOWLEDGING_REPLICA
from services.analysis.core.instance_facts import InstanceFacts
from services.analysis.core.kinds import LOCKS, NOTICES, Notice, Severity, StructureWarning
from services.analysis.core.model import Finding, Reported
from services.shared.advice.advice import NO_ADVICE, Advice, FreeDisk, StartServer, WaitUntil, by_hand
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.role import REPLACED
from services.shared.topology.server import WaitCause

_SENTENCES: Final[Mapping[FindingKind, str]] = {
    FindingKind.NO_PROBLEM: "nothing is wrong with {it}",
    FindingKind.DEAD_PRIMARY_WITHOUT_REPLICAS: "{it} does not respond and has no replicas",
    FindingKind.DEAD_PRIMARY: "{it} does not respond and none of its replicas replicates ({valid} of {n} respond)",
    FindingKind.DEAD_PRIMARY_AND_REPLICAS: "neither {it} nor any of its replicas responds",
    FindingKind.DEAD_PRIMARY_AND_SOME_REPLICAS: (
        "{it} does not respond, {valid} of {n} replicas respond and none of them replicates"
    ),
    FindingKind.UNREACHABLE_PRIMARY_WITH_LAGGING_REPLICAS: (
        "{it} does not respond to this primacy node; "
        "{replicating} of {n} replicas still receive from it and all of them lag"
    ),
    FindingKind.UNREACHABLE_PRIMARY: (
        "{it} does not respond to this primacy node, but {replicating} of {n} replicas receive from it"
    ),
    FindingKind.LOCKED_SEMI_SYNC_PRIMARY: (
        "commits on {it} wait for {wanted} semi-sync replicas, it has {clients}, and its binary log is not growing"
    ),
    FindingKind.LOCKED_SEMI_SYNC_PRIMARY_HYPOTHESIS: (
        "commits on {it} may be blocked: they need {wanted} semi-sync replicas, and it has {clients}"
    ),
    FindingKind.PRIMARY_WITH_TOO_MANY_SEMI_SYNC_REPLICAS: (
        "{it} has {clients} semi-synchronous replicas, more than the {wanted} its commits wait for"
    ),
    FindingKind.READ_ONLY_PRIMARY: "{it} is read-only, with {replicating} of {n} replicas replicating from it",
    FindingKind.PRIMARY_SINGLE_REPLICA_NOT_REPLICATING: "the only replica of {it} responds but does not replicate",
    FindingKind.PRIMARY_SINGLE_REPLICA_DEAD: "the only replica of {it} does not respond, so no server could take over",
    FindingKind.ALL_PRIMARY_REPLICAS_NOT_REPLICATING: "all {n} replicas of {it} respond but none replicates",
    FindingKind.ALL_PRIMARY_REPLICAS_NOT_REPLICATING_OR_DEAD: (
        "none of the {n} replicas of {it} replicates, and only {valid} of them respond"
    ),
    FindingKind.DEAD_CO_PRIMARY: "{it}, a co-primary, does not respond and none of its replicas replicates",
    FindingKind.DEAD_CO_PRIMARY_AND_SOME_REPLICAS: (
        "{it}, a co-primary, does not respond, {valid} of {n} replicas respond and none of them replicates"
    ),
    FindingKind.UNREACHABLE_CO_PRIMARY: (
        "{it}, a co-primary, does not respond to this primacy node, but {replicating} of {n} replicas receive from it"
    ),
    FindingKind.ALL_CO_PRIMARY_REPLICAS_NOT_REPLICATING: (
        "the co-primary {it} is up, but none of its replicas replicates"
    ),
    FindingKind.DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA_FAILING_TO_CONNECT: (
        "{it}, an intermediate primary, does not respond and its only replica cannot connect to it"
    ),
    FindingKind.DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA: (
        "{it}, an intermediate primary, does not respond and its only replica does not replicate"
    ),
    FindingKind.DEAD_INTERMEDIATE: (
        "{it}, an intermediate primary, does not respond; all {n} replicas respond and none replicates"
    ),
    FindingKind.DEAD_INTERMEDIATE_AND_SOME_REPLICAS: (
        "{it}, an intermediate primary, does not respond, {valid} of {n} replicas respond and none of them replicates"
    ),
    FindingKind.DEAD_INTERMEDIATE_AND_REPLICAS: (
        "neither {it}, an intermediate primary, nor any of its replicas responds"
    ),
    FindingKind.UNREACHABLE_INTERMEDIATE_WITH_LAGGING_REPLICAS: (
        "{it}, an intermediate primary, does not respond to this primacy node; "
        "{replicating} of {n} replicas receive from it, with lag"
    ),
    FindingKind.UNREACHABLE_INTERMEDIATE: (
        "{it}, an intermediate primary, does not respond to this primacy node, "
        "but {replicating} of {n} replicas receive from it"
    ),
    FindingKind.ALL_INTERMEDIATE_REPLICAS_FAILING_TO_CONNECT_OR_DEAD: (
        "{it}, an intermediate primary, responds; {valid} of its {n} replicas respond, and none can connect to it"
    ),
    FindingKind.ALL_INTERMEDIATE_REPLICAS_NOT_REPLICATING: (
        "{it}, an intermediate primary, responds; {valid} of its {n} replicas respond and none replicates"
    ),
    FindingKind.BINLOG_SERVER_FAILING_TO_CONNECT_TO_PRIMARY: "{it}, a binlog server, cannot connect to its source",
    FindingKind.FIRST_TIER_REPLICA_FAILING_TO_CONNECT_TO_PRIMARY: (
        "{it}, which replicates directly from a primary, cannot connect to it"
    ),
    FindingKind.DEAD_GROUP_MEMBER_WITH_REPLICAS: (
        "{it}, a member of a replication group, does not respond and none of its replicas replicates"
    ),
    FindingKind.PRIMARY_CANNOT_COMMIT: "{it} responds, but cannot commit ({wait_cause})",
    FindingKind.STALLED_PRIMARY: "{it} has been unable to commit for longer than the stall timeout ({wait_cause})",
    FindingKind.PRIMARY_WITHOUT_REPLICAS: "{it} is a primary without replicas",
}
_WARNINGS: Final[Mapping[StructureWarning, str]] = {
    StructureWarning.NO_LOGGING_REPLICAS: "no replica writes replicated changes to its binary log",
    StructureWarning.NO_FAILOVER_SUPPORT: ("not all replicas use GTIDs, so a failover may leave some of them behind"),
    StructureWarning.STATEMENT_AND_MIXED_LOGGING_REPLICAS: "replicas log in the formats STATEMENT and MIXED",
    StructureWarning.STATEMENT_AND_ROW_LOGGING_REPLICAS: "replicas log in the formats STATEMENT and ROW",
    StructureWarning.MIXED_AND_ROW_LOGGING_REPLICAS: "replicas log in the formats MIXED and ROW",
    StructureWarning.MULTIPLE_MAJOR_VERSIONS_LOGGING_REPLICAS: (
        "replicas with a binary log have {versions} major versions"
    ),
    StructureWarning.DIFFERENT_GTID_MODES: "its gtid_mode differs from that of its replicas",
    StructureWarning.ERRANT_GTID: "{errant_at} has transactions its source never had: {errant}",
    StructureWarning.READ_ONLY_PRIMARY: "it is read-only",
    StructureWarning.NOT_ENOUGH_SEMI_SYNC_REPLICAS: (
        "it has fallen back to asynchronous: commits would wait for {wanted} semi-synchronous replicas, "
        "it has {clients}"
    ),
}
_MAX_SET: Final = 200
"""Maximum length of a GTID set in a sentence; the topology contains the full set."""
_REPLACED: Final = "; another server has been promoted in its place"
_NOT_PRIMARY: Final = "; another server is the primary"
_NEVER_READ: Final = (
    "; primacy has never reached it, and does not know whether it is a primary: an operator must decide what to do"
)


def describe(kind: FindingKind, warnings: Sequence[StructureWarning], instance_facts: InstanceFacts) -> str:
    """Return a sentence that describes the problem with its numbers, followed by the structure warnings."""
    facts = _facts(instance_facts)
    sentence = _SENTENCES[kind].format(**facts)
    if kind is FindingKind.NO_PROBLEM and warnings:
        sentence = "{it} works".format(**facts)
    if instance_facts.timeout.waits_for and kind.unreachable and not instance_facts.counts.replicating:
        sentence = (
            f"{instance_facts.instance} does not respond, and primacy waits for {instance_facts.timeout.waits_for} "
            "before it treats the server as failed"
        )
    if instance_facts.rejection and kind.unreachable:
        sentence = f"{instance_facts.instance} is running, but {instance_facts.rejection[0]}"
    if instance_facts.replaced and kind is not FindingKind.NO_PROBLEM:
        sentence += _REPLACED if instance_facts.role in REPLACED else _NOT_PRIMARY
        sentence += ", but its replicas do not replicate from that server yet" if instance_facts.counts.replicas else ""
    if instance_facts.silent:
        sentence += (
            f"; {len(instance_facts.silent)} of its replicas report that they replicate, but no longer receive anything"
        )
    if instance_facts.rejected:
        sentence += f"; it is alive and rejects the logins of {len(instance_facts.rejected)} of its replicas"
    if not instance_facts.counts.valid:  # Orchestrator counts only replicas that respond as using GTIDs.
        warnings = [warning for warning in warnings if warning is not StructureWarning.NO_FAILOVER_SUPPORT]
    sentence += "".join(f"; {_WARNINGS[warning].format(**facts)}" for warning in warnings)
    if kind is not FindingKind.NO_PROBLEM and not instance_facts.read_before:
        sentence += _NEVER_READ
    return sentence


def _facts(instance_facts: InstanceFacts) -> dict[str, object]:
    counts, semi_sync = instance_facts.counts, instance_facts.semi_sync
    errant = instance_facts.gtids.errant
    return {
        "it": instance_facts.instance,
        "wait_cause": (instance_facts.wait_cause or WaitCause.UNKNOWN).text,
        "n": counts.replicas,
        "valid": counts.valid,
        "replicating": counts.replicating,
        "versions": counts.major_versions,
        "wanted": semi_sync.wait_for_replica_count,
        "clients": semi_sync.clients,
        "errant": errant if len(errant) <= _MAX_SET else f"{errant[:_MAX_SET]}…",
        "errant_at": instance_facts.gtids.errant_at,
    }


_K: Final = FindingKind
_CUT_OFF: Final = by_hand(
    "restore the network path to the server, if it is running and only this primacy node cannot reach it"
)
_PROVEN: Final = (
    Advice.of(WaitUntil("the failure timeout expires; the server then counts as dead if no replica can reach it"))
    | _CUT_OFF
)
_RECONNECTED: Final = (
    Advice.of(
        WaitUntil("primacy has restarted the IO threads of its replicas; if none reconnects, the server counts as dead")
    )
    | _CUT_OFF
)
_ANY_REPLICA: Final = by_hand("start one of its replicas; primacy needs a replica to confirm the failure") | _CUT_OFF
_REPLICATION: Final = by_hand("repair each replica")
_REPLICAS: Final = by_hand("start its replicas, or check their hosts and the network to them", "add new replicas")
_SOURCE: Final = by_hand("start its source if it is down, else check the replication account and the network")
_ADVICE: Final[Mapping[FindingKind, Advice]] = {
    _K.NO_PROBLEM: by_hand("correct the reported topology warnings by hand"),
    _K.DEAD_PRIMARY_AND_REPLICAS: _ANY_REPLICA,
    _K.UNREACHABLE_PRIMARY_WITH_LAGGING_REPLICAS: _RECONNECTED,
    _K.UNREACHABLE_PRIMARY: _PROVEN,
    _K.LOCKED_SEMI_SYNC_PRIMARY: ACKNOWLEDGING_REPLICA,
    _K.PRIMARY_WITH_TOO_MANY_SEMI_SYNC_REPLICAS: by_hand("give the surplus replicas the semi-synchronous priority 0"),
    _K.LOCKED_SEMI_SYNC_PRIMARY_HYPOTHESIS: (
        Advice.of(WaitUntil("primacy has checked whether commits wait for a semi-sync replica"))
        | by_hand("add a semi-synchronous replica")
    ),
    _K.PRIMARY_SINGLE_REPLICA_NOT_REPLICATING: _REPLICATION,
    _K.PRIMARY_SINGLE_REPLICA_DEAD: _REPLICAS,
    _K.ALL_PRIMARY_REPLICAS_NOT_REPLICATING: _REPLICATION,
    _K.ALL_PRIMARY_REPLICAS_NOT_REPLICATING_OR_DEAD: _REPLICAS,
    _K.UNREACHABLE_CO_PRIMARY: _PROVEN,
    _K.ALL_CO_PRIMARY_REPLICAS_NOT_REPLICATING: _REPLICATION,
    _K.DEAD_INTERMEDIATE_AND_REPLICAS: _ANY_REPLICA,
    _K.UNREACHABLE_INTERMEDIATE_WITH_LAGGING_REPLICAS: _RECONNECTED,
    _K.UNREACHABLE_INTERMEDIATE: _PROVEN,
    _K.ALL_INTERMEDIATE_REPLICAS_NOT_REPLICATING: _REPLICATION,
    _K.BINLOG_SERVER_FAILING_TO_CONNECT_TO_PRIMARY: _SOURCE,
    _K.FIRST_TIER_REPLICA_FAILING_TO_CONNECT_TO_PRIMARY: _SOURCE,
}


def advice_for(kind: FindingKind, subject: Finding | InstanceFacts) -> Advice:
    """Return the work by hand that resolves a finding; none if a recovery does."""
    if subject.rejection and kind.unreachable:
        return by_hand(subject.rejection[1])
    start = StartServer(subject.instance, may_run=subject.may_still_run)
    match kind:
        case FindingKind.DEAD_PRIMARY_WITHOUT_REPLICAS:
            return Advice.of(start)
        case FindingKind.PRIMARY_CANNOT_COMMIT:
            replaced = WaitUntil("the stall timeout expires; primacy then fails over if there is a working replica")
            return Advice.of(FreeDisk(subject.instance)) | Advice.of(replaced)
        case _:
            return _ADVICE.get(kind, NO_ADVICE)


_RANKS: Final = {kind: 2 * number for number, kind in enumerate(NOTICES)}
"""Even numbers, so that findings of the decision table can be placed between two notices."""


def severity_of(finding: Reported) -> Severity:
    return finding.severity if isinstance(finding, Finding) else PROBLEMS[finding.kind].severity


def place_of(finding: Reported) -> tuple[int, int, int, int, int, str, int]:
    """Return the sort key for lists: severity, then importance; findings of the decision table keep their own order.

    A source that does not respond is as important as a server that is down. A finding about all replicas of a server
    comes after the notices about each replica, which name the cause.
    """
    if isinstance(finding, Finding):
        about_source = finding.kind.dead or finding.kind.unreachable or finding.kind in LOCKS
        like = FindingKind.SERVER_DOWN if about_source else FindingKind.NOT_PROTECTED
        return -severity_of(finding), _RANKS[like] - 1, *finding.place
    return -severity_of(finding), _RANKS[finding.kind], 0, 0, 0, finding.instance.host, finding.instance.port


def is_listed(finding: Reported, least: Severity | None) -> bool:
    """Return whether a list shows a finding or notice; `least` None = everything except information."""
    if least is None:
        return severity_of(finding) > Severity.INFO
    return severity_of(finding) >= least


def is_pending(finding: Reported, now: datetime) -> bool:
    """Return whether a finding or notice is so recent that it may end by itself, as after a restart."""
    return finding.detect_time is not None and now < finding.detect_time + PROBLEMS[finding.kind].alarm_delay


@dataclass(frozen=True, slots=True)
class Explanation:
    """Why an instance has its finding, and what prevents the finding from being reported or recovered.

    Attributes:
        subject: The instance as it was evaluated, including its downtime and other registry entries.
        witnesses: The instance, then its direct replicas, by endpoint.
        rules: Every rule, in order; none for an instance that is not analysed.
        seen: The facts that rules test; None for an instance that is not analysed.
        notices: The notices about it, the most urgent first.
        cluster_domain: Domain name of the cluster's primary; empty = none.
        downtime_remaining: The remaining time of its downtime; None = it is not in downtime.
    """

    finding: Finding
    subject: Instance
    witnesses: tuple[Witness, ...] = ()
    rules: tuple[RuleTrace, ...] = ()
    suppressions: tuple[Suppression, ...] = ()
    seen: InstanceFacts | None = None
    notices: tuple[Notice, ...] = ()
    cluster_domain: str = ""
    downtime_remaining: timedelta | None = None
