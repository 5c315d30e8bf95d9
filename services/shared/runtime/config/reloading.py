"""Values that are loaded again when their files change, so that the rotation of a secret needs no restart."""

import logging
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

log = logging.getLogger(__name__)


class Reloading[T]:
    """Returns the current value of some files when it is called; thread-safe.

    While a file is missing, empty or invalid, as in the middle of a rewrite, the last valid value applies.
    """

    def __init__(self, load: Callable[[], T], *files: Path, drop_ins: Callable[[], Sequence[Path]] = tuple) -> None:
        """Load the first value, or raise `OSError` or `ValueError`.

        Args:
            drop_ins: Lists further files that `load` reads. These may appear, disappear, or be empty.
        """
        self._load = load
        self._files = files
        self._drop_ins = drop_ins
        self._lock = threading.Lock()
        self._contents = self._read()
        self._value = load()

    def __call__(self) -> T:
        with self._lock:
            # Not the modification time: it is too coarse for two writes in a row, and deployment tools preserve it.
            if (contents := self._read()) != self._contents:
                self._contents = contents
                self._reload()
            return self._value

    def _read(self) -> list[bytes]:
        try:
            return [file.read_bytes().strip(b"\n") for file in (*self._files, *self._drop_ins())]
        except OSError, ValueError:
            return [b""]

    def _reload(self) -> None:
        names = ", ".join(map(str, self._files))
        try:
            value = self._load()
            if not all(self._contents[: len(self._files)]):
                raise ValueError("the file is empty")
        except (OSError, ValueError) as error:
            log.error("file.unusable", extra={"file": names, "problem": str(error)})
        else:
            self._value = value
            log.info("file.reloaded", extra={"file": names})
