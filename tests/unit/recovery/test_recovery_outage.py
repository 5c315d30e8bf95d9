"""When the stated outage ends if commits on the new primary wait for a replica."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.procedures.outage import record_outage
from services.recovery.core.procedures.run import Run
from services.recovery.core.steps.operations import SetSemiSync
from services.recovery.core.steps.repoint import BacklogResult
from services.shared.topology.server import SemiSync
from tests.support.recovery.topologies import CLUSTER, NOW, P, cluster_of, primary, replica

SECOND = timedelta(seconds=1)


@pytest.mark.parametrize(("receiving", "outage"), [("", 2 * SECOND), ("b", 3 * SECOND), ("bc", None)])
def test_replica_that_is_still_receiving_ends_no_outage(receiving: str, outage: timedelta | None) -> None:
    a, b, c = (replica(name, semi_sync=SemiSync(replica_enabled=True)) for name in "abc")
    promote = Step(1, StepKind.PROMOTE, a.key, operations=(SetSemiSync(source=True),), state=StepState.DONE)
    publish = Step(2, StepKind.PUBLISH, a.key, state=StepState.DONE, start_time=NOW, elapsed=SECOND)
    repoints = [
        replace(publish, number=3, kind=StepKind.REPOINT, instance=b.key, elapsed=2 * SECOND),
        replace(publish, number=4, kind=StepKind.REPOINT, instance=c.key, elapsed=3 * SECOND),
    ]
    steps, cluster = (promote, publish, *repoints), cluster_of(primary(), a, b, c)
    recovery = Recovery("r", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, successor=a.key, failure_time=NOW, steps=steps)
    run = Run(recovery, cluster, SECOND)
    run.snapshot = cluster.snapshot
    for step, name in zip(repoints, "bc", strict=True):
        if name in receiving:
            run.learn(step, BacklogResult(step.number, StepState.DONE))

    record_outage(run, held_up=timedelta())

    assert (run.recovery.outage, run.recovery.outage_open) == (outage, outage is None)
