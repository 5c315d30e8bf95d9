"""Recoveries that do one step after the other: semi-synchronous replicas, read-only primaries."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.policy import PlanningPolicy
from services.recovery.core.procedures.machine import RecoveryMachine
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.server import SemiSync
from tests.support.recovery.driven import Crash, Journal, drive
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import CLUSTER, NOW, READ, P, key, primary, replica

LOCKED, TOO_MANY = RecoveryKind.LOCKED_SEMI_SYNC, RecoveryKind.TOO_MANY_SEMI_SYNC_REPLICAS
READ_ONLY = RecoveryKind.READ_ONLY_PRIMARY
ALL = PlanningPolicy(
    enforce_exact_semi_sync_replicas=True, recover_locked_semi_sync=True, recover_read_only_primary=True
)


def acker(name: str, enabled: bool) -> Instance:
    return replica(name, io_state=ThreadState.ON, semi_sync=SemiSync(replica_enabled=enabled))


def waiting(count: int, clients: int, **facts: Any) -> Instance:
    semi_sync = SemiSync(source_enabled=True, source_status=True, wait_for_replica_count=count, clients=clients)
    return primary(reading=READ, semi_sync=semi_sync, **facts)


def run(
    kind: RecoveryKind,
    over: FakeFleet,
    policy: PlanningPolicy = ALL,
    journal: Journal | None = None,
    commands: int = 1000,
) -> Recovery:
    machine = RecoveryMachine(Recovery("r-1", kind, CLUSTER, P, start_time=NOW, fencing_token=7), policy=policy)
    journal = journal or Journal(machine.recovery)
    actions = machine.start(over.snapshot(), NOW)
    drive(machine, actions, journal, over, commands)
    return machine.recovery


def enabled(over: FakeFleet) -> list[str]:
    return sorted(each.key.host for each in over.servers.values() if each.semi_sync.replica_enabled)


def test_locked_primary_gets_a_replica_that_acknowledges_and_stays_the_primary() -> None:
    over = FakeFleet(waiting(1, 0), acker("a", False), acker("b", False), acker("dead", False))
    over.dead.add(key("dead"))
    finished = run(LOCKED, over)
    assert (finished.state, finished.successor) == (RecoveryState.SUCCEEDED, P)
    assert enabled(over) == ["a"]
    assert [(step.kind, step.instance) for step in finished.steps][4:] == [
        (StepKind.SEMI_SYNC, key("a")),
        (StepKind.SEMI_SYNC, P),
        (StepKind.VERIFY, P),
    ]
    assert not finished.counts_as_promotion


def test_replicas_are_switched_on_before_others_are_switched_off() -> None:
    on = replace(acker("a", False), semi_sync=SemiSync(replica_enabled=False, priority=2))
    off = replace(acker("b", True), semi_sync=SemiSync(replica_enabled=True, priority=1))
    over = FakeFleet(waiting(1, 1), on, off)
    finished = run(TOO_MANY, over)
    assert finished.state is RecoveryState.SUCCEEDED
    assert [host for host, kind in over.statements if kind is StepKind.SEMI_SYNC] == ["a", "b"]
    assert enabled(over) == ["a"]


def test_first_error_stops_it_and_what_is_left_is_named() -> None:
    on = replace(acker("a", False), semi_sync=SemiSync(replica_enabled=False, priority=2))
    off = replace(acker("b", True), semi_sync=SemiSync(replica_enabled=True, priority=1))
    over = FakeFleet(waiting(1, 1), on, off)
    over.refuse_semi_sync.add(key("a"))
    finished = run(LOCKED, over)
    assert finished.state is RecoveryState.FAILED
    assert finished.error == "semi_sync at a:3306: no plugin"
    assert enabled(over) == ["b"], "nobody is switched off when nobody was switched on"
    step = finished.last_step(StepKind.SEMI_SYNC)
    assert step is not None
    assert "on b:3306: SET GLOBAL rpl_semi_sync_replica_enabled = OFF" in step.remaining_statements


def test_surplus_that_is_one_no_more_is_not_switched_off() -> None:
    over = FakeFleet(waiting(1, 2), acker("a", False), acker("b", True))
    stale = over.snapshot()
    stale = stale.with_instances([acker("a", True), acker("b", True)])
    machine = RecoveryMachine(Recovery("r-1", TOO_MANY, CLUSTER, P, start_time=NOW, fencing_token=7), policy=ALL)
    over.servers[P] = waiting(1, 1)
    over.servers[key("a")] = acker("a", False)
    drive(machine, machine.start(stale, NOW), Journal(machine.recovery), over)
    assert machine.recovery.state is RecoveryState.SUCCEEDED
    assert enabled(over) == ["a"], "exactly one, and first somebody else"
    switched = [host for host, kind in over.statements if kind is StepKind.SEMI_SYNC]
    assert switched == ["a", "b"], "on before off"


def test_read_only_primary_is_made_writable_where_policy_allows_it() -> None:
    over = FakeFleet(primary(reading=READ, read_only=True), acker("a", True))
    assert run(READ_ONLY, over).state is RecoveryState.SUCCEEDED
    assert over.writable() == ["p"]


@pytest.mark.parametrize("kind", [LOCKED, TOO_MANY, READ_ONLY])
def test_what_no_policy_allows_changes_nothing_and_is_named(kind: RecoveryKind) -> None:
    over = FakeFleet(waiting(1, 0, read_only=True), acker("a", False))
    finished = run(kind, over, PlanningPolicy())
    assert finished.state is RecoveryState.FAILED
    assert "is off" in finished.error or "are off" in finished.error
    assert over.statements == []


@pytest.mark.parametrize("commands", range(4))
@pytest.mark.parametrize("kind", [TOO_MANY, READ_ONLY])
def test_next_leader_finishes_what_the_dead_one_left(kind: RecoveryKind, commands: int) -> None:
    over = FakeFleet(waiting(1, 3, read_only=True), acker("a", True), acker("b", True), acker("c", True))
    journal = Journal(Recovery("r-1", kind, CLUSTER, P, start_time=NOW, fencing_token=7))
    try:
        run(kind, over, journal=journal, commands=commands)
    except Crash:
        machine = RecoveryMachine(replace(journal.recovery, fencing_token=9), policy=ALL)
        drive(machine, machine.resume(over.snapshot(), NOW), journal, over)
    assert journal.recovery.state is RecoveryState.SUCCEEDED, journal.recovery
    assert enabled(over) == (["a"] if kind is TOO_MANY else ["a", "b", "c"])
    assert (over.writable() == ["p"]) is (kind is READ_ONLY)
    assert all(step.state in (StepState.DONE, StepState.UNKNOWN) for step in journal.recovery.steps)
