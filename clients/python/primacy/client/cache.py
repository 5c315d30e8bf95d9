"""Keeps the last answer of the nodes in a file. The Go client reads and writes the same file."""

import contextlib
import hashlib
import json
import logging
import math
import os
import tempfile
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from google.protobuf import json_format
from primacy.consensus.v1.primary_pb2 import WatchPrimaryResponse

log = logging.getLogger("primacy.client")

_REFRESH_S: Final = 600.0
"""An unchanged answer is saved again after this time, because its age is compared with the uptime of servers."""
_CLOSE_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Answer:
    """A response, and the monotonic time at which a node last confirmed it."""

    response: WatchPrimaryResponse
    time_s: float
    is_cached: bool = False


def default_directory() -> Path | None:
    """Return the user's cache directory; None if there is none.

    The file names the servers that get the database password, so a shared directory such as /tmp is no substitute.
    """
    base = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))  # noqa: PTH111  `Path` raises.
    return base / "primacy" if base.is_absolute() else None


class AnswerCache:
    """The file for one cluster of one group. A thread writes it, so that a slow disk delays no failover."""

    def __init__(self, directory: Path, cluster: str, nodes: Sequence[str]) -> None:
        # Staging and production often have clusters with the same name, so the nodes are part of the key.
        self._key = " ".join((cluster, *sorted({node.lower() for node in nodes})))
        self.file = directory / f"{hashlib.sha256(self._key.encode()).hexdigest()[:16]}.json"
        self._changed = threading.Condition()
        self._saved: Answer | None = None
        self._pending: Answer | None = None
        self._is_closed = False
        self._writer = threading.Thread(target=self._write_pending, name="primacy-cache", daemon=True)
        self._writer.start()

    def load(self) -> Answer | None:
        """Return the saved answer; None if there is none, or the file is damaged or belongs to another cluster."""
        try:
            content = json.loads(self.file.read_text(encoding="utf-8-sig"))
            response = json_format.ParseDict(content["response"], WatchPrimaryResponse(), ignore_unknown_fields=True)
            age_s = time.time() - content["time"]
            if content["key"] != self._key or not response.primary.endpoint:
                raise ValueError("it has no answer for this cluster")
        except FileNotFoundError:
            return None
        except (OSError, ValueError, LookupError, TypeError, json_format.Error) as error:
            log.warning("ignoring %s: %s", self.file, error)
            return None
        # After a step of the clock, the age is unknown, and every server may have restarted since.
        return Answer(response, time.monotonic() - age_s if age_s >= 0 else -math.inf, is_cached=True)

    def save(self, answer: Answer) -> None:
        """Write an answer in the background, unless the file has it already."""
        response = WatchPrimaryResponse()
        response.CopyFrom(answer.response)
        response.revision, response.changed = 0, False
        response.ClearField("expiring_credential")
        response.primary.ClearField("drain")
        with self._changed:
            saved = self._saved
            if saved is None or saved.response != response or answer.time_s - saved.time_s >= _REFRESH_S:
                self._saved = self._pending = Answer(response, answer.time_s)
                self._changed.notify()

    def close(self) -> None:
        """Wait briefly for the last write."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        self._writer.join(_CLOSE_S)

    def _write_pending(self) -> None:
        level = logging.WARNING
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pending is not None or self._is_closed)
                answer, self._pending = self._pending, None
            if answer is None:
                return
            try:
                self._write(answer)
            except OSError as error:
                log.log(level, "cannot save the primary for a start without nodes: %s; set `cache`", error)
                level = logging.DEBUG

    def _write(self, answer: Answer) -> None:
        """Replace the file atomically: several processes of an application share it."""
        content = {
            "key": self._key,
            "time": time.time() - (time.monotonic() - answer.time_s),
            "response": json_format.MessageToDict(answer.response),
        }
        self.file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor, name = tempfile.mkstemp(prefix=f"{self.file.name}.", dir=self.file.parent)
        try:
            with os.fdopen(descriptor, "w", encoding="utf-8") as file:
                json.dump(content, file)
                file.flush()
                os.fsync(descriptor)
            Path(name).replace(self.file)
        finally:
            with contextlib.suppress(FileNotFoundError):
                Path(name).unlink()
