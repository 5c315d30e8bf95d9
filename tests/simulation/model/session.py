"""Connections to a server: how they are opened, how long a statement takes, and how it can fail."""

import asyncio
import enum
import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self

from services.shared.mysql.errors import ConnectionLost, MysqlError, ServerTimeout, ServerUnreachable, StatementFailed
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import WaitCause
from tests.simulation.model.world import World

if TYPE_CHECKING:
    from tests.simulation.model.server import Server


_OFFLINE, _LOST, _DENIED = 3032, 2013, 1045
_LEAVE_S: Final = 1.0
_STATEMENT_S: Final = 0.0005


class Account(enum.Enum):
    """What a client may do. A fence kills the sessions of the first two."""

    APPLICATION = enum.auto()
    PRIVILEGED = enum.auto()
    PRIMACY = enum.auto()
    REPLICATION = enum.auto()


UNPRIVILEGED: Final = (Account.APPLICATION, Account.REPLICATION)
"""The accounts that `offline_mode` disconnects and refuses."""


class Lock(enum.Enum):
    """A lock that keeps applications and the applier from writing; a server shows only the first as such."""

    GLOBAL_READ = enum.auto()
    TABLE = enum.auto()


@dataclass(eq=False)
class Session:
    """A connection to one process.

    Attributes:
        read_only: `tx_read_only` when it began.
        token: The fencing token of an executor; 0 = none.
        waiting: What its write waits for, and since when.
        awaits_commits: Its request for the global read lock, or for `read_only`, waits for running commits.
        has_executor_lock: It holds the named lock of recovery's executors.
        on_end: Called when the server ends it.
        has_left_wait: A plain `KILL` has ended its wait for a replica.
        has_seen_shutdown: The server has ended it with error 1053.
        activity: Number of statements that it has received; `is_executing` while one runs.
        is_cloning: It runs a clone, so it stays with its lock even after its client has left.
        engine_commit_s: Time from the end of the wait for replicas until a transaction shows as executed.
    """

    server: Server
    client: str
    account: Account
    read_only: bool
    token: int = 0
    is_open: bool = True
    lock: Lock | None = None
    waiting: tuple[WaitCause, float] | None = None
    on_end: Callable[[], None] | None = None
    lock_timeout_s: float | None = None
    awaits_commits: bool = False
    has_executor_lock: bool = False
    is_killed: bool = False
    has_left_wait: bool = False
    has_seen_shutdown: bool = False
    activity: int = 0
    is_executing: bool = False
    is_cloning: bool = False
    engine_commit_s: float = 0.0

    def __post_init__(self) -> None:
        self.id = next(self.server.connection_ids)
        self.connected_s = self.server.world.now_s

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def is_application(self) -> bool:
        return self.account in (Account.APPLICATION, Account.PRIVILEGED)

    @property
    def waits_for_replica(self) -> bool:
        return self.waiting is not None and self.waiting[0] is WaitCause.SEMI_SYNC

    async def read[T](self, look: Callable[[], T], timeout_s: float) -> T:
        """Return what a function sees at the server, in one round trip; or raise `MysqlError`."""
        await self._arrive(timeout_s, at_process=True)
        value = look()
        await asyncio.sleep(self.server.world.delay_s(self.client, self.server.host))
        return value

    async def execute[T](self, statement: Callable[[], Awaitable[T]], timeout_s: float, *, leaves: bool = False) -> T:
        """Return the result of a statement, or raise `MysqlError`.

        A server that has received a statement executes it, even if it hangs until its client has given up.

        Args:
            leaves: The session stays open after a timeout, so a statement that waits for a lock continues to.
        """
        server, world = self.server, self.server.world
        deadline_s, outcome = world.now_s + timeout_s, list[T | MysqlError]()

        async def run() -> None:
            await world.until(lambda: server.runs)
            await asyncio.sleep(_STATEMENT_S)
            try:
                outcome.append(await statement())
            except MysqlError as error:
                outcome.append(error)
            self.is_executing = False
            world.changed()

        await self._arrive(timeout_s, at_process=False)
        self.activity, self.is_executing = self.activity + 1, True
        server.spawn(run())
        answered = await world.until(
            lambda: (outcome or not self.is_open) and self._is_linked, deadline_s - world.now_s
        )
        if not answered:
            if not leaves:
                self.close()
            raise self._timeout()
        if not outcome:
            raise self.lost()
        await asyncio.sleep(world.delay_s(self.client, server.host))
        if isinstance(outcome[0], MysqlError):
            raise outcome[0]
        return outcome[0]

    async def leave(self, statement: Callable[[], Awaitable[None]]) -> None:
        """Send a statement that ends its session itself; the client does not wait."""
        with suppress(MysqlError):
            await self.execute(statement, _LEAVE_S, leaves=True)

    async def _arrive(self, timeout_s: float, *, at_process: bool) -> None:
        server, world = self.server, self.server.world
        await asyncio.sleep(world.delay_s(self.client, server.host))
        if not await world.until(
            lambda: self._is_linked and not (at_process and self.is_open and server.hung), timeout_s
        ):
            self.close()
            raise self._timeout()
        if not self.is_open:
            raise self.lost()

    @property
    def _is_linked(self) -> bool:
        return self.server.world.is_open(self.client, self.server.host)

    def _timeout(self) -> MysqlError:
        return ServerTimeout(str(self.server.key), 0, "no answer in time")

    def lost(self) -> MysqlError:
        return ConnectionLost(str(self.server.key), _LOST, "Lost connection to MySQL server during query")

    def close(self) -> None:
        if self.is_open:
            self.is_open, self.lock = False, None
            self.has_executor_lock &= self.is_cloning
            if self.waiting is None and not self.is_cloning:
                self.server.sessions.remove(self)
            self.server.world.changed()

    def end_clone(self) -> None:
        self.is_cloning = False
        if not self.is_open and self in self.server.sessions:
            self.server.sessions.remove(self)
            self.server.world.changed()

    def kill(self) -> None:
        self.is_killed |= self.is_open or self.is_cloning or self.waiting is not None
        if self.is_cloning:
            self.end_clone()
        if self.is_open:
            self.close()
            if self.on_end is not None:
                self.on_end()
        elif self.waiting is not None:  # Its client has left, which ends no wait for a replica.
            self.server.world.changed()


async def connect(world: World, client: str, endpoint: InstanceKey, account: Account, timeout_s: float) -> Session:
    """Return a new session, or raise `MysqlError`."""

    def is_answered() -> bool:
        server = world.server_at(endpoint)
        return server is not None and world.is_open(client, server.host) and not (server.hung and is_admitted(server))

    def is_admitted(server: Server) -> bool:
        return server.running and (account is Account.PRIMACY or world.now_s >= server.blocked_until_s)

    await asyncio.sleep(2 * world.delay_s(client, endpoint.host))
    server = world.server_at(endpoint) if await world.until(is_answered, timeout_s) else None
    if server is None:
        raise ServerTimeout(str(endpoint), 0, "no connection in time")
    if not is_admitted(server) and server.is_behind_forwarder:
        raise ConnectionLost(str(endpoint), _LOST, "the connection ended in the handshake")
    if not is_admitted(server):
        raise ServerUnreachable(str(endpoint), errno.ECONNREFUSED, "Connection refused")
    if server.variables.offline_mode and account in UNPRIVILEGED:
        raise StatementFailed(str(endpoint), _OFFLINE, "The server is currently in offline mode")
    if account is Account.APPLICATION and not (server.has_account and server.has_valid_certificate):
        raise StatementFailed(str(endpoint), _DENIED, "the login has failed")
    session = Session(server, client, account, server.variables.tx_read_only)
    server.sessions.append(session)
    try:
        await asyncio.sleep(4 * world.delay_s(client, server.host))
    except asyncio.CancelledError:
        session.close()
        raise
    return session
