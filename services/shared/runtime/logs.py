"""Logs: events with a constant name and fields, on standard error; JSON lines, or readable ones on a terminal.

Every line of a recovery has its id and that of its trace, whichever module writes it: see `log_with`.

SIGUSR1 switches a running process to the level DEBUG, and back.
"""

import json
import logging
import signal
import sys
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from datetime import UTC, datetime
from threading import Barrier
from typing import Final, Self, TextIO

from services.shared.wording import escape_controls, without_url_secrets

_STANDARD: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
_common: Final[ContextVar[Mapping[str, str]]] = ContextVar("common_log_fields", default=frozendict())


def log_with(**fields: str) -> None:
    """Add fields to all further lines of this task, its tasks and their `TaskThreads`; omit an empty one."""
    _common.set({name: value for name, value in {**_common.get(), **fields}.items() if value})


class TaskThreads(ThreadPoolExecutor):
    """A thread pool whose functions log with the fields of the task that submits them."""

    @classmethod
    def started(cls, number: int, name: str, most: int = 0) -> Self:
        """Return a pool in which `number` threads run already; further ones start on demand, up to `most`.

        To start one, the event loop waits until it runs: 0.5 s for dozens while others compute, as in a large failover.
        """
        pool, together = cls(max(number, most), thread_name_prefix=name), Barrier(number + 1)
        for _ in range(number):
            pool.submit(together.wait)
        together.wait()
        return pool

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Run a function in a thread."""
        return super().submit(copy_context().run, lambda: fn(*args, **kwargs))


def _fields(record: logging.LogRecord) -> dict[str, object]:
    return {**_common.get(), **{name: value for name, value in vars(record).items() if name not in _STANDARD}}


class JsonFormatter(logging.Formatter):
    """Formats a record as one JSON object: time, level, service, node, event, then the fields given as `extra`."""

    def __init__(self, service: str, node: str) -> None:
        super().__init__()
        self._service = service
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, without a newline."""
        line: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            # Tasks name their service with `log_with`. A thread has only the name of its module, `services.NAME.…`.
            "service": self._service or record.name.removeprefix("services.").partition(".")[0],
            "node": self._node,
            "event": record.getMessage(),
        }
        line.update(_fields(record))
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return escape_controls(json.dumps(line, default=str, ensure_ascii=False))


class TextFormatter(logging.Formatter):
    """Formats a record as a line for people: time, level, event, then the fields given as `extra`."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, without a newline; a traceback follows on further lines."""
        time = datetime.fromtimestamp(record.created).astimezone().strftime("%H:%M:%S.%f")[:-3]
        fields = (f"{name}={value}" for name, value in _fields(record).items())
        line = escape_controls(" ".join((time, f"{record.levelname:<7}", record.getMessage(), *fields)))
        traceback = self.formatException(record.exc_info).splitlines() if record.exc_info else ()
        return "\n".join((line, *map(escape_controls, traceback)))


class SecretFreeHandler(logging.StreamHandler[TextIO]):
    """Cuts URLs, also those in the lines of libraries and in tracebacks."""

    def format(self, record: logging.LogRecord) -> str:
        return without_url_secrets(super().format(record))


class RecentLines(logging.Handler):
    """Keeps the last lines in memory, for a support bundle: no process can read back its standard error."""

    def __init__(self, max_size: int = 2_000_000) -> None:
        super().__init__()
        self.lines: deque[str] = deque()
        self._free_size = max_size

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.lines.append(without_url_secrets(self.format(record)))
        except Exception:  # noqa: BLE001  As in every handler, a bad record must not fail its caller.
            self.handleError(record)
            return
        self._free_size -= len(self.lines[-1])
        while self._free_size < 0:
            self._free_size += len(self.lines.popleft())


_recent: Final = RecentLines()


def list_recent_lines() -> list[str]:
    return list(_recent.lines)


def start_logging(service: str, node: str, level: str, stream: TextIO | None = None) -> None:
    """Send all logs of this process to a stream, by default standard error; `service` is empty if it runs several."""
    handler = SecretFreeHandler(stream or sys.stderr)
    handler.setFormatter(TextFormatter() if handler.stream.isatty() else JsonFormatter(service, node))
    _recent.setFormatter(JsonFormatter(service, node))
    logging.basicConfig(level=level, handlers=[handler, _recent], force=True)
    configured = logging.getLogger().level

    def switch(_number: int, _frame: object) -> None:
        root = logging.getLogger()
        root.setLevel(configured if root.level == logging.DEBUG else logging.DEBUG)
        root.warning("logging.level_changed", extra={"log_level": logging.getLevelName(root.level)})

    signal.signal(signal.SIGUSR1, switch)
