"""Sends and installs snapshots: a consistent state, encoded and decoded step by step between iterations of the loop.

A snapshot is installed by swapping the state when the new one is durable (N2-N6).
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from services.consensus.core.raft.events import SnapshotReceived, SnapshotSent
from services.consensus.core.raft.model import LogMark
from services.consensus.core.state.machine import Machine
from services.consensus.core.state.snapshot import SnapshotReader, SnapshotRefused, encode_snapshot
from services.consensus.ports import Transport
from services.consensus.store_writes import Install
from services.shared.runtime.system import in_thread

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _DecodedSnapshot:
    """A decoded snapshot; `batch` is the persist batch that installs it, 0 = none yet."""

    install: Install
    machine: Machine
    durable: asyncio.Future[bool]
    batch: int = 0


class SnapshotInstaller:
    """Installs one snapshot at a time. Belongs to the event loop's thread."""

    def __init__(
        self, group_id: Callable[[], str], commit_index: Callable[[], int], step: Callable[[SnapshotReceived], None]
    ) -> None:
        """Create the installer; `step` passes an event to the core, and carries out the output before it returns."""
        self._group_id = group_id
        self._commit_index = commit_index
        self._step = step
        self._reading = False
        self._arrived: _DecodedSnapshot | None = None

    async def install(self, data: bytes, sender: int) -> bool:
        """Install a snapshot; see `MemberLoop.install_snapshot`."""
        if self._reading or self._arrived is not None:
            return False
        self._reading = True
        try:
            arrived = await self._read(data)
        except SnapshotRefused as error:
            log.error("consensus.snapshot_refused", extra={"peer": sender, "problem": str(error)})
            raise
        finally:
            self._reading = False
        if arrived is None:
            return True
        self._arrived, mark = arrived, arrived.install.mark
        self._step(
            SnapshotReceived(
                sender,
                LogMark(mark.applied_index, mark.applied_term),
                mark.configuration,
                mark.configuration_index,
            )
        )
        if not arrived.batch:
            self._arrived = None
            return self._commit_index() >= mark.applied_index
        return await arrived.durable

    def begin(self, batch: int) -> Install:
        """Return the content that a persist batch has to write."""
        assert self._arrived is not None, "the core installs only offered snapshots"
        self._arrived.batch = batch
        return self._arrived.install

    def durable(self, batch: int) -> Machine | None:
        """Return the state machine of the snapshot if its persist batch is durable now."""
        arrived = self._arrived
        if arrived is None or not 0 < arrived.batch <= batch:
            return None
        self._arrived = None
        if not arrived.durable.done():
            arrived.durable.set_result(True)
        return arrived.machine

    def stop(self) -> None:
        """Report to a waiting caller that the snapshot was not installed, as far as is known."""
        if self._arrived is not None and not self._arrived.durable.done():
            self._arrived.durable.set_result(False)

    async def _read(self, data: bytes) -> _DecodedSnapshot | None:
        """Decode a snapshot between the iterations of the loop; None = it is not newer than the commit index (N5)."""
        reader = SnapshotReader(data, self._group_id())
        if reader.mark.applied_index <= self._commit_index():
            return None
        more = True
        while more:
            await asyncio.sleep(0)
            more = reader.read()
        # Takes 0.5 s for 200,000 rows, longer than the election timeout. The data is immutable, so a thread can
        # do it.
        machine = await in_thread(Machine, reader.mark, reader.tables)
        return _DecodedSnapshot(
            Install(reader.mark, reader.tables), machine, asyncio.get_running_loop().create_future()
        )


MAX_OUTGOING: Final = 2
"""Maximum number of snapshots that are encoded or sent at the same time (N3)."""


class SnapshotSender:
    """The snapshot transfers to peers. Belongs to the event loop's thread."""

    def __init__(
        self, machine: Callable[[], Machine], group_id: Callable[[], str], ended: Callable[[SnapshotSent], None]
    ) -> None:
        """Create the sender; `ended` is called after each transfer."""
        self._machine = machine
        self._group_id = group_id
        self._ended = ended
        self._in_transit: dict[int, LogMark] = {}
        self._waiting: deque[int] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self.newest_bytes = 0
        """Size of the snapshot that was sent last; 0 = none."""

    def start(self, transport: Transport) -> None:
        """Begin to run in the current event loop."""
        self._transport = transport

    def stop(self) -> None:
        self._waiting.clear()
        for task in self._tasks:
            task.cancel()

    def wanted(self, member_id: int) -> None:
        """Send a snapshot to a member, now or, if the maximum number of transfers is running, later."""
        if member_id not in self._in_transit and member_id not in self._waiting:
            self._waiting.append(member_id)
            self._begin()

    @property
    def in_transit(self) -> tuple[LogMark, ...]:
        """Return the positions of snapshots in transfer, whose receivers will need the log entries that follow (N1)."""
        return tuple(self._in_transit.values())

    def _begin(self) -> None:
        while self._waiting and len(self._in_transit) < MAX_OUTGOING:
            member_id, machine = self._waiting.popleft(), self._machine()
            mark = LogMark(machine.mark.applied_index, machine.mark.applied_term)
            self._in_transit[member_id] = mark
            # All rows are taken in the same iteration, which makes the snapshot consistent.
            pieces = encode_snapshot(machine.mark, machine.tables(), self._group_id())
            task = asyncio.ensure_future(self._send(member_id, mark, pieces))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _send(self, member_id: int, mark: LogMark, pieces: Iterator[bytes]) -> None:
        delivered = False
        try:
            framed = []
            for piece in pieces:
                framed.append(piece)
                await asyncio.sleep(0)
            data = b"".join(framed)
            self.newest_bytes = len(data)
            facts = {"peer": member_id, "log_index": mark.index, "bytes": len(data)}
            log.info("consensus.snapshot_started", extra=facts)
            delivered = await self._transport.send_snapshot(member_id, mark, data)
        finally:
            del self._in_transit[member_id]
            self._ended(SnapshotSent(member_id, mark, delivered))
            self._begin()
