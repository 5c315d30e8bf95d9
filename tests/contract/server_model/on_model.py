"""Runs a history on the model."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from services.recovery.core.model import operations as op
from services.shared.mysql.errors import MysqlError, StatementFailed
from tests.contract.server_model.history import HOUR, NAMES, Action, Cause, Event, History, Send, Write
from tests.contract.server_model.state import OPTIONAL, Names, Outcome, State, outcome_name, read, state_of
from tests.simulation.model import statements
from tests.simulation.model.differences import Release
from tests.simulation.model.loop import run_virtually
from tests.simulation.model.server import Origin, Server, Variables
from tests.simulation.model.session import Account, Session, connect
from tests.simulation.model.world import World
from tests.simulation.prober import ModelProber

_CLIENT: Final = "client"
_FOREVER_S: Final = HOUR.total_seconds()
_SETTLE_S: Final = 4
"""Longer than a retry of a receiver, and than discovery takes to report waiting commits."""


def states_on_model(history: History, release: Release) -> list[State]:
    """Return the state after each action."""
    return run_virtually(_run(history, release))


async def _run(history: History, release: Release) -> list[State]:
    servers = _ModelServers(history, release)
    states = []
    for index, action in enumerate(history.actions):
        await servers.perform(index, action)
        for _ in range(_SETTLE_S):
            await asyncio.sleep(1)
            state = await servers.state()
        omitted = {f"{name}.{field}" for name in NAMES for field in OPTIONAL} - set(history.also)
        states.append({name: value for name, value in state.items() if name not in omitted})
    if servers.world.crashes:
        raise servers.world.crashes[0]
    return states


class _ModelServers:
    def __init__(self, history: History, release: Release) -> None:
        self.world = World(seed=0)
        self.world.sites = dict.fromkeys((_CLIENT, *NAMES), "site")
        self._servers: dict[str, Server] = {}
        for server_id, name in enumerate(NAMES, 1):
            options = Variables(read_only=server_id > 1, super_read_only=server_id > 1)
            domain = int(release.mariadb and name in history.other_domain)
            self._servers[name] = Server(
                self.world, name, server_id, release, options, has_filter=name in history.filtered, domain=domain
            )
            self._servers[name].start()
        self._names = Names(
            {server.key: server.host for server in self.world.servers},
            {server.data.server_uuid: server.host for server in self.world.servers}
            | {str(server.server_id): server.host for server in self.world.servers},
        )
        self._prober = ModelProber(self.world, _CLIENT, lambda *_: None, lambda: self.world.time_of(self.world.now_s))
        self._outcomes: State = {}
        self._pending: list[Session] = []
        self._lockers: dict[str, Session] = {}

    async def perform(self, index: int, action: Action) -> None:
        server = self._servers[action.server]
        match action:
            case Send() | Write():
                self.world.spawn(self._record(index, partial(self._execute, server, action)))
            case Cause(event=Event.KILL):
                server.kill()
            case Cause(event=Event.SHUT_DOWN):
                await server.shut_down()
            case Cause(event=Event.START):
                server.start()
            case Cause(event=Event.PURGE):
                server.data.purge()
            case Cause(event=Event.KILL_APPLICATIONS):
                server.kill_applications_hard()
            case Cause(event=Event.KILL_APPLIER):
                server.channel.kill_waiting_applier()
            case Cause(event=Event.KILL_PENDING_OPERATIONS):
                for session in list(self._pending):
                    if session.server is server and session.account is Account.PRIMACY:
                        session.kill()
        self.world.changed()

    async def _record(self, index: int, statement: Callable[[], Awaitable[None]]) -> None:
        name = outcome_name(index)
        self._outcomes[name] = Outcome.WAITS
        try:
            await statement()
        except MysqlError as error:
            self._outcomes[name] = Outcome.REFUSED if isinstance(error, StatementFailed) else Outcome.LOST
        else:
            self._outcomes[name] = Outcome.DONE

    async def _execute(self, server: Server, action: Send | Write) -> None:
        is_lock = isinstance(action, Send) and isinstance(action.operation, op.SetReadLock)
        session = self._lockers.pop(server.host, None) if is_lock else None
        if isinstance(action, Send):
            session = session or await connect(self.world, _CLIENT, server.key, Account.PRIMACY, _FOREVER_S)
            statement: Callable[[], Awaitable[object]] = partial(statements.apply, session, action.operation)
        else:
            account = Account.PRIVILEGED if action.privileged else Account.APPLICATION
            session = await connect(self.world, _CLIENT, server.key, account, _FOREVER_S)
            statement = partial(server.write, session, action.row, _FOREVER_S if action.large else 0)
        self._pending.append(session)
        try:
            await session.execute(statement, _FOREVER_S)
        finally:
            self._pending.remove(session)
            if is_lock:
                self._lockers[server.host] = session
            else:
                session.close()

    async def state(self) -> State:
        readings = {name: await read(self._prober, server.key) for name, server in self._servers.items()}
        state = state_of(readings, self._names) | self._outcomes
        for name, server in self._servers.items():
            if not server.running:
                continue
            state[f"{name}.logged_count"] = len(server.data.history) - server.data.files[-1].start
            state[f"{name}.has_initial_read_only"] = server.origin is Origin.START
            state[f"{name}.unacknowledged_count"] = server.unacknowledged_count
            if not server.commit_count:  # The model counts a row from the moment it is logged, visible or not.
                state[f"{name}.rows"] = sorted(server.data.rows)
        return state
