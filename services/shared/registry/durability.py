"""What a durability requires of servers, and whether it is in force; see `docs/how-to/durability.md`. Pure."""

from collections.abc import Collection
from datetime import timedelta
from typing import Final

from services.shared.registry.policy import Durability, value_text
from services.shared.topology.instance import Instance
from services.shared.topology.server import SemiSync, WaitCause

NO_FALLBACK: Final = timedelta(hours=1)
"""A semi-sync timeout of at least this length expresses that the primary must never fall back."""
AFTER_SYNC: Final = "AFTER_SYNC"
"""The wait point at which other sessions cannot read a transaction before a replica has it."""


def is_remote(replica: Instance, primary: Instance) -> bool:
    """Return whether a replica has a known site that is not that of a primary."""
    return replica.data_center.casefold() not in ("", primary.data_center.casefold())


def may_acknowledge(replica: Instance) -> bool:
    """Return whether the replica side is enabled, or still in use: the IO thread adopts a change when it starts."""
    return bool(replica.semi_sync.replica_enabled or replica.semi_sync.replica_status)


def is_endless(timeout: timedelta | None) -> bool:
    """Return whether a semi-sync timeout is known, and so long that the primary must never fall back."""
    return timeout is not None and timeout >= NO_FALLBACK


def never_falls_back(state: SemiSync) -> bool:
    """Return whether the commits of a primary wait for replicas without end."""
    waits = state.source_enabled and state.source_status and state.waits_without_replicas is not False
    return bool(waits) and is_endless(state.timeout)


def are_commits_waiting(primary: Instance) -> bool:
    """Return whether the commits of a responding, writable server wait for a replica, or would without end."""
    is_seen_waiting = primary.commit_wait is not None and primary.commit_wait.cause is WaitCause.SEMI_SYNC
    return primary.writable and (
        is_seen_waiting or (never_falls_back(primary.semi_sync) and primary.semi_sync.lacks_replicas)
    )


def outside_replica_ids(primary: Instance, members: Collection[Instance]) -> list[int]:
    """Return the server IDs of the replicas of a primary that are not members of its cluster, in ascending order.

    Their endpoints would mislead: one without `report_host` is reported at the host of every replica.
    """
    connected_ids = {report.server_id for report in primary.replica_reports if not report.idle}
    return sorted(connected_ids - {member.server_id for member in members})


def outside_acknowledger_count(primary: Instance, members: Collection[Instance]) -> int:
    """Return how many replicas outside the cluster acknowledge. A source reports only the number of all that do."""
    connected_ids = {report.server_id for report in primary.replica_reports if not report.idle}
    own_count = sum(may_acknowledge(member) for member in members if member.server_id in connected_ids)
    return max(0, min((primary.semi_sync.clients or 0) - own_count, len(outside_replica_ids(primary, members))))


def commits_without_members(primary: Instance, members: Collection[Instance]) -> bool:
    """Return whether acknowledgements from outside its cluster are enough for a commit of a primary."""
    return outside_acknowledger_count(primary, members) >= (primary.semi_sync.wait_for_replica_count or 1)


def why_not_in_force(durability: Durability, primary: Instance, members: Collection[Instance]) -> str:
    """Return how the commits of a primary differ from a durability; empty if they do not."""
    state = primary.semi_sync
    if durability is Durability.ASYNC:
        return "its commits wait for replicas" if state.source_enabled else ""
    if not state.source_enabled:
        return "semi-synchronous replication is switched off"
    if state.source_status is False:
        return "it has fallen back to asynchronous replication"
    if state.lacks_replicas:
        return "too few acknowledging replicas are connected"
    if durability.is_strict != is_endless(state.timeout):
        return f"its semi-sync timeout is {value_text(state.timeout)}"
    if durability.is_strict and not state.waits_without_replicas:
        return "it does not wait while no replica is connected"
    if state.wait_point != AFTER_SYNC:
        return f"its wait point is {state.wait_point or 'unknown'}"
    if durability.is_strict and commits_without_members(primary, members):
        return "a server outside the cluster acknowledges its commits"
    if durability is Durability.STRICT_CROSS_SITE:
        if not primary.data_center:
            return "its site is unknown"
        for replica in members:
            is_connected = primary.key in replica.sources and not replica.reading.has_failed
            if is_connected and may_acknowledge(replica) and not is_remote(replica, primary):
                return f"{replica.key} acknowledges, and is not known to be in another data centre"
    return ""
