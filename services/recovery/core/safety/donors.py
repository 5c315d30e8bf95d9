"""Whether a replica can be the *donor* from which a candidate fetches the failed primary's last transactions. Pure."""

from datetime import timedelta

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.drift import select_spreading_drift
from services.recovery.core.model.servers.positions import (
    find_own_transactions,
    get_received,
)
from services.recovery.core.model.servers.replicate_from import why_not_replicate_from
from services.shared.mysql.extra_transactions import Has
from services.shared.topology.drift import Drifts, Use, drift_text
from services.shared.topology.instance import Instance
from services.shared.topology.value import altered


def get_drift_from_donor(donor: Instance, candidate: Instance, cluster: Cluster) -> Drifts:
    """Return the drift that a candidate gets if it catches up from a donor."""
    return select_spreading_drift(cluster.drift_of(donor), None if donor.key in candidate.sources else candidate)


def why_no_donor(donor: Instance, candidate: Instance, primary: Instance, cluster: Cluster) -> str:
    """Return why a candidate cannot fetch the primary's transactions from the binary log of a replica; else empty.

    The applier of the donor, its promotion rule and its site do not matter. Nor does a higher version: the transactions
    come from the primary, whose other transactions the candidate has applied. For the binary log format, see
    `promotion/row_events.py`.
    """
    channels = (*donor.channels, *candidate.channels)
    if len(channels) != 2 or not all(channel.gtid_positioning for channel in channels):
        return "both need exactly one channel, with GTID auto-positioning"
    if donor.key in cluster.hands_off:
        return cluster.hands_off[donor.key]
    own_causes = {drift.cause for drift in cluster.drift_of(candidate) if drift.handling.replicates}
    new_drift = (drift for drift in get_drift_from_donor(donor, candidate, cluster) if drift.cause not in own_causes)
    if forbidden := drift_text(drift for drift in new_drift if drift.handling.donor is Use.NEVER):
        return forbidden
    if donor.has_filters and donor.filters != candidate.filters:
        return "its replication filters exclude some changes"
    if donor.log_filters not in ("", primary.log_filters):
        return f"its binary log omits some changes ({donor.log_filters})"
    # A promotion of the donor would have spread its errant transactions too, unless policy forbids that promotion.
    # If errant transactions are only suspected, the donor is used: it may have the only copy of other transactions.
    if cluster.why_banned(donor) and (
        donor.errant_gtids.or_empty() or isinstance(find_own_transactions(donor, primary), Has)
    ):
        return "its errant transactions would spread"
    candidate_gtids = get_received(candidate, candidate.channels[0].source)
    if purged_gtids := donor.purged_gtids.without(candidate_gtids).or_empty():
        return f"it has purged {purged_gtids}"
    # `why_not_replicate_from` judges a permanent source. A donor's version and delay do not matter for a catch-up, so
    # they are neutralized. So is its binary log format: if the candidate rejects row events, the failover changes the
    # candidate's format for the catch-up.
    donor = altered(donor, binlog_format=candidate.binlog_format)
    return why_not_replicate_from(candidate, without_delay(altered(donor, version=candidate.version)), cluster.policy)


def without_delay(replica: Instance) -> Instance:
    if not replica.configured_delay:
        return replica
    return altered(replica, channels=tuple(altered(channel, sql_delay=timedelta()) for channel in replica.channels))
