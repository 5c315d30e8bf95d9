"""The switchover: replaces a healthy primary by a replica, without losing a transaction. Pure.

    preflight -> choose -> demote + catch up -> block -> catch up -> promote -> publish -> re-point -> verify

The siblings are re-pointed after the promotion, so everything before it can be rolled back. While writes are blocked,
there is one wait for the journal, before the promotion.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from services.recovery.core.commands import ApplierResult, BlockResult, PreflightResult, PromoteResult, StepResult
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.plan.steps import await_step, block_step, demote_step, preflight_steps
from services.recovery.core.plan.switchover import plan_switchover
from services.recovery.core.positions import by_position, missing
from services.recovery.core.procedures.promotion import (
    choose,
    complete_promotion,
    promotion_step,
    require_acknowledgers,
    require_single_writer,
    stop_other_writers,
    with_rollback,
)
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.shared.mysql.gtid import parse_gtid_set


def switchover(run: Run) -> Procedure[None]:
    """Promote a replica and make all other servers replicate from it, or roll back."""
    try:
        promoted = yield from with_rollback(run, _hand_over(run))
    except Abort:
        _record_write_block(run, None, run.now)
        raise
    yield from complete_promotion(run, promoted)


def _hand_over(run: Run) -> Procedure[StepResult]:
    # 1. Check that every later step can succeed, and choose the target. This changes nothing.
    if not run.is_done(StepKind.CHOOSE):
        yield from _preflight_and_choose(run)
    primary, target = run.old_primary, run.successor
    catch_up, block_time = await_step(target, primary.key), None
    # Co-primaries keep their channels. The one that a demotion configures does not make two servers a pair.
    is_pair = target.key in primary.sources and run.recovery.last_step(StepKind.DEMOTE) is None

    # A former leader may have reached the promotion. It continues there, unless the primary has been reopened since.
    if target.key not in run.recovery.maybe_promoted or (primary.writable and not run.was_promoted(target)):
        yield from stop_other_writers(run)
        require_single_writer(run, primary.key)

        # 2. Do the slow work while the primary is writable. Its channel is configured now, because the promotion
        # deletes the target's copy of the replication account.
        if not run.is_done(StepKind.DEMOTE) and run.recovery.last_step(StepKind.BLOCK) is None:
            steps = (catch_up,) if is_pair else (catch_up, demote_step(primary, target))
            results = yield Together(steps, target=primary.executed_gtid_set, keeps_up=True)
            for step, result in zip(steps, results, strict=True):
                if not result.done:
                    raise Abort(f"nothing was blocked: {step.kind.value} at {step.instance} failed: {result.error}")

        # 3. Block writes, if the target still keeps up. Only the first attempt saw the original state of the primary.
        block, earlier = block_step(primary), run.recovery.last_step(StepKind.BLOCK)
        blocked = yield from execute(replace(block, undo=earlier.undo) if earlier else block, then=catch_up)
        if blocked.state is StepState.SKIPPED:
            raise Abort(f"nothing was blocked: {blocked.outcome}")
        if not isinstance(blocked, BlockResult):
            raise Abort(f"{primary.key} could not be made read-only: {blocked.error}")
        block_time = None if blocked.since is None else run.now - blocked.since

        # 4. Wait until the target is exactly at the final position of the primary.
        reached = yield from execute(catch_up, target=blocked.gtid_set)
        if problem := reached.error or _why_not_equal(run, blocked, reached):
            raise Abort(f"{target.key} did not catch up with {primary.key}: {problem}")
        assert isinstance(reached, ApplierResult)
        run.update(promotion_position=reached.promotion_position)

    # 5. Promote.
    promoted = yield from execute(promotion_step(run, primary if is_pair else replace(primary, channels=())))
    if not promoted.done:
        raise Abort(f"{target.key} could not be promoted: {promoted.error}")
    writable_for = promoted.since if isinstance(promoted, PromoteResult) else None
    _record_write_block(run, block_time, run.now - (writable_for or timedelta()))
    return promoted


def _preflight_and_choose(run: Run) -> Procedure[None]:
    primary = run.old_primary
    steps = preflight_steps(primary, run.snapshot.direct_replicas(primary.key))
    checks = dict(zip([step.instance for step in steps], (yield Together(steps)), strict=True))
    plan = run.decide(plan_switchover(run.situation()))
    of_target = checks.get(plan.chosen)
    if not checks[primary.key].done:
        raise Abort(checks[primary.key].error)
    if not isinstance(of_target, PreflightResult):
        raise Abort(f"{plan.chosen} cannot be promoted: {of_target.error if of_target else 'it was not checked'}")
    if run.terms.start_replication and plan.chosen not in primary.sources and not of_target.has_account:
        raise Abort(
            f"no replication account is known for {primary.key}: set mysql.replication_user and its"
            " password file, or ask for a switchover that does not start replication there"
        )
    choose(run, plan)
    require_acknowledgers(run)


def _why_not_equal(run: Run, blocked: BlockResult, reached: StepResult) -> str:
    """Return why the target is not exactly at the position of the old primary; empty if it is."""
    target, primary = run.successor, run.recovery.failed
    if isinstance(reached, ApplierResult) and by_position(target, primary):
        # A position is returned only for a replica that stopped where its source stopped.
        return (
            "" if reached.promotion_position is not None else "its position in one of the two binary logs is not known"
        )
    if not isinstance(reached, ApplierResult) or reached.gtid_set is None or target.flavor is None:
        return "its position could not be read"
    final = parse_gtid_set(target.flavor, reached.source_gtid_set or blocked.gtid_set)
    has = parse_gtid_set(target.flavor, reached.gtid_set)
    if lacking := missing(final, has):
        return f"it lacks {lacking}"
    if surplus := missing(has, final):
        return (
            f"it has {surplus} beyond what {primary} had when it became read-only:"
            " a privileged account may still write there, or wrote here"
        )
    return ""


def _record_write_block(run: Run, since: datetime | None, until: datetime) -> None:
    """Record how long no server was writable; without an exact start, from the intent of the first block."""
    blocks = (
        step for step in run.recovery.steps if step.kind is StepKind.BLOCK and step.state is not StepState.SKIPPED
    )
    if since := since or next((step.start_time for step in blocks), None):
        run.update(write_block=until - since)
