"""System programs that a minimal machine lacks; they come from PATH or else from the lab's cache."""

import functools
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from lab.errors import LabError
from lab.packages import PackageSource, loaded
from lab.stores import find_program

_PACKAGES: Final = {
    "ip": ("iproute2", "bin/ip"),
    "nft": ("nftables", "usr/sbin/nft"),
    "mke2fs": ("e2fsprogs", "sbin/mke2fs"),
    "fsfreeze": ("util-linux", "sbin/fsfreeze"),
}


@functools.cache
def program(name: str) -> tuple[str, ...]:
    """Return the start of a command line that runs a program, which is installed if necessary."""
    if installed := shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"):
        return (installed,)
    package, path = _PACKAGES[name]
    return loaded(find_program(PackageSource(package, "bookworm", (package,), "")), Path(path))


def run(*command: str | Path, script: str = "") -> str:
    """Run a short command with `script` as its input, and return its output; raise `LabError` if it fails."""
    result = subprocess.run(command, input=script, capture_output=True, text=True, timeout=60, check=False)
    if result.returncode != 0:
        raise LabError(f"{' '.join(map(str, command))}: {result.stderr.strip()}")
    return result.stdout
