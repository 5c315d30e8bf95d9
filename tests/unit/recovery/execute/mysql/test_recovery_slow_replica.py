"""Replicas that delay a failover as long as they can: it waits for each of them once, and for a limited time."""

import time
from collections.abc import Callable
from copy import replace
from datetime import timedelta

import pytest

from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.freeze import FreezeCommand, freeze_steps
from services.recovery.core.model.steps.promote import PromoteCommand, promote_step
from services.recovery.execute.mysql.adapter import MysqlExecutor
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.shared.mysql.connect import ConnectionSettings
from tests.support.mysql_stand_in import Answer, mysql_stand_in
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.topologies import READ, RECOVERY, P, primary, replica

_CHANNEL = {
    "Channel_Name": "",
    "Source_Host": P.host,
    "Source_Port": str(P.port),
    "Replica_IO_Running": "Yes",
    "Replica_SQL_Running": "Yes",
    "Auto_Position": "1",
}


def _replica(delay_s: float) -> Callable[[str], Answer]:
    """Return the answers of a server that completes each statement and does nothing."""

    def answer(statement: str) -> Answer:
        time.sleep(delay_s)
        if "GET_LOCK" in statement:
            return [{"got": 1, "holder": None, "mine": 1}]
        if statement.startswith("SELECT @@GLOBAL."):
            names = [each.rpartition(" AS ")[2] for each in statement.removeprefix("SELECT ").split(", ")]
            return [{**dict.fromkeys(names, ""), "server_id": "7", "read_only": "1", "super_read_only": "1"}]
        if statement.startswith("SHOW REPLICA STATUS"):
            return [_CHANNEL]
        return [] if statement.startswith(("SELECT", "SHOW")) else None

    return answer


@pytest.mark.parametrize(
    ("delay_s", "problem"),
    [
        pytest.param(0.15, "no complete answer within 0.4 s", id="slow"),
        pytest.param(0, "reports that it still receives", id="does nothing"),
    ],
)
async def test_replica_that_does_not_stop_receiving_is_left_out(delay_s: float, problem: str) -> None:
    with mysql_stand_in(_replica(delay_s)) as server:
        slow = replace(replica("a"), key=server.key, version="8.4.2", reading=READ)
        limits = StepLimits(replica=timedelta(seconds=0.4 if delay_s else 30))
        executor = MysqlExecutor(ExecutorSettings(ConnectionSettings("user", ""), limits))
        (step,) = freeze_steps([slow], P)
        guard = FakeLease(7, renewed=timedelta(hours=1)).guard()
        result = await executor.execute(FreezeCommand(step, RECOVERY, slow), guard)
        assert (result.state is StepState.DONE, result.reading) == (False, None)
        assert problem in result.error
        if delay_s:
            promote = PromoteCommand(promote_step(slow, primary()), RECOVERY, slow)
            result = await executor.execute(promote, guard)
            assert (result.state, result.dead) == (StepState.FAILED, True), "another one can be chosen"
        executor.stop()


async def test_io_thread_that_somebody_starts_at_the_same_moment_is_stopped_again() -> None:
    stops = 0

    def answer(statement: str) -> Answer:
        nonlocal stops
        stops += statement.startswith("STOP REPLICA")
        receives = "Yes" if stops < 2 else "No"
        shown = statement.startswith("SHOW REPLICA STATUS")
        return [{**_CHANNEL, "Replica_IO_Running": receives}] if shown else _replica(0)(statement)

    with mysql_stand_in(answer) as server:
        started = replace(replica("a"), key=server.key, version="8.4.2", reading=READ)
        executor = MysqlExecutor(ExecutorSettings(ConnectionSettings("user", "")))
        (step,) = freeze_steps([started], P)
        guard = FakeLease(7, renewed=timedelta(hours=1)).guard()
        result = await executor.execute(FreezeCommand(step, RECOVERY, started), guard)
        assert (result.state, stops) == (StepState.DONE, 2)
        executor.stop()
