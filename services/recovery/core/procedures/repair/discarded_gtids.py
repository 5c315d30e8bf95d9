"""Injects empty transactions on the primary for the GTIDs that a rewind or a rebuild has discarded. Pure.

Example:
1. db1 logs db1:101, and crashes before a replica receives it. A change data capture client has already read it.
2. db2 is promoted, and db1 is rebuilt without db1:101.
3. Later db1 becomes the primary again, and would assign db1:101 to a new transaction.
4. The client would skip that transaction without an error. An empty db1:101 prevents the reuse.
"""

from copy import replace

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.operations import MAX_INJECTED, InjectEmpty, Operations, ReleaseCommits
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import StepKind, StepState, make_step
from services.recovery.core.procedures.run import Procedure, Run, execute
from services.recovery.core.safety.rewind import why_may_have
from services.shared.topology.gtid import NO_GTIDS, GtidSet, MysqlGtidSet, abbreviated
from services.shared.topology.instance import Instance


def get_gtids_discarded_by_copy(recovery: Recovery) -> str:
    """Return the errant transactions that a rebuilt server had before its copy."""
    return abbreviated(recovery.loss.gtid_set) if recovery.begun_copy and recovery.loss else ""


def inject_discarded_gtids(run: Run) -> Procedure[None]:
    """Inject the empty transactions, or record why they are postponed until the next server is attached.

    Call this after a server is attached, because commits may wait for that server.
    """
    # Without `changed_times`, a reading does not count as outdated because primacy has changed its server since.
    cluster, primary = replace(run.situation().cluster, changed_times={}), run.successor
    if not (gtids := _find_reusable_gtids(run.recovery, cluster, primary).or_empty()):
        return
    step = make_step(
        primary,
        StepKind.CONFIGURE,
        purpose=f"inject empty transactions for the discarded GTIDs {abbreviated(str(gtids))}",
    )
    if reason := _why_not_inject(gtids, cluster, primary):
        outcome = f"the GTIDs {gtids} may be assigned again: {reason}"
        run.record(replace(step, state=StepState.SKIPPED, start_time=run.now, outcome=outcome))
    else:
        yield from execute(replace(step, operations=_inject_operations(gtids)))


def _find_reusable_gtids(recovery: Recovery, cluster: Cluster, primary: Instance) -> GtidSet:
    """Return the discarded GTIDs that a member could assign again. An upstream's GTIDs may still be imported."""
    gtid_texts = (get_gtids_discarded_by_copy(recovery), *(member.record.discarded for member in cluster.others))
    gtids = NO_GTIDS.including(*map(primary.gtids_in, gtid_texts)) - primary.executed_gtids
    if isinstance(gtids, MysqlGtidSet):
        return gtids.only_uuids(member.record.server_uuid for member in cluster.others)
    # On MariaDB, a commit on the primary can use up a sequence number only in the primary's own domain.
    domain = primary.settings.gtid_domain_id if primary.settings is not None else None
    return gtids.only_domains([domain])


def _why_not_inject(gtids: GtidSet, cluster: Cluster, primary: Instance) -> str:
    """Return why the GTIDs cannot be injected now, or "" if they can.

    An empty transaction would hide the extra rows of a member that still has the original transaction.
    """
    if not primary.writable:
        return f"{primary.key} takes no writes"
    if gtids.count() > MAX_INJECTED:
        return f"they are more than {MAX_INJECTED}"
    return next(filter(None, (why_may_have(member, primary.key, gtids) for member in cluster.others)), "")


def _inject_operations(gtids: GtidSet) -> Operations:
    """Return one empty transaction per GTID. On MariaDB, any commit uses up the next sequence number of the domain."""
    if isinstance(gtids, MysqlGtidSet):
        return tuple(map(InjectEmpty, gtids.each()))
    return (ReleaseCommits(),) * gtids.count()
