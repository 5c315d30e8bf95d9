"""Once the replicas follow a successor: it waits for acknowledgements as before, and lost replicas are seen to."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.operations import SetSemiSync, dialect_of
from services.recovery.core.model.recovery import Recovery, SemiSyncSource
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.instance import Instance
from services.shared.topology.server import SemiSync
from tests.support.recovery.driven import Crash, Journal, drive, resumed
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    SEMI_SYNC,
    P,
    cluster_of,
    key,
    mariadb_replica,
    primary,
    replica,
)

ACKER = SemiSync(source_enabled=False, replica_enabled=True)
NO_ACKER = SemiSync(source_enabled=False, replica_enabled=False)


def fleet(*replicas: Instance, **waits: Any) -> FakeFleet:
    made = FakeFleet(primary(semi_sync=replace(SEMI_SYNC, **waits)), *replicas)
    made.dead.add(P)
    return made


def run(
    over: FakeFleet, policy: Policy | None = None, journal: Journal | None = None, commands: int = 1000
) -> Recovery:
    machine = RecoveryMachine(
        Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, start_time=NOW, fencing_token=7),
        cluster=cluster_of(policy=policy or Policy()),
    )
    actions = machine.start(over.snapshot(), NOW)
    drive(machine, actions, journal or Journal(machine.recovery), over, commands)
    return machine.recovery


def test_successor_waits_for_acknowledgements_as_the_failed_primary_did() -> None:
    over = fleet(replica("a", 110, semi_sync=ACKER), replica("b", semi_sync=ACKER))
    finished = run(over)
    assert finished.semi_sync_source == SemiSyncSource(1, SEMI_SYNC.timeout)
    step = finished.last_step(StepKind.SEMI_SYNC)
    assert step is not None
    assert (step.instance, step.state) == (key("a"), StepState.DONE)
    assert step.statements == (
        "SET GLOBAL rpl_semi_sync_source_wait_for_replica_count = 1",
        "SET GLOBAL rpl_semi_sync_source_timeout = 10000",
        "SET GLOBAL rpl_semi_sync_source_enabled = ON",
    )
    assert over.servers[key("a")].semi_sync.source_enabled
    kinds = [each.kind for each in finished.steps]
    assert kinds.index(StepKind.REPOINT) < kinds.index(StepKind.SEMI_SYNC) < kinds.index(StepKind.VERIFY)


@pytest.mark.parametrize(
    ("replicas", "why"),
    [
        pytest.param(
            [replica("a", 110, semi_sync=ACKER), replica("b", semi_sync=NO_ACKER)],
            "acknowledging replicas: 0",
            id="few",
        ),
        pytest.param([replica("a", 110), replica("b", semi_sync=ACKER)], "not installed", id="no plugin"),
    ],
)
def test_successor_that_would_hang_stays_unprotected_and_the_record_says_why(
    replicas: list[Instance], why: str
) -> None:
    finished = run(fleet(*replicas))
    step = finished.last_step(StepKind.SEMI_SYNC)
    assert step is not None
    assert step.state is StepState.SKIPPED
    assert why in step.outcome
    assert finished.state is RecoveryState.SUCCEEDED


@pytest.mark.parametrize("old_one_waited", [True, False])
@pytest.mark.parametrize(("acker", "waits"), [(ACKER, True), (NO_ACKER, False)])
def test_successor_that_waits_by_its_own_configuration_does_so_only_with_enough_replicas(
    acker: SemiSync, waits: bool, old_one_waited: bool
) -> None:
    both = replace(ACKER, source_enabled=True)
    over = fleet(replica("a", 110, semi_sync=both), replica("b", semi_sync=acker), source_enabled=old_one_waited)
    finished = run(over)
    assert finished.state is RecoveryState.SUCCEEDED
    assert over.servers[key("a")].semi_sync.source_enabled is waits


def test_nothing_is_said_of_it_where_the_failed_primary_did_not_wait() -> None:
    finished = run(fleet(replica("a", semi_sync=ACKER), replica("b", semi_sync=ACKER), source_enabled=False))
    assert finished.last_step(StepKind.SEMI_SYNC) is None


def test_where_nothing_may_be_lost_it_waits_before_it_takes_writes() -> None:
    over = fleet(replica("a", 110, semi_sync=ACKER), replica("b", semi_sync=ACKER))
    finished = run(over, Policy(loss_rule=LossRule.LOSSLESS))
    promote = finished.last_step(StepKind.PROMOTE)
    assert promote is not None
    assert promote.statements[0] == "SET GLOBAL rpl_semi_sync_source_wait_for_replica_count = 1"
    assert "SET GLOBAL read_only = OFF" in promote.statements[3:]


def test_mariadb_always_waits_for_one() -> None:
    sent = SetSemiSync(source=True, replica_count=1, timeout=timedelta(seconds=2)).sql(dialect_of(mariadb_replica("a")))
    assert sent == ("SET GLOBAL rpl_semi_sync_master_timeout = 2000", "SET GLOBAL rpl_semi_sync_master_enabled = ON")


def test_lost_replicas_are_put_in_downtime_and_those_that_answer_are_detached() -> None:
    over = fleet(replica("a", 110), replica("b"), replica("c"))
    over.refuse_repoint.add(key("b"))
    over.dead.add(key("c"))
    finished = run(over)
    assert finished.lost_replicas == (key("b"), key("c"))
    detached = [step.instance for step in finished.steps if step.kind is StepKind.DETACH]
    assert detached == [key("b")], "the other one does not respond"
    assert over.servers[key("b")].sources == ()


def test_policy_leaves_lost_replicas_attached() -> None:
    over = fleet(replica("a", 110), replica("b"))
    over.refuse_repoint.add(key("b"))
    finished = run(over, Policy(detach_lost_replicas=False))
    assert finished.last_step(StepKind.DETACH) is None
    assert over.servers[key("b")].sources == (P,)


@pytest.mark.parametrize("commands", range(6, 13))
def test_next_leader_settles_what_is_left(commands: int) -> None:
    over = fleet(replica("a", 110, semi_sync=ACKER), replica("b", semi_sync=ACKER), replica("c"))
    over.refuse_repoint.add(key("c"))
    journal = Journal(Recovery("r-1", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, start_time=NOW, fencing_token=7))
    try:
        run(over, journal=journal, commands=commands)
    except Crash:
        machine = RecoveryMachine(replace(journal.recovery, fencing_token=9))
        drive(machine, resumed(machine, over.snapshot()), journal, over)
    assert journal.recovery.state is RecoveryState.SUCCEEDED_WITH_LOSSES
    assert over.servers[key("a")].semi_sync.source_enabled
    assert over.servers[key("c")].sources == ()
