"""The tables of a server: which of them a clone would empty, and where a copy differs from its donor. Pure.

The donor keeps applying transactions, and a hook may restore an older backup, so the two inventories are from different
positions. A difference is a fault unless a transaction between these positions can have caused it.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from services.shared.topology.instance import Instance
from services.shared.wording import first_few

_WITHOUT_OWN_ROWS: Final = frozenset(
    {"BLACKHOLE", "CONNECT", "EXAMPLE", "FEDERATED", "MRG_MYISAM", "OQGRAPH", "SPHINX", "SPIDER"}
)
"""Engines that store nothing, or show the rows of other tables, files or servers."""
_VOLATILE: Final = "MEMORY"
"""Every start empties its tables. The next access logs that, which on a replica is an errant transaction."""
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
        has_rows: Only for the tables that have persistent rows of their own, and could be read.
        before, after: The server, read before and after its tables.
    """

    engines: Mapping[Table, str]
    has_rows: Mapping[Table, bool]
    before: Instance
    after: Instance


class Effect(enum.Flag):
    """What a transaction can do to a table."""

    FILLS = enum.auto()
    EMPTIES = enum.auto()
    DEFINES = enum.auto()


_ROWS: Final = Effect.FILLS | Effect.EMPTIES


class TableChange(NamedTuple):
    """A logged change, with names in lower case; an empty one stands for any."""

    effect: Effect
    database: str
    name: str


@dataclass(frozen=True, slots=True)
class Difference:
    """How a table of a copy differs.

    Attributes:
        if_newer: What would explain it in a transaction that only the copy has.
        if_older: The same for one that only the donor had.
        parents: The tables from which a delete may cascade to it; cascades are not logged.
    """

    table: Table
    text: str
    if_newer: Effect = Effect.DEFINES
    if_older: Effect = Effect.DEFINES
    parents: frozenset[Table] = frozenset()


def stores_rows(engine: str) -> bool:
    """Return whether the tables of an engine have rows of their own that outlast a restart."""
    return engine.upper() not in {*_WITHOUT_OWN_ROWS, _VOLATILE}


def volatile_tables(engines: Mapping[Table, str]) -> list[str]:
    return [str(table) for table, engine in sorted(engines.items()) if engine.upper() == _VOLATILE]


def restart_warning(engines: Mapping[Table, str]) -> str:
    """Return which of these tables a restart empties, as in a roll or after a clone; empty if there is none."""
    if not (tables := volatile_tables(engines)):
        return ""
    return (
        f"a restart empties the MEMORY tables {listed(tables)}, and a restarted replica stops if applications update"
        " or delete one of their former rows; InnoDB avoids both"
    )


def why_not_cloned(engines: Mapping[Table, str]) -> str:
    """Return which tables a clone would leave empty, with the remedy; empty if there is none.

    A table that is empty now counts too: it may get rows before the clone ends. A `MEMORY` table does not count: it is
    as empty after any other physical copy, and after the crash that has made the copy necessary.
    """
    cloned = {*_WITHOUT_OWN_ROWS, _VOLATILE, "INNODB"}
    tables = [f"{table} ({engine})" for table, engine in sorted(engines.items()) if engine.upper() not in cloned]
    if not tables:
        return ""
    return (
        f"a clone copies only InnoDB rows, and would leave these tables empty: {listed(tables)}; configure a `rebuild`"
        f" hook and set --rebuild-by-hook in the policy, or convert them to InnoDB"
    )


def listed(names: Sequence[str]) -> str:
    return first_few(names, _MAX_NAMES)


def differences(copy: Inventory, donor: Inventory) -> list[Difference]:
    """Return the tables that differ, by name."""
    tables = sorted(copy.engines.keys() | donor.engines.keys())
    return [difference for table in tables if (difference := _difference(table, copy, donor))]


def _difference(table: Table, copy: Inventory, donor: Inventory) -> Difference | None:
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
    """Add the tables that the foreign keys of its table lead to, in any number of steps, if it differs in its rows."""
    tables = [difference.table] if difference.if_newer & _ROWS else []
    for table in tables:
        tables += set(referenced_by(table)).difference(tables)
    return replace(difference, parents=frozenset(tables[1:]))


def unexplained(suspects: Sequence[Difference], changes: Iterable[TableChange], *, are_newer: bool) -> list[Difference]:
    """Return the differences that none of some changes can have caused; reads no more changes than it needs.

    Args:
        are_newer: Only the copy has these changes; else only the donor had them.
    """
    left, seen = list(suspects), set[TableChange]()
    for change in changes if left else ():
        if change not in seen:
            seen.add(change)
            left = [difference for difference in left if not _explains(change, difference, is_newer=are_newer)]
        if not left:
            break
    return left


def _explains(change: TableChange, difference: Difference, *, is_newer: bool) -> bool:
    effect = change.effect & (difference.if_newer if is_newer else difference.if_older)
    tables = (difference.table, *(difference.parents if effect & Effect.EMPTIES else ()))
    return bool(effect) and any(
        change.database in ("", table.database.lower()) and change.name in ("", table.name.lower()) for table in tables
    )
