"""Attaches a server that came back to the primary, with its own data. Pure.

A former primary or a lost replica becomes a replica of the current primary only if it has no errant transactions.
Otherwise its rows differ, so it stays detached and read-only until it is rebuilt (see `rebuild.py`). Without GTIDs, the
attach step itself compares the servers (see `servers/commit_times.py`).

A former primary may also be ahead only in transactions from an upstream. Those are not errant, but they can cause a
deadlock. Example on MariaDB:

1. db1 has imported up to 120, and dies. db2 is promoted at 100.
2. The import on db2 waits for a semi-sync replica, and db1 is the only one left.
3. db2 refuses db1 with error 1236, because db1 is ahead.
4. So db2 suspends its writes, imports up to 120 without semi-sync, and reopens. Then db1 is attached.
"""

from copy import replace

from services.recovery.core.model.cluster.drift import needs_row_check
from services.recovery.core.model.cluster.situation import (
    Situation,
    describe_unreachable,
    instance_of,
    list_sources_above,
)
from services.recovery.core.model.operations import SetReadOnly
from services.recovery.core.model.plan import Loss, LossState, Plan, PlanRefusal
from services.recovery.core.model.servers.commit_times import why_cannot_match
from services.recovery.core.model.servers.replicate_from import why_not_replicate_from, why_out_of_order
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.attach import attach_step
from services.recovery.core.model.steps.configure import release_commits_step
from services.recovery.core.model.steps.suspend import import_step
from services.recovery.core.procedures.candidates.refusals import RefusedPlan, refuse_plan
from services.recovery.core.procedures.changes.upstream import why_upstream_stays
from services.recovery.core.procedures.durability.semi_sync import find_awaited_servers, plan_semi_sync_before_writes
from services.recovery.core.procedures.repair.fence import fence_and_compare
from services.recovery.core.procedures.repair.in_order import execute_in_order
from services.recovery.core.procedures.run import Abort, Procedure, Run
from services.recovery.core.safety.relay_logs import why_only_copy
from services.recovery.core.safety.unacknowledged import is_same_classification
from services.shared.mysql.extra_transactions import Has, Unknown, compare, why_cannot_catch_up
from services.shared.registry.durability import never_falls_back
from services.shared.topology.drift import drift_text
from services.shared.topology.instance import Instance
from services.shared.topology.process import started_after
from services.shared.topology.role import Role


def rejoin_server(run: Run) -> Procedure[None]:
    """Make a former primary or a lost replica a replica of the current primary. After a failure, it stays read-only."""
    server_key, plan = run.recovery.failed, _plan_from_run(run)
    if plan.refusal is PlanRefusal.NOTHING_TO_DO and run.recovery.last_step(StepKind.ATTACH) is not None:
        return (yield from attach_subject(run))  # A former leader has attached it; its applier is still to be checked.
    # Errant transactions can be judged only on a read-only server, so that refusal is checked again after the fence.
    # Any other refusal aborts now, and leaves the server's sessions alone.
    if plan.refusal is not PlanRefusal.QUARANTINED:
        run.accept(plan)
    try:
        yield from fence_and_compare(run)
        plan = _plan_from_run(run)
        if plan.refusal is not PlanRefusal.NOTHING_TO_DO:
            assert run.recovery.loss is not None
            loss = replace(run.accept(plan).loss, acknowledged=run.recovery.loss.acknowledged)
            run.update(loss=loss.with_doubt_of(run.recovery.loss))
        yield from execute_in_order(run, plan.steps)
    except Abort as abort:
        if not run.recovery.cancelled_by:
            raise
        raise Abort(f"{abort}; {server_key} stays detached, and read-only if it was made so") from None


def attach_subject(run: Run) -> Procedure[None]:
    """Make the recovery's server a replica. If the primary was suspended for it, reopen the primary first."""
    if run.recovery.suspended and started_after(run.successor, run.recovery.start_time or run.now):
        raise Abort(f"{run.successor.key} has restarted")  # `decide` checks what the restart may have lost.
    reopening = (
        [_reopen_primary_step(replace(run.situation(), failed=run.successor.key))] if run.recovery.suspended else []
    )
    yield from execute_in_order(run, [*reopening, attach_step(run.subject, run.successor.key)])


def _reopen_primary_step(primary_situation: Situation) -> Step:
    primary = primary_situation.primary
    return make_step(
        primary, StepKind.MAKE_WRITABLE, (*plan_semi_sync_before_writes(primary_situation, primary), SetReadOnly(False))
    )


def _plan_from_run(run: Run) -> Plan:
    return plan_rejoin(run.situation(target=run.recovery.successor, extra=run.recovery.extra))


def plan_rejoin(situation: Situation) -> Plan:
    """Plan how an instance becomes a replica of the current primary, the target of the situation."""
    if situation.cluster.role_of(situation.failed) is Role.COPYING:
        reason = (  # Its GTIDs prove nothing about its tables.
            f"a copy to {situation.failed} was not completed, so it needs a rebuild;"
            " if you have restored it since, start its replication by SQL"
        )
        return refuse_plan(situation, (), PlanRefusal.VETO, reason)
    if situation.target is None:
        return refuse_plan(
            situation, (), PlanRefusal.PRIMARY_NOT_FOUND, "the current primary of its cluster is not known"
        )
    server, primary = situation.subject, instance_of(situation.snapshot, situation.target)
    if server.key == primary.key:
        return refuse_plan(situation, (), PlanRefusal.NOTHING_TO_DO, f"{server.key} is the current primary")
    is_attached = primary.key in server.sources and server.replicating and server.read_only
    # A server with reused GTIDs replicates without an error, but has other rows.
    if is_attached and server.responds and situation.cluster.is_comparable(server):
        return refuse_plan(
            situation, (), PlanRefusal.NOTHING_TO_DO, f"{server.key} already replicates from {primary.key}"
        )
    if refusal := why_not_attach(server, primary, situation) or why_data_differs(server, primary, situation):
        return refuse_plan(situation, (), *refusal)
    loss = Loss(LossState.PROVEN_NONE, proof="it has no errant transactions")
    if server.allows_anonymous:
        loss = Loss(LossState.UNKNOWN, proof="without GTIDs, only the last transactions of the server are compared")
    primary_situation = replace(situation, failed=primary.key)
    steps = [
        *_import_steps(server, primary_situation),
        attach_step(server, primary.key, needs_match=server.allows_anonymous),
    ]
    if _is_last_awaited_replica(server, primary_situation):
        steps.append(release_commits_step(primary))
    return situation.plan(primary.key, steps, loss, followers=(server.key,))


def _is_last_awaited_replica(server: Instance, primary_situation: Situation) -> bool:
    """Return whether commits wait only for a server that may have received them already, through another source."""
    primary, semi_sync = primary_situation.primary, primary_situation.primary.semi_sync
    is_enough = primary.writable and (semi_sync.clients or 0) + 1 == semi_sync.wait_count
    is_indirect = (
        primary.key in list_sources_above(primary_situation.snapshot, server.key) and primary.key not in server.sources
    )
    return (
        is_enough
        and is_indirect
        and any(awaited.key == server.key for awaited in find_awaited_servers(primary_situation))
    )


def why_not_attach(server: Instance, primary: Instance, situation: Situation) -> RefusedPlan | None:
    """Return why a server cannot become a replica of the primary now, regardless of its data."""
    if silence_reason := describe_unreachable(server):
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{server.key} {silence_reason}"
    if not situation.cluster.is_serving(primary):
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key}, the current primary, is not writable"
    if upstream_reason := why_upstream_stays(server, situation):
        return PlanRefusal.VETO, upstream_reason
    if server.upstreams and situation.automatic:
        return PlanRefusal.VETO, f"{server.key} still has an upstream, which is removed first"
    if situation.automatic and situation.get_threads_to_keep_stopped(server):
        return PlanRefusal.VETO, f"an operator has stopped the replication of {server.key}, and this would start it"
    if len(server.channels) > 1:
        return (
            PlanRefusal.NOT_SUPPORTED,
            f"{server.key} has several replication channels: re-point the right one by hand",
        )
    if server.group is not None:
        return PlanRefusal.NOT_SUPPORTED, f"{server.key} is a member of a group, which provides its data"
    lacks_gtids = not server.has_flavor_of(primary) or server.allows_anonymous or primary.allows_anonymous
    if lacks_gtids and (match_refusal := why_cannot_match(server, primary)):
        reason = f"{server.key} and {primary.key} have no comparable GTIDs, and {match_refusal}: attach it by hand"
        return PlanRefusal.NOT_SUPPORTED, reason
    if not situation.cluster.is_comparable(primary):
        return PlanRefusal.VETO, f"{primary.key} has used GTIDs a second time, and is not confirmed as the primary"
    for source in server.sources:
        if only_copy_reason := why_only_copy(server, source, [primary]):
            return PlanRefusal.QUARANTINED, only_copy_reason
    if refusal := why_not_replicate_from(server, primary, situation.policy):
        return PlanRefusal.NOWHERE_TO_RELOCATE, f"{server.key} cannot replicate from {primary.key}: {refusal}"
    return None


def why_data_differs(server: Instance, primary: Instance, situation: Situation) -> RefusedPlan | None:
    """Return why a server's data keeps it from replicating from the primary, or None if it does not.

    The comparison of their GTID sets refuses in three cases:

    - The sets cannot be compared, and commit times cannot be matched either.
    - The server is ahead only in imports from an upstream, and the primary's import does not wait for it.
    - The server has errant transactions.

    The later checks find differences that equal GTID sets do not rule out, and transactions that cannot be fetched.
    """
    classified_errant, remedy = situation.extra, "it needs a rebuild"
    if not situation.cluster.is_comparable(server):
        drift = drift_text(situation.cluster.drift_of(server), server.key)
        return PlanRefusal.QUARANTINED, f"{drift}; {remedy}, after a backup"
    match compare(server, situation.with_waiting_commits(primary, server)):
        case Unknown(why) if why_cannot_match(server, primary):
            reason = f"the errant transactions of {server.key}, which {primary.key} lacks, cannot be determined"
            return PlanRefusal.QUARANTINED, f"{reason} ({why}): {remedy}"
        case Has(extra) if not situation.without_imports(extra):
            if not _may_follow_ahead_of_import(server, replace(situation, failed=primary.key)):
                reason = f"{server.key} has imported {extra}, which {primary.key} has not imported yet"
                return PlanRefusal.SUCCESSOR_LAGGING, f"{reason}; if the import has ended: {remedy}"
        case Has(extra):
            is_harmless = (
                classified_errant is not None
                and classified_errant.harmless
                and is_same_classification(classified_errant, extra)
            )
            visibility = (
                "which were never acknowledged to a client" if is_harmless else "clients may have seen committed"
            )
            return PlanRefusal.QUARANTINED, (
                f"{server.key} has {extra}, which {primary.key} lacks and {visibility}; it stays detached:"
                f" {remedy}, which exports them and replaces its data"
            )
    record, row_checks = situation.cluster.record_at(server.key), situation.steps_on(server, StepKind.CHECK_ROWS)
    if needs_row_check(record, server) and not (row_checks and row_checks[-1].state is StepState.DONE):
        return (
            PlanRefusal.QUARANTINED,
            f"{server.key} may have the rows of transactions that its rewind has cut: {remedy}",
        )
    # A new installation has the server ID of the member that it replaces, so it would skip its transactions, too.
    if reason := why_cannot_catch_up(replace(server, server_uuid=situation.failed_uuid or server.server_uuid), primary):
        return PlanRefusal.NOWHERE_TO_RELOCATE, f"{reason}: {remedy}"
    # No GTID shows the rows that were loaded without a binary log, or came with the backup of the primary.
    if situation.automatic and server.setback is not None and not server.executed_gtid_set:
        return PlanRefusal.NOWHERE_TO_RELOCATE, f"{server.key} has lost all its transactions: {remedy}"
    if reason := why_out_of_order(server, primary, situation.snapshot, situation.cluster.inherited):
        return PlanRefusal.VETO, reason
    return None


def _may_follow_ahead_of_import(server: Instance, primary_situation: Situation) -> bool:
    """Return whether a server may be attached although it has imported more than the primary.

    That is needed if the primary's import waits for a replica. A MySQL source skips the transactions that a replica
    already has. MariaDB needs `_import_steps` first.
    """
    if primary_situation.primary.traits.serves_replica_ahead:
        return _import_waits_for_replica(primary_situation.primary)
    return bool(_import_steps(server, primary_situation))


def _import_waits_for_replica(primary: Instance) -> bool:
    is_importing = bool(primary.upstreams) and all(channel.replicating for channel in primary.upstreams)
    return is_importing and never_falls_back(primary.semi_sync) and primary.semi_sync.lacks_replicas


def _import_steps(server: Instance, primary_situation: Situation) -> list[Step]:
    """Return the steps in which a MariaDB primary imports without semi-sync, until it reaches the awaited server.

    Semi-sync is suspended only if primacy enforces it, because only then does every reopening restore it.
    """
    primary = primary_situation.primary
    if not (primary.traits.refuses_replica_ahead and primary.writable and _import_waits_for_replica(primary)):
        return []
    is_ahead = isinstance(compare(server, primary), Has) and not server.upstreams
    is_awaited = any(awaited.key == server.key for awaited in find_awaited_servers(primary_situation))
    if not (is_ahead and is_awaited and plan_semi_sync_before_writes(primary_situation, primary)):
        return []
    return [import_step(primary, server.key), _reopen_primary_step(primary_situation)]
