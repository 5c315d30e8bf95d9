"""The options with which a server must start under the policy of its cluster. Pure.

Three functions build options, and each calls the next:
- `build_required_options` is the whole list for a server without `SET PERSIST`: MariaDB, and MySQL 5.7. `policy set`,
  `preflight --apply` and `add` use it, whether an agent writes the lines or an operator does.
- `build_options_for_every_role` is the durability's part of that list, and all that `async` durability requires.
- `build_durability_options` turns given semi-sync settings into options. MySQL 8 needs only these, because it has the
  other values by default. A reconciliation persists them there, with the settings of the server's present role.

An option file is read at the next start, when the server may have another role. So the first two lists are safe in
every role: the server never starts with source-side semi-sync. Their values can still depend on its present source.
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import SetSemiSync, WriteOptionFile, dialect_of
from services.recovery.core.model.servers.option_files import OptionFile
from services.recovery.core.procedures.durability.semi_sync import (
    choose_semi_sync,
    get_enforced_durability,
    imports_asynchronously,
    should_acknowledge,
)
from services.recovery.core.procedures.durability.variables import choose_durable_values
from services.shared.mysql.option_file import option_lines, permitted
from services.shared.registry.policy import Durability
from services.shared.replication.readiness import why_without_log
from services.shared.topology.instance import Instance
from services.shared.topology.value import altered

NET_TIMEOUT: Final = timedelta(seconds=9)
"""The `replica_net_timeout` of replicas if the policy sets a durability."""
_WEEK_S: Final = 7 * 86_400


def build_required_options(situation: Situation, server: Instance) -> dict[str, str]:
    """Return all options that a server without `SET PERSIST` must have in its option file, by name."""
    options = {"read_only": "ON", "log_slave_updates": "ON", **choose_durable_values(situation.cluster, server)}
    # For any other server, this line would rename the log, and the old files would be lost.
    if not server.has_binary_log:
        options["log_bin"] = "binlog"
        if dialect_of(server).mariadb and not (server.settings and server.settings.binlog_expire):
            options["binlog_expire_logs_seconds"] = str(_WEEK_S)
    # A replica that logs statements cannot follow a source that has restarted with ROW, so an operator must plan that.
    if not any(member.has_binary_log and member.binlog_format == "STATEMENT" for member in situation.servers):
        options["binlog_format"] = "ROW"
    return options | build_options_for_every_role(situation, server)


def build_options_for_every_role(situation: Situation, server: Instance) -> dict[str, str]:
    """Return the part of `build_required_options` that belongs to the durability; empty if the policy enforces none.

    Source-side semi-sync starts off. Replica-side semi-sync starts off too if a cross-site policy could put the server
    in the primary's site, or if the cluster replicates from outside. primacy enables semi-sync after the start.
    """
    primary, durability = situation.primary, get_enforced_durability(situation)
    semi_sync = choose_semi_sync(situation, primary, primary)
    if durability is None or semi_sync is None:
        return {}
    # `is_wanted` is whether the server should acknowledge as a replica. The primary may be one at its next start.
    if server.key == primary.key:
        is_wanted = durability is not Durability.ASYNC
    else:  # A server that is being added has no source yet. A drain does not count, because it ends.
        is_wanted = (primary.key in server.sources or not server.sources) and should_acknowledge(
            situation, primary, server
        )
    # Under a cross-site policy, a server must not acknowledge for a primary in its own site. Any other member in that
    # site may be the primary by the next start.
    sites = [member.data_center.casefold() for member in situation.servers]
    shares_site = sites.count(server.data_center.casefold()) > 1
    is_local = durability is Durability.STRICT_CROSS_SITE and shares_site
    is_harmless = not (is_local or imports_asynchronously(situation.cluster))
    options = build_durability_options(
        situation, server, altered(semi_sync, source=False, replica=is_wanted and is_harmless)
    )
    if not server.sources:  # It gets short heartbeats together with its channel.
        options.setdefault(dialect_of(server).net_timeout_variable, str(NET_TIMEOUT.seconds))
    return options


def build_durability_options(situation: Situation, server: Instance, semi_sync: SetSemiSync) -> dict[str, str]:
    """Return the startup options that the policy's durability requires, given a server's `semi_sync` settings."""
    dialect, state, settings = dialect_of(server), server.semi_sync, server.settings
    has_plugins = dialect.mariadb or (state.source_enabled is not None and state.replica_enabled is not None)
    options = semi_sync.variables(dialect) if has_plugins else {}
    if situation.policy.is_strict:  # A server that was down may have been replaced.
        options["read_only" if dialect.mariadb else "super_read_only"] = "ON"
    # Only keep a short timeout that is already in use. Lowering it here could undercut the heartbeat period.
    if settings and settings.replica_net_timeout and settings.replica_net_timeout <= NET_TIMEOUT:
        options[dialect.net_timeout_variable] = f"{settings.replica_net_timeout.total_seconds():.0f}"
    return options


def find_unsaved_options(server: Instance, options: Mapping[str, str]) -> dict[str, str]:
    """Return the `options` with which a server is not known to start. The reading must include its settings."""
    saved = set(map(_to_legacy_name, server.settings.startup_options if server.settings else ()))
    return {name: value for name, value in options.items() if _to_legacy_name(f"{name}={value}") not in saved}


def _to_legacy_name(option: str) -> str:
    """Return an option in the older `master` and `slave` spelling, so that both spellings compare as equal."""
    return option.replace("source", "master").replace("replica", "slave")


def get_writable_option_file(cluster: Cluster, server: Instance) -> OptionFile | None:
    """Return the file that primacy may write for a server through its agent; None: an operator must do that."""
    return cluster.option_files.get(server.key) if server.traits.takes_agent_option_file else None


def is_ended_by_restart(reason: str, cluster: Cluster) -> bool:
    """Return whether a cause of the health condition `FailoverReady` ends once servers restart with new option files.

    `reason` is the code of the cause. It qualifies if no failover is possible, a replica does not log replicated
    changes, and a new `log_slave_updates` is pending in its file.
    """
    files = ((server, file) for server in cluster.servers if (file := get_writable_option_file(cluster, server)))
    return reason in ("no-ready-replica", "failover-refused") and any(
        server.sources and why_without_log(server) and file.is_pending_restart("log_slave_updates")
        for server, file in files
    )


def plan_file_update(file: OptionFile, options: Mapping[str, str]) -> tuple[WriteOptionFile, ...]:
    """Return the operation that adds options to a file; none if the file has them.

    The file keeps its other options, as after `SET PERSIST`. For example, `log_bin` is required only while the binary
    log is off, and must stay when the server has restarted with it.
    """
    content = {**file.options, **permitted(options)}
    return () if content == file.options else (WriteOptionFile(content),)


def describe_needed_lines(options: Mapping[str, str]) -> str:
    """Return the end of a sentence that asks an operator to add `options` to a server's option file."""
    return "needs these lines in its option file, and a restart:\n\n" + "\n".join(option_lines(options))
