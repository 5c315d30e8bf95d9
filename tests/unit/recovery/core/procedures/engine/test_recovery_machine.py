"""The life of a recovery on values: its order, its failures, and that any leader can take it over at any point."""

from copy import replace
from datetime import timedelta
from typing import Any, Final

import pytest

from services.recovery.core.model.errors import TooLateToCancel
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import PromotionPosition, Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.model.steps.command import Command
from services.recovery.core.model.steps.promote import PromoteCommand
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.messages.convert import recovery_from_proto, recovery_to_proto
from services.shared.registry.policy import DEFAULT_POLICY, LossRule, Policy
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.instance import PromotionRule
from tests.support.recovery.driven import Crash, Journal, drive, resumed
from tests.support.recovery.failovers import fleet_of_three, recovery
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import NOW, P, cluster_of, gtids, key, primary, replica, uuid

NO_WAIT: Final = Policy(replica_wait=timedelta())


def run(
    fleet: FakeFleet, journal: Journal | None = None, commands: int = 1000, policy: Policy = DEFAULT_POLICY
) -> Recovery:
    machine = RecoveryMachine(recovery(), cluster=cluster_of(policy=policy))
    journal = journal or Journal(machine.recovery)
    drive(machine, machine.start(fleet.snapshot(), NOW), journal, fleet, commands)
    return machine.recovery


def kinds(finished: Recovery, state: StepState = StepState.DONE) -> list[str]:
    return [f"{step.kind.value} {step.instance.host if step.instance else ''}".strip() for step in finished.steps
            if step.state is state]  # fmt: skip


def test_dead_primary_is_replaced_by_the_replica_that_received_most() -> None:
    fleet = fleet_of_three()
    finished = run(fleet)
    assert finished.state is RecoveryState.SUCCEEDED
    assert (finished.successor, finished.epoch) == (key("a"), 2)
    assert fleet.writable() == ["a"]
    assert fleet.published == [key("a")]
    assert {fleet.servers[key(name)].sources for name in "bc"} == {(key("a"),)}
    assert kinds(finished) == ["freeze a", "freeze b", "freeze c", "choose a", "apply a", "promote a", "publish a",
                               "repoint b", "repoint c", "verify a"]  # fmt: skip
    assert kinds(finished, StepState.FAILED) == ["fence p"]
    assert [timing.phase for timing in finished.phases] == ["plan", "apply", "promote", "publish", "repoint"]


def test_writes_to_the_journal_are_few() -> None:
    journal = Journal(recovery())
    run(fleet_of_three(), journal)
    assert 1000 - journal.left == 6


def test_no_replica_is_moved_before_the_promotion_is_known_to_have_worked() -> None:
    fleet = fleet_of_three()
    fleet.stuck |= {key("a"), key("b"), key("c")}
    finished = run(fleet)
    assert finished.state is RecoveryState.FAILED
    assert "nothing was applied" in finished.error
    assert fleet.writable() == []
    assert all(fleet.servers[key(name)].sources == (P,) for name in "abc")
    assert fleet.published == []


def test_choice_that_does_not_apply_gives_way_to_one_that_received_as_much() -> None:
    fleet = FakeFleet(primary(), replica("a", 110), replica("b", 110), replica("c", 90))
    fleet.dead.add(P)
    fleet.stuck.add(key("a"))
    finished = run(fleet)
    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED_WITH_LOSSES, key("b"))
    assert finished.lost_replicas == (key("a"),)
    assert fleet.writable() == ["b"]


def test_failed_recovery_lets_the_replicas_go_on_as_before() -> None:
    fleet = fleet_of_three()
    fleet.stuck |= {key("a"), key("b"), key("c")}
    finished = run(fleet)
    assert kinds(finished)[-3:] == ["restore a", "restore b", "restore c"]
    assert {fleet.servers[key(name)].channels[0].io_state for name in "abc"} == {ThreadState.ON}
    assert finished.error.endswith("all changes were rolled back")


def test_failed_recovery_leaves_a_server_alone_that_may_have_been_promoted() -> None:
    fleet = fleet_of_three()
    journal = Journal(recovery(), left=2)
    with pytest.raises(Crash):
        run(fleet, journal)  # PROMOTE was carried out, nobody wrote so.
    journal.left = 1000
    fleet.dead.add(key("a"))
    machine = RecoveryMachine(journal.recovery)
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert "check which server is writable" in journal.recovery.error
    assert kinds(journal.recovery)[-2:] == ["restore b", "restore c"]
    assert fleet.writable() == []


def test_primary_that_was_fenced_takes_writes_again_when_nobody_can_be_promoted() -> None:
    fleet = FakeFleet(primary(), replica("a"))
    fleet.refuse_promotion.add(key("a"))
    finished = run(fleet)
    assert finished.state is RecoveryState.FAILED
    assert fleet.writable() == ["p"]


def test_another_replica_is_promoted_when_the_best_one_refuses_and_the_primary_is_dead() -> None:
    fleet = FakeFleet(primary(), replica("a", 110), replica("b", 90))
    fleet.dead.add(P)
    fleet.refuse_promotion.add(key("a"))
    finished = run(fleet)
    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, key("b"))
    assert finished.loss is not None
    assert not finished.loss.gtid_set, "it has fetched what only the first one had"


def test_takeover_that_promotes_another_one_says_so() -> None:
    fleet = FakeFleet(primary(), replica("a", 110), replica("b", 90))
    fleet.dead.add(P)
    fleet.refuse_repoint.add(key("b"))
    options = RecoveryOptions(successor=key("b"))
    machine = RecoveryMachine(replace(recovery(RecoveryKind.FORCED_TAKEOVER), options=options))
    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(machine.recovery), fleet)
    assert fleet.writable() == ["a"]
    assert machine.recovery.state is RecoveryState.OTHER_PROMOTED
    assert machine.recovery.error == "b:3306 was requested, but a:3306 was promoted instead"


def test_cancelled_failover_is_put_back_before_anybody_is_promoted() -> None:
    fleet = fleet_of_three()
    machine = RecoveryMachine(recovery())

    def cancel(command: Command) -> None:
        if command.step.kind is StepKind.APPLY:
            machine.cancel("ada: a mistake")

    journal = Journal(machine.recovery)
    drive(machine, machine.start(fleet.snapshot(), NOW), journal, fleet, before=cancel)
    assert journal.recovery.state is RecoveryState.CANCELLED
    assert journal.recovery.cancelled_by == "ada: a mistake"
    assert fleet.writable() == []
    assert {fleet.servers[key(name)].channels[0].io_state for name in "abc"} == {ThreadState.ON}
    assert all(step.state.ended for step in journal.recovery.steps)


def test_recovery_is_not_cancelled_once_its_promotion_began() -> None:
    fleet = fleet_of_three()
    machine = RecoveryMachine(recovery())

    def cancel(command: Command) -> None:
        if command.step.kind in (StepKind.PROMOTE, StepKind.REPOINT):
            with pytest.raises(TooLateToCancel):
                machine.cancel("ada")

    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(machine.recovery), fleet, before=cancel)
    assert machine.recovery.state is RecoveryState.SUCCEEDED


@pytest.mark.parametrize("kind", [StepKind.APPLY, StepKind.PROMOTE])
def test_choice_that_died_before_its_promotion_is_replaced(kind: StepKind) -> None:
    fleet = fleet_of_three()
    machine = RecoveryMachine(recovery(), cluster=cluster_of(policy=NO_WAIT))

    def kill_choice(command: Command) -> None:
        if command.step.kind is kind and command.step.instance == key("a"):
            fleet.dead.add(key("a"))

    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(machine.recovery), fleet, before=kill_choice)
    assert machine.recovery.successor == key("c")
    assert machine.recovery.state is RecoveryState.SUCCEEDED_WITH_LOSSES
    assert machine.recovery.lost_replicas == (key("a"),)
    assert fleet.writable() == ["c"]


def test_replica_that_cannot_be_repointed_is_lost_and_the_rest_succeeds() -> None:
    fleet = fleet_of_three()
    fleet.refuse_repoint.add(key("b"))
    finished = run(fleet)
    assert finished.state is RecoveryState.SUCCEEDED_WITH_LOSSES
    assert finished.lost_replicas == (key("b"),)
    entry = next(each for each in finished.candidates if each.instance == key("b"))
    assert "could not be re-pointed: denied" in entry.reason


def test_replica_that_does_not_answer_the_freeze_is_lost_with_the_reason() -> None:
    fleet = fleet_of_three()
    fleet.dead.add(key("c"))
    finished = run(fleet)
    assert finished.successor == key("a")
    assert finished.lost_replicas == (key("c"),)
    assert "connection refused" in next(each.reason for each in finished.candidates if each.instance == key("c"))


def test_nobody_to_promote_ends_without_a_change_of_roles() -> None:
    fleet = FakeFleet(primary(), replica("a", promotion_rule=PromotionRule.MUST_NOT))
    finished = run(fleet)
    assert finished.state is RecoveryState.FAILED
    assert "its promotion rule is must-not" in finished.error
    assert fleet.writable() == ["p"], "it was fenced, and nobody took over"


def fleet_with_preferred() -> FakeFleet:
    preferred = replica("c", 90, promotion_rule=PromotionRule.PREFER)
    fleet = FakeFleet(primary(), replica("a", 110, executed=105), replica("b", 100), preferred)
    fleet.dead.add(P)
    return fleet


def test_preferred_replica_catches_up_and_is_promoted() -> None:
    fleet = fleet_with_preferred()
    finished = run(fleet)
    assert (finished.state, finished.interim) == (RecoveryState.SUCCEEDED, key("a"))
    assert fleet.writable() == ["c"]
    assert fleet.servers[key("c")].executed_gtid_set == gtids(110)
    assert [each for each in kinds(finished) if "freeze" not in each] == [
        "choose c", "apply a", "catch_up c", "promote c", "publish c", "repoint a", "repoint b", "verify c",
    ]  # fmt: skip


@pytest.mark.parametrize("trouble", ["dead", "refuses"])
def test_replica_that_does_not_catch_up_is_passed_over(trouble: str) -> None:
    fleet = fleet_with_preferred()
    (fleet.refuse_repoint if trouble == "refuses" else fleet.dead).add(key("c"))
    if trouble == "dead":
        fleet.dead.discard(key("c"))
    machine = RecoveryMachine(recovery())

    def die(command: Command) -> None:
        if trouble == "dead" and command.step.kind is StepKind.CATCH_UP:
            fleet.dead.add(key("c"))

    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(machine.recovery), fleet, before=die)
    assert fleet.writable() == ["a"]
    assert machine.recovery.interim is None
    assert machine.recovery.state is RecoveryState.SUCCEEDED_WITH_LOSSES


@pytest.mark.parametrize("commands", range(1, 12))
def test_next_leader_finishes_a_promotion_in_two_steps(commands: int) -> None:
    fleet = fleet_with_preferred()
    journal = Journal(recovery())
    try:
        run(fleet, journal, commands=commands)
    except Crash:
        machine = RecoveryMachine(journal.recovery)
        drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert journal.recovery.state is RecoveryState.SUCCEEDED
    assert fleet.writable() == ["c"]
    assert {each.sources for each in fleet.servers.values() if each.key in (key("a"), key("b"))} == {(key("c"),)}


@pytest.mark.parametrize("trouble", ["dead", "stuck"])
def test_nobody_else_is_promoted_where_a_successor_may_have_been_when_who_fed_it_fails(trouble: str) -> None:
    fleet = fleet_with_preferred()
    journal = Journal(recovery(), left=3)
    with pytest.raises(Crash):
        run(fleet, journal)  # PROMOTE was carried out, nobody wrote so.
    assert fleet.writable() == ["c"]
    journal.left = 1000
    (fleet.dead if trouble == "dead" else fleet.stuck).add(key("a"))
    machine = RecoveryMachine(journal.recovery)
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert fleet.writable() == ["c"]
    assert journal.recovery.successor == key("c")


def test_policy_steers_the_choice_of_the_real_thing() -> None:
    fleet = fleet_of_three()
    machine = RecoveryMachine(recovery(), cluster=cluster_of(policy=Policy(promotion_ignore_hosts=("^a:",))))
    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(machine.recovery), fleet)
    assert fleet.writable() == ["c"]


def test_primary_that_answers_is_fenced_and_its_last_transactions_are_fetched() -> None:
    fleet = FakeFleet(primary(executed_gtid_set=gtids(112)), replica("a", 110))
    finished = run(fleet)
    assert finished.loss is not None
    assert (finished.loss.state, fleet.servers[key("a")].executed_gtid_set) == (LossState.PROVEN_NONE, gtids(112))
    assert fleet.writable() == ["a"]


CRASHES: Final = [
    *(pytest.param(writes, 1000, id=f"before write {writes + 1}") for writes in range(7)),
    *(pytest.param(1000, commands, id=f"after command {commands}") for commands in range(10)),
]


@pytest.mark.parametrize(("writes", "commands"), CRASHES)
def test_next_leader_finishes_what_the_dead_one_left(writes: int, commands: int) -> None:
    fleet = fleet_of_three()
    journal = Journal(recovery(), left=writes)
    try:
        run(fleet, journal, commands=commands)
    except Crash:
        journal.left = 1000
        machine = RecoveryMachine(replace(journal.recovery, fencing_token=9))
        drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert journal.open is False
    assert journal.recovery.successor == key("a")
    assert journal.recovery.state is RecoveryState.SUCCEEDED
    assert fleet.writable() == ["a"]
    assert set(fleet.published) == {key("a")}
    assert {fleet.servers[key(name)].sources for name in "bc"} == {(key("a"),)}
    left = [step for step in journal.recovery.steps if not step.state.ended]
    assert [(step.kind, step.state) for step in left] == [(StepKind.LOCK_OUT, StepState.PLANNED)]


@pytest.mark.parametrize("commands", range(1, 10))
def test_choice_is_revised_until_the_promotion_if_another_replica_has_more(commands: int) -> None:
    fleet = fleet_of_three()
    journal = Journal(recovery())
    with pytest.raises(Crash):
        run(fleet, journal, commands=commands)
    promoted = fleet.writable()
    fleet.servers[key("c")] = replace(fleet.servers[key("c")], executed_gtid_set=gtids(500))
    machine = RecoveryMachine(journal.recovery)
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert journal.recovery.successor == (key("a") if promoted else key("c"))
    assert len(fleet.writable()) == 1


def test_choice_that_died_in_its_promotion_is_not_replaced() -> None:
    fleet = fleet_of_three()
    journal = Journal(recovery(), left=2)
    with pytest.raises(Crash):
        run(fleet, journal)  # PROMOTE was carried out, nobody wrote so.
    assert fleet.writable() == ["a"]
    journal.left = 1000
    fleet.dead.add(key("a"))
    machine = RecoveryMachine(journal.recovery)
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert journal.recovery.state is RecoveryState.FAILED
    assert fleet.writable() == []


def ended_in_its_promotion(policy: Policy, *, alone: bool = False) -> tuple[FakeFleet, Recovery]:
    """Let the choice take writes and its process end, before anybody wrote how its promotion went."""
    fleet = fleet_of_three()
    journal = Journal(recovery(), left=2)
    with pytest.raises(Crash):
        run(fleet, journal)
    journal.left = 1000
    ended = {key(name) for name in ("abc" if alone else "a")}
    fleet.dead |= ended
    fleet.gone |= ended
    machine = RecoveryMachine(journal.recovery, cluster=cluster_of(policy=policy))
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    return fleet, journal.recovery


def test_choice_whose_process_ended_in_its_promotion_is_replaced_where_availability_comes_first() -> None:
    fleet, finished = ended_in_its_promotion(NO_WAIT)
    assert finished.state.succeeded, finished.error
    assert fleet.writable() == [str(finished.successor).partition(":")[0]]
    assert finished.maybe_promoted == {key("a")}
    assert finished.loss is not None
    assert finished.loss.state is LossState.UNKNOWN
    assert finished.waivers[0].startswith("a:3306 does not respond, and may have been promoted")


@pytest.mark.parametrize(
    "policy",
    [
        pytest.param(Policy(loss_rule=LossRule.BOUNDED, max_lost_transactions=1000), id="bounded"),
        pytest.param(Policy(loss_rule=LossRule.LOSSLESS), id="lossless"),
        pytest.param(Policy(fence_required=True), id="a fence is demanded"),
    ],
)
def test_it_is_published_and_not_replaced_where_policy_allows_no_such_loss(policy: Policy) -> None:
    fleet, finished = ended_in_its_promotion(policy)
    assert (finished.successor, finished.is_published) == (key("a"), True)
    assert fleet.writable() == []


def test_server_that_may_have_taken_writes_is_not_rolled_back() -> None:
    _, finished = ended_in_its_promotion(DEFAULT_POLICY, alone=True)
    assert finished.state is RecoveryState.FAILED
    assert "check which server is writable; if none is, a further failover chooses a candidate again" in finished.error
    assert finished.last_step(StepKind.RESTORE, key("a")) is None


def test_steps_of_the_dead_leader_are_told_as_unknown() -> None:
    fleet = fleet_of_three()
    journal = Journal(recovery())
    with pytest.raises(Crash):
        run(fleet, journal, commands=2)
    machine = RecoveryMachine(journal.recovery)
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert [step.kind for step in journal.recovery.steps if step.state is StepState.UNKNOWN] == [
        StepKind.FENCE, StepKind.FREEZE, StepKind.FREEZE, StepKind.FREEZE]  # fmt: skip


def test_long_drain_renews_the_intent_of_the_promotion() -> None:
    fleet = fleet_of_three()
    machine = RecoveryMachine(recovery())
    actions = machine.start(fleet.snapshot(), NOW)
    results = [fleet.execute(command) for command in actions.commands]
    answers = [machine.handle_result(result, fleet.snapshot(), NOW) for result in results]
    applying = answers[-1]
    assert applying is not None
    assert PromoteCommand.hold is not None
    late = NOW + PromoteCommand.hold * 0.6
    promote = machine.handle_result(fleet.execute(applying.commands[0]), fleet.snapshot(), late)
    assert promote is not None
    renewed = [step for step in promote.record if step.kind is StepKind.PROMOTE]
    assert [step.start_time for step in renewed] == [late]


def test_former_primary_is_fenced_and_what_it_has_alone_is_told() -> None:
    fleet = FakeFleet(primary(executed_gtid_set=gtids(103)), replica("a", read_only=False, channels=()))
    machine = RecoveryMachine(replace(recovery(RecoveryKind.FENCE), successor=key("a")))
    journal = Journal(machine.recovery)
    drive(machine, machine.start(fleet.snapshot(), NOW), journal, fleet)
    assert fleet.writable() == ["a"]
    assert fleet.statements == [("p", StepKind.FENCE)]
    loss = journal.recovery.loss
    assert loss is not None
    assert (loss.state, loss.gtid_set) == (LossState.BOUNDED, f"{uuid(1)}:101-103")
    assert journal.recovery.state is RecoveryState.SUCCEEDED


def test_former_primary_that_cannot_be_reached_fails_and_says_so() -> None:
    fleet = FakeFleet(primary(), replica("a", read_only=False, channels=()))
    fleet.dead.add(P)
    machine = RecoveryMachine(replace(recovery(RecoveryKind.FENCE), successor=key("a")))
    journal = Journal(machine.recovery)
    drive(machine, machine.start(fleet.snapshot(), NOW), journal, fleet)
    assert journal.recovery.state is RecoveryState.FAILED
    assert "connection refused" in journal.recovery.error


@pytest.mark.parametrize("stuck", [False, True])
def test_replica_that_nobody_wants_as_primary_feeds_the_successor_if_it_can(stuck: bool) -> None:
    fleet = FakeFleet(primary(), replica("a", 110, promotion_rule=PromotionRule.MUST_NOT), replica("b", 90))
    fleet.dead.add(P)
    if stuck:
        fleet.servers[key("a")] = replace(fleet.servers[key("a")], executed_gtid_set=gtids(105))
        fleet.stuck.add(key("a"))
    finished = run(fleet)
    assert fleet.writable() == ["b"]
    assert fleet.servers[key("b")].executed_gtid_set == gtids(105 if stuck else 110)
    assert finished.lost_replicas == ((key("a"),) if stuck else ())


def test_primary_that_cannot_be_fenced_when_it_comes_back_is_tried_again_a_second_later() -> None:
    fleet = fleet_of_three()
    machine = RecoveryMachine(recovery())
    begun = machine.start(fleet.snapshot(), NOW).commands
    fence: Command | None = next(each for each in begun if each.step.kind is StepKind.FENCE)
    tries = []
    for tenths in (0, 1, 2, 11, 12, 30):
        if fence is not None:
            assert machine.handle_result(fleet.execute(fence), fleet.snapshot(), NOW) is None, "the freeze goes on"
        actions = machine.fence_returned_primary(fleet.snapshot(), NOW + timedelta(milliseconds=100 * tenths))
        fence = actions.commands[0] if actions is not None else None
        tries += [tenths] if fence is not None else []
    assert tries == [0, 11, 30]


@pytest.mark.parametrize(
    ("source", "fenced"),
    [
        pytest.param("gone", True, id="another former primary"),
        pytest.param("p", False, id="a replica of the failed one, which may be promoted"),
    ],
)
def test_other_former_primary_that_takes_writes_is_fenced_beside_the_steps(source: str, fenced: bool) -> None:
    fleet = fleet_of_three()
    former = replica("f", source=key(source), read_only=False)
    fleet.servers[former.key] = former
    machine = RecoveryMachine(recovery())
    machine.start(fleet.snapshot(), NOW)
    actions = machine.fence_returned_primary(fleet.snapshot(), NOW, former)
    assert (actions is not None) is fenced
    assert machine.fence_returned_primary(fleet.snapshot(), NOW, fleet.servers[key("a")]) is None, (
        "it takes part in the recovery"
    )
    if actions is None:
        return
    (command,) = actions.commands
    assert (command.step.instance, command.step.undo) == (former.key, ())
    assert machine.fence_returned_primary(fleet.snapshot(), NOW, former) is None, "it is being done"
    assert machine.handle_result(fleet.execute(command), fleet.snapshot(), NOW) is None, "nothing waits for it"


def test_new_leader_fences_a_former_primary_before_it_has_read_the_servers() -> None:
    fleet = fleet_of_three()
    former = replica("f", source=key("gone"), read_only=False)
    fleet.servers[former.key] = former
    machine = RecoveryMachine(recovery())
    machine.take_over(fleet.snapshot(), NOW)

    actions = machine.fence_returned_primary(fleet.snapshot(), NOW, former)
    assert actions is not None
    (fence,) = actions.commands
    ended = machine.handle_result(fleet.execute(fence), fleet.snapshot(), NOW)
    assert ended is not None
    assert (ended.commands, ended.close) == ((), False)

    continued = machine.resume(fleet.snapshot(), NOW, [former])
    assert continued is not None
    assert StepKind.FREEZE in {command.kind for command in continued.commands}
    assert not machine.run.server(former.key).writable, "the reading is older than the fence"


@pytest.mark.parametrize("commands", [1000, *range(1, 9)])
def test_without_gtid_replicas_go_on_where_the_successor_stood(commands: int) -> None:
    there, own = BinlogPosition("binlog.000003", 900), BinlogPosition("binlog.000007", 155)
    facts: dict[str, Any] = {
        "gtid_mode": "OFF",
        "executed_gtid_set": "",
        "received_gtid_set": "",
        "binlog_position": own,
    }
    at: dict[str, Any] = {"gtid_positioning": False, "read_position": there, "executed_position": there}
    fleet = FakeFleet(primary(executed_gtid_set="", gtid_mode="OFF"), *(replica(each, **facts, **at) for each in "ab"))
    fleet.dead.add(P)
    journal = Journal(recovery())
    try:
        run(fleet, journal, commands=commands)
    except Crash:
        # What the next leader reads is what the journal keeps.
        kept = recovery_from_proto(recovery_to_proto(journal.recovery), journal.recovery.steps)
        machine = RecoveryMachine(kept)
        drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert journal.recovery.state is RecoveryState.SUCCEEDED
    assert (fleet.writable(), journal.recovery.promotion_position) == (["a"], PromotionPosition(there, own))
    assert fleet.servers[key("b")].channels[0].read_position == own
