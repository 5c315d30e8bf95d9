"""Files with secrets or application data: not readable by other users, and synced to disk."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

GROUP_READABLE: Final = 0o640
"""Mode of the files that root writes for the services."""


@contextmanager
def create_private(path: Path) -> Iterator[IO[bytes]]:
    """Create a file with mode 0600, and sync it after the block; raise `FileExistsError` if there is one."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        yield file
        file.flush()
        os.fsync(file)


def replace_file(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Write a file atomically, because a service may read it at any moment; raise `OSError`.

    If root writes it, the file gets the owner and group of its directory, so that the services can read it.
    """
    descriptor, partial = tempfile.mkstemp(".partial", f".{path.name}.", path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if os.geteuid() == 0:
                directory = path.parent.stat()
                os.fchown(descriptor, directory.st_uid, directory.st_gid)
            os.fchmod(descriptor, mode)
            file.write(content)
            file.flush()
            os.fsync(file)
        Path(partial).replace(path)
    except BaseException:
        Path(partial).unlink(missing_ok=True)
        raise
    sync_path(path.parent)


@contextmanager
def complete_directory(path: Path) -> Iterator[Path]:
    """Yield a directory with mode 0700, which becomes `path` after the block and is deleted after an exception.

    Raises:
        OSError: `path` exists and is not an empty directory, or the file system failed.
    """
    created = [parent for parent in path.parents if not parent.exists()]
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    partial = Path(tempfile.mkdtemp(".partial", f"{path.name}.", path.parent))
    try:
        yield partial
        sync_path(partial)
        partial.rename(path)
    except BaseException:
        shutil.rmtree(partial, ignore_errors=True)
        raise
    for entry in (path, *created):
        sync_path(entry.parent)


def sync_path(path: Path) -> None:
    """Flush a file, or the entries of a directory, to disk; raise `OSError`."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
