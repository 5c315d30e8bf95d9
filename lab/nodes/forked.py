"""Processes of the product that start with everything imported: a suite of fifteen starts in a second, not in ten.

A server imports the modules once and forks each of them (`fork_server.py`). They are processes like any other, with
ports, files and a death of their own.
"""

import atexit
import contextlib
import functools
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from services.shared.runtime.config.values import CONFIG_VARIABLE

REPOSITORY: Final = Path(__file__).parents[2]


class ForkedProcess:
    """`python -m MODULE`, as `ServerProcess` is for other programs; it ends with this process, as those do."""

    def __init__(
        self,
        module: str,
        environment: Mapping[str, str],
        directory: Path,
        *,
        arguments: Sequence[str] = (),
        streams: Sequence[int] = (),
        seed: int = 0,
        namespace: str = "",
        host_files: Path | None = None,
        user: int | None = None,
        checkout: Path = REPOSITORY,
    ) -> None:
        """Start it in `directory`.

        Args:
            module: One of the product.
            environment: All of its environment. Unlike a user, a test may also name an `Internal` field of a service's
                settings here, such as a timer or an endpoint; its value is passed to `main`.
            directory: Where it runs.
            arguments: Of its command line.
            streams: Files for standard input, output and error; by default both outputs are appended to `output.log`.
            seed: Of its hashes. Members of a group must agree although theirs differ.
            namespace: File of the network namespace in which it runs; needs root.
            host_files: Directory with the name and the resolver of its host, for `use_host_files`; needs root.
            user: Id of its user and group; needs root.
            checkout: Another commit, installed in its own `.venv`, whose code it runs.
        """
        request = {
            "module": module,
            "environment": {CONFIG_VARIABLE: "", **environment},  # primacy may be installed on this machine.
            "directory": str(directory),
            "arguments": list(arguments),
            "namespace": namespace,
            "host_files": str(host_files or ""),
            "user": user,
        }
        self._report, report = os.pipe()
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, report)
            if not streams:
                empty = stack.enter_context(Path(os.devnull).open("rb"))
                log = stack.enter_context((directory / "output.log").open("ab"))
                streams = (empty.fileno(), log.fileno(), log.fileno())
            preload = environment.get("LD_PRELOAD", "")
            server = _server(checkout, seed, preload, *([f"{module}.__main__"] if seed else ()))
            socket.send_fds(server.requests, [json.dumps(request).encode()], [*streams, report])
        self.pid = self._read()
        self._exit_code: int | None = None

    @property
    def running(self) -> bool:
        """Whether it has not ended; a stopped process runs in this sense."""
        return not self._has_ended(0)

    @property
    def exit_code(self) -> int:
        """Exit code of the ended process; that of a killed one is negative."""
        assert self._exit_code is not None
        return self._exit_code

    def signal(self, number: signal.Signals) -> int:
        """Send a signal; return the monotonic clock in nanoseconds right before. An ended process ignores it.

        After SIGSTOP none of its threads runs any more: on a busy machine they go on for milliseconds otherwise.
        """
        before = time.monotonic_ns()
        if self.running:
            with contextlib.suppress(ProcessLookupError):  # The server reports an end a moment after it.
                os.kill(self.pid, number)
            while number is signal.SIGSTOP and self.running and not _is_stopped(self.pid):
                os.sched_yield()
        return before

    def wait(self, timeout_s: float) -> None:
        """Block until it has ended.

        Raises:
            subprocess.TimeoutExpired: It has not.
        """
        if not self._has_ended(timeout_s):
            raise subprocess.TimeoutExpired(str(self.pid), timeout_s)

    def _has_ended(self, timeout_s: float) -> bool:
        if self._exit_code is None:
            poll = select.poll()
            poll.register(self._report, select.POLLIN)
            if not poll.poll(timeout_s * 1000):
                return False
            self._exit_code = self._read()
            os.close(self._report)
        return True

    def _read(self) -> int:
        number = os.read(self._report, 4)
        assert number, "the fork server has ended"
        return int.from_bytes(number, signed=True)


@dataclass(frozen=True, slots=True)
class _Server:
    requests: socket.socket
    process: subprocess.Popen[bytes]
    """Ends when this process does, because the socket is closed then."""

    def close(self) -> None:
        self.requests.close()
        self.process.kill()
        self.process.wait()


@functools.cache
def _server(checkout: Path, seed: int, preload: str, *modules: str) -> _Server:
    """Start a server whose hashes have a seed; it imports these modules, by default all.

    Args:
        preload: `LD_PRELOAD`, which would have no effect in a fork.
    """
    requests, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    python = sys.executable if checkout == REPOSITORY else str(checkout / ".venv/bin/python")
    with theirs:
        process = subprocess.Popen(
            [python, "-m", "lab.nodes.fork_server", str(theirs.fileno()), *modules],
            cwd=checkout,
            env={**os.environ, "LD_PRELOAD": preload, "PYTHONHASHSEED": str(seed), "PYTHONPATH": str(checkout)},
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        )
    server = _Server(requests, process)
    atexit.register(server.close)
    return server


def _is_stopped(pid: int) -> bool:
    """Return whether no thread of a process runs (proc(5): the state follows the name in parentheses)."""
    states = [file.read_text().rpartition(")")[2].split()[0] for file in Path(f"/proc/{pid}/task").glob("*/stat")]
    return set(states) == {"T"}
