"""A leading node that changes real servers on request; consensus and discovery are fakes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import replace
from typing import Any

from lab import Fleet, LabInstance
from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.state import NodeState
from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRequest
from services.recovery.core.model.finding import ConsensusLeader
from services.recovery.core.model.recovery import Recovery
from services.recovery.execute.accounts import Credentials
from services.shared.registry.items import Registry
from services.shared.topology.identity import mariadb_server_uuid
from tests.support.recovery.fakes import FakeConsensus, FakeLease, recovery_node
from tests.support.recovery.lab_world import PATIENT, executor_for, key_of, snapshot_of
from tests.support.recovery.registry import as_asynchronous
from tests.support.recovery.topologies import CLUSTER, record_of


class ChangeWorld:
    """Make it with `of`, and run it."""

    def __init__(self, fleet: Fleet) -> None:
        """Put the node together; it knows nothing yet."""
        self.fleet = fleet
        self.node_state = NodeState()
        self.consensus = FakeConsensus()
        self.lease = FakeLease(7)
        self.executor = executor_for(fleet, PATIENT, Credentials())
        node = recovery_node(self.node_state, self.lease, self.consensus, self.executor)
        self.app = RecoveryApp(node)
        self.node_state.leadership = ConsensusLeader("node1", "n1:14053", local=True)
        self.node_state.change_findings((), (), first=True)
        self.node_state.change_records((), first=True)
        self.node_state.change_registry(as_asynchronous(Registry()), complete=True)

    async def look(self) -> None:
        """Let discovery tell how the topology is now."""
        snapshot = await snapshot_of(self.executor, tuple(self.fleet))
        snapshot = snapshot.with_instances(
            replace(server, server_uuid=server.server_uuid or mariadb_server_uuid(server.key, 0))
            for server in snapshot.instances.values()
        )
        self.node_state.replace_topology(snapshot)
        if CLUSTER not in self.consensus.primaries:
            replicas = dict(snapshot.instances)
            primary = replicas.pop(key_of(self.fleet.primary))
            self.consensus.primaries[CLUSTER] = record_of(primary, *replicas.values())
        self.node_state.change_primaries(self.consensus.primaries.values(), first=True)

    def request(self, kind: ChangeKind, instance: LabInstance, target: LabInstance | None = None, **facts: Any) -> Any:
        """Return a request by the servers it is about."""
        below = key_of(target) if target is not None else None
        return ChangeRequest(kind, key_of(instance), below, owner="ada", reason="a test", **facts)

    async def plan(self, *asked: Any, **facts: Any) -> ChangePlan:
        """Plan a change as the topology is now."""
        await self.look()
        return await self.app.requests.changes.plan_change(self.request(*asked, **facts))

    async def change(self, *asked: Any, **facts: Any) -> Recovery:
        """Carry a change out as the topology is now."""
        await self.look()
        return await self.app.requests.changes.change(self.request(*asked, **facts))


@asynccontextmanager
async def changing(fleet: Fleet) -> AsyncIterator[ChangeWorld]:
    """Let a node take requests as long as the block lasts."""
    node_state = ChangeWorld(fleet)
    await node_state.look()
    task = asyncio.create_task(node_state.app.run())
    await asyncio.sleep(0)
    try:
        yield node_state
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        node_state.executor.stop()
