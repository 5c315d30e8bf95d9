"""Carries out an operator's order to force writes, on a node without a leader; see `repair/forced_writes.py`.

This is the only change of a server without the leader lease. The order is on disk before the first statement, and
applies until a leader has recorded it: also after a restart of this node, or of the primary.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from copy import replace
from pathlib import Path
from typing import Final, NoReturn, override

import msgspec

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.cluster.starts import find_start, forgets_read_only
from services.recovery.core.model.errors import DeclarationRefused, LeaseLost
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.agents import AgentFailed, AgentRefused
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind, Step
from services.recovery.core.model.steps.catalogue import as_command
from services.recovery.core.procedures.engine.lease import LeaseGuard, LeaseState
from services.recovery.core.procedures.repair.forced_writes import ForcedWrites, plan_forced_writes, why_not_forced
from services.shared.registry.items import moment
from services.shared.runtime.clock import boottime_ns, until_tick_s, utc_now
from services.shared.runtime.private_files import replace_file
from services.shared.runtime.system import in_thread, new_uuid
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import ProcessMatch, match_process

log = logging.getLogger(__name__)

FORCED_WRITES_FILE: Final = "forced-writes.json"
_TICK_S: Final = 1.0
_NEVER_NS: Final = 2**63

type KeepRoutes = Callable[[Mapping[str, int]], Awaitable[Collection[str] | None]]
type ReleaseHold = Callable[[InstanceKey], Awaitable[None]]


class _OperatorsWord(LeaseGuard):
    """Stands in for the lease: it allows statements until this node knows a leader."""

    def __init__(self, token: int, has_leader: Callable[[], bool]) -> None:
        lease = LeaseState(token, 0, _NEVER_NS, "")
        super().__init__(lambda: None if has_leader() else lease, lease, "", boottime_ns)

    @override
    def is_confirmed(self) -> bool:
        """Allow the end of sessions with any token: those of a host that has lost power stay open for hours."""
        return True


class Forcing:
    """The orders of this node. `file` keeps them across a restart; None = only memory does."""

    def __init__(self, app: RecoveryApp, keep_routes: KeepRoutes, release_hold: ReleaseHold, file: Path | None) -> None:
        self._app, self._node, self._state = app, app.node, app.node.state
        self._keep_routes = keep_routes
        self._release_hold = release_hold
        self._file = file
        self._lock = asyncio.Lock()
        if file is not None and file.exists():
            self._node.leaderless.orders[self._node.name] = msgspec.json.decode(
                file.read_bytes(), type=list[ForcedWrites]
            )

    @property
    def _orders(self) -> Sequence[ForcedWrites]:
        return self._node.leaderless.orders.get(self._node.name, ())

    def _has_leader(self) -> bool:
        return bool(self._state.leadership.leader)

    async def force(self, record: ClusterRecord, owner: str, reason: str, *, dry_run: bool) -> list[Step]:
        """Let the primary of a cluster write; return the steps that this needed, or raise `DeclarationRefused`."""
        async with self._lock:
            situation = await self._node.read_again(self._node.primary_situation(record), with_subject=True)
            if self._has_leader():
                leader = self._state.leadership.leader
                raise DeclarationRefused(f"the nodes have a leader, {leader}, which keeps the primary writable itself")
            if refusal := why_not_forced(situation, self._state.journal.open_recovery(record.cluster_id)):
                raise DeclarationRefused(f"{refusal}; start a majority of the primacy nodes instead")
            steps = plan_forced_writes(situation)
            if dry_run:
                return steps
            if refusal := await self._lift_self_fence(situation.failed):
                raise DeclarationRefused(refusal)
            order = next((order for order in self._orders if self._applies_to(order, record)), None)
            if order is None:
                ids = str(new_uuid()), record.cluster_id, record.epoch, record.server_uuid
                order = ForcedWrites(*ids, owner, reason, moment(utc_now()))
                await self._store([*self._orders, order])
                log.warning("recovery.writes_forced", extra={"cluster": record.cluster_id, "owner": owner})
            if error := await self._carry_out(order, situation, steps):
                raise DeclarationRefused(f"{error}; this node keeps trying until the nodes have a leader")
            await self._exchange_routes()
            return steps

    async def _lift_self_fence(self, primary: InstanceKey) -> str:
        """Let the agent of the primary pass its replies; return why it refuses, such as a successor that it knows."""
        report = self._node.agents.reports().get(primary)
        if report is None or not (report.self_fence_armed or report.holds_replies):
            return ""
        try:
            await self._release_hold(primary)
        except AgentRefused as refused:
            return f"the agent of {primary} keeps it fenced: {refused}"
        except AgentFailed:  # The hold of an agent that has died expires by itself.
            return ""
        return ""

    def _applies_to(self, order: ForcedWrites, record: ClusterRecord) -> bool:
        is_current = (order.cluster_id, order.epoch) == (record.cluster_id, record.epoch)
        return is_current and order.order_id not in self._state.journal.records

    async def _store(self, orders: Sequence[ForcedWrites]) -> None:
        if self._file is not None:
            try:
                await in_thread(replace_file, self._file, msgspec.json.encode(orders))
            except OSError as error:
                raise DeclarationRefused(f"{self._node.name} cannot write {self._file}: {error.strerror}") from None
        self._node.leaderless.orders[self._node.name] = orders

    async def _update(self, order: ForcedWrites) -> ForcedWrites:
        await self._store([order if other.order_id == order.order_id else other for other in self._orders])
        return order

    async def _carry_out(self, order: ForcedWrites, situation: Situation, steps: Sequence[Step]) -> str:
        """Run steps on the primary; return why one has failed, or "" if none has."""
        if not steps:
            return ""
        primary, executor = situation.primary, self._node.executor
        # The next leader has a higher token, and so ends this session.
        token = max((record.recovery.fencing_token for record in self._state.journal.records.values()), default=1)
        guard = _OperatorsWord(token, self._has_leader)
        recovery = Recovery(order.order_id, RecoveryKind.DEGRADE, order.cluster_id, primary.key, started_by=order.owner)
        if primary.read_only and forgets_read_only(primary):  # Making it writable hides how it has started.
            start = find_start(await executor.read(primary, settings=True))
            if start is not None and start.is_read_only:
                order = await self._update(replace(order, read_only_start=start.process))
        try:
            for step in steps:
                command = replace(as_command(step), started_in=recovery, instance=primary)
                if not (result := await executor.execute(command, guard)).done:
                    return f"{primary.key} could not be changed ({step.purpose}): {result.error}"
        except LeaseLost:
            return "a leader has just returned"
        finally:
            executor.release([primary.key])
        await self._update(replace(order, process=primary.process))
        await self._node.refresh(primary.key)
        return ""

    async def run(self) -> NoReturn:
        """Keep the orders in force while there is no leader, and afterwards have them recorded; until cancelled."""
        leaderless = self._node.leaderless
        while True:
            await asyncio.sleep(until_tick_s(_TICK_S))
            async with self._lock:
                if self._has_leader():
                    leaderless.withdrawn = ()
                    await self._hand_over()
                elif self._state.ready:
                    await self._renew()
                    await self._exchange_routes()

    async def _hand_over(self) -> None:
        unrecorded = list(self._node.leaderless.list_unrecorded(self._state.journal.records))
        for order in unrecorded if self._node.may_act else ():
            self._app.decide_soon(order.cluster_id)
        kept = [order for order in self._orders if order in unrecorded]
        if self._state.ready:
            kept = [order for order in kept if order.cluster_id in self._state.primaries]
        if len(kept) < len(self._orders):
            await self._store(kept)

    async def _renew(self) -> None:
        """Change each mysqld process at most once. If its change is undone, an operator or a leader is at work."""
        for order in self._orders:
            record = self._state.primaries.get(order.cluster_id)
            if record is None or not self._applies_to(order, record):
                continue
            situation = self._node.primary_situation(record)
            if why_not_forced(situation, self._state.journal.open_recovery(order.cluster_id)):
                continue
            is_changed = match_process(situation.primary, order.process) is ProcessMatch.SAME
            steps = [] if is_changed else plan_forced_writes(situation)
            if error := await self._lift_self_fence(situation.failed) or await self._carry_out(order, situation, steps):
                log.warning("recovery.writes_not_forced", extra={"cluster": order.cluster_id, "problem": error})

    async def _exchange_routes(self) -> None:
        leaderless = self._node.leaderless
        epochs = {order.cluster_id: order.epoch for order in leaderless.list_unrecorded(self._state.journal.records)}
        leaderless.withdrawn = await self._keep_routes(epochs) or ()
