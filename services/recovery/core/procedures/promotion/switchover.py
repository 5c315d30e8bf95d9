"""The switchover: replaces a healthy primary by a replica, without losing a transaction. Pure.

    preflight -> choose -> demote + catch up -> log in -> block -> catch up -> promote -> publish -> re-point -> verify

Everything before the promotion can be rolled back. While writes are blocked, the procedure waits for the journal only
once, before the promotion. The intent of the block announces a client drain in the directory, so that clients wait for
the new primary instead of failing.

The target is the replica to promote. `switchover_plan.py` has the planner.
"""

from collections.abc import Sequence
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.operations import WaitForClients
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import Recovery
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
from services.recovery.core.procedures.changes.upstream import release_upstreams_steps
from services.recovery.core.procedures.promotion.completion import complete_promotion
from services.recovery.core.procedures.promotion.logins import release_commits_after_visit, try_logins
from services.recovery.core.procedures.promotion.outage import record_outage, record_outage_of_rollback
from services.recovery.core.procedures.promotion.preparation import (
    accept_choice,
    enlist_own_replicas,
    promotion_step,
    require_acknowledgers,
    require_single_writer,
    stop_other_writers,
)
from services.recovery.core.procedures.promotion.rollback import attempt_or_roll_back
from services.recovery.core.procedures.promotion.switchover_plan import plan_switchover
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.recovery.core.safety.loss_bounds import why_crash_may_lose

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
