"""The guards: what must hold before a step enables writes or deletes a relay log. Pure.

The executor reads the servers, and then calls `check_step`. The guards apply the planner's rules to their own
readings, so they also refuse what a faulty planner has allowed.

The loss of a failover is proven from the *frozen* situation: the readings after the replicas have stopped receiving.
Later readings prove less. A candidate that fetches from a donor is no replica of the old primary any more, and a
replica may die after it has passed on all that it had. A new leader lacks these readings. It takes the proof from the
journal, which gets only a choice that has passed `why_choice_loses`, and compares the successor with it.
"""

from copy import replace
from datetime import datetime
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation, describe_unreachable, instance_of
from services.recovery.core.model.plan import NO_PROMOTION, AcknowledgedState, Loss, LossState, PlanRefusal
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.replicas import Replicas
from services.recovery.core.model.step import Step, StepKind
from services.recovery.core.model.steps.command import GuardResult
from services.recovery.core.safety.closed_writes import why_closed
from services.recovery.core.safety.loss import as_former_replica, estimate_loss
from services.recovery.core.safety.loss_rule import check_failover_loss
from services.recovery.core.safety.no_avoidable_loss import why_abandons
from services.recovery.core.safety.relay_logs import why_only_copy
from services.recovery.core.safety.single_writer import find_possible_writers, why_never_writable, why_second_writer
from services.shared.topology.gtid import GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import has_run_for

_BY_CERTAINTY: Final = (LossState.PROVEN_NONE, LossState.BOUNDED, LossState.UNKNOWN)


def needs_guard(step: Step, server: Instance, cluster: Cluster) -> bool:
    """Return whether the guards must check a step on this server."""
    return establishes_primary(step, cluster) or step.discards_relay_log(server)


def establishes_primary(step: Step, cluster: Cluster) -> bool:
    """Return whether a step enables writes, or promotes a server in a cluster whose writes are closed."""
    return step.enables_writes or (cluster.is_closed and step.kind is StepKind.PROMOTE)


def check_step(
    step: Step, server: Instance, recovery: Recovery, situation: Situation, frozen: Situation | None
) -> GuardResult | None:
    """Return the refusal of a step that would break a rule, or None if it may be sent to its server.

    Args:
        situation: The cluster with new readings.
        frozen: The situation in which this leader has chosen the successor of a failover; None if it has not.
    """
    if problem := _why_deletes_only_copy(step, server, recovery, situation):
        return GuardResult.of(step, PlanRefusal.VETO, problem)
    if step.enables_writes and (problem := why_closed(situation.cluster, recovery)):
        return GuardResult.of(step, PlanRefusal.NOT_ENABLED, problem)
    if not adds_writer(step, server, recovery, situation):
        return None

    writers = find_possible_writers(situation, besides=server.key)
    if problem := why_never_writable(server) or why_second_writer(writers, automatic=situation.automatic):
        return GuardResult.of(step, PlanRefusal.PRIMARY_NOT_UNIQUE, problem)

    if step.kind is StepKind.PROMOTE:
        problem = _why_promotion_loses(server, recovery, situation, frozen)
    elif not server.writable:  # The replicas of a writable one may have received more since it was read.
        problem = why_abandons(situation, server)
    if not problem:
        return None
    silence = describe_unreachable(server)  # Then its transactions are unknown, which is the real cause.
    return GuardResult.of(step, PlanRefusal.VETO, f"{server.key} {silence}" if silence else problem)


def adds_writer(step: Step, server: Instance, recovery: Recovery, situation: Situation) -> bool:
    """Return whether a step makes its server the primary, and does not merely complete a former leader's promotion."""
    return establishes_primary(step, situation.cluster) and not was_promoted(server, recovery, situation.now)


def was_promoted(server: Instance, recovery: Recovery, now: datetime) -> bool:
    """Return whether a promotion with an unknown result has taken effect.

    A writable server is not enough proof, because a restart can make a server writable too. So its process must be
    older than the recovery, or its channels must be gone.
    """
    if not server.writable or server.key not in recovery.maybe_promoted:
        return False
    return not server.sources or has_run_for(server, now - (recovery.start_time or now))


def find_discarded_relay_logs(step: Step, server: Instance) -> list[InstanceKey]:
    """Return the source of each channel whose relay log the step deletes."""
    if not step.discards_relay_log(server):
        return []
    # With several channels, only those that the step changes count.
    untouched_channels = step.apply(server).channels if len(server.channels) > 1 else ()
    return [channel.source for channel in server.channels_in_use if channel not in untouched_channels]


def _why_deletes_only_copy(step: Step, server: Instance, recovery: Recovery, situation: Situation) -> str:
    # Without GTID, a re-point after a promotion applies the relay log to the common position first.
    if recovery.promotion_position is not None:
        return ""
    for source in find_discarded_relay_logs(step, server):
        # The search ends at the first server that has everything, which is normally the successor.
        servers = sorted(situation.servers, key=lambda member: member.key != recovery.successor)
        if problem := why_only_copy(server, source, (*servers, instance_of(situation.snapshot, source))):
            return problem
    return ""


def why_choice_loses(frozen: Situation, successor: Instance, stated_loss: Loss) -> str:
    """Return why a failover must not even record its choice, or "" if the best case is within the allowed loss.

    In the best case, the successor fetches all that the reachable replicas have.
    """
    replicas = Replicas(frozen.primary, frozen.replicas)
    available = (replicas.holdings[replica.key].everything for replica in replicas.reachable)
    return _why_loss_forbidden(
        frozen, successor, _as_replica(successor, frozen).executed_gtids.including(*available), stated_loss
    )


def _why_promotion_loses(
    successor: Instance, recovery: Recovery, situation: Situation, frozen: Situation | None
) -> str:
    """Return why a promotion would lose more than the policy allows, or more than the recovery has stated."""
    stated_loss = recovery.loss or NO_PROMOTION
    if problem := why_abandons(situation, successor, stated_loss):
        return problem
    if frozen is not None:
        # The fetch from a donor may have given the successor drift.
        frozen = replace(frozen, cluster=frozen.cluster.with_drift(successor, situation.cluster.drift_of(successor)))
        gtids = _as_replica(successor, frozen).executed_gtids
        return _why_loss_forbidden(frozen, instance_of(frozen.snapshot, successor.key), gtids, stated_loss)
    # A new leader, or a switchover. The journal has the commits that the old primary can have acknowledged.
    if stated_loss.acknowledged.state is AcknowledgedState.BOUNDED:
        acknowledged_gtids = situation.without_imports(stated_loss.acknowledged.gtids)
        if missing_gtids := (acknowledged_gtids - successor.executed_gtids - stated_loss.gtids).or_empty():
            return f"{successor.key} lacks {missing_gtids}, which clients may have seen committed"
    # The stated loss excuses what other servers have only if the policy allows it.
    return why_abandons(situation, successor) if check_failover_loss(situation, successor, stated_loss) else ""


def _why_loss_forbidden(frozen: Situation, successor: Instance, gtids: GtidSet, stated_loss: Loss) -> str:
    successor = _as_replica(successor, frozen)
    frozen = frozen.with_readings([successor])
    loss = estimate_loss(frozen, successor, gtids)
    if refusal := check_failover_loss(frozen, successor, loss):
        return refusal[1]
    is_less_certain = _BY_CERTAINTY.index(loss.state) > _BY_CERTAINTY.index(stated_loss.state)
    if is_less_certain or (loss.gtids - stated_loss.gtids).or_empty():
        return f"its plan understates the data loss ({loss.proof})"
    return ""


def _as_replica(successor: Instance, frozen: Situation) -> Instance:
    """Return the successor without its own writes, if an operator has promoted it and the failover only adopts it."""
    is_co_primary = successor.key in frozen.primary.sources and successor.key != frozen.claimed
    return as_former_replica(successor, frozen.failed) if successor.writable and not is_co_primary else successor
