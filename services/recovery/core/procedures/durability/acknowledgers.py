"""Says what a primary loses when a plan takes away replicas that acknowledge its commits. Pure."""

from collections.abc import Collection

from services.recovery.core.model.cluster.cluster import Cluster
from services.shared.topology.key import InstanceKey


def describe_lost_acknowledgers(
    cluster: Cluster, leaving: Collection[InstanceKey], returning: Collection[InstanceKey] = ()
) -> str:
    """Return what the primary lacks once `leaving` no longer acknowledge, or "" if it keeps a spare or loses none.

    Args:
        returning: Drained replicas for which the primary will wait again by that time.
    """
    primary = None if cluster.record is None else cluster.snapshot.at(cluster.record.endpoint)
    if primary is None or primary.key in leaving or not (primary.semi_sync.source_enabled or returning):
        return ""
    replicas = cluster.snapshot.direct_replicas(primary.key)
    acknowledgers = {*(replica.key for replica in replicas if replica.is_acknowledging), *returning}
    staying_count, needed_count = sum(key not in leaving for key in acknowledgers), primary.semi_sync.wait_count
    if staying_count == len(acknowledgers) or staying_count > needed_count:
        return ""
    if staying_count == needed_count:
        effect = "no spare semi-sync replica: after one more failure, commits wait or have only one copy"
    else:
        effect = "too few semi-sync replicas: commits wait, or have only one copy"
    return f"Leaves the primary with {effect}"
