"""A wall clock of their own for some processes, through a preloaded library. The clock of this machine stays as it is.

libfaketime 0.9.10, which Debian 12 has, makes Python's `time.sleep` fail unless it also steps the monotonic clock.
"""

import subprocess
import sys
from datetime import UTC, datetime, timedelta
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Final

from lab.cache import cache_directory, made_once
from lab.packages import PackageSource, loaded
from lab.stores import find_program

COMPILER: Final = PackageSource("TinyCC", "bookworm", ("tcc",), "0.9.")
_SOURCE: Final = Path(__file__).with_name("clock.c")


class WallClock:
    """`CLOCK_REALTIME` of the processes that start with `environment`. Their other clocks are those of the machine."""

    def __init__(self, directory: Path) -> None:
        """Start with the time of this machine; the library is built if necessary."""
        self._file = directory / "clock-offset"
        self._file.write_bytes(bytes(8))
        self._offset_s = 0
        self.environment = {"LD_PRELOAD": str(_library()), "LAB_CLOCK_FILE": str(self._file)}

    def step(self, step_s: int) -> None:
        """Set the clock forward, or back if the step is negative."""
        self._offset_s += step_s
        with self._file.open("r+b") as file:  # The processes have mapped it, so it must not be replaced or truncated.
            file.write(self._offset_s.to_bytes(8, sys.byteorder, signed=True))

    def now(self) -> datetime:
        return datetime.now(UTC) + timedelta(seconds=self._offset_s)


@cache
def _library() -> Path:
    root = cache_directory() / f"clock-{sha256(_SOURCE.read_bytes()).hexdigest()[:12]}"
    compiler = loaded(find_program(COMPILER), Path("usr/bin/tcc"))
    with made_once(root) as scratch:
        if scratch:
            subprocess.run([*compiler, "-shared", "-nostdlib", "-o", scratch / "clock.so", _SOURCE], check=True)
    return root / "clock.so"
