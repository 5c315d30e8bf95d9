"""Processes that are short of processor time: on a machine whose cores are all taken, or under a quota."""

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
    with _control_group(_cpu_root()) as group:
        (group / ("cpu.cfs_quota_us" if _is_v1() else "cpu.max")).write_text(str(round(cores * _PERIOD_US)))
        _move(pids, group)
        yield


@contextlib.contextmanager
def one_core_host(*slices: tuple[int, Iterable[int]]) -> Iterator[None]:
    """Let groups of processes compete for one core until the block ends, as the slices of systemd do.

    Together they count as one process for the rest of the machine.

    Args:
        slices: The `CPUWeight` of each group, and its process IDs.

    Raises:
        MissingPrerequisite: This process cannot create a control group with the cpu controller.
    """
    cores = os.sched_getaffinity(0)
    with contextlib.ExitStack() as stack:
        host = stack.enter_context(_control_group(_cpu_root()))
        if not _is_v1():
            (host / "cgroup.subtree_control").write_text("+cpu")
        for weight, members in slices:
            group, pids = stack.enter_context(_control_group(host)), list(members)
            name, value = ("cpu.shares", weight * 1024 // 100) if _is_v1() else ("cpu.weight", weight)
            (group / name).write_text(str(value))
            _move(pids, group)
            stack.callback(_pin, pids, cores)
            _pin(pids, {min(cores)})
        yield


def _pin(pids: Iterable[int], cores: set[int]) -> None:
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").glob("*"):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), cores)


def _is_v1() -> bool:
    return (_CGROUPS / "cpu/cpu.cfs_quota_us").exists()


def _cpu_root() -> Path:
    return _CGROUPS / "cpu" if _is_v1() else _CGROUPS


@contextlib.contextmanager
def _control_group(parent: Path) -> Iterator[Path]:
    """Yield a new control group. Afterwards its processes return to the group of this process."""
    try:
        group = Path(tempfile.mkdtemp(prefix="primacy-lab-", dir=parent))
    except OSError as error:
        raise MissingPrerequisite(f"control groups need root: {error}") from None
    memberships = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    root, controller = _cpu_root(), "cpu" if _is_v1() else ""
    own = next(root / path[1:] for _, names, path in memberships if controller in names.split(","))
    origin = own if own.exists() else root  # A container may see only its own group, as the root.
    try:
        if not (group / ("cpu.shares" if _is_v1() else "cpu.weight")).exists():
            raise MissingPrerequisite("the cpu controller of cgroups is not available")
        yield group
    finally:
        while members := (group / "cgroup.procs").read_text().split():
            _move(map(int, members), origin)
        group.rmdir()


def _move(pids: Iterable[int], group: Path) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))
