"""Plans any recovery: calls the planner for its kind. Pure."""

from collections.abc import Callable, Mapping
from copy import replace
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import AcknowledgedTransactions, Loss, LossState, Plan
from services.recovery.core.model.recovery import NO_OPTIONS, Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.changes.standby import plan_standby_move
from services.recovery.core.procedures.changes.upstream import plan_upstreams
from services.recovery.core.procedures.durability.degrade import plan_degrade
from services.recovery.core.procedures.durability.reconcile import plan_reconcile
from services.recovery.core.procedures.promotion.failover_plan import (
    find_co_primary,
    plan_co_primary_failover,
    plan_failover,
    plan_forced_failover,
)
from services.recovery.core.procedures.promotion.switchover_plan import plan_switchover
from services.recovery.core.procedures.repair.rebuild import plan_rebuild
from services.recovery.core.procedures.repair.reconnect import plan_reconnect
from services.recovery.core.procedures.repair.rejoin import plan_rejoin
from services.recovery.core.procedures.repair.relocate import plan_group_member, plan_intermediate
from services.recovery.core.procedures.repair.reopen import plan_writable
from services.recovery.core.procedures.repair.stopped_replica import plan_stopped_replica
from services.shared.topology.key import InstanceKey

_PLANNERS: Final[Mapping[RecoveryKind, Callable[[Situation], Plan]]] = {
    RecoveryKind.DEAD_PRIMARY: plan_failover,
    RecoveryKind.DEAD_CO_PRIMARY: plan_co_primary_failover,
    RecoveryKind.DEAD_INTERMEDIATE: plan_intermediate,
    RecoveryKind.DEAD_GROUP_MEMBER: plan_group_member,
    RecoveryKind.RECONCILE: plan_reconcile,
    RecoveryKind.DEGRADE: plan_degrade,
    RecoveryKind.UPSTREAM: plan_upstreams,
    RecoveryKind.STANDBY: plan_standby_move,
    RecoveryKind.STOPPED_REPLICA: plan_stopped_replica,
    RecoveryKind.READ_ONLY_PRIMARY: plan_writable,
    RecoveryKind.RESTARTED_PRIMARY: plan_writable,
    RecoveryKind.REJOIN: plan_rejoin,
    RecoveryKind.REBUILD: plan_rebuild,
    RecoveryKind.RECONNECT: plan_reconnect,
    RecoveryKind.FORCED_FAILOVER: plan_forced_failover,
    RecoveryKind.FORCED_TAKEOVER: plan_forced_failover,
    RecoveryKind.SWITCHOVER: plan_switchover,
}


def plan_recovery(situation: Situation) -> Plan:
    """Return what a recovery chooses, and why. `dry_run.plan` adds the steps of its procedure.

    The kinds FENCE, REWIND and TOPOLOGY_CHANGE have no planner here, and must not be passed.
    """
    return _PLANNERS[situation.kind](situation)


def choose_kind_if_dead(situation: Situation) -> RecoveryKind:
    """Return the kind of recovery for the death of an instance, from its role in the topology."""
    if situation.primary.is_group_member:
        return RecoveryKind.DEAD_GROUP_MEMBER
    if (partner := find_co_primary(situation)) is not None:
        # If the read-only partner of a working primary dies, only its other replicas need a new source.
        is_passive = situation.primary.read_only and partner.leads and len(situation.replicas) > 1
        return RecoveryKind.DEAD_INTERMEDIATE if is_passive else RecoveryKind.DEAD_CO_PRIMARY
    if situation.primary.co_primary:  # The writer of a longer ring.
        return RecoveryKind.DEAD_CO_PRIMARY
    return RecoveryKind.DEAD_INTERMEDIATE if situation.primary.sources else RecoveryKind.DEAD_PRIMARY


def with_target(recovery: Recovery, target: InstanceKey | None, cluster: Cluster) -> Recovery:
    """Return a new recovery, real or for a dry run, with the server that it promotes, or compares its server with.

    In the second case, the recovery also gets what is stored about a former primary: its errant transactions, and the
    commits that it may have acknowledged. Its `Loss` only carries these commits, until a comparison with the target
    determines the real loss.
    """
    if target is None:
        return recovery
    if recovery.kind.replaces_primary:
        return replace(recovery, options=replace(recovery.options or NO_OPTIONS, successor=target))
    snapshot, loss = cluster.snapshot, Loss(LossState.UNKNOWN)
    member = None if cluster.record is None else cluster.record.member(snapshot.uuid_of(recovery.failed))
    if member is not None:
        loss = replace(loss, acknowledged=member.acknowledged or AcknowledgedTransactions())
    errant = None if member is None else member.errant
    return replace(recovery, successor=target, successor_server_uuid=snapshot.uuid_of(target), loss=loss, extra=errant)
