"""Lanes of the executor: what takes long at one server keeps nobody waiting who asks another one."""

import asyncio
import contextlib
import select
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Any

from lab.eventually import eventually
from services.recovery.core.model.errors import LeaseLost
from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.model.steps.fence import FenceCommand
from services.recovery.core.model.steps.rebuild import CopyCommand
from services.recovery.execute.executor import StepExecutor
from services.recovery.execute.mysql.adapter import MysqlAdapter, MysqlExecutor, MysqlSession
from services.recovery.execute.settings import ExecutorSettings
from services.recovery.execute.slots import IdleSessions
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.support.mysql_stand_in import mysql_stand_in
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.topologies import READ, RECOVERY, P, primary


async def test_copies_that_take_hours_keep_no_other_server_waiting() -> None:
    executor = MysqlExecutor(ExecutorSettings(ConnectionSettings("u", "p"), server_threads=1))
    slot = executor._slot(P)
    slot.lock.acquire()  # As if the copy were being made.
    command = CopyCommand(Step(1, StepKind.COPY, P, source=InstanceKey("a", 3306)), RECOVERY, primary())
    copy = asyncio.create_task(executor.execute(command, FakeLease(7).guard()))
    try:
        await asyncio.sleep(0)
        nobody = primary(key=InstanceKey("127.0.0.1", 1))
        async with asyncio.timeout(timedelta(seconds=5).total_seconds()):
            found = await executor.read(nobody)
        assert not found.reading.last_check_valid
        assert not copy.done()
    finally:
        slot.released = True
        slot.lock.release()
        with contextlib.suppress(LeaseLost):
            await copy
        executor.stop()


async def test_many_slow_replicas_of_one_primary_keep_no_other_cluster_waiting() -> None:
    limit = timedelta(seconds=20)
    patient = ConnectionSettings("u", "p", connect_timeout=limit, read_timeout=limit)
    executor = MysqlExecutor(ExecutorSettings(patient, server_threads=2))
    with contextlib.ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)]
        slow = [primary(key=InstanceKey("127.0.0.1", port)) for port in ports]
        executor.prepare(primary(), slow, 7)
        async with asyncio.timeout(5):
            found = await executor.read(primary(key=InstanceKey("127.0.0.1", 1)))
        assert not found.reading.last_check_valid
        executor.release([each.key for each in slow])
        executor.stop()


async def test_hung_primary_is_waited_for_once_and_not_again_by_its_fence() -> None:
    executor = MysqlExecutor(ExecutorSettings(ConnectionSettings("u", "p")))
    with socket.create_server(("127.0.0.1", 0)) as hung:  # The kernel takes connections, and nobody answers them.
        hung.setblocking(False)
        failed = primary(key=InstanceKey("127.0.0.1", hung.getsockname()[1]))
        await connect_ahead(executor, failed, hung)
        command = FenceCommand(Step(1, StepKind.FENCE, failed.key), RECOVERY, failed, urgent=True)
        for attempts in (1, 1):  # The first one was made ahead; a later fence makes its own.
            result = await executor.execute(command, FakeLease(7).guard())
            assert (result.state, result.dead) == (StepState.FAILED, True)
            assert "not reached" in result.error
            assert len(list(connections(hung))) == attempts
        await connect_ahead(executor, failed, hung)
        beside = replace(command, urgent=False)  # It woke up a moment ago, and may be busy.
        await executor.execute(beside, FakeLease(7).guard())
        assert len(list(connections(hung))) == 2
    executor.stop()


class LateFirstCall(ThreadPoolExecutor):
    """Keeps its first call in `late`, like a thread that gets no processor."""

    late: Callable[[], object] | None = None

    def submit(self, call: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Future[Any]:
        if self.late is not None:
            return super().submit(call, *arguments, **keywords)
        self.late = partial(call, *arguments, **keywords)
        return Future()


async def test_fence_that_overtakes_the_attempt_in_advance_leaves_the_next_fence_its_own() -> None:
    fences, settings = LateFirstCall(), ExecutorSettings(ConnectionSettings("u", "p"))

    class StarvedAdapter(MysqlAdapter):
        def threads(self, name: str, most: int, started: int = 0) -> Any:
            return fences if name == "fences" else super().threads(name, most, started)

    executor = StepExecutor(settings, StarvedAdapter(settings))
    with socket.create_server(("127.0.0.1", 0)) as hung, contextlib.ExitStack() as cleanup:
        cleanup.callback(executor.stop)
        hung.setblocking(False)
        failed = primary(key=InstanceKey("127.0.0.1", hung.getsockname()[1]))
        command = FenceCommand(Step(1, StepKind.FENCE, failed.key), RECOVERY, failed, urgent=True)
        executor.prepare(failed, (), 7)
        await executor.execute(command, FakeLease(7).guard())
        assert fences.late is not None
        await asyncio.to_thread(fences.late)
        assert list(connections(hung))

        await executor.execute(command, FakeLease(7).guard())

        assert len(list(connections(hung))) == 1


async def connect_ahead(executor: MysqlExecutor, failed: Instance, server: socket.socket) -> None:
    """Return once the attempt has begun. In a recovery, it has the time of the registration for that."""
    executor.prepare(failed, (), 7)
    await eventually(lambda: bool(select.select([server], [], [], 0)[0]), within=10)


def connections(server: socket.socket) -> Iterator[socket.socket]:
    with contextlib.suppress(BlockingIOError):
        while True:
            connection, _ = server.accept()
            connection.close()
            yield connection


async def test_session_that_stood_by_too_late_is_closed() -> None:
    stopped, made = threading.Event(), list[MysqlSession]()

    def make(key: InstanceKey, token: int) -> MysqlSession:
        made.append(MysqlSession(key, ConnectionSettings("u", "p"), token))
        assert stopped.wait(10)
        return made[0]

    standing = IdleSessions(make, ThreadPoolExecutor(1, "idle"))
    with mysql_stand_in(lambda _: None) as server:
        standing.keep([primary(key=server.key, reading=READ)], 7)
        await eventually(lambda: bool(made), within=10)
        standing.stop()
        stopped.set()
        await eventually(lambda: not any(each.name.startswith("idle") for each in threading.enumerate()), within=10)
        assert (server.connections, made[0].is_open) == (1, False)
