"""Prepares a promotion: stops other writers, records the choice, and builds the step. Pure."""

from copy import replace

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import (
    Operations,
    RefuseAllWrites,
    SetReadOnly,
    build_undo,
)
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.configure import (
    enlistment_step,
    inherit_wait_operations,
    is_enlistment,
)
from services.recovery.core.model.steps.fence import final_fence_step, is_held_up_by_own_commits
from services.recovery.core.model.steps.promote import move_events_operations, promote_step
from services.recovery.core.model.steps.restore import restore_steps
from services.recovery.core.procedures.durability.semi_sync import (
    plan_semi_sync_before_writes,
    should_acknowledge,
)
from services.recovery.core.procedures.promotion.followers import (
    count_acknowledgers,
    has_acknowledgers,
    limit_wait_count,
    list_own_replicas,
)
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together
from services.recovery.core.safety.closed_writes import without_enabling_writes
from services.recovery.core.safety.guards import why_choice_loses
from services.recovery.core.safety.single_writer import find_possible_writers, why_second_writer
from services.shared.registry.policy import LossRule
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED


def stop_other_writers(run: Run, besides: InstanceKey | None = None) -> Procedure[None]:
    """Fence the members whose role forbids writes, and set `read_only` on replicas that were left writable.

    A candidate whose promotion has failed is fenced too: this recovery has removed its channel, not an operator. Any
    other server that acts as a primary is left to the guard, because an operator may have promoted it. A replica gets a
    full fence if `read_only` was blocked by commits that wait for an acknowledgement which will never come.
    """
    situation, steps, replica_keys = run.situation(), [], []
    for writer in find_possible_writers(situation, besides):
        server = run.server(writer.instance)
        if writer.waiver is not None or server.key == situation.failed or not server.takes_writes:
            continue
        is_replaced = situation.cluster.role_of(server.key) in REPLACED and server.key != situation.target
        if is_replaced or _is_half_promoted(run, server):
            steps.append(final_fence_step(server))
        elif not situation.acts_as_primary(server):
            steps.append(make_step(server, StepKind.MAKE_READ_ONLY, [_choose_read_only_operation(server)]))
            replica_keys.append(server.key)
    yield Together(steps)
    if held_up_replicas := [server for server in map(run.server, replica_keys) if is_held_up_by_own_commits(server)]:
        yield Together([final_fence_step(server, commits_wait=True) for server in held_up_replicas])


def _is_half_promoted(run: Run, server: Instance) -> bool:
    """Return whether a server has lost its channel in a promotion that has failed, as when it restarts in between."""
    promotion = run.recovery.last_step(StepKind.PROMOTE, server.key)
    return promotion is not None and promotion.state is StepState.FAILED and not server.channels_in_use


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
    """Record which replica is promoted and why, or abort if the plan or the guard refuses."""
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
    if run.recovery.kind.begins_with_freeze:
        run.frozen = run.situation()
        if problem := why_choice_loses(run.frozen, run.successor, plan.loss):
            raise Abort(f"{plan.successor} would be promoted, but {problem}", PlanRefusal.VETO)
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
        limit_wait_count(run, wait) for wait in plan_semi_sync_before_writes(run.situation(), successor)
    )
    if not protection and run.policy.loss_rule is not LossRule.LOSSLESS:
        return promote
    protection = protection or inherit_wait_operations(
        run.recovery.semi_sync_source, successor, count_acknowledgers(run)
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
    for replica in list_own_replicas(run) if not has_acknowledgers(run, needed_count) else ():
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
        run.policy.may_degrade or has_acknowledgers(run)
    ):
        problem = f"no replica would acknowledge the commits of {run.successor.key}, and durability is strict"
        raise Abort(problem, PlanRefusal.VETO)
