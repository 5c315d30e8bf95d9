"""The temporary channel on which a replica fetches the last transactions of a dead primary from its agent."""

import asyncio
from typing import TYPE_CHECKING, Final

from services.shared.topology.channel import ThreadState

if TYPE_CHECKING:
    from tests.simulation.model.server import Server

_CANNOT_CONNECT, _CONNECTION_LOST = 2003, 2013
_CONNECT_S: Final = 10.0
_SPEEDUP: Final = 10
"""An agent sends a large transaction this much faster than the link of the model's slow replicas."""


class Rescue:
    """It has no relay log: each transaction is applied as it arrives. It is stopped at first."""

    def __init__(self, server: Server, host: str) -> None:
        self.host = host
        self.io_state = self.sql_state = ThreadState.OFF
        self.io_errno = self.sql_errno = 0
        self._server = server
        self._task: asyncio.Task[None] | None = None
        self._is_committing = False

    def start(self) -> None:
        if self.io_state is ThreadState.OFF:
            self.io_state, self.sql_state, self.io_errno = ThreadState.ON, ThreadState.ON, 0
            self._task = self._server.spawn(self._fetch())

    async def stop(self, *, applier: bool) -> None:
        """Stop receiving; a transaction that is being applied is completed first, whatever it waits for."""
        self.io_state = ThreadState.OFF
        while applier and self._is_committing:
            await self._server.world.until(lambda: not self._is_committing)
        if self._task is not None and not self._is_committing:
            self._task.cancel()
        if applier:
            self.sql_state = ThreadState.OFF

    async def _fetch(self) -> None:
        server, world = self._server, self._server.world
        primary = next((other for other in world.servers if other.host == self.host), None)
        if not await world.until(lambda: world.is_open(server.host, self.host), _CONNECT_S) or not primary:
            self.io_state, self.io_errno = ThreadState.OFF, _CANNOT_CONNECT
            return
        tail = primary.offer
        for transaction in tail:
            await asyncio.sleep(world.delay_s(self.host, server.host) + transaction.transfer_s / _SPEEDUP)
            await world.until(lambda: world.is_open(server.host, self.host))
            if primary.offer is not tail:
                self.io_state, self.io_errno = ThreadState.OFF, _CONNECTION_LOST
                return
            if transaction in server.data.executed:
                continue
            self._is_committing = True
            self.sql_errno = await server.channel.execute(transaction)
            self._is_committing = False
            if self.sql_errno:
                self.sql_state = ThreadState.OFF
            world.changed()
            if ThreadState.OFF in (self.io_state, self.sql_state):
                return
        if not tail:
            self.io_state, self.io_errno = ThreadState.OFF, _CANNOT_CONNECT
