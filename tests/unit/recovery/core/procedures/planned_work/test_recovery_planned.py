"""Recoveries that do one step after the other: read-only primaries."""

from copy import replace
from typing import Any

import pytest

from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepState
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.server import SemiSync
from tests.support.recovery.driven import Crash, Journal, drive, resumed
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import CLUSTER, NOW, READ, P, cluster_of, primary, replica

READ_ONLY = RecoveryKind.READ_ONLY_PRIMARY
ALL = Policy(recover_read_only_primary=True)


def acker(name: str, enabled: bool) -> Instance:
    return replica(name, io_state=ThreadState.ON, semi_sync=SemiSync(replica_enabled=enabled))


def waiting(count: int, clients: int, **facts: Any) -> Instance:
    semi_sync = SemiSync(source_enabled=True, source_status=True, wait_for_replica_count=count, clients=clients)
    return primary(reading=READ, semi_sync=semi_sync, **facts)


def run(
    kind: RecoveryKind,
    over: FakeFleet,
    policy: Policy = ALL,
    journal: Journal | None = None,
    commands: int = 1000,
) -> Recovery:
    machine = RecoveryMachine(
        Recovery("r-1", kind, CLUSTER, P, start_time=NOW, fencing_token=7), cluster=cluster_of(policy=policy)
    )
    journal = journal or Journal(machine.recovery)
    actions = machine.start(over.snapshot(), NOW)
    drive(machine, actions, journal, over, commands)
    return machine.recovery


def enabled(over: FakeFleet) -> list[str]:
    return sorted(each.key.host for each in over.servers.values() if each.semi_sync.replica_enabled)


def test_read_only_primary_is_made_writable_where_policy_allows_it() -> None:
    over = FakeFleet(primary(reading=READ, read_only=True), acker("a", True))
    assert run(READ_ONLY, over).state is RecoveryState.SUCCEEDED
    assert over.writable() == ["p"]


def test_what_no_policy_allows_changes_nothing_and_is_named() -> None:
    over = FakeFleet(waiting(1, 0, read_only=True), acker("a", False))
    finished = run(READ_ONLY, over, Policy())
    assert finished.state is RecoveryState.FAILED
    assert "is off" in finished.error or "are off" in finished.error
    assert over.statements == []


@pytest.mark.parametrize("commands", range(4))
def test_next_leader_finishes_what_the_dead_one_left(commands: int) -> None:
    over = FakeFleet(waiting(1, 3, read_only=True), acker("a", True), acker("b", True), acker("c", True))
    journal = Journal(Recovery("r-1", READ_ONLY, CLUSTER, P, start_time=NOW, fencing_token=7))
    try:
        run(READ_ONLY, over, journal=journal, commands=commands)
    except Crash:
        machine = RecoveryMachine(replace(journal.recovery, fencing_token=9), cluster=cluster_of(policy=ALL))
        drive(machine, resumed(machine, over.snapshot()), journal, over)
    assert journal.recovery.state is RecoveryState.SUCCEEDED, journal.recovery
    assert enabled(over) == ["a", "b", "c"]
    assert over.writable() == ["p"]
    assert all(step.state in (StepState.DONE, StepState.UNKNOWN) for step in journal.recovery.steps)
