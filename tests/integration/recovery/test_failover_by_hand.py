"""A failover that a person wants of a primary that was dead before anything watched it; consensus is a fake."""

from copy import replace

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from services.recovery.core.model.hooks import HookPoint
from services.recovery.core.model.recovery import JournalRecord, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading
from services.shared.topology.snapshot import Cluster
from tests.support.recovery.lab_node import LabNode
from tests.support.recovery.lab_world import LabWorld, is_writable, key_of
from tests.support.recovery.side_effect_handlers import FakeCompanion, hook, side_effect_handlers
from tests.support.recovery.topologies import CLUSTER


def never_seen(node_state: LabWorld, dead: LabInstance) -> None:
    """Let discovery know a server only as the source of its replicas."""
    unread = Instance(key_of(dead), cluster_id=CLUSTER, reading=Reading(error="Connection refused"))
    clusters = {CLUSTER: Cluster(CLUSTER, "shop")}
    instances = {**node_state.snapshot.instances, unread.key: unread}
    node_state.snapshot = replace(node_state.snapshot, clusters=clusters, instances=instances)


@pytest.mark.mysql
async def test_dead_server_that_is_named_is_replaced_whatever_hooks_say_and_fenced_when_it_returns() -> None:
    companion = FakeCompanion()
    companion.failing["pre_failover/broken"] = 99
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r s")
        p, r, s = fleet
        await fleet.caught_up()
        node_state = await LabWorld.of(fleet)
        node = LabNode(
            node_state, side_effect_handlers=side_effect_handlers(companion, hook(HookPoint.PRE_FAILOVER, "broken"))
        )
        p.kill()
        never_seen(node_state, p)

        async def fail_over(number: int, options: RecoveryOptions) -> JournalRecord:
            await node.app.requests.promotions.start_on(p.endpoint, RecoveryKind.FORCED_FAILOVER, options, "", "ada")
            return await node.closed(number)

        try:
            async with node.acting():
                stopped = (await fail_over(1, RecoveryOptions())).recovery
                assert stopped.state is RecoveryState.FAILED
                assert "`--skip-hooks` skips the hooks" in stopped.error

                promoted = (await fail_over(2, RecoveryOptions(skip_hooks=True))).recovery
                assert promoted.state is RecoveryState.SUCCEEDED, promoted.error
                assert companion.subjects == ["pre_failover/broken"]
                assert [await is_writable(each) for each in (r, s)].count(True) == 1

                await p.start()
                # If it is first read after its lock-out, the fence is the first step of a rejoin.
                returned = (await node.closed(3)).recovery
                assert returned.kind in (RecoveryKind.FENCE, RecoveryKind.REJOIN)
                assert (returned.steps[0].kind, returned.steps[0].state) == (StepKind.FENCE, StepState.DONE)

                async def fenced() -> bool:
                    return not await is_writable(p)

                await eventually(fenced, within=10)
        finally:
            node_state.executor.stop()
