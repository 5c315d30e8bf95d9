"""Promotions of servers that respond in a hostile way: another one is chosen, and the recovery goes on."""

import threading
from collections.abc import Callable
from copy import replace
from datetime import timedelta

import pytest

from services.recovery.core.model.operations import DEFAULT_DIALECT, Operation, SetReadOnly, SetSemiSync
from services.recovery.core.model.step import StepKind, StepState, make_step
from services.recovery.core.model.steps.promote import PromoteCommand, promote_step
from services.recovery.execute.mysql.adapter import MysqlExecutor
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.shared.mysql.connect import ConnectionSettings
from tests.support.mysql_stand_in import Answer, mysql_stand_in
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.topologies import RECOVERY, primary, replica


def _server(server_id: str, holder: int | None = None) -> Callable[[str], Answer]:
    """Return the answers of a server that reports read-only whatever it is told.

    Args:
        holder: The session that holds the global read lock, and that cannot be killed.
    """

    def answer(statement: str) -> Answer:
        if holder is not None and "metadata_locks" in statement:
            return [{"id": holder}]
        if statement.startswith("KILL"):
            return 1095, f"You are not owner of thread {holder}"
        if statement.startswith("SELECT GET_LOCK"):
            return [{"got": 1, "holder": None, "mine": 1}]
        if statement.startswith("SELECT @@GLOBAL."):
            names = [each.rpartition(" AS ")[2] for each in statement.removeprefix("SELECT ").split(", ")]
            guards = dict.fromkeys(("read_only", "super_read_only"), "1")
            return [{**dict.fromkeys(names, ""), **guards, "server_id": server_id}]
        return [] if statement.startswith(("SELECT", "SHOW")) else None

    return answer


@pytest.mark.parametrize(
    ("answers", "problem"),
    [
        pytest.param(_server("7"), "still read-only: read_only is on", id="stays-read-only"),
        pytest.param(_server("no number"), "unexpected response", id="nonsense"),
        pytest.param(_server("7", holder=20), "session 20 holds the global read lock", id="locked-by-root"),
    ],
)
async def test_promotion_fails_in_a_known_state(answers: Callable[[str], Answer], problem: str) -> None:
    with mysql_stand_in(answers) as server:
        chosen, failed = replace(replica("a"), key=server.key, version="8.4.2"), primary()
        executor = MysqlExecutor(ExecutorSettings(ConnectionSettings("user", "")))
        command = PromoteCommand(promote_step(chosen, failed), RECOVERY, chosen)
        result = await executor.execute(command, FakeLease(7, renewed=timedelta(hours=1)).guard())
        executor.stop()
    assert result.state is StepState.FAILED, result.error
    assert problem in result.error
    assert ("SET GLOBAL read_only = OFF" in server.statements) is ("read_only is on" in problem)


@pytest.mark.parametrize(("last", "unpromoted"), [(SetSemiSync(source=True), True), (SetReadOnly(False), False)])
@pytest.mark.slow
async def test_server_that_hangs_is_unpromoted_only_before_writes_are_enabled(
    last: Operation, unpromoted: bool
) -> None:
    hangs, test_ended, healthy = threading.Event(), threading.Event(), _server("7")

    def answer(statement: str) -> Answer:
        if hangs.is_set() or statement in last.sql(DEFAULT_DIALECT):
            hangs.set()
            test_ended.wait()
        return healthy(statement)

    with mysql_stand_in(answer) as server:
        chosen, short = replace(replica("a"), key=server.key, version="8.4.2"), timedelta(milliseconds=500)
        connection = ConnectionSettings("user", "", connect_timeout=short, read_timeout=short)
        executor = MysqlExecutor(ExecutorSettings(connection, StepLimits(statement=short, semi_sync=short)))
        step = make_step(chosen, StepKind.PROMOTE, (SetSemiSync(source=True), SetReadOnly(False)))
        result = await executor.execute(PromoteCommand(step, RECOVERY, chosen), FakeLease(7).guard())
        executor.stop()
        test_ended.set()
    assert result.state is (StepState.FAILED if unpromoted else StepState.UNKNOWN), result.error
