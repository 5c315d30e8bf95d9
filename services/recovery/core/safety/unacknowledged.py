"""Classifies the extra transactions of a former primary by whether a client may have seen them committed. Pure."""

from dataclasses import dataclass
from datetime import datetime
from typing import Final

from services.recovery.core.model.cluster.drift import get_rewound_gtids
from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions, ExtraTransactions
from services.recovery.core.model.servers.record import MemberRecord
from services.recovery.core.model.steps.fence import FenceResult, UnacknowledgedCount
from services.shared.mysql.extra_transactions import Comparison, Has, Unknown
from services.shared.topology.gtid import GtidSet, MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.process import start_time

UNSEEN_END: Final = (
    "it may have run on while it was cut off, and its restart has erased whether its commits still waited"
)
"""A power cut looks like a partition followed by a crash, in which clients may have seen the waiting commits succeed.

A shutdown completes them, also one that is killed before it has closed the binary log. So does an operator who switches
semi-sync off, and on MariaDB a driver's `KILL QUERY`.
"""


def find_unacknowledged_at_fence(
    fence: FenceResult, acknowledged: AcknowledgedTransactions
) -> ExtraTransactions | None:
    """Return the commits that still awaited semi-sync when a former MySQL primary was fenced; None: none are proven.

    Fencing ends the waiting sessions, so only the first fence can observe them.
    """
    if fence.reading is None or not isinstance(executed_gtids := fence.reading.executed_gtids, MysqlGtidSet):
        return None
    extra = classify_errant(executed_gtids, acknowledged, build_history(fence, fence.reading))
    return ExtraTransactions(extra.never_acknowledged, reason=extra.reason) if extra.never_acknowledged else None


def build_history(fence: FenceResult, former: Instance) -> FormerPrimaryHistory:
    times = former.reading.last_checked_time, start_time(former)
    return FormerPrimaryHistory(
        *times, fence.wrote, fence.was_shut_down, fence.was_waiting, fence.wrote_between_starts, fence.unacknowledged
    )


@dataclass(frozen=True, slots=True)
class FormerPrimaryHistory:
    """Evidence on whether a former primary has restarted or completed commits between its failover and its fencing.

    Attributes:
        start_time: When the process that was fenced had started; None = not read.
        wrote_since_start: True if that process has written transactions of its own to its binary log; None = not known.
        was_shut_down, was_waiting, wrote_between_starts, unacknowledged: See `FenceResult`.
    """

    fenced_time: datetime | None
    start_time: datetime | None
    wrote_since_start: bool | None
    was_shut_down: bool | None = None
    was_waiting: bool | None = None
    wrote_between_starts: bool | None = None
    unacknowledged: UnacknowledgedCount | None = None


def classify_errant(
    extra: GtidSet, acknowledged: AcknowledgedTransactions, history: FormerPrimaryHistory
) -> ExtraTransactions:
    """Classify errant transactions by whether a client may have seen them committed."""
    if not extra:
        return ExtraTransactions(reason="the current primary has all transactions of the former one")
    match acknowledged.state:
        case AcknowledgedState.AT_ONCE:
            reason = "it waited for no replica: any of its commits may have been acknowledged to clients"
            return ExtraTransactions(possibly_acknowledged=str(extra), reason=reason)
        case AcknowledgedState.BOUNDED:
            return _classify_by_bound(extra, acknowledged, history)
        case _:
            reason = "the failover could not determine which commits it had acknowledged"
            return ExtraTransactions(unknown=str(extra), reason=reason)


def is_same_classification(classification: ExtraTransactions | None, extra: GtidSet) -> bool:
    """Return whether an earlier `classification` of errant GTIDs covers exactly the GTIDs `extra`.

    The caller then keeps that classification, which used the time of the first fence. A new classification would
    wrongly assume that the semi-sync wait could have timed out since, although a fenced server completes no client's
    commit.
    """
    if classification is None:
        return False
    return bool(extra.or_empty()) and classification.gtids == extra and classification.gtids.covers(extra)


def is_unacknowledged_surplus(surplus: Comparison, member: MemberRecord | None) -> bool:
    """Return whether the record proves that no client saw any of the errant transactions of a member committed."""
    if member is None or member.errant is None or not member.has_unacknowledged_surplus or isinstance(surplus, Unknown):
        return False
    if not isinstance(surplus, Has):
        return True
    is_classified = member.errant.unacknowledged_gtids.covers(surplus.transactions)
    return is_classified and not has_rewound_gtids(member, surplus.transactions)


def has_rewound_gtids(member: MemberRecord | None, extra: GtidSet) -> bool:
    """Return whether a server's errant GTIDs include some that its rewind has cut, so that clients may have seen them.

    MySQL keeps the GTID of a commit that had completed. And a write after the start gets the first GTID that was cut.
    """
    return bool((extra & GtidSet.recorded(get_rewound_gtids(member))).or_empty())


def _classify_by_bound(
    extra: GtidSet, acknowledged: AcknowledgedTransactions, history: FormerPrimaryHistory
) -> ExtraTransactions:
    """Classify the errant GTIDs `extra` of a former primary by comparing them with the bound from its failover.

    Example, with a bound from semi-sync:

    1. db1 hangs. The failover finds that the replicas have received up to GTID 100, which becomes the bound.
    2. db1 responds again, and is fenced before its semi-sync timeout. The commits of 101 and 102 were still waiting.
    3. Both GTIDs are beyond the bound, so no client saw them committed.
    4. If the timeout had expired before the fence, both would count as possibly acknowledged.
    """
    within_bound, beyond_bound = extra & acknowledged.gtids, extra - acknowledged.gtids
    if not beyond_bound.is_known:
        return ExtraTransactions(
            unknown=str(extra), reason="the record of its acknowledged commits could not be parsed"
        )
    if acknowledged.until_time is None:  # A fence or its binary log gave the bound, which says nothing about semi-sync.
        reason = "it had committed them before its failover, and clients may have seen them"
        if beyond_bound:
            reason = "it has transactions that its failover did not find there, and clients may have seen them"
        return ExtraTransactions(possibly_acknowledged=str(extra), reason=reason)
    mysql = isinstance(extra, MysqlGtidSet)
    doubt, is_possibly_acknowledged = _why_bound_ends(acknowledged, history, mysql=mysql)
    if not doubt:
        reason = "it waited for a replica to receive each commit, and the unacknowledged ones were still waiting"
        return ExtraTransactions(str(beyond_bound), str(within_bound), reason=reason)
    if is_possibly_acknowledged:
        return ExtraTransactions(possibly_acknowledged=str(extra), reason=doubt)
    return ExtraTransactions(possibly_acknowledged=str(within_bound), unknown=str(beyond_bound), reason=doubt)


def _why_bound_ends(
    acknowledged: AcknowledgedTransactions, history: FormerPrimaryHistory, *, mysql: bool
) -> tuple[str, bool]:
    """Return why a former primary may have acknowledged commits beyond its bound, or "" if it cannot have.

    The flag is True if those commits count as possibly acknowledged, and False if they count as unknown.
    """
    if history.start_time is None or history.fenced_time is None or acknowledged.found_time is None:
        return "it is not known whether it restarted since its failover", False
    # A supervisor may start the next process before the failover has found the bound.
    has_restarted = acknowledged.process_ended or history.start_time > acknowledged.found_time
    wait_end_time = history.start_time if has_restarted else history.fenced_time
    if acknowledged.until_time is not None and wait_end_time >= acknowledged.until_time:
        return "its wait for replicas may have timed out before it stopped or became read-only", True
    if not has_restarted and not history.was_waiting:
        return "an operator or an earlier fence has ended its wait for replicas", False
    if not has_restarted:
        return ("", False) if mysql else _why_waits_were_ended(acknowledged, history.unacknowledged)
    if history.wrote_since_start:
        return "it restarted, and was writable afterwards", True
    if history.wrote_since_start is None:
        return "it is not known whether it was writable after its restart", False
    if history.was_shut_down:
        return "it was shut down normally, which acknowledges waiting commits", True
    if history.was_shut_down is None:
        return "its binary log does not show that it crashed, and a normal shutdown acknowledges waiting commits", False
    if not acknowledged.was_seen_to_end:
        return UNSEEN_END, True
    if history.wrote_between_starts is not False:
        return "it may have started more than once, and have taken writes in between", False
    return "", False


def _why_waits_were_ended(
    acknowledged: AcknowledgedTransactions, at_fence: UnacknowledgedCount | None
) -> tuple[str, bool]:
    """Return why a MariaDB primary that kept running may have completed waiting commits, like `_why_bound_ends`.

    Example:
    1. db1 is cut off with a count of 0, and the commit of 101 waits.
    2. A driver sends `KILL QUERY` at its timeout. The commit completes, and its client sees success.
    3. The fence finds a count of 1. It cannot tell which commits those were, so all extra ones count as acknowledged.
    """
    before, found_time = acknowledged.unacknowledged_count, acknowledged.found_time
    is_counted_later = at_fence is not None and found_time is not None and at_fence.read_time >= found_time
    if before is None or at_fence is None or at_fence.count is None or not is_counted_later:
        return "it is not known whether it has completed commits without a replica", False
    if at_fence.count != before:
        return "it has completed commits without a replica, as after a KILL QUERY, and clients may have seen them", True
    return "", False
