"""Compares a server that has been worked on with the others, while the primary still has the old version.

Until the primary is upgraded, the upgrade can be abandoned. Afterwards, a server with the old version cannot replicate
from it. The comparison needs no list of what each version has removed, because the upgraded server shows it.
"""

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
_SEMI_SYNC_PREFIX: Final = "rpl_semi_sync_"
"""Variables with this prefix exist only while their plugin is loaded, which depends on the server's role."""


def inspect_servers(context: JobContext, servers: Sequence[Instance]) -> Inspect | Waiting | None:
    """Return the next move until `context.software` has all these servers."""
    keys = list(dict.fromkeys(server.key for server in servers))
    if unread_keys := tuple(key for key in keys if key not in context.software):
        return Inspect(unread_keys)
    failed_keys = (key for key in keys if context.software[key] is None)
    return next((Waiting(f"the accounts and options of {key} could not be read") for key in failed_keys), None)


def require_logins(context: JobContext, server: Instance, outcome: str) -> Inspect | Waiting | None:
    """Refuse if accounts of the primary cannot log in to a server of a newer series. `outcome` starts the message."""
    primary = context.primary
    if server.key == primary.key or not primary.responds:
        return None
    if move := inspect_servers(context, [server, primary]):
        return move
    is_upgraded = primary.series < server.series
    if is_upgraded and (plugins := _find_missing_plugins(context, server)):
        plugin = plugins[0]
        raise WorkRefused(
            f"{outcome}, because {plugin.named_accounts} cannot log in to {_describe_server(server)}:"
            f" {plugin.name} is not active there. They still can on the primary {_describe_server(primary)}."
            f" To continue, {plugin_remedy(plugin.name, server.series)}; then repeat the command"
        )
    return None


def list_login_warnings(context: JobContext, server: Instance) -> list[str]:
    """Return a warning for each login plugin that an inspected server lacks.

    This is no refusal, because the plugin, such as PAM, may never have been installed there.
    """
    return [
        f"warning: {plugin.named_accounts} cannot log in to {server.key}, because {plugin.name} is not active there"
        for plugin in _find_missing_plugins(context, server)
    ]


def _find_missing_plugins(context: JobContext, server: Instance) -> list[AuthPlugin]:
    server_software, primary_software = context.software.get(server.key), context.software.get(context.primary.key)
    return (
        []
        if server_software is None or primary_software is None
        else missing_plugins(server_software.auth_plugins, primary_software.auth_plugins)
    )


def require_options(
    context: JobContext, upgraded: Instance, remaining: Sequence[Instance], ignored: Collection[str]
) -> Inspect | Waiting | None:
    """Refuse if a server that is still to be upgraded has options with which the new version may not start."""
    older_servers = [server for server in remaining if has_older_release(server, upgraded)]
    if not older_servers:
        return None
    if move := inspect_servers(context, [upgraded, *older_servers]):
        return move
    new_software = context.software[upgraded.key]
    for server in older_servers:
        old_software = context.software[server.key]
        assert new_software is not None
        assert old_software is not None
        # The options that are variables in the old version, and not in the new version.
        unknown_options = (
            (old_software.options & old_software.variables.keys()) - new_software.variables.keys() - set(ignored)
        )
        if names := sorted(name for name in unknown_options if not name.startswith(_SEMI_SYNC_PREFIX)):
            raise WorkRefused(
                f"no further server is drained, because {_describe_server(server)} has options that"
                f" {_describe_server(upgraded)} does not know, and may not start after its upgrade."
                f" Remove them from the option files, unless your command does that;"
                f" then repeat the roll with {' '.join(f'--ignore-option {name}' for name in names)}"
            )
    return None


def warn_of_changed_behavior(context: JobContext, upgraded: Instance) -> list[str]:
    """Return a warning for each setting that applications will notice when an upgraded server becomes the primary."""
    new, old = context.software.get(upgraded.key), context.software.get(context.primary.key)
    if new is None or old is None or not has_older_release(context.primary, upgraded):
        return []
    return [
        f"warning: {name} is '{new.variables[name]}' on {_describe_server(upgraded)},"
        f" and '{old.variables[name]}' on the primary"
        for name in _SEEN_BY_APPLICATIONS
        if name in new.variables and name in old.variables and new.variables[name] != old.variables[name]
    ]


def has_older_release(server: Instance, other: Instance) -> bool:
    """Return whether both servers respond, and the first has a lower release.

    Even a patch release can remove options.
    """
    are_read = server.responds and other.responds
    return are_read and server.has_flavor_of(other) and server.is_older_than(other.version)


def _describe_server(server: Instance) -> str:
    return f"{server.key} ({server.version.partition('-')[0]})"
