"""Makes a read-only primary writable. Pure.

Servers should start read-only, because a server that was down cannot know whether it was replaced. So primacy must make
a restarted primary writable if the cluster record still names it as the primary. If the cluster's writes are closed,
this procedure only removes stray channels.
"""

from collections.abc import Iterator, Sequence

from services.recovery.core.model import sequences
from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.situation import Situation, describe_unreachable, instance_of
from services.recovery.core.model.cluster.starts import forgets_read_only
from services.recovery.core.model.operations import Degrade, SetReadOnly, SetSemiSync
from services.recovery.core.model.plan import NO_PROMOTION, Loss, LossState, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.configure import degrade_step, enlistment_step, is_enlistment
from services.recovery.core.model.steps.fence import fence_step
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.changes.upstream import upstream_steps
from services.recovery.core.procedures.durability.degradation import may_degrade
from services.recovery.core.procedures.durability.reconcile import undo_interrupted_steps
from services.recovery.core.procedures.durability.semi_sync import (
    choose_semi_sync,
    plan_semi_sync_before_writes,
    should_acknowledge,
)
from services.recovery.core.procedures.promotion.preparation import stop_other_writers
from services.recovery.core.procedures.repair.in_order import execute_in_order
from services.recovery.core.procedures.repair.stopped_replica import reconnect_if_due_steps
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.shared.registry.durability import are_commits_waiting, may_acknowledge
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


def reopen_primary(run: Run) -> Procedure[None]:
    """Make a read-only primary writable. If policy allows that, degrade the cluster unless a replica connects."""
    yield from _restart_stopped_threads(run)
    if _must_read_start(run):
        yield from execute(Step(0, StepKind.PREFLIGHT, run.recovery.failed))
    steps = _plan_remaining_steps(run, StepKind.MAKE_WRITABLE)
    yield from stop_other_writers(run)
    if reconnections := [step for step in steps if step.kind is StepKind.RECONNECT or is_enlistment(step)]:
        # If one fails, the replica connects by itself at its next retry, and a reconciliation corrects its setting.
        yield Together(reconnections)
        yield from _restart_stopped_threads(run)
    try:
        yield from execute_in_order(run, [step for step in steps if step not in reconnections])
    except Abort:
        if not (yield from _is_left_alone(run)):
            raise
        yield from execute_in_order(run, [degrade_step(run.subject)])


def _restart_stopped_threads(run: Run) -> Procedure[None]:
    """Start the IO threads that an enlistment may have left stopped, also that of a former leader."""
    enlistments = filter(is_enlistment, run.recovery.steps)
    if interrupted := [step for step in enlistments if step.state in (StepState.FAILED, StepState.UNKNOWN)]:
        yield from undo_interrupted_steps(run, interrupted)


def _must_read_start(run: Run) -> bool:
    """Return whether a primary may still show that it has started read-only, which the record lacks."""
    if run.recovery.kind is not RecoveryKind.RESTARTED_PRIMARY or not forgets_read_only(run.subject):
        return False
    record = run.cluster.record_at(run.recovery.failed)
    return run.cluster.records_starts and record is not None and not record.starts_read_only


def _is_left_alone(run: Run) -> Procedure[bool]:
    """Return whether the reopened primary may be degraded, because no semi-sync replica has connected in time."""
    last_step = run.recovery.steps[-1]
    has_failed_to_commit = (last_step.kind, last_step.state) == (StepKind.VERIFY, StepState.FAILED)
    if run.recovery.cancelled_by or not (has_failed_to_commit and _may_degrade(run.situation())):
        return False
    yield from execute(Step(0, StepKind.PREFLIGHT, run.recovery.failed))
    return are_commits_waiting(run.subject)


def _may_degrade(situation: Situation) -> bool:
    return may_degrade(situation) and not situation.cluster.contenders


def _plan_remaining_steps(run: Run, kind: StepKind) -> Sequence[Step]:
    """Return the steps of a new plan, or nothing if a former leader has completed the step of this kind."""
    plan = plan_writable(run.situation())
    if plan.refusal is PlanRefusal.NOTHING_TO_DO and run.recovery.last_step(kind) is not None:
        return ()
    run.update(successor=run.accept(plan).successor, loss=plan.loss)
    return plan.steps


def plan_writable(situation: Situation) -> Plan:
    """Plan to make a read-only primary writable, and to remove a channel that a restart or a switchover has left.

    There are three cases:

    - The primary has restarted. A channel from a member is removed, because a power cut may have restored it.
    - A rollback, or the end of a write freeze, has not made the primary writable yet. Its channels are removed if their
      IO threads are stopped, like the channel from DEMOTE. This case needs no setting in the policy.
    - The primary is read-only for another reason. Any source then forbids the plan.

    In the first two cases, a channel from the declared co-primary stays, and a primary that is already writable may
    still need the clean-up.
    """
    primary, is_after_restart = situation.primary, situation.kind is RecoveryKind.RESTARTED_PRIMARY
    record = situation.cluster.record_at(primary.key)
    is_rollback_pending = not is_after_restart and record is not None and record.owes_writes
    setting = "reopen_restarted_primary" if is_after_restart else "recover_read_only_primary"
    if not (is_rollback_pending or getattr(situation.policy, setting)):
        return refuse_plan(situation, (), PlanRefusal.NOT_ENABLED, f"{setting} is off")
    if silence_reason := describe_unreachable(primary):
        return refuse_plan(situation, (), PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} {silence_reason}")
    needs_cleanup = primary.writable and (
        is_rollback_pending or (is_after_restart and (primary.channels or primary.is_partly_fenced))
    )
    if primary.read_only is not True and not needs_cleanup:
        return refuse_plan(situation, (), PlanRefusal.NOTHING_TO_DO, f"{primary.key} is not read-only")
    if primary.group is not None:
        reason = f"{primary.key} is a member of a group, which decides where writes are accepted"
        return refuse_plan(situation, (), PlanRefusal.PRIMARY_NOT_UNIQUE, reason)
    sources = [instance_of(situation.snapshot, source) for source in primary.sources]
    partner_uuid = situation.cluster.partner
    partners = (source.key for source in sources if partner_uuid and source.server_uuid == partner_uuid)
    partner = next(partners, None) if is_after_restart or is_rollback_pending else None
    is_demoted = is_rollback_pending and not primary.may_receive
    # During a pause, a channel is the work of an operator who is changing the roles.
    may_be_restored = is_after_restart and not situation.cluster.is_paused(situation.now)
    for source in sources:
        # A source that does not respond may have been promoted by hand. That matters only while this server takes no
        # writes.
        is_harmless = source.key in situation.cluster.replaced or source.responds or primary.writable
        is_restored = (
            may_be_restored and is_harmless and situation.cluster.is_stray_source(source.key) and partner is None
        )
        if not (is_restored or is_demoted or source.key == partner):
            return refuse_plan(
                situation, (), PlanRefusal.PRIMARY_NOT_UNIQUE, f"{primary.key} replicates from {source.key}"
            )
    semi_sync = _plan_semi_sync(situation)
    operations = (*semi_sync, SetReadOnly(False))
    steps = (
        [] if situation.cluster.is_closed else [make_step(primary, StepKind.MAKE_WRITABLE, operations, source=partner)]
    )
    if (sources or ((is_after_restart or is_rollback_pending) and primary.channels_left_over)) and partner is None:
        steps[:0] = _remove_channels_steps(primary)
    if not steps:
        return refuse_plan(situation, (), PlanRefusal.NOTHING_TO_DO, f"the writes of {primary.key} are closed")
    will_wait = semi_sync[-1].source if semi_sync else primary.semi_sync.source_enabled
    steps[:0] = _connect_acknowledgers_steps(situation) if is_after_restart and will_wait and primary.read_only else []
    steps += upstream_steps(primary, situation.cluster, is_primary=True, starts=is_after_restart or is_rollback_pending)
    return situation.plan(
        primary.key,
        steps,
        _assess_restart_loss(primary).with_doubt(_why_reopening_may_lose(situation))
        if is_after_restart
        else NO_PROMOTION,
    )


def _plan_semi_sync(situation: Situation) -> tuple[SetSemiSync, ...]:
    """Return the semi-sync operations before the first write; a degradation if no replica could acknowledge it."""
    primary = situation.primary
    operations = plan_semi_sync_before_writes(situation, primary)
    has_replica = any(
        should_acknowledge(situation, primary, replica)
        for replica in situation.direct_replicas
        if replica.responds and replica.may_receive
    )
    return (Degrade(),) if operations and _may_degrade(situation) and not has_replica else operations


def _connect_acknowledgers_steps(situation: Situation) -> Iterator[Step]:
    """Yield the steps that make the replicas acknowledge the first commit.

    A replica may wait for its next connection attempt, or have lost its semi-sync setting in a restart of its own.
    These steps run before the primary is opened, so it has nothing new to send, and a new leader would plan them again.
    """
    primary, cluster = situation.primary, situation.cluster
    for replica in situation.direct_replicas:
        is_excluded = not replica.responds or replica.downtime or replica.key in cluster.hands_off
        if is_excluded or cluster.role_of(replica.key) is not Role.REPLICA:
            continue
        goal = choose_semi_sync(situation, primary, replica)
        if goal is not None and goal.replica and replica.semi_sync.replica_enabled is False:
            yield enlistment_step(replica, primary.key)
        elif situation.policy.start_stopped_replication and may_acknowledge(replica):
            yield from reconnect_if_due_steps(situation, replica)


def _remove_channels_steps(primary: Instance) -> list[Step]:
    """Return the steps that remove a restored channel.

    The channel's applier cannot stop while it waits for a semi-sync replica. Disabling semi-sync would also complete
    the waiting commits of clients, so a writable server is fenced first.
    """
    removal, semi_sync = sequences.remove_channels(primary), primary.semi_sync
    needs_fence = not primary.read_only and semi_sync.may_block_commits
    if semi_sync.source_enabled and (primary.read_only or needs_fence):
        removal = SetSemiSync(source=False), *removal, SetSemiSync(source=True)
    return [*([fence_step(primary)] if needs_fence else []), make_step(primary, StepKind.DETACH, removal)]


def _assess_restart_loss(primary: Instance) -> Loss:
    """Return what the restart may have lost. Without a flush at each commit, the last transactions may be gone."""
    if primary.flushes_each_commit:
        return Loss(
            LossState.PROVEN_NONE, "", "it flushes each commit, and no other server has transactions that it lacks"
        )
    return Loss(LossState.UNKNOWN, "", "it is not known to flush each commit: it may have lost the last ones")


def _why_reopening_may_lose(situation: Situation) -> str:
    """Return why reopening may give up transactions that could still exist elsewhere, or "" if it cannot."""
    cluster = situation.cluster
    if cluster.primary is not None and cluster.primary.state is State.LOST_DATA:
        return f"{situation.failed} has lost transactions in a restart"
    if situation.primary.flushes_each_commit:
        return ""
    absent_names = ", ".join(str(member.key) for member in cluster.others if member.is_absent and member.record.drift)
    return (
        absent_names
        and f"{situation.failed} does not flush each commit, and may have lost what {absent_names} received"
    )
