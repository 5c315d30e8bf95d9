"""A switchover on values: its order, what it refuses, how it is put back, and that any leader can take it over."""

from collections.abc import Callable
from copy import replace
from datetime import timedelta
from typing import Any, Final

import pytest

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.errors import TooLateToCancel
from services.recovery.core.model.recovery import PromotionPosition, Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.model.steps.applier import ApplierCommand
from services.recovery.core.model.steps.command import Command
from services.recovery.core.procedures.engine import dry_run
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.core.procedures.promotion.switchover import get_client_wait
from services.recovery.messages.convert import recovery_from_proto, recovery_to_proto
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.channel import BinlogPosition, ThreadState
from services.shared.topology.server import MariadbGtidState, SemiSync
from tests.support.recovery.driven import Crash, Journal, drive, resumed
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.switchovers import TO_A, UNFILTERED, fleet_of_three, healthy, recovery
from tests.support.recovery.topologies import (
    ACKER,
    NOW,
    READ,
    SEMI_SYNC,
    P,
    cluster_of,
    gtids,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    uuid,
)


def run(
    fleet: FakeFleet,
    options: RecoveryOptions = TO_A,
    journal: Journal | None = None,
    commands: int = 1000,
    before: Callable[[RecoveryMachine, Command], None] = lambda *_: None,
) -> Recovery:
    machine = RecoveryMachine(recovery(options))
    journal = journal or Journal(machine.recovery)
    actions = machine.start(fleet.snapshot(), NOW)
    drive(machine, actions, journal, fleet, commands, before=lambda command: before(machine, command))
    return journal.recovery


def told(finished: Recovery, state: StepState = StepState.DONE) -> list[str]:
    return [f"{step.kind.value} {step.instance.host if step.instance else ''}" for step in finished.steps
            if step.state is state]  # fmt: skip


def assert_as_before(fleet: FakeFleet) -> None:
    assert fleet.writable() == ["p"]
    assert fleet.servers[P].channels == ()
    assert all(fleet.servers[key(name)].channels[0].source == P for name in "ab")
    assert fleet.published == []


def test_healthy_primary_hands_over_and_follows() -> None:
    fleet = fleet_of_three(executed_gtid_set=gtids(103))
    finished = run(fleet)
    assert finished.state is RecoveryState.SUCCEEDED, finished.error
    assert fleet.writable() == ["a"]
    assert fleet.servers[key("a")].executed_gtid_set == gtids(103)
    assert {fleet.servers[each].sources for each in (P, key("b"))} == {(key("a"),)}
    assert fleet.servers[P].channels[0].io_state is ThreadState.ON
    assert told(finished) == [
        "preflight p", "preflight a", "preflight b", "choose a", "await_writes p", "catch_up a", "demote p", "log_in p",
        "log_in b", "block p", "catch_up a", "promote a", "publish a", "repoint b", "repoint p", "verify a",
    ]  # fmt: skip
    assert finished.write_block is not None
    assert finished.write_block > timedelta(milliseconds=4)


@pytest.mark.parametrize(
    ("wait_count", "of_target", "of_siblings", "moved"),
    [
        pytest.param(1, {}, {}, "bc", id="the target alone acknowledges meanwhile"),
        pytest.param(2, {}, {}, "b", id="one is spared"),
        pytest.param(3, {}, {}, "", id="none is spared"),
        pytest.param(1, {"semi_sync": SemiSync()}, {}, "b", id="the target does not acknowledge"),
        pytest.param(1, {}, {"semi_sync": SemiSync()}, "bc", id="only the target acknowledges"),
        pytest.param(1, {"settings": None}, {}, "", id="the filters of the target are not known"),
        pytest.param(1, {}, {"io_state": ThreadState.OFF}, "", id="stopped replicas"),
    ],
)
def test_replicas_move_before_the_block_only_if_commits_can_spare_them(
    wait_count: int, of_target: dict[str, Any], of_siblings: dict[str, Any], moved: str
) -> None:
    source = primary(reading=READ, semi_sync=replace(SEMI_SYNC, wait_for_replica_count=wait_count))
    target = healthy("a", **{"semi_sync": ACKER, "settings": UNFILTERED, **of_target})
    finished = run(FakeFleet(source, target, *(healthy(name, **{"semi_sync": ACKER, **of_siblings}) for name in "bc")))
    assert [step for step in told(finished) if "log_in" in step] == [f"log_in {name}" for name in f"p{moved}"]


def test_clients_are_held_from_the_block_and_again_from_the_promotion() -> None:
    lengths = {}

    def note_length(machine: RecoveryMachine, command: Command) -> None:
        if (length := get_client_wait(machine.recovery, [command.step])) is not None:
            lengths[command.step.kind] = length.total_seconds()

    run(fleet_of_three(), before=note_length)
    assert lengths == {StepKind.BLOCK: 6, StepKind.PROMOTE: 5}


def test_old_primary_stands_still_if_asked_for() -> None:
    fleet = fleet_of_three()
    finished = run(fleet, replace(TO_A, start_replication=False))
    assert finished.state is RecoveryState.SUCCEEDED
    assert fleet.servers[P].channels[0].io_state is ThreadState.OFF
    assert fleet.writable() == ["a"]
    assert "repoint p" not in told(finished)


def test_statements_are_those_of_the_plan() -> None:
    acker = replace(healthy("a"), semi_sync=ACKER)
    source = replace(primary(reading=READ), semi_sync=replace(SEMI_SYNC, replica_enabled=False))
    finished = run(FakeFleet(source, acker, healthy("b")))
    block, demote = finished.last_step(StepKind.BLOCK), finished.last_step(StepKind.DEMOTE)
    assert block is not None
    assert demote is not None
    assert block.statements == ("KILL each application session", "SET GLOBAL super_read_only = ON")
    assert block.undo_statements == (
        "SET GLOBAL rpl_semi_sync_source_enabled = ON", "SET GLOBAL read_only = OFF", "SET GLOBAL offline_mode = OFF",
    )  # fmt: skip
    assert demote.statements[0].startswith("CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'a'")
    assert "SOURCE_PASSWORD = '***'" in demote.statements[0]
    assert demote.undo_statements == ("STOP REPLICA FOR CHANNEL ''", "RESET REPLICA ALL FOR CHANNEL ''")


SWAPPED: Final = ("SET GLOBAL rpl_semi_sync_source_enabled = OFF", "SET GLOBAL rpl_semi_sync_replica_enabled = ON")
WAITS: Final = (
    "SET GLOBAL rpl_semi_sync_source_wait_for_replica_count = 1",
    "SET GLOBAL rpl_semi_sync_source_timeout = 10000",
    "SET GLOBAL rpl_semi_sync_source_enabled = ON",
)


@pytest.mark.parametrize("starts", [True, False])
def test_waiting_for_acknowledgements_moves_with_the_role(starts: bool) -> None:
    acker = replace(ACKER, source_enabled=False)
    source = replace(primary(reading=READ), semi_sync=replace(SEMI_SYNC, replica_enabled=False))
    fleet = FakeFleet(source, healthy("a", semi_sync=acker), healthy("b", semi_sync=acker))
    finished = run(fleet, replace(TO_A, start_replication=starts))
    assert finished.state is RecoveryState.SUCCEEDED
    follows, told = finished.last_step(StepKind.REPOINT, P), finished.last_step(StepKind.SEMI_SYNC, P)
    swapping = follows if starts else told
    assert swapping is not None
    assert tuple(each for each in swapping.statements if "semi_sync" in each) == SWAPPED
    waits = finished.last_step(StepKind.SEMI_SYNC, key("a"))
    assert waits is not None
    assert waits.statements == WAITS


def test_where_nothing_may_be_lost_the_new_primary_waits_before_it_takes_writes() -> None:
    acker = replace(ACKER, source_enabled=False)
    source = replace(primary(reading=READ), semi_sync=replace(SEMI_SYNC, replica_enabled=False))
    fleet = FakeFleet(source, healthy("a", semi_sync=acker), healthy("b", semi_sync=acker))
    machine = RecoveryMachine(recovery(), cluster=cluster_of(policy=Policy(loss_rule=LossRule.LOSSLESS)))
    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(machine.recovery), fleet)
    promote = machine.recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    assert "SET GLOBAL rpl_semi_sync_source_enabled = ON" in promote.statements
    assert promote.undo_statements[-1] == "SET GLOBAL rpl_semi_sync_source_enabled = OFF"


def test_new_primary_does_not_wait_for_acknowledgements_that_nobody_gives() -> None:
    acker = replace(ACKER, source_enabled=False)
    source = replace(primary(reading=READ), semi_sync=replace(SEMI_SYNC, replica_enabled=False))
    fleet = FakeFleet(source, healthy("a", semi_sync=acker), healthy("b"))
    finished = run(fleet, replace(TO_A, start_replication=False))
    waits = finished.last_step(StepKind.SEMI_SYNC, key("a"))
    assert waits is not None
    assert (waits.state, finished.state) == (StepState.SKIPPED, RecoveryState.SUCCEEDED)
    assert "acknowledging replicas: 0" in waits.outcome


def lagging(fleet: FakeFleet) -> None:
    fleet.servers[key("a")] = healthy("a", query_lag=timedelta(minutes=1))


def dead_target(fleet: FakeFleet) -> None:
    fleet.dead.add(key("a"))


def secret(fleet: FakeFleet) -> None:
    fleet.secret.add(key("a"))


def other_source(fleet: FakeFleet) -> None:
    fleet.servers[key("a")] = healthy("a", source_uuid=uuid(77))


@pytest.mark.parametrize(
    ("trouble", "says"),
    [
        pytest.param(lagging, "lags 60 s", id="lagging target"),
        pytest.param(dead_target, "connection refused", id="dead target"),
        pytest.param(secret, "no replication account is known", id="no account for the old primary"),
        pytest.param(other_source, "replicates from server", id="reads from another server"),
    ],
)
def test_preflight_ends_it_before_anything_is_changed(trouble: Callable[[FakeFleet], None], says: str) -> None:
    fleet = fleet_of_three()
    trouble(fleet)
    finished = run(fleet)
    assert finished.state is RecoveryState.FAILED
    assert says in finished.error
    assert {kind for _, kind in fleet.statements} == {StepKind.PREFLIGHT}
    assert finished.successor is None


@pytest.mark.parametrize(("lag_s", "excess"), [(0, ""), (1800, ""), (3610, ""), (3660, "lags 60 s")])
def test_delayed_target_lags_only_beyond_its_delay(lag_s: int, excess: str) -> None:
    fleet = fleet_of_three()
    delayed = healthy("a", settings=UNFILTERED, sql_delay=timedelta(hours=1), lag=timedelta(seconds=lag_s))
    fleet.servers[delayed.key] = delayed
    error = run(fleet).error
    assert excess in error if excess else not error


def block_refused(fleet: FakeFleet, _: Command) -> None:
    fleet.refuse_block.add(P)


def never_catches_up(fleet: FakeFleet, command: Command) -> None:
    if command.step.kind is StepKind.BLOCK:
        fleet.stuck.add(key("a"))


def dies_after_block(fleet: FakeFleet, command: Command) -> None:
    if command.step.kind is StepKind.BLOCK:
        fleet.dead.add(key("a"))


def somebody_writes(fleet: FakeFleet, command: Command) -> None:
    if command.step.kind is StepKind.BLOCK:
        fleet.ahead = f"{gtids(100)},{fleet.servers[key('a')].server_uuid}:1"


def promotion_refused(fleet: FakeFleet, _: Command) -> None:
    fleet.refuse_promotion.add(key("a"))


@pytest.mark.parametrize(
    ("trouble", "says"),
    [
        pytest.param(block_refused, "waited too long", id="writes cannot be blocked"),
        pytest.param(never_catches_up, "a:3306 did not catch up", id="target never catches up"),
        pytest.param(dies_after_block, "connection refused", id="target dies after the block"),
        pytest.param(somebody_writes, "beyond what p:3306 had", id="somebody passes read_only"),
        pytest.param(promotion_refused, "could not be promoted: denied", id="server refuses the promotion"),
    ],
)
def test_whatever_fails_before_the_promotion_is_put_back(
    trouble: Callable[[FakeFleet, Command], None], says: str
) -> None:
    fleet = fleet_of_three()
    finished = run(fleet, before=lambda _, command: trouble(fleet, command))
    assert finished.state is RecoveryState.FAILED
    assert says in finished.error
    assert_as_before(fleet)
    assert finished.write_block is not None


def test_a_mariadb_target_with_its_own_write_at_the_last_number_is_not_promoted() -> None:
    facts = {"io_state": ThreadState.ON, "lag": timedelta(), "settings": UNFILTERED}
    fleet = FakeFleet(mariadb_primary(reading=READ), mariadb_replica("a", **facts), mariadb_replica("b", **facts))
    fleet.ahead = f"0-{fleet.servers[key('a')].server_id}-100"
    finished = run(fleet)
    assert "its history has diverged" in finished.error
    assert fleet.writable() == [P.host]


def test_promotion_without_an_answer_is_not_put_back() -> None:
    fleet = fleet_of_three()
    journal = Journal(recovery(), left=6)
    with pytest.raises(Crash):
        run(fleet, journal=journal)  # PROMOTE was carried out, nobody wrote so.
    assert fleet.writable() == ["a"]
    journal.left = 1000
    fleet.dead.add(key("a"))
    machine = RecoveryMachine(journal.recovery)
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert journal.recovery.state is RecoveryState.FAILED
    assert fleet.writable() == []
    restore = journal.recovery.last_step(StepKind.RESTORE, P)
    assert restore is not None
    assert "SET GLOBAL read_only = OFF" in restore.remaining_statements


@pytest.mark.parametrize("kind", [StepKind.PREFLIGHT, StepKind.DEMOTE, StepKind.BLOCK, StepKind.CATCH_UP])
def test_cancelled_switchover_is_put_back(kind: StepKind) -> None:
    fleet = fleet_of_three()

    def cancel(machine: RecoveryMachine, command: Command) -> None:
        if command.step.kind is kind:
            machine.cancel("ada: not now")

    finished = run(fleet, before=cancel)
    assert finished.state is RecoveryState.CANCELLED
    assert finished.error.startswith("cancelled by ada: not now")
    assert_as_before(fleet)


@pytest.mark.parametrize("kind", [StepKind.PROMOTE, StepKind.PUBLISH, StepKind.REPOINT])
def test_switchover_is_not_cancelled_once_its_promotion_began(kind: StepKind) -> None:
    fleet = fleet_of_three()

    def cancel(machine: RecoveryMachine, command: Command) -> None:
        if command.step.kind is kind:
            with pytest.raises(TooLateToCancel):
                machine.cancel("ada")

    assert run(fleet, before=cancel).state is RecoveryState.SUCCEEDED


BOUNDARIES: Final = [
    *(pytest.param(writes, 1000, id=f"before write {writes + 1}") for writes in range(11)),
    *(pytest.param(1000, commands, id=f"after command {commands}") for commands in range(16)),
]


@pytest.mark.parametrize(("writes", "commands"), BOUNDARIES)
@pytest.mark.parametrize("again", [False, True], ids=["", "and the next one dies too"])
def test_next_leader_finishes_what_the_dead_one_left(writes: int, commands: int, again: bool) -> None:
    fleet = fleet_of_three(executed_gtid_set=gtids(103))
    journal = Journal(recovery(), left=writes)
    try:
        run(fleet, journal=journal, commands=commands)
    except Crash:
        journal.left = 1 if again else 1000
        for token in (9, 11):
            machine = RecoveryMachine(replace(journal.recovery, fencing_token=token))
            try:
                drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
                break
            except Crash:
                journal.left = 1000
    assert journal.open is False
    assert journal.recovery.state is RecoveryState.SUCCEEDED, journal.recovery.error
    assert fleet.writable() == ["a"]
    assert set(fleet.published) == {key("a")}
    assert {fleet.servers[each].sources for each in (P, key("b"))} == {(key("a"),)}
    assert fleet.servers[P].channels[0].io_state is ThreadState.ON
    assert fleet.servers[key("a")].channels == (), "the channel that the old primary was given makes no pair of them"
    assert all(step.state.ended for step in journal.recovery.steps)
    assert journal.recovery.write_block is not None


@pytest.mark.parametrize(("writes", "commands"), BOUNDARIES[3:])
def test_next_leader_puts_back_what_the_dead_one_left(writes: int, commands: int) -> None:
    fleet = fleet_of_three(executed_gtid_set=gtids(103))
    fleet.refuse_promotion.add(key("a"))
    journal = Journal(recovery(), left=writes)
    try:
        run(fleet, journal=journal, commands=commands)
    except Crash:
        journal.left = 1000
        machine = RecoveryMachine(replace(journal.recovery, fencing_token=9))
        drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert journal.recovery.state is RecoveryState.FAILED
    assert "a:3306 could not be promoted" in journal.recovery.error
    assert_as_before(fleet)


def test_target_that_does_not_keep_up_ends_it_before_writes_are_blocked() -> None:
    fleet = fleet_of_three(executed_gtid_set=gtids(103))
    fleet.stuck.add(key("a"))
    finished = run(fleet)
    assert finished.state is RecoveryState.FAILED
    assert "nothing was blocked: catch_up at a:3306 failed" in finished.error
    assert "block p" not in told(finished)
    assert finished.write_block is None
    assert_as_before(fleet)


def test_writes_are_not_blocked_for_a_target_that_fell_behind_again() -> None:
    fleet = fleet_of_three(executed_gtid_set=gtids(103))
    fleet.outpaced.add(P)
    finished = run(fleet)
    assert finished.state is RecoveryState.FAILED
    assert finished.error == "nothing was blocked: a:3306 does not keep up; all changes were rolled back"
    assert finished.write_block is None
    assert all(step.state.ended for step in finished.steps)
    assert_as_before(fleet)


def test_target_has_to_keep_up_while_writes_go_on_and_to_reach_one_position_afterwards() -> None:
    asked: list[tuple[bool, str]] = []

    def note(_: RecoveryMachine, command: Command) -> None:
        if isinstance(command, ApplierCommand) and command.step.kind is StepKind.CATCH_UP:
            asked.append((command.keeps_up, command.target))

    run(fleet_of_three(executed_gtid_set=gtids(103)), before=note)
    assert asked == [(True, gtids(103)), (False, gtids(103))]


THERE: Final = BinlogPosition("binlog.000003", 900)
OWN: Final = BinlogPosition("binlog.000007", 155)
BY_POSITION: Final[dict[str, Any]] = {
    "gtid_mode": "OFF",
    "executed_gtid_set": "",
    "received_gtid_set": "",
    "gtid_positioning": False,
    "read_position": THERE,
    "executed_position": THERE,
    "binlog_position": OWN,
}


def fleet_without_gtid(**of_b: Any) -> FakeFleet:
    source = primary(reading=READ, executed_gtid_set="", gtid_mode="OFF", binlog_position=THERE)
    return FakeFleet(source, healthy("a", **BY_POSITION), healthy("b", **{**BY_POSITION, **of_b}))


@pytest.mark.parametrize(("writes", "commands"), [pytest.param(1000, 1000, id="undisturbed"), *BOUNDARIES])
@pytest.mark.parametrize("starts", [True, False])
def test_without_gtid_everybody_goes_on_where_the_new_primary_stood(starts: bool, writes: int, commands: int) -> None:
    fleet, options = fleet_without_gtid(), replace(TO_A, start_replication=starts)
    journal = Journal(recovery(options), left=writes)
    try:
        run(fleet, options, journal, commands)
    except Crash:
        journal.left = 1000
        # What the next leader reads is what the journal keeps.
        kept = recovery_from_proto(recovery_to_proto(journal.recovery), journal.recovery.steps)
        machine = RecoveryMachine(replace(kept, fencing_token=9))
        drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    finished = journal.recovery
    assert finished.state is RecoveryState.SUCCEEDED, finished.error
    assert (fleet.writable(), finished.promotion_position) == (["a"], PromotionPosition(THERE, OWN))
    for each in (P, key("b")):
        (channel,) = fleet.servers[each].channels
        assert (channel.source, channel.read_position) == (key("a"), OWN), each
    assert fleet.servers[P].channels[0].io_state is (ThreadState.ON if starts else ThreadState.OFF)


def test_without_gtid_the_old_primary_follows_once_its_replicas_have_left_it() -> None:
    finished = run(fleet_without_gtid())
    assert told(finished)[-4:] == ["publish a", "repoint b", "repoint p", "verify a"]
    b, old = finished.last_step(StepKind.REPOINT, key("b")), finished.last_step(StepKind.REPOINT, P)
    assert b is not None
    assert old is not None
    assert b.number < old.number
    assert old.statements[-2].startswith("CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'a'")


@pytest.mark.parametrize("trouble", [block_refused, never_catches_up, dies_after_block, promotion_refused])
def test_without_gtid_whatever_fails_before_the_promotion_is_put_back(
    trouble: Callable[[FakeFleet, Command], None],
) -> None:
    fleet = fleet_without_gtid()
    finished = run(fleet, before=lambda _, command: trouble(fleet, command))
    assert finished.state is RecoveryState.FAILED
    assert_as_before(fleet)


@pytest.mark.parametrize(
    ("of_b", "says"),
    [
        pytest.param({"lag": timedelta(minutes=1)}, "b:3306 lags 60 s", id="lags"),
        pytest.param({"lag": timedelta(seconds=15)}, "the catch-up timeout (10 s)", id="longer than it is waited for"),
        pytest.param({"sql_delay": timedelta(hours=1)}, "a delayed replica", id="delayed"),
        pytest.param({"sql_state": ThreadState.OFF}, "does not replicate", id="stands still"),
        pytest.param({"gtid_positioning": True, "gtid_mode": "ON"}, "does not use GTID", id="by GTID"),
    ],
)
def test_without_gtid_every_replica_has_to_get_where_the_old_primary_stops(of_b: dict[str, Any], says: str) -> None:
    fleet = fleet_without_gtid(**of_b)
    finished = run(fleet)
    assert finished.state is RecoveryState.FAILED
    assert says in finished.error
    assert {kind for _, kind in fleet.statements} == {StepKind.PREFLIGHT}


def test_without_gtid_a_replica_may_lag_as_long_as_somebody_wants_to_wait() -> None:
    fleet = fleet_without_gtid(lag=timedelta(seconds=15))
    finished = run(fleet, replace(TO_A, catch_up_timeout=timedelta(seconds=30)))
    assert finished.state is RecoveryState.SUCCEEDED, finished.error


def pair(**partner: Any) -> FakeFleet:
    """Return a fleet in which the primary also replicates from `a`."""
    back = healthy("p", source=key("a"), source_uuid="", received_gtid_set="").channels
    return FakeFleet(primary(reading=READ, channels=back), healthy("a", **partner), healthy("b"))


def test_co_primaries_exchange_their_roles_and_keep_their_channels() -> None:
    fleet = pair()
    assert run(fleet, RecoveryOptions()).state is RecoveryState.SUCCEEDED
    servers = {name: fleet.servers[key(name)] for name in "pab"}
    assert {name: (server.read_only, server.sources) for name, server in servers.items()} == {
        "p": (True, (key("a"),)),
        "a": (False, (P,)),
        "b": (True, (key("a"),)),
    }


def test_co_primary_is_replaced_only_by_its_passive_partner() -> None:
    assert "has the co-primary a:3306" in run(pair(), RecoveryOptions(successor=key("b"))).error
    assert "may take writes too" in run(pair(read_only=False, super_read_only=False)).error


def test_plan_accepts_a_mariadb_primary_that_was_read_during_a_commit() -> None:
    committing = mariadb_primary(reading=READ, mariadb_gtid_state=MariadbGtidState("", "0-1-101"))
    read_later = mariadb_replica("a", 105, io_state=ThreadState.ON, lag=timedelta())
    situation = Situation(cluster_of(committing, read_later), failed=P, kind=RecoveryKind.SWITCHOVER, now=NOW)

    assert dry_run.plan(situation).successor == key("a")
