"""The replicas of a primary, and the transactions that each of them holds. Pure."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from services.recovery.core.model.servers.positions import ReplicaTransactions, classify_transactions, get_received
from services.shared.replication.readiness import (
    why_without_gtids,
)
from services.shared.topology.instance import Instance, responding
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor


@dataclass(frozen=True)
class Replicas:
    """A primary that is to be replaced, and its replicas.

    Attributes:
        replicas: The direct replicas, reachable or not. In a failover, this includes the replicas of a dead
            intermediate replica that are presented as direct ones; see `Situation.replicas`.
    """

    failed: Instance
    replicas: Sequence[Instance]

    @cached_property
    def flavor(self) -> Flavor:
        """The flavor of the primary or, if that is unknown, of most replicas."""
        flavors = (replica.flavor for replica in self.replicas if replica.flavor is not None)
        return self.failed.flavor or next((flavor for flavor, _ in Counter(flavors).most_common(1)), Flavor.MYSQL)

    @cached_property
    def reachable(self) -> Sequence[Instance]:
        return responding(self.replicas)

    @cached_property
    def by_gtid(self) -> bool:
        """Whether any reachable replica uses GTID auto-positioning, so that it can change its source at any point.

        Also True if no replica is reachable.
        """
        reachable = self.reachable
        return not reachable or any(not why_no_gtid(replica, self.failed.key, self.flavor) for replica in reachable)

    @cached_property
    def holdings(self) -> Mapping[InstanceKey, ReplicaTransactions]:
        """The transactions of each of `replicas`, as last read; unknown for a replica of another flavor."""
        replicas, failed = self.replicas, self.failed
        uuids = [replica.server_uuid for replica in replicas]
        # The sets of single-source siblings show which transactions of a multi-source replica came from the primary.
        has_multi_source = any(len(replica.channels) > 1 for replica in replicas)
        single_source_gtids = (
            [get_received(replica, failed.key) for replica in replicas if len(replica.channels) == 1]
            if has_multi_source
            else ()
        )
        return {
            replica.key: classify_transactions(replica, failed, uuids, single_source_gtids)
            if replica.has_flavor(self.flavor)
            else ReplicaTransactions()
            for replica in replicas
        }


def why_no_gtid(replica: Instance, source: InstanceKey, flavor: Flavor) -> str:
    """Return why a replica cannot change its source by GTID; empty if it can."""
    return why_without_gtids(replica, filter(None, [replica.channel_from(source)]), flavor)
