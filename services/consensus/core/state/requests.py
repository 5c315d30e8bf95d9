"""Responses by request id, so that a repeated request takes effect once (P1); old ones are deleted (P2).

The response is stored as text, together with the effect. A refusal by the state machine is a response like any other.
"""

import hashlib
import json
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import fields
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from services.consensus.core.errors import AliasTaken, Contradiction, ItemChanged, ItemUnknown, RegistryFull
from services.consensus.core.state.commands import Command, Origin, RegistryCommand, encode_command
from services.consensus.core.state.directory import PublishedPrimary
from services.consensus.core.state.registry import Item
from services.consensus.core.state.rows import REQUESTS, Change, Record, Row, RowsOf, delete, put
from services.shared.runtime.errors import DomainError, RequestIdReused

type StoredAnswer = Item | PublishedPrimary | DomainError
"""Results that can be stored."""

ANSWER_TYPES: Final[dict[str, Any]] = {
    "Item": Item,
    "PublishedPrimary": PublishedPrimary,
    "RequestIdReused": RequestIdReused,
    "AliasTaken": AliasTaken,
    "Contradiction": Contradiction,
    "ItemChanged": ItemChanged,
    "ItemUnknown": ItemUnknown,
    "RegistryFull": RegistryFull,
}
"""The types of results by their stored tags, which never change."""
_TAGS: Final = {kind: tag for tag, kind in ANSWER_TYPES.items()}


def encode_answer(answer: StoredAnswer) -> str:
    """Encode a result; equal results have equal texts."""
    match answer:
        case Item():
            values: Any = [msgspec.to_builtins(answer)]
        case PublishedPrimary():
            values = answer.to_row()
        case _:
            values = [getattr(answer, field.name) for field in fields(answer)]  # type: ignore[arg-type]  # All are.
    return json.dumps([_TAGS[type(answer)], *values], separators=(",", ":"))


def decode_answer(text: str) -> StoredAnswer:
    tag, *values = json.loads(text)
    kind = ANSWER_TYPES[tag]
    if kind is Item:
        return msgspec.convert(values[0], Item)
    if kind is PublishedPrimary:
        return PublishedPrimary.from_row(*values)
    error: DomainError = kind(*map(_with_tuples, values))
    return error


def _with_tuples(value: object) -> object:
    """Return a value of JSON with its lists as the tuples that were encoded."""
    return tuple(map(_with_tuples, value)) if isinstance(value, list) else value


Effect = Callable[[], tuple[tuple[Change, ...], StoredAnswer]]

TTL_MS: Final = 24 * 3600 * 1000
MAX_REQUESTS: Final = 100_000
MAX_FORGOTTEN: Final = 100
"""Maximum number of deletions per entry, so that no entry is expensive."""


class RequestRecord(Record, frozen=True):
    """The response to a request, with a hash of its content; `stamp_ms` is of the log's clock."""

    request_id: str
    fingerprint: bytes
    log_index: int
    stamp_ms: int
    result: str


class RequestTable:
    """Stored responses by request id, oldest first."""

    def __init__(self, records: Iterable[RequestRecord] = ()) -> None:
        ordered = sorted(records, key=lambda record: record.log_index)
        self._records = OrderedDict((record.request_id, record) for record in ordered)

    def rows(self) -> dict[str, Sequence[Row]]:
        return {REQUESTS: RowsOf(tuple(self._records.values()), lambda record: record.to_row())}

    def execute(
        self, index: int, now_ms: int, command: RegistryCommand, effect: Effect
    ) -> tuple[tuple[Change, ...], StoredAnswer]:
        """Execute a command, or return the stored response if it was executed before."""
        request_id = command.origin.request_id
        anonymous = Origin(owner=command.origin.owner, reason=command.origin.reason)
        fingerprint = fingerprint_of(replace(command, origin=anonymous))
        known = self.known(request_id, fingerprint)
        if known is not None:
            return (), known
        changes, answer = effect()
        record = RequestRecord(request_id, fingerprint, index, now_ms, encode_answer(answer))
        return (*changes, *self.remember(record)), answer

    def known(self, request_id: str, fingerprint: bytes) -> StoredAnswer | None:
        """Return the stored response, or an error if the id was used for a different request; None = the id is new."""
        record = self.get(request_id)
        if record is None:
            return None
        return decode_answer(record.result) if record.fingerprint == fingerprint else RequestIdReused(request_id)

    def get(self, request_id: str) -> RequestRecord | None:
        """Return the record of a request, if it is still stored."""
        return self._records.get(request_id)

    def remember(self, record: RequestRecord) -> tuple[Change, ...]:
        """Store a response, and delete some that are too old or too many."""
        self._records[record.request_id] = record
        return (put(REQUESTS, record.to_row()), *self._forget(record.stamp_ms))

    def _forget(self, now_ms: int) -> tuple[Change, ...]:
        forgotten: list[Change] = []
        while len(forgotten) < MAX_FORGOTTEN:
            oldest = next(iter(self._records.values()))
            if len(self._records) <= MAX_REQUESTS and now_ms - oldest.stamp_ms <= TTL_MS:
                break
            del self._records[oldest.request_id]
            forgotten.append(delete(REQUESTS, (oldest.request_id,)))
        return tuple(forgotten)


def fingerprint_of(command: Command) -> bytes:
    """Return a hash of a request's content; equal commands have equal hashes."""
    return hashlib.blake2b(encode_command(command), digest_size=16).digest()
