"""The state as rows: the tables of the store have the same columns as the values in memory.

A row is a flat tuple; a change writes or deletes one row. Changes are the complete effect of an entry, both on disk and
in the digest, so two members with equal digests have equal tables.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final, Self, overload

import msgspec
from msgspec import Struct

Value = int | str | bytes | None
Row = tuple[Value, ...]


@dataclass(frozen=True, slots=True)
class TableShape:
    """Columns of a table, the primary key first."""

    key: tuple[str, ...]
    values: tuple[str, ...]

    @property
    def columns(self) -> tuple[str, ...]:
        """All columns, in the order of a row."""
        return self.key + self.values


LEASES: Final = "state_lease"
RECOVERIES: Final = "state_recovery"
STEPS: Final = "state_step"
STOPS: Final = "state_stop"
ACKNOWLEDGEMENTS: Final = "state_acknowledgement"
PRIMARIES: Final = "state_primary"
CLUSTERS: Final = "state_cluster"
RESTORES: Final = "state_restore"
REQUESTS: Final = "state_request"
ITEMS: Final = "state_item"
REVISIONS: Final = "state_revision"
GROUP_VERSIONS: Final = "state_group_version"
AUDIT: Final = "state_audit"

SCHEMA_REVISION: Final = 1
"""Increases with every release that changes `SHAPES`; a snapshot with a newer revision is refused (N6)."""
SHAPES: Final[dict[str, TableShape]] = {
    LEASES: TableShape(("name",), ("member_id", "session_id", "fencing_token", "grant_term", "live")),
    RECOVERIES: TableShape(
        ("recovery_id",),
        (
            "cluster_id",
            "failed_instance",
            "fencing_token",
            "is_open",
            "successful",
            "register_ms",
            "close_ms",
            "successor",
            "data",
            "log_index",
        ),
    ),
    STEPS: TableShape(
        ("recovery_id", "number"),
        ("phase", "fencing_token", "hold_ms", "data", "intent_ms", "end_ms", "log_index", "instance"),
    ),
    STOPS: TableShape(("recovery_id", "fencing_token", "step"), ("statement", "outcome_known", "stop_ms", "log_index")),
    ACKNOWLEDGEMENTS: TableShape(("recovery_id",), ("owner", "reason", "log_index", "write_ms")),
    PRIMARIES: TableShape(
        ("cluster_id",),
        ("alias", "host", "port", "server_uuid", "epoch", "publish_ms", "recovery_id", "former", "log_index"),
    ),
    CLUSTERS: TableShape(("cluster_id",), ("data",)),
    RESTORES: TableShape(("id",), ("log_index", "first_epoch")),
    REQUESTS: TableShape(("request_id",), ("fingerprint", "log_index", "stamp_ms", "result")),
    ITEMS: TableShape(
        ("kind", "item_key"),
        ("data", "begin_ms", "end_ms", "owner", "reason", "log_index", "write_ms"),
    ),
    REVISIONS: TableShape(("name",), ("log_index",)),
    GROUP_VERSIONS: TableShape(("id",), ("version", "log_index")),
    AUDIT: TableShape(("audit_id",), ("refused", "data")),
}


class Change(Struct, frozen=True, array_like=True):
    """A written or deleted row (None) of a table in `SHAPES`, the key first; encoded as a list of its fields."""

    table: str
    key: Row
    row: Row | None


class RowsOf(Sequence[Row]):
    """Rows that are created from records only when they are read, so that a snapshot copies nothing twice."""

    def __init__(self, records: Sequence[Any], to_row: Callable[[Any], Row]) -> None:
        """Bind records, which must be immutable, and the function that converts one to a row."""
        self._records = records
        self._to_row = to_row

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[Row]:
        return map(self._to_row, self._records)

    @overload
    def __getitem__(self, place: int) -> Row: ...

    @overload
    def __getitem__(self, place: slice) -> Sequence[Row]: ...

    def __getitem__(self, place: int | slice) -> Row | Sequence[Row]:
        if isinstance(place, slice):
            return RowsOf(self._records[place], self._to_row)
        return self._to_row(self._records[place])


class Record(Struct, frozen=True, array_like=True):
    """A row as a value. Its fields are the columns in their order, without the key of the record that it belongs to."""

    def to_row(self, *owner: Value) -> Row:
        """Return the row, which begins with the key of its owner; truth values and enum members become numbers."""
        return (*owner, *[int(value) if isinstance(value, int) else value for value in msgspec.structs.astuple(self)])

    @classmethod
    def from_row(cls, *row: Value) -> Self:
        return msgspec.convert(row, cls, strict=False)  # Not strict: databases store truth values as numbers.


def put(table: str, row: Row) -> Change:
    return Change(table, row[: _KEY_COLUMNS[table]], row)


def delete(table: str, key: Row) -> Change:
    return Change(table, key, None)


def canonical(changes: Sequence[Change]) -> bytes:
    """Encode changes for the digest that members compare (A4)."""
    return _CANONICAL.encode(changes)


_CANONICAL: Final = msgspec.json.Encoder()
_KEY_COLUMNS: Final = {name: len(shape.key) for name, shape in SHAPES.items()}


MAX_TOUCHED: Final = 10_000
"""Number of remembered changes; a watcher that is further behind scans everything."""


class ChangeIndex[KeyT]:
    """Keys in the order of the log index that changed them last."""

    def __init__(self, known_from: int = 0) -> None:
        """Create an empty index; changes up to log index `known_from` are unknown."""
        self._indexes: OrderedDict[KeyT, int] = OrderedDict()
        self._known_from = known_from

    def note(self, key: KeyT, index: int) -> None:
        """Record a change; `index` must not decrease."""
        self._indexes[key] = index
        self._indexes.move_to_end(key)
        if len(self._indexes) > MAX_TOUCHED:
            self._known_from = self._indexes.popitem(last=False)[1]

    def since(self, index: int) -> Sequence[KeyT] | None:
        """Return the keys that changed after an index, in order; None = some of them are not remembered."""
        if index < self._known_from:
            return None
        return [key for key, _ in takewhile(lambda entry: entry[1] > index, reversed(self._indexes.items()))][::-1]
