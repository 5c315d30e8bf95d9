"""The comparison of a replica's tables with those of its primary. The fields are those of `cluster.proto`."""

import enum
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from services.shared.topology.drift import Drift
from services.shared.topology.key import InstanceKey

MAX_KEYS: Final = 10
"""The comparison of a table ends when this many of its rows differ."""


class VerificationState(enum.Enum):
    RUNNING = "running"
    EQUAL = "equal"
    DIFFERENT = "different"
    INCOMPLETE = "incomplete"


@dataclass(frozen=True, slots=True)
class TableCursor:
    """The point at which a comparison continues: after `last_key`, or at the start of the table if that is empty.

    Attributes:
        definition: A digest of the table's definition when its comparison began.
    """

    database: str
    table: str
    last_key: tuple[str, ...] = ()
    definition: str = ""


@dataclass(frozen=True, slots=True)
class TableResult:
    """A table that differs, or that could not be compared.

    Attributes:
        differs: True if the table differs, and False if it could not be compared.
        keys: Up to `MAX_KEYS` affected rows, each as an SQL condition such as `id=7`.
        transient_rows: True if the table was not compared because a restart empties it (`MEMORY`).
    """

    table: str
    differs: bool
    reason: str
    keys: tuple[str, ...] = ()
    transient_rows: bool = False


@dataclass(frozen=True, slots=True)
class Verification:
    """The running or the last comparison of one replica.

    `process`, `drift` and `conflict` describe the replica at the start. If one of them changes, a running comparison
    starts again. When it ends, `drift` becomes the drift that its result has caused or confirmed.

    Attributes:
        tables: The requested table patterns. Empty means all tables.
        process: Identifies the replica's mysqld process.
        drift: The replica's drift that this comparison accounts for.
        conflict: The replica's skip trace (see `cluster/skips.py`), which is not a description of a conflict.
        problem: Why the comparison ended before its last table, or "" if it did not.
        results: The first tables that differ or were not compared. The counts include all tables.
        ignored_table_count: The number of tables that the policy's `verify_ignore_tables` leaves out.
        row_count: The number of the primary's rows that were compared so far, out of about `estimated_row_count`.
        cursor: Where the comparison continues. None before the tables are listed, and after the end.
        drift_located: True if the replica is known to equal the primary outside `drift_tables`.
        drift_tables: With `drift_located`, the tables in which equal rows end the drift.
    """

    replica: InstanceKey
    primary: InstanceKey
    owner: str
    begin_time: datetime
    tables: tuple[str, ...] = ()
    process: int = 0
    drift: tuple[Drift, ...] = ()
    conflict: str = ""
    state: VerificationState | None = VerificationState.RUNNING
    end_time: datetime | None = None
    problem: str = ""
    results: tuple[TableResult, ...] = ()
    equal_table_count: int = 0
    different_table_count: int = 0
    uncompared_table_count: int = 0
    ignored_table_count: int = 0
    row_count: int = 0
    estimated_row_count: int = 0
    cursor: TableCursor | None = None
    drift_located: bool = False
    drift_tables: tuple[str, ...] = ()

    @property
    def is_running(self) -> bool:
        return self.state is VerificationState.RUNNING

    @property
    def has_covered_all_tables(self) -> bool:
        """Whether it has run to its end, and was not narrowed to some tables."""
        return not (self.is_running or self.tables or self.problem)

    @property
    def differs(self) -> bool:
        return any(result.differs for result in self.results)


@dataclass(frozen=True, slots=True)
class Chunk:
    """The result of comparing one range of rows on one replica.

    Attributes:
        rest: Where to continue, or None if the table has no further rows or they cannot be compared.
        result: The difference or the problem that was found, or None if the rows are equal.
    """

    row_count: int = 0
    rest: TableCursor | None = None
    result: TableResult | None = None
