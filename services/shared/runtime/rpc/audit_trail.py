"""Writes records of calls to the log of this service, to a file or syslog, and to the group's audit log.

No call waits for this. A thread writes the file or syslog, because either may hang. Records that cannot be replicated
in time are still in the log of the service.
"""

import asyncio
import logging
import os
import queue
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from itertools import islice
from logging.handlers import SysLogHandler
from typing import Any, Final, NoReturn

import grpc
from google.protobuf import json_format
from primacy.consensus.v1 import audit_pb2 as pb
from primacy.consensus.v1 import state_pb2
from primacy.consensus.v1 import state_pb2_grpc as pb_grpc

from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import InvalidField
from services.shared.runtime.logs import JsonFormatter
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.security.roles import REFUSALS

PERIOD_S: Final = 600.0
MAX_RECORDS: Final = 10
"""Number of refused calls of one caller and period that get their own record; the others share one."""


class Refusals:
    """Refused calls of one period, by caller."""

    def __init__(self) -> None:
        self._end_s: float | None = None
        self._counts: dict[str, int] = {}
        self._last: dict[str, pb.AuditRecord] = {}

    def admit(self, record: pb.AuditRecord, now_s: float) -> bool:
        """Return whether a refused call gets its own record; `now_s` is the time of a steady clock."""
        if self._end_s is None:
            self._end_s = now_s + PERIOD_S
        count = self._counts[record.caller] = self._counts.get(record.caller, 0) + 1
        if count <= MAX_RECORDS:
            return True
        record.further_refusals = count - MAX_RECORDS - 1
        self._last[record.caller] = record
        return False

    @property
    def end_s(self) -> float | None:
        """End of the period by the same clock; None if no period is running."""
        return self._end_s

    def take(self) -> list[pb.AuditRecord]:
        """End the period; return a record for each caller with more calls than that."""
        records = list(self._last.values())
        self._end_s, self._counts, self._last = None, {}, {}
        return records


log = logging.getLogger(__name__)

SYSLOG: Final = "syslog"
"""Setting that means the syslog of this host; `syslog:HOST:PORT` is another one, over UDP."""
_LOCAL: Final = "/dev/log"
_MAX_WAITING: Final = 2_000
_LAST_S: Final = 2.0


class AuditOutput:
    """A file or a syslog. It is opened for each record, because records are rare and files are rotated."""

    def __init__(self, target: str, service: str, node: str) -> None:
        """Start the thread that writes to a file, or to a syslog as described at `SYSLOG`."""
        self._target = target
        self._format = JsonFormatter(service, node).format
        self._waiting: queue.Queue[str] = queue.Queue(_MAX_WAITING)
        self._lost = 0
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._thread.start()

    def write(self, values: Mapping[str, Any]) -> None:
        """Queue a record for writing."""
        line = self._format(logging.makeLogRecord({"msg": "audit.call", "levelname": "INFO", **values}))
        try:
            self._waiting.put_nowait(line)
        except queue.Full:
            self._lose("it does not keep up")
        except queue.ShutDown:
            self._lose("it is closed")

    def close(self) -> None:
        """Write the queued records, for at most two seconds."""
        self._waiting.shutdown()
        self._thread.join(_LAST_S)

    def _run(self) -> None:
        while True:
            try:
                line = self._waiting.get()
            except queue.ShutDown:
                return
            try:
                if self._target.partition(":")[0] == SYSLOG:
                    _send_to_syslog(self._target, line)
                else:
                    _append(self._target, line)
            except OSError as error:
                self._lose(error.strerror or str(error))

    def _lose(self, problem: str) -> None:
        self._lost += 1
        log.error("audit.not_written", extra={"target": self._target, "in_all": self._lost, "problem": problem})


def _append(path: str, line: str) -> None:
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(file, f"{line}\n".encode())  # One write: several services may share the file.
    finally:
        os.close(file)


class _Syslog(SysLogHandler):
    """A `SysLogHandler` that raises errors instead of printing them."""

    def handleError(self, record: logging.LogRecord) -> NoReturn:  # noqa: N802  As `logging` has it.
        raise


def _send_to_syslog(target: str, line: str) -> None:
    host, _, port = target.removeprefix(SYSLOG).removeprefix(":").rpartition(":")
    address = (host.strip("[]"), int(port)) if host else _LOCAL
    handler = _Syslog(address, SysLogHandler.LOG_AUTHPRIV)
    handler.ident = "primacy: "
    try:
        handler.emit(logging.makeLogRecord({"msg": line, "levelname": "INFO"}))
    finally:
        handler.close()


MAX_PENDING: Final = 2_000
"""Maximum number of records that wait for consensus: an hour without a leader, with a change every two seconds."""
_MAX_SENT: Final = 50
_SEND_S: Final = 5.0
"""How long a service that stops waits for its last records."""

Send = Callable[[state_pb2.AddAuditRecordsRequest], Awaitable[Any]]
"""Replicates records through consensus; raises `DomainError` or `AioRpcError`."""


class AuditTrail:
    """Collects the records of one service, and sends them to all outputs."""

    def __init__(self, output: AuditOutput | None, send: Send | None, *, retry_s: float = 1.0) -> None:
        """Create it with its outputs, None = none; `send` is for records of the group, repeated after `retry_s`."""
        self._output = output
        self._send = send
        self._retry_s = retry_s
        self._refusals = Refusals()
        self._pending: deque[pb.AuditRecord] = deque()
        self._filled = asyncio.Event()
        self._lost = 0
        self._waits = False
        self._closed = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to send records to the group."""
        self._task = asyncio.ensure_future(self._run())

    def add(self, record: pb.AuditRecord) -> None:
        if record.reason not in REFUSALS or self._refusals.admit(record, time.monotonic()):
            self._keep(record)

    def _keep(self, record: pb.AuditRecord) -> None:
        values = json_format.MessageToDict(record, preserving_proto_field_name=True)
        log.info("audit.call", extra=values)
        if self._output is not None:
            self._output.write(values)
        if self._send is not None and (self._closed or len(self._pending) >= MAX_PENDING):
            self._lose(1, "the service stops" if self._closed else "too many records wait for consensus")
        elif self._send is not None:
            self._pending.append(record)
        self._filled.set()

    async def close(self) -> None:
        """Send the pending records, for at most two seconds, and stop."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        self._keep_refusals()
        self._closed = True
        try:
            async with asyncio.timeout(_LAST_S):
                while self._pending:
                    await self._send_some()
        except TimeoutError:
            self._lose(len(self._pending), "the service stopped")
        if self._output is not None:
            await asyncio.to_thread(self._output.close)

    def _keep_refusals(self) -> None:
        for record in self._refusals.take():
            self._keep(record)

    async def _run(self) -> None:
        while True:
            try:
                async with asyncio.timeout_at(self._refusals.end_s):  # The loop's clock is `time.monotonic`, too.
                    await self._filled.wait()
            except TimeoutError:
                self._keep_refusals()
            self._filled.clear()
            while self._pending:
                await self._send_some()

    async def _send_some(self) -> None:
        """Send the oldest records; those that were sent are no longer pending."""
        assert self._send is not None, "else no record is pending"
        batch = list(islice(self._pending, _MAX_SENT))
        try:
            async with asyncio.timeout(_SEND_S):
                await self._send(state_pb2.AddAuditRecordsRequest(records=batch))
        except Exception as error:  # noqa: BLE001  The next records must be sent whatever the error is.
            if _is_final(error):
                self._lose(len(batch), str(error))
                self._drop(batch)
                return
            if not self._waits:
                self._waits = True
                log.warning("audit.waits", extra={"records": len(self._pending), "problem": str(error)[:300]})
            await asyncio.sleep(self._retry_s)
            return
        self._waits = False
        self._drop(batch)

    def _drop(self, batch: list[pb.AuditRecord]) -> None:
        for _ in batch:
            self._pending.popleft()

    def _lose(self, count: int, problem: str) -> None:
        self._lost += count
        log.error("audit.not_replicated", extra={"records": count, "in_all": self._lost, "problem": problem})


def _is_final(error: Exception) -> bool:
    """Return whether the same records would be refused again."""
    if isinstance(error, grpc.aio.AioRpcError):
        return error.code() is grpc.StatusCode.INVALID_ARGUMENT
    return isinstance(error, InvalidField)


def to_consensus(endpoint: str, settings: ServiceSettings) -> Send:
    """Return a function that sends records to the consensus service of this node; each call opens a channel."""

    async def send(request: state_pb2.AddAuditRecordsRequest) -> None:
        async with open_channel(endpoint, settings) as channel:
            await pb_grpc.StateServiceStub(channel).AddAuditRecords(request, timeout=_SEND_S)

    return send
