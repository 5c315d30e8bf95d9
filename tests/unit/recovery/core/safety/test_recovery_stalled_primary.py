from copy import replace

import pytest

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.fence import FenceResult
from services.recovery.core.procedures.engine.dry_run import plan
from services.recovery.core.safety.single_writer import Waiver, find_possible_writers
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.server import CommitWait, WaitCause
from tests.support.recovery.topologies import NOW, P, cluster_of, key, primary, replica, snapshot

STALLED = replace(
    primary(), reading=replica("a").reading, read_only=False, commit_wait=CommitWait(NOW, WaitCause.STORAGE)
)


@pytest.mark.parametrize("tx_read_only", [False, True])
@pytest.mark.parametrize(
    ("locked_out", "fence_required", "waiver"),
    [(True, False, Waiver.STALLED_PRIMARY), (False, False, None), (True, True, None)],
)
def test_waiver_needs_a_complete_lock_out(
    tx_read_only: bool, locked_out: bool, fence_required: bool, waiver: Waiver | None
) -> None:
    topology = snapshot(replace(STALLED, tx_read_only=tx_read_only), replica("a"))
    fence = FenceResult(1, StepState.FAILED, locked_out=locked_out)
    situation = Situation(Cluster(snapshot=topology, policy=Policy(fence_required=fence_required)), P, NOW, fence=fence)
    assert [writer.waiver for writer in find_possible_writers(situation, key("a"))] == [waiver]


def test_lock_out_proves_nothing_about_the_loss() -> None:
    situation = Situation(cluster_of(STALLED, replica("a")), P, NOW)
    assert plan(situation).successor == key("a")
    assert plan(situation.with_policy(Policy(loss_rule=LossRule.LOSSLESS))).successor is None
