"""The form of a remedy: the recommended action first, then its alternatives, with commands between backticks.

An alternative begins after `; or `, `; if ` or `; otherwise `. Steps of one action are joined with `; then `.
"""

from __future__ import annotations

import re
from typing import Final

from services.shared.topology.key import InstanceKey

_OUTSIDE_COMMANDS: Final = r"(?=[^`]*(?:`[^`]*`[^`]*)*$)"
_SEPARATOR: Final = re.compile(rf"; (?:or |(?=if |otherwise )){_OUTSIDE_COMMANDS}")


def actions_of(remedy: str) -> list[str]:
    """Return the actions of a remedy, each a whole clause, the recommended one first; none if it is empty."""
    return _SEPARATOR.split(remedy) if remedy else []


def durability_command(scope: str, level: str, *options: str) -> str:
    """Return the command that sets the durability of a cluster, between backticks; see `Cluster.scope_argument`."""
    return " ".join((f"`primacy policy set {scope} --durability {level}", *options, "--reason WHY`"))


def return_without_gtids(server: InstanceKey) -> str:
    """Return the remedy for a server outside replication that neither a rejoin nor a rebuild can compare."""
    return (
        "without gtid_mode = ON it cannot be compared: save what only it has, restore a backup of the primary there"
        f" and attach it by hand; or `primacy forget {server}`"
    )
