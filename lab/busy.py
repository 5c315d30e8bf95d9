"""Processes that are short of processor time: on a machine whose cores are all taken, or under a quota."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from lab.errors import MissingPrerequisite
from lab.process import ServerProcess

_CGROUPS: Final = Path("/sys/fs/cgroup")
_PERIOD_US: Final = 100_000
"""The kernel's default period of a quota."""
_PER_CORE: Final = 8
_SPIN: Final = "import signal, sys\nsignal.alarm(int(sys.argv[1]))\nwhile True: pass"


@contextlib.contextmanager
def busy_machine(at_most_s: int) -> Iterator[None]:
    """Run 8 endless loops per core until the block ends, this process dies, or `at_most_s` have passed.

    Each has its own session, because Linux shares the processor among sessions first (autogroup).
    """
    command = (sys.executable, "-I", "-S", "-c", _SPIN, str(at_most_s))
    loops: list[ServerProcess] = []
    with tempfile.TemporaryDirectory(prefix="primacy-busy-") as directory:
        try:
            for _ in range(_PER_CORE * len(os.sched_getaffinity(0))):
                loops.append(ServerProcess(command, directory=Path(directory)))
            yield
        finally:
            for loop in loops:
                loop.signal(signal.SIGKILL)
            for loop in loops:
                loop.wait(at_most_s)


@contextlib.contextmanager
def cpu_quota(pids: Iterable[int], cores: float) -> Iterator[None]:
    """Limit processes to a share of the processor in all, as `docker run --cpus` does, until the block ends.

    Raises:
        MissingPrerequisite: This process cannot create a control group with the cpu controller.
    """
    is_v1 = (_CGROUPS / "cpu/cpu.cfs_quota_us").exists()
    root = _CGROUPS / "cpu" if is_v1 else _CGROUPS
    with contextlib.ExitStack() as stack:
        try:
            group = Path(tempfile.mkdtemp(prefix="primacy-lab-", dir=root))
            stack.callback(group.rmdir)
            (group / ("cpu.cfs_quota_us" if is_v1 else "cpu.max")).write_text(str(round(cores * _PERIOD_US)))
        except OSError as error:
            raise MissingPrerequisite(f"a CPU quota needs root and the cpu controller of cgroups: {error}") from None
        memberships = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
        own = next(root / path[1:] for _, names, path in memberships if ("cpu" if is_v1 else "") in names.split(","))
        origin = own if own.exists() else root  # A container may see only its own group, as the root.
        try:
            _move(pids, group)
            yield
        finally:
            while members := (group / "cgroup.procs").read_text().split():
                _move(map(int, members), origin)


def _move(pids: Iterable[int], group: Path) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))
