"""The decision table, an ordered list of rules of which the first match decides; and the table of structure warnings.

Both are data, in the order of evaluation. Members of a replication group have a separate table: the group elects its
primary itself, and for asynchronous replicas of a member, its death is like that of an intermediate primary.

A rule with a new kind of finding needs:

- its consequence in `kinds.py`, its severity in `checks/catalogue.py`, its sentence in `description.py`;
- a value of `FindingKind`, in `shared/topology/findings.py` and in `protos/`;
- if a recovery exists for it, an entry in `RECOVERABLE` in `services/recovery/core/model/finding.py`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from primacy.analysis.v1.analysis_pb2 import RuleTrace

from services.analysis.core import predicates as when
from services.analysis.core.instance_facts import InstanceFacts
from services.analysis.core.kinds import StructureWarning
from services.analysis.core.model import kind_to_proto
from services.analysis.core.predicates import Condition
from services.shared.topology.findings import FindingKind


def all_hold(conditions: Sequence[Condition], instance_facts: InstanceFacts) -> bool:
    for condition in conditions:  # noqa: SIM110  # A generator takes twice as long.
        if not condition.holds(instance_facts):
            return False
    return True


@dataclass(frozen=True, slots=True)
class Rule:
    """A rule: the kind of finding if all conditions are true."""

    kind: FindingKind
    conditions: tuple[Condition, ...]

    def holds(self, instance_facts: InstanceFacts) -> bool:
        return all_hold(self.conditions, instance_facts)


_SILENT: Final = (when.IS_PRIMARY, when.DOES_NOT_ANSWER)
_ANSWERING: Final = (when.IS_PRIMARY, when.ANSWERS)
_SEMI_SYNC: Final = (when.IS_PRIMARY, when.SEMI_SYNC_ENABLED, when.SEMI_SYNC_WORKING, when.COMMITS_WAIT)

PRIMARY_RULES: Final[tuple[Rule, ...]] = (
    Rule(FindingKind.DEAD_PRIMARY_WITHOUT_REPLICAS, (*_SILENT, when.NO_REPLICAS)),
    Rule(FindingKind.DEAD_PRIMARY, (*_SILENT, when.ALL_VALID, when.PRESUMED_DEAD)),
    Rule(
        FindingKind.DEAD_PRIMARY_AND_REPLICAS,
        (*_SILENT, when.HAS_REPLICAS, when.NONE_VALID, when.PRESUMED_DEAD),
    ),
    Rule(FindingKind.DEAD_PRIMARY_AND_SOME_REPLICAS, (*_SILENT, when.SOME_VALID, when.PRESUMED_DEAD)),
    Rule(
        FindingKind.UNREACHABLE_PRIMARY_WITH_LAGGING_REPLICAS,
        (*_SILENT, when.ALL_LAGGING, when.NOT_ALL_DELAYED, when.ANY_REPLICATING),
    ),
    Rule(
        FindingKind.UNREACHABLE_PRIMARY,
        (*_SILENT, when.ANSWERED_NOTHING, when.ANY_VALID, when.MAY_BE_ALIVE),
    ),
    # A partly successful probe may be a temporary problem, unless a replica cannot connect either.
    Rule(
        FindingKind.UNREACHABLE_PRIMARY,
        (*_SILENT, when.ANSWERED_PARTLY, when.ANY_FAILING_TO_CONNECT, when.ANY_VALID, when.MAY_BE_ALIVE),
    ),
    # The semi-synchronous rules do not require that the primary responds: a locked one may not.
    Rule(FindingKind.LOCKED_SEMI_SYNC_PRIMARY, (*_SEMI_SYNC, when.TOO_FEW_CLIENTS, when.STANDS_STILL)),
    Rule(FindingKind.LOCKED_SEMI_SYNC_PRIMARY_HYPOTHESIS, (*_SEMI_SYNC, when.TOO_FEW_CLIENTS, when.NOT_PROVEN_STILL)),
    Rule(
        FindingKind.PRIMARY_WITH_TOO_MANY_SEMI_SYNC_REPLICAS,
        (when.ENFORCES_EXACT_SEMI_SYNC, *_SEMI_SYNC, when.TOO_MANY_CLIENTS),
    ),
    Rule(
        FindingKind.READ_ONLY_PRIMARY,
        (when.RECOVERS_READ_ONLY, *_ANSWERING, when.READ_ONLY, when.ANY_REPLICATING),
    ),
    Rule(
        FindingKind.PRIMARY_SINGLE_REPLICA_NOT_REPLICATING,
        (*_ANSWERING, when.ONE_REPLICA, when.ALL_VALID, when.NONE_REPLICATING),
    ),
    Rule(FindingKind.PRIMARY_SINGLE_REPLICA_DEAD, (*_ANSWERING, when.ONE_REPLICA, when.NONE_VALID)),
    Rule(
        FindingKind.ALL_PRIMARY_REPLICAS_NOT_REPLICATING,
        (*_ANSWERING, when.SEVERAL_REPLICAS, when.ALL_VALID, when.NONE_REPLICATING),
    ),
    Rule(
        FindingKind.ALL_PRIMARY_REPLICAS_NOT_REPLICATING_OR_DEAD,
        (*_ANSWERING, when.SEVERAL_REPLICAS, when.SOME_VALID, when.NONE_REPLICATING),
    ),
)

_SILENT_CO: Final = (when.IS_CO_PRIMARY, when.DOES_NOT_ANSWER)

CO_PRIMARY_RULES: Final[tuple[Rule, ...]] = (
    Rule(
        FindingKind.DEAD_CO_PRIMARY,
        (*_SILENT_CO, when.HAS_REPLICAS, when.ALL_VALID, when.PRESUMED_DEAD),
    ),
    Rule(
        FindingKind.DEAD_CO_PRIMARY_AND_SOME_REPLICAS,
        (*_SILENT_CO, when.HAS_REPLICAS, when.SOME_VALID, when.PRESUMED_DEAD),
    ),
    Rule(
        FindingKind.UNREACHABLE_CO_PRIMARY,
        (*_SILENT_CO, when.ANSWERED_NOTHING, when.ANY_VALID, when.MAY_BE_ALIVE),
    ),
    Rule(
        FindingKind.ALL_CO_PRIMARY_REPLICAS_NOT_REPLICATING,
        (when.IS_CO_PRIMARY, when.ANSWERS, when.HAS_REPLICAS, when.NONE_REPLICATING),
    ),
)

_SILENT_REPLICA: Final = (when.IS_NO_PRIMARY, when.DOES_NOT_ANSWER)
_ANSWERING_REPLICA: Final = (when.IS_NO_PRIMARY, when.ANSWERS)

# These also apply to co-primaries that match no rule above, so that their codes are the same as in orchestrator.
INTERMEDIATE_RULES: Final[tuple[Rule, ...]] = (
    Rule(
        FindingKind.DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA_FAILING_TO_CONNECT,
        (
            *_SILENT_REPLICA,
            when.ONE_REPLICA,
            when.ALL_VALID,
            when.ONE_FAILING_TO_CONNECT,
            when.PRESUMED_DEAD,
        ),
    ),
    Rule(
        FindingKind.DEAD_INTERMEDIATE_WITH_SINGLE_REPLICA,
        (*_SILENT_REPLICA, when.ONE_REPLICA, when.ALL_VALID, when.PRESUMED_DEAD),
    ),
    Rule(
        FindingKind.DEAD_INTERMEDIATE,
        (*_SILENT_REPLICA, when.SEVERAL_REPLICAS, when.ALL_VALID, when.PRESUMED_DEAD),
    ),
    Rule(
        FindingKind.DEAD_INTERMEDIATE_AND_SOME_REPLICAS,
        (*_SILENT_REPLICA, when.SOME_VALID, when.PRESUMED_DEAD),
    ),
    Rule(FindingKind.DEAD_INTERMEDIATE_AND_REPLICAS, (*_SILENT_REPLICA, when.HAS_REPLICAS, when.NONE_VALID)),
    Rule(
        FindingKind.UNREACHABLE_INTERMEDIATE_WITH_LAGGING_REPLICAS,
        (*_SILENT_REPLICA, when.ALL_LAGGING, when.NOT_ALL_DELAYED, when.ANY_REPLICATING),
    ),
    Rule(
        FindingKind.UNREACHABLE_INTERMEDIATE,
        (*_SILENT_REPLICA, when.ANSWERED_NOTHING, when.ANY_VALID, when.MAY_BE_ALIVE),
    ),
    Rule(
        FindingKind.ALL_INTERMEDIATE_REPLICAS_FAILING_TO_CONNECT_OR_DEAD,
        (
            *_ANSWERING_REPLICA,
            when.SEVERAL_REPLICAS,
            when.NONE_REPLICATING,
            when.ANY_FAILING_TO_CONNECT,
            when.ALL_CONNECTING_FAIL,
        ),
    ),
    Rule(
        FindingKind.ALL_INTERMEDIATE_REPLICAS_NOT_REPLICATING,
        (*_ANSWERING_REPLICA, when.HAS_REPLICAS, when.ANY_VALID, when.NONE_REPLICATING),
    ),
    # These two apply to any instance that matched no earlier rule, even to one that is down or has no replicas.
    Rule(FindingKind.BINLOG_SERVER_FAILING_TO_CONNECT_TO_PRIMARY, (when.IS_BINLOG_SERVER, when.CANNOT_REACH_SOURCE)),
    Rule(FindingKind.FIRST_TIER_REPLICA_FAILING_TO_CONNECT_TO_PRIMARY, (when.IS_FIRST_TIER, when.CANNOT_REACH_SOURCE)),
)

GROUP_RULES: Final[tuple[Rule, ...]] = (
    Rule(
        FindingKind.DEAD_GROUP_MEMBER_WITH_REPLICAS,
        (when.IS_GROUP_MEMBER, when.DOES_NOT_ANSWER, when.HAS_REPLICAS, when.NONE_REPLICATING),
    ),
)

ORCHESTRATOR_RULES: Final[tuple[Rule, ...]] = (
    *(
        Rule(rule.kind, (when.IS_NO_GROUP_MEMBER, *rule.conditions))
        for rule in (*PRIMARY_RULES, *CO_PRIMARY_RULES, *INTERMEDIATE_RULES)
    ),
    *GROUP_RULES,
)

# Members of a group also wait in their commits for flow control, or for a majority.
_STALLED: Final = (when.CANNOT_COMMIT, when.IS_NO_GROUP_MEMBER)

RULES: Final[tuple[Rule, ...]] = (
    # A replica that replicates has received by then all that the primary can still send.
    Rule(FindingKind.STALLED_PRIMARY, (*_STALLED, when.IS_ANY_PRIMARY, when.STALL_TIMEOUT_OVER, when.ANY_REPLICATING)),
    Rule(FindingKind.PRIMARY_CANNOT_COMMIT, (*_STALLED, when.IS_ANY_PRIMARY)),
    *ORCHESTRATOR_RULES,
)


@dataclass(frozen=True, slots=True)
class WarningRule:
    """A structure warning that applies if all conditions are true."""

    warning: StructureWarning
    conditions: tuple[Condition, ...]

    def holds(self, instance_facts: InstanceFacts) -> bool:
        return all_hold(self.conditions, instance_facts)


WARNING_RULES: Final[tuple[WarningRule, ...]] = (
    WarningRule(StructureWarning.NO_LOGGING_REPLICAS, (when.IS_PRIMARY, when.SEVERAL_REPLICAS, when.NONE_LOGGING)),
    WarningRule(
        StructureWarning.NO_FAILOVER_SUPPORT,
        (
            when.IS_PRIMARY,
            when.SEVERAL_REPLICAS,
            when.NOT_ORACLE_GTID,
            when.NOT_MARIADB_GTID,
            when.NOT_BINLOG_SERVERS,
            when.NO_PSEUDO_GTID,
        ),
    ),
    WarningRule(
        StructureWarning.STATEMENT_AND_MIXED_LOGGING_REPLICAS,
        (when.IS_PRIMARY, when.ANY_STATEMENT_BASED, when.ANY_MIXED_BASED),
    ),
    WarningRule(
        StructureWarning.STATEMENT_AND_ROW_LOGGING_REPLICAS,
        (when.IS_PRIMARY, when.ANY_STATEMENT_BASED, when.ANY_ROW_BASED),
    ),
    WarningRule(
        StructureWarning.MIXED_AND_ROW_LOGGING_REPLICAS, (when.IS_PRIMARY, when.ANY_MIXED_BASED, when.ANY_ROW_BASED)
    ),
    WarningRule(StructureWarning.MULTIPLE_MAJOR_VERSIONS_LOGGING_REPLICAS, (when.IS_PRIMARY, when.SEVERAL_VERSIONS)),
    WarningRule(StructureWarning.DIFFERENT_GTID_MODES, (when.HAS_REPLICAS, when.GTID_MODES_DIFFER)),
    WarningRule(StructureWarning.ERRANT_GTID, (when.ANY_ERRANT,)),
    WarningRule(StructureWarning.READ_ONLY_PRIMARY, (when.IS_PRIMARY, when.READ_ONLY)),
    WarningRule(
        StructureWarning.NOT_ENOUGH_SEMI_SYNC_REPLICAS,
        (when.IS_PRIMARY, when.SEMI_SYNC_ENABLED, when.SEMI_SYNC_FALLEN_BACK, when.COMMITS_WAIT, when.TOO_FEW_CLIENTS),
    ),
)


def judge(instance_facts: InstanceFacts, rules: Sequence[Rule] = RULES) -> FindingKind:
    """Return the kind of the first rule that matches; `NO_PROBLEM` if none does."""
    return next((rule.kind for rule in rules if rule.holds(instance_facts)), FindingKind.NO_PROBLEM)


def warn(instance_facts: InstanceFacts, rules: Sequence[WarningRule] = WARNING_RULES) -> tuple[StructureWarning, ...]:
    return tuple(rule.warning for rule in rules if rule.holds(instance_facts))


def trace(instance_facts: InstanceFacts, rules: Sequence[Rule] = RULES) -> tuple[RuleTrace, ...]:
    """Return the result of every rule, in order, with its conditions and the observed values."""
    traces: list[RuleTrace] = []
    decided = False
    for number, rule in enumerate(rules, start=1):
        holds = rule.holds(instance_facts)
        seen = tuple(condition.trace(instance_facts) for condition in rule.conditions)
        kind = kind_to_proto(rule.kind)
        traces.append(RuleTrace(number=number, kind=kind, conditions=seen, holds=holds, decides=holds and not decided))
        decided = decided or holds
    return tuple(traces)
