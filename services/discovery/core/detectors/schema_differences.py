"""Finds the schema differences between a replica and its primary, and rates their effect on applications. Pure."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from services.discovery.core.probes.schema import Definition, Kind, ObjectName, SchemaSummary
from services.shared.registry.policy import matches_table
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor
from services.shared.topology.shortfall import Lack, Shortfall

type Objects = Mapping[ObjectName, Definition]

_KINDS_THAT_AFFECT_WRITES: Final = frozenset(
    {Kind.COLUMN, Kind.UNIQUE_KEY, Kind.FOREIGN_KEY, Kind.CHECK, Kind.PARTITION, Kind.TRIGGER, Kind.EVENT}
)
"""Kinds of objects that affect applications merely by existing, such as an extra unique key on a replica."""
_HIDDEN_WITHOUT_PRIVILEGE: Final = {
    "SELECT": (tuple(Kind), "the schema"),
    "TRIGGER": ((Kind.TRIGGER,), "triggers"),
    "EVENT": ((Kind.EVENT,), "events"),
}
"""For each privilege, the kinds of objects that a server hides from an account without it, and their label."""


@dataclass(frozen=True, slots=True)
class ComparisonLimits:
    """The parts of the schema that cannot be compared between two servers.

    Attributes:
        hidden: The kinds of objects that are not compared at all.
        without_code: The kinds of objects whose structure is compared, but not their SQL code.
        gaps: Descriptions of these omissions for users, each with its reason.
    """

    hidden: frozenset[Kind] = frozenset()
    without_code: frozenset[Kind] = frozenset()
    gaps: tuple[str, ...] = ()


def find_comparison_limits(primary: Instance, replica: Instance, *summaries: SchemaSummary) -> ComparisonLimits:
    """Return the parts of the schema that cannot be compared, because of missing privileges or different versions."""
    if replica.flavor is not primary.flavor:
        return ComparisonLimits(frozenset(Kind), gaps=("the schema (the servers have different flavors)",))
    missing_privileges = {privilege for summary in summaries for privilege in summary.missing_privileges}
    hidden, without_code, gaps = set[Kind](), set[Kind](), []
    for privilege, (kinds, subject) in _HIDDEN_WITHOUT_PRIVILEGE.items():
        if privilege in missing_privileges:
            hidden.update(kinds)
            gaps.append(f"{subject} (discovery's account lacks {privilege} ON *.*)")
    if "SHOW VIEW" in missing_privileges:
        is_mariadb = primary.flavor is Flavor.MARIADB  # MariaDB hides foreign key actions if only SELECT is granted.
        without_code |= {Kind.VIEW, Kind.FOREIGN_KEY} if is_mariadb else {Kind.VIEW}
        subject = "the queries of views and the actions of foreign keys" if is_mariadb else "the queries of views"
        gaps.append(f"{subject} (discovery's account lacks SHOW VIEW ON *.*)")
    if replica.series != primary.series:
        hidden |= {Kind.CHECK, Kind.LOADABLE_FUNCTION}
        without_code = set(Kind)
        gaps.append("SQL code, defaults and check constraints (the servers are of different release series)")
    return ComparisonLimits(frozenset(hidden), frozenset(without_code), tuple(gaps))


def filter_comparable_objects(
    replica: Instance, objects: Objects, limits: ComparisonLimits, ignored_tables: Collection[str]
) -> Objects:
    """Return the objects to compare: all but hidden kinds, ignored tables, and tables that the replica filters out."""
    filters = [channel.settings.filters for channel in replica.channels if channel.settings]
    return {
        name: definition._replace(code="") if name.kind in limits.without_code else definition
        for name, definition in objects.items()
        if name.kind not in limits.hidden and not matches_table(name.database, name.name, ignored_tables)
        if not any(rules and rules.exclude(name.database, name.name) for rules in filters)
    }


def find_schema_differences(primary_objects: Objects, replica_objects: Objects) -> Iterator[Shortfall]:
    """Yield the mismatches between the schemas of a primary and a replica, sorted by object name.

    A table that only one server has is reported once, without its columns and indexes.
    """
    unpaired_names = primary_objects.keys() ^ replica_objects.keys()
    unpaired_tables = {(name.database, name.name) for name in unpaired_names if name.kind in (Kind.TABLE, Kind.VIEW)}
    tables_with_unpaired_columns = {(name.database, name.name) for name in unpaired_names if name.kind is Kind.COLUMN}
    for name in sorted(
        {name for name, _ in primary_objects.items() ^ replica_objects.items()}, key=lambda name: (name[1:], str(name))
    ):
        on_primary, on_replica, table = primary_objects.get(name), replica_objects.get(name), (name.database, name.name)
        if name.part and table in unpaired_tables:
            continue
        if on_replica is None:
            # `Lack.OBJECT` is still reported after a promotion. A missing column or index must not be, because a
            # rolling ALTER TABLE drops it on the replicas first.
            is_part = name.part and name.kind is not Kind.TRIGGER
            lack, text = Lack.DEFINITION if is_part else Lack.OBJECT, f"it lacks the {name}"
        elif on_primary is None:
            lack, text = (
                Lack.DEFINITION if name.kind in _KINDS_THAT_AFFECT_WRITES else Lack.NOTE,
                f"it has the additional {name}",
            )
        elif (
            name.kind is Kind.VIEW
            and on_primary.structure == on_replica.structure
            and not (on_primary.code and on_replica.code)
        ):
            continue  # Early releases of MySQL 8.0 hide the query even from an account with SHOW VIEW.
        elif on_primary != on_replica._replace(position=on_primary.position):
            lack, text = Lack.DEFINITION, f"its {name} has another definition"
        # A missing or additional column shifts the later columns, and is already reported itself.
        elif table not in tables_with_unpaired_columns:
            lack, text = Lack.DEFINITION, f"its {name} has another position"
        else:
            continue
        # A differing database is only a note, because the objects in the database are compared separately.
        yield Shortfall(Lack.NOTE if name.kind is Kind.DATABASE else lack, text, str(name))
