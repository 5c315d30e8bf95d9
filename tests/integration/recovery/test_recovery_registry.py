"""A recovery beside a real member heeds what the group has agreed on, and its stops reach the record (F7, F8)."""

import asyncio
from collections.abc import AsyncIterator
from copy import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from google.protobuf.duration_pb2 import Duration
from primacy.consensus.v1 import registry_pb2

from lab.eventually import eventually
from lab.nodes.consensus_group import MemberProcess, consensus_group, new_id
from lab.nodes.registry_items import policy_item
from services.recovery.clients.consensus_client import ConsensusClient
from services.recovery.clients.feeds import Feeds
from services.recovery.clients.lease_holder import LeaseHolder
from services.recovery.controller.audit import StopNotes
from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.state import NodeState
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.recovery import InterruptedStep, RecoverySelection
from services.recovery.core.model.step import RecoveryState
from services.shared.registry.items import FLEET
from services.shared.registry.policy import LossRule
from services.shared.runtime.clock import boot_id, boottime_ns
from services.shared.runtime.errors import RecoveryUnknown
from tests.support.recovery.executor import FakeExecutor
from tests.support.recovery.fakes import recovery_node
from tests.support.recovery.node import FINDING, dead_primary
from tests.support.recovery.topologies import CLUSTER, P


class Beside:
    """A recovery with faked servers beside a real member that leads alone; discovery and analysis are silent."""

    def __init__(self, member: MemberProcess) -> None:
        self.registry: Any = member.registry
        self.client = ConsensusClient(member.channel)
        self.node_state = NodeState()
        self.stops = StopNotes(lambda stop: None, self.client.note_stop)
        fleet = dead_primary()
        self.holder = LeaseHolder(
            self.client, new_id(), boot_id(), boottime_ns, lambda: self.app.consider(), lambda: True
        )
        self.app = RecoveryApp(
            recovery_node(
                self.node_state,
                self.holder,
                self.client,
                FakeExecutor(fleet),
                apply_timeout=timedelta(seconds=1),
                audit=self.stops,
            )
        )
        self.feeds = Feeds(
            self.node_state,
            member.channel,
            member.channel,
            self.client,
            timedelta(seconds=5),
            self.app.consider,
            lambda leads: self.holder.note_leadership(leads=leads),
        )
        self.node_state.replace_topology(fleet.snapshot())
        self.node_state.change_findings((FINDING,), (), first=True)

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for part in (self.app.run(), self.holder.run(), self.stops.run(), self.feeds.run()):
                tasks.create_task(part)

    def probe(self) -> None:
        """Let discovery find once more that the primary does not respond."""
        failed = self.node_state.snapshot.instances[P]
        probed = replace(failed, reading=replace(failed.reading, last_checked_time=datetime.now(UTC)))
        self.node_state.change_topology(2, [probed], (), (), ())
        self.app.consider()

    async def switch(self, value: str) -> None:
        """Set whether anything is recovered automatically."""
        request = registry_pb2.SetSettingRequest(
            request_id=new_id(), owner="ada", reason="night shift", name="recoveries", value=value
        )
        await self.registry.SetSetting(request, timeout=5)


@pytest_asyncio.fixture
async def beside(tmp_path: Path) -> AsyncIterator[Beside]:
    async with consensus_group(tmp_path, 1) as group:
        member = group.members[0]
        member.start()
        await group.leader()
        beside = Beside(member)
        await beside.switch("off")
        policy = policy_item(FLEET, loss_rule=LossRule.AVAILABILITY_FIRST)  # The servers have no semi-sync.
        request = registry_pb2.SetPolicyRequest(request_id=new_id(), owner="ada", reason="setup", policy=policy)
        await member.registry.SetPolicy(request, timeout=5)
        task = asyncio.create_task(beside.run())
        yield beside
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_switch_is_a_blocker_and_lifting_it_lets_the_recovery_begin(beside: Beside) -> None:
    def blocked() -> list[BlockerKind]:
        return [each.blocker for each in beside.app.blocked("")]

    def closed_gates() -> list[str]:
        return [gate.name for each in beside.app.blocked("") for gate in each.gates if not gate.open]

    await eventually(lambda: blocked() == [BlockerKind.RECOVERIES_DISABLED], within=20)
    (told,) = beside.app.blocked("")
    assert "ada (night shift)" in told.reason
    assert beside.node_state.journal.records == {}
    await beside.switch("on")
    await eventually(lambda: beside.node_state.registry.recoveries_off is None, within=10)
    beside.probe()
    closed = await eventually(
        lambda: [each for each in beside.node_state.journal.records.values() if not each.open], within=20
    )
    assert closed[0].recovery.state is RecoveryState.SUCCEEDED
    assert closed[0].recovery.failed == P

    token = closed[0].fencing_token
    stop = InterruptedStep(
        closed[0].recovery.recovery_id, token, 2, "freeze", "a:3306", "STOP REPLICA", "lost", datetime.now(UTC)
    )
    beside.stops(stop)
    noted = await eventually(lambda: beside.node_state.journal.records[stop.recovery_id].recovery.stops, within=10)
    assert [(each.step, each.statement, each.outcome_known) for each in noted] == [(2, "STOP REPLICA", False)]

    # The promotion keeps the next one back until somebody has taken note of it.
    successor = closed[0].recovery.successor
    assert successor is not None
    beside.node_state.change_findings((replace(FINDING, instance=successor),), (), first=True)
    assert blocked() == [BlockerKind.ANTI_FLAPPING]
    assert "flapping" in closed_gates()
    await beside.switch("off")  # Or it would begin in the moment in which that is taken note of.
    await eventually(lambda: blocked() == [BlockerKind.RECOVERIES_DISABLED], within=10)
    decide = beside.app.operator_actions
    assert await decide.acknowledge("ada", "seen", RecoverySelection(cluster_id="shop")) == 1
    assert await decide.acknowledge("bob", "me too", RecoverySelection()) == 0
    kept = await eventually(lambda: beside.node_state.journal.records[stop.recovery_id].acknowledgement, within=10)
    assert kept is not None
    assert (kept.owner, kept.reason) == ("ada", "seen")
    assert closed_gates() == ["switch"]
    with pytest.raises(RecoveryUnknown):
        await decide.acknowledge("ada", "seen", RecoverySelection(recovery_id=new_id()))

    # A policy holds as soon as the registry's stream tells it.
    observe = registry_pb2.Policy(cluster_id=CLUSTER, mode=registry_pb2.Policy.MODE_OBSERVE)
    await beside.registry.SetPolicy(
        registry_pb2.SetPolicyRequest(
            request_id=new_id(), owner="ada", reason="careful", policy=observe, expire_after=Duration(seconds=3600)
        ),
        timeout=10,
    )
    await eventually(lambda: blocked() == [BlockerKind.POLICY], within=10)
    (told,) = beside.app.blocked("")
    assert told.until_time is not None
    assert told.by == "ada"
