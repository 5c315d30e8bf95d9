"""Plans any topology change: calls the planner for its kind. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from services.recovery.core.change import new_source, replication, server_changes
from services.recovery.core.change.change_context import ChangeContext
from services.recovery.core.model.change import ChangeKind, ChangePlan, Refused

_PLANNERS: Final[Mapping[ChangeKind, Callable[[ChangeContext], ChangePlan]]] = {
    ChangeKind.RELOCATE: new_source.plan_relocate,
    ChangeKind.RELOCATE_REPLICAS: new_source.plan_relocate_replicas,
    ChangeKind.REPOINT: new_source.plan_repoint,
    ChangeKind.MOVE_UP: new_source.plan_move_up,
    ChangeKind.MAKE_CO_PRIMARY: new_source.plan_co_primary,
    ChangeKind.TAKE_SIBLINGS: new_source.plan_take_siblings,
    ChangeKind.TAKE_SOURCE: new_source.plan_take_source,
    ChangeKind.REGROUP_REPLICAS: new_source.plan_regroup,
    ChangeKind.DETACH: new_source.plan_detach,
    ChangeKind.REATTACH: new_source.plan_reattach,
    ChangeKind.START_REPLICATION: replication.plan_start,
    ChangeKind.STOP_REPLICATION: replication.plan_stop,
    ChangeKind.RESTART_REPLICATION: replication.plan_restart,
    ChangeKind.RESET_REPLICA: replication.plan_reset,
    ChangeKind.SKIP_TRANSACTION: replication.plan_skip,
    ChangeKind.CHANGE_DELAY: replication.plan_delay,
    ChangeKind.SET_READ_ONLY: server_changes.plan_read_only,
    ChangeKind.ENABLE_GTID: replication.plan_enable_gtid,
    ChangeKind.DISABLE_GTID: replication.plan_disable_gtid,
    ChangeKind.INJECT_EMPTY: server_changes.plan_inject,
    ChangeKind.SET_SEMI_SYNC: replication.plan_semi_sync_switch,
    ChangeKind.PURGE_BINARY_LOGS: server_changes.plan_purge,
    ChangeKind.KILL_QUERY: server_changes.plan_kill,
}


def plan_change(context: ChangeContext) -> ChangePlan:
    """Return the plan for a request; a forbidden change is returned as a refused plan."""
    try:
        return _PLANNERS[context.request.kind](context)
    except Refused as refused:
        return context.refused(refused.refusal, refused.reason)
