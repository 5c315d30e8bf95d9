"""How the schema of a replica differs from that of its primary, and whether applications would notice. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from services.discovery.core.probes.schema import Definition, Kind, ObjectName, SchemaSummary
from services.shared.registry.policy import matches_table
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor
from services.shared.topology.shortfall import Lack, Shortfall

Objects = Mapping[ObjectName, Definition]

_AFFECT_WRITES: Final = frozenset(
    {Kind.COLUMN, Kind.UNIQUE_KEY, Kind.FOREIGN_KEY, Kind.CHECK, Kind.PARTITION, Kind.TRIGGER, Kind.EVENT}
)
"""Kinds of objects that affect applications merely by existing, such as an extra unique key on a replica."""
_HIDDEN_WITHOUT: Final = {
    "SELECT": (tuple(Kind), "the schema"),
    "TRIGGER": ((Kind.TRIGGER,), "triggers"),
    "EVENT": ((Kind.EVENT,), "events"),
}
"""For each privilege, the kinds of objects that a server hides from an account without it, and their label."""


@dataclass(frozen=True, slots=True)
class Coverage:
    """The parts of the schema that cannot be compared between two servers.

    Attributes:
        hidden: Kinds that are not compared at all.
        without_code: Kinds of which only the structure is compared.
        gaps: Descriptions of these omissions for users, each with its reason.
    """

    hidden: frozenset[Kind] = frozenset()
    without_code: frozenset[Kind] = frozenset()
    gaps: tuple[str, ...] = ()


def coverage_of(primary: Instance, replica: Instance, *summaries: SchemaSummary) -> Coverage:
    """Return the parts of the schema that cannot be compared, because of missing privileges or different versions."""
    if replica.flavor is not primary.flavor:
        return Coverage(frozenset(Kind), gaps=("the schema (the servers have different flavors)",))
    missing = {privilege for summary in summaries for privilege in summary.missing_privileges}
    hidden, without_code, gaps = set[Kind](), set[Kind](), []
    for privilege, (kinds, subject) in _HIDDEN_WITHOUT.items():
        if privilege in missing:
            hidden.update(kinds)
            gaps.append(f"{subject} (discovery's account lacks {privilege} ON *.*)")
    if "SHOW VIEW" in missing:
        is_mariadb = primary.flavor is Flavor.MARIADB  # It hides the actions from an account with only SELECT.
        without_code |= {Kind.VIEW, Kind.FOREIGN_KEY} if is_mariadb else {Kind.VIEW}
        subject = "the queries of views" + " and the actions of foreign keys" * is_mariadb
        gaps.append(f"{subject} (discovery's account lacks SHOW VIEW ON *.*)")
    if replica.version_numbers != primary.version_numbers:
        hidden |= {Kind.CHECK, Kind.LOADABLE_FUNCTION}
        without_code = set(Kind)
        gaps.append("SQL code, defaults and check constraints (the servers are of different release series)")
    return Coverage(frozenset(hidden), frozenset(without_code), tuple(gaps))


def expected_on(replica: Instance, objects: Objects, coverage: Coverage, ignored: Collection[str]) -> Objects:
    """Return the schema objects to compare, without hidden kinds, ignored tables, and those the replica filters."""
    filters = [channel.settings.filters for channel in replica.channels if channel.settings]
    return {
        name: definition._replace(code="") if name.kind in coverage.without_code else definition
        for name, definition in objects.items()
        if name.kind not in coverage.hidden and not matches_table(name.database, name.name, ignored)
        if not any(rules and rules.exclude(name.database, name.name) for rules in filters)
    }


def schema_differences(originals: Objects, copies: Objects) -> Iterator[Shortfall]:
    """Yield the mismatches between the schema of a primary (`originals`) and of a replica (`copies`), by name.

    A table that only one server has is reported once, without its columns and indexes.
    """
    unpaired = originals.keys() ^ copies.keys()
    tables = {(name.database, name.name) for name in unpaired if name.kind in (Kind.TABLE, Kind.VIEW)}
    shifted = {(name.database, name.name) for name in unpaired if name.kind is Kind.COLUMN}
    for name in sorted(
        {name for name, _ in originals.items() ^ copies.items()}, key=lambda name: (name[1:], str(name))
    ):
        original, copy, table = originals.get(name), copies.get(name), (name.database, name.name)
        if name.part and table in tables:
            continue
        if copy is None:
            # A missing object stays an alarm after a promotion. A rolling ALTER TABLE, replicas first, must not.
            is_part = name.part and name.kind is not Kind.TRIGGER
            lack, text = Lack.DEFINITION if is_part else Lack.OBJECT, f"it lacks the {name}"
        elif original is None:
            lack, text = Lack.DEFINITION if name.kind in _AFFECT_WRITES else Lack.NOTE, f"it has the additional {name}"
        elif name.kind is Kind.VIEW and original.structure == copy.structure and not (original.code and copy.code):
            continue  # Early releases of MySQL 8.0 hide the query even from an account with SHOW VIEW.
        elif original != copy._replace(position=original.position):
            lack, text = Lack.DEFINITION, f"its {name} has another definition"
        elif table not in shifted:
            lack, text = Lack.DEFINITION, f"its {name} has another position"
        else:
            continue
        # Applications use the objects in a database, and these are compared themselves.
        yield Shortfall(Lack.NOTE if name.kind is Kind.DATABASE else lack, text, str(name))
