"""A machine whose cores are all taken, as on the days when a primary has to move."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lab.process import ServerProcess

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
