"""Decides which of the `DURABLE_SETTINGS` a server needs under strict durability. Pure."""

from collections.abc import Iterable

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.operations import dialect_of
from services.shared.group_version import GroupVersion
from services.shared.mysql.durable_settings import DURABLE_SETTINGS, safe_values_of
from services.shared.topology.instance import Instance


def choose_durable_values(cluster: Cluster, server: Instance) -> dict[str, str]:
    """Return the values that a server should have, by name."""
    values = safe_values_of(dialect_of(server).flavor)
    # Two sources that use one GTID domain would stop the applier.
    if cluster.upstreams or len(server.channels) > 1:
        values.pop("gtid_strict_mode", None)
    if "thread_pool_stall_limit" not in variables_of(server):  # Only a reading of a server that needs it has it.
        values.pop("thread_pool_stall_limit", None)
    return values


def find_missing_values(cluster: Cluster, server: Instance) -> dict[str, str]:
    """Return the values that primacy should set on a server now. The reading must include its configuration."""
    if cluster.group_version < GroupVersion.V0_5 or cluster.saved_flushing(server.key):
        return {}
    present, wanted = variables_of(server), choose_durable_values(cluster, server)
    # A replica that has logged 0-2-101 of its own would stop at 0-1-101 of its source.
    if server.errant_gtid_set:
        wanted.pop("gtid_strict_mode", None)
    unsafe = {name for name in wanted.keys() & present.keys() if not DURABLE_SETTINGS[name].accepts(present[name])}
    return {name: value for name, value in wanted.items() if name in unsafe}


def variables_of(server: Instance) -> dict[str, str]:
    """Return the variables that a durability sets besides semi-sync; none unless the configuration was read."""
    return parse_assignments(server.settings.variables if server.settings else ())


def persisted_variables_of(server: Instance) -> dict[str, str]:
    """Return the variables of a durability that MySQL has persisted."""
    persists = dialect_of(server).persists_variables
    return parse_assignments(server.settings.startup_options if server.settings and persists else ())


def parse_assignments(assignments: Iterable[str]) -> dict[str, str]:
    return {name: value for name, _, value in (assignment.partition("=") for assignment in assignments)}
