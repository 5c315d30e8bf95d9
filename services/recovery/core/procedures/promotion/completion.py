"""Completes a promotion: publishes the new primary, re-points the other servers, and verifies the result. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model import sequences
from services.recovery.core.model.cluster.stops import STOPPED
from services.recovery.core.model.operations import (
    Degrade,
    EnableEvent,
    ReleaseCommits,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
)
from services.recovery.core.model.plan import LOST_BECAUSE, Loss, LossState
from services.recovery.core.model.servers.positions import (
    get_received,
)
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.apply import ApplyCommand, apply_step
from services.recovery.core.model.steps.catalogue import as_command
from services.recovery.core.model.steps.command import Command, GuardResult, StepResult
from services.recovery.core.model.steps.configure import (
    inherit_wait_operations,
    release_commits_step,
    why_cannot_enable_wait,
)
from services.recovery.core.model.steps.detach import detach_step
from services.recovery.core.model.steps.promote import PromoteResult
from services.recovery.core.model.steps.publish import PublishAfterRepointCommand, RouteResult
from services.recovery.core.model.steps.reconnect import MAX_STOP_ATTEMPTS
from services.recovery.core.model.steps.repoint import (
    ErrantResult,
    RepointCommand,
    UnfencedResult,
    leave_unstarted_step,
    swap_semi_sync,
)
from services.recovery.core.model.steps.verify import (
    DifferenceResult,
    Transfer,
    VerifyCommand,
    VerifyResult,
    verify_step,
)
from services.recovery.core.procedures.changes.upstream import upstream_steps
from services.recovery.core.procedures.durability.degradation import may_degrade
from services.recovery.core.procedures.durability.semi_sync import (
    choose_semi_sync,
    get_enforced_durability,
    plan_semi_sync_before_writes,
)
from services.recovery.core.procedures.promotion.followers import (
    add_replica_settings,
    count_acknowledgers,
    enlists,
    get_promotion_wait_count,
    has_acknowledgers,
    limit_wait_count,
    list_direct_followers,
    list_followers,
    needs_relay_log,
    repoint_follower_step,
    will_acknowledge,
)
from services.recovery.core.procedures.promotion.preparation import enlist_own_replicas
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.safety.loss_bounds import why_crash_may_lose
from services.shared.registry.policy import Policy
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_QUEUEING_TIME: Final = timedelta(seconds=2)
"""After an outage of this length, proxies and pools have a queue of clients for the new primary."""


def enable_wait_before_publication(run: Run) -> Procedure[None]:
    """Under strict durability, enable the wait if the promotion has not. A declared promotion sends no statements.

    If the server's mode forbids changes, its settings are left to the operator.

    Raises:
        Abort: The wait could not be enabled, so the server must not be published.
    """
    successor, promote = run.successor, run.recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    if promote.get_operations(SetSemiSync) or run.is_done(StepKind.SEMI_SYNC, successor.key):
        return
    # No replica is re-pointed to the successor, so the wait counts only its own replicas.
    if wait := plan_semi_sync_before_writes(replace(run.situation(), failed=successor.key), successor):
        result = yield from execute(make_step(successor, StepKind.SEMI_SYNC, wait))
        if not result.done and not isinstance(result, GuardResult):
            problem = f"durability is strict, and its wait for replicas could not be enabled: {result.error}"
            raise Abort(f"{successor.key} was not published: {problem}")


def complete_promotion(run: Run, promote_result: StepResult | None) -> Procedure[timedelta | None]:
    """Publish the new primary, and make the other servers its replicas.

    A replica that cannot be re-pointed is recorded as lost, and the recovery continues.

    Returns:
        How long commits were held up after the re-points, or None if they were not seen to complete.

    Raises:
        Abort: See `enable_wait_before_publication`.
    """
    successor, old_primary = run.successor.key, run.recovery.failed

    # Without GTID the old primary is last: its replicas must reach its final position, so its log must not grow.
    last_followers = (
        [old_primary] if run.recovery.promotion_position is not None and old_primary in list_followers(run) else []
    )
    first_followers = [key for key in list_followers(run) if key not in last_followers]

    # If the promotion has left a channel, the upstreams must wait. Its removal stops all channels, and it may have the
    # name of an upstream.
    upstreams = upstream_steps(run.successor, run.cluster, is_primary=True, starts=True)
    is_detached = (
        promote_result is not None and promote_result.reading is not None and not promote_result.reading.channels
    )
    parallel_steps: Sequence[Step | Command] = upstreams if is_detached else []

    if not run.is_done(StepKind.PUBLISH):
        yield from enable_wait_before_publication(run)
        publish = Step(0, StepKind.PUBLISH, successor)
        if _must_connect_replica_first(run, first_followers):
            parallel_steps = [PublishAfterRepointCommand(publish), *parallel_steps]
        elif run.announced and has_acknowledgers(run):  # See `list_awaited_repoints`.
            parallel_steps = [publish, *parallel_steps]
        else:
            repoints = [repoint_follower_step(run, key) for key in first_followers if not needs_relay_log(run, key)]
            yield from execute(publish, then=[*repoints, *(upstreams if is_detached else [])])

    yield from _degrade_if_alone(run)
    yield from _repoint_followers(
        run, first_followers, parallel_steps, promote_result.reading if promote_result is not None else None
    )
    yield from _repoint_followers(run, last_followers)
    # A re-point may have failed.
    if not has_acknowledgers(run, get_promotion_wait_count(run)) and (yield from enlist_own_replicas(run)):
        yield from _release_waiting_commits(run)
    yield from _degrade_if_alone(run)

    yield from _complete_steps(run, list(_plan_remaining_steps(run, promote_result)))
    yield from _start_partner_channel(run, promote_result)
    if promote_result is not None or run.cluster.may_import(run.successor):
        yield from _complete_steps(run, upstreams)

    is_unstarted = run.recovery.kind is RecoveryKind.SWITCHOVER and not run.options.start_replication
    unstarted_primary = run.old_primary if is_unstarted else None
    verify_result = yield from execute(
        VerifyCommand(
            verify_step(successor),
            followers=run.servers(list_followers(run)),
            former=unstarted_primary,
            transfer=_find_late_transfer(run),
        )
    )
    _record_late_writes(run, verify_result)
    if run.recovery.loss is not None:  # Every proof is about the process that was chosen.
        run.update(loss=run.recovery.loss.with_doubt(why_crash_may_lose(run.recovery, run.successor)))
    must_commit = run.recovery.kind is RecoveryKind.SWITCHOVER and not run.cluster.is_closed
    if verify_result.done and must_commit and plan_semi_sync_before_writes(run.situation(), run.successor):
        # A connected replica may still not acknowledge, and no timeout would end that wait.
        commit = make_step(run.successor, StepKind.CONFIGURE, [ReleaseCommits()], purpose="complete an empty commit")
        if not (commit_result := (yield from execute(commit))).done:
            error = f"applications cannot commit on {successor}: {commit_result.error}"
            verify_result = replace(verify_result, state=StepState.FAILED, error=error)
    has_routers = run.cluster.means.has_routers(run.recovery.cluster_id)
    if has_routers and isinstance(route_result := (yield from execute(Step(0, StepKind.ROUTE))), RouteResult):
        run.route_time = route_result.route_time
    run.end(*_determine_final_state(run, verify_result))
    # Commits were seen to complete if the verification succeeded, or found only a difference that does not block them.
    if not (verify_result.done or (isinstance(verify_result, DifferenceResult) and verify_result.can_commit)):
        return None
    return verify_result.transfer_time if isinstance(verify_result, VerifyResult) else timedelta()


def _must_connect_replica_first(run: Run, followers: Sequence[InstanceKey]) -> bool:
    """Return whether clients could fill the new primary before the replica connects for which their commits wait.

    The replica would then get error 1040, and the cluster would have to degrade. Clients come in such numbers if the
    old primary had many, or if they have queued up during an outage. Otherwise they need not wait for the re-point.
    """
    if not get_promotion_wait_count(run) or run.recovery.promotion_position is not None:
        return False
    direct = (key for key in list_direct_followers(run) if key in followers and not run.is_done(StepKind.REPOINT, key))
    if not any(will_acknowledge(run, key) and not needs_relay_log(run, key) for key in direct):
        return False
    failure_time, settings = run.recovery.failure_time, run.successor.settings
    have_queued = failure_time is not None and run.now - failure_time >= _QUEUEING_TIME
    limit = settings.max_connections if settings else None
    are_many = limit is not None and 2 * (run.old_primary.connection_count or 0) >= limit
    return have_queued or are_many


def _start_partner_channel(run: Run, promote_result: StepResult | None) -> Procedure[None]:
    """Start a co-primary's channel from its failed partner, unless the promotion is known to have done that.

    Example: the partner's host has vanished, so the frozen IO thread needs seconds to stop. MariaDB ignores a start
    meanwhile. On MySQL it waits, until the next step kills it. So this step first waits with a stop of its own, and is
    repeated if that takes long. A resumed recovery does the same, because it does not know what the promotion has left.
    """
    promote = run.recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    is_left = not isinstance(promote_result, PromoteResult) or promote_result.is_start_left
    if promote.source is None or not is_left or not run.recovery.kind.begins_with_freeze:
        return
    for start in promote.get_operations(StartReplica):
        operations = StopReplica(Threads.IO, start.channel), start
        step = make_step(run.successor, StepKind.RECONNECT, operations, source=promote.source)
        for _ in range(MAX_STOP_ATTEMPTS):
            if run.is_done(step.kind, step.instance) or not (yield from execute(step)).remaining:
                break


def _release_waiting_commits(run: Run) -> Procedure[None]:
    """Complete the commits that a replica had received before it began to acknowledge."""
    if not run.cluster.is_closed and has_acknowledgers(run, get_promotion_wait_count(run)):
        yield from execute(release_commits_step(run.successor))


def _degrade_if_alone(run: Run) -> Procedure[None]:
    """End the wait of a published primary if no replica will acknowledge its commits, and policy allows that."""
    is_degraded = any(step.state is StepState.DONE and step.get_operations(Degrade) for step in run.recovery.steps)
    if may_degrade(run.situation()) and get_promotion_wait_count(run) and not (is_degraded or has_acknowledgers(run)):
        yield from execute(make_step(run.successor, StepKind.SEMI_SYNC, [Degrade()]))


def _find_late_transfer(run: Run) -> Transfer | None:
    """Return the transfer that commits wait for, if semi-sync was enabled only after the promotion.

    If the promotion itself enabled semi-sync, the re-points have already waited for the transfer.
    """
    step = run.recovery.last_step(StepKind.SEMI_SYNC, run.successor.key)
    inherited_gtids = run.successor.executed_gtids.or_empty()
    if step is None or step.state is not StepState.DONE or not inherited_gtids or get_promotion_wait_count(run):
        return None
    replicas = frozenset(key for key in list_direct_followers(run) if will_acknowledge(run, key))
    waits = (wait for wait in step.get_operations(SetSemiSync) if wait.source)
    return next((Transfer(inherited_gtids, replicas, wait.replica_count or 1, wait.timeout) for wait in waits), None)


def _determine_final_state(run: Run, verify_result: StepResult) -> tuple[RecoveryState, str]:
    """Return the final state and its error. SUCCEEDED requires that the verification found every server as intended."""
    recovery = run.recovery
    if verify_result.reading is not None and not (verify_result.reading.writable or run.cluster.is_closed):
        return RecoveryState.FAILED, f"{recovery.successor} was promoted, but accepts no writes: {verify_result.error}"
    if problem := recovery.routing_error:
        return RecoveryState.SUCCEEDED_WITH_LOSSES, "; ".join(filter(None, (verify_result.error, problem)))
    if recovery.requested_successor not in (None, recovery.successor):
        return (
            RecoveryState.OTHER_PROMOTED,
            f"{recovery.requested_successor} was requested, but {recovery.successor} was promoted instead",
        )
    semi_sync_step = recovery.last_step(StepKind.SEMI_SYNC)
    is_protected = semi_sync_step is None or semi_sync_step.state in (StepState.DONE, StepState.SKIPPED)
    upstream_step = recovery.last_step(StepKind.UPSTREAM, recovery.successor)
    if upstream_step is not None and upstream_step.state is not StepState.DONE:
        problem = f"{recovery.successor} does not import: {upstream_step.error}"
        return RecoveryState.SUCCEEDED_WITH_LOSSES, "; ".join(filter(None, (verify_result.error, problem)))
    if verify_result.done and is_protected and not recovery.lost_replicas:
        return RecoveryState.SUCCEEDED, ""
    return RecoveryState.SUCCEEDED_WITH_LOSSES, verify_result.error


def _repoint_followers(
    run: Run,
    replicas: Sequence[InstanceKey],
    parallel_steps: Sequence[Step | Command] = (),
    promoted_primary: Instance | None = None,
) -> Procedure[None]:
    """Re-point replicas. A replica first applies its relay log if the new source has purged a part of it.

    Args:
        promoted_primary: The new primary as read at its promotion, or None if this leader has no such reading.
    """
    waiting_keys = [key for key in replicas if not run.is_done(StepKind.REPOINT, key) and needs_relay_log(run, key)]
    commands = (
        _build_repoint_command(run, key, promoted_primary or run.successor)
        for key in replicas
        if key not in waiting_keys
    )
    yield from _complete_steps(run, [*commands, *parallel_steps])
    for key in [key for key in waiting_keys if run.situation().get_threads_to_keep_stopped(run.server(key))]:
        _record_lost_replica(run, key, f"the new source has purged what is still in its relay log, and {STOPPED}")
        waiting_keys.remove(key)
    if not waiting_keys:
        return
    max_wait = run.policy.reasonable_maintenance_lag
    results = yield Together(
        [ApplyCommand(apply_step(replica), max_wait=max_wait) for replica in run.servers(waiting_keys)]
    )
    for key, apply_result in zip(waiting_keys, results, strict=True):
        if not apply_result.done:
            _record_lost_replica(
                run, key, f"the new source has purged what is still in its relay log: {apply_result.error}"
            )
    yield from _complete_steps(
        run, [repoint_follower_step(run, key) for key in waiting_keys if key not in run.recovery.lost_replicas]
    )


def _build_repoint_command(run: Run, key: InstanceKey, promoted_primary: Instance) -> RepointCommand:
    """Return the re-point of a replica. If commits wait for that replica, the command also waits for its backlog."""
    step, replica = repoint_follower_step(run, key), run.server(key)
    if step.source is not None or not (get_promotion_wait_count(run) and enlists(step, replica)):
        return RepointCommand(step)
    # On MariaDB, a re-point always deletes the relay log.
    kept_gtids = (
        replica.executed_gtids
        if replica.traits.discards_relay_log
        else get_received(replica, run.recovery.get_old_source(key))
    )
    return RepointCommand(step, backlog=promoted_primary.executed_gtids.without(kept_gtids).or_empty())


def _complete_steps(run: Run, steps: Sequence[Step | Command]) -> Procedure[None]:
    """Run the steps that are not done yet, and repeat those that were postponed because replication had not stopped.

    A replica whose re-point fails is recorded as lost. Other failures are only recorded in their steps.
    """
    commands = [command for command in map(as_command, steps) if not run.is_done(command.kind, command.step.instance)]
    for attempts_left in reversed(range(MAX_STOP_ATTEMPTS)):
        # `commands` is emptied, and collects the steps for the next attempt. An empty batch returns at once.
        results, commands = list(zip(commands, (yield Together(commands)), strict=True)), []
        for command, result in results:
            step = command.step
            _record_late_writes(run, result)
            if result.state is StepState.SKIPPED and attempts_left and step.kind in (StepKind.REPOINT, StepKind.DETACH):
                commands.append(command)
            elif step.kind is StepKind.REPOINT and step.instance is not None and not result.done:
                _record_lost_replica(run, step.instance, result.error or result.outcome)


def _record_lost_replica(run: Run, replica: InstanceKey, error: str) -> None:
    candidates = (
        replace(candidate, reason=f"{candidate.reason}{LOST_BECAUSE}it could not be re-pointed: {error}")
        if candidate.instance == replica
        else candidate
        for candidate in run.recovery.candidates
    )
    run.update(lost_replicas=tuple(sorted({*run.recovery.lost_replicas, replica})), candidates=tuple(candidates))


def _record_late_writes(run: Run, result: StepResult) -> None:
    """Correct the stated loss if a step has found writes on the old primary after the catch-up."""
    if isinstance(result, ErrantResult | DifferenceResult) and result.errant:
        proof = f"{run.recovery.failed} wrote these after the new primary had caught up with it"
        run.update(loss=Loss(LossState.BOUNDED, result.errant, proof).with_doubt_of(run.recovery.loss))
    elif isinstance(result, UnfencedResult):
        reason = f"a privileged client still writes to {run.recovery.failed}, whose fence could not be confirmed"
        run.update(loss=Loss(LossState.UNKNOWN, "", reason).with_doubt_of(run.recovery.loss))


def _plan_remaining_steps(run: Run, promote_result: StepResult | None) -> Iterator[Step]:
    """Yield the steps that no application waits for. They run in parallel."""
    recovery, successor, old_primary = run.recovery, run.successor, run.old_primary

    # The promotion leaves out what would take long.
    promote = recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    new_primary = (promote_result.reading if promote_result else None) or successor
    is_promoted = new_primary.read_only is False or run.cluster.is_closed
    postponed_operations = [*sequences.remove_channels(new_primary)] if is_promoted and promote.source is None else []
    if not isinstance(promote_result, PromoteResult) or promote_result.events_left:
        postponed_operations += promote.get_operations(EnableEvent)
    if postponed_operations:
        yield make_step(successor, StepKind.DETACH, postponed_operations)

    # If the old primary's replication is not started, it still needs the settings of its re-point.
    if recovery.kind is RecoveryKind.SWITCHOVER and not run.options.start_replication:
        if swap_operations := swap_semi_sync(old_primary, successor):
            yield add_replica_settings(run, make_step(old_primary, StepKind.SEMI_SYNC, swap_operations))
        unstarted = leave_unstarted_step(old_primary, successor, by_position=recovery.promotion_position is not None)
        if unstarted is not None and old_primary.key not in recovery.lost_replicas:
            yield unstarted

    # The new primary waits for acknowledgements as the old one did, unless its commits would hang.
    old_wait = recovery.semi_sync_source
    if durability := get_enforced_durability(run.situation()):
        settings = choose_semi_sync(run.situation(), successor, successor)
        if settings and settings.source and not durability.is_strict and has_acknowledgers(run):
            yield make_step(successor, StepKind.SEMI_SYNC, (limit_wait_count(run, settings),))
    elif protection := inherit_wait_operations(old_wait, promote.apply(successor), count := count_acknowledgers(run)):
        yield make_step(successor, StepKind.SEMI_SYNC, protection)
    elif old_wait is not None:
        outcome = f"it waits for no replica: {why_cannot_enable_wait(old_wait, successor, count)}"
        run.record(
            Step(0, StepKind.SEMI_SYNC, successor.key, state=StepState.SKIPPED, start_time=run.now, outcome=outcome)
        )

    for key in recovery.lost_replicas:
        yield from _detach_lost_steps([run.server(key)], recovery.get_old_source(key), run.policy)


def _detach_lost_steps(lost_replicas: Iterable[Instance], failed: InstanceKey, policy: Policy) -> Iterator[Step]:
    """Yield the steps that detach lost replicas, so that they cannot reconnect to a returning former primary."""
    for replica in sorted(lost_replicas, key=lambda replica: replica.key):
        if policy.detach_lost_replicas and replica.responds and failed in replica.sources:
            yield detach_step(replica, failed)
