"""Each line of each table matters: without it, or with its effect undone, an example is judged otherwise."""

from collections.abc import Mapping
from copy import replace
from functools import cache
from typing import Any

import pytest

from services.analysis.core.analyst import Analyst
from services.analysis.core.instance_facts import InstanceFacts
from services.analysis.core.kinds import CONSEQUENCES, RULE_KINDS, StructureWarning, consequence_of
from services.analysis.core.replica import GtidKind
from services.analysis.core.rules import RULES, WARNING_RULES, Rule, WarningRule, judge, warn
from services.analysis.core.suppressions import RuleResult, why_not_actionable, why_omitted, why_skipped
from services.analysis.offline import read_case
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Downtime
from tests.unit.analysis.builders import START, a_primary, a_replica, at, instance_facts
from tests.unit.analysis.examples import FINDINGS, SUPPRESSIONS, WARNINGS, files

K = FindingKind
Facts = Mapping[str, Any]


@cache
def verdicts() -> Mapping[str, RuleResult]:
    """Return what the tables say of the subject of each example."""
    found = {}
    for name, example in files().items():
        case = read_case(example.text(), START)
        analyst = Analyst(case.limits)
        analyst.take(case.snapshot, case.now)
        analyst.take_over(case.memories, case.now)
        verdict = analyst.rule_result(example.subject, case.now)
        assert verdict is not None
        found[name] = verdict
    return found


def file_of(kind: FindingKind) -> str:
    """Return the name of the example of a finding."""
    return "NoWriteableMaster" if kind is K.READ_ONLY_PRIMARY else kind.value


@pytest.mark.parametrize("place", range(len(RULES)))
def test_a_table_without_the_rule_judges_an_example_otherwise(place: int) -> None:
    rest = [*RULES[:place], *RULES[place + 1 :]]
    changed = [name for name, seen in verdicts().items() if judge(seen.instance_facts, rest) is not seen.kind]
    assert FINDINGS[RULES[place].kind].kind is RULES[place].kind
    assert changed


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.kind.value)
def test_a_rule_alone_finds_its_example(rule: Rule) -> None:
    name = "UnreachableMaster-half-way" if rule is RULES[8] else file_of(rule.kind)
    assert judge(verdicts()[name].instance_facts, [rule]) is rule.kind


@pytest.mark.parametrize("rule", WARNING_RULES, ids=lambda rule: rule.warning.value)
def test_a_table_without_the_warning_warns_otherwise(rule: WarningRule) -> None:
    rest = [each for each in WARNING_RULES if each is not rule]
    seen = verdicts()[rule.warning.value]
    assert warn(seen.instance_facts) == WARNINGS[rule.warning].warnings == (rule.warning,)
    assert warn(seen.instance_facts, rest) == ()


W = StructureWarning
REPLICA: Facts = {"primary": False}
ALONE: Facts = {"counts": {"replicas": 1}}
# Each of these facts alone ends the warning of the example.
ENDED_BY: Mapping[StructureWarning, tuple[Facts, ...]] = {
    W.NO_LOGGING_REPLICAS: (REPLICA, ALONE, {"counts": {"logging": 1}}),
    W.NO_FAILOVER_SUPPORT: (
        REPLICA,
        ALONE,
        {"pseudo_gtid": True},
        *({"gtids": {"kinds": frozenset({kind})}} for kind in GtidKind),
    ),
    W.STATEMENT_AND_MIXED_LOGGING_REPLICAS: (
        REPLICA,
        {"counts": {"statement_based": 0}},
        {"counts": {"mixed_based": 0}},
    ),
    W.STATEMENT_AND_ROW_LOGGING_REPLICAS: (REPLICA, {"counts": {"statement_based": 0}}, {"counts": {"row_based": 0}}),
    W.MIXED_AND_ROW_LOGGING_REPLICAS: (REPLICA, {"counts": {"mixed_based": 0}}, {"counts": {"row_based": 0}}),
    W.MULTIPLE_MAJOR_VERSIONS_LOGGING_REPLICAS: (REPLICA, {"counts": {"major_versions": 1}}),
    W.DIFFERENT_GTID_MODES: (
        {"counts": {"replicas": 0}},
        {"gtid_mode": "ON", "gtids": {"smallest_mode": "ON", "largest_mode": "ON"}},
    ),
    W.ERRANT_GTID: ({"gtids": {"errant": ""}},),
    W.READ_ONLY_PRIMARY: (REPLICA, {"read_only": False}, {"read_only": None}),
    W.NOT_ENOUGH_SEMI_SYNC_REPLICAS: (
        REPLICA,
        {"semi_sync": {"source_enabled": False}},
        {"semi_sync": {"source_status": True}},
        {"semi_sync": {"source_status": None}},
        {"semi_sync": {"wait_for_replica_count": 0}},
        {"semi_sync": {"clients": 1}},
    ),
}


def otherwise(seen: InstanceFacts, facts: Facts) -> InstanceFacts:
    """Return circumstances with facts changed, also within a fact."""
    within = {name: replace(getattr(seen, name), **fact) for name, fact in facts.items() if isinstance(fact, dict)}
    return replace(seen, **{**facts, **within})


@pytest.mark.parametrize("warning", StructureWarning)
def test_a_warning_ends_with_each_fact_it_rests_on(warning: StructureWarning) -> None:
    example = verdicts()[warning.value].instance_facts
    for facts in ENDED_BY[warning]:
        assert warning not in warn(otherwise(example, facts)), facts


def test_findings_without_a_recovery_are_not_actionable() -> None:
    suppressed = {name for name, verdict in verdicts().items() if verdict.clean or any(why_not_actionable(verdict))}
    assert [kind for kind in FINDINGS if (file_of(kind) in suppressed) == consequence_of(kind).actionable] == []


# Columns of the reference's decision table, by its names.
ACTIONABLE = {
    "StalledMaster": "DEAD_PRIMARY",  # Only in primacy.
    "DeadMaster": "DEAD_PRIMARY",
    "DeadMasterAndSomeReplicas": "DEAD_PRIMARY",
    "NoWriteableMasterStructureWarning": "READ_ONLY_PRIMARY",
    "DeadCoMaster": "DEAD_CO_PRIMARY",
    "DeadCoMasterAndSomeReplicas": "DEAD_CO_PRIMARY",
    "DeadIntermediateMasterWithSingleReplicaFailingToConnect": "DEAD_INTERMEDIATE",
    "DeadIntermediateMasterWithSingleReplica": "DEAD_INTERMEDIATE",  # A server that hangs causes no connection error.
    "DeadIntermediateMaster": "DEAD_INTERMEDIATE",
    "DeadIntermediateMasterAndSomeReplicas": "DEAD_INTERMEDIATE",
    "AllIntermediateMasterReplicasFailingToConnectOrDead": "DEAD_INTERMEDIATE",
    "DeadReplicationGroupMemberWithReplicas": "GROUP_MEMBER",
}
REGISTERED_ONLY = {
    "LockedSemiSyncMaster",  # The reconciliation replaces the recoveries of these two.
    "MasterWithTooManySemiSyncReplicas",
    "DeadMasterAndReplicas",
    "UnreachableMasterWithLaggingReplicas",
    "UnreachableMaster",
    "AllMasterReplicasNotReplicating",
    "AllMasterReplicasNotReplicatingOrDead",
    "DeadIntermediateMasterAndReplicas",
    "UnreachableIntermediateMasterWithLaggingReplicas",
}
EMERGENCIES = {
    "DeadMasterAndReplicas": ["READ_INSTANCE", "READ_REPLICAS"],
    "UnreachableMaster": ["READ_INSTANCE", "READ_REPLICAS"],
    "UnreachableMasterWithLaggingReplicas": ["RESTART_REPLICATION"],
    "UnreachableIntermediateMasterWithLaggingReplicas": ["RESTART_REPLICATION"],
    "UnreachableIntermediateMaster": ["READ_INSTANCE", "READ_REPLICAS"],  # For the failure timeout.
    "LockedSemiSyncMasterHypothesis": ["READ_INSTANCE", "NOTE_POSITION"],
    "AllMasterReplicasNotReplicating": ["READ_INSTANCE"],
    "AllMasterReplicasNotReplicatingOrDead": ["READ_INSTANCE"],
    "FirstTierReplicaFailingToConnectToMaster": ["READ_SOURCE"],
}
ABOUT_REPLICAS = {
    "AllMasterReplicasNotReplicating",
    "AllMasterReplicasNotReplicatingOrDead",
    "MasterSingleReplicaDead",
    "AllCoMasterReplicasNotReplicating",
    "DeadIntermediateMasterWithSingleReplica",
    "DeadIntermediateMasterWithSingleReplicaFailingToConnect",
    "DeadIntermediateMasterAndReplicas",
    "DeadIntermediateMasterAndSomeReplicas",
    "AllIntermediateMasterReplicasFailingToConnectOrDead",
    "AllIntermediateMasterReplicasNotReplicating",
}


def test_consequences_are_those_of_the_reference() -> None:
    told = {kind.value: consequence_of(kind) for kind in RULE_KINDS}
    assert {code: each.recovery.name for code, each in told.items() if each.recovery} == ACTIONABLE
    assert {code for code, each in told.items() if each.registered} == REGISTERED_ONLY | ACTIONABLE.keys()
    emergencies = {code: [one.name for one in each.emergency] for code, each in told.items() if each.emergency}
    assert emergencies == EMERGENCIES
    assert {code for code, each in told.items() if each.about_replicas} == ABOUT_REPLICAS
    assert all(consequence != type(consequence)() for consequence in CONSEQUENCES.values())


@pytest.mark.parametrize("name", SUPPRESSIONS)
def test_effects_differ(name: str) -> None:
    expected = {
        "ignored_host": why_omitted,
        "downtime": why_skipped,
        "replicas_downtime": why_skipped,
        "never_read": why_not_actionable,
    }[name]
    suppressed = [
        (example, effect)
        for example, verdict in verdicts().items()
        for effect in (why_omitted, why_skipped, why_not_actionable)
        if any(suppression.name == name for suppression in effect(verdict))
    ]
    assert suppressed == [(f"suppressed-by-{name}", expected)]


def test_errant_transactions_of_a_replica_in_downtime_are_not_warned_of() -> None:
    errant = replace(a_replica(1), errant_gtid_set="uuid-1:1-5")
    resting = replace(errant, downtime=Downtime("ops", "a new disk", at(3600)))
    assert warn(instance_facts(a_primary(), [errant, a_replica(2)])) == (W.ERRANT_GTID,)
    assert warn(instance_facts(a_primary(), [resting, a_replica(2)])) == ()
    assert instance_facts(a_primary(), [resting, a_replica(2)]).counts.replicas == 2, "it counts in all other numbers"
