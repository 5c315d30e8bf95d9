"""Decides which of the `DURABLE_SETTINGS` a server needs under strict durability. Pure."""

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.operations import dialect_of
from services.shared.mysql.durable_settings import safe_values_of
from services.shared.topology.instance import Instance


def choose_durable_values(cluster: Cluster, server: Instance) -> dict[str, str]:
    """Return the values that a server should have, by name."""
    values = safe_values_of(dialect_of(server).flavor)
    # Two sources that use one GTID domain would stop the applier.
    if cluster.upstreams or len(server.channels) > 1:
        values.pop("gtid_strict_mode", None)
    return values
