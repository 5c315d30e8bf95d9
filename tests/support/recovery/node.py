"""One node of recovery with everything around it faked."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import replace
from datetime import timedelta
from typing import Any, Final

from google.protobuf.message import Message

from lab.eventually import eventually
from lab.nodes.registry_items import registry_after, setting_item
from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.state import NodeState
from services.recovery.core.model.finding import ConsensusLeader, Finding
from services.recovery.core.model.hooks import HookCall, HookOutcome
from services.recovery.core.model.recovery import InterruptedStep, JournalRecord, Recovery
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.ports import SideEffectHandlers
from services.shared.registry.items import Registry
from services.shared.registry.policy import DEFAULT_POLICY, Mode, Policy
from services.shared.runtime.clock import utc_now
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.support.recovery.executor import FakeExecutor
from tests.support.recovery.fakes import FakeConsensus, FakeLease, recovery_node
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.machine_journal import MachineJournal
from tests.support.recovery.registry import as_asynchronous
from tests.support.recovery.side_effect_handlers import NO_SIDE_EFFECT_HANDLERS
from tests.support.recovery.topologies import CLUSTER, P, primary, replica

FINDING: Final = Finding(CLUSTER, "shop", P, FindingKind.DEAD_PRIMARY, actionable=True)


class FakeFencers:
    """Whom a node may ask to fence a server.

    Attributes:
        able: Names of those that succeed.
        asked: Names of those that were asked, in order.
    """

    def __init__(self) -> None:
        self.able: set[str] = set()
        self.asked: list[str] = []

    async def call(self, call: HookCall) -> HookOutcome:
        """Fence, or not."""
        self.asked.append(call.hook.name)
        able = call.hook.name in self.able
        return HookOutcome(able, "exit code 0" if able else "exit code 1")


class Node:
    """A node whose neighbours are fakes; the journal's stream is what `echo` copies."""

    def __init__(
        self,
        fleet: FakeFleet,
        policy: Mode = Mode.ACT,
        consensus: FakeConsensus | None = None,
        token: int = 7,
        *,
        machine: MachineJournal | None = None,
        planning: Policy = DEFAULT_POLICY,
        side_effect_handlers: SideEffectHandlers = NO_SIDE_EFFECT_HANDLERS,
    ) -> None:
        """Put the node together; with a `machine` its consensus is that one, and `consensus` is not used."""
        self.fleet = fleet
        self.consensus = consensus or FakeConsensus()
        self._machine = machine
        self._planning = planning
        self.executor = FakeExecutor(fleet)
        self.fencers = FakeFencers()
        self.lease = FakeLease(token)
        self.node_state = NodeState()
        self.stops: list[InterruptedStep] = []
        self.answers_refresh = False
        if side_effect_handlers.call is NO_SIDE_EFFECT_HANDLERS.call:
            side_effect_handlers = replace(side_effect_handlers, call=self.fencers.call)
        self.app = RecoveryApp(
            recovery_node(
                self.node_state,
                self.lease,
                machine or self.consensus,
                self.executor,
                mode=policy,
                apply_timeout=timedelta(seconds=1),
                audit=self.stops.append,
                planning=planning,
                side_effects=side_effect_handlers,
                refresh=self._refresh,
            )
        )
        self.node_state.leadership = ConsensusLeader("node1", "n1:14053", local=True)
        self.node_state.replace_topology(fleet.snapshot())
        self.node_state.change_findings((), (), first=True)
        self.node_state.change_records((), first=True)
        self.node_state.change_primaries((), first=True)
        # Assigned first, because a change of a policy would outdate the findings that tests have made in advance.
        self.node_state.registry = as_asynchronous(Registry(), planning)
        self.node_state.change_registry(self.node_state.registry, complete=True)

    async def _refresh(self, endpoint: InstanceKey) -> Instance | None:
        if not self.answers_refresh:
            return None
        self.probe()
        self.app.consider()
        return self.node_state.snapshot.at(endpoint)

    def find(self, finding: Finding = FINDING) -> None:
        """Let analysis report a finding, after a probe of its server."""
        if (server := self.node_state.snapshot.instances.get(finding.instance)) is not None:
            probed = replace(server, reading=replace(server.reading, last_attempted_check_time=utc_now()))
            self.node_state.change_topology(1, [probed], (), (), ())
        self.node_state.change_findings((finding,), (), first=False)
        self.app.consider()

    def publish(self, record: ClusterRecord) -> None:
        """Let consensus have the record of a cluster."""
        self.consensus.primaries[record.cluster_id] = record
        self.node_state.change_primaries([record], first=False)
        self.app.consider()

    def probe(self) -> None:
        """Let discovery read every server now."""
        now = utc_now()
        servers = [
            replace(server, reading=replace(server.reading, last_checked_time=now, last_seen_time=now))
            if server.reading.last_check_valid
            else replace(server, reading=replace(server.reading, last_checked_time=now))
            for server in self.fleet.servers.values()
        ]
        self.node_state.change_topology(1, servers, (), (), ())
        self.app.consider()

    def apply_registry(self, *items: Message) -> None:
        """Let the registry say something."""
        registry = registry_after(self.node_state.registry, *items, revision=self.node_state.registry.policy_revision)
        self.node_state.change_registry(as_asynchronous(registry, self._planning), complete=True)
        self.app.consider()

    def report_for_operator(self) -> None:
        """Report the dead primary with automatic recoveries off, so that no failover races with a request."""
        self.apply_registry(setting_item("recoveries", "off"))
        self.node_state.change_findings((FINDING,), (), first=False)

    def echo(self) -> None:
        """Let the streams of the journal and of the records of clusters deliver everything."""
        self.node_state.change_primaries(self.consensus.primaries.values(), first=False)
        self.node_state.change_records(self._records().values(), first=True)
        self.app.consider()

    def _records(self) -> dict[str, JournalRecord]:
        return self.consensus.records if self._machine is None else self._machine.kept

    async def closed(self) -> Recovery:
        """Wait until a recovery is closed, and return the newest."""

        async def is_closed() -> Recovery | None:
            found = [each.recovery for each in self._records().values() if not each.open]
            return found[-1] if found else None

        found = await eventually(is_closed, within=5)
        assert found is not None
        return found


@asynccontextmanager
async def running(node: Node) -> AsyncIterator[Node]:
    """Let a node act as long as the block lasts."""
    task = asyncio.create_task(node.app.run())
    await asyncio.sleep(0)
    try:
        yield node
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def dead_primary() -> FakeFleet:
    """Return a fleet whose primary died; `a` received most."""
    fleet = FakeFleet(primary(), replica("a", 110), replica("b", 90))
    fleet.dead.add(P)
    return fleet


async def quiet(node: Node) -> None:
    """Let the node look at everything, several times over."""
    for turn in range(100):
        node.app.consider()
        # On a busy machine a survey is slow, and the next one is postponed beyond all of these turns.
        await asyncio.sleep(node.app._pace.rest_s if turn == 50 else 0)


def node_with(*servers: Instance, record: ClusterRecord | None, mode: Mode = Mode.ACT, **policy: Any) -> Node:
    node = Node(FakeFleet(*servers), mode, planning=Policy(**policy))
    if record is not None:
        node.publish(record)
    return node
