import asyncio
from datetime import timedelta

import pytest
from primacy.recovery.v1.recovery_pb2 import TopologyChange

from lab.eventually import eventually
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.recovery.messages.convert import change_to_proto
from services.shared.topology.channel import ThreadState
from services.shared.topology.findings import FindingKind
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, quiet, running
from tests.support.recovery.topologies import CLUSTER, READ, P, key, primary, record_of, replica


async def test_change_by_hand_turns_back_when_the_primary_dies() -> None:
    """A failover of the cluster waits for the step that runs, and for nothing more."""
    first = replica("a", 110, io_state=ThreadState.ON, heartbeat_period=timedelta(seconds=1))
    fleet = FakeFleet(primary(), first, replica("b", 90))
    node = Node(fleet)
    node.executor.hold_before = StepKind.CHANGE
    async with running(node):
        request = ChangeRequest(ChangeKind.STOP_REPLICATION, key("a"), nicely=True, owner="ada")
        asked = asyncio.create_task(node.app.requests.changes.change(request))
        await eventually(lambda: node.executor.held_until_ns, within=5)
        node.echo()
        fleet.dead.add(P)
        node.find()
        await quiet(node)
        node.executor.go_on.set()
        change = await asked
        assert change.error == "cancelled by the recovery of p:3306"
        assert change_to_proto(change).state == TopologyChange.STATE_UNDONE
        assert [step.kind for step in change.steps] == [StepKind.CHANGE, StepKind.UNDO]

        def promoted() -> bool:
            node.echo()
            records = [each.recovery for each in node.consensus.records.values() if not each.open]
            return any(
                each.kind is RecoveryKind.DEAD_PRIMARY and each.state is RecoveryState.SUCCEEDED for each in records
            )

        await eventually(promoted, within=5)


@pytest.mark.parametrize("downtimed", [False, True])
async def test_rejoin_turns_back_when_the_primary_dies_and_would_be_replaced(downtimed: bool) -> None:
    """Copying the data of a former primary may take hours, in which the cluster would have no primary."""
    a = replica("a", 100, read_only=False, channels=())
    followers = [replica(name, 100, source=key("a"), io_state=ThreadState.ON) for name in "bc"]
    former = primary(reading=READ, read_only=True, super_read_only=True)
    fleet = FakeFleet(former, a, *followers)
    node = Node(fleet)
    node.executor.hold_before = StepKind.FENCE
    async with running(node):
        node.publish(record_of(a, *followers, deposed=former))
        await eventually(lambda: node.executor.holding, within=5)
        node.echo()
        fleet.dead.add(a.key)
        node.find(Finding(CLUSTER, "shop", a.key, FindingKind.DEAD_PRIMARY, actionable=True, downtimed=downtimed))
        await quiet(node)
        node.executor.hold_before = None
        node.executor.go_on.set()
        rejoin = await node.closed()
        assert rejoin.kind is RecoveryKind.REJOIN
        if downtimed:
            assert rejoin.state is not RecoveryState.CANCELLED, "nobody would be promoted anyway"
            return
        assert rejoin.state is RecoveryState.CANCELLED, rejoin
        assert rejoin.error.startswith("cancelled by the recovery of a:3306")
        node.echo()
        await eventually(lambda: fleet.writable() in (["b"], ["c"]), within=5)


async def test_change_waits_for_an_automatic_rejoin_and_is_planned_afterwards() -> None:
    a = replica("a", 100, read_only=False, channels=())
    b = replica("b", 100, source=a.key, io_state=ThreadState.ON)
    former = primary(reading=READ, read_only=True, super_read_only=True)
    node = Node(FakeFleet(former, a, b))
    node.executor.hold_before = StepKind.FENCE
    async with running(node):
        node.publish(record_of(a, b, deposed=former))
        await eventually(lambda: node.executor.holding, within=5)
        node.echo()
        asked = asyncio.create_task(node.app.requests.changes.change(ChangeRequest(ChangeKind.STOP_REPLICATION, P)))
        await asyncio.sleep(0)  # The server has no channel yet, and its rejoin is open.
        node.executor.hold_before = None
        node.executor.go_on.set()
        assert (await asked).state is RecoveryState.SUCCEEDED
        kinds = [record.recovery.kind for record in node.consensus.records.values()]
        assert kinds == [RecoveryKind.REJOIN, RecoveryKind.TOPOLOGY_CHANGE]
