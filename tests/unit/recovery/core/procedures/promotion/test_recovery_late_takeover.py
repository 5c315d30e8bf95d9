"""The next leader takes over late: applications already write to the old primary again."""

from copy import replace

import pytest

from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.shared.topology.channel import ThreadState
from tests.support.recovery.driven import Crash, Journal, drive, resumed
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import CLUSTER, NOW, READ, UNREADABLE, P, gtids, key, primary, replica, uuid


def begin(fleet: FakeFleet, kind: RecoveryKind, commands: int) -> Journal:
    """Let a leader begin a recovery, and die after so many commands."""
    options = RecoveryOptions(successor=key("a")) if kind is RecoveryKind.SWITCHOVER else None
    recovery = Recovery("r-1", kind, CLUSTER, P, failed_server_uuid=uuid(1), start_time=NOW, fencing_token=7)
    machine = RecoveryMachine(replace(recovery, options=options))
    journal = Journal(machine.recovery)
    with pytest.raises(Crash):
        drive(machine, machine.start(fleet.snapshot(), NOW), journal, fleet, commands)
    return journal


def take_over(fleet: FakeFleet, journal: Journal) -> Recovery:
    """Let the primary have restarted and taken writes since, then let the next leader go on to the end."""
    fleet.dead.discard(P)
    fleet.servers[P] = replace(
        fleet.servers[P], reading=READ, read_only=False, super_read_only=False, executed_gtid_set=gtids(300)
    )
    machine = RecoveryMachine(replace(journal.recovery, fencing_token=9))
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    return journal.recovery


@pytest.mark.parametrize("commands", range(1, 6))
def test_primary_that_takes_writes_again_is_not_replaced_by_a_replica_that_was_stopped(commands: int) -> None:
    fleet = FakeFleet(primary(), replica("a", 110, executed=105), replica("b", 90), replica("c", 100))
    fleet.dead.add(P)
    journal = begin(fleet, RecoveryKind.DEAD_PRIMARY, commands)
    finished = take_over(fleet, journal)
    assert finished.state is RecoveryState.FAILED
    assert "p:3306 takes writes again" in finished.error
    assert (fleet.writable(), fleet.published) == (["p"], [])
    assert {fleet.servers[key(name)].sources for name in "abc"} == {(P,)}
    assert {fleet.servers[key(name)].channels[0].io_state for name in "abc"} <= {
        ThreadState.ON,
        ThreadState.CONNECTING,
    }
    assert all(step.state.ended for step in finished.steps)


@pytest.mark.parametrize(
    ("kind", "commands"),
    [
        *((RecoveryKind.DEAD_PRIMARY, commands) for commands in range(3, 6)),
        *((RecoveryKind.SWITCHOVER, commands) for commands in range(4, 13)),  # The last one is being rolled back.
    ],
)
def test_what_an_operator_did_meanwhile_is_left_as_it_is(kind: RecoveryKind, commands: int) -> None:
    fleet = FakeFleet(primary(reading=READ), *(replica(name, 100, io_state=ThreadState.ON) for name in "abc"))
    fleet.refuse_promotion.add(key("a"))
    if kind is RecoveryKind.DEAD_PRIMARY:
        fleet.dead.add(P)
    journal = begin(fleet, kind, commands)
    before = len(journal.recovery.steps)
    fleet.dead.add(P)
    fleet.servers[P] = replace(fleet.servers[P], reading=UNREADABLE)
    for name in "ac":
        like = fleet.servers[key(name)]
        fleet.servers[like.key] = replace(like, channels=(like.channels[0].from_source(key("b")),))
    promoted = replace(fleet.servers[key("b")], channels=(), read_only=False, super_read_only=False)
    fleet.servers[key("b")] = promoted
    machine = RecoveryMachine(replace(journal.recovery, fencing_token=9))
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    adopted = kind is RecoveryKind.DEAD_PRIMARY
    assert journal.recovery.state.succeeded is adopted
    assert (fleet.writable(), fleet.published, fleet.servers[key("b")]) == (["b"], [key("b")] * adopted, promoted)
    assert {fleet.servers[key(name)].sources for name in "ac"} == {(key("b"),)}
    assert not any(
        step.enables_writes and step.state is StepState.DONE
        for step in journal.recovery.steps[before:]
        if step.instance != key("b")
    )


def test_primary_that_was_already_replaced_stays_replaced() -> None:
    fleet = FakeFleet(primary(), replica("a", 110), replica("b", 90))
    fleet.dead.add(P)
    journal = begin(fleet, RecoveryKind.DEAD_PRIMARY, 5)
    assert fleet.writable() == ["a"]
    finished = take_over(fleet, journal)
    assert (finished.state.succeeded, finished.successor, fleet.published) == (True, key("a"), [key("a")])


def test_switchover_blocks_writes_again_before_it_promotes() -> None:
    fleet = FakeFleet(primary(reading=READ), replica("a", io_state=ThreadState.ON), replica("b"))
    journal = begin(fleet, RecoveryKind.SWITCHOVER, 9)
    promote = journal.recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    assert promote.state is StepState.RUNNING
    finished = take_over(fleet, journal)
    assert finished.state is RecoveryState.SUCCEEDED, finished.error
    assert fleet.writable() == ["a"]
    assert fleet.servers[key("a")].executed_gtid_set == gtids(300)
