"""Checks a fleet file without nodes, with the code that recovery and consensus run on it."""

from typing import Any, Final

from primacy.consensus.v1.state_pb2 import WriteDeclarationsRequest

from services.consensus.api.declarations import check_without_group
from services.recovery.jobs.fleet.declared import DeclaredFleet
from services.recovery.jobs.fleet.difference import Difference
from services.shared.registry.fleet_file import MAX_MISTAKES, KeyPath, locate_mistakes, read_tables, validate_tables
from services.shared.registry.items import Registry
from services.shared.topology.snapshot import TopologySnapshot

_DEPENDENT_KEYS: Final = {
    "loss_rule": ("max_lost_transactions",),
    "max_lost_transactions": ("loss_rule",),
    "min_observers": ("without_observers",),
    "without_observers": ("min_observers",),
    "durability": ("degrade_after", "failure_timeout"),
}
"""The keys of a policy that may become mistakes if another one is left out."""


def check_fleet_file(document: str, *, prune: bool, force: bool) -> None:
    """Raise `InvalidField` with the line of each mistake, as if the file had all declarations of the fleet.

    Each check needs values that have passed the earlier ones. So the file is checked again without its mistakes.
    """
    tables, mistakes = read_tables(document), list[tuple[KeyPath, str]]()
    while len(mistakes) < MAX_MISTAKES:
        found = _find_first_mistakes(tables, prune=prune and not mistakes, force=force)
        mistakes += found
        if not sum(_remove_key(tables, path) for path, _ in found):
            break
    if mistakes:
        raise locate_mistakes(document, mistakes)


def _find_first_mistakes(tables: dict[str, Any], *, prune: bool, force: bool) -> list[tuple[KeyPath, str]]:
    file = validate_tables(tables)
    if isinstance(file, list):
        return file
    nothing = DeclaredFleet(Registry(), TopologySnapshot(0, None, {}, {}), {})
    difference = Difference(nothing, file, "", prune=prune, force=force, is_offline=True)
    difference.add_refusals(check_without_group(WriteDeclarationsRequest(items=[item for item, _ in difference.items])))
    return difference.mistakes


def _remove_key(table: dict[str, Any], path: KeyPath) -> bool:
    """Remove the value or table at a path, with the keys that depend on it; return whether there was any."""
    key, *rest = path
    if rest and isinstance(table.get(key), dict):
        return _remove_key(table[key], tuple(rest))
    if key not in table and "." in key and not rest:  # TOML reads the setting `audit.keep` as a table.
        return _remove_key(table, tuple(key.split(".", 1)))
    removed = table.keys() & {key, *_DEPENDENT_KEYS.get(key, ())}
    for name in removed:
        del table[name]
    return bool(removed)
