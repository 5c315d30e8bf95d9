"""Lists the tables of a server, to find those that a clone would empty, and to compare a copy with its donor. Pure.

The donor keeps applying transactions, and a hook may restore an older backup, so the two inventories are from different
positions. A difference is a fault unless a transaction between these positions can have caused it.

For example, the copy is at GTID 90 and lacks a table that the donor had at GTID 100. The copy is accepted only if one
of the transactions 91-100 may have created that table.
"""

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Final, NamedTuple

from services.shared.topology.instance import Instance
from services.shared.wording import first_few

_ENGINES_WITHOUT_OWN_ROWS: Final = frozenset(
    {"BLACKHOLE", "CONNECT", "EXAMPLE", "FEDERATED", "MRG_MYISAM", "OQGRAPH", "SPHINX", "SPIDER"}
)
"""Engines that store nothing, or show the rows of other tables, files or servers."""
_VOLATILE_ENGINE: Final = "MEMORY"
"""A restart empties MEMORY tables. The next access logs that, which is an errant transaction on a replica."""
_MAX_NAMES: Final = 10


class Table(NamedTuple):
    database: str
    name: str

    def __str__(self) -> str:
        return f"{self.database}.{self.name}"


@dataclass(frozen=True, slots=True)
class Inventory:
    """The tables of applications on a server.

    Attributes:
        has_rows: Whether each table has any row. Tables without persistent rows and unreadable tables are left out.
        before, after: Readings of the server from before and after the tables were read.
    """

    engines: Mapping[Table, str]
    has_rows: Mapping[Table, bool]
    before: Instance
    after: Instance


class Effect(enum.Flag):
    """The effects that a transaction can have on a table: add rows, remove rows, or change its definition."""

    FILLS = enum.auto()
    EMPTIES = enum.auto()
    DEFINES = enum.auto()


_ROW_EFFECTS: Final = Effect.FILLS | Effect.EMPTIES


class TableChange(NamedTuple):
    """A change in the binary log. The names are in lower case, and an empty name matches any database or table."""

    effect: Effect
    database: str
    name: str


@dataclass(frozen=True, slots=True)
class Difference:
    """A difference between a table on the copy and on the donor.

    Attributes:
        if_newer: The effect that would explain the difference, in a transaction that only the copy has.
        if_older: The effect that would explain the difference, in a transaction that only the donor had.
        parents: The tables from which a delete may cascade to this table. Cascades are not logged.
    """

    table: Table
    text: str
    if_newer: Effect = Effect.DEFINES
    if_older: Effect = Effect.DEFINES
    parents: frozenset[Table] = frozenset()


def has_persistent_rows(engine: str) -> bool:
    """Return whether the tables of an engine have rows of their own that survive a restart."""
    return engine.upper() not in {*_ENGINES_WITHOUT_OWN_ROWS, _VOLATILE_ENGINE}


def list_volatile_tables(engines: Mapping[Table, str]) -> list[str]:
    return [str(table) for table, engine in sorted(engines.items()) if engine.upper() == _VOLATILE_ENGINE]


def describe_restart_risk(engines: Mapping[Table, str]) -> str:
    """Return a warning about the tables that a restart empties, as in a roll or after a clone, or "" if none exist."""
    if not (tables := list_volatile_tables(engines)):
        return ""
    return (
        f"a restart empties the MEMORY tables {format_table_names(tables)}, and a restarted replica stops if"
        " applications update or delete one of their former rows; InnoDB avoids both"
    )


def why_not_cloned(engines: Mapping[Table, str]) -> str:
    """Return a refusal that names the tables that a clone would leave empty, or "" if there are none.

    A table that is empty now counts too, because it may get rows before the clone ends. A `MEMORY` table does not
    count, because any other physical copy empties it too, and so did the crash that made the copy necessary.
    """
    harmless_engines = {*_ENGINES_WITHOUT_OWN_ROWS, _VOLATILE_ENGINE, "INNODB"}
    tables = [
        f"{table} ({engine})" for table, engine in sorted(engines.items()) if engine.upper() not in harmless_engines
    ]
    if not tables:
        return ""
    return (
        f"a clone copies only InnoDB rows, and would leave these tables empty: {format_table_names(tables)};"
        f" configure a `rebuild` hook and set --rebuild-by-hook in the policy, or convert them to InnoDB"
    )


def format_table_names(names: Sequence[str]) -> str:
    return first_few(names, _MAX_NAMES)


def find_table_differences(copy: Inventory, donor: Inventory) -> list[Difference]:
    """Return the differences between the tables of a copy and its donor, sorted by table name."""
    tables = sorted(copy.engines.keys() | donor.engines.keys())
    return [difference for table in tables if (difference := _compare_table(table, copy, donor))]


def _compare_table(table: Table, copy: Inventory, donor: Inventory) -> Difference | None:
    if table not in copy.engines:
        return Difference(table, f"{table} is missing")
    if table not in donor.engines:
        return Difference(table, f"{table} is not on the donor")
    if copy.engines[table].upper() != donor.engines[table].upper():
        return Difference(table, f"{table} has the engine {copy.engines[table]} instead of {donor.engines[table]}")
    match copy.has_rows.get(table), donor.has_rows.get(table):
        case False, True:
            return Difference(table, f"{table} is empty", Effect.EMPTIES, Effect.FILLS)
        case True, False:
            return Difference(table, f"{table} has rows, but none on the donor", Effect.FILLS, Effect.EMPTIES)
        case None, bool():
            return Difference(table, f"{table} cannot be read", Effect(0), Effect(0))
    return None


def with_parents(difference: Difference, referenced_by: Callable[[Table], Iterable[Table]]) -> Difference:
    """Return the difference with the tables that its table references, directly or indirectly, if the rows differ."""
    tables = [difference.table] if difference.if_newer & _ROW_EFFECTS else []
    # The list grows during the loop, which makes this a breadth-first search.
    for table in tables:
        tables += set(referenced_by(table)).difference(tables)
    return replace(difference, parents=frozenset(tables[1:]))


def filter_unexplained(
    differences: Sequence[Difference], changes: Iterable[TableChange], *, are_newer: bool
) -> list[Difference]:
    """Return the differences that none of the `changes` can have caused. Stop reading changes once none remains.

    Args:
        are_newer: True if only the copy has these changes, False if only the donor had them.
    """
    remaining, checked_changes = list(differences), set[TableChange]()
    # `changes` may be read lazily from a binary log, so it is not touched if nothing needs explaining.
    for change in changes if remaining else ():
        if change not in checked_changes:
            checked_changes.add(change)
            remaining = [
                difference for difference in remaining if not _can_explain(change, difference, is_newer=are_newer)
            ]
        if not remaining:
            break
    return remaining


def _can_explain(change: TableChange, difference: Difference, *, is_newer: bool) -> bool:
    effect = change.effect & (difference.if_newer if is_newer else difference.if_older)
    tables = (difference.table, *(difference.parents if effect & Effect.EMPTIES else ()))
    return bool(effect) and any(
        change.database in ("", table.database.lower()) and change.name in ("", table.name.lower()) for table in tables
    )
