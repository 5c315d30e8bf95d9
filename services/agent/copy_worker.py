"""`python -m services.agent.copy_worker SETUP`: one side of one copy, as the user of the server.

The agent starts it, so that no transfer delays a fence, and no program gets the agent's key or capabilities. It reads
a `CopyOrder` from each line of its input, and responds with an `AgentResult`, both in hexadecimal. When its input ends,
also by the death of the agent, it kills its program and deletes an unfinished copy.
"""

import os
import re
import resource
import select
import shutil
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO, Final, NoReturn

import msgspec
from primacy.recovery.v1 import agent_pb2 as pb

from services.agent.backup_tools import BackupTools
from services.agent.copy_stream import MAX_FRAME_BYTES, Endpoint, receive_frames, send_frame
from services.agent.crashed_log import unclosed_log
from services.agent.data_directory import DataDirectory
from services.agent.errors import Refused
from services.agent.process import Process
from services.agent.read_only import ReadOnlyVariable
from services.agent.settings import ServerSettings
from services.agent.users import become
from services.shared.runtime.process import listen_at

_POLL_S: Final = 0.5
"""How long a poll waits for the end of the running task."""
_MAX_SILENCE_S: Final = 600.0
"""A backup sends nothing while it lists the tables, or waits for a lock: for ever, if a commit lacks its replica."""
_GTID: Final = re.compile(r"[0-9]+-[0-9]+-[0-9]+")
_SANDBOX: Final = "invite it again with `primacy access invite --agent`, and join with --allow-copy"


class CopyWorker:
    """Carries out the orders of one copy. Long ones run as a task in a second thread."""

    def __init__(self, settings: ServerSettings, server: Process) -> None:
        self._settings = settings
        self._server = server
        self._directory = DataDirectory(Path(server.identity.data_dir))
        self._tools = BackupTools()
        self._endpoint = Endpoint()
        self._status = pb.CopyStatus(certificate=self._endpoint.certificate)
        self._thread = ThreadPoolExecutor(1)
        self._task: Future[None] | None = None
        self._last_order: str | None = None
        self._read_only: ReadOnlyVariable | None = None
        self._binlog_state: Sequence[str] = ()

    def execute(self, order: pb.CopyOrder) -> pb.CopyStatus:
        """Return the status after an order; raise `Refused` or `OSError`, also if an earlier one has failed."""
        kind = order.WhichOneof("kind")
        self._status.busy = self._is_busy(_POLL_S)
        match self._last_order, kind, self._status.busy:
            case _, None, _:
                self._status.swapped = self._last_order == "swap" and self._directory.was_swapped
                return self._status
            case None, "check", False:
                self._check()
            case "check", "send", False:
                listener = listen_at(self._settings.rescue_listener)
                self._status.port = listener.getsockname()[1]
                self._begin(partial(self._send, listener, order.send))
            case "check", "receive", False:
                self._require_read_only()
                self._directory.staged.mkdir(parents=True)
                self._begin(partial(self._receive, order.receive))
            case "receive", "finish", False:
                self._begin(partial(self._finish, order.finish))
            case "finish", "swap", False:
                self._swap()
            case _:
                raise Refused(f"the order to {kind} is out of sequence")
        self._last_order = kind
        return self._status

    def close(self) -> None:
        self._tools.stop()
        if self._last_order in ("receive", "finish"):
            self._directory.discard_workspace()

    def _begin(self, task: Callable[[], None]) -> None:
        self._task, self._status.busy = self._thread.submit(task), True

    def _is_busy(self, timeout_s: float) -> bool:
        """Return whether the task outlasts a timeout; raise its error."""
        if self._task is not None:
            if wait([self._task], timeout_s).not_done:
                return True
            self._task.result()
        return False

    def _check(self) -> None:
        """Become the user of the server, remove what an earlier copy has left, and fill in the report."""
        settings, identity, directory = self._settings, self._server.identity, self._directory
        if (identity.user, directory.path) != (settings.trusted_user, Path(settings.trusted_data_dir).resolve()):
            raise Refused(f"the server is {identity}; set its user and data_dir in agent.toml")
        open_files, self._read_only = self._server.open_files(), ReadOnlyVariable(self._server)
        try:
            become(identity.user)
        except PermissionError:
            raise Refused(f"the agent may not act as {identity.user}; {_SANDBOX}") from None
        if not os.access(directory.path, os.W_OK):
            raise Refused(f"the agent may not write to {directory.path}; {_SANDBOX}")
        directory.discard_workspace()
        for file in directory.files_elsewhere(open_files):
            raise Refused(f"{file} is stored outside the data directory; move it there, or use a `rebuild` hook")
        report = self._status.report
        report.tool_version = self._tools.version()
        report.data_bytes, report.free_bytes = directory.data_bytes(), shutil.disk_usage(directory.path).free

    def _send(self, listener: socket.socket, order: pb.CopyOrder.Send) -> None:
        stall_s = order.stall_timeout.ToNanoseconds() / 1e9

        def send(data: bytes) -> None:
            try:
                send_frame(connection, data)
            except TimeoutError:
                raise Refused(f"the recipient has stalled for {stall_s:g} s, which can block commits here") from None
            except OSError:
                raise Refused("the recipient has closed the connection") from None

        with self._endpoint.accept(listener, order.recipient_certificate) as connection:
            connection.settimeout(stall_s)
            # Replicas reach the server at this address. It may not listen on loopback, or lack the account there.
            address = connection.getsockname()[0].removeprefix("::ffff:")
            with self._tools.backup(address, self._settings.port, order.user, order.password) as backup:
                for chunk in _chunks(backup.output):
                    send(chunk)
            send(b"")

    def _receive(self, order: pb.CopyOrder.Receive) -> None:
        status, staged = self._status, self._directory.staged
        with (
            self._endpoint.connect(order.host, order.port, order.donor_certificate) as connection,
            self._tools.extract(staged) as extraction,
        ):
            connection.settimeout(_MAX_SILENCE_S)
            for frame in receive_frames(connection):
                extraction.input.write(frame)
                status.received_bytes += len(frame)
        status.log_file, status.log_position = self._tools.prepare(staged)

    def _finish(self, order: pb.CopyOrder.Finish) -> None:
        if not all(map(_GTID.fullmatch, (*order.position, *order.history))):
            raise Refused("the position of the copy is not a list of GTIDs")
        self._binlog_state = (*order.history, *order.position)  # The last GTID of a domain is its position.
        self._tools.make_replica(self._directory.staged, order.position)
        self._directory.sync_staged()

    def _swap(self) -> None:
        if not self._server.is_running() or (log := unclosed_log(self._server)) is None:
            raise Refused("the server has stopped during the copy")
        self._require_read_only()
        self._directory.schedule_swap(*log, self._binlog_state)
        self._server.kill()  # A supervisor does not restart a server after a normal shutdown.

    def _require_read_only(self) -> None:
        if self._read_only is None or not self._read_only.is_on():
            raise Refused("the server accepts writes, or has stopped; only the data of a read-only server is replaced")


def _chunks(pipe: IO[bytes]) -> Iterator[bytes]:
    while select.select([pipe], [], [], _MAX_SILENCE_S)[0]:
        if not (chunk := os.read(pipe.fileno(), MAX_FRAME_BYTES)):
            return
        yield chunk
    raise Refused(f"mariadb-backup has sent nothing for {_MAX_SILENCE_S:g} s; a statement or a commit may block it")


def _use_ordinary_limits() -> None:
    """Give up the agent's priority over the server, and allow a backup to open every table."""
    os.nice(max(-os.nice(0), 0))
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("0")
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))


def main(setup: str) -> NoReturn:
    _use_ordinary_limits()
    os.umask(0o077)  # The folders of databases are private, as the server creates them.
    worker = CopyWorker(*msgspec.json.decode(setup, type=tuple[ServerSettings, Process]))
    try:
        for line in sys.stdin:
            try:
                result = pb.AgentResult(copy=worker.execute(pb.CopyOrder.FromString(bytes.fromhex(line))))
            except (Refused, OSError, ValueError) as error:
                result = pb.AgentResult(error=str(error))
            with suppress(BrokenPipeError):
                os.write(sys.stdout.fileno(), f"{result.SerializeToString().hex()}\n".encode())
    finally:
        with suppress(OSError):  # The next check tries again, and reports it.
            worker.close()
    os._exit(0)  # The task may still wait for the network.


if __name__ == "__main__":
    main(sys.argv[1])
