"""Carries out the exchanges of the core with the backend, and moves snapshots to and from the backend."""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from services.consensus.backend_url import BackendUrl
from services.consensus.core.backend_core import BackendCore
from services.consensus.core.backend_rows import BackendReply, LeaseRow, chain_entries
from services.consensus.core.raft.model import NO_MEMBER, Entry, EntryKind
from services.consensus.core.raft.outputs import Output
from services.consensus.core.state.snapshot import SnapshotRefused, encode_snapshot
from services.consensus.member_loop import COMPACT_S, MemberLoop
from services.consensus.ports import StoreError
from services.consensus.shared_backend.tables import BULK_TIMEOUT_S, BackendTables
from services.shared.runtime.system import in_thread, random_bits

log = logging.getLogger(__name__)


class BackendLink:
    """Connects a core to its backend. It observes the loop to learn when the core has work."""

    def __init__(self, url: BackendUrl, core: BackendCore, group_id: Callable[[], str]) -> None:
        self._core = core
        self._group_id = group_id
        # With half of the lease as the timeout, a leader whose server hangs can still renew on the next server.
        self._tables = BackendTables(url, core.settings.election_min / 2e9)
        self._woken = asyncio.Event()

    def output(self, now: int, output: Output) -> None:
        if self._core.has_work:
            self._woken.set()

    def durable(self, now: int, batch: int) -> None:
        """Ignore the member's own store."""

    async def run(self, loop: MemberLoop) -> NoReturn:
        """Exchange data with the backend at each heartbeat, and whenever the core has work; until cancelled."""
        reported = loop.status().backend
        logged: set[str] = set()  # In an outage, the errors of several servers alternate.
        while True:
            if self._core.reads_backend:
                await self._exchange(loop)
            if (backend := loop.status().backend) != reported:
                reported = backend
                if not (problem := self._core.problem):
                    log.info("consensus.backend_usable")
                    logged.clear()
                elif problem not in logged:
                    log.error("consensus.backend_unusable", extra={"problem": problem})
                    logged.add(problem)
                loop.view.changed.fire()
            self._woken.clear()
            if not self._core.has_work:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self._core.settings.heartbeat / 1e9):
                        await self._woken.wait()

    async def keep_compacting(self, loop: MemberLoop) -> NoReturn:
        """As leader, compact the backend's log as far as the member's own log; until cancelled."""
        compacted_to = loop.status().mark.index
        while True:
            await asyncio.sleep(COMPACT_S)
            first_kept = loop.status().mark.index
            if first_kept > compacted_to and loop.leads_with_lease():
                index, snapshot = await self._encode_state(loop)
                compact = partial(BackendTables.compact, first_kept=first_kept, snapshot_index=index, snapshot=snapshot)
                try:
                    await in_thread(self._tables.run_in_bulk, compact)
                    compacted_to = first_kept
                except StoreError as error:
                    log.warning("consensus.backend_not_compacted", extra={"problem": str(error)})
                    await asyncio.sleep(BULK_TIMEOUT_S)

    async def _exchange(self, loop: MemberLoop) -> None:
        exchange = self._core.next_exchange(loop.read_clock())
        try:
            reply = await in_thread(self._tables.exchange, exchange)
            if reply.lease is None and self._core.may_found and loop.machine.mark.applied_index == exchange.last_index:
                await self._found(loop)
                return
            loop.step_now(reply)
            if reply.needs_snapshot and not self._core.problem:
                snapshot = await in_thread(self._tables.run_in_bulk, BackendTables.read_snapshot)
                await loop.install_snapshot(snapshot, NO_MEMBER)
                if loop.status().last_index == exchange.last_index:
                    raise SnapshotRefused(f"it has no snapshot after log entry {exchange.last_index}")
        except (StoreError, SnapshotRefused) as error:
            loop.step_now(BackendReply(exchange, error=str(error)))

    async def _found(self, loop: MemberLoop) -> None:
        status, entries = loop.status(), self._core.entries()
        last_entry = entries[-1] if entries else Entry(status.last_index, status.last_term, EntryKind.NOOP, 0, b"")
        (last_row,) = chain_entries(b"", [last_entry])
        # A group without history has no lease that must expire first.
        duration_ns = self._core.settings.election_min if status.last_index > 1 else 0
        lease = LeaseRow(self._group_id(), status.term, NO_MEMBER, random_bits(63), duration_ns)
        _, snapshot = await self._encode_state(loop)
        await in_thread(self._tables.run_in_bulk, lambda tables: tables.found(lease, last_row, snapshot))

    async def _encode_state(self, loop: MemberLoop) -> tuple[int, bytes]:
        """Return the applied index and the snapshot of the state there."""
        mark, pieces = loop.machine.mark, []
        for piece in encode_snapshot(mark, loop.machine.tables(), self._group_id()):
            pieces.append(piece)
            await asyncio.sleep(0)
        return mark.applied_index, b"".join(pieces)
