"""The most advanced replica does not apply what it received, and nobody else has all of that."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.plan import LossState, PromotionCandidate, Refusal
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.shared.registry.policy import DEFAULT_POLICY, LossRule, Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from tests.support.recovery.driven import Crash, Journal, drive, resumed
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import (
    ACKER,
    CLUSTER,
    NOW,
    SEMI_SYNC,
    P,
    cluster_of,
    key,
    primary,
    replica,
    uuid,
)

ONLY_STUCK = f"{uuid(1)}:101-110"


def fleet_of_three(failed: Instance | None = None, *, dead: bool = True) -> FakeFleet:
    """Return a fleet whose `a` has ten transactions in its relay log that nobody else has, and does not apply them."""
    replicas = (replica("a", 110, executed=95), replica("b", 90), replica("c", 100))
    acknowledging = (replace(each, semi_sync=ACKER) for each in replicas)
    fleet = FakeFleet(failed or primary(), *acknowledging)
    fleet.stuck.add(key("a"))
    if dead:
        fleet.dead.add(P)
    return fleet


def run(fleet: FakeFleet, policy: Policy = DEFAULT_POLICY, commands: int = 1000) -> Recovery:
    """Carry out a failover; when its leader dies after so many commands the next one goes on."""
    machine = RecoveryMachine(
        Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, start_time=NOW), cluster=cluster_of(policy=policy)
    )
    journal = Journal(machine.recovery)
    try:
        drive(machine, machine.start(fleet.snapshot(), NOW), journal, fleet, commands)
    except Crash:
        machine = RecoveryMachine(journal.recovery, cluster=cluster_of(policy=policy))
        drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    return journal.recovery


def told(finished: Recovery, name: str) -> PromotionCandidate:
    return next(each for each in finished.candidates if each.instance == key(name))


@pytest.mark.parametrize("commands", [1000, *range(1, 12)])
def test_next_best_replica_is_promoted_and_the_loss_is_stated(commands: int) -> None:
    fleet = fleet_of_three()
    finished = run(fleet, commands=commands)
    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED_WITH_LOSSES, key("c"))
    assert fleet.writable() == ["c"]
    assert finished.loss is not None
    assert finished.loss.gtid_set == ONLY_STUCK
    assert finished.loss.state is LossState.UNKNOWN, "nobody knows what the primary had and sent to nobody"
    assert finished.lost_replicas == (key("a"),)
    assert told(finished, "a").refusal is Refusal.APPLIER_FAILED
    assert "did not apply its relay log: nothing was applied for 10 s" in told(finished, "a").reason


def test_relay_log_of_the_stuck_one_is_kept_and_the_record_names_how_to_get_out_what_it_has() -> None:
    fleet = fleet_of_three()
    finished = run(fleet)
    assert fleet.servers[key("a")].sources == (P,), "a new source would delete its relay log"
    detach = finished.last_step(StepKind.DETACH, key("a"))
    assert detach is not None
    assert detach.statements == ("STOP REPLICA IO_THREAD",)
    assert f"it has {uuid(1)}:96-110 that it has not applied" in detach.outcome
    assert "START REPLICA SQL_THREAD" in detach.remaining_statements


POLICIES = [
    pytest.param(Policy(), "c", id="availability first"),
    pytest.param(Policy(loss_rule=LossRule.BOUNDED), "c", id="bounded"),
    pytest.param(Policy(loss_rule=LossRule.BOUNDED, max_lost_transactions=10), "c", id="within the bound"),
    pytest.param(Policy(loss_rule=LossRule.BOUNDED, max_lost_transactions=9), "", id="beyond the bound"),
    pytest.param(Policy(loss_rule=LossRule.LOSSLESS), "", id="lossless"),
]


@pytest.mark.parametrize(("policy", "successor"), POLICIES)
def test_policy_says_whether_the_loss_is_accepted(policy: Policy, successor: str) -> None:
    fleet = fleet_of_three(primary(semi_sync=SEMI_SYNC))
    finished = run(fleet, policy)
    assert fleet.writable() == ([successor] if successor else [])
    if successor:
        assert finished.loss is not None
        assert (finished.loss.state, finished.loss.gtid_set) == (LossState.BOUNDED, ONLY_STUCK)
    else:
        assert finished.state is RecoveryState.FAILED
        assert "a:3306: it did not apply its relay log: nothing was applied for 10 s" in finished.error
        assert f"loss_rule = {policy.loss_rule.value}" in finished.error


def test_primary_that_answers_supplies_what_the_stuck_replica_has() -> None:
    fleet = fleet_of_three(primary(executed_gtid_set=f"{uuid(1)}:1-110"), dead=False)
    finished = run(fleet)
    assert finished.loss is not None
    assert (fleet.writable(), finished.loss.state) == (["c"], LossState.PROVEN_NONE)


def test_primary_that_answers_takes_writes_again_rather_than_anything_is_lost() -> None:
    fleet = fleet_of_three(primary(executed_gtid_set=f"{uuid(1)}:1-110"), dead=False)
    fleet.refuse_repoint.add(key("c"))
    assert (run(fleet).state, fleet.writable()) == (RecoveryState.FAILED, ["p"])


def test_replica_that_hangs_while_it_is_waited_for_is_replaced() -> None:
    fleet = fleet_of_three()
    fleet.stuck.clear()
    fleet.hangs.add(key("a"))
    assert "(the policy's replica_wait)" in run(fleet).error
    assert run(fleet, Policy(replica_wait=timedelta())).successor == key("c")


def test_whoever_is_chosen_instead_may_be_stuck_as_well() -> None:
    fleet = fleet_of_three()
    fleet.stuck.add(key("c"))
    finished = run(fleet)
    assert (finished.successor, finished.lost_replicas) == (key("b"), (key("a"), key("c")))


def fleet_with_donor(**facts: Any) -> FakeFleet:
    """Return a fleet whose `a` has executed five transactions that no other replica has, and received five more."""
    fleet = FakeFleet(primary(), replica("a", 110, executed=105, **facts), replica("b", 90), replica("c", 100))
    fleet.stuck.add(key("a"))
    fleet.dead.add(P)
    return fleet


@pytest.mark.parametrize("commands", [1000, *range(1, 9)])
@pytest.mark.parametrize(
    "facts",
    [
        pytest.param({}, id="blocked"),
        pytest.param({"sql_errno": 1062, "sql_state": ThreadState.OFF}, id="failed"),
        pytest.param({"sql_delay": timedelta(hours=1)}, id="delayed"),
    ],
)
def test_what_it_has_executed_is_fetched_and_only_its_relay_log_is_lost(facts: dict[str, Any], commands: int) -> None:
    fleet = fleet_with_donor(**facts)
    finished = run(fleet, commands=commands)
    assert (fleet.writable(), fleet.servers[key("c")].executed_gtid_set) == (["c"], f"{uuid(1)}:1-105"), finished.error
    assert told(finished, "c").received_gtid_set == f"{uuid(1)}:1-100", "what it must apply"
    assert finished.loss is not None
    assert (finished.loss.gtid_set, finished.lost_replicas) == (f"{uuid(1)}:106-110", (key("a"),))


def test_donor_that_cannot_be_a_source_blocks_no_failover() -> None:
    unlogged, refused = fleet_with_donor(log_replica_updates=False), fleet_with_donor()
    refused.refuse_repoint.update((key("b"), key("c")))
    for fleet in (unlogged, refused):
        loss = run(fleet).loss
        assert (fleet.writable(), loss and loss.gtid_set) == (["c"], ONLY_STUCK)


def test_other_replica_fetches_from_the_donor_if_the_first_cannot() -> None:
    fleet = fleet_with_donor()
    fleet.refuse_repoint.add(key("c"))
    loss = run(fleet).loss
    assert (fleet.writable(), loss and loss.gtid_set) == (["b"], f"{uuid(1)}:106-110")


def test_killed_applier_is_no_failure() -> None:
    fleet = fleet_with_donor(sql_errno=1756, sql_state=ThreadState.OFF)
    fleet.stuck.clear()
    assert run(fleet).successor == key("a")
