"""The switchover: replaces a healthy primary by a replica, without losing a transaction. Pure.

    preflight -> choose -> demote + catch up -> log in -> block -> catch up -> promote -> publish -> re-point -> verify

Everything before the promotion can be rolled back. While writes are blocked, the procedure waits for the journal only
once, before the promotion. The intent of the block announces a client drain in the directory, so that clients wait for
the new primary instead of failing.

The target is the replica to promote. The planner is in the second half of this module.
"""

from collections.abc import Sequence
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.cluster.situation import Situation, describe_unreachable
from services.recovery.core.model.operations import WaitForClients
from services.recovery.core.model.plan import Loss, LossState, Plan, PlanRefusal
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.positions import has_applied_relay_log
from services.recovery.core.model.servers.replicate_from import why_not_replicate_from
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.applier import ApplierResult
from services.recovery.core.model.steps.block import (
    AwaitWritesCommand,
    AwaitWritesResult,
    BlockCommand,
    BlockResult,
    block_step,
    long_writes_step,
)
from services.recovery.core.model.steps.catch_up import CatchUpCommand, await_catch_up_step
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.demote import demote_step
from services.recovery.core.model.steps.preflight import PreflightResult, preflight_steps
from services.recovery.core.model.steps.promote import PromoteResult
from services.recovery.core.procedures.candidates.choice import Choice, choose_candidate, explain_choice
from services.recovery.core.procedures.candidates.eligibility import check_loss, check_policy, why_no_source
from services.recovery.core.procedures.candidates.outcome import Outcome, ReplicaSet, predict_outcome
from services.recovery.core.procedures.failover import why_not_sole_primary
from services.recovery.core.procedures.logins import release_commits_after_visit, try_logins
from services.recovery.core.procedures.outage import record_outage, record_outage_of_rollback
from services.recovery.core.procedures.promotion import (
    accept_choice,
    attempt_or_roll_back,
    complete_promotion,
    enlist_own_replicas,
    promotion_step,
    require_acknowledgers,
    require_single_writer,
    stop_other_writers,
)
from services.recovery.core.procedures.refusals import RefusedPlan, refuse_plan, why_no_target
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.procedures.safety.loss_bounds import why_crash_may_lose
from services.recovery.core.procedures.upstream import release_upstreams_steps, why_upstream_stays
from services.shared.replication.readiness import FailedCheck, text_of
from services.shared.topology.drift import drift_text, why_loss_hidden
from services.shared.topology.gtid import NO_GTIDS, GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.unlogged import why_log_is_off, why_unlogged

NO_LOSS = Loss(
    LossState.PROVEN_NONE,
    "",
    "the primary is made read-only first, and is replaced only by a replica with all its transactions",
)
_LIMITED_BY_POLICY: Final = frozenset({FailedCheck.LAGS, FailedCheck.DELAYED, FailedCheck.DRIFT})
"""The failed readiness checks that a target may have, as far as the policy or the request allows."""
_HELD_AFTER_DRAIN: Final = timedelta(seconds=5)
"""How long clients keep waiting for the new primary after the drain. This covers an election, and the default of
`write_block`."""
_MAX_YOUNG_FOR: Final = timedelta(seconds=3)
"""How long a switchover may wait to learn which sessions are old. The hold of AWAIT_WRITES allows for this."""


def run_switchover(run: Run) -> Procedure[None]:
    """Promote a replica and make all other servers replicate from it, or roll back."""
    try:
        promote_result = yield from attempt_or_roll_back(run, _block_and_promote(run))
    except Abort:
        _record_write_block(run, None, run.now)
        record_outage_of_rollback(run)
        if run.recovery.last_step(StepKind.BLOCK) is None:
            yield from release_commits_after_visit(run)
        raise
    if doubt := why_crash_may_lose(run.recovery, run.old_primary):
        run.update(loss=Loss(LossState.UNKNOWN, "", doubt).with_doubt_of(run.recovery.loss))
    record_outage(run, commit_delay=(yield from complete_promotion(run, promote_result)))


def get_client_wait(recovery: Recovery, steps: Sequence[Step]) -> timedelta | None:
    """Return how long the journal entry with these steps asks clients to wait.

    Zero ends their wait, and None leaves it unchanged. The intent of the promotion renews the wait, because on a busy
    machine the block may have used most of it. A publication ends the wait by itself. A rollback ends it here, because
    hooks can keep the recovery open for a long time.
    """
    if recovery.kind is not RecoveryKind.SWITCHOVER:
        return None
    if recovery.state is not RecoveryState.RUNNING:
        return timedelta()
    intents = [step for step in steps if step.state is StepState.RUNNING]
    if any(step.kind is StepKind.PROMOTE for step in intents):
        return _HELD_AFTER_DRAIN if any(step.get_operations(WaitForClients) for step in recovery.steps) else None
    waits = (wait for step in intents for wait in step.get_operations(WaitForClients))
    return next((wait.timeout + _HELD_AFTER_DRAIN for wait in waits), None)


def _block_and_promote(run: Run) -> Procedure[StepResult]:
    """Run a switchover up to its promotion, and return the result of that step. The caller rolls back after `Abort`.

    A new leader runs this from the top too. If the record has a BLOCK step, applications may already be waiting, so the
    preparations are skipped.
    """
    # 1. Check that every later step can succeed, and choose the target. Applications notice nothing.
    if not run.is_done(StepKind.CHOOSE):
        yield from _preflight_and_choose(run)
    if run.recovery.last_step(StepKind.BLOCK) is None:
        yield from enlist_own_replicas(run)
        require_acknowledgers(run)
    primary, target = run.old_primary, run.successor
    catch_up, block_time = await_catch_up_step(target, primary.key), None
    # Co-primaries keep their channels. The channel from DEMOTE does not make two servers a pair.
    is_pair = target.key in primary.sources and run.recovery.last_step(StepKind.DEMOTE) is None

    # If a former leader has reached the promotion, continue there, unless the primary was reopened since.
    if target.key not in run.recovery.maybe_promoted or (primary.writable and not run.was_promoted(target)):
        last_old_id = None if run.recovery.last_step(StepKind.BLOCK) else (yield from _await_long_writes(run))
        yield from stop_other_writers(run)
        require_single_writer(run, primary.key)
        # An import continues while its server is read-only, and may use the channel that the primary needs next.
        for release in release_upstreams_steps(run.old_primary, run.cluster):
            if not (release_result := (yield from execute(release))).done:
                raise Abort(f"nothing was blocked: the upstreams of {primary.key} cannot move: {release_result.error}")

        # 2. Do the slow work while the primary is writable. Its channel is configured now, because the promotion
        # deletes the target's copy of the replication account.
        if not run.is_done(StepKind.DEMOTE) and run.recovery.last_step(StepKind.BLOCK) is None:
            if target.channel_from(primary.key) is None:  # A power cut may have restored an older channel.
                raise Abort(f"nothing was blocked: {target.key} no longer replicates from {primary.key}")
            demotion = () if is_pair else (demote_step(primary, target, run.cluster.servers),)
            keep_up = CatchUpCommand(catch_up, target=primary.executed_gtid_set, keeps_up=True)
            results = yield Together((keep_up, *demotion))
            for step, step_result in zip((catch_up, *demotion), results, strict=True):
                if not step_result.done:
                    raise Abort(
                        f"nothing was blocked: {step.kind.value} at {step.instance} failed: {step_result.error}"
                    )
        if run.recovery.last_step(StepKind.BLOCK) is None and not run.options.force:
            yield from try_logins(run)

        # 3. Drain the clients and block writes, if the target still keeps up. Keep the undo of the first attempt,
        #    because only that attempt saw the primary's original state.
        block = block_step(primary, run.policy.client_drain_timeout)
        earlier_block = run.recovery.last_step(StepKind.BLOCK)
        block = replace(block, undo=earlier_block.undo) if earlier_block else block
        block_result = yield from execute(BlockCommand(block, last_old_id=last_old_id), then=[catch_up])
        if block_result.state is StepState.SKIPPED:
            raise Abort(f"nothing was blocked: {block_result.outcome}")
        if not isinstance(block_result, BlockResult):
            raise Abort(f"{primary.key} could not be made read-only: {block_result.error}")
        block_time = None if block_result.since is None else run.now - block_result.since

        # 4. Wait until the target is exactly at the final position of the primary.
        catch_up_result = yield from execute(
            CatchUpCommand(catch_up, target=block_result.gtid_set, end_of_log=block_result.end_of_log)
        )
        if problem := catch_up_result.error or _why_positions_differ(run, block_result, catch_up_result):
            raise Abort(f"{target.key} did not catch up with {primary.key}: {problem}")
        assert isinstance(catch_up_result, ApplierResult)
        run.update(promotion_position=catch_up_result.promotion_position)

    # 5. Promote.
    promote_result = yield from execute(promotion_step(run, primary if is_pair else replace(primary, channels=())))
    if not promote_result.done:
        raise Abort(f"{target.key} could not be promoted: {promote_result.error}")
    writable_for = promote_result.since if isinstance(promote_result, PromoteResult) else None
    _record_write_block(run, block_time, run.now - (writable_for or timedelta()))
    return promote_result


def _preflight_and_choose(run: Run) -> Procedure[None]:
    primary = run.old_primary
    steps = preflight_steps(primary, run.snapshot.direct_replicas(primary.key))
    results_by_key = dict(zip([step.instance for step in steps], (yield Together(steps)), strict=True))
    plan = run.accept(plan_switchover(run.situation()))
    target_result = results_by_key.get(plan.successor)
    if not results_by_key[primary.key].done:
        raise Abort(results_by_key[primary.key].error)
    if not isinstance(target_result, PreflightResult):
        raise Abort(
            f"{plan.successor} cannot be promoted: {target_result.error if target_result else 'it was not checked'}"
        )
    if target_result.refused_logins and not run.options.force:
        raise Abort(
            f"{plan.successor} cannot be promoted: {target_result.refused_logins};"
            " --force promotes it without these accounts"
        )
    if run.options.start_replication and plan.successor not in primary.sources and not target_result.has_account:
        raise Abort(
            f"no replication account is known for {primary.key}: set mysql.replication_user and its"
            " password file, or leave it without replication: --no-start"
        )
    accept_choice(run, plan)


def _await_long_writes(run: Run) -> Procedure[int | None]:
    """Wait until no long write is running. Return the value for `BlockCommand.last_old_id`."""
    options, start_time = run.options, run.now
    young_for = min(run.policy.client_drain_timeout, _MAX_YOUNG_FOR)
    wait_result = yield from execute(
        AwaitWritesCommand(long_writes_step(run.old_primary, options), young_for=young_for)
    )
    if not wait_result.done:
        raise Abort(f"nothing was blocked: {wait_result.error}")
    if options.wait_for_writes and not options.catch_up_timeout and run.now - start_time > timedelta(seconds=1):
        run.apply_timeout = max(run.apply_timeout, options.wait_for_writes)  # The target must now apply such a write.
    return wait_result.last_old_id if isinstance(wait_result, AwaitWritesResult) else None


def _why_positions_differ(run: Run, block_result: BlockResult, catch_up_result: StepResult) -> str:
    """Return why the target is not exactly at the old primary's position, or "" if it is."""
    target, primary = run.successor, run.recovery.failed
    if isinstance(catch_up_result, ApplierResult) and target.uses_file_position(primary):
        # A position is returned only for a replica that stopped where its source stopped.
        return (
            ""
            if catch_up_result.promotion_position is not None
            else "its position in one of the two binary logs is not known"
        )
    if not isinstance(catch_up_result, ApplierResult) or catch_up_result.gtid_set is None:
        return "its position could not be read"
    primary_gtids = target.gtids_in(catch_up_result.source_gtid_set or block_result.gtid_set)
    target_gtids = target.gtids_in(catch_up_result.gtid_set)
    if lacking := primary_gtids - target_gtids:
        return f"it lacks {lacking}" if lacking.is_known else "its position could not be read"
    if parted := target_gtids.parted_domains(primary_gtids):
        return f"its history has diverged from that of {primary} in domain {min(parted)}"
    if surplus := target_gtids - primary_gtids:
        return (
            f"it has {surplus} beyond what {primary} had when it became read-only:"
            " a privileged account may still write there, or wrote here"
        )
    return ""


def _record_write_block(run: Run, start_time: datetime | None, end_time: datetime) -> None:
    """Record how long no server was writable. If the exact start is unknown, count from the first block's intent."""
    blocks = (
        step for step in run.recovery.steps if step.kind is StepKind.BLOCK and step.state is not StepState.SKIPPED
    )
    if start_time := start_time or next((step.start_time for step in blocks), None):
        run.update(write_block=end_time - start_time)


def plan_switchover(situation: Situation) -> Plan:
    """Plan a switchover to the named replica, to the only one, or to the best."""
    # A busy replica nearly always has unapplied transactions. Writes are blocked only once it keeps up.
    situation = situation.with_policy(replace(situation.policy, fail_promotion_if_applier_behind=False))
    choice = choose_candidate(replace(ReplicaSet.of(situation), indirect=(), is_switchover=True, in_backup=frozenset()))
    partner = next((replica for replica in situation.replicas if situation.primary.sources == (replica.key,)), None)
    refusal = why_not_sole_primary(situation, partner.key if partner else None) or _why_primary_is_unfit(situation)
    if partner is not None:
        refusal = refusal or _why_pair_cannot_switch(situation, partner)
        situation = replace(situation, target=partner.key)
    if refusal is not None:
        return refuse_plan(situation, explain_choice(choice, choice.best), *refusal)
    targets, refusal = _list_targets(situation, choice)
    for target in targets:
        if (problem := _why_target_is_unfit(situation, choice, target)) is None:
            target_outcome = _predict_outcome(situation, choice, target)
            if (problem := _why_siblings_cannot_follow(situation, target_outcome)) is None:
                return _build_plan(situation, choice, target_outcome)
        refusal = refusal or problem  # The reason for the best replica is the most useful one.
    assert refusal is not None
    return refuse_plan(situation, explain_choice(choice, choice.best), *refusal)


def _why_pair_cannot_switch(situation: Situation, partner: Instance) -> RefusedPlan | None:
    """Return why two co-primaries cannot exchange roles.

    Both keep their channels, so the partner must be the target.
    """
    primary = situation.primary
    if situation.target not in (None, partner.key):
        remedy = "switch over to that one, or end the pair"
        return PlanRefusal.PRIMARY_NOT_UNIQUE, f"{primary.key} has the co-primary {partner.key}: {remedy}"
    if partner.read_only is not True or partner.takes_writes:
        return (
            PlanRefusal.PRIMARY_NOT_UNIQUE,
            f"the co-primary {partner.key} may take writes too, and must be read-only",
        )
    if (
        primary.uses_file_position(partner.key)
        or partner.uses_file_position(primary.key)
        or not situation.options.start_replication
    ):
        return PlanRefusal.NOT_SUPPORTED, "co-primaries need GTID positioning for a switchover, and keep replicating"
    if not primary.replicating:
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} does not replicate from its co-primary"
    return None


def _why_primary_is_unfit(situation: Situation) -> RefusedPlan | None:
    primary = situation.primary
    if not primary.responds:
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{primary.key} does not respond; plan a failover instead"
    if not situation.cluster.is_serving(primary):
        return PlanRefusal.PRIMARY_READ_ONLY, f"{primary.key} is read-only, or its read_only is not known"
    if log_reason := why_log_is_off(primary):
        return PlanRefusal.PRIMARY_NOT_HEALTHY, f"{log_reason}; restart it as the primary, and rebuild its replicas"
    if primary.co_primary and not any(replica.key in primary.sources for replica in situation.replicas):
        remedy = "first remove its replication channel"
        return PlanRefusal.NOT_SUPPORTED, f"{primary.key} is in a ring of three or more servers: {remedy}"
    if upstream_reason := why_upstream_stays(primary, situation):
        return PlanRefusal.VETO, upstream_reason
    return None


def _list_targets(situation: Situation, choice: Choice) -> tuple[tuple[Instance, ...], RefusedPlan | None]:
    """Return the replicas to try as the target, best first, and the refusal if there are none."""
    replicas = situation.replicas
    if not replicas:
        return (), (PlanRefusal.NO_REPLICAS, f"{situation.failed} has no replicas")
    if situation.target is not None:
        named_replicas = tuple(replica for replica in replicas if replica.key == situation.target)
        reason = why_no_target(situation, situation.target)
        return named_replicas, None if named_replicas else (PlanRefusal.SUCCESSOR_NOT_DIRECT_REPLICA, reason)
    replicas = tuple(replica for replica in replicas if not situation.cluster.standby_of(replica.key)) or replicas
    if len(replicas) == 1:
        return replicas, None
    if not situation.options.choose_successor:
        reason = f"{situation.failed} has {len(replicas)} replicas: name one, or let primacy choose the best"
        return (), (PlanRefusal.SUCCESSOR_NOT_INDICATED, reason)
    best_key = choice.best and choice.best.candidate.key
    # A refusal by the policy is left to `_why_target_is_unfit`, which reports it.
    allowed_replicas = (
        replica
        for replica in choice.ordered
        if (replica.key not in choice.refusals or choice.refusals[replica.key][0].is_by_policy)
        and not why_no_source(replica)
    )
    targets = tuple(sorted(allowed_replicas, key=lambda replica: replica.key != best_key))
    reason = "no replica can be promoted without losing others"
    return targets, None if targets else (PlanRefusal.SUCCESSOR_NOT_DEDUCIBLE, reason)


def _why_target_is_unfit(situation: Situation, choice: Choice, target: Instance) -> RefusedPlan | None:
    cluster, is_by_position = situation.cluster, _are_all_by_position(choice, target)
    if standby := cluster.standby_of(target.key):
        return PlanRefusal.SUCCESSOR_BANNED, f"{target.key} belongs to a standby: name it, with --to {standby}"
    if target.key in cluster.drained:
        return PlanRefusal.SUCCESSOR_BANNED, f"{target.key} is drained"
    # Compare again, because discovery's comparison may be older.
    errant = None if is_by_position else _find_errant_gtids(situation, choice, target)
    fresh_target = replace(target, reading=replace(target.reading, outdated=False), errant_gtid_set=str(errant or ""))
    readiness = cluster.readiness_of(fresh_target, situation.primary, by_gtid=not is_by_position)
    # The only replica needs no binary log if it uses GTIDs, because no sibling must replicate from it.
    accepted_checks = _LIMITED_BY_POLICY | (
        set() if is_by_position or len(situation.replicas) > 1 else {FailedCheck.NO_LOG}
    )
    if failed_checks := [
        reason for reason in readiness.objections if reason.kind in set(FailedCheck) - accepted_checks
    ]:
        refusal = PlanRefusal.SUCCESSOR_BANNED if cluster.why_banned(target) else PlanRefusal.SUCCESSOR_NOT_PROMOTABLE
        reason = (
            f"it {describe_unreachable(target)}" if readiness.has(FailedCheck.UNREACHABLE) else text_of(failed_checks)
        )
        return refusal, f"{target.key} cannot be promoted: {reason}"
    if mismatch := _why_source_differs(situation, target):
        return PlanRefusal.SUCCESSOR_SOURCE_MISMATCH, mismatch
    if reason := _why_drift_would_spread(situation, target):
        return PlanRefusal.SUCCESSOR_NOT_PROMOTABLE, f"{target.key} cannot be promoted: {reason}"
    if readiness.mismatches and not situation.options.force:
        return (
            PlanRefusal.SUCCESSOR_NOT_PROMOTABLE,
            f"{target.key} is not ready, because {text_of(readiness.mismatches)}",
        )
    policy, loss = situation.policy, _assess_loss(situation, target)
    if veto := check_policy(target, situation.primary, situation.failed, policy) or check_loss(loss, policy):
        return PlanRefusal.VETO, f"{target.key} would be promoted, but {veto[1]}"
    return _why_lagging(situation, target, situation.policy.reasonable_maintenance_lag, "reasonable_maintenance_lag")


def _why_drift_would_spread(situation: Situation, target: Instance) -> str:
    """Return why the target's drift forbids the switchover, or "" if it does not.

    Intended drift, such as a replication filter, forbids it if another member has all rows. Any other drift forbids it
    unless the switchover is forced.
    """
    cluster = situation.cluster
    drifts = cluster.drift_of(target)
    others = (server for server in situation.servers if server.key != situation.failed)
    complete_keys = (server.key for server in others if cluster.may_lack_rows(server) is False)
    if any(not drift.handling.is_alarm for drift in drifts) and (complete_key := next(complete_keys, None)) is not None:
        return f"{drift_text(drifts)}, but {complete_key} has all rows"
    if situation.options.force or not cluster.handling_of(target).is_alarm:
        return ""
    may_force = not check_loss(_assess_loss(situation, target), situation.policy)
    return f"{drift_text(drifts)}; rebuild it first{', or add --force and rebuild the others' if may_force else ''}"


def _find_errant_gtids(situation: Situation, choice: Choice, target: Instance) -> GtidSet:
    """Return the errant transactions that keep a replica from ever being exactly at the position of the primary.

    The check after the block would find them too, but by then the logins have passed them on to other replicas.
    """
    holding = choice.replica_set.holdings.get(target.key)
    # The primary receives the transactions of its co-primary.
    if holding is None or target.key in situation.primary.sources:
        return NO_GTIDS
    return holding.errant.without(situation.primary.executed_gtids)


def _assess_loss(situation: Situation, target: Instance) -> Loss:
    return NO_LOSS.with_doubt(why_loss_hidden(situation.cluster.drift_of(target), target.key))


def _are_all_by_position(choice: Choice, target: Instance) -> bool:
    """Return whether a replica and all its siblings replicate from the primary by file and offset.

    Then all of them can continue from the replica's position once it has everything that the primary has.
    """
    replica_set = choice.replica_set
    return (
        not replica_set.by_gtid
        and target.has_flavor(replica_set.flavor)
        and target.uses_file_position(replica_set.failed.key)
    )


def _why_source_differs(situation: Situation, target: Instance) -> str:
    """Return why the target's source has the primary's endpoint but is a different server, or "" if it is the same."""
    channel, primary = target.channel_from(situation.failed), situation.primary
    if channel is None or channel.source_uuid in ("", primary.server_uuid) or not primary.server_uuid:
        return ""
    return f"{target.key} replicates from server {channel.source_uuid}, and {primary.key} is {primary.server_uuid}"


def _why_lagging(situation: Situation, target: Instance, limit: timedelta, limit_name: str) -> RefusedPlan | None:
    """Return why a replica's lag prevents the switchover.

    An unknown lag prevents it unless the relay log is applied.

    The replica must have a channel from the primary. For a delayed replica, only the lag beyond its delay counts.
    """
    channel = target.channel_from(situation.failed)
    assert channel is not None
    lag = target.lag_behind(situation.failed)
    if lag is None and not has_applied_relay_log(target, situation.failed):
        return (
            PlanRefusal.SUCCESSOR_LAGGING,
            f"the lag of {target.key} is not known, and it has not applied its relay log",
        )
    excess_lag = lag - channel.sql_delay if lag is not None else timedelta()
    if excess_lag > limit:
        reason = f"{target.key} lags {excess_lag.total_seconds():g} s, more than {limit_name}"
        return PlanRefusal.SUCCESSOR_LAGGING, f"{reason} ({limit.total_seconds():g} s)"
    return None


def _predict_outcome(situation: Situation, choice: Choice, target: Instance) -> Outcome:
    """Return the outcome of a switchover, in which siblings without GTID must also reach the final position."""
    target_outcome = predict_outcome(choice.replica_set, target)
    followers = (replica for replica in situation.replicas if replica.key in target_outcome.sources)
    late_reasons = {
        replica.key: reason
        for replica in followers
        if (reason := _why_final_position_unreachable(situation, choice, replica))
    }
    sources = {key: source for key, source in target_outcome.sources.items() if key not in late_reasons}
    sources |= {key: situation.failed for key in sources if _stays_below_old_primary(situation, choice, key, target)}
    return replace(target_outcome, sources=sources, lost={**target_outcome.lost, **late_reasons})


def _stays_below_old_primary(situation: Situation, choice: Choice, replica: InstanceKey, target: Instance) -> bool:
    """Return whether a replica keeps its source, because the old primary becomes the primary of their standby."""
    primary, policy = situation.primary, situation.policy
    subcluster = situation.cluster.subclusters.get(primary.key)
    if (
        situation.cluster.subclusters.get(replica) != subcluster
        or situation.cluster.subclusters.get(target.key) == subcluster
    ):
        return False
    old_primary_follows = situation.options.start_replication and not why_not_replicate_from(
        primary, target, policy, promoted=True
    )
    return old_primary_follows and choice.replica_set.by_gtid and not why_no_source(primary)


def _why_final_position_unreachable(situation: Situation, choice: Choice, replica: Instance) -> str:
    """Return why a sibling without GTID would not reach the old primary's final position, or "" if it would.

    The sibling keeps reading from the old primary after the target is writable, but has the same timeout as the target.
    """
    if choice.replica_set.by_gtid:
        return ""
    if not replica.replicating:
        return "it does not replicate, and without GTID it must have all changes first"
    if replica.configured_delay:
        return "it is a delayed replica, and without GTID it must have all changes first"
    # The shorter limit applies, and its name goes into the message.
    limit = min(
        (situation.policy.reasonable_maintenance_lag, "reasonable_maintenance_lag"),
        (situation.catch_up_timeout, "the catch-up timeout"),
    )
    lag_refusal = _why_lagging(situation, replica, *limit)
    return lag_refusal[1] if lag_refusal is not None else ""


def _why_siblings_cannot_follow(situation: Situation, target_outcome: Outcome) -> RefusedPlan | None:
    lost_keys = [
        sibling.key for sibling in situation.replicas if sibling.key in target_outcome.lost and sibling.downtime is None
    ]
    if not lost_keys:
        return None
    reasons = "; ".join(f"{key}: {target_outcome.lost[key]}" for key in lost_keys)
    reason = f"replicas could not replicate from {target_outcome.candidate.key} ({reasons})"
    return PlanRefusal.SIBLINGS_NOT_RELOCATED, f"{reason}; correct this, or put them in downtime"


def _build_plan(situation: Situation, choice: Choice, target_outcome: Outcome) -> Plan:
    target, failed = target_outcome.candidate, situation.failed
    follow_refusal = why_not_replicate_from(situation.primary, target, situation.policy, promoted=True)
    old_primary_follows = situation.options.start_replication and not follow_refusal
    # Neither a filter nor an unchecked restart forbids a switchover: the rows stay on the old primary.
    doubt = why_unlogged(situation.primary) or situation.cluster.why_unchecked(target)
    return situation.plan(
        target.key,
        (),
        _assess_loss(situation, target).with_doubt(doubt),
        candidates=explain_choice(choice, target_outcome, "the target of the switchover"),
        lost_replicas=tuple(sorted([*target_outcome.lost, *([failed] if follow_refusal else [])])),
        followers=tuple(sorted([*target_outcome.sources, *([failed] if old_primary_follows else [])])),
    )
