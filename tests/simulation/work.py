"""One command on one server of the model: its readings, and its operations under the lease."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any, Final, Generic, Protocol, TypeVar

from services.discovery.core.observe import observe
from services.recovery.controller.state import NodeState
from services.recovery.core import operations as op
from services.recovery.core.commands import Command, FenceCommand, StepResult
from services.recovery.core.engine.lease import LeaseGuard, nanoseconds
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import StepState
from services.recovery.core.situation import unreadable
from services.recovery.execute.settings import StepLimits
from services.recovery.execute.steps import StepFailed, describe
from services.shared.mysql.errors import MysqlError, ServerTimeout, StatementFailed
from services.shared.mysql.own_writes import continued_write_time
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import ServerSettings
from services.shared.topology.sources import with_sources
from services.shared.topology.value import altered
from tests.simulation.model import rows, statements
from tests.simulation.model.data import Data
from tests.simulation.model.server import Server
from tests.simulation.model.session import Account, Session, connect
from tests.simulation.model.world import World

T = TypeVar("T")
CommandT_co = TypeVar("CommandT_co", bound=Command | None, covariant=True)

LIMITS: Final = StepLimits()
READ_S: Final = 1.0
_PAUSES_S: Final = (0.005, 0.01, 0.02, 0.05)
_RESULTS: Final = (
    "dynamic",
    "static",
    "process",
    "replication",
    "connections",
    "filters",
    "semi_sync",
    "status",
    "settings",
)
_FIELDS: Final = (
    "flavor",
    "server_id",
    "version",
    "gtid_mode",
    "executed_gtid_set",
    "purged_gtid_set",
    "read_only",
    "super_read_only",
    "tx_read_only",
    "uptime",
    "process",
    "mariadb_gtid_state",
)
"""What `read_server` in `execute/queries.py` reads, besides the channels."""


class Witness(Protocol):
    """Sees each change by primacy at the moment when it takes effect."""

    def before_operation(self, session: Session, operation: op.Operation, recovery: Recovery | None) -> None: ...

    def before_copy(self, server: Server, copy: Data) -> None: ...


async def polls(world: World, within: timedelta) -> AsyncIterator[None]:
    """Yield at once, after growing pauses, and a last time at the timeout."""
    deadline_s, pauses_s = world.now_s + within.total_seconds(), iter(_PAUSES_S)
    yield
    while world.now_s < deadline_s:
        await asyncio.sleep(min(next(pauses_s, 0.1), deadline_s - world.now_s))
        yield


def reading_of(server: Server, known: Instance, state: NodeState, *, settings: bool) -> Instance:
    """Return a server as recovery reads it; values that it does not read stay as known."""
    now = server.world.time_of(server.world.now_s)
    seen = observe(Instance(known.key), server.release.flavor, rows.probe_rows(server, _RESULTS), now)
    reading = altered(
        known,
        **{name: getattr(seen, name) for name in _FIELDS},
        server_uuid=known.server_uuid if server.release.mariadb else seen.server_uuid,
        channels=seen.channels,
        channels_left_over=known.channels_left_over and not seen.read_only,
        reading=Reading(now, now, now, last_check_valid=True),
    )
    if settings:
        semi_sync = seen.semi_sync
        is_adopted = semi_sync.replica_status or not seen.replicating
        reading = altered(
            reading,
            semi_sync=altered(semi_sync, replica_enabled=semi_sync.replica_enabled and is_adopted),
            settings=replace(
                known.settings or ServerSettings(),
                replica_net_timeout=timedelta(seconds=server.variables.net_timeout_s),
                startup_options=rows.startup_options(server),
            ),
        )
    reading = altered(reading, read_only_write_time=continued_write_time(known, reading, now))
    return with_sources(reading, state.snapshot)


async def read_at(world: World, client: str, known: Instance, state: NodeState, *, settings: bool = False) -> Instance:
    """Read a server in a session of its own; one that does not respond is returned as invalid."""
    try:
        with await connect(world, client, known.key, Account.PRIMACY, READ_S) as session:
            return await session.read(partial(reading_of, session.server, known, state, settings=settings), READ_S)
    except MysqlError as error:
        return unreadable(known, describe(error))


class StillStopping(StepFailed):
    """Replication has not stopped in time; the server still completes the statement."""


@dataclass(eq=False)
class Work(Generic[CommandT_co]):
    """A command, or None for a lock-out, with its session; `has_sent`: an operation may have taken effect."""

    command: CommandT_co
    session: Session
    guard: LeaseGuard
    state: NodeState
    witness: Witness
    has_sent: bool = False

    @property
    def server(self) -> Server:
        return self.session.server

    @property
    def world(self) -> World:
        return self.server.world

    async def look(self, at: Callable[[Server], T]) -> T:
        """Return what a query would show, after one round trip."""
        return await self.session.read(partial(at, self.server), READ_S)

    async def read(self, *, settings: bool = False) -> Instance:
        assert self.command is not None
        assert self.command.instance is not None
        return await self.look(partial(reading_of, known=self.command.instance, state=self.state, settings=settings))

    async def read_other(self, key: InstanceKey, *, settings: bool = False) -> Instance:
        return await read_at(self.world, self.session.client, Instance(key), self.state, settings=settings)

    async def send(self, *operations: op.Operation, within: timedelta | None = None) -> None:
        """Send operations in order, each under the lease.

        Raises:
            StepFailed: The server refused one.
            LeaseLost, MysqlError: The lease does not allow one, or the server did not answer.
        """
        usual = LIMITS.fence_statement if isinstance(self.command, FenceCommand) else LIMITS.statement
        for operation in operations:
            starts_applier = isinstance(operation, op.StartReplica) and op.Threads.SQL in operation.threads
            if (operation.enables_writes or starts_applier) and self.server.release.mariadb:
                await self.admit()
            is_stop = isinstance(operation, op.StopReplica)
            try:
                await self._send(operation, within or (LIMITS.stopping if is_stop else usual), is_stop)
            except StatementFailed as error:
                raise StepFailed(f"{operation}: {describe(error)}") from None
            except ServerTimeout:
                if not is_stop or not self.session.is_open:
                    raise
                raise StillStopping("its replication has not stopped yet") from None

    async def admit(self) -> None:
        """Let new sessions write again, and end those that began read-only."""
        if await self.look(lambda server: server.variables.tx_read_only):
            await self.send(op.AllowWriteTransactions(), op.KillSessions())
        self.server.variables.applier_admits = False

    async def _send(self, operation: op.Operation, within: timedelta, leaves: bool) -> None:
        async def statement() -> None:
            if self.session.is_open or not self._is_superseded():
                command: Command | None = self.command
                self.witness.before_operation(self.session, operation, None if command is None else command.recovery)
                await statements.apply(self.session, operation)

        if self._is_superseded():
            raise LeaseLost("a recovery with a newer fencing token is running on the server")
        is_kill = isinstance(operation, op.KillSessions)
        is_fence = isinstance(self.command, FenceCommand)
        bound = LIMITS.lock_out if is_kill else min(within, LIMITS.fence_statement) if is_fence else within
        self.guard.check(nanoseconds(bound))
        for other in list(self.server.sessions):
            if 0 < other.token < self.session.token:
                other.kill()
        self.has_sent = True
        await self.session.execute(statement, within.total_seconds(), leaves=leaves)

    def _is_superseded(self) -> bool:
        return any(other.token > self.session.token and other.is_open for other in self.server.sessions)

    def result(self, kind: Callable[..., T], state: StepState = StepState.DONE, **fields: Any) -> T:
        assert self.command is not None
        return kind(self.command.step.number, state, **fields)

    def done(self, reading: Instance | None = None, **fields: Any) -> StepResult:
        return self.result(StepResult, reading=reading, **fields)
