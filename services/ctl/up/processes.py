"""Starts the nodes of `primacy up --nodes` as child processes.

Each process has its output in its log, gets no Ctrl-C from the terminal, and gets SIGTERM when this process ends.
"""

import asyncio
import contextlib
import os
import signal
from pathlib import Path
from typing import Final, TextIO

from services.ctl.up.layout import NodeSpec
from services.shared.runtime.interpreter import PYTHON

_PR_SET_PDEATHSIG: Final = 1
_END_WITH_PARENT: Final = f"""\
import ctypes, os, sys
ctypes.CDLL(None).prctl({_PR_SET_PDEATHSIG}, {signal.SIGTERM:d})
if os.getppid() == int(sys.argv[1]):  # Otherwise the parent has ended already.
    os.execv(sys.argv[2], sys.argv[2:])
"""
_LOG_KEPT_BYTES: Final = 16 * 1024 * 1024
"""A larger log is renamed (`.1`) when its process starts."""


def child_command(*arguments: str) -> tuple[str, ...]:
    """Return a command line that runs Python with arguments, and gets SIGTERM when this process ends."""
    # `preexec_fn` would fork this interpreter, which is unsafe while gRPC has threads.
    return (*PYTHON, "-S", "-c", _END_WITH_PARENT, str(os.getpid()), *PYTHON, *arguments)


async def start(spec: NodeSpec) -> asyncio.subprocess.Process:
    """Start a process in a new interpreter; may raise `OSError`."""
    with open_log(spec.log_file) as log:
        return await asyncio.create_subprocess_exec(
            *child_command(*spec.program),
            env={**os.environ, **spec.environment},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )


def open_log(log_file: Path) -> TextIO:
    log_file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if log_file.exists() and log_file.stat().st_size > _LOG_KEPT_BYTES:
        log_file.replace(log_file.with_suffix(".log.1"))
    return log_file.open("a", encoding="utf-8")


async def stop(process: asyncio.subprocess.Process, grace_s: float, hurry: asyncio.Event) -> bool:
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
