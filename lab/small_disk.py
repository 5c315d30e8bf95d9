"""A small file system of one's own, to fill up for real."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path


def fill(ballast: Path) -> None:
    """Extend a file until its file system is full; deleting it frees the room."""
    with ballast.open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(65_536))


@contextlib.contextmanager
def other_data(directory: Path, leaving_mb: int) -> Iterator[None]:
    """Take all but `leaving_mb` MiB of the free space of a directory's file system, until the end of the block."""
    ballast = directory / "ballast"
    with ballast.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, max(shutil.disk_usage(directory).free - (leaving_mb << 20), 1))
    try:
        yield
    finally:
        ballast.unlink(missing_ok=True)


@contextlib.contextmanager
def small_disk(directory: Path, size_mb: int) -> Iterator[Path | None]:
    """Make a directory with a file system of `size_mb` MiB; None where nothing may be mounted."""
    directory.mkdir()
    mount = shutil.which("mount")
    options = ["-t", "tmpfs", "-o", f"size={size_mb}m", "tmpfs", str(directory)]
    if mount is None or subprocess.run([mount, *options], capture_output=True).returncode != 0:
        yield None
        return
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True)
