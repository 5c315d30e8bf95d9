"""What the group has agreed on is looked at live: downtimes, settings, the off switch, policies."""

from datetime import timedelta
from typing import Any

import pytest

from lab.nodes.registry_items import (
    downtime_item,
    policy_item,
    registry_of,
    rule_item,
    setting_item,
    written,
)
from services.analysis.core.analyst import Analyst
from services.analysis.core.model import AnalysisLimits
from services.analysis.core.registry import limits_under
from services.shared.registry.items import FLEET, Registry, Scope
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import PromotionRule
from services.shared.topology.key import InstanceKey
from tests.unit.analysis.builders import PRIMARY, State, a_primary, a_replica, a_topology, at

K = FindingKind
DEAD = (a_primary(answers=False), a_replica(1, State.FAILING), a_replica(2, State.FAILING))
ONE, CLUSTER = Scope(instance=PRIMARY), Scope("c1")
OPS = written("ops", "a new disk")


def downtimes(*scopes: Scope, begin: float = 0, end: float = 10) -> Registry:
    """Return registry that leave scopes alone."""
    return Registry(downtimes={scope: downtime_item(scope, at(begin), at(end), OPS) for scope in scopes})


def settings(**values: str) -> Registry:
    """Return registry with settings of analysis."""
    named = {f"analysis.{name}": value for name, value in values.items()}
    return Registry(settings={name: setting_item(name, value) for name, value in named.items()})


@pytest.fixture
def analyst() -> Analyst:
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(*DEAD), at(2))
    return analyst


def skipped(analyst: Analyst) -> list[bool]:
    """Return which findings are to be left alone."""
    return [finding.skippable for finding in analyst.findings()]


@pytest.mark.parametrize("scope", [ONE, CLUSTER])
def test_a_downtime_marks_what_it_covers_until_it_ends(analyst: Analyst, scope: Scope) -> None:
    assert skipped(analyst) == [False]
    analyst.take_registry(downtimes(scope), at(3))
    assert skipped(analyst) == [True]
    assert analyst.next_tick() == at(10)
    analyst.tick(at(10))
    assert skipped(analyst) == [False]
    assert analyst.differences(at(10)) == ()


def test_a_downtime_that_begins_later_is_not_there_before(analyst: Analyst) -> None:
    analyst.take_registry(downtimes(ONE, begin=5), at(3))
    assert skipped(analyst) == [False]
    assert analyst.next_tick() == at(5)
    analyst.tick(at(5))
    assert skipped(analyst) == [True]
    assert analyst.next_tick() == at(10)


def test_a_downtime_that_is_ended_by_hand_is_over(analyst: Analyst) -> None:
    analyst.take_registry(downtimes(ONE), at(3))
    analyst.take_registry(Registry(), at(4))
    assert skipped(analyst) == [False]
    assert analyst.next_tick() is None


def test_the_downtime_of_replicas_reaches_their_source() -> None:
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(a_primary(), a_replica(1, State.STOPPED), a_replica(2, State.STOPPED)), at(2))
    replicas = [Scope(instance=InstanceKey(f"db{number}", 3306)) for number in (1, 2)]
    analyst.take_registry(downtimes(replicas[0]), at(3))
    assert skipped(analyst) == [False]
    analyst.take_registry(downtimes(*replicas), at(4))
    assert skipped(analyst) == [True]


def test_a_promotion_rule_reaches_the_advice(analyst: Analyst) -> None:
    healthy = Analyst(AnalysisLimits())
    healthy.take(a_topology(a_primary(), a_replica(1), a_replica(2)), at(2))
    assert healthy.notices(at(3)) == ()
    key = InstanceKey("db1", 3306)
    healthy.take_registry(Registry(rules={key: rule_item(key, PromotionRule.MUST_NOT)}), at(3))
    assert [each.kind for each in healthy.notices(at(3))] == [FindingKind.REPLICA_UNFIT]


@pytest.mark.parametrize("scope", [FLEET, CLUSTER], ids=str)
def test_policy_enables_a_finding_in_its_scope_only(scope: Scope) -> None:
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(a_primary(read_only=True), a_replica(1), a_replica(2)), at(2))
    assert [finding.kind for finding in analyst.findings()] == [K.NO_PROBLEM]
    analyst.take_registry(registry_of(policy_item(scope, recover_read_only_primary=True)), at(3))
    assert [finding.kind for finding in analyst.findings()] == [K.READ_ONLY_PRIMARY]
    analyst.take_registry(registry_of(policy_item(Scope("other"), recover_read_only_primary=True)), at(4))
    assert [finding.kind for finding in analyst.findings()] == [K.NO_PROBLEM]


@pytest.mark.parametrize(
    ("name", "text", "field", "value"),
    [
        ("reasonable_replication_lag", "15s", "lag", timedelta(seconds=15)),
        ("reasonable_locked_semi_sync", "1m", "locked_semi_sync", timedelta(seconds=60)),
        ("reduce_analysis_count", "off", "reduce", False),
        ("recovery_ignore_hostname_filters", '["^backup"]', "ignored_hosts", ("^backup",)),
    ],
)
def test_each_setting_has_a_name_in_the_registry(name: str, text: str, field: str, value: Any) -> None:
    limits, problems = limits_under(settings(**{name: text}).settings, AnalysisLimits())
    assert (getattr(limits, field), problems) == (value, ())
    assert getattr(AnalysisLimits(), field) != value


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("reasonable_replication_lag", "15"),
        ("reduce_analysis_count", "perhaps"),
        ("recovery_ignore_hostname_filters", '["("]'),
        ("recovery_ignore_hostname_filters", "*backup"),
        ("speed", "1"),
    ],
)
def test_a_setting_that_cannot_be_read_changes_nothing_and_is_named(name: str, text: str) -> None:
    limits, problems = limits_under(settings(**{name: text}).settings, AnalysisLimits())
    assert limits == AnalysisLimits()
    assert [problem.partition(":")[0] for problem in problems] == [f"analysis.{name}"]
