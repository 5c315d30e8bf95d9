"""What stands between a finding and an automatic recovery, in which order, and what it says."""

import re
from copy import replace
from datetime import timedelta
from typing import Any, Final

import pytest

from lab.nodes.registry_items import downtime_item, policy_item, setting_item, written
from services.recovery.core.model.finding import BlockerKind, ConsensusLeader, Finding
from services.recovery.core.model.recovery import Acknowledgement, JournalRecord, Recovery, RecoveryOptions
from services.recovery.core.model.servers.record import MemberRecord
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.rules.decision.gates import GATES, find_first_blocker, list_gate_states, list_passed_gates
from services.recovery.core.rules.decision.registry_gates import CircuitBreaker, GateContext, parse_circuit_breaker
from services.shared.advice.advice import by_hand
from services.shared.group.record import Pause
from services.shared.registry.items import FLEET, Registry, Scope
from services.shared.registry.observers import Observation, Observer, ObserverStanding
from services.shared.registry.policy import LossRule, Mode, Policy, WithoutObservers, effective_policy
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    READ,
    UNREADABLE,
    P,
    cluster_of,
    key,
    primary,
    record_of,
    replica,
)

FINDING: Final = Finding(
    CLUSTER, "shop", P, FindingKind.DEAD_PRIMARY, actionable=True, detect_time=NOW - timedelta(seconds=1)
)
LEADS: Final = ConsensusLeader("node1", "n1:14053", local=True)
FOLLOWS: Final = ConsensusLeader("node2", "n2:14053")
HOUR: Final = timedelta(hours=1)
POLICY: Final = Policy(loss_rule=LossRule.AVAILABILITY_FIRST)
"""The cooldown blocks only failovers that may lose writes."""
OBSERVE: Final = effective_policy(Registry(), CLUSTER, defaults=Policy(Mode.OBSERVE))


def record(
    state: RecoveryState, closed_ago: timedelta | None = timedelta(minutes=5), log_index: int = 1, **facts: Any
) -> JournalRecord:
    recovery = Recovery(
        "r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, orchestrator_code="DeadMaster", state=state, successor=key("a")
    )
    closed = None if closed_ago is None else NOW - closed_ago
    return JournalRecord(replace(recovery, **facts), closed is None, 7, log_index, close_time=closed)


def ask(finding: Finding = FINDING, **facts: Any) -> BlockerKind | None:
    blocked = find_first_blocker(finding, seen(**facts))
    assert blocked is None or blocked.reason
    return blocked.blocker if blocked else None


def seen(policy: Policy = POLICY, **facts: Any) -> GateContext:
    context = replace(GateContext(cluster_of(), LEADS, True, (), NOW), **facts)
    return replace(context, cluster=replace(context.cluster, policy=policy))


def test_nothing_blocks_a_dead_primary_for_the_leader() -> None:
    assert ask() is None


def test_a_policy_that_acts_without_observers_lets_pass_and_what_was_seen_is_told() -> None:
    act = policy_item(FLEET, min_observers=2, without_observers=WithoutObservers.ACT)
    finding = replace(FINDING, observation=ALONE)
    facts = seen(policy=effective_policy(Registry(policies={FLEET: act}), CLUSTER))
    assert find_first_blocker(finding, facts) is None
    told = {gate.name: gate.description for gate in list_passed_gates(finding, facts)}
    assert told["observers"] == "seen by node1 agrees, node2 differs, node3 silent"


def test_every_gate_tells_how_it_stands_and_a_closed_one_what_opens_it() -> None:
    states = list_gate_states(replace(FINDING, observation=ALONE), seen(policy=OBSERVE))
    assert [state.name for state in states] == [gate.name for gate in GATES]
    assert [(state.name, bool(state.advice)) for state in states if not state.open] == [
        ("policy", True),
        ("observers", True),
    ]
    assert all(state.description for state in states)


RUNNING: Final = record(RecoveryState.RUNNING, None)
PROMOTED: Final = record(RecoveryState.SUCCEEDED)
FAILED: Final = record(RecoveryState.FAILED, timedelta(milliseconds=500), log_index=2)

SEES, ELSE, QUIET = (
    Observer(f"node{number}", standing)
    for number, standing in enumerate(
        (ObserverStanding.AGREES, ObserverStanding.DIFFERS, ObserverStanding.SILENT), start=1
    )
)
ALONE: Final = Observation((SEES, ELSE, QUIET))
EARLY: Final = Observation((SEES, QUIET, QUIET), waiting=True)
TWO: Final = effective_policy(
    Registry(policies={FLEET: policy_item(FLEET, min_observers=2, without_observers=WithoutObservers.WAIT)}), CLUSTER
)
BACKED_OFF: Final = MemberRecord("u", P, Role.PRIMARY, 0, 1, NOW + timedelta(seconds=5), "", RecoveryKind.DEAD_PRIMARY)
BLOCKED = [
    pytest.param({}, {"leadership": FOLLOWS}, BlockerKind.NOT_LEADER, id="follower"),
    pytest.param({}, {"lease_live": False}, BlockerKind.NOT_LEADER, id="leader without lease"),
    pytest.param({}, {"leadership": ConsensusLeader()}, BlockerKind.NO_QUORUM, id="nobody leads"),
    pytest.param({}, {"policy": OBSERVE}, BlockerKind.POLICY, id="policy"),
    pytest.param({"downtimed": True}, {}, BlockerKind.DOWNTIME, id="downtime"),
    pytest.param({"actionable": False}, {}, BlockerKind.NOT_ACTIONABLE, id="not actionable"),
    pytest.param(
        {"kind": FindingKind.UNKNOWN}, {}, BlockerKind.NOT_ACTIONABLE, id="actionable without a recovery here"
    ),
    pytest.param(
        {"kind": FindingKind.READ_ONLY_PRIMARY},
        {"records": (record(RecoveryState.SUCCEEDED, kind=RecoveryKind.READ_ONLY_PRIMARY),)},
        BlockerKind.ANTI_FLAPPING,
        id="made writable a moment ago",
    ),
    pytest.param({}, {"records": (RUNNING,)}, BlockerKind.RECOVERY_OPEN, id="open recovery"),
    pytest.param({"observation": ALONE}, {}, BlockerKind.OBSERVERS, id="the others see something else"),
    pytest.param({"observation": EARLY}, {}, BlockerKind.OBSERVERS, id="the others had no time yet"),
    pytest.param({}, {"policy": TWO}, BlockerKind.OBSERVERS, id="nobody counts observers and two are asked for"),
    pytest.param({}, {"records": (PROMOTED,)}, BlockerKind.ANTI_FLAPPING, id="promoted a moment ago"),
    pytest.param(
        {},
        {"records": (FAILED,), "cluster": cluster_of(record=replace(record_of(primary()), members=(BACKED_OFF,)))},
        BlockerKind.LAST_ATTEMPT_FAILED,
        id="last attempt failed",
    ),
]


@pytest.mark.parametrize(("finding", "facts", "blocker"), BLOCKED)
def test_closed_gate_is_named(finding: dict[str, Any], facts: dict[str, Any], blocker: BlockerKind) -> None:
    assert ask(replace(FINDING, **finding), **facts) is blocker


@pytest.mark.parametrize(
    ("records", "members", "blocker"),
    [
        ((record(RecoveryState.SUCCEEDED, HOUR),), (), BlockerKind.ANTI_FLAPPING),
        ((FAILED,), (replace(BACKED_OFF, next_try_time=NOW),), BlockerKind.LAST_ATTEMPT_FAILED),
    ],
    ids=["hold", "pause after a failed attempt"],
)
def test_gate_that_has_expired_opens_with_the_next_probe_of_the_primary(
    records: tuple[JournalRecord, ...], members: tuple[MemberRecord, ...], blocker: BlockerKind
) -> None:
    def blocker_after_probe(offset_s: float) -> BlockerKind | None:
        dead = primary(reading=replace(UNREADABLE, last_checked_time=NOW + timedelta(seconds=offset_s)))
        members_of_dead = tuple(replace(member, server_uuid=dead.server_uuid) for member in members)
        cluster = cluster_of(dead, record=replace(record_of(dead), members=members_of_dead))
        return ask(cluster=cluster, records=records, now=NOW + timedelta(seconds=0.5))

    assert blocker_after_probe(-0.5) is blocker
    assert blocker_after_probe(0.1) is None


def test_first_closed_gate_in_order_is_told() -> None:
    closed: list[tuple[str, Any, BlockerKind]] = [
        ("leadership", FOLLOWS, BlockerKind.NOT_LEADER),
        ("policy", OBSERVE, BlockerKind.POLICY),
    ]
    finding = replace(FINDING, downtimed=True, actionable=False)
    facts: dict[str, Any] = {"records": (RUNNING, PROMOTED, FAILED)}
    told = []
    for name, value, blocker in closed:
        told.append(ask(finding, **facts, **{n: v for n, v, _ in closed[closed.index((name, value, blocker)) :]}))
    told += [ask(finding, **facts), ask(replace(finding, downtimed=False), **facts), ask(**facts)]
    facts["records"] = (PROMOTED, FAILED)
    told.append(ask(**facts))
    assert told == [
        BlockerKind.NOT_LEADER,
        BlockerKind.POLICY,
        BlockerKind.DOWNTIME,
        BlockerKind.NOT_ACTIONABLE,
        BlockerKind.RECOVERY_OPEN,
        BlockerKind.ANTI_FLAPPING,
    ]


ADA: Final = written("ada", "network works")
IN_AN_HOUR: Final = NOW + HOUR


def down(scope: Scope) -> Registry:
    return Registry(downtimes={scope: downtime_item(scope, NOW - HOUR, IN_AN_HOUR, ADA)})


OFF: Final = Registry(settings={"recoveries": setting_item("recoveries", "off", ADA)})
REGISTRY_BLOCKERS = [
    pytest.param(OFF, BlockerKind.RECOVERIES_DISABLED, None, "primacy setting set recoveries on", id="off switch"),
    pytest.param(
        down(Scope(instance=P)),
        BlockerKind.DOWNTIME,
        IN_AN_HOUR,
        f"primacy server downtime end {P}",
        id="downtime of it",
    ),
    pytest.param(
        down(Scope(CLUSTER)),
        BlockerKind.DOWNTIME,
        IN_AN_HOUR,
        f"cluster downtime end {CLUSTER}",
        id="downtime of the cluster",
    ),
]


@pytest.mark.parametrize(("registry", "blocker", "until", "unblocks"), REGISTRY_BLOCKERS)
def test_what_people_agreed_on_says_until_when_by_whom_and_what_lifts_it(
    registry: Registry, blocker: BlockerKind, until: Any, unblocks: str
) -> None:
    blocked = find_first_blocker(FINDING, seen(registry=registry))
    assert blocked is not None
    assert (blocked.blocker, blocked.until_time, blocked.by) == (blocker, until, "ada")
    assert "ada (network works)" in blocked.reason
    assert unblocks in blocked.advice.text


def test_policy_says_until_when_by_whom_and_what_lifts_it() -> None:
    policy = policy_item(Scope(CLUSTER), Mode.ADVISE, expire_time=IN_AN_HOUR, by=ADA)
    registry = Registry(policies={Scope(CLUSTER): policy})
    blocked = find_first_blocker(FINDING, seen(registry=registry, policy=effective_policy(registry, CLUSTER, P)))
    assert blocked is not None
    assert (blocked.blocker, blocked.until_time, blocked.by) == (BlockerKind.POLICY, IN_AN_HOUR, "ada")
    assert "`advise`, in which primacy changes no server; it comes from the policy of cluster" in blocked.reason
    assert f"primacy policy set {CLUSTER} --mode act" in blocked.advice.text


def noted(earlier: JournalRecord) -> JournalRecord:
    return replace(earlier, recovery=replace(earlier.recovery, acknowledgement=Acknowledgement("ada", "seen", NOW)))


def test_promotion_that_was_acknowledged_keeps_nothing_back() -> None:
    assert ask(records=(PROMOTED,)) is not None
    assert ask(records=(noted(PROMOTED),)) is None


def test_promotion_of_another_cause_keeps_nothing_back() -> None:
    asked_for = record(RecoveryState.SUCCEEDED, kind=RecoveryKind.SWITCHOVER)
    assert ask(records=(asked_for,)) is None


def test_a_finding_without_a_recovery_says_what_leads_out_of_it() -> None:
    blocked = find_first_blocker(replace(FINDING, actionable=False, advice=by_hand("a replica that responds")), seen())
    assert blocked is not None
    assert blocked.advice.text == "a replica that responds"


@pytest.mark.parametrize("facts", [{"started_by": "ann"}, {"options": RecoveryOptions(successor=P)}])
def test_requested_failover_or_adoption_starts_no_cooldown(facts: dict[str, Any]) -> None:
    assert ask(records=(replace(PROMOTED, recovery=replace(PROMOTED.recovery, **facts)),)) is None


def test_flapping_says_until_when() -> None:
    blocked = find_first_blocker(FINDING, seen(records=(PROMOTED,)))
    assert blocked is not None
    assert PROMOTED.close_time is not None
    assert blocked.until_time == PROMOTED.close_time + HOUR
    assert "primacy acknowledge r-1" in blocked.advice.text


def begun(ago_minutes: float) -> JournalRecord:
    began = NOW - timedelta(minutes=ago_minutes)
    made = record(RecoveryState.SUCCEEDED, timedelta(0), cluster_id=f"c{ago_minutes}", start_time=began)
    return replace(made, register_time=began)


BRAKE: Final = CircuitBreaker(2, timedelta(minutes=10))
BRAKED = [
    pytest.param((begun(1), begun(4)), 0, NOW + timedelta(minutes=6), id="as many as allowed"),
    pytest.param((begun(1), begun(4), begun(6)), 0, NOW + timedelta(minutes=6), id="more than allowed"),
    pytest.param((begun(1),), 1, NOW + timedelta(minutes=9), id="one was begun and has no record yet"),
    pytest.param((), 2, NOW + timedelta(minutes=10), id="all were begun this moment"),
    pytest.param((begun(1), begun(10)), 0, None, id="one is too long ago"),
    pytest.param((begun(1), noted(begun(4))), 0, None, id="one is acknowledged"),
    pytest.param((begun(1),), 0, None, id="fewer"),
]


@pytest.mark.parametrize(("records", "under_way", "until"), BRAKED)
def test_fleet_pauses_after_too_many_recoveries_in_a_short_time(
    records: tuple[JournalRecord, ...], under_way: int, until: Any
) -> None:
    blocked = find_first_blocker(
        FINDING, seen(circuit_breaker=BRAKE, paused_until=BRAKE.compute_reset_time(records, NOW, under_way))
    )
    told = None if blocked is None else (blocked.blocker, blocked.until_time)
    assert told == (None if until is None else (BlockerKind.BRAKE, until))


@pytest.mark.parametrize(
    "changed",
    [
        pytest.param({"started_by": "ada"}, id="asked for by a person"),
        pytest.param({"kind": RecoveryKind.FENCE}, id="no promotion"),
    ],
)
def test_brake_counts_automatic_promotions_only(changed: dict[str, Any]) -> None:
    others = tuple(replace(each, recovery=replace(each.recovery, **changed)) for each in (begun(1), begun(4)))
    assert BRAKE.compute_reset_time(others, NOW) is None


def test_failed_recoveries_of_one_cluster_do_not_pause_those_of_others() -> None:
    """A hostile replica can name another dead primary each time."""
    failed = [
        replace(each, recovery=replace(each.recovery, state=RecoveryState.FAILED, cluster_id="c", failed=key(name)))
        for each, name in ((begun(1), "a"), (begun(4), "b"))
    ]
    assert BRAKE.compute_reset_time(failed, NOW) is None


@pytest.mark.parametrize(
    ("values", "brake"),
    [
        pytest.param({}, CircuitBreaker(40, timedelta(minutes=10)), id="default: a share of the clusters"),
        pytest.param({"brake.recoveries": "75%"}, CircuitBreaker(75, timedelta(minutes=10)), id="another share"),
        pytest.param(
            {"brake.recoveries": "5%"}, CircuitBreaker(10, timedelta(minutes=10)), id="a share that is too small"
        ),
        pytest.param(
            {"brake.recoveries": "3", "brake.period": "2h"}, CircuitBreaker(3, timedelta(hours=2)), id="as set"
        ),
        pytest.param({"brake.recoveries": "0"}, CircuitBreaker(0, timedelta(minutes=10)), id="no brake"),
        pytest.param({"brake.recoveries": "0%"}, CircuitBreaker(0, timedelta(minutes=10)), id="a share of zero"),
        pytest.param({"brake.recoveries": "many", "brake.period": "0s"}, CircuitBreaker(40), id="no values"),
    ],
)
def test_brake_is_a_setting_of_the_fleet(values: dict[str, str], brake: CircuitBreaker) -> None:
    assert (
        parse_circuit_breaker({name: setting_item(name, value) for name, value in values.items()}, cluster_count=100)
        == brake
    )
    assert CircuitBreaker(0).compute_reset_time((begun(1), begun(1)), NOW, 9) is None


def test_recovery_that_was_asked_for_tells_what_it_passed_by() -> None:
    told = {each.name: each for each in list_passed_gates(FINDING, seen(registry=OFF))}
    assert (told["switch"].open, told["policy"].open) == (False, True)
    assert "disabled" in told["switch"].description


NOT_FLAPPING = [
    pytest.param(record(RecoveryState.SUCCEEDED, HOUR), id="the block period is over"),
    pytest.param(record(RecoveryState.SUCCEEDED, cluster_id="other", successor=key("z")), id="another cluster"),
    pytest.param(
        record(RecoveryState.SUCCEEDED, kind=RecoveryKind.FENCE), id="a fenced former primary is no promotion"
    ),
    pytest.param(
        record(RecoveryState.FAILED, timedelta(minutes=5), failed=key("q")), id="a failed attempt is no promotion"
    ),
]


@pytest.mark.parametrize("earlier", NOT_FLAPPING)
def test_anti_flapping_counts_completed_promotions_only(earlier: JournalRecord) -> None:
    assert ask(records=(earlier,)) is None


def test_instance_that_was_promoted_a_moment_ago_is_protected_in_any_cluster() -> None:
    assert ask(records=(record(RecoveryState.SUCCEEDED, cluster_id="other", successor=P),)) is BlockerKind.ANTI_FLAPPING


def test_failed_attempt_is_repeated_when_the_finding_changed() -> None:
    assert ask(replace(FINDING, kind=FindingKind.DEAD_PRIMARY_AND_SOME_REPLICAS), records=(FAILED,)) is None
    assert ask(replace(FINDING, detect_time=NOW), records=(FAILED,)) is None


def test_newest_attempt_decides() -> None:
    later = record(RecoveryState.SUCCEEDED, timedelta(milliseconds=100), log_index=9, cluster_id="other")
    assert ask(records=(FAILED, later)) is None


def test_follower_is_told_whom_to_ask() -> None:
    blocked = find_first_blocker(FINDING, seen(leadership=FOLLOWS))
    assert blocked is not None
    assert "node2 is the leader at n2:14053" in blocked.reason


def test_pause_names_its_owner_its_end_and_the_command_that_resumes() -> None:
    paused = replace(record_of(primary()), pause=Pause.until("ada", "upgrade", IN_AN_HOUR))
    blocked = find_first_blocker(FINDING, seen(cluster=cluster_of(record=paused)))
    assert blocked is not None
    assert (blocked.blocker, blocked.by, blocked.until_time) == (BlockerKind.PAUSED, "ada", IN_AN_HOUR)
    assert "`primacy resume shop`" in blocked.advice.text


@pytest.mark.parametrize(
    ("old_primary", "advice"),
    [
        (primary(reading=READ, read_only=True), r"`primacy resume shop` ends the pause;"),
        (primary(reading=UNREADABLE), r"`primacy resume shop --accept-loss` .* gives up the writes"),
        (primary(reading=READ), r"leave only the intended primary writable, .*; then `primacy resume shop` "),
    ],
    ids=["no loss", "unknown loss", "two writers"],
)
def test_advice_to_resume_is_rehearsed_after_a_promotion_by_hand(old_primary: Instance, advice: str) -> None:
    promoted = replace(replica("a"), channels=(), read_only=False)
    paused = replace(record_of(old_primary, promoted), pause=Pause.until("ada", "upgrade", IN_AN_HOUR))
    blocked = find_first_blocker(FINDING, seen(cluster=cluster_of(old_primary, promoted, record=paused)))
    assert blocked is not None
    assert re.match(advice, blocked.advice.text)


def test_recovery_that_kept_the_primary_does_not_block_a_failover_of_the_same_co_primary() -> None:
    unpublished = Step(1, StepKind.PUBLISH, key("a"), state=StepState.SKIPPED)
    earlier = record(RecoveryState.SUCCEEDED, kind=RecoveryKind.DEAD_CO_PRIMARY, steps=(unpublished,))
    assert ask(replace(FINDING, kind=FindingKind.DEAD_CO_PRIMARY), records=(earlier,)) is None
