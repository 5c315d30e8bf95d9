"""A node of recovery that acts on real servers of the lab; discovery, analysis and consensus are stand-ins."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import replace
from datetime import timedelta

from lab.eventually import eventually
from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.state import NodeState
from services.recovery.core.model.finding import ConsensusLeader, Finding
from services.recovery.core.model.recovery import JournalRecord
from services.recovery.ports import SideEffectHandlers
from services.shared.registry.items import Registry
from services.shared.registry.policy import DEFAULT_POLICY, Policy
from services.shared.runtime.clock import utc_now
from tests.support.recovery.fakes import FakeLease, recovery_node
from tests.support.recovery.lab_world import LabWorld
from tests.support.recovery.registry import as_asynchronous
from tests.support.recovery.side_effect_handlers import NO_SIDE_EFFECT_HANDLERS

_POLL_S = 0.2


class LabNode:
    """A node that leads, and reads the servers of a `LabWorld` again and again."""

    def __init__(
        self,
        lab: LabWorld,
        *,
        apply_timeout: timedelta = timedelta(seconds=10),
        planning: Policy = DEFAULT_POLICY,
        side_effect_handlers: SideEffectHandlers = NO_SIDE_EFFECT_HANDLERS,
    ) -> None:
        """Put the node together."""
        self.lab = lab
        self.node_state = NodeState()
        self.app = RecoveryApp(
            recovery_node(
                self.node_state,
                FakeLease(7),
                lab.consensus,
                lab.executor,
                apply_timeout=apply_timeout,
                audit=lab.stops.append,
                planning=planning,
                side_effects=side_effect_handlers,
            )
        )
        self.node_state.leadership = ConsensusLeader("node1", "n1:50053", local=True)
        self.node_state.change_findings((), (), first=True)
        self.node_state.change_records((), first=True)
        self.node_state.change_primaries((), first=True)
        self.node_state.change_registry(as_asynchronous(Registry(), planning), complete=True)

    @asynccontextmanager
    async def acting(self) -> AsyncIterator[None]:
        """Let the node act as long as the block lasts."""
        self.node_state.replace_topology(self.lab.snapshot)
        tasks = [asyncio.create_task(self.app.run()), asyncio.create_task(self._poll())]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _poll(self) -> None:
        while True:
            await self.lab.look()
            # Unlike discovery, the executor does not record when a probe has failed.
            failed = [
                replace(server, reading=replace(server.reading, last_attempted_check_time=utc_now()))
                for server in self.lab.snapshot.instances.values()
                if server.reading.has_failed
            ]
            self.node_state.replace_topology(self.lab.snapshot.with_instances(failed))
            self.node_state.change_primaries(self.lab.consensus.primaries.values(), first=False)
            self.app.consider()
            await asyncio.sleep(_POLL_S)

    def find(self, finding: Finding) -> None:
        """Let analysis report a finding."""
        self.node_state.change_findings((finding,), (), first=False)
        self.app.consider()

    async def closed(self, number: int, *, within: float = 30) -> JournalRecord:
        """Wait until so many recoveries have ended; return the last of them."""

        async def enough() -> JournalRecord | None:
            ended = [each for each in self.lab.consensus.records.values() if not each.open]
            return ended[number - 1] if len(ended) >= number else None

        found = await eventually(enough, within=within)
        assert found is not None
        return found
