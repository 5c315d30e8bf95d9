"""Uses up the GTIDs that a rewind or a rebuild has removed, with empty transactions on the primary. Pure.

Their server would assign them again once it is the primary. A client that has read the originals from its binary log,
such as one for change data capture, would then skip the new transactions without an error.
"""

from __future__ import annotations

from dataclasses import replace

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.model.operations import MAX_INJECTED, InjectEmpty, Operations, ReleaseCommits
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import StepKind, StepState, step_on
from services.recovery.core.procedures.run import Procedure, Run, execute
from services.recovery.core.safety.rewind import why_may_have
from services.recovery.core.servers.positions import executed, parsed, union_all, without
from services.shared.mysql.gtid import GtidSet, MysqlGtidSet, abbreviated
from services.shared.topology.instance import Instance


def discarded_by_copy(recovery: Recovery) -> str:
    """Return the errant transactions that the server of a rebuild had before its copy."""
    return abbreviated(recovery.loss.gtid_set) if recovery.begun_copy and recovery.loss else ""


def use_up_discarded_gtids(run: Run) -> Procedure[None]:
    """Run after a server is attached, since commits may wait for it. What is left is due after the next attachment."""
    cluster, primary = replace(run.situation().cluster, changed_times={}), run.successor
    if not (gtids := _reusable(run.recovery, cluster, primary)):
        return
    step = step_on(
        primary,
        StepKind.CONFIGURE,
        purpose=f"inject empty transactions for the discarded GTIDs {abbreviated(str(gtids))}",
    )
    if reason := _why_left(gtids, cluster, primary):
        outcome = f"the GTIDs {gtids} may be assigned again: {reason}"
        run.record(replace(step, state=StepState.SKIPPED, start_time=run.now, outcome=outcome))
    else:
        yield from execute(replace(step, operations=_empty_transactions(gtids)))


def _reusable(recovery: Recovery, cluster: Cluster, primary: Instance) -> GtidSet | None:
    """Return the discarded GTIDs that a member could assign again. Those of an upstream may still be imported."""
    has = executed(primary)
    if has is None or primary.flavor is None:
        return None
    texts = (discarded_by_copy(recovery), *(member.record.discarded for member in cluster.others))
    gtids = without(union_all(primary.flavor, filter(None, (parsed(primary.flavor, text) for text in texts))), has)
    if isinstance(gtids, MysqlGtidSet):
        return gtids.only_uuids(member.record.server_uuid for member in cluster.others)
    domain = primary.settings.gtid_domain_id if primary.settings is not None else None
    return gtids.without_domains(gtids.domains() - {domain})


def _why_left(gtids: GtidSet, cluster: Cluster, primary: Instance) -> str:
    """An empty transaction would hide the rows of a member that still has the original."""
    if not primary.writable:
        return f"{primary.key} takes no writes"
    if gtids.count() > MAX_INJECTED:
        return f"they are more than {MAX_INJECTED}"
    return next(filter(None, (why_may_have(member, primary.key, str(gtids)) for member in cluster.others)), "")


def _empty_transactions(gtids: GtidSet) -> Operations:
    """All MariaDB servers share the sequence numbers of a domain, so any transaction uses up one."""
    if isinstance(gtids, MysqlGtidSet):
        return tuple(map(InjectEmpty, gtids.each()))
    return (ReleaseCommits(),) * gtids.count()


def record_log_readers(run: Run) -> None:
    """Record the clients of the binary log of a server, unless its replicas account for all of them."""
    readers = run.subject.log_readers
    if not readers or run.recovery.log_readers:
        return
    members = run.snapshot.members(run.recovery.cluster_id)
    users = {channel.settings.user for member in members for channel in member.channels if channel.settings}
    others = tuple(reader for reader in readers if reader.rpartition("@")[0] not in users)
    shares_account = len(readers) - len(others) >= len(members)
    run.update(log_readers=readers if shares_account else others)
