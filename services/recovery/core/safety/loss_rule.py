"""Whether the policy, or an operator, allows the loss that `loss.py` has estimated for a promotion. Pure."""

from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.cluster.situation import Situation, instance_of, is_absent
from services.recovery.core.model.plan import (
    AcknowledgedState,
    Loss,
    LossState,
    Refusal,
    RefusedCandidate,
)
from services.recovery.core.model.servers.positions import (
    get_received,
)
from services.recovery.core.safety.loss_bounds import (
    is_retired,
)
from services.shared.registry.items import moment
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import start_time
from services.shared.topology.role import Role
from services.shared.topology.unlogged import why_unlogged

_MAX_READING_AGE: Final = timedelta(seconds=30)
"""The maximum age of the last probe of a healthy replica, in the largest fleets."""


def check_failover_loss(situation: Situation, successor: Instance, loss: Loss) -> RefusedCandidate | None:
    """Return a refusal if the loss forbids the promotion of a replica in a failover. The first case decides."""
    if situation.options.accept_loss:
        return None
    if wait_reason := why_wait_for_replicas(situation, successor, loss):
        return Refusal.LOSS, wait_reason
    if loss.state is LossState.PROVEN_NONE:
        return None
    if situation.options.only_unacknowledged and not is_unacknowledged(loss):
        rule = "the failover cooldown" if situation.automatic else "the confirmed plan"
        return Refusal.LOSS, f"{rule} forbids a possible data loss ({loss.proof})"
    if situation.policy.is_strict and (is_unacknowledged(loss) or has_every_copy(situation, successor, loss)):
        return None
    if situation.is_forced and is_absent(situation.primary) and has_every_copy(situation, successor, loss):
        return None  # An operator has declared that the primary's data will not return.
    return check_loss(loss, situation.policy)


def check_loss(loss: Loss, policy: Policy) -> RefusedCandidate | None:
    """Return a refusal if a loss is larger, or less certain, than the policy's loss rule allows."""
    if policy.loss_rule is LossRule.LOSSLESS and loss.state is not LossState.PROVEN_NONE:
        return Refusal.LOSS, f"{_name_lossless_rule(policy)} forbids a possible data loss ({loss.proof})"
    if policy.loss_rule is not LossRule.BOUNDED:
        return None
    if loss.state is LossState.UNKNOWN:
        return Refusal.LOSS, f"the policy's loss_rule = bounded forbids a data loss of unknown size ({loss.proof})"
    count, limit = loss.transaction_count, policy.max_lost_transactions
    if loss.state is LossState.PROVEN_NONE or limit is None or (count is not None and count <= limit):
        return None
    count_text = "an unknown number of" if count is None else count
    return Refusal.LOSS, f"{count_text} transactions would be lost, and loss_rule = bounded allows at most {limit}"


def _name_lossless_rule(policy: Policy) -> str:
    if policy.awaits_default:
        return "the default policy"
    return "strict durability" if policy.is_strict else "the policy's loss_rule = lossless"


def why_wait_for_replicas(situation: Situation, candidate: Instance, loss: Loss) -> str:
    """Return why an automatic failover waits for unreachable replicas that may be ahead of `candidate`; else empty.

    It waits only if `candidate` is known to lack transactions, and at most for the policy's `replica_wait`. That time
    counts from the primary's failure, or from the candidate's start if that is later, as after a power cut.

    Example:
    1. The last probe reads db1 at GTID 105. Then db1 and db3 lose power, while db3 is still receiving.
    2. db2 has only 100, so its promotion would lose 101 to 105.
    3. db3 may return with those transactions, so the failover waits.
    """
    failure_time = situation.primary.reading.last_seen_time
    if not situation.automatic or not loss.gtids or failure_time is None:
        return ""
    until = max(failure_time, start_time(candidate) or failure_time) + situation.policy.replica_wait
    holders = [
        str(replica.key)
        for replica in situation.snapshot.direct_replicas(situation.failed)
        if not replica.responds and _may_have_more(replica, candidate, situation.failed, failure_time)
    ]
    if not holders or situation.now >= until:
        return ""
    return (
        f"{candidate.key} lacks transactions ({loss.gtids}) that {', '.join(holders)} may have, so the failover"
        f" waits until {moment(until, '%H:%M:%S')} for a response (the policy's replica_wait)"
    )


def _may_have_more(replica: Instance, candidate: Instance, primary: InstanceKey, failure_time: datetime) -> bool:
    """Return whether an unreachable replica was ahead of the candidate, or was still receiving around the failure."""
    replica_gtids, seen_time = get_received(replica, primary), replica.reading.last_seen_time
    if replica_gtids.without(get_received(candidate, primary)).or_empty():
        return True
    return bool(seen_time and replica.is_receiving and failure_time - seen_time < _MAX_READING_AGE)


def has_every_copy(situation: Situation, successor: Instance, loss: Loss) -> bool:
    """Return whether every server that could have an acknowledged transaction was read, and the successor lacks none.

    A failover may then proceed without a proof of zero loss. Example, with servers that do not flush each commit:

    1. All servers lose power, and restart. db1 returns at GTID 98, and db2 and db3 return at 100.
    2. primacy fences db1, and reads all three servers. db1 may have acknowledged 101, so the loss is unknown.
    3. No server has 101, so refusing to promote db2 would not bring that transaction back.
    """
    cluster = situation.cluster
    if loss.gtids or cluster.handling_of(successor).hides_loss or why_unlogged(situation.primary):
        return False
    holders = {*cluster.acknowledgers, *situation.maybe_promoted, *cluster.addresses_of(Role.CLAIMED, Role.RIVAL)}
    holders |= {replica.key for replica in situation.direct_replicas if not is_retired(situation, replica)}
    if not all(instance_of(situation.snapshot, key).responds for key in holders):
        return False
    if situation.fenced_gtids is not None and loss.acknowledged.state is AcknowledgedState.BOUNDED:
        return True  # The primary itself was read too.
    # The disk of a degraded primary has the only copy of its writes, so only an operator can declare it lost.
    return is_absent(situation.primary) and not (cluster.is_degraded and situation.automatic)


def is_unacknowledged(loss: Loss) -> bool:
    """Return whether it is proven that no client saw any of the transactions in a failover's `loss` committed."""
    is_bounded = loss.state is LossState.BOUNDED and loss.acknowledged.state is AcknowledgedState.BOUNDED
    return is_bounded and not loss.gtids & loss.acknowledged.gtids
