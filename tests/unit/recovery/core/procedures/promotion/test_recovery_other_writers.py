"""Before a promotion, a writable replica is made read-only by the mildest step that works."""

from copy import replace

import pytest

from services.recovery.core.model.operations import KillSessions, RefuseAllWrites, SetSemiSync
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, Step, StepKind
from services.recovery.core.procedures.promotion.preparation import stop_other_writers
from services.recovery.core.procedures.run import Run
from services.shared.topology.server import SemiSync
from tests.support.recovery.topologies import CLUSTER, P, cluster_of, mariadb_primary, mariadb_replica

WAITS = SemiSync(source_enabled=True, source_status=True, clients=0)


def steps_for(semi_sync: SemiSync, *, obeys: bool = False) -> list[Step]:
    """Return the steps on a writable replica; unless it `obeys`, none of them has an effect."""
    writable = mariadb_replica("a", read_only=False, super_read_only=None, semi_sync=semi_sync)
    cluster = cluster_of(mariadb_primary(), writable)
    run = Run(Recovery("r", RecoveryKind.DEAD_PRIMARY, CLUSTER, P), cluster)
    run.snapshot, steps = cluster.snapshot, []
    for together in stop_other_writers(run):
        steps += [step for step in together.steps if isinstance(step, Step)]
        run.observe(replace(writable, read_only=obeys))
    return steps


def test_wait_of_a_writable_replica_is_ended_after_its_clients_are_locked_out() -> None:
    mild, fence = steps_for(WAITS)
    assert (mild.kind, fence.kind) == (StepKind.MAKE_READ_ONLY, StepKind.FENCE)
    assert fence.operations[:3] == (RefuseAllWrites(), KillSessions(), SetSemiSync(source=False))


@pytest.mark.parametrize(
    ("semi_sync", "obeys"),
    [
        pytest.param(WAITS, True, id="read_only was enough"),
        pytest.param(SemiSync(), False, id="no semi-sync"),
        pytest.param(replace(WAITS, source_status=False), False, id="fallen back"),
        pytest.param(replace(WAITS, clients=1), False, id="has a replica"),
    ],
)
def test_replica_is_not_fenced_otherwise(semi_sync: SemiSync, obeys: bool) -> None:
    assert [step.kind for step in steps_for(semi_sync, obeys=obeys)] == [StepKind.MAKE_READ_ONLY]
