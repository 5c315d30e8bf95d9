"""Runs histories on real servers, which are reset in between: a start costs more than most histories."""

import asyncio
import re
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from copy import replace
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, Final

import pymysql
from pymysql.cursors import DictCursor

from lab import Account, Fleet, Lab, LabInstance, TcpProxy
from lab.eventually import eventually
from services.discovery.core.scheduling.schedule import Pool
from services.discovery.probe.prober import PymysqlProber
from services.recovery.core.model import operations as op
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.dialect import MASK, Dialect, literal
from services.shared.mysql.errors import ConnectionLost, ServerUnreachable, error_kind
from services.shared.mysql.read_only import is_set_by_hand, select_origins
from services.shared.runtime.system import RealSystem
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.value import altered
from tests.contract.server_model.history import HOUR, NAMES, Action, Cause, Event, History, Send, Write
from tests.contract.server_model.state import Names, Outcome, State, outcome_name, read, state_of
from tests.simulation.model.data import is_report

_PATIENCE_S: Final = 30.0
_OPTIONS: Final = {
    Flavor.MYSQL: (
        "--plugin-load-add=semisync_source.so",
        "--plugin-load-add=semisync_replica.so",
        "--loose-replica-checkpoint-period=10",  # Milliseconds until parallel appliers show their position.
    ),
    # A reused thread remembers the position of its last semi-synchronous commit, and counts it again.
    Flavor.MARIADB: ("--thread-cache-size=0",),
}
_FILTER: Final = "--replicate-ignore-db=reports"
_TABLES: Final = ("app.history", "reports.history")
_LARGE_BYTES, _CHUNK_DELAY_S = 12_000_000, 0.5
"""A proxy forwards 64 KiB at a time, so a large row takes 90 s."""
_WAITS: Final = ("waiting for", "commit")
_GTIDS: Final = "SELECT @@server_uuid, @@GLOBAL.gtid_owned, @@GLOBAL.gtid_executed"
_COORDINATORS: Final = (
    "SELECT PROCESSLIST_ID AS id FROM performance_schema.threads"
    " JOIN performance_schema.replication_applier_status_by_coordinator USING (THREAD_ID)"
)


@dataclass(eq=False)
class _Statement:
    """A statement of a client, which may wait for as long as the history lasts."""

    action: Send | Write
    connection_id: int | None = None
    outcome: Outcome | None = None
    error: str = ""


@asynccontextmanager
async def real_servers(flavor: Flavor) -> AsyncIterator[RealServers]:
    with ThreadPoolExecutor(32, "client") as clients:
        async with Lab() as lab:
            fleet = await lab.deploy("a -> b c", flavor=flavor, options=_OPTIONS[flavor])
            async with TcpProxy(fleet.primary.host, fleet.primary.port) as slow_link:
                servers = RealServers(fleet, clients, slow_link)
                await servers.create_schema()
                yield servers


class RealServers:
    """Three servers; in a history with a large write, replicas reach the first one through `slow_link`."""

    def __init__(self, fleet: Fleet, clients: ThreadPoolExecutor, slow_link: TcpProxy) -> None:
        self.flavor, self.version = fleet.primary.flavor, fleet.primary.version
        self._fleet = fleet
        self._clients = clients
        self._slow_link = slow_link
        self._dialect = Dialect.for_server(self.flavor, self.version)
        self._administrator = Account("administrator", fleet.credentials.app.password)
        self._keys = {server.name: InstanceKey(server.host, server.port) for server in fleet}
        self._names = Names(
            {key: name for name, key in self._keys.items()} | {InstanceKey(slow_link.host, slow_link.port): NAMES[0]},
            {text: server.name for server in fleet for text in (server.server_uuid, str(server.server_id)) if text},
        )
        self._history = History(())
        self._statements: dict[int, _Statement] = {}
        self._lockers: dict[str, pymysql.Connection[DictCursor]] = {}
        self._earlier_unacknowledged: dict[str, int] = {}

    async def create_schema(self) -> None:
        for server in self._fleet:
            await server.execute(
                "SET SESSION sql_log_bin = 0",
                "SET GLOBAL read_only = OFF",
                "CREATE DATABASE reports",
                *(f"CREATE TABLE {table} (id INT PRIMARY KEY, padding LONGBLOB)" for table in _TABLES),
                f"GRANT INSERT ON reports.* TO {self._fleet.credentials.app.user}",
                f"CREATE USER administrator IDENTIFIED BY {literal(self._administrator.password)}",
                "GRANT ALL ON *.* TO administrator",
                timeout_s=_PATIENCE_S,
            )

    async def follow(self, history: History, expected_states: Sequence[State]) -> None:
        """Perform a history; raise `AssertionError` unless the servers reach the expected state after each action."""
        self._history = history
        await self._reset()
        root, patience = self._fleet.credentials.root, timedelta(seconds=_PATIENCE_S)
        settings = ConnectionSettings(
            root.user,
            root.password,
            self._fleet.primary.tls,
            connect_timeout=patience,
            read_timeout=patience,
            multi_statements=True,
        )
        prober = PymysqlProber(settings, dict.fromkeys(Pool, len(NAMES)), RealSystem(), lambda *_: None)
        try:
            for index, (action, expected) in enumerate(zip(history.actions, expected_states, strict=True)):
                await self._perform(index, action)
                await eventually(
                    partial(self._has_reached, prober, expected),
                    within=_PATIENCE_S,
                    message=partial(self._describe, index),
                    retry_on=pymysql.OperationalError,
                )
        finally:
            await prober.close()

    def _describe(self, last_index: int) -> str:
        lines = ["the servers do not reach the state of the model after:"]
        for index, action in enumerate(self._history.actions[: last_index + 1]):
            subject = "; ".join(action.operation.sql(self._dialect)) if isinstance(action, Send) else repr(action)
            error = self._statements[index].error if index in self._statements else ""
            lines.append(f"{index:3} {action.server}: {subject} {error}")
        return "\n".join(lines) + "\n"

    # Actions.

    async def _perform(self, index: int, action: Action) -> None:
        server = self._fleet[action.server]
        match action:
            case Send(operation=op.KillSessions()):
                verb = "KILL SOFT" if server.flavor is Flavor.MARIADB else "KILL"
                await self._kill_sessions(server, self._fleet.credentials.app, self._administrator, verb=verb)
                self._statements[index] = _Statement(action, outcome=Outcome.DONE)
            case Send() | Write():
                if isinstance(action, Write) and action.large:
                    await self._slow_link.delay(_CHUNK_DELAY_S)
                self._statements[index] = _Statement(action)
                self._clients.submit(self._execute, self._statements[index])
            case Cause(event=Event.KILL):
                server.kill()
                await server.shutdown()
                if server is self._fleet.primary:  # What is on its way ends with the process.
                    await self._slow_link.cut()
            case Cause(event=Event.SHUT_DOWN):
                await server.shutdown()
            case Cause(event=Event.START):
                await self._start(server)
            case Cause(event=Event.PURGE):
                await server.execute("FLUSH NO_WRITE_TO_BINLOG BINARY LOGS", timeout_s=_PATIENCE_S)
                await eventually(partial(_purge, server), within=_PATIENCE_S, message="old binary logs are purged")
            case Cause(event=Event.KILL_APPLICATIONS):
                await self._kill_sessions(server, self._fleet.credentials.app, self._administrator)
            case Cause(event=Event.KILL_APPLIER):
                await _kill(server, [row["id"] for row in await _query(server, _COORDINATORS)])
            case Cause(event=Event.KILL_PENDING_OPERATIONS):
                pending = self._pending(server).values()
                await _kill(
                    server, [statement.connection_id for statement in pending if type(statement.action) is Send]
                )

    def _pending(self, server: LabInstance) -> dict[int, _Statement]:
        return {
            index: statement
            for index, statement in self._statements.items()
            if statement.outcome is None and statement.action.server == server.name
        }

    async def _start(self, server: LabInstance) -> None:
        await server.start(*([_FILTER] if server.name in self._history.filtered else []), persisted=True)
        self._earlier_unacknowledged[server.name] = 0
        if server is self._fleet.primary:
            await self._slow_link.heal()

    async def _kill_sessions(self, server: LabInstance, *accounts: Account, verb: str = "KILL") -> None:
        users = {account.user for account in accounts}
        await _kill(
            server, [row["Id"] for row in await _query(server, "SHOW PROCESSLIST") if row["User"] in users], verb
        )

    def _execute(self, statement: _Statement) -> None:
        """Run in a thread."""
        action, connection = statement.action, None
        server, account = self._fleet[action.server], self._fleet.credentials.root
        is_lock = isinstance(action, Send) and isinstance(action.operation, op.SetReadLock)
        if isinstance(action, Write):
            account = self._administrator if action.privileged else self._fleet.credentials.app
        try:
            connection = self._lockers.pop(server.name, None) if is_lock else None
            connection = connection or server.connect(account=account, timeout_s=HOUR.total_seconds())
            statement.connection_id = connection.thread_id()  # type: ignore[no-untyped-call]
            with connection.cursor() as cursor:
                if action == Send(action.server, op.ReleaseCommits()) and not self._dialect.mariadb:
                    cursor.execute(_GTIDS)
                    action = Send(action.server, op.ReleaseCommits(_next_gtid(*cursor.fetchall()[0].values())))
                for sql in self._sql(action):
                    cursor.execute(sql)
            outcome = Outcome.DONE
        except pymysql.MySQLError as error:
            is_lost = error_kind(error.args[0]) in (ConnectionLost, ServerUnreachable)
            outcome, statement.error = Outcome.LOST if is_lost else Outcome.REFUSED, str(error)
        if connection is not None and is_lock:
            self._lockers[server.name] = connection
        elif connection is not None and connection.open:
            connection.close()
        statement.outcome = outcome

    def _sql(self, action: Send | Write) -> Sequence[str]:
        if isinstance(action, Write):
            table, size = _TABLES[is_report(action.row)], _LARGE_BYTES if action.large else 0
            return [f"INSERT INTO {table} VALUES ({action.row}, REPEAT('x', {size}))"]
        operation, account = action.operation, self._fleet.credentials.replication
        if isinstance(operation, op.ChangeSource):
            source = self._keys[operation.config.source.host]
            if any(isinstance(other, Write) and other.large for other in self._history.actions):
                source = InstanceKey(self._slow_link.host, self._slow_link.port)
            config = replace(operation.config, source=source, user=account.user, password="", get_public_key=True)
            operation = altered(operation, config=config)
        return [sql.replace(MASK, literal(account.password)) for sql in operation.sql(self._dialect)]

    # States.

    async def _has_reached(self, prober: PymysqlProber, expected: State) -> bool:
        state: State = {outcome_name(index): statement.outcome for index, statement in self._statements.items()}
        state |= dict.fromkeys(map(outcome_name, await self._waiting()), Outcome.WAITS)
        # Outcomes come first: until a statement has ended or waits, the servers may still be in their former state.
        _compare(state, {name: value for name, value in expected.items() if name in state})
        readings = await asyncio.gather(*(read(prober, self._keys[name]) for name in NAMES))
        state |= state_of(dict(zip(NAMES, readings, strict=True)), self._names)
        _compare(state, {name: value for name, value in expected.items() if name in state})
        for fields in await asyncio.gather(*(self._unprobed(server) for server in self._fleet if server.running)):
            state |= fields
        _compare(state, expected)
        return True

    async def _waiting(self) -> list[int]:
        """Return the indexes of the actions whose statements wait for a lock, a replica, or another commit."""
        indexes = []
        for server in self._fleet:
            if server.running and (pending := self._pending(server)):
                sessions = await _query(server, "SHOW PROCESSLIST")
                waiting = {row["Id"] for row in sessions if str(row["State"]).lower().startswith(_WAITS)}
                indexes += [index for index, statement in pending.items() if statement.connection_id in waiting]
        return indexes

    async def _unprobed(self, server: LabInstance) -> State:
        """Return what discovery does not read, or reads with an offset."""
        rows, origins, counters, events = await asyncio.to_thread(self._inspect, server)
        fields = {
            "rows": sorted(row["id"] for row in rows),
            "logged_count": sum(event["Event_type"] == "Gtid" for event in events),
            "has_initial_read_only": not any(is_set_by_hand(row["origin"]) for row in origins),
            "unacknowledged_count": int(counters[0]["Value"]) - self._earlier_unacknowledged[server.name],
        }
        return {f"{server.name}.{field}": value for field, value in fields.items()}

    def _inspect(self, server: LabInstance) -> list[Sequence[dict[str, Any]]]:
        with server.connect(timeout_s=_PATIENCE_S) as connection, connection.cursor() as cursor:

            def fetch(sql: str) -> Sequence[dict[str, Any]]:
                cursor.execute(sql)
                return cursor.fetchall()

            file = fetch(self._dialect.show_binary_log_status)[0]["File"]
            rows = " UNION ALL ".join(f"SELECT id FROM {table}" for table in _TABLES)
            queries = rows, select_origins(self._dialect), self._show_unacknowledged, f"SHOW BINLOG EVENTS IN '{file}'"
            return [fetch(sql) for sql in queries]

    @property
    def _show_unacknowledged(self) -> str:
        return f"SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync_{self._dialect.semi_sync_words[0]}_no_tx'"

    # The reset.

    async def _reset(self) -> None:
        """Bring the servers into the state of new ones."""
        while self._lockers:
            self._lockers.popitem()[1].close()
        for server in self._fleet:
            if server.running and self._pending(server):
                server.kill()
                await server.shutdown()
        self._statements = {}
        await self._slow_link.cut()
        await self._slow_link.heal()
        await asyncio.gather(*(self._detach(server) for server in self._fleet))
        await asyncio.gather(*(self._empty(server) for server in self._fleet))

    async def _detach(self, server: LabInstance) -> None:
        if not server.running:
            await self._start(server)
        dialect = self._dialect
        if not dialect.mariadb:  # An applier with half a transaction takes a minute to stop.
            await _kill(server, [row["id"] for row in await _query(server, _COORDINATORS)])
        operations = op.AllowWriteTransactions(), op.SetSemiSync(source=False), op.StopReplica(), op.ResetReplica()
        await server.execute(
            f"SET SESSION {dialect.transaction_read_only_variable} = OFF",
            *op.render_sql(operations, dialect),
            timeout_s=_PATIENCE_S,
        )

    async def _empty(self, server: LabInstance) -> None:
        dialect, schema = self._dialect, "reports" if server.name in self._history.filtered else ""
        semi_sync = op.SetSemiSync(False, False, 1, HOUR, "AFTER_SYNC", True).variables(dialect)
        if dialect.mariadb:
            clearing = ["SET GLOBAL gtid_slave_pos = '', GLOBAL init_slave = ''"]
            clearing.append(f"SET GLOBAL replicate_ignore_db = '{schema}'")
            clearing.append(f"SET GLOBAL gtid_domain_id = {server.name in self._history.other_domain:d}")
        else:
            clearing = ["RESET PERSIST", "SET GLOBAL offline_mode = OFF"]
            clearing.append(f"CHANGE REPLICATION FILTER REPLICATE_IGNORE_DB = ({schema})")
        await self._kill_sessions(server, self._fleet.credentials.replication)
        await eventually(partial(_has_no_replicas, server), within=_PATIENCE_S, message="the dump threads end")
        await server.execute(
            "SET SESSION sql_log_bin = 0",
            "SET GLOBAL read_only = OFF",
            *(f"DELETE FROM {table}" for table in _TABLES),
            *(f"SET GLOBAL {name} = DEFAULT" for name in (*semi_sync, dialect.net_timeout_variable)),
            "RESET MASTER" if dialect.mariadb else "RESET BINARY LOGS AND GTIDS",
            *clearing,
            *op.SetReadOnly(server is not self._fleet.primary).sql(dialect),
            timeout_s=_PATIENCE_S,
        )
        self._earlier_unacknowledged[server.name] = int((await _query(server, self._show_unacknowledged))[0]["Value"])


def _compare(state: State, expected: State) -> None:
    differences = [
        f"{name} is {state.get(name)} on the server and {value} in the model"
        for name, value in expected.items()
        if state.get(name) != value
    ]
    assert not differences, "\n" + "\n".join(differences)


async def _query(server: LabInstance, sql: str) -> list[dict[str, Any]]:
    return await server.query(sql, timeout_s=_PATIENCE_S)


async def _kill(server: LabInstance, connection_ids: Sequence[int | None], verb: str = "KILL") -> None:
    for connection_id in filter(None, connection_ids):
        with suppress(pymysql.MySQLError):  # It has ended already.
            await server.execute(f"{verb} {connection_id}", timeout_s=_PATIENCE_S)


async def _has_no_replicas(server: LabInstance) -> bool:
    return not any(row["Command"].startswith("Binlog Dump") for row in await _query(server, "SHOW PROCESSLIST"))


async def _purge(server: LabInstance) -> bool:
    """Return whether only the newest file is left: a server keeps one that a replica or a checkpoint still needs."""
    newest = (await _query(server, "SHOW BINARY LOGS"))[-1]["Log_name"]
    await server.execute(f"PURGE BINARY LOGS TO {literal(newest)}", timeout_s=_PATIENCE_S)
    return len(await _query(server, "SHOW BINARY LOGS")) == 1


def _next_gtid(server_uuid: str, owned: str, executed: str) -> str:
    taken = MysqlGtidSet.parse(re.sub(r"#\d+", "", owned)) | MysqlGtidSet.parse(executed)
    return taken.next_gtid(server_uuid)
