"""Advice for commits that wait for a replica, or that no replica acknowledges. Pure."""

from __future__ import annotations

from services.recovery.core.advice import dry_runs, rejoin
from services.recovery.core.advice.problem import Problem
from services.recovery.core.candidates.outcome import why_no_acknowledger
from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.situation import Situation, as_read_bottom_up, instance_of
from services.recovery.core.decision.decision import DecisionInput
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.safety.degradation import replicas_in_service
from services.recovery.core.safety.durability import awaited_servers, why_unattainable
from services.recovery.core.servers.positions import by_position
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    WaitUntil,
    by_hand,
)
from services.shared.mysql.extra_transactions import never_sent
from services.shared.registry.policy import Durability, Mode
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


def of_waiting_commits(problem: Problem, primary: Instance, known: DecisionInput) -> Advice:
    """Return how commits get an acknowledging replica, or continue without one."""
    lowering = Advice.of(dry_runs.without_durability(known), *dry_runs.restoring(known, "durability"))
    return _of_missing_replica(problem, primary, known) | (dry_runs.degradation(known) or lowering)


def _of_missing_replica(problem: Problem, primary: Instance, known: DecisionInput) -> Advice:
    """Return the ways to get a replica that acknowledges, and the way to do without one."""
    awaited = awaited_servers(known.situation(primary.key)) if known.open is None else []
    roles = {known.cluster.role_of(server.key) for server in awaited}
    is_unusable = awaited and all(
        known.cluster.role_of(server.key) in (Role.DIVERGED, Role.COPYING) or never_sent(server, primary)
        for server in awaited
    )
    is_indirect = roles == {Role.REPLICA} and not any(primary.key in server.sources for server in awaited)
    repair = rejoin.attachment(known, awaited[0].key) if is_unusable or is_indirect else problem.manual
    if known.open is not None and known.open.kind is RecoveryKind.REBUILD:
        repair = Advice.of(WaitUntil(f"the rebuild of {known.open.failed} has ended"))
    return rejoin.start_of_members(known) | repair


def of_durability(problem: Problem, primary: Instance, known: DecisionInput) -> Advice:
    state = primary.semi_sync
    if known.cluster.policy.durability is None:
        if state.source_enabled and not state.acknowledgement_count:
            return problem.manual
        present = Durability.SEMI_SYNC if state.acknowledgement_count else Durability.ASYNC
        return problem.manual | Advice.of(dry_runs.policy_change(known, durability=present), when="that is intended")
    if state.lacks_replicas:
        return of_waiting_commits(problem, primary, known)
    if known.cluster.is_degraded and known.cluster.policy.is_strict:
        if not (replicas := replicas_in_service(known.situation(primary.key))):
            return _of_missing_replica(problem, primary, known) or by_hand("repair, undrain or add a replica")
        gate = dry_runs.gate_before(known, RecoveryKind.RECONCILE, primary.key)
        return gate or Advice.of(WaitUntil(f"{replicas[0].key} has caught up"))
    return problem.manual or _until_reconciled(primary, known)


def _until_reconciled(primary: Instance, known: DecisionInput) -> Advice:
    if why_unattainable(situation := known.situation(primary.key)):
        return of_unattainable(situation)
    if known.cluster.record is None:
        return Advice.of(WaitUntil("primacy has identified the primary"))
    gate = dry_runs.gate_before(known, RecoveryKind.RECONCILE, primary.key)
    return gate or Advice.of(WaitUntil("primacy has restored these settings"))


def of_unattainable(situation: Situation) -> Advice:
    """Return how a cluster becomes able to have the durability of its policy."""
    primary = situation.primary
    if primary.group is not None:
        return by_hand("remove the durability from its policy")
    if primary.co_primary:
        return by_hand(f"make the co-primary of {primary.key} an ordinary replica")
    if any(replica.replicating and by_position(replica, primary.key) for replica in situation.direct_replicas):
        return Advice.of(advised.enable_gtid(str(primary.key)))
    if situation.policy.durability is Durability.STRICT_CROSS_SITE:
        is_placed = bool(primary.data_center)
        return by_hand("start or add a replica in another site" if is_placed else "set the site of each server")
    return by_hand("start or add a semi-sync replica")


def of_missing_acknowledger(cluster: Cluster, failover: Plan) -> Advice:
    """Return the move of an indirect replica that would acknowledge before and after a failover, if any."""
    if failover.successor is None or cluster.policy.mode is not Mode.ACT or not cluster.policy.is_strict:
        return NO_ADVICE
    primary, siblings = failover.failed, cluster.snapshot.direct_replicas(failover.failed)
    writers = [instance_of(cluster.snapshot, key) for key in (primary, failover.successor)]
    for member in cluster.with_role(Role.REPLICA):
        replica = member.reading
        if replica is None or not member.replicates or primary in member.sources:
            continue
        is_reserved = replica.downtime is not None or cluster.standby_of(replica.key)
        if is_reserved or any(why_no_acknowledger(replica, writer, siblings, cluster) for writer in writers):
            continue
        readings = as_read_bottom_up(cluster, replica.key)
        move = ChangeRequest(ChangeKind.RELOCATE, replica.key, primary)
        if not plan_change(ChangeContext(readings, move)).refusal_reason:
            return Advice.of(advised.relocate(replica.key, primary).that("lets it act as a semi-sync replica"))
    return NO_ADVICE
