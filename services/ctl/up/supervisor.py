"""The events of `primacy up`, and the supervisor of several nodes, each of which is a child process.

Each process has a task: it starts the process, waits until it listens, then until it ends, and restarts it, with a
longer delay after every consecutive crash. If a process is misconfigured at its first start, all are stopped. Once it
has listened, it is always retried: a mistake in an edited file must not end the other nodes. Processes end with
their parent, and are stopped with SIGTERM before SIGKILL.
"""

import asyncio
import contextlib
import enum
import time
from asyncio.subprocess import Process
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Final, Required, TypedDict

from primacy.recovery.v1 import recovery_pb2

from services.ctl.text import Line, bad, dim, good, line, span_text, strong, warn
from services.ctl.up.layout import NodeSpec, ServiceSpec
from services.ctl.up.node import STOP_S
from services.ctl.up.processes import start, stop
from services.shared.runtime.config.values import EXIT_CONFIG

_TAIL_BYTES: Final = 4096
_LINE_LENGTH: Final = 300


async def listens(host_port: str) -> bool:
    """Return whether an address accepts connections."""
    host, _, port = host_port.rpartition(":")
    try:
        async with asyncio.timeout(1):
            _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
    except OSError:
        return False
    if writer.get_extra_info("sockname") == writer.get_extra_info("peername"):
        # A connection to itself: there is no listener, and the kernel chose the target port as the local port.
        writer.transport.abort()
        return False
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return True


def last_words(log_file: Path) -> str:
    """Return the last line of a log, shortened; empty when there is none."""
    try:
        with log_file.open("rb") as log:
            log.seek(max(0, log_file.stat().st_size - _TAIL_BYTES))
            lines = log.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    return next((content.strip()[:_LINE_LENGTH] for content in reversed(lines) if content.strip()), "")


FIRST_DELAY: Final = timedelta(milliseconds=250)
MAX_DELAY: Final = timedelta(seconds=30)
FORGIVEN_AFTER: Final = timedelta(seconds=60)
"""After running this long, a process is considered stable: the next crash counts as the first one."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """Number of consecutive crashes of a process, without a stable run in between."""

    crashes: int = 0

    def after_crash(self, ran_for: timedelta) -> Backoff:
        """Return the state after a crash of a process that had been running for the given time."""
        return Backoff(1 if ran_for >= FORGIVEN_AFTER else self.crashes + 1)

    @property
    def delay(self) -> timedelta:
        """Delay before the next start: doubled with every consecutive crash, up to a maximum."""
        if self.crashes == 0:
            return timedelta()
        doublings = min(self.crashes - 1, 16)  # Avoids an overflow; the maximum delay is reached long before.
        return min(FIRST_DELAY * (1 << doublings), MAX_DELAY)


class EventKind(enum.StrEnum):
    """What happened to a process."""

    LISTENING = "listening"
    CRASHED = "crashed"
    MISCONFIGURED = "misconfigured"
    KILLED = "killed"


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happened to a process.

    Attributes:
        exit_code: Exit code; negative = killed by this signal; None = running.
        restart_in: Time until the restart; None = no restart.
        last_words: The reason for its end, or the last line of its log.
        service: The service that listens or has failed; None = it is not known.
    """

    kind: EventKind
    node: NodeSpec
    pid: int
    exit_code: int | None = None
    restart_in: timedelta | None = None
    last_words: str = ""
    service: ServiceSpec | None = None


def event_line(event: Event) -> Line:
    who = strong(f"{(event.service or event.node).name:<16}")
    match event.kind:
        case EventKind.LISTENING:
            assert event.service is not None
            return line(who, " ", good("listens"), f" on {event.service.listen}  ", dim(f"{event.node.log_file}"))
        case EventKind.CRASHED:
            return line(who, " ", bad("ended"), f" {_how(event)}{_again(event)}", dim(_log_hint(event)))
        case EventKind.MISCONFIGURED:
            return line(who, " ", bad("cannot start"), _again(event), _log_hint(event))
        case EventKind.KILLED:
            return line(who, " ", warn("was killed because it did not stop in time"))


def _again(event: Event) -> str:
    return f"; restarts in {span_text(event.restart_in)}" if event.restart_in is not None else ""


def _how(event: Event) -> str:
    if event.exit_code is not None and event.exit_code < 0:
        return f"by signal {-event.exit_code}"
    return f"with code {event.exit_code}"


def _log_hint(event: Event) -> str:
    return f": {event.last_words}" if event.last_words else f": see {event.node.log_file}"


class UpEvent(TypedDict, total=False):
    """One line per event. `ready` has `nodes`, `console` and `mode`, `recovery` has `recovery`, `stopped` no more.

    The events of a node have all other fields; `service` and `listen` are empty if the failed service is not known.
    """

    event: Required[str]
    node: str
    service: str
    listen: str
    pid: int
    log: str
    exit_code: int | None
    restart_in_s: float | None
    last_words: str
    nodes: str
    console: str
    mode: str
    recovery: recovery_pb2.Recovery


def event_json(event: Event) -> UpEvent:
    return {
        "event": event.kind.value,
        "node": event.node.name,
        "service": event.service.service.label if event.service else "",
        "listen": event.service.listen if event.service else "",
        "pid": event.pid,
        "log": str(event.node.log_file),
        "exit_code": event.exit_code,
        "restart_in_s": None if event.restart_in is None else event.restart_in.total_seconds(),
        "last_words": event.last_words,
    }


_LOOK_AGAIN_S: Final = 0.1


async def announce(node: NodeSpec, pid: int, report: Callable[[Event], None]) -> None:
    """Report each service of a node once it listens."""
    for service in node.services:
        while not await listens(service.listen):  # noqa: ASYNC110  There is no event for a port.
            await asyncio.sleep(_LOOK_AGAIN_S)
        report(Event(EventKind.LISTENING, node, pid, service=service))


class Supervisor:
    """Runs processes. `stop` stops them all; a second `stop` kills them."""

    def __init__(self, specs: Sequence[NodeSpec], report: Callable[[Event], None]) -> None:
        self._specs = tuple(specs)
        self._report = report
        self._stopping = asyncio.Event()
        self._hurry = asyncio.Event()
        self._listening: set[str] = set()
        self._all_listen = asyncio.Event()
        self._unable: set[str] = set()

    def stop(self) -> None:
        """Stop all processes; if called again, kill them."""
        if self._stopping.is_set():
            self._hurry.set()
        self._stopping.set()

    async def all_listen(self) -> None:
        """Wait until every process has accepted connections once."""
        await self._all_listen.wait()

    async def run(self) -> bool:
        """Keep the processes running until `stop` or a failed first start. Return False if one could not be started."""
        async with asyncio.TaskGroup() as tasks:
            for spec in self._specs:
                tasks.create_task(self._keep_running(spec))
        return not self._unable

    async def _keep_running(self, spec: NodeSpec) -> None:
        backoff = Backoff()
        while not self._stopping.is_set():
            started = time.monotonic()
            try:
                process = await start(spec)
            except OSError as error:  # The log cannot be written, or there are too many processes.
                backoff = backoff.after_crash(timedelta())
                words = f"{error.strerror}: {error.filename}" if error.filename else str(error)
                self._report(self._misconfigured(spec, 0, None, backoff, words))
            else:
                if not await self._until_end(spec, process):
                    return
                backoff = backoff.after_crash(timedelta(seconds=time.monotonic() - started))
                self._report(self._ended(spec, process, backoff))
            await self._pause(backoff.delay.total_seconds())

    async def _until_end(self, spec: NodeSpec, process: Process) -> bool:
        """Wait for the end of a process; return False if it was stopped on request."""
        waits = [asyncio.create_task(process.wait()), asyncio.create_task(self._stopping.wait())]
        announcing = asyncio.create_task(self._announce(spec, process))
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            if process.returncode is not None and not self._stopping.is_set():
                return True
            await self._end(spec, process)
            return False
        finally:
            for task in (*waits, announcing):
                task.cancel()

    async def _end(self, spec: NodeSpec, process: Process) -> None:
        if process.returncode is None and not await stop(process, STOP_S + 1, self._hurry):
            self._report(Event(EventKind.KILLED, spec, process.pid, process.returncode))

    async def _announce(self, spec: NodeSpec, process: Process) -> None:
        await announce(spec, process.pid, self._report)
        self._unable.discard(spec.name)
        self._listening.add(spec.name)
        if len(self._listening) == len(self._specs):
            self._all_listen.set()

    def _ended(self, spec: NodeSpec, process: Process, backoff: Backoff) -> Event:
        words = last_words(spec.log_file)
        if process.returncode == EXIT_CONFIG:
            return self._misconfigured(spec, process.pid, process.returncode, backoff, words)
        return Event(EventKind.CRASHED, spec, process.pid, process.returncode, backoff.delay, words)

    def _misconfigured(self, spec: NodeSpec, pid: int, exit_code: int | None, backoff: Backoff, words: str) -> Event:
        self._unable.add(spec.name)
        if spec.name not in self._listening:
            self._stopping.set()
        delay = None if self._stopping.is_set() else backoff.delay
        return Event(EventKind.MISCONFIGURED, spec, pid, exit_code, delay, words)

    async def _pause(self, seconds: float) -> None:
        """Wait, but at most until `stop`."""
        try:
            await asyncio.wait_for(self._stopping.wait(), seconds)
        except TimeoutError:
            return
