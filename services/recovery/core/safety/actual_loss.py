"""Measures what a failover has lost once its old primary has returned, and corrects the estimate. Pure."""

from collections.abc import Sequence
from copy import replace
from datetime import timedelta
from operator import attrgetter
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.plan import AcknowledgedTransactions, ExtraTransactions, Loss, LossState
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.missing import with_inherited
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.model.steps.fence import FenceResult
from services.recovery.core.safety.loss import why_incomparable
from services.recovery.core.safety.loss_bounds import ANONYMOUS
from services.recovery.core.safety.unacknowledged import (
    build_history,
    classify_errant,
    has_rewound_gtids,
    is_same_classification,
)
from services.shared.mysql.extra_transactions import Has, Unknown, compare, lost_own
from services.shared.topology.gtid import NO_GTIDS, GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role

_ID: Final = attrgetter("recovery_id")


def measure_actual_loss(
    recovery: Recovery, fence: FenceResult, primary: Instance | None, cluster: Cluster
) -> tuple[Loss, ExtraTransactions]:
    """Compare a fenced former primary with the current one, and return the transactions that the failover lost.

    The first result is the loss with its proof. The second splits the same transactions by whether clients may have
    seen them committed.

    Example:
    1. db1 dies under asynchronous replication. db2 is promoted at GTID 100, and the loss is unknown.
    2. db1 returns, and is fenced at 103. It flushes each commit, so it still has every commit that it acknowledged.
    3. The loss is bounded by 101 to 103. db1 waited for no replica, so clients may have seen all three committed.

    Args:
        recovery: Provides the failover's bound, and any earlier classification of the extra transactions.
        primary: The current primary, read after the fence; None: it did not respond.
    """
    former, acknowledged = fence.reading, (recovery.loss or Loss(LossState.UNKNOWN)).acknowledged
    comparison = Unknown("one of them was not read") if former is None or primary is None else compare(former, primary)
    if isinstance(comparison, Unknown):
        reason = f"the transactions of this server, or of the current primary, are not known: {comparison.why}"
        return Loss(LossState.UNKNOWN, "", reason, acknowledged=acknowledged), ExtraTransactions(reason=reason)

    assert former is not None
    assert primary is not None
    extra_gtids = comparison.transactions if isinstance(comparison, Has) else NO_GTIDS
    # The texts name the server and not its role: a rebuild also compares replicas that never were the primary.
    if fence.still_written:
        state, proof = LossState.UNKNOWN, f"some accounts can still write to {former.key}"
    elif former.settings is not None and not former.flushes_each_commit:
        state, proof = LossState.UNKNOWN, f"{former.key} does not flush each commit, and may have lost some"
    elif former.allows_anonymous:
        state, proof = LossState.UNKNOWN, ANONYMOUS
    elif extra_gtids:
        state, proof = LossState.BOUNDED, f"the primary {primary.key} lacks these transactions of {former.key}"
    else:
        state, proof = LossState.PROVEN_NONE, f"the primary {primary.key} has all transactions of {former.key}"
    extra = _classify_extra(recovery.extra, extra_gtids, acknowledged, fence, cluster)
    doubt = why_incomparable(cluster, former) or _why_own_writes_lost(cluster, former, primary)
    return Loss(state, str(extra_gtids), proof, acknowledged=acknowledged).with_doubt(doubt), extra


def _classify_extra(
    earlier: ExtraTransactions | None,
    gtids: GtidSet,
    bound: AcknowledgedTransactions,
    fence: FenceResult,
    cluster: Cluster,
) -> ExtraTransactions:
    """Split the extra transactions of a fenced server by whether clients may have seen them committed.

    An `earlier` classification saw more than this fence, such as commits that still waited. It stays if it proves all
    of them unacknowledged, or covers exactly these.
    """
    former = fence.reading
    assert former is not None
    if has_rewound_gtids(cluster.record_at(former.key), gtids):
        reason = "it still has GTIDs that its rewind was to cut, so their commits may have completed"
        return ExtraTransactions(possibly_acknowledged=str(gtids), reason=reason)
    if earlier is not None and gtids and former.setback is None and earlier.unacknowledged_gtids.covers(gtids):
        return ExtraTransactions(str(gtids), reason=earlier.reason)
    if earlier is not None and is_same_classification(earlier, gtids):
        return earlier
    return classify_errant(gtids, bound, build_history(fence, former))


def _why_own_writes_lost(cluster: Cluster, former: Instance, primary: Instance) -> str:
    """Return a warning if the old primary `former` has lost transactions that it wrote itself, or "" if it has not.

    `former` may then also have lost later transactions that no server has. The comparison uses the current primary plus
    the GTIDs recorded at the promotion, because the current primary may have lost the same transactions.
    """
    inherited = cluster.inherited.get(former.key)
    if inherited and cluster.role_of(former.key) in (Role.DEPOSED, Role.FENCED):
        primary = with_inherited(primary, inherited)
    lost = lost_own(former, primary)
    return f"{former.key} has lost its own {lost}, and may have lost later transactions" if lost else ""


def correct_loss(expected: Loss | None, actual: Loss) -> Loss:
    """Return the expected loss of a failover, corrected by the comparison with its returned old primary.

    Transactions that were already known to be lost stay in the result, and so does any reason why the loss may be
    larger.
    """
    actual = actual.with_doubt_of(expected)
    # If the failover named no lost GTIDs, a conclusive comparison replaces its estimate. If only the failover named
    # some, its estimate stays. If both did, the sets are joined.
    if expected is None:
        return actual
    if not expected.gtids and (actual.gtids or actual.state is LossState.PROVEN_NONE):
        return actual
    return actual.with_transactions_of(expected) if actual.gtids else expected


def with_actual_loss(failover: Recovery, recoveries: Sequence[Recovery]) -> Recovery:
    """Return a past failover or switchover with its data loss corrected by what was later found on the old primary.

    The stored record of a finished recovery is immutable, so the correction comes from the first later recovery, such
    as a rejoin, that found extra transactions on that server. If no client saw them committed, the loss stays as it
    was: the server may have lost others in its crash.

    Once the old primary has been a replica again, its extra transactions are ordinary errant transactions, not a loss.
    Two exceptions suggest that clients kept writing to the old address: the server had to be fenced again, or it is
    MariaDB, whose `read_only` exempts privileged accounts, and was rebuilt within a day.

    Args:
        recoveries: The recoveries of the cluster, oldest first, including the failover.
    """
    repoint = failover.last_step(StepKind.REPOINT, failover.failed)
    has_returned = repoint is not None and repoint.state is StepState.DONE
    is_mariadb = any(step.dialect.mariadb for step in failover.steps)
    for later in list_later(failover, recoveries):
        # Once the old primary has been promoted again, its transactions have nothing to do with this failover.
        if later.successor == failover.failed and later.epoch:
            break
        if later.failed != failover.failed:
            continue
        if has_returned and later.kind.attaches and not (is_mariadb and _follows_within_a_day(later, failover)):
            continue
        if not has_returned and failover.loss is not None and failover.loss.state is LossState.UNKNOWN:
            failover = replace(failover, loss=failover.loss.with_doubt_of(later.loss))
        if not has_returned and failover.loss is not None and _confirms_no_loss(later):
            failover = replace(failover, loss=replace(failover.loss, provisional=False))
        has_returned |= later.kind.attaches and later.state.succeeded
        if later.extra is None or later.loss is None or not later.loss.gtids:
            continue
        if later.extra.harmless:
            return replace(failover, extra=later.extra)
        proof = f"corrected by recovery {later.recovery_id}: {later.loss.proof}; {later.extra.reason}"
        return replace(failover, extra=later.extra, loss=correct_loss(failover.loss, replace(later.loss, proof=proof)))
    return failover


def list_later(recovery: Recovery, recoveries: Sequence[Recovery]) -> Sequence[Recovery]:
    """Return those that follow a recovery. `index` would compare all fields of each one before it."""
    return recoveries[list(map(_ID, recoveries)).index(recovery.recovery_id) + 1 :]


def _follows_within_a_day(later: Recovery, failover: Recovery) -> bool:
    return bool(later.start_time and failover.end_time and later.start_time - failover.end_time < timedelta(days=1))


def _confirms_no_loss(comparison: Recovery) -> bool:
    """Return whether a recovery has compared a former primary, and found no transaction that a client saw committed."""
    loss, extra = comparison.loss, comparison.extra
    if loss is None or extra is None or not extra.harmless:
        return False
    return loss.state is LossState.PROVEN_NONE or bool(extra.never_acknowledged)


def has_lost_only_unacknowledged(failover: Recovery) -> bool:
    """Return whether the comparison of its old primary has proven that no client saw a lost transaction committed.

    Args:
        failover: The result of `with_actual_loss`.
    """
    loss, extra = failover.loss, failover.extra
    if loss is None or extra is None or not (extra.harmless and extra.never_acknowledged):
        return False
    return extra.unacknowledged_gtids.covers(loss.gtids)
