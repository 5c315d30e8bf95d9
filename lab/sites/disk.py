"""The disk of a database server: ext4 on a loop device, which can freeze, fill up and lose power."""

import contextlib
import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lab.sites.programs import program, run
from lab.small_disk import fill

_SIZE: Final = 512 << 20
_EXT4_IOC_SHUTDOWN: Final = 0x8004587D
_NO_LOG_FLUSH: Final = struct.pack("I", 2)
_RELEASE: Final = 'read -r _; mountpoint -q "$0" && { "$@" --unfreeze "$0"; umount --lazy "$0"; }'


class Disk:
    """A file system that is mounted at `path` until `close`, or until this process ends."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._image = path.with_suffix(".img")
        path.mkdir(parents=True)
        self._image.touch(mode=0o600)
        os.truncate(self._image, _SIZE)
        run(*program("mke2fs"), "-q", "-t", "ext4", "-b", "4096", "-m", "0", "-N", "2048", self._image)
        # Not even SIGKILL ends a process that writes to a frozen disk, so the thaw must not depend on this process.
        self._release = subprocess.Popen(
            ["sh", "-c", _RELEASE, path, *program("fsfreeze")],
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            self._mount()
        except BaseException:
            self.close()
            raise

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Block every write until the end of the block."""
        self._require_mount()
        run(*program("fsfreeze"), "--freeze", self.path)
        try:
            yield
        finally:
            run(*program("fsfreeze"), "--unfreeze", self.path)

    @contextlib.contextmanager
    def full(self) -> Iterator[None]:
        """Leave no free space until the end of the block."""
        self._require_mount()
        ballast, remainder = self.path / "ballast", self.path / "remainder"
        with ballast.open("wb") as file, contextlib.suppress(OSError):
            os.posix_fallocate(file.fileno(), 0, _SIZE)  # Keeps the blocks that it got before ENOSPC.
        sizes = [-1, 0]
        while sizes[-1] > sizes[-2]:
            self.sync()  # Delayed allocation has reserved more blocks than it uses.
            fill(remainder)
            sizes.append(remainder.stat().st_size)
        try:
            yield
        finally:
            ballast.unlink()
            remainder.unlink()

    def sync(self) -> None:
        """Make everything that was written durable."""
        run("sync", "--file-system", self.path)

    def lose_power(self) -> None:
        """Discard everything that was not synced, and mount the disk again. No file may be open."""
        self._require_mount()
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, _NO_LOG_FLUSH)
        finally:
            os.close(descriptor)
        run("umount", self.path)
        # A container that was started meanwhile keeps the dead file system alive, and `mount` would reuse it.
        copy = self._image.with_suffix(".copy")
        run("cp", "--sparse=always", self._image, copy)
        copy.replace(self._image)
        self._mount()

    def close(self) -> None:
        self._release.communicate()

    def _mount(self) -> None:
        run("mount", "-t", "ext4", "-o", "loop", self._image, self.path)

    def _require_mount(self) -> None:
        assert self.path.is_mount(), "the fault would hit the machine's own file system"
