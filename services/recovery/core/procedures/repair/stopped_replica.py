"""Starts the replication of a replica that has stopped for a transient reason; see `cluster/stops.py`. Pure."""

from services.recovery.core.model.cluster.situation import Situation, instance_of
from services.recovery.core.model.cluster.stops import classify_stop, is_slow_to_reconnect
from services.recovery.core.model.operations import StartReplica, Threads, find_started_threads
from services.recovery.core.model.plan import NO_PROMOTION, Plan, PlanRefusal
from services.recovery.core.model.sequences import get_channel_name
from services.recovery.core.model.servers.record import TRANSIENT_CAUSES, MemberRecord
from services.recovery.core.model.servers.replicate_from import needs_address, why_would_discard
from services.recovery.core.model.step import RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.model.steps.reconnect import reconnect_step
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.repair.batches import count_batches, start_in_batches
from services.recovery.core.procedures.repair.reconnect import restart_io_threads
from services.recovery.core.procedures.run import Procedure, Run, execute_or_abort
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


def start_stopped_replica(run: Run) -> Procedure[None]:
    """Read the replica again, because an operator may have stopped it since its last probe, and start its threads."""
    run.update(loss=NO_PROMOTION)
    yield from execute_or_abort(Step(0, StepKind.PREFLIGHT, run.recovery.failed))
    if count_batches(run.recovery):  # A former leader has begun, so the stop is not an operator's.
        yield from start_in_batches(run)
    elif (plan := plan_stopped_replica(run.situation())).refusal is not PlanRefusal.NOTHING_TO_DO:
        for step in run.accept(plan).steps:
            if step.kind is StepKind.RECONNECT:
                yield from restart_io_threads([step])
            else:
                yield from start_in_batches(run) if _may_need_batches(run) else execute_or_abort(step)
    run.end(RecoveryState.SUCCEEDED)


def _may_need_batches(run: Run) -> bool:
    """Return whether the replica has restarted, and the policy purges logs. `UNTIL` needs the default channel."""
    channels = [(channel.name, channel.never_started) for channel in run.subject.channels]
    return run.policy.purges_logs and channels == [("", True)] and not run.subject.upstreams


def plan_stopped_replica(situation: Situation) -> Plan:
    """Plan to start the situation's replica. The step has no undo, because a stop would look like an operator's."""
    replica = situation.subject
    record = situation.cluster.record_at(replica.key) or MemberRecord(replica.server_uuid, replica.key, Role.REPLICA)
    if steps := reconnect_if_due_steps(situation, replica):
        return situation.plan(replica.sources[0], steps, NO_PROMOTION)
    cause = classify_stop(record, replica)
    if cause is None or not replica.channels:
        return refuse_plan(
            situation, (), PlanRefusal.NOTHING_TO_DO, f"no replication thread of {replica.key} is stopped"
        )
    if cause not in TRANSIENT_CAUSES:
        reason = f"the replication of {replica.key} was stopped by an operator, or by an error that does not pass"
        return refuse_plan(situation, (), PlanRefusal.VETO, reason)
    (channel,) = replica.channels
    if reason := why_would_discard(situation.snapshot, replica, channel.source):
        return refuse_plan(situation, (), PlanRefusal.VETO, reason)
    start = StartReplica(channel=get_channel_name(replica, channel))
    step = change_step(replica, "start replication", start, reversible=False)
    return situation.plan(channel.source, [step], NO_PROMOTION)


def reconnect_if_due_steps(situation: Situation, replica: Instance) -> list[Step]:
    """Return the step that reconnects an IO thread which is waiting to retry, or needs the address of its source.

    `START REPLICA` does not wake such a thread.
    """
    if not replica.sources:
        return []
    source = instance_of(situation.snapshot, replica.sources[0])
    # A former leader may have been lost between the stop and the start.
    if attempts := situation.steps_on(replica, StepKind.RECONNECT):
        threads = find_started_threads(attempts[-1].operations)
        return [] if attempts[-1].state is StepState.DONE else [reconnect_step(replica, source.key, threads)]
    if needs_address(replica, source, situation.snapshot):
        return [reconnect_step(replica, source.key, Threads.BOTH)]
    return [reconnect_step(replica, source.key)] if is_slow_to_reconnect(replica, source) else []
