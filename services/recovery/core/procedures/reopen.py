"""Makes a read-only primary writable. Pure.

Servers should start read-only, because a server that was down cannot know whether it was replaced. So primacy must make
a restarted primary writable if the record of its cluster still names it. If writes are closed, only a channel that
it should not have is removed.
"""

from __future__ import annotations

from collections.abc import Sequence

from services.recovery.core.cluster.classify import State
from services.recovery.core.cluster.situation import Situation, instance_of, silence
from services.recovery.core.model import sequences
from services.recovery.core.model.operations import SetReadOnly, SetSemiSync
from services.recovery.core.model.plan import NO_PROMOTION, Loss, LossState, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, step_on
from services.recovery.core.procedures.in_order import in_order
from services.recovery.core.procedures.promotion import stop_other_writers
from services.recovery.core.procedures.refusals import refused
from services.recovery.core.procedures.run import Procedure, Run, Together
from services.recovery.core.procedures.stopped_replica import reconnection
from services.recovery.core.procedures.upstream import upstream_steps
from services.recovery.core.safety.durability import before_writes
from services.recovery.core.safety.loss import flushes_each_commit
from services.recovery.core.steps.fence import fence_step
from services.shared.registry.durability import may_acknowledge
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


def reopen(run: Run) -> Procedure[None]:
    """Make a read-only primary writable."""
    steps = _remaining_steps(run, StepKind.MAKE_WRITABLE)
    yield from stop_other_writers(run)
    if reconnections := [step for step in steps if step.kind is StepKind.RECONNECT]:
        yield Together(reconnections)  # A replica that fails here connects at the end of its pause.
    yield from in_order(run, [step for step in steps if step not in reconnections])


def _remaining_steps(run: Run, kind: StepKind) -> Sequence[Step]:
    """Return the steps of a new plan; none if a former leader has completed those of this kind."""
    plan = plan_writable(run.situation())
    if plan.refusal is PlanRefusal.NOTHING_TO_DO and run.recovery.last_step(kind) is not None:
        return ()
    run.update(successor=run.accept(plan).successor, loss=plan.loss)
    return plan.steps


def plan_writable(situation: Situation) -> Plan:
    """Plan to make a read-only primary writable, and to remove a channel that a restart or a switchover has left."""
    primary, restarted = situation.primary, situation.kind is RecoveryKind.RESTARTED_PRIMARY
    record = situation.cluster.record_at(primary.key)
    is_rollback_pending = not restarted and record is not None and record.owes_writes
    setting = "reopen_restarted_primary" if restarted else "recover_read_only_primary"
    if not (is_rollback_pending or getattr(situation.policy, setting)):
        return refused(situation, (), PlanRefusal.NOT_ENABLED, f"{setting} is off")
    if silent := silence(primary):
        return refused(situation, (), PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} {silent}")
    needs_cleanup = primary.writable and (
        is_rollback_pending or (restarted and (primary.channels or primary.is_partly_fenced))
    )
    if primary.read_only is not True and not needs_cleanup:
        return refused(situation, (), PlanRefusal.NOTHING_TO_DO, f"{primary.key} is not read-only")
    if primary.group is not None:
        reason = f"{primary.key} is a member of a group, which decides where writes are accepted"
        return refused(situation, (), PlanRefusal.PRIMARY_NOT_UNIQUE, reason)
    sources = [instance_of(situation.snapshot, source) for source in primary.sources]
    partners = (source.key for source in sources if source.server_uuid == situation.cluster.partner != "")
    partner = next(partners, None) if restarted or is_rollback_pending else None
    is_demoted = is_rollback_pending and all(channel.io_state is ThreadState.OFF for channel in primary.channels)
    for source in sources:
        # A silent replica may have been promoted by hand; that matters only while this server takes no writes.
        is_harmless = source.key in situation.cluster.replaced or not silence(source) or primary.writable
        is_restored = restarted and is_harmless and situation.cluster.is_stray_source(source.key) and partner is None
        if not (is_restored or is_demoted or source.key == partner):
            return refused(situation, (), PlanRefusal.PRIMARY_NOT_UNIQUE, f"{primary.key} replicates from {source.key}")
    operations = (*before_writes(situation, primary), SetReadOnly(False))
    steps = (
        [] if situation.cluster.is_closed else [step_on(primary, StepKind.MAKE_WRITABLE, operations, source=partner)]
    )
    if (sources or ((restarted or is_rollback_pending) and primary.channels_left_over)) and partner is None:
        steps[:0] = _removal_of_channels(primary)
    if not steps:
        return refused(situation, (), PlanRefusal.NOTHING_TO_DO, f"the writes of {primary.key} are closed")
    steps[:0] = _reconnections(situation) if restarted else []
    steps += upstream_steps(primary, situation.cluster, is_primary=True, starts=restarted or is_rollback_pending)
    return situation.plan(
        primary.key, steps, _loss(primary).with_doubt(_doubt(situation)) if restarted else NO_PROMOTION
    )


def _reconnections(situation: Situation) -> list[Step]:
    """Return the steps that end the pauses of the replicas for which the first commits would wait.

    They precede the opening, so the primary has nothing new to send, and a new leader finds them in its own plan.
    """
    primary, cluster = situation.primary, situation.cluster
    if not (situation.policy.start_stopped_replication and primary.read_only and primary.semi_sync.source_enabled):
        return []
    return [
        step
        for replica in situation.direct_replicas
        if cluster.role_of(replica.key) is Role.REPLICA and may_acknowledge(replica)
        if not (silence(replica) or replica.downtime or replica.key in cluster.hands_off)
        for step in reconnection(situation, replica)
    ]


def _removal_of_channels(primary: Instance) -> list[Step]:
    """Return the steps that remove a restored channel.

    Its applier cannot stop while it waits for a replica. Ending that wait would acknowledge the waiting commits of
    clients too, so a writable server is fenced before.
    """
    removal, semi_sync = sequences.remove_channels(primary), primary.semi_sync
    needs_fence = not primary.read_only and semi_sync.lacks_replicas and semi_sync.source_status is not False
    if semi_sync.source_enabled and (primary.read_only or needs_fence):
        removal = SetSemiSync(source=False), *removal, SetSemiSync(source=True)
    return [*([fence_step(primary)] if needs_fence else []), step_on(primary, StepKind.DETACH, removal)]


def _loss(primary: Instance) -> Loss:
    """Return what the restart may have lost: without a flush at each commit, the last transactions may be gone."""
    if flushes_each_commit(primary):
        return Loss(
            LossState.PROVEN_NONE, "", "it flushes each commit, and no other server has transactions that it lacks"
        )
    return Loss(LossState.UNKNOWN, "", "it is not known to flush each commit: it may have lost the last ones")


def _doubt(situation: Situation) -> str:
    """Return why a reopening may give up more than what no server has any more; empty = it does not."""
    cluster = situation.cluster
    if cluster.primary is not None and cluster.primary.state is State.LOST_DATA:
        return f"{situation.failed} has lost transactions in a restart"
    if flushes_each_commit(situation.primary):
        return ""
    silent = ", ".join(str(member.key) for member in cluster.others if member.is_absent and member.record.drift)
    return silent and f"{situation.failed} does not flush each commit, and may have lost what {silent} received"
