"""Starts the processes of `primacy up`: by a fork the first time, and as a new interpreter after a crash.

Imports are most of the time of a start, and most of the memory of an idle service. So this process imports the services
once, and its forks share the modules. gRPC does not survive a fork once it has threads, so all forks are made before
anything else runs. A process that is restarted imports the code that is installed by then, as under systemd.

Each process has its output in its log, gets no Ctrl-C from the terminal, and gets SIGTERM when this process ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import multiprocessing
import os
import signal
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import BinaryIO, Final, TypeAlias

from services.ctl.up.layout import ProcessSpec
from services.shared.runtime.interpreter import PYTHON

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_NAME: Final = 15
_END_WITH_PARENT: Final = f"""\
import ctypes, os, sys
ctypes.CDLL(None).prctl({_PR_SET_PDEATHSIG}, {signal.SIGTERM:d})
if os.getppid() == int(sys.argv[1]):  # Otherwise the parent has ended already.
    os.execv(sys.argv[2], sys.argv[2:])
"""
_IMPORTED_LATER: Final = ("encodings.idna", "sqlalchemy.dialects.sqlite")
"""What several services would import for themselves while they start."""
_LOG_KEPT_BYTES: Final = 16 * 1024 * 1024
"""A larger log is renamed (`.1`) when its process starts."""


class Fork:
    """A forked service, with the methods of `asyncio.subprocess.Process` that a supervisor needs."""

    def __init__(self, spec: ProcessSpec) -> None:
        """Fork this process; may raise `OSError`."""
        with _open_log(spec.log_file) as log:
            context = multiprocessing.get_context("fork")
            self._process = context.Process(target=_become, args=(spec, log, os.getpid()), daemon=True)
            self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid
        self.terminate, self.kill = self._process.terminate, self._process.kill
        self._ended = asyncio.Event()

    @property
    def returncode(self) -> int | None:
        """The exit code; negative = killed by this signal; None = running."""
        return self._process.exitcode

    async def wait(self) -> None:
        """Wait until it has ended."""
        asyncio.get_running_loop().add_reader(self._process.sentinel, self._reap)
        await self._ended.wait()

    def _reap(self) -> None:
        asyncio.get_running_loop().remove_reader(self._process.sentinel)
        self._process.join()
        self._ended.set()


Process: TypeAlias = Fork | asyncio.subprocess.Process


def fork_services(specs: Sequence[ProcessSpec]) -> dict[str, Fork]:
    """Import the services and fork them; return the processes by name. Call it before gRPC or an event loop is used.

    A process is left out if it cannot be forked, and all are if this process has threads: `start` is for those.
    """
    gc.disable()  # A collection in a fork would write to every object, and so copy all pages.
    for module in (*map(_main_module, specs), *_IMPORTED_LATER):
        import_module(module)
    gc.freeze()
    gc.enable()
    forks = {}
    for spec in specs if len(list(Path("/proc/self/task").iterdir())) == 1 else ():
        with contextlib.suppress(OSError):
            forks[spec.name] = Fork(spec)
    return forks


def _main_module(spec: ProcessSpec) -> str:
    return f"{spec.program[-1]}.__main__"


def _become(spec: ProcessSpec, log: BinaryIO, parent_pid: int) -> None:
    """Run a service in a new fork."""
    os.setsid()
    libc = ctypes.CDLL(None)
    libc.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
    libc.prctl(_PR_SET_NAME, spec.service.label.encode())  # For `top`: all forks have the command line of `up`.
    if os.getppid() != parent_pid:
        return
    with log, Path(os.devnull).open("rb") as nothing:
        for number, file in enumerate((nothing, log, log)):
            os.dup2(file.fileno(), number)
    os.environ.update(spec.environment)
    sys.argv = [spec.program[-1]]
    sys.exit(import_module(_main_module(spec)).main())


def child_command(*arguments: str) -> tuple[str, ...]:
    """Return a command line that runs Python with arguments, and gets SIGTERM when this process ends."""
    # `preexec_fn` would fork this interpreter, which is unsafe while gRPC has threads.
    return (*PYTHON, "-S", "-c", _END_WITH_PARENT, str(os.getpid()), *PYTHON, *arguments)


async def start(spec: ProcessSpec) -> asyncio.subprocess.Process:
    """Start a process in a new interpreter; may raise `OSError`."""
    with _open_log(spec.log_file) as log:
        return await asyncio.create_subprocess_exec(
            *child_command(*spec.program),
            env={**os.environ, **spec.environment},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )


def _open_log(log_file: Path) -> BinaryIO:
    log_file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if log_file.exists() and log_file.stat().st_size > _LOG_KEPT_BYTES:
        log_file.replace(log_file.with_suffix(".log.1"))
    return log_file.open("ab")


async def stop(process: Process, grace_s: float, hurry: asyncio.Event) -> bool:
    """End a process by SIGTERM, after `grace_s` or in a `hurry` by SIGKILL; return whether it ended by itself."""
    with contextlib.suppress(ProcessLookupError):
        process.terminate()
    waits = [asyncio.create_task(process.wait()), asyncio.create_task(hurry.wait())]
    await asyncio.wait(waits, timeout=grace_s, return_when=asyncio.FIRST_COMPLETED)
    for task in waits:
        task.cancel()
    if process.returncode is not None:
        return True
    with contextlib.suppress(ProcessLookupError):
        process.kill()
    await process.wait()
    return False
