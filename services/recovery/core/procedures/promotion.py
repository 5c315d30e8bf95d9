"""The parts that failovers and switchovers share: preparing a promotion, rolling back, and completing it. Pure.

Terms:

- The successor is the replica that is chosen for promotion.
- A follower is a server that is to replicate after the promotion: a sibling of the successor, and in a switchover also
  the old primary.
- An own replica already replicated from the successor before the recovery, and needs no re-point.
- A lost replica cannot follow the successor. The recovery continues without it.
- The wait is the semi-sync setting that makes commits wait for acknowledgements.
"""

from collections.abc import Iterable, Iterator, Sequence
from copy import replace
from datetime import timedelta
from itertools import chain, islice
from typing import Final

from services.recovery.core.model import sequences
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.cluster.stops import STOPPED
from services.recovery.core.model.operations import (
    Degrade,
    EnableEvent,
    Operations,
    RefuseAllWrites,
    ReleaseCommits,
    ResetReplica,
    SetReadOnly,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
    build_undo,
    find_started_threads,
)
from services.recovery.core.model.plan import LOST_BECAUSE, Loss, LossState, Plan, PlanRefusal
from services.recovery.core.model.servers.commit_times import why_cannot_match
from services.recovery.core.model.servers.positions import (
    get_received,
    get_received_position,
)
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.apply import ApplyCommand, apply_step
from services.recovery.core.model.steps.catalogue import as_command
from services.recovery.core.model.steps.command import Command, GuardResult, StepResult
from services.recovery.core.model.steps.configure import (
    enlistment_step,
    get_semi_sync_wait,
    inherit_wait_operations,
    is_enlistment,
    release_commits_step,
    why_cannot_enable_wait,
)
from services.recovery.core.model.steps.detach import detach_step
from services.recovery.core.model.steps.fence import final_fence_step, is_held_up_by_own_commits
from services.recovery.core.model.steps.promote import PromoteResult, move_events_operations, promote_step
from services.recovery.core.model.steps.publish import PublishAfterRepointCommand, RouteResult
from services.recovery.core.model.steps.reconnect import MAX_STOP_ATTEMPTS
from services.recovery.core.model.steps.repoint import (
    ErrantResult,
    RepointCommand,
    UnfencedResult,
    follow_new_primary_step,
    leave_unstarted_step,
    repoint_step,
    swap_semi_sync,
)
from services.recovery.core.model.steps.restore import restore_steps
from services.recovery.core.model.steps.verify import (
    DifferenceResult,
    Transfer,
    VerifyCommand,
    VerifyResult,
    verify_step,
)
from services.recovery.core.procedures.candidates.outcome import find_only_in_relay_log
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.procedures.safety.closed_writes import without_enabling_writes
from services.recovery.core.procedures.safety.degradation import may_degrade
from services.recovery.core.procedures.safety.durability import (
    choose_semi_sync,
    get_enforced_durability,
    plan_semi_sync_before_writes,
    should_acknowledge,
)
from services.recovery.core.procedures.safety.loss_bounds import why_crash_may_lose
from services.recovery.core.procedures.safety.single_writer import find_possible_writers, why_second_writer
from services.recovery.core.procedures.upstream import upstream_steps
from services.shared.mysql.change_source import LATER
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED
from services.shared.topology.value import altered

_QUEUEING_TIME: Final = timedelta(seconds=2)
"""After an outage of this length, proxies and pools have a queue of clients for the new primary."""


def stop_other_writers(run: Run, besides: InstanceKey | None = None) -> Procedure[None]:
    """Fence the members whose role forbids writes, and set `read_only` on replicas that were left writable.

    Any other server that acts as a primary is left to the guard, because an operator may have promoted it. A replica
    gets a full fence if `read_only` was blocked by commits that wait for an acknowledgement which will never come.
    """
    situation, steps, replica_keys = run.situation(), [], []
    for writer in find_possible_writers(situation, besides):
        server = run.server(writer.instance)
        if writer.waiver is not None or server.key == situation.failed or not server.takes_writes:
            continue
        if situation.cluster.role_of(server.key) in REPLACED and server.key != situation.target:
            steps.append(final_fence_step(server))
        elif not situation.acts_as_primary(server):
            steps.append(make_step(server, StepKind.MAKE_READ_ONLY, [_choose_read_only_operation(server)]))
            replica_keys.append(server.key)
    yield Together(steps)
    if held_up_replicas := [server for server in map(run.server, replica_keys) if is_held_up_by_own_commits(server)]:
        yield Together([final_fence_step(server, commits_wait=True) for server in held_up_replicas])


def _choose_read_only_operation(replica: Instance) -> SetReadOnly:
    """Return the mildest operation that stops writes on a replica. MariaDB's `read_only` exempts administrators."""
    is_bypassed = replica.read_only and replica.traits.lacks_super_read_only
    return RefuseAllWrites(replicates=True) if is_bypassed else SetReadOnly(True)


def require_single_writer(run: Run, writer: InstanceKey | None) -> None:
    """Abort early if the current readings show that the single-writer guard would refuse later."""
    situation = run.situation()
    if refusal := why_second_writer(find_possible_writers(situation, writer), automatic=situation.automatic):
        raise Abort(refusal, PlanRefusal.PRIMARY_NOT_UNIQUE)


def accept_choice(run: Run, plan: Plan) -> None:
    """Record which replica is promoted and why, or abort if the plan is a refusal."""
    run.update(
        successor=plan.successor,
        successor_server_uuid=run.server(plan.successor).server_uuid if plan.successor else "",
        interim=plan.interim,
        loss=plan.loss,
        lost_replicas=plan.lost_replicas,
    )
    reasons = {candidate.instance: candidate.reason for candidate in run.accept(plan).candidates}
    # After the promotion, this drift could no longer be detected.
    run.add_drift(run.successor, run.situation().cluster.drift_of(run.successor))
    run.record_choice(plan.successor, reasons[run.successor.key])


def _may_stay_a_pair(run: Run, old_primary: Instance) -> bool:
    """Return whether the successor may keep its channel as a co-primary, if the old primary replicates from it.

    The old primary's channel may be a leftover, from an unfinished switchover or from a restored backup. If that is
    possible, the two stay a pair only if an operator has declared them co-primaries. They never stay a pair if the old
    primary may have other rows under the same GTIDs, or may still have commits that wait under strict durability:

    1. db1 is cut off while its update of a row waits for an acknowledgement.
    2. db2 is promoted, and acknowledges a later update of that row.
    3. db1 returns. Over the kept channel, its update would overwrite the acknowledged one.
    """
    is_blocked = run.recovery.kind is RecoveryKind.SWITCHOVER or run.situation().fenced_gtids is not None
    if run.policy.is_strict and run.cluster.remembered.strict and not is_blocked:
        return False
    may_be_stray = run.successor.key == run.situation().claimed or run.recovery.kind is RecoveryKind.DEAD_PRIMARY
    is_declared = run.successor.server_uuid == run.cluster.partner
    return (is_declared or not may_be_stray) and run.cluster.is_comparable(old_primary)


def promotion_step(run: Run, old_primary: Instance) -> Step:
    """Return the promotion.

    Under strict durability, the step enables the wait for acknowledgements before any write. Otherwise, if the policy
    allows no loss, it gives the successor the wait of the old primary at that point.
    """
    successor = run.successor
    # `promote_step` treats the two as co-primaries only if the old primary has a channel from the successor.
    predecessor = old_primary if _may_stay_a_pair(run, old_primary) else replace(old_primary, channels=())
    promote = without_enabling_writes(promote_step(successor, predecessor, run.recovery.interim), run.cluster)
    promote = _add_event_operations(promote, successor, old_primary, run.situation())
    protection: Operations = tuple(
        _limit_wait_count(run, wait) for wait in plan_semi_sync_before_writes(run.situation(), successor)
    )
    if not protection and run.policy.loss_rule is not LossRule.LOSSLESS:
        return promote
    protection = protection or inherit_wait_operations(
        run.recovery.semi_sync_source, successor, _count_acknowledgers(run)
    )
    undo = build_undo(protection, successor)
    return make_step(
        successor,
        StepKind.PROMOTE,
        (*protection, *promote.operations),
        undo=(*promote.undo, *undo),
        source=promote.source,
    )


def _add_event_operations(promote: Step, successor: Instance, old_primary: Instance, situation: Situation) -> Step:
    """Return the promotion, with statements that enable the old primary's scheduled events if policy says so."""
    moves_events = situation.policy.move_events and not situation.cluster.is_closed  # Enabling one is a write.
    event_operations = move_events_operations(successor, old_primary, situation.servers) if moves_events else ()
    return replace(promote, operations=(*promote.operations, *event_operations)) if event_operations else promote


def _limit_wait_count(run: Run, wait: SetSemiSync) -> SetSemiSync:
    """Return the wait with its replica count lowered to the replicas that will acknowledge, but at least 1."""
    return altered(wait, replica_count=max(1, _count_acknowledgers(run, wait.replica_count or 1)))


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


def add_replica_settings(run: Run, step: Step) -> Step:
    """Return a re-point or attach step that first gives its server the semi-sync settings of a replica."""
    assert step.instance is not None
    situation, primary = run.situation(), run.successor
    if step.kind is not StepKind.ATTACH and get_enforced_durability(situation) is None:
        return step
    settings = choose_semi_sync(
        situation, primary, run.server(step.instance), direct=step.source in (None, primary.key)
    )
    other_operations = (operation for operation in step.operations if not isinstance(operation, SetSemiSync))
    return replace(step, operations=(settings, *other_operations)) if settings else step


def enlist_own_replicas(run: Run) -> Procedure[bool]:
    """Let the successor's own replicas acknowledge if strict durability needs them. Return whether any was enlisted.

    For example, in db1 -> db2 -> db3 only db2 acknowledges. After its promotion, no commit completes until db3 does.
    The setting needs a restart of the IO thread. Replicas that commits can do without are left to the reconciliation.
    """
    situation, successor = run.situation(), run.successor
    # A former leader may have been lost between the stop and the start of an IO thread.
    recorded_steps = {step.instance: step for step in run.recovery.steps if is_enlistment(step)}
    steps = {
        key: replace(step, error="", outcome="")
        for key, step in recorded_steps.items()
        if step.state is StepState.UNKNOWN
    }
    needed_count = sum(
        wait.replica_count or 1 for wait in plan_semi_sync_before_writes(situation, successor) if wait.source
    )
    for replica in list_own_replicas(run) if not _has_acknowledgers(run, needed_count) else ():
        can_acknowledge = replica.replicating and replica.semi_sync.replica_enabled is False
        if (
            can_acknowledge
            and replica.key not in run.cluster.hands_off
            and should_acknowledge(situation, successor, replica)
        ):
            steps.setdefault(replica.key, enlistment_step(replica, successor.key))
    if not steps:
        return False
    results = yield Together(list(steps.values()), can_do_without=lambda: True)
    failed_steps = (
        step for step, result in zip(steps.values(), results, strict=True) if result.state is StepState.FAILED
    )
    if restarts := restore_steps(list(failed_steps)):
        yield Together(restarts, can_do_without=lambda: True)
    return any(result.done for result in results)


def require_acknowledgers(run: Run) -> None:
    """Abort if no commit could complete on the chosen replica under strict durability."""
    if plan_semi_sync_before_writes(run.situation(), run.successor) and not (
        run.policy.may_degrade or _has_acknowledgers(run)
    ):
        problem = f"no replica would acknowledge the commits of {run.successor.key}, and durability is strict"
        raise Abort(problem, PlanRefusal.VETO)


def attempt_or_roll_back(run: Run, attempt: Procedure[StepResult]) -> Procedure[StepResult | None]:
    """Run the steps up to a promotion, and return its result. Return None if a former leader has completed it.

    Raises:
        Abort: The attempt failed or was cancelled, and has been rolled back as far as that is safe.
    """
    if run.is_done(StepKind.PROMOTE):
        return None
    run.update(semi_sync_source=run.recovery.semi_sync_source or get_semi_sync_wait(run.old_primary))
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
    """Undo the recorded steps, whichever leader ran them. Return the outcome as a suffix for the error message.

    A server that may have been promoted is left alone, unless it is seen to be read-only. The order is:

    1. Undo failed promotions, so that their servers are read-only.
    2. Stop other writers, if the old primary is to become writable.
    3. Undo all other steps.
    4. Restore the upstreams of the old primary.
    """
    recovery = run.recovery
    candidates = map(run.server, sorted(recovery.maybe_promoted))
    keys_in_doubt = [server.key for server in candidates if not server.is_read_only]
    restores = (
        _add_wait_to_restore(run, without_enabling_writes(step, run.cluster)) for step in restore_steps(recovery.steps)
    )
    steps = [step for step in restores if step.instance not in keys_in_doubt and _is_as_recovery_left_it(run, step)]
    # A promotion that failed half-way may have left its server writable, which would keep the old primary read-only.
    failed_promotion_keys = {
        step.instance for step in recovery.steps if (step.kind, step.state) == (StepKind.PROMOTE, StepState.FAILED)
    }
    first_steps = [step for step in steps if step.instance in failed_promotion_keys]
    other_steps = [step for step in steps if step.instance not in failed_promotion_keys]
    results = [*(yield Together(first_steps))]
    if not keys_in_doubt and any(step.enables_writes for step in other_steps):
        yield from stop_other_writers(run)
    # A failover may be waiting, so mere clean-up on a failed server is not awaited. A statement that enables writes is
    # always awaited, because it may still arrive.
    is_cleanup = all(step.instance == recovery.failed and not step.enables_writes for step in other_steps)
    results += yield Together(other_steps, can_do_without=lambda: is_cleanup)
    was_stopped = run.recovery.last_step(StepKind.UPSTREAM) or run.is_done(StepKind.FENCE, recovery.failed)
    # If the channel from DEMOTE is still there, a restart would start it beside the upstreams. So they are not restored
    # now: `decide` removes that channel first, and then restores them.
    is_demoted = any(
        step.instance == recovery.failed and step.get_operations(ResetReplica) and not result.done
        for step, result in zip((*first_steps, *other_steps), results, strict=True)
    )
    if was_stopped and not (keys_in_doubt or is_demoted) and run.old_primary.responds:
        upstream_restores = upstream_steps(replace(run.old_primary, upstreams=()), run.cluster, is_primary=True)
        other_steps += upstream_restores
        results += yield Together(upstream_restores)
    problems = [
        f"; {step.instance} could not be rolled back: {result.error or result.outcome}"
        for step, result in zip((*first_steps, *other_steps), results, strict=True)
        if not result.done
    ]
    if keys_in_doubt:
        return (
            f"{''.join(problems)}; {keys_in_doubt[0]} may have been promoted: check which server is writable;"
            f" if none is, a further failover chooses a candidate again"
        )
    if problems:
        return f"{''.join(problems)}; their steps list the statements that remain"
    return "; all changes were rolled back" if steps else ""


def _add_wait_to_restore(run: Run, restore: Step) -> Step:
    """Return a restore step that enables the wait before it reopens the old primary. A restart may have disabled it."""
    reopens_primary = restore.instance == run.recovery.failed and restore.enables_writes
    if not reopens_primary or any(wait.source for wait in restore.get_operations(SetSemiSync)):
        return restore
    return replace(
        restore, operations=(*plan_semi_sync_before_writes(run.situation(), run.old_primary), *restore.operations)
    )


def _is_as_recovery_left_it(run: Run, restore: Step) -> bool:
    """Return whether a server is still as this recovery left it. An operator may have promoted or moved it since."""
    assert restore.instance is not None
    server, recovery = run.server(restore.instance), run.recovery
    if server.key == recovery.failed:
        return True
    sources = {recovery.failed, *(step.source for step in recovery.steps if step.instance == server.key)}
    return not sources.isdisjoint(server.sources) and not (
        server.takes_writes and run.situation().acts_as_primary(server)
    )


def list_awaited_repoints(run: Run, promote: Step) -> list[Step]:
    """Return the re-points to announce with a promotion, because no commit will complete before one of them.

    They start as soon as the successor is writable, beside its publication. Without GTIDs, a re-point depends on the
    position of the promotion, which is not known yet.
    """
    enables_wait = any(wait.source for wait in promote.get_operations(SetSemiSync))
    followers = list_direct_followers(run) if enables_wait else []
    if any(server.uses_file_position(run.recovery.failed) for server in (run.successor, *run.servers(followers))):
        return []
    steps = {key: _repoint_follower_step(run, key) for key in followers}
    return [step for key, step in steps.items() if _enlists(step, run.server(key)) and not _needs_relay_log(run, key)]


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
        [old_primary] if run.recovery.promotion_position is not None and old_primary in _list_followers(run) else []
    )
    first_followers = [key for key in _list_followers(run) if key not in last_followers]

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
        elif run.announced and _has_acknowledgers(run):  # See `list_awaited_repoints`.
            parallel_steps = [publish, *parallel_steps]
        else:
            repoints = [_repoint_follower_step(run, key) for key in first_followers if not _needs_relay_log(run, key)]
            yield from execute(publish, then=[*repoints, *(upstreams if is_detached else [])])

    yield from _degrade_if_alone(run)
    yield from _repoint_followers(
        run, first_followers, parallel_steps, promote_result.reading if promote_result is not None else None
    )
    yield from _repoint_followers(run, last_followers)
    # A re-point may have failed.
    if not _has_acknowledgers(run, get_promotion_wait_count(run)) and (yield from enlist_own_replicas(run)):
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
            followers=run.servers(_list_followers(run)),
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
    if not any(will_acknowledge(run, key) and not _needs_relay_log(run, key) for key in direct):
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
    if not run.cluster.is_closed and _has_acknowledgers(run, get_promotion_wait_count(run)):
        yield from execute(release_commits_step(run.successor))


def _degrade_if_alone(run: Run) -> Procedure[None]:
    """End the wait of a published primary if no replica will acknowledge its commits, and policy allows that."""
    is_degraded = any(step.state is StepState.DONE and step.get_operations(Degrade) for step in run.recovery.steps)
    if may_degrade(run.situation()) and get_promotion_wait_count(run) and not (is_degraded or _has_acknowledgers(run)):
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


def _list_followers(run: Run) -> list[InstanceKey]:
    """Return the followers, sorted by endpoint."""
    recovery = run.recovery
    members = {candidate.instance for candidate in recovery.candidates}
    if recovery.kind is RecoveryKind.SWITCHOVER and run.options.start_replication:
        members.add(recovery.failed)
    return sorted(members - {*recovery.lost_replicas, recovery.successor})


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
    waiting_keys = [key for key in replicas if not run.is_done(StepKind.REPOINT, key) and _needs_relay_log(run, key)]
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
        run, [_repoint_follower_step(run, key) for key in waiting_keys if key not in run.recovery.lost_replicas]
    )


def _needs_relay_log(run: Run, key: InstanceKey) -> bool:
    """Return whether a follower's relay log has transactions that its new source cannot send again."""
    recovery = run.recovery
    source = run.server(recovery.get_new_source(key) or run.successor.key)
    return bool(find_only_in_relay_log(run.server(key), recovery.get_old_source(key), source))


def _repoint_follower_step(run: Run, key: InstanceKey) -> Step:
    """Return the step that gives a follower its new source. The old primary only starts its prepared channel."""
    recovery, successor, server = run.recovery, run.successor, run.server(key)
    if key == recovery.failed:
        return add_replica_settings(
            run, follow_new_primary_step(server, successor, by_position=recovery.promotion_position is not None)
        )
    source = recovery.get_new_source(key) or successor.key
    kept_stopped = run.situation().get_threads_to_keep_stopped(server)
    needs_match = _needs_commit_time_match(run, server)
    return add_replica_settings(
        run,
        repoint_step(
            server, recovery.get_old_source(key), source, successor.key, kept_stopped, needs_match=needs_match
        ),
    )


def _needs_commit_time_match(run: Run, replica: Instance) -> bool:
    """Return whether a replica without GTID cannot reach the position of the promotion, and commit times can help."""
    position, failed = run.recovery.promotion_position, run.recovery.failed
    if position is None or run.recovery.kind is RecoveryKind.SWITCHOVER or not replica.uses_file_position(failed):
        return False
    # `LATER` stands for a position that was not read, as in a dry run.
    promotion_position = get_received_position(run.successor, failed) if position.failed == LATER else position.failed
    replica_position = get_received_position(replica, failed)
    is_behind = (
        promotion_position is not None and replica_position is not None and promotion_position.follows(replica_position)
    )
    return is_behind and not why_cannot_match(replica, run.successor)


def _build_repoint_command(run: Run, key: InstanceKey, promoted_primary: Instance) -> RepointCommand:
    """Return the re-point of a replica. If commits wait for that replica, the command also waits for its backlog."""
    step, replica = _repoint_follower_step(run, key), run.server(key)
    if step.source is not None or not (get_promotion_wait_count(run) and _enlists(step, replica)):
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
        if settings and settings.source and not durability.is_strict and _has_acknowledgers(run):
            yield make_step(successor, StepKind.SEMI_SYNC, (_limit_wait_count(run, settings),))
    elif protection := inherit_wait_operations(old_wait, promote.apply(successor), count := _count_acknowledgers(run)):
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


def list_direct_followers(run: Run) -> list[InstanceKey]:
    """Return the followers that replicate directly from the new primary, sorted by endpoint."""
    return [key for key in _list_followers(run) if run.recovery.get_new_source(key) == run.successor.key]


def get_promotion_wait_count(run: Run) -> int:
    """Return the wait count that the promotion has set, or 0 if it has not enabled the wait."""
    promote = run.recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    return next((wait.replica_count or 1 for wait in promote.get_operations(SetSemiSync) if wait.source), 0)


def will_acknowledge(run: Run, follower: InstanceKey) -> bool:
    """Return whether a server acknowledges the commits of the new primary once it is re-pointed."""
    return _enlists(_repoint_follower_step(run, follower), run.server(follower))


def _enlists(repoint: Step, follower: Instance) -> bool:
    is_enabled = repoint.apply(follower).semi_sync.replica_enabled
    return bool(is_enabled) and Threads.IO in find_started_threads(repoint.operations)


def list_own_replicas(run: Run) -> list[Instance]:
    """Return the successor's own replicas that respond."""
    recovery = run.recovery
    planned_keys = {recovery.failed, *(candidate.instance for candidate in recovery.candidates)}
    replicas = run.situation().snapshot.direct_replicas(run.successor.key)
    return [replica for replica in replicas if replica.key not in planned_keys and replica.responds]


def _count_acknowledgers(run: Run, at_most: int | None = None) -> int:
    """Return how many replicas will acknowledge the commits of the new primary. Each answer builds a re-point."""
    direct = (key for key in _list_followers(run) if run.recovery.get_new_source(key) == run.successor.key)
    answers = chain(
        (will_acknowledge(run, key) for key in direct), (replica.is_acknowledging for replica in list_own_replicas(run))
    )
    return sum(islice(filter(None, answers), at_most))


def _has_acknowledgers(run: Run, count: int = 1) -> bool:
    return _count_acknowledgers(run, count) == count
