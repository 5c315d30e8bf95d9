"""The comparison of a replica's tables with those of its primary. The fields are those of `cluster.proto`."""

from __future__ import annotations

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
    """The point at which a comparison continues: after `last_key`, or at the start of the table if that is empty."""

    database: str
    table: str
    last_key: tuple[str, ...] = ()
    definition: str = ""


@dataclass(frozen=True, slots=True)
class TableResult:
    """A table that differs, or that could not be compared."""

    table: str
    differs: bool
    reason: str
    keys: tuple[str, ...] = ()
    transient_rows: bool = False


@dataclass(frozen=True, slots=True)
class Verification:
    """The running or the last comparison of one replica."""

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
