"""Threads for code that blocks. Each is a task with a stack of its own, so the loop decides when it runs."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any

import greenlet  # type: ignore[import-untyped]

if TYPE_CHECKING:
    from tests.simulation.processes import Process


def block_on[T](process: Process, start: Callable[[], Awaitable[T]]) -> T:
    """Suspend the calling thread until a result is there. A thread of a killed process only unwinds."""
    if not process.is_alive:
        raise asyncio.CancelledError
    result: T = greenlet.getcurrent().parent.switch(start())
    return result


async def _run[T](call: Callable[[], T]) -> T:
    thread = greenlet.greenlet(call)
    thread.gr_context = copy_context()
    value = thread.switch()
    while not thread.dead:
        try:
            result = await value
        except BaseException as error:  # noqa: BLE001  It is raised in the thread.
            value = thread.throw(error)
        else:
            value = thread.switch(result)
    outcome: T = value
    return outcome


class ModelThreads:
    """A pool without a limit."""

    def __init__(self, process: Process) -> None:
        self._process = process

    def submit(self, call: Callable[..., Any], /, *arguments: Any) -> Future[Any]:
        future: Future[Any] = Future()

        async def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(await _run(partial(call, *arguments)))
                except Exception as error:  # noqa: BLE001  The future raises it.
                    future.set_exception(error)
                self._process.world.changed()

        self._process.spawn(run(), copy_context())
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Do nothing: no thread is idle."""


class ModelLock:
    """A mutex for these threads."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._is_locked = False

    def acquire(self, blocking: bool = True) -> bool:
        while self._is_locked and blocking:
            block_on(self._process, lambda: self._process.world.until(lambda: not self._is_locked))
        was_free, self._is_locked = not self._is_locked, True
        return was_free

    def release(self) -> None:
        self._is_locked = False
        self._process.world.changed()

    def locked(self) -> bool:
        return self._is_locked
