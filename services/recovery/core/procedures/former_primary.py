"""Procedures for a server that came back: fence it, and attach it to the primary with its own data or a copy. Pure."""

from __future__ import annotations

from dataclasses import replace

from services.recovery.core import sequences
from services.recovery.core.commands import FenceResult, GuardResult
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryState, Step, StepKind, step_on
from services.recovery.core.operations import SetReadOnly, dialect_of
from services.recovery.core.plan.rebuild import plan_rebuild
from services.recovery.core.plan.returned_server import attach_step, plan_rejoin
from services.recovery.core.plan.steps import fence_step
from services.recovery.core.procedures.repairs import in_order
from services.recovery.core.procedures.run import Abort, Procedure, Run, execute
from services.recovery.core.safety.loss import actual_loss
from services.shared.mysql.extra_transactions import extra_of
from services.shared.mysql.gtid import GtidSet, MysqlGtidSet


def fence_former_primary(run: Run) -> Procedure[None]:
    """Make a server read-only, and record the transactions that only it has if a primary can be compared with it."""
    if not (yield from _make_replica_read_only(run)):
        yield from _fence(run) if run.recovery.successor is None else _fence_and_compare(run)
    run.end(RecoveryState.SUCCEEDED)


def _make_replica_read_only(run: Run) -> Procedure[bool]:
    """Set only `read_only` on a MariaDB replica that has started writable; return whether that was enough.

    Its fence would stay in force while it replicates, and refuse even the temporary tables of readers.
    """
    server = run.old_primary
    is_replica = bool(server.sources) and server.key not in (run.situation().former_primaries or ())
    if not (is_replica and server.writable and dialect_of(server).mariadb):
        return False
    return (yield from execute(step_on(server, StepKind.MAKE_READ_ONLY, [SetReadOnly(True)]))).done


def rejoin(run: Run) -> Procedure[None]:
    """Make a former primary or a lost replica a replica of the current primary. Whatever fails, it stays read-only."""
    former, plan = run.recovery.failed, _plan(run)
    if plan.refusal is PlanRefusal.NOTHING_TO_DO and run.recovery.last_step(StepKind.ATTACH) is not None:
        return (yield from _attach(run))  # A former leader has attached it; its applier is still to be checked.
    # Its errant transactions can be judged only when it is read-only. For any other refusal it keeps its sessions.
    if plan.refusal is not PlanRefusal.QUARANTINED:
        run.decide(plan)
    try:
        yield from _fence_and_compare(run)
        plan = _plan(run)
        if plan.refusal is not PlanRefusal.NOTHING_TO_DO:
            assert run.recovery.loss is not None
            run.update(loss=replace(run.decide(plan).loss, acknowledged=run.recovery.loss.acknowledged))
        yield from in_order(run, plan.steps)
    except Abort as abort:
        if not run.recovery.cancelled_by:
            raise
        raise Abort(f"{abort}; {former} stays detached, and read-only if it was made so") from None


def rebuild(run: Run) -> Procedure[None]:
    """Replace the data of a server with a copy, and attach it. Nothing is deleted before the export has succeeded."""
    server = run.recovery.failed
    try:
        if not run.is_done(StepKind.COPY):
            yield from _export_and_copy(run)
        yield from _fence(run)
        yield from _require(Step(0, StepKind.VERIFY, run.recovery.successor))
        if errant := _errant(run):
            raise Abort(f"after the copy it has {errant}, which {run.successor.key} lacks")
        yield from _attach(run)
    except Abort as abort:
        if run.recovery.begun_copy is None:
            raise
        state = "" if run.is_done(StepKind.COPY) else "its data may be gone: "
        raise Abort(f"{abort}; {state}`primacy rebuild {server}` copies it again") from None


def _export_and_copy(run: Run) -> Procedure[None]:
    situation = run.situation(target=run.recovery.successor, rebuild_hook=run.rebuild_hook)
    *preparations, copy = run.decide(plan_rebuild(situation)).steps
    for step in preparations:
        yield from _require(step)

    # The record keeps the comparison from before a former leader's copy, which may have deleted the transactions.
    yield from _fence(run) if run.recovery.last_step(StepKind.COPY) else _fence_and_compare(run)
    exported = _errant(run)
    if run.old_primary.cluster_id == run.successor.cluster_id:  # Any other server was checked to be blank.
        yield from _require(Step(0, StepKind.EXPORT, run.recovery.failed))

    # Without a channel it is no candidate of a failover, and acknowledges nothing that the copy would delete.
    if operations := sequences.remove_channels(run.old_primary):
        yield from _require(step_on(run.old_primary, StepKind.DETACH, operations))
    yield from _fence(run)
    yield from _require(Step(0, StepKind.VERIFY, run.recovery.successor))
    if (errant := _errant(run)) and errant != exported:
        raise Abort(
            f"its errant transactions have changed during the export; `primacy rebuild {copy.instance}` repeats it"
        )
    yield from _require(copy)


def _errant(run: Run) -> GtidSet | None:
    """Return what only the server has; MySQL sends a commit to replicas before it counts as executed."""
    extra = extra_of(run.old_primary, run.successor)
    return extra.without_uuids([run.successor.server_uuid]) if isinstance(extra, MysqlGtidSet) else extra


def _attach(run: Run) -> Procedure[None]:
    yield from in_order(run, [attach_step(run.old_primary, run.successor.key)])


def _require(step: Step) -> Procedure[None]:
    result = yield from execute(step)
    if not result.done:
        refusal = result.refusal if isinstance(result, GuardResult) else None
        raise Abort(f"{step.kind.value} at {step.instance}: {result.error}", refusal)


def _plan(run: Run) -> Plan:
    return plan_rejoin(run.situation(target=run.recovery.successor, extra=run.recovery.extra))


def _fence(run: Run) -> Procedure[FenceResult]:
    fenced = yield from execute(fence_step(run.old_primary))
    if not isinstance(fenced, FenceResult) or not fenced.done:
        raise Abort(f"it was not made read-only: {fenced.error or fenced.outcome}")
    return fenced


def _fence_and_compare(run: Run) -> Procedure[None]:
    fenced = yield from _fence(run)
    verified = yield from execute(Step(0, StepKind.VERIFY, run.recovery.successor))
    loss, extra = actual_loss(run.recovery, fenced, verified.reading)
    run.update(loss=loss, extra=extra)
