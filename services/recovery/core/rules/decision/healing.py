"""Decides when the cooldown that blocks further failovers after an automatic one may end early. Pure.

The cooldown prevents a cascade of failovers, each with fewer servers and less data. There is no cascade if nothing was
lost and every member is back. primacy then acknowledges the failover, as an operator would.

A former primary also counts as back while it awaits or undergoes a rebuild only because of transactions that no client
saw committed. A rebuild can take hours, and is unrelated to the cause of the failure.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.safety.actual_loss import (
    has_lost_only_unacknowledged,
    list_later,
    with_actual_loss,
)
from services.shared.topology.role import Role

HEALTHY_FOR: Final = timedelta(minutes=1)
MAX_PER_HOUR: Final = 3
"""With this many automatic failovers in an hour, no cooldown ends early: they do not solve the problem."""
HEALED_REASON: Final = "nothing was lost, every member is back, and the cluster has been healthy for a minute"


def is_back(member: MemberRecord) -> bool:
    return member.role in (Role.PRIMARY, Role.REPLICA) or member.has_unacknowledged_surplus


def find_healed_promotions(
    cluster: ClusterRecord,
    records: Sequence[JournalRecord],
    healthy_since: datetime | None,
    block_period: timedelta,
    now: datetime,
) -> list[Recovery]:
    """Return the failovers whose anti-flapping cooldown can end early: nothing was lost, and all servers are back.

    The result has either all failovers of the cluster that are in their cooldown, or none.

    Args:
        records: The records of the cluster in the journal.
        healthy_since: Since when analysis has reported no problem, except the absence of a former primary that needs a
            rebuild only for unacknowledged commits; None = it reports one.
    """
    ended = [(now - record.close_time, record.recovery) for record in records if record.close_time is not None]
    are_all_back = all(map(is_back, cluster.members))
    is_settled = all(age >= HEALTHY_FOR for age, recovery in ended if recovery.starts_cooldown)
    if not are_all_back or not is_settled or healthy_since is None or now - healthy_since < HEALTHY_FOR:
        return []
    history = [record.recovery for record in sorted(records, key=lambda record: record.register_time or now)]
    return find_healable_promotions(ended, history, block_period)


def find_healable_promotions(
    ended: Sequence[tuple[timedelta, Recovery]], history: Sequence[Recovery], block_period: timedelta
) -> list[Recovery]:
    """Return the failovers whose anti-flapping cooldown will end early once the cluster is healthy again.

    The result is empty if any failover in its cooldown may have lost data, or there were `MAX_PER_HOUR` in an hour.

    Args:
        ended: The ended recoveries of the cluster, as pairs of the time since the end and the recovery.
        history: All its recoveries, oldest first.
    """
    promotions = [(age, recovery) for age, recovery in ended if recovery.starts_cooldown]
    blocking = [recovery for age, recovery in promotions if age < block_period and recovery.acknowledgement is None]
    is_harmless = not _has_reached_hourly_limit(ended) and all(
        has_lost_nothing(recovery, history) for recovery in blocking
    )
    return blocking if is_harmless else []


def _has_reached_hourly_limit(ended: Iterable[tuple[timedelta, Recovery]]) -> bool:
    """Return whether there were `MAX_PER_HOUR` automatic failovers in the last hour; `ended` has each with its age."""
    return sum(recovery.starts_cooldown and age < timedelta(hours=1) for age, recovery in ended) >= MAX_PER_HOUR


def has_lost_nothing(promotion: Recovery, history: Sequence[Recovery]) -> bool:
    """Return whether a failover lost no acknowledged transaction: by proof, or by comparison with the old primary."""
    corrected = with_actual_loss(promotion, history)
    if (loss := corrected.loss) is None or loss.doubt:
        return False
    if loss.state is LossState.PROVEN_NONE or has_lost_only_unacknowledged(corrected):
        return True
    # The remaining proof is a rejoin: the same server attached without a rebuild, so it had nothing extra.
    later = (recovery for recovery in list_later(promotion, history) if recovery.state.succeeded)
    returns = (recovery for recovery in later if recovery.kind.attaches and recovery.failed == promotion.failed)
    first_return = next(returns, None)
    if first_return is None or loss.gtid_set:
        return False
    return first_return.kind is RecoveryKind.REJOIN and first_return.failed_server_uuid == promotion.failed_server_uuid
