"""Recovery's own executor, with sessions on the model and threads of the simulator."""

import asyncio
from collections.abc import Callable, Generator
from concurrent.futures import Future
from datetime import timedelta
from itertools import pairwise
from typing import Any, Final

from services.recovery.controller.state import NodeState
from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.servers.commit_times import Commit
from services.recovery.core.model.servers.inventory import Effect, TableChange
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.execute.accounts import Credentials
from services.recovery.execute.executor import StepExecutor
from services.recovery.execute.settings import ExecutorSettings
from services.recovery.execute.waiting import RetryPolicy
from services.recovery.export.errors import ExportFailed
from services.recovery.export.files import Export
from services.recovery.export.log_starts import LogHead
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.simulation.copies import Witness
from tests.simulation.processes import Process
from tests.simulation.session import RECOVERY, ModelSession
from tests.simulation.threads import ModelLock, ModelThreads, block_on

_ATTEMPT_S: Final = 0.2
"""The pause between two attempts to connect to a vanished host."""


class ModelExecutor(StepExecutor):
    """The executor of one process of recovery; the witness learns which recovery sends an operation."""

    def __init__(self, process: Process, state: NodeState, witness: Witness, connect_timeout: timedelta) -> None:
        connection = ConnectionSettings("primacy", "", connect_timeout=connect_timeout)
        settings = ExecutorSettings(
            connection,
            credentials=Credentials(upstream_password=str, upstream_login=lambda *_: ""),
            servers=lambda: state.snapshot,
        )
        super().__init__(settings, _ModelAdapter(process, settings, witness))

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        RECOVERY.set(command.recovery)
        return await super().execute(command, guard)

    def close(self) -> None:
        self.stop()


class _ModelAdapter:
    def __init__(self, process: Process, settings: ExecutorSettings, witness: Witness) -> None:
        self._process = process
        self._world = process.world
        self._settings = settings
        self._witness = witness

    def session(
        self,
        key: InstanceKey,
        token: int = 0,
        connection: ConnectionSettings | None = None,
        retry: RetryPolicy | None = None,
    ) -> ModelSession:
        timeout = (connection or self._settings.connection).connect_timeout
        return ModelSession(self._process, self._witness, key, token, timeout, self._settings.servers, retry)

    def threads(self, name: str, most: int, started: int = 0) -> ModelThreads:
        return ModelThreads(self._process)

    def lock(self) -> ModelLock:
        return ModelLock(self._process)

    def wait(self, future: Future[Any], timeout_s: float | None) -> bool:
        return future.done() or block_on(self._process, lambda: self._world.until(future.done, timeout_s))

    async def answered_attempt(self, key: InstanceKey, within: timedelta) -> int | None:
        world, host, began_s = self._world, self._process.host, self._world.now_s
        if not await world.until(lambda: world.is_open(host, key.host), within.total_seconds()):
            return None
        number, late_s = divmod(began_s - world.now_s, _ATTEMPT_S)
        await asyncio.sleep(late_s + 2 * world.delay_s(host, key.host))
        return -int(number)

    def lookup_hangs(self, key: InstanceKey) -> bool:
        return False  # The model has no name server.

    def is_unresolvable(self, key: InstanceKey, go_on: Callable[[], None]) -> bool:
        return False

    def has_expired_password(self, key: InstanceKey, user: str) -> bool:
        return False

    def has_other_password(self, key: InstanceKey, user: str, password: str) -> bool:
        return False

    def end_statement(self, key: InstanceKey, connection_id: int) -> None:
        """Kill a clone; in the model, any other statement that waits ends with its session."""
        world = self._world
        if (server := world.server_at(key)) and server.runs and world.is_open(self._process.host, server.host):
            server.is_clone_killed = True
            world.changed()

    def changes_data(self, key: InstanceKey, gtid_set: str) -> bool | None:
        server, gtids = self._world.server_at(key), set(MysqlGtidSet.parse(gtid_set).each())
        if server is None or not server.runs or not self._world.is_open(self._process.host, server.host):
            return None
        logged = server.data.history[server.data.files[0].start :]
        rows = [transaction.row for transaction in logged if transaction.mysql_gtid in gtids]
        return any(row is not None for row in rows) if len(rows) == len(gtids) else None

    def read_log_head(self, key: InstanceKey, file: str) -> LogHead:
        server = self._world.server_at(key)
        for own, following in pairwise(server.data.files if server is not None else ()):
            if own.name == file:
                return LogHead(own.begins_process, following.start > own.start)
        raise ExportFailed(str(key), "there is no such file")

    def log_age(self, key: InstanceKey, log: LogFile) -> timedelta:
        """The model dates a file by the last transaction before it."""
        server = self._world.server_at(key)
        starts = [] if server is None else [file.start for file in server.data.files if file.name == log.name]
        if server is None or not starts:
            raise ExportFailed(str(key), "there is no such file")
        return timedelta(seconds=self._world.now_s - max(server.data.logged_s[: starts[0]][-1:], default=0.0))

    def table_changes(
        self, key: InstanceKey, since: Instance, until: Instance, go_on: Callable[[], None]
    ) -> Generator[TableChange]:
        """Every transaction of the model inserts into its only table."""
        if since.executed_gtid_set != until.executed_gtid_set:
            yield TableChange(Effect.FILLS, "", "")

    def commits_backwards(self, key: InstanceKey, go_on: Callable[[], None]) -> Generator[Commit]:
        raise NotImplementedError("the model has no replication without GTIDs")

    def export(
        self, key: InstanceKey, primary: InstanceKey, show: Callable[[str], None], rewound: str, *, is_comparable: bool
    ) -> Export:
        return Export(key, primary)

    def first_committed(self, key: InstanceKey, tail: bytes) -> str:
        """The model's agent saves the numbers of the rows."""
        server = self._world.server_at(key)
        rows = {str(row) for row in server.data.rows} if server is not None else set()
        return next((f"the insert of {row}" for row in tail.decode().split(",") if row in rows), "")
