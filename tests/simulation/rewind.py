"""The files of a crashed server for the real `Rewind` of an agent."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from primacy.recovery.v1 import agent_pb2 as pb

from services.agent.errors import Refused
from tests.simulation.model.data import Gtids, Transaction
from tests.simulation.model.server import Server

STEPS: Final = ("find", "found", "save", "saved", "cut")
"""The moments of a rewind at which a fault can strike."""
_STEP_S: Final = 0.02


class ModelLog:
    """A `Log`; `saved` gets each tail by the ID of its rewind."""

    def __init__(
        self,
        server: Server,
        saved: dict[str, Sequence[Transaction]],
        on_step: Callable[[str], None],
        before_cut: Callable[[Server, Sequence[Transaction]], None],
    ) -> None:
        self._server = server
        self._saved = saved
        self._on_step = on_step
        self._before_cut = before_cut
        self._tail: Sequence[Transaction] = ()

    async def find(self, search: pb.RewindResponse.Search) -> str:
        await self._reach("find")
        server, data = self._server, self._server.data
        if server.running:
            raise Refused("a server is running")
        server.is_locked = True
        if not data.files or data.files[-1].name != search.log_file or data.files[-1].ends_with_stop:
            raise Refused("the log was closed, or ends with another file")
        self._tail = tail = data.beyond(search.gtid_set, mariadb=server.release.mariadb)
        if not tail:
            return ""
        is_suffix = data.history[data.files[-1].start :][-len(tail) :] == tail
        if not is_suffix or any(transaction.server_id != server.server_id for transaction in tail):
            raise Refused("the log does not end with them, or they are of another server")
        await self._reach("found")
        return f"{tail[0].mariadb_gtid}-{tail[-1].number}" if server.release.mariadb else str(Gtids(tail))

    async def save(self, recovery_id: str) -> str:
        await self._reach("save")
        self._saved[recovery_id] = self._tail
        await self._reach("saved")
        return recovery_id

    async def cut(self) -> None:
        self._before_cut(self._server, self._tail)
        self._server.data.cut(len(self._tail), keeps_gtids=not self._server.release.mariadb)
        self._server.world.note(f"  the agent rewinds {self._server}")
        await self._reach("cut")

    async def _reach(self, step: str) -> None:
        self._on_step(step)
        await asyncio.sleep(_STEP_S)
