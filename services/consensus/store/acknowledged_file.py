"""Records outside the database what a member has acknowledged, so that an outdated database is recognised.

A small file has the term, the last durable index, and the identity of the store. It is updated after a commit that
increases either number, and before a commit that truncates the log, so the database always has at least what the file
records. A database with less is an old copy, or its disk lost a write in spite of an fsync; one with another
incarnation was created again.

Two records are written alternately, each in its own sector, so that a power failure can damage only one of them.
"""

import os
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import google_crc32c

from services.shared.runtime.private_files import sync_path

EVERY: Final = 1_000
"""Number of entries by which the file may lag behind the database."""
_SECTOR: Final = 4096
_RECORD_BYTES: Final = 256


@dataclass(frozen=True, slots=True)
class AcknowledgedPosition:
    """What a member may have acknowledged: its newest durable term, and its last index or up to a thousand less."""

    member_id: int
    incarnation: str
    term: int = 0
    index: int = 0


class AcknowledgedFile:
    """The file. `begin` must come before any write."""

    def __init__(self, path: Path) -> None:
        """Set the path; its directory must exist."""
        self._path: Final = path
        self._saved: AcknowledgedPosition | None = None
        self._sequence = 0
        self._descriptor = -1

    def forgotten(self, stored: AcknowledgedPosition) -> str:
        """Return what a store has lost according to the file, empty = nothing; raise `OSError` if it cannot be read."""
        records = self._records()
        if records is None:
            return f"{self._path} is damaged: it is unknown what this member has acknowledged"
        if not records:
            return ""
        self._sequence, known = records[-1]
        if known.member_id != stored.member_id:
            return ""  # The file belongs to a former member on this node, which an operator has replaced by this one.
        if known.incarnation != stored.incarnation:
            return f"this is a different store: its id is {stored.incarnation}, not {known.incarnation}"
        if known.term > stored.term:
            return f"the store has lost term {known.term}; its newest term is {stored.term}"
        if known.index > stored.index:
            return f"the store has lost acknowledged entries: {stored.index + 1} to at least {known.index}"
        return ""

    def begin(self, present: AcknowledgedPosition) -> None:
        """Start to record with the current state of the store, or raise `OSError`."""
        if self._descriptor < 0:
            if not self._path.exists():
                self._make(present)
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)
        self._save(present)

    def advance(self, term: int, index: int) -> None:
        """Record a commit: each new term, and every thousandth entry; raise `OSError` if the record is not durable."""
        saved = self._saved
        assert saved is not None, "call begin first"
        if term > saved.term or index >= saved.index + EVERY:
            self._save(replace(saved, term=term, index=index))

    def lower_index(self, index: int) -> None:
        """Lower the recorded index before a commit that truncates the log; raise `OSError` if that is not durable."""
        saved = self._saved
        assert saved is not None, "call begin first"
        if index < saved.index:
            self._save(replace(saved, index=index))

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _records(self) -> list[tuple[int, AcknowledgedPosition]] | None:
        """Return the valid records, the newest last; None = the file has none."""
        if not self._path.exists():
            return []
        content = self._path.read_bytes()
        parsed = [_parse(content[start : start + _RECORD_BYTES]) for start in (0, _SECTOR)]
        records = sorted((record for record in parsed if record is not None), key=lambda record: record[0])
        return records or None

    def _make(self, first: AcknowledgedPosition) -> None:
        """Create the file atomically: one without a record would look damaged."""
        blank = self._path.with_name(self._path.name + ".new")
        with blank.open("wb") as file:
            file.write(_render(self._sequence, first).ljust(_SECTOR) + _render(self._sequence + 1, first))
            file.flush()
            os.fsync(file.fileno())
        blank.rename(self._path)
        self._sequence += 1
        sync_path(self._path.parent)

    def _save(self, acknowledged: AcknowledgedPosition) -> None:
        self._sequence += 1
        os.pwrite(self._descriptor, _render(self._sequence, acknowledged), self._sequence % 2 * _SECTOR)
        os.fsync(self._descriptor)
        self._saved = acknowledged


def _render(sequence: int, acknowledged: AcknowledgedPosition) -> bytes:
    text = (
        f"{sequence} {acknowledged.member_id} {acknowledged.incarnation} {acknowledged.term} {acknowledged.index}"
    ).encode("ascii")
    return (b"%s %08x\n" % (text, google_crc32c.value(text))).ljust(_RECORD_BYTES)


def _parse(content: bytes) -> tuple[int, AcknowledgedPosition] | None:
    text, _, checksum = content.partition(b"\n")[0].rpartition(b" ")
    if not text or checksum != b"%08x" % google_crc32c.value(text):
        return None
    sequence, member_id, incarnation, term, index = text.decode("ascii").split(" ")
    return int(sequence), AcknowledgedPosition(int(member_id), incarnation, int(term), int(index))
