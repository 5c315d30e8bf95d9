"""The consensus service of a node: the real Raft member, with its store and its connections in memory.

Crashes within a write, snapshots and changes of the membership are left to `tests/consensus/raft_simulation`.
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from google.rpc import status_pb2
from primacy.consensus.v1 import raft_pb2

from lab.nodes.registry_items import policy_item
from services.consensus.app import MemberIdentity
from services.consensus.assemble import ConsensusPorts, assemble
from services.consensus.core.errors import OutcomeUnknown
from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.model import BootState, Configuration, LogMark
from services.consensus.core.raft.outputs import Outgoing
from services.consensus.core.raft.status import Unreached
from services.consensus.core.state.commands import Origin, PutItem
from services.consensus.core.state.group import GroupTable, PeerInfo
from services.consensus.core.state.machine import Machine, Mark
from services.consensus.core.state.registry import FLEET as FLEET_KEY
from services.consensus.core.state.registry import POLICY, Registry
from services.consensus.member_loop import MemberLoop
from services.consensus.ports import Probed, Written
from services.consensus.server import DOMAIN, ERRORS
from services.consensus.settings import ConsensusSettings, nanoseconds
from services.consensus.store.loading import BOOTSTRAP
from services.consensus.store_health import StoreWatch
from services.consensus.store_writes import StoreWrite
from services.consensus.transport.forward import ForwardHandler, MethodTable
from services.shared.registry.items import FLEET
from services.shared.registry.policy import LossRule
from services.shared.runtime.clock import wall_clock_ms
from services.shared.runtime.errors import NoLeader
from services.shared.runtime.rpc.forwarding import Forwarded
from tests.consensus.raft_simulation.model_store import ModelStore
from tests.simulation.model.world import Link
from tests.simulation.processes import Process

_SYNC_S: Final = 0.001


def new_store(settings: ConsensusSettings, *, declines_default: bool) -> ModelStore:
    """Return the store of a member of a new group, which has activated its newest version.

    With `declines_default`, the fleet has the loss rule `availability-first` before any server is found.
    """
    mark = Mark(BOOTSTRAP.index, BOOTSTRAP.term, configuration=settings.configuration(), configuration_index=1)
    store = ModelStore(mark, BOOTSTRAP, BOOTSTRAP.term)
    store.rows.apply(GroupTable({}).raise_version(BOOTSTRAP.index, settings.max_group_version)[0])
    if declines_default:
        policy = policy_item(FLEET, loss_rule=LossRule.AVAILABILITY_FIRST)
        policy.ClearField("written")
        command = PutItem(Origin(owner="installer"), kind=POLICY, key=FLEET_KEY, data=policy.SerializeToString())
        store.rows.apply(Registry({}).write(BOOTSTRAP.index, 0, command)[0])
    return store


class Member:
    """One process of a member. It is the `Writer` and the `Transport` of its loop."""

    def __init__(
        self, process: Process, settings: ConsensusSettings, store: ModelStore, group: Mapping[int, Member]
    ) -> None:
        """Load the store; `group` has the newest process of each member by its ID."""
        self.process = process
        self._world, self._settings, self._store, self._group = process.world, settings, store, group
        store.reopen()
        stored, mark = store.load(), store.mark
        boot = BootState(
            stored.hard_state,
            stored.entries,
            mark.applied_index,
            stored.log_mark,
            mark.configuration,
            mark.configuration_index,
        )
        self.loop = MemberLoop(
            RaftCore(settings.core(), boot, process.random_bits(63), process.boottime_ns()),
            Machine(mark, stored.tables),
            tick_ns=nanoseconds(settings.heartbeat) // 2,
            watch=StoreWatch(nanoseconds(settings.store_slow), nanoseconds(settings.store_stall)),
            clock=process.boottime_ns,
            wall_clock=partial(process.evaluate, wall_clock_ms),
            halt=lambda _, problem: self._world.crashes.append(AssertionError(problem)),
            group_id=lambda: settings.group_id,
        )
        self._methods = MethodTable()
        self._forwarded = ForwardHandler(self._methods, self.loop.read_index, DOMAIN, ERRORS)

    async def run(self, on_applied: Callable[[Machine], None]) -> None:
        """Serve until cancelled; call a function whenever entries were applied."""
        settings, own = self._settings, self._settings.member
        ports = ConsensusPorts(
            loop=self.loop,
            identity=MemberIdentity(own.member_id, own.name),
            forward=self._forward,
            read_index=self._read_index,
            unreached=lambda: {other: Unreached() for other in self._group if self._peer(other) is None},
            peer_infos=lambda: {other: PeerInfo("model", settings.max_group_version) for other in self._group},
            open_channel=self.process.open_channel,
        )
        service = assemble(settings, ports)
        service.add_forwarded_servicers(self._methods.as_server)
        self.process.serve(own.api_endpoint, service.api)
        self.loop.start(self, self)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(service.run())
                while True:
                    await self.loop.applied.wait_beyond(self.loop.applied.count, 3600)
                    on_applied(self.loop.machine)
        finally:
            self.loop.stop()

    @property
    def _runs(self) -> bool:
        return self.process.is_alive and not self._world.loop.is_paused(self.process)

    def _peer(self, member_id: int) -> Member | None:
        """Return the process of a member if a message reaches it now."""
        peer = self._group.get(member_id)
        is_reached = peer and self._runs and peer._runs and self._world.is_open(self.process.host, peer.process.host)
        return peer if is_reached else None

    # `Writer`.

    def submit(self, write: StoreWrite) -> None:
        if self.process.is_alive:
            self._store.write(write)
            self._world.loop.call_later(_SYNC_S, self.loop.report, Written(write.number, 1))

    def probe(self) -> None:
        self._world.loop.call_later(_SYNC_S, self.loop.report, Probed(0))

    # `Transport`.

    def send(self, outgoing: Outgoing) -> None:
        if (peer := self._peer(outgoing.to)) is not None:
            delay_s = self._world.least_delay_s(self.process.host, peer.process.host)
            delay_s += self._world.added_delays_s.get(Link.RAFT, 0)
            self._world.loop.call_later(delay_s, peer.loop.receive, outgoing.message)

    async def send_snapshot(self, member_id: int, mark: LogMark, data: bytes) -> bool:
        raise AssertionError("no round is long enough to compact the log")

    def configure(self, configuration: Configuration) -> None:
        """Do nothing: the members do not change."""

    # Calls that a follower forwards.

    async def _forward(self, method: str, request: bytes, timeout_s: float) -> bytes:
        return (await self._ask(raft_pb2.ForwardRequest(method=method, request=request), timeout_s)).response

    async def _read_index(self, timeout_s: float) -> int:
        try:
            return (await self._ask(raft_pb2.ForwardRequest(), timeout_s)).read_index
        except OutcomeUnknown, Forwarded:
            raise NoLeader from None

    async def _ask(self, call: raft_pb2.ForwardRequest, timeout_s: float) -> raft_pb2.ForwardResponse:
        leader_id = self.loop.view.leadership.leader
        if (leader := self._peer(leader_id)) is None:
            raise NoLeader
        call.timeout.FromNanoseconds(round(timeout_s * 1e9))
        await asyncio.sleep(self._world.delay_s(self.process.host, leader.process.host))
        answering: asyncio.Task[Any] = leader.process.spawn(leader._forwarded.answer(call))
        await asyncio.wait([answering], timeout=timeout_s)
        if not answering.done() or answering.cancelled() or self._peer(leader_id) is not leader:
            raise OutcomeUnknown
        answer: raft_pb2.ForwardResponse = answering.result()
        if answer.error:
            raise Forwarded(status_pb2.Status.FromString(answer.error))
        return answer
