"""Compares a server that has been worked on with the others, while the primary still has the old version.

That is the way back: a new primary with a higher version cannot be followed by the old one. The comparison needs no
list of what each version has removed, because the upgraded server shows it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.procedures.planned_work.moves import Inspect, JobContext, Waiting
from services.shared.mysql.auth_plugins import AuthPlugin, missing_plugins, plugin_remedy
from services.shared.topology.instance import Instance

_SEEN_BY_APPLICATIONS: Final = (
    "character_set_server",
    "collation_server",
    "explicit_defaults_for_timestamp",
    "innodb_snapshot_isolation",
    "lower_case_table_names",
    "max_allowed_packet",
    "sql_mode",
    "time_zone",
    "transaction_isolation",
    "tx_isolation",
)
"""Variables that change the results of statements. MariaDB 11.8 has other defaults for three of them than 10.11."""
_MANAGED: Final = "rpl_semi_sync_"
"""These exist only while their plugin is loaded, which depends on the role."""


def inspect(place: JobContext, servers: Sequence[Instance]) -> Inspect | Waiting | None:
    """Return the next move until `place.software` has all these servers."""
    keys = list(dict.fromkeys(server.key for server in servers))
    if unread := tuple(key for key in keys if key not in place.software):
        return Inspect(unread)
    failed = (key for key in keys if place.software[key] is None)
    return next((Waiting(f"the accounts and options of {key} could not be read") for key in failed), None)


def require_logins(place: JobContext, server: Instance, outcome: str) -> Inspect | Waiting | None:
    """Refuse, with a text that starts with `outcome`, if accounts of the primary do not work on a newer series."""
    primary = place.primary
    if server.key == primary.key or not primary.reading.last_check_valid:
        return None
    if move := inspect(place, [server, primary]):
        return move
    is_upgraded = primary.version_numbers[:2] < server.version_numbers[:2]
    for plugin in _missing_plugins(place, server) if is_upgraded else ():
        raise WorkRefused(
            f"{outcome}, because {plugin.named_accounts} cannot log in to {_named(server)}: {plugin.name} is not active"
            f" there. They still can on the primary {_named(primary)}."
            f" To continue, {plugin_remedy(plugin.name, server.version_numbers)}; then repeat the command"
        )
    return None


def login_warnings(place: JobContext, server: Instance) -> list[str]:
    """Return a warning for each plugin that an inspected server lacks. It may never have had it, such as PAM."""
    return [
        f"warning: {plugin.named_accounts} cannot log in to {server.key}, because {plugin.name} is not active there"
        for plugin in _missing_plugins(place, server)
    ]


def _missing_plugins(place: JobContext, server: Instance) -> list[AuthPlugin]:
    own, of_primary = place.software.get(server.key), place.software.get(place.primary.key)
    return [] if own is None or of_primary is None else missing_plugins(own.auth_plugins, of_primary.auth_plugins)


def require_options(
    place: JobContext, upgraded: Instance, remaining: Sequence[Instance], ignored: Collection[str]
) -> Inspect | Waiting | None:
    """Refuse if a server that is still to be upgraded has options with which the new version may not start."""
    older = [server for server in remaining if is_older(server, upgraded)]
    if not older:
        return None
    if move := inspect(place, [upgraded, *older]):
        return move
    new = place.software[upgraded.key]
    for server in older:
        old = place.software[server.key]
        assert new is not None
        assert old is not None
        unknown = (old.options & old.variables.keys()) - new.variables.keys() - set(ignored)
        if names := sorted(name for name in unknown if not name.startswith(_MANAGED)):
            raise WorkRefused(
                f"no further server is drained, because {_named(server)} has options that {_named(upgraded)} does not"
                f" know, and may not start after its upgrade. Remove them from the option files, unless your command"
                f" does that; then repeat the roll with {' '.join(f'--ignore-option {name}' for name in names)}"
            )
    return None


def changed_behavior(place: JobContext, upgraded: Instance) -> list[str]:
    """Return a warning for each setting that applications will notice when an upgraded server becomes the primary."""
    new, old = place.software.get(upgraded.key), place.software.get(place.primary.key)
    if new is None or old is None or not is_older(place.primary, upgraded):
        return []
    return [
        f"warning: {name} is '{new.variables[name]}' on {_named(upgraded)}, and '{old.variables[name]}' on the primary"
        for name in _SEEN_BY_APPLICATIONS
        if name in new.variables and name in old.variables and new.variables[name] != old.variables[name]
    ]


def is_older(server: Instance, other: Instance) -> bool:
    """Return whether both servers respond, and the first has a lower release; a patch release can remove options."""
    are_read = server.reading.last_check_valid and other.reading.last_check_valid
    return are_read and server.flavor is other.flavor and () < _release(server) < _release(other)


def _release(server: Instance) -> tuple[int, ...]:
    return tuple(int(part) for part in server.version.partition("-")[0].split(".") if part.isdecimal())


def _named(server: Instance) -> str:
    return f"{server.key} ({server.version.partition('-')[0]})"
