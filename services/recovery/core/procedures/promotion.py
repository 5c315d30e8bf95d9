"""The parts that failovers and switchovers share: before a promotion, after it, and instead of it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.candidates.outcome import only_in_relay_log
from services.recovery.core.cluster.situation import Situation
from services.recovery.core.cluster.stops import STOPPED
from services.recovery.core.model import sequences
from services.recovery.core.model.operations import (
    Degrade,
    EnableEvent,
    Operations,
    RefuseAllWrites,
    ReleaseCommits,
    ResetReplica,
    SetReadOnly,
    SetSemiSync,
    Threads,
    dialect_of,
    started_threads,
    undo_of,
)
from services.recovery.core.model.plan import Loss, LossState, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState, step_on
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.procedures.upstream import upstream_steps
from services.recovery.core.safety.closed_writes import keeping_closed
from services.recovery.core.safety.degradation import may_degrade
from services.recovery.core.safety.durability import acknowledges, before_writes, desired, enforced, should_acknowledge
from services.recovery.core.safety.loss import why_crash_may_lose
from services.recovery.core.safety.single_writer import possible_writers, why_second_writer
from services.recovery.core.servers.commit_times import why_cannot_match
from services.recovery.core.servers.positions import by_position, executed, received, received_position, without
from services.recovery.core.steps.apply import ApplyCommand, apply_step
from services.recovery.core.steps.catalogue import as_command
from services.recovery.core.steps.command import Command, GuardResult, StepResult
from services.recovery.core.steps.configure import (
    enlistment_step,
    how_to_protect,
    is_enlistment,
    release_step,
    waits_for,
    why_unprotected,
)
from services.recovery.core.steps.detach import detach_step
from services.recovery.core.steps.fence import final_fence_step, is_held_up_by_own_commits
from services.recovery.core.steps.promote import PromoteResult, enable_events, promote_step
from services.recovery.core.steps.publish import PublishResult, RouteResult
from services.recovery.core.steps.repoint import (
    ErrantResult,
    RepointCommand,
    UnfencedResult,
    follow_step,
    repoint_step,
    swap_semi_sync,
    unstarted_step,
)
from services.recovery.core.steps.restore import restore_steps
from services.recovery.core.steps.verify import DifferenceResult, Transfer, VerifyCommand, VerifyResult, verify_step
from services.shared.mysql.change_source import LATER
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED
from services.shared.topology.value import altered

_ATTEMPTS: Final = 10
"""Attempts at a step that needs stopped replication, 8 s each. MariaDB 11.8 takes a minute to stop it while it
connects to a host that has vanished (`slave_net_timeout`)."""


def stop_other_writers(run: Run, besides: InstanceKey | None = None) -> Procedure[None]:
    """Fence the members whose role forbids writes, and make replicas read-only that merely lack the setting.

    Any other server that acts as a primary is left to the guard, because an operator may have promoted it. A replica
    is fenced after all if `read_only` has waited behind commits that no replica of its own will acknowledge.
    """
    situation, steps, replicas = run.situation(), [], []
    for writer in possible_writers(situation, besides):
        server = run.server(writer.instance)
        if writer.waiver is not None or server.key == situation.failed or not server.takes_writes:
            continue
        if situation.cluster.role_of(server.key) in REPLACED and server.key != situation.target:
            steps.append(final_fence_step(server))
        elif not situation.acts_as_primary(server):
            steps.append(step_on(server, StepKind.MAKE_READ_ONLY, [_refuse_writes(server)]))
            replicas.append(server.key)
    yield Together(steps)
    if held_up := [server for server in map(run.server, replicas) if is_held_up_by_own_commits(server)]:
        yield Together([final_fence_step(server, is_held_up=True) for server in held_up])


def _refuse_writes(replica: Instance) -> SetReadOnly:
    """Return the mildest operation that stops writes on a replica; `read_only` of MariaDB exempts administrators."""
    is_bypassed = replica.read_only and dialect_of(replica).mariadb
    return RefuseAllWrites(replicates=True) if is_bypassed else SetReadOnly(True)


def require_single_writer(run: Run, writer: InstanceKey | None) -> None:
    """Abort early if the single-writer guard would object later, by what is known now."""
    situation = run.situation()
    if refusal := why_second_writer(possible_writers(situation, writer), automatic=situation.automatic):
        raise Abort(refusal, PlanRefusal.PRIMARY_NOT_UNIQUE)


def take_choice(run: Run, plan: Plan) -> None:
    """Record which replica is promoted and why, or abort if the plan is a refusal."""
    run.update(
        successor=plan.successor,
        successor_server_uuid=run.server(plan.successor).server_uuid if plan.successor else "",
        interim=plan.interim,
        loss=plan.loss,
        lost_replicas=plan.lost_replicas,
    )
    reasons = {candidate.instance: candidate.reason for candidate in run.accept(plan).candidates}
    run.add_drift(run.successor, run.situation().cluster.drift_of(run.successor))  # Its promotion ends the evidence.
    run.record_choice(plan.successor, reasons[run.successor.key])


def _may_stay_a_pair(run: Run, old_primary: Instance) -> bool:
    """Return whether the successor keeps its channel, if the old primary has one from it.

    An unfinished switchover leaves such a channel on the old primary, and a restore brings back the one that it had as
    a replica. Then only a declaration makes a pair. No channel is kept to receive rows under reused GTIDs.
    """
    may_be_stray = run.successor.key == run.situation().claimed or run.recovery.kind is RecoveryKind.DEAD_PRIMARY
    is_declared = run.successor.server_uuid == run.cluster.partner
    return (is_declared or not may_be_stray) and run.cluster.is_comparable(old_primary)


def promotion_step(run: Run, old_primary: Instance) -> Step:
    """Return the promotion. If policy allows no loss, it enables the wait for acknowledgements before any write."""
    successor = run.successor
    predecessor = old_primary if _may_stay_a_pair(run, old_primary) else replace(old_primary, channels=())
    promote = keeping_closed(promote_step(successor, predecessor, run.recovery.interim), run.cluster)
    promote = _with_events(promote, successor, old_primary, run.situation())
    protection: Operations = tuple(_attainable(run, wait) for wait in before_writes(run.situation(), successor))
    if not protection and run.policy.loss_rule is not LossRule.LOSSLESS:
        return promote
    protection = protection or how_to_protect(run.recovery.semi_sync_source, successor, _acknowledging_count(run))
    undo = undo_of(protection, successor)
    return step_on(
        successor,
        StepKind.PROMOTE,
        (*protection, *promote.operations),
        undo=(*promote.undo, *undo),
        source=promote.source,
    )


def _with_events(promote: Step, chosen: Instance, failed: Instance, situation: Situation) -> Step:
    """Return the promotion, with statements that enable the old primary's scheduled events if policy says so."""
    moves_events = situation.policy.move_events and not situation.cluster.is_closed  # Enabling one is a write.
    enabled = enable_events(chosen, failed, situation.servers) if moves_events else ()
    return replace(promote, operations=(*promote.operations, *enabled)) if enabled else promote


def _attainable(run: Run, wait: SetSemiSync) -> SetSemiSync:
    """Return a wait of the new primary that counts on no dead or lost replica."""
    return altered(wait, replica_count=max(1, min(wait.replica_count or 1, _acknowledging_count(run))))


def wait_before_publication(run: Run) -> Procedure[None]:
    """Under strict durability, enable the wait for replicas unless the promotion has: a declared one sent nothing.

    If the mode forbids changes there, its settings are left to the operator.

    Raises:
        Abort: Its commits may not wait, so it must not be published.
    """
    successor, promote = run.successor, run.recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    if promote.operations_of(SetSemiSync) or run.is_done(StepKind.SEMI_SYNC, successor.key):
        return
    # No replica is re-pointed to it, so the wait counts only on those that are already below it.
    if wait := before_writes(replace(run.situation(), failed=successor.key), successor):
        result = yield from execute(step_on(successor, StepKind.SEMI_SYNC, wait))
        if not result.done and not isinstance(result, GuardResult):
            problem = f"durability is strict, and its wait for replicas could not be enabled: {result.error}"
            raise Abort(f"{successor.key} was not published: {problem}")


def as_replica(run: Run, step: Step) -> Step:
    """Return a re-point or an attachment that first gives its server the settings of a replica of the new primary."""
    assert step.instance is not None
    situation, primary = run.situation(), run.successor
    if step.kind is not StepKind.ATTACH and enforced(situation) is None:
        return step
    settings = desired(situation, primary, run.server(step.instance), direct=step.source in (None, primary.key))
    others = (operation for operation in step.operations if not isinstance(operation, SetSemiSync))
    return replace(step, operations=(settings, *others)) if settings else step


def enlist_own_replicas(run: Run) -> Procedure[bool]:
    """Let the chosen replica's own replicas acknowledge, if strict durability needs them; return whether any now does.

    For example, in db1 -> db2 -> db3 only db2 acknowledges. After its promotion, no commit completes until db3 does.
    The setting needs a restart of the IO thread. Replicas that commits can do without are left to the reconciliation.
    """
    situation, successor = run.situation(), run.successor
    # A former leader may have been lost between the stop and the start of an IO thread.
    recorded = {step.instance: step for step in run.recovery.steps if is_enlistment(step)}
    steps = {
        key: replace(step, error="", outcome="") for key, step in recorded.items() if step.state is StepState.UNKNOWN
    }
    needed_count = sum(wait.replica_count or 1 for wait in before_writes(situation, successor) if wait.source)
    for replica in own_replicas(run) if _acknowledging_count(run) < needed_count else ():
        is_able = replica.replicating and replica.semi_sync.replica_enabled is False
        if is_able and replica.key not in run.cluster.hands_off and should_acknowledge(situation, successor, replica):
            steps.setdefault(replica.key, enlistment_step(replica, successor.key))
    if not steps:
        return False
    results = yield Together(list(steps.values()), can_do_without=lambda: True)
    failed = (step for step, result in zip(steps.values(), results, strict=True) if result.state is StepState.FAILED)
    if restarts := restore_steps(list(failed)):
        yield Together(restarts, can_do_without=lambda: True)
    return any(result.done for result in results)


def require_acknowledgers(run: Run) -> None:
    """Abort if no commit could complete on the chosen replica under strict durability."""
    if before_writes(run.situation(), run.successor) and not (run.policy.may_degrade or _acknowledging_count(run)):
        problem = f"no replica would acknowledge the commits of {run.successor.key}, and durability is strict"
        raise Abort(problem, PlanRefusal.VETO)


def with_rollback(run: Run, attempt: Procedure[StepResult]) -> Procedure[StepResult | None]:
    """Run the steps up to a promotion, and return its result; None: a former leader has completed it.

    Raises:
        Abort: The attempt failed or was cancelled, and has been rolled back as far as that is safe.
    """
    if run.is_done(StepKind.PROMOTE):
        return None
    run.update(semi_sync_source=run.recovery.semi_sync_source or waits_for(run.old_primary))
    try:
        if run.recovery.error:  # A former leader has begun the rollback.
            raise Abort(run.recovery.error)
        return (yield from attempt)
    except Abort as abort:
        run.update(error=str(abort))
        run.abort = abort
        run.take_announced([])
        outcome = yield from _roll_back(run)
        raise Abort(f"{abort}{outcome}", abort.refusal) from None


def _roll_back(run: Run) -> Procedure[str]:
    """Undo the recorded steps, whichever leader ran them; return the outcome as an addition to the error."""
    recovery = run.recovery
    candidates = map(run.server, sorted(recovery.maybe_promoted))
    in_doubt = [server.key for server in candidates if not (server.reading.last_check_valid and server.read_only)]
    restores = (_with_wait(run, keeping_closed(step, run.cluster)) for step in restore_steps(recovery.steps))
    steps = [step for step in restores if step.instance not in in_doubt and _is_ours(run, step)]
    # A promotion that failed half-way may have left its server writable, which would keep the old primary read-only.
    promotions = {
        step.instance for step in recovery.steps if (step.kind, step.state) == (StepKind.PROMOTE, StepState.FAILED)
    }
    first, rest = (
        [step for step in steps if step.instance in promotions],
        [step for step in steps if step.instance not in promotions],
    )
    results = [*(yield Together(first))]
    if not in_doubt and any(step.enables_writes for step in rest):
        yield from stop_other_writers(run)
    # A failover may be waiting. A statement that enables writes is waited for in any case, because it may still arrive.
    is_cleanup = all(step.instance == recovery.failed and not step.enables_writes for step in rest)
    results += yield Together(rest, can_do_without=lambda: is_cleanup)
    was_stopped = run.recovery.last_step(StepKind.UPSTREAM) or run.is_done(StepKind.FENCE, recovery.failed)
    # A restart would start the channel of a demotion beside the import. `decide` removes it, and then imports again.
    is_demoted = any(
        step.instance == recovery.failed and step.operations_of(ResetReplica) and not result.done
        for step, result in zip((*first, *rest), results, strict=True)
    )
    if was_stopped and not (in_doubt or is_demoted) and run.old_primary.reading.last_check_valid:
        upstreams = upstream_steps(replace(run.old_primary, upstreams=()), run.cluster, is_primary=True)
        rest += upstreams
        results += yield Together(upstreams)
    problems = [
        f"; {step.instance} could not be rolled back: {result.error or result.outcome}"
        for step, result in zip((*first, *rest), results, strict=True)
        if not result.done
    ]
    if in_doubt:
        return (
            f"{''.join(problems)}; {in_doubt[0]} may have been promoted: check which server is writable;"
            f" if none is, a further failover chooses a candidate again"
        )
    if problems:
        return f"{''.join(problems)}; their steps list the statements that remain"
    return "; all changes were rolled back" if steps else ""


def _with_wait(run: Run, restore: Step) -> Step:
    """Return a rollback with what must precede the writes of the old primary: a restart may have ended its wait."""
    reopens = restore.instance == run.recovery.failed and restore.enables_writes
    if not reopens or any(wait.source for wait in restore.operations_of(SetSemiSync)):
        return restore
    return replace(restore, operations=(*before_writes(run.situation(), run.old_primary), *restore.operations))


def _is_ours(run: Run, restore: Step) -> bool:
    """Return whether a server is still as this recovery left it; an operator may have promoted or moved it since."""
    assert restore.instance is not None
    server, recovery = run.server(restore.instance), run.recovery
    if server.key == recovery.failed:
        return True
    sources = {recovery.failed, *(step.source for step in recovery.steps if step.instance == server.key)}
    return not sources.isdisjoint(server.sources) and not (
        server.takes_writes and run.situation().acts_as_primary(server)
    )


def complete_promotion(run: Run, promoted: StepResult | None) -> Procedure[timedelta | None]:
    """Publish the new primary, and make the other servers its replicas.

    A replica that cannot be re-pointed is recorded as lost, and the recovery continues.

    Returns:
        For how long commits were held up after the re-points; None: they were not seen to complete.

    Raises:
        Abort: See `wait_before_publication`.
    """
    successor, old_primary = run.successor.key, run.recovery.failed

    # Without GTID the old primary is last: its replicas must reach its final position, so its log must not grow.
    last = [old_primary] if run.recovery.promotion_position is not None and old_primary in _followers(run) else []
    first = [key for key in _followers(run) if key not in last]

    # A channel that the promotion has left is stopped with all others, and may have the name of an upstream.
    upstreams = upstream_steps(run.successor, run.cluster, is_primary=True, starts=True)
    is_detached = promoted is not None and promoted.reading is not None and not promoted.reading.channels
    beside = upstreams if is_detached else []

    if not run.is_done(StepKind.PUBLISH):
        yield from wait_before_publication(run)
        # Under strict durability, no commit completes before a replica is re-pointed.
        repoints = [_repoint_step(run, key) for key in first if not _needs_relay_log(run, key)]
        published = yield from execute(Step(0, StepKind.PUBLISH, successor), then=[*repoints, *beside])
        if isinstance(published, PublishResult):
            run.update(epoch=published.epoch)

    yield from _degrade_if_alone(run)
    yield from _repoint(run, first, beside, promoted.reading if promoted is not None else None)
    yield from _repoint(run, last)
    # A re-point may have failed.
    if _acknowledging_count(run) < awaited_count(run) and (yield from enlist_own_replicas(run)):
        yield from _release_waiting_commits(run)
    yield from _degrade_if_alone(run)

    yield from _settle(run, list(_remaining_settings(run, promoted)))
    if promoted is not None or run.cluster.may_import(run.successor):
        yield from _settle(run, upstreams)

    is_unstarted = run.recovery.kind is RecoveryKind.SWITCHOVER and not run.options.start_replication
    former = run.old_primary if is_unstarted else None
    verified = yield from execute(
        VerifyCommand(
            verify_step(successor), followers=run.servers(_followers(run)), former=former, transfer=_late_transfer(run)
        )
    )
    _record_errant(run, verified)
    if run.recovery.loss is not None:  # Every proof is about the process that was chosen.
        run.update(loss=run.recovery.loss.with_doubt(why_crash_may_lose(run.recovery, run.successor)))
    must_commit = run.recovery.kind is RecoveryKind.SWITCHOVER and not run.cluster.is_closed
    if verified.done and must_commit and before_writes(run.situation(), run.successor):
        # A connected replica may still not acknowledge, and no timeout would end that wait.
        commit = step_on(run.successor, StepKind.CONFIGURE, [ReleaseCommits()], purpose="complete an empty commit")
        if not (committed := (yield from execute(commit))).done:
            error = f"applications cannot commit on {successor}: {committed.error}"
            verified = replace(verified, state=StepState.FAILED, error=error)
    if run.has_routers and isinstance(routed := (yield from execute(Step(0, StepKind.ROUTE))), RouteResult):
        run.route_time = routed.route_time
    run.end(*_final_state(run, verified))
    if not (verified.done or (isinstance(verified, DifferenceResult) and verified.can_commit)):
        return None
    return verified.transfer_time if isinstance(verified, VerifyResult) else timedelta()


def _release_waiting_commits(run: Run) -> Procedure[None]:
    """Complete the commits that a replica had received before it began to acknowledge."""
    if not run.cluster.is_closed and _acknowledging_count(run) >= awaited_count(run):
        yield from execute(release_step(run.successor))


def _degrade_if_alone(run: Run) -> Procedure[None]:
    """End the wait of a published primary if no replica will acknowledge its commits, and policy allows that."""
    is_done = any(step.state is StepState.DONE and step.operations_of(Degrade) for step in run.recovery.steps)
    if may_degrade(run.situation()) and awaited_count(run) and not (is_done or _acknowledging_count(run)):
        yield from execute(step_on(run.successor, StepKind.SEMI_SYNC, [Degrade()]))


def _late_transfer(run: Run) -> Transfer | None:
    """Return what commits wait for if semi-sync was enabled after the promotion; else the re-points wait for it."""
    step, inherited = run.recovery.last_step(StepKind.SEMI_SYNC, run.successor.key), executed(run.successor)
    if step is None or step.state is not StepState.DONE or not inherited or awaited_count(run):
        return None
    replicas = frozenset(key for key in direct_followers(run) if will_acknowledge(run, key))
    waits = (wait for wait in step.operations_of(SetSemiSync) if wait.source)
    return next((Transfer(inherited, replicas, wait.replica_count or 1, wait.timeout) for wait in waits), None)


def _final_state(run: Run, verified: StepResult) -> tuple[RecoveryState, str]:
    """Return how a promotion has ended. "Succeeded" needs a verification that found every server as intended."""
    recovery = run.recovery
    if verified.reading is not None and not (verified.reading.writable or run.cluster.is_closed):
        return RecoveryState.FAILED, f"{recovery.successor} was promoted, but accepts no writes: {verified.error}"
    if problem := recovery.routing_error:
        return RecoveryState.SUCCEEDED_WITH_LOSSES, "; ".join(filter(None, (verified.error, problem)))
    if recovery.requested_successor not in (None, recovery.successor):
        return (
            RecoveryState.OTHER_PROMOTED,
            f"{recovery.requested_successor} was requested, but {recovery.successor} was promoted instead",
        )
    semi_sync = recovery.last_step(StepKind.SEMI_SYNC)
    is_protected = semi_sync is None or semi_sync.state in (StepState.DONE, StepState.SKIPPED)
    imports = recovery.last_step(StepKind.UPSTREAM, recovery.successor)
    if imports is not None and imports.state is not StepState.DONE:
        problem = f"{recovery.successor} does not import: {imports.error}"
        return RecoveryState.SUCCEEDED_WITH_LOSSES, "; ".join(filter(None, (verified.error, problem)))
    if verified.done and is_protected and not recovery.lost_replicas:
        return RecoveryState.SUCCEEDED, ""
    return RecoveryState.SUCCEEDED_WITH_LOSSES, verified.error


def _followers(run: Run) -> list[InstanceKey]:
    """Return the servers that should replicate after the promotion, by endpoint."""
    recovery = run.recovery
    members = {candidate.instance for candidate in recovery.candidates}
    if recovery.kind is RecoveryKind.SWITCHOVER and run.options.start_replication:
        members.add(recovery.failed)
    return sorted(members - {*recovery.lost_replicas, recovery.successor})


def _repoint(
    run: Run, replicas: Sequence[InstanceKey], beside: Sequence[Step] = (), promoted: Instance | None = None
) -> Procedure[None]:
    """Re-point replicas. Those whose new source has purged a part of their relay log are last, and apply it first.

    Args:
        promoted: The new primary at its promotion, if this leader has read it then.
    """
    waiting = [key for key in replicas if not run.is_done(StepKind.REPOINT, key) and _needs_relay_log(run, key)]
    commands = (_repoint_command(run, key, promoted or run.successor) for key in replicas if key not in waiting)
    yield from _settle(run, [*commands, *beside])
    for key in [key for key in waiting if run.situation().kept_stopped(run.server(key))]:
        _record_lost(run, key, f"the new source has purged what is still in its relay log, and {STOPPED}")
        waiting.remove(key)
    if not waiting:
        return
    longest = run.policy.reasonable_maintenance_lag
    results = yield Together([ApplyCommand(apply_step(replica), longest=longest) for replica in run.servers(waiting)])
    for key, applied in zip(waiting, results, strict=True):
        if not applied.done:
            _record_lost(run, key, f"the new source has purged what is still in its relay log: {applied.error}")
    yield from _settle(run, [_repoint_step(run, key) for key in waiting if key not in run.recovery.lost_replicas])


def _needs_relay_log(run: Run, key: InstanceKey) -> bool:
    recovery = run.recovery
    source = run.server(recovery.source_after(key) or run.successor.key)
    return bool(only_in_relay_log(run.server(key), recovery.source_before(key), source))


def _repoint_step(run: Run, key: InstanceKey) -> Step:
    recovery, successor, server = run.recovery, run.successor, run.server(key)
    if key == recovery.failed:
        return as_replica(run, follow_step(server, successor, by_position=recovery.promotion_position is not None))
    source = recovery.source_after(key) or successor.key
    kept = run.situation().kept_stopped(server)
    matches = _needs_match(run, server)
    return as_replica(
        run, repoint_step(server, recovery.source_before(key), source, successor.key, kept, matches=matches)
    )


def _needs_match(run: Run, replica: Instance) -> bool:
    """Return whether a replica without GTID cannot reach the position of the promotion, and commit times can help."""
    position, failed = run.recovery.promotion_position, run.recovery.failed
    if position is None or run.recovery.kind is RecoveryKind.SWITCHOVER or not by_position(replica, failed):
        return False
    promoted_at = received_position(run.successor, failed) if position.failed == LATER else position.failed
    reached = received_position(replica, failed)
    is_behind = promoted_at is not None and reached is not None and promoted_at.follows(reached)
    return is_behind and not why_cannot_match(replica, run.successor, run.cluster.group_version)


def _repoint_command(run: Run, key: InstanceKey, promoted: Instance) -> RepointCommand:
    """Return the re-point of a replica, with what it lacks if commits on the new primary wait for it."""
    step, inherited = _repoint_step(run, key), executed(promoted)
    if inherited is None or step.source is not None or not (awaited_count(run) and will_acknowledge(run, key)):
        return RepointCommand(step)
    replica = run.server(key)
    # On MariaDB, a re-point always deletes the relay log.
    kept = executed(replica) if dialect_of(replica).mariadb else received(replica, run.recovery.source_before(key))
    return RepointCommand(step, backlog=without(inherited, kept))


def _settle(run: Run, steps: Sequence[Step | Command]) -> Procedure[None]:
    """Run the steps that are not done yet, and repeat those that were postponed because replication had not stopped."""
    commands = [command for command in map(as_command, steps) if not run.is_done(command.kind, command.step.instance)]
    for attempts_left in reversed(range(_ATTEMPTS)):
        ended, commands = list(zip(commands, (yield Together(commands)), strict=True)), []
        for command, result in ended:
            step = command.step
            _record_errant(run, result)
            if result.state is StepState.SKIPPED and attempts_left and step.kind in (StepKind.REPOINT, StepKind.DETACH):
                commands.append(command)
            elif step.kind is StepKind.REPOINT and step.instance is not None and not result.done:
                _record_lost(run, step.instance, result.error or result.outcome)


def _record_lost(run: Run, replica: InstanceKey, error: str) -> None:
    candidates = (
        replace(candidate, reason=f"{candidate.reason}; lost: it could not be re-pointed: {error}")
        if candidate.instance == replica
        else candidate
        for candidate in run.recovery.candidates
    )
    run.update(lost_replicas=tuple(sorted({*run.recovery.lost_replicas, replica})), candidates=tuple(candidates))


def _record_errant(run: Run, result: StepResult) -> None:
    if isinstance(result, ErrantResult | DifferenceResult) and result.errant:
        proof = f"{run.recovery.failed} wrote these after the new primary had caught up with it"
        run.update(loss=Loss(LossState.BOUNDED, result.errant, proof).with_doubt_of(run.recovery.loss))
    elif isinstance(result, UnfencedResult):
        reason = f"a privileged client still writes to {run.recovery.failed}, whose fence could not be confirmed"
        run.update(loss=Loss(LossState.UNKNOWN, "", reason).with_doubt_of(run.recovery.loss))


def _remaining_settings(run: Run, promoted: StepResult | None) -> Iterator[Step]:
    """Yield the steps that no application waits for; they run in parallel."""
    recovery, successor, old_primary = run.recovery, run.successor, run.old_primary

    # The promotion leaves out what would take long.
    promote = recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    current = (promoted.reading if promoted else None) or successor
    is_promoted = current.read_only is False or run.cluster.is_closed
    postponed = [*sequences.remove_channels(current)] if is_promoted and promote.source is None else []
    if not isinstance(promoted, PromoteResult) or promoted.events_left:
        postponed += promote.operations_of(EnableEvent)
    if postponed:
        yield step_on(successor, StepKind.DETACH, postponed)

    # An old primary that is not started gets what its re-point would have done.
    if recovery.kind is RecoveryKind.SWITCHOVER and not run.options.start_replication:
        if swapped := swap_semi_sync(old_primary, successor):
            yield as_replica(run, step_on(old_primary, StepKind.SEMI_SYNC, swapped))
        unstarted = unstarted_step(old_primary, successor, by_position=recovery.promotion_position is not None)
        if unstarted is not None and old_primary.key not in recovery.lost_replicas:
            yield unstarted

    # The new primary waits for acknowledgements as the old one did, unless its commits would hang.
    waits, acknowledging = recovery.semi_sync_source, _acknowledging_count(run)
    if durability := enforced(run.situation()):
        settings = desired(run.situation(), successor, successor)
        if settings and settings.source and acknowledging and not durability.is_strict:
            yield step_on(successor, StepKind.SEMI_SYNC, (_attainable(run, settings),))
    elif protection := how_to_protect(waits, promote.apply(successor), acknowledging):
        yield step_on(successor, StepKind.SEMI_SYNC, protection)
    elif waits is not None:
        outcome = f"it waits for no replica: {why_unprotected(waits, successor, acknowledging)}"
        run.record(
            Step(0, StepKind.SEMI_SYNC, successor.key, state=StepState.SKIPPED, start_time=run.now, outcome=outcome)
        )

    for key in recovery.lost_replicas:
        yield from _lost_steps([run.server(key)], recovery.source_before(key), run.policy)


def _lost_steps(lost: Iterable[Instance], failed: InstanceKey, policy: Policy) -> Iterator[Step]:
    """Yield the detachments that keep lost replicas from a returning former primary."""
    for replica in sorted(lost, key=lambda replica: replica.key):
        if policy.detach_lost_replicas and replica.reading.last_check_valid and failed in replica.sources:
            yield detach_step(replica, failed)


def direct_followers(run: Run) -> list[InstanceKey]:
    """Return the servers that should replicate directly from the new primary, by endpoint."""
    return [key for key in _followers(run) if run.recovery.source_after(key) == run.successor.key]


def awaited_count(run: Run) -> int:
    """Return for how many replicas the commits of the new primary wait from its promotion on."""
    promote = run.recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    return next((wait.replica_count or 1 for wait in promote.operations_of(SetSemiSync) if wait.source), 0)


def will_acknowledge(run: Run, follower: InstanceKey) -> bool:
    """Return whether a server acknowledges the commits of the new primary once it is re-pointed."""
    step = _repoint_step(run, follower)
    is_enabled = step.apply(run.server(follower)).semi_sync.replica_enabled
    return bool(is_enabled) and Threads.IO in started_threads(step.operations)


def own_replicas(run: Run) -> list[Instance]:
    """Return the responding servers that were below the chosen replica before this recovery, and stay there."""
    recovery = run.recovery
    planned = {recovery.failed, *(candidate.instance for candidate in recovery.candidates)}
    replicas = run.situation().snapshot.direct_replicas(run.successor.key)
    return [replica for replica in replicas if replica.key not in planned and replica.reading.last_check_valid]


def _acknowledging_count(run: Run) -> int:
    repointed_count = sum(will_acknowledge(run, key) for key in direct_followers(run))
    return repointed_count + sum(map(acknowledges, own_replicas(run)))
