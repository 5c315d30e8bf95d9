"""Applications, and the router through which they find the primary."""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from services.gateway.clusters import Standing
from services.gateway.http import Request
from services.gateway.routing import ROUTES
from services.shared.mysql.errors import MysqlError
from services.shared.runtime.config.nodes import Service
from services.shared.topology.key import InstanceKey
from tests.simulation.checker import Checker
from tests.simulation.cluster import Write
from tests.simulation.model.session import Account, Session, connect
from tests.simulation.model.world import World
from tests.simulation.node import Node

SHORT_S: Final = 0.6
"""The drain of a switchover gives a transaction a second, so a shorter one than this must complete."""
_TIMEOUT_S: Final = 4.0
_CONNECT_S: Final = 1.0
_HOLD_S: Final = 0.02
_MAX_HOLD_S: Final = 10.0
_STANDINGS: Final = list(Standing)
"""In the order in which they decide within an epoch: see "The stream of routes" in `docs/reference/http.md`."""
_FAILING_OVER: Final = (Standing.REPLACED, Standing.ABANDONED)
_WRITABLE: Final = (Standing.DRAINING, Standing.CURRENT, Standing.FOLLOWED, Standing.UNVERIFIED)


class _Report(NamedTuple):
    expire_s: float
    epoch: int
    standing: Standing
    primary: InstanceKey
    drain_end_s: float


class Router:
    """HAProxy with primacy's script, for the writes of one cluster: it reads the routes of all real gateways."""

    def __init__(self, world: World, host: str, nodes: Sequence[Node], cluster_id: str) -> None:
        self.host, self.cluster_id = host, cluster_id
        self._world = world
        self._request = Request("GET", f"{ROUTES}{cluster_id}", f"{ROUTES}{cluster_id}")
        self._reports: dict[Node, _Report] = {}
        self._route: _Report | None = None
        self._drain_reporters: set[Node] = set()
        self._drain_end_s = 0.0
        self.on_change: Callable[[], None] = lambda: None
        for node in nodes:
            world.spawn(self._follow(node))

    def primary(self) -> InstanceKey | None:
        return self._route.primary if self._route and self._route.standing in _WRITABLE else None

    @property
    def epoch(self) -> int:
        return self._route.epoch if self._route else 0

    @property
    def is_holding(self) -> bool:
        """Whether new connections wait for the end of a drain or of a failover. Time alone does not end that."""
        return bool(self._drain_reporters) or (self._route is not None and self._route.standing in _FAILING_OVER)

    async def _follow(self, node: Node) -> None:
        while True:
            process = node.processes[Service.GATEWAY]
            if process.is_alive and node.routing is not None:
                await asyncio.wait([process.spawn(self._read(node))])
            await asyncio.sleep(0.5)

    async def _read(self, node: Node) -> None:
        bodies = iter([{"type": "http.request"}])

        async def receive() -> Any:
            return next(bodies, None) or await asyncio.Event().wait()

        async def send(message: Any) -> None:
            if (fields := message.get("body", b"").decode().split()) and self._world.is_open(node.host, self.host):
                _, valid_s, _, epoch, standing, primary = fields[:6]
                endpoint = InstanceKey.parse(primary.partition("=")[0])
                (standing, _, drain_s), now_s = standing.partition("="), self._world.now_s
                drain_end_s = now_s + float(drain_s or 0)
                self._take(node, _Report(now_s + float(valid_s), int(epoch), Standing(standing), endpoint, drain_end_s))

        assert node.routing is not None
        await node.routing.stream(self._request, f"{self.host}:0", lambda: True, receive, send)

    def _take(self, node: Node, report: _Report) -> None:
        self._reports[node], before, route = report, self.primary(), self._route
        valid = (other for other in self._reports.values() if other.expire_s > self._world.now_s)
        best = min(valid, key=lambda other: (-other.epoch, _STANDINGS.index(other.standing)))
        is_confirmed = route is not None and best.epoch == route.epoch and best.standing is not Standing.UNVERIFIED
        was_holding = self.is_holding
        if best.epoch > self.epoch:
            self._drain_reporters.clear()
        if route is None or best.epoch > route.epoch or is_confirmed:
            self._route = best
        self._note_drain(node, report)
        if self.primary() != before:
            self.on_change()
        if route is None or (best.epoch, best.standing, self.is_holding) != (route.epoch, route.standing, was_holding):
            self._world.changed()

    def _note_drain(self, node: Node, report: _Report) -> None:
        if self._route is None or report.epoch != self.epoch:
            return
        if report.standing is Standing.DRAINING:
            self._drain_reporters.add(node)
            self._drain_end_s = report.drain_end_s
        elif self._route.standing is not Standing.DRAINING:
            has_leader = _STANDINGS.index(report.standing) <= _STANDINGS.index(Standing.CURRENT)
            is_overdue = self._world.now_s > self._drain_end_s and (has_leader or report.standing is Standing.FOLLOWED)
            if is_overdue or (has_leader and node in self._drain_reporters):
                self._drain_reporters.clear()


class Application:
    """Inserts one row after the other over one connection, and reports each that a server has acknowledged."""

    def __init__(
        self,
        world: World,
        host: str,
        account: Account,
        rows: itertools.count[int],
        checker: Checker,
        router: Router | None = None,
        overrides_until_s: float = 0.0,
    ) -> None:
        """Create it; until a time, each connection switches `tx_read_only` off for itself."""
        self._overrides_until_s = overrides_until_s
        self._world = world
        self._host = host
        self._account = account
        self._rows = rows
        self._checker = checker
        self._router = router
        self._session: Session | None = None
        self.error_count = 0

    def disconnect(self) -> None:
        if self._session is not None:
            self._session.close()

    async def run(self, endpoint: Callable[[], InstanceKey | None], pause_s: float) -> None:
        """Write until cancelled. A login fails if the router holds it for too long."""
        chance = self._world.stream(f"{self._host} every {pause_s} s")
        while True:
            await asyncio.sleep(pause_s * chance.uniform(0.5, 1.5))
            deadline_s = self._world.now_s + _MAX_HOLD_S
            while self._is_held and self._world.now_s < deadline_s:  # noqa: ASYNC110
                await asyncio.sleep(_HOLD_S)
            if self._is_held:
                self.error_count += 1
            elif (key := endpoint()) is not None:
                await self.write(key)

    @property
    def _is_held(self) -> bool:
        return self._router is not None and self._router.is_holding and not (self._session and self._session.is_open)

    async def write(
        self, key: InstanceKey, transfer_s: float = 0.0, length_s: float = 0.0, pooled_s: float = 0.0
    ) -> None:
        """Try to insert a row; after an error, the next attempt uses a new connection.

        Args:
            transfer_s: How long a replica takes to receive the transaction.
            length_s: How long it runs before its commit.
            pooled_s: For how long a new connection counts as having been open in a pool.
        """
        session, row, is_routed, has_begun = self._session, next(self._rows), self._router is not None, False

        async def statement(session: Session) -> Write:
            nonlocal has_begun
            has_begun = True
            if length_s:
                await asyncio.sleep(length_s)
            return Write.of(session.server, await session.server.write(session, row, transfer_s), is_routed=is_routed)

        try:
            if session is None or not session.is_open or session.server.key != key:
                self.disconnect()
                session = self._session = await connect(self._world, self._host, key, self._account, _CONNECT_S)
                session.connected_s -= pooled_s
                session.read_only &= self._world.now_s >= self._overrides_until_s
            write = await session.execute(partial(statement, session), _TIMEOUT_S + length_s)
        except MysqlError:
            self.error_count += 1
            self.disconnect()
            if session is not None and is_routed and has_begun and length_s < SHORT_S:
                self._checker.on_interrupted(session.server)
        else:
            self._checker.on_acknowledged(write)
