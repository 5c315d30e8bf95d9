"""Withdraws a primary from the key-value stores of this node's site while the site may be cut off.

The gateway of this node decides, by the rule that it uses for HAProxy: see
`docs/reference/routing.md`. It is asked only while this node has no leader, and afterwards until
it has confirmed every primary again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NoReturn

from services.recovery.controller.state import NodeState

type Routes = Mapping[str, tuple[int, bool | None]]
"""By cluster ID: the epoch that the gateway knows, and whether that primary may receive writes; None = no evidence."""

_POLL_S: Final = 0.5
"""Longer than an ordinary election, which therefore causes no probes."""


class Withdrawals:
    """Follows the gateway's decisions about primaries; `read_routes` returns None if it does not respond."""

    def __init__(self, node_state: NodeState, read_routes: Callable[[], Awaitable[Routes | None]]) -> None:
        self._node_state = node_state
        self._read_routes = read_routes
        self._routes: Routes = {}
        self._leader_lost = asyncio.Event()

    def is_routed(self, cluster_id: str, epoch: int) -> bool | None:
        """Return whether the primary of an epoch may receive writes; None = not known."""
        if cluster_id not in self._routes:
            return True if self._node_state.leadership.leader else None
        known_epoch, is_routed = self._routes[cluster_id]
        if known_epoch == epoch:
            return is_routed
        return True if known_epoch < epoch else None

    def notice(self) -> None:
        if not self._node_state.leadership.leader:
            self._leader_lost.set()

    async def run(self, on_change: Callable[[], None]) -> NoReturn:
        while True:
            await asyncio.sleep(_POLL_S)
            routes: Routes | None = {}
            if not self._is_settled():
                routes = await self._read_routes()
            if routes is None:  # A gateway that is down must not keep a primary withdrawn once there is a leader.
                routes = {} if self._node_state.leadership.leader else self._routes
            if routes != self._routes or not routes:
                self._routes = routes
                on_change()
            if not routes and self._is_settled():
                self._leader_lost.clear()
                await self._leader_lost.wait()

    def _is_settled(self) -> bool:
        state = self._node_state
        records = state.primaries.values()
        return bool(state.leadership.leader) and all(self.is_routed(one.cluster_id, one.epoch) for one in records)
