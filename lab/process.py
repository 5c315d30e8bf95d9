"""One operating system process of a server, and the signals it gets."""

import os
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path

from lab.errors import LabError


class ServerProcess:
    """A process that dies with this one, however this one ends."""

    def __init__(self, command: tuple[str, ...], *, directory: Path, group: int | None = None) -> None:
        """Start `command` in `directory`, for root in its own group, which tells its packets from all others.

        Raises:
            LabError: Called outside the main thread: the kernel ties the child's life to the thread that made it
                (prctl(2), PR_SET_PDEATHSIG).
        """
        if threading.current_thread() is not threading.main_thread():
            raise LabError("servers start from the main thread only, because they die with the thread that made them")
        setpriv = shutil.which("setpriv")
        if setpriv is None:
            raise LabError("setpriv is missing (package util-linux)")
        self.is_killed = False
        """It was sent SIGKILL; it may need a moment to end."""
        own_group = () if group is None or os.geteuid() != 0 else ("--keep-groups", f"--regid={group}")
        with (directory / "output.log").open("ab") as output:
            # setpriv becomes the command, so the process id is the server's own. A hook of ours between fork and exec
            # would do the same, but it forks the interpreter with all threads that gRPC keeps.
            self._process = subprocess.Popen(
                [setpriv, "--pdeathsig", "KILL", *own_group, "--", *command],
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # An interrupt from the keyboard is for the tests, which then clean up.
            )

    @property
    def pid(self) -> int:
        """Process id."""
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether it has not ended; a stopped process runs in this sense."""
        return self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """None while it runs."""
        return self._process.poll()

    def signal(self, number: signal.Signals) -> int:
        """Send a signal; return the monotonic clock in nanoseconds right before. An ended process ignores it.

        After SIGSTOP none of its threads runs any more: on a busy machine they go on for milliseconds otherwise.
        """
        before = time.monotonic_ns()
        if self.running:
            os.kill(self.pid, number)
            self.is_killed |= number is signal.SIGKILL
            if number is signal.SIGSTOP:
                os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        return before

    def wait(self, timeout_s: float) -> None:
        """Block until it has ended.

        Raises:
            subprocess.TimeoutExpired: It has not.
        """
        self._process.wait(timeout_s)
