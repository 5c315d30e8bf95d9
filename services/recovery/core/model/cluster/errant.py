"""Decides when errant transactions of a MySQL replica are fixed by empty transactions on the primary. Pure.

`FLUSH PRIVILEGES` or `ANALYZE TABLE` on a replica takes a GTID, but changes no data. An empty transaction with that
GTID on the primary ends the difference.
"""

import enum

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.operations import MAX_INJECTED
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


class ErrantContent(enum.Enum):
    """Whether the errant transactions of a replica change data, according to its binary log."""

    BEING_READ = enum.auto()
    NO_DATA = enum.auto()
    DATA = enum.auto()
    UNREADABLE = enum.auto()


def should_read_errant_gtids(replica: Instance) -> bool:
    """Return whether a responding MySQL replica has errant GTIDs, few enough to inject as empty ones on the primary."""
    if not replica.traits.has_gtid_sets or replica.role is not Role.REPLICA or not replica.responds:
        return False
    return 0 < replica.errant_gtids.or_empty().count() <= MAX_INJECTED


def has_only_harmless_errant(replica: Instance, content: ErrantContent | None) -> bool:
    """Return whether a replica differs from its source only by transactions of its own that change no data.

    An empty transaction with the GTID of another server is not harmless: the replica has skipped the real transaction.
    Injecting that GTID on the primary would make all servers skip it.
    """
    if content is not ErrantContent.NO_DATA or replica.role is not Role.REPLICA or replica.drift or replica.setback:
        return False
    return not replica.errant_gtids.without_uuids([replica.server_uuid])


def has_unread_errant(replica: Instance, content: ErrantContent | None) -> bool:
    """Return whether the errant transactions of a replica are being read, or are about to be."""
    return content is ErrantContent.BEING_READ or (content is None and should_read_errant_gtids(replica))


def may_have_harmless_errant(replica: Instance, content: ErrantContent | None) -> bool:
    """Return whether a replica has errant transactions that are harmless, or have not been read yet."""
    return bool(replica.errant_gtid_set) and (
        has_unread_errant(replica, content) or has_only_harmless_errant(replica, content)
    )


def can_inject_on_primary(cluster: Cluster) -> bool:
    """Return whether empty transactions may be injected on the primary.

    The primary must be the undisputed writer, have lost no transactions, and be able to complete a commit.
    """
    primary = cluster.primary.reading if cluster.primary is not None else None
    if primary is None or not cluster.is_repairable or cluster.contenders or primary.setback is not None:
        return False
    return primary.writable and primary.commit_wait is None and not primary.semi_sync.lacks_replicas
