"""What the agent keeps through its own restart."""

import asyncio
import logging
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from services.agent.isolation import Hold, Plan
from services.agent.process import Process
from services.agent.settings import JOIN_FILE
from services.shared.runtime.private_files import replace_file

log = logging.getLogger(__name__)

_STALLED_S: Final = 0.3
"""Longest wait for the file: a fence is also needed when the host's disk is frozen."""
_RETRY_S: Final = 5.0


class StoredFence(msgspec.Struct, frozen=True):
    """The self-fence of a primary. A hold outlasts an upgrade or a crash of the agent."""

    plan: Plan
    hold: Hold


class Facts(msgspec.Struct):
    """The content of the file.

    Attributes:
        fencing_token: The highest one that an obeyed node has sent.
        nodes: The recovery services that the last leader has named.
        epochs: The highest epoch of each cluster, by its UUID.
        processes: The last process at each port.
        replaced_nodes: The recovery services in `agent.toml` that are no longer called, because `nodes` replaces them.
        trust: The keys that the last leader accepts and refuses: a serialized `TrustState`.
        join_id: Identifies the `primacy agent join` since which the facts about the group were learned.
        self_fences: By port.
    """

    fencing_token: int = 0
    nodes: tuple[str, ...] = ()
    epochs: dict[str, int] = {}
    processes: dict[int, Process] = {}
    replaced_nodes: tuple[str, ...] = ()
    trust: bytes = b""
    join_id: str = ""
    self_fences: dict[int, StoredFence] = {}


class Memory:
    """The facts, and the task that writes them when they have changed."""

    def __init__(self, file: Path) -> None:
        """Read the file if there is one; raise `OSError`, or `ValueError` if it is damaged."""
        self._file = file
        try:
            self.facts = msgspec.json.decode(file.read_bytes(), type=Facts) if file.exists() else Facts()
        except msgspec.DecodeError as error:
            raise ValueError(f"{file} is damaged ({error}); remove it") from None
        self._written = msgspec.json.encode(self.facts)
        join_file = file.with_name(JOIN_FILE)
        if join_file.exists() and (join_id := join_file.read_text()) != self.facts.join_id:
            self.facts = Facts(processes=self.facts.processes, join_id=join_id)
        self._changed = asyncio.Event()
        self._saved = asyncio.Event()
        self._saved.set()

    def save(self) -> None:
        """Write the facts soon, if they have changed."""
        if msgspec.json.encode(self.facts) != self._written:
            self._saved.clear()
            self._changed.set()

    async def saved(self) -> None:
        """Wait until the facts are on disk, unless that stalls or fails."""
        if not self._saved.is_set():
            waiter = asyncio.ensure_future(self._saved.wait())
            await asyncio.wait([waiter], timeout=_STALLED_S)
            waiter.cancel()

    async def run(self) -> NoReturn:
        """Write the file after changes, until cancelled."""
        while True:
            await self._changed.wait()
            content = msgspec.json.encode(self.facts)
            try:
                await asyncio.to_thread(replace_file, self._file, content)
            except OSError as error:
                log.error("agent.state_not_saved", extra={"file": str(self._file), "problem": error.strerror})
                await asyncio.sleep(_RETRY_S)
                continue
            self._written = content
            if content == msgspec.json.encode(self.facts):
                self._changed.clear()
                self._saved.set()
