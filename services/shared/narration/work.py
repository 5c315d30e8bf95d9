"""Says what a drain, a roll or the removal of servers would do and give up."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from primacy.advice.v1.impact_pb2 import Impact

from services.shared.narration.impact import DATA, PROTECTION, give_up
from services.shared.narration.plans import add_switchover
from services.shared.topology.key import InstanceKey
from services.shared.wording import first_few

_MAX_NAMES: Final = 5


def describe_drain(
    servers: Collection[InstanceKey],
    cluster_id: str,
    primary: InstanceKey,
    successor: InstanceKey | None,
    lost_protection: str,
) -> Impact:
    """Return the impact of draining servers of one cluster. A `successor` of None is the best replica at that time."""
    impact = Impact(headline=_name_drain(servers))
    if primary in servers:
        add_switchover(impact, str(primary), str(successor or ""))
    if lost_protection:
        give_up(impact, PROTECTION, f"semi-sync {cluster_id}", lost_protection)
    return impact


def describe_drains(servers: Collection[InstanceKey], drains: Iterable[Impact]) -> Impact:
    """Return the impact of a request to drain servers, given that in each of their clusters."""
    cancellation = "An undrain returns a server to service; the role of the primary does not move back."
    return _merge(Impact(headline=_name_drain(servers), cancellable=True, cancellation=cancellation), drains)


def describe_roll(cluster: str, drains: Iterable[Impact]) -> Impact:
    cancellation = "It can be interrupted, and continued later; the server whose turn it is then stays drained."
    headline = f"Take the servers of {cluster} out of service, one at a time"
    return _merge(Impact(headline=headline, cancellable=True, cancellation=cancellation), drains)


def describe_retirement(server: InstanceKey, parts: Iterable[Impact]) -> Impact:
    cancellation = "It keeps its data, and `primacy add` makes a blank server a member."
    return _merge(Impact(headline=f"Remove {server} from its cluster for good", cancellation=cancellation), parts)


def describe_forgetting(subject: str, *, is_cluster: bool, unique_holders: Iterable[InstanceKey]) -> Impact:
    """Return the impact of forgetting a server or a cluster; `unique_holders` may have what no other server has."""
    impact = Impact(headline=f"Forget {subject}", cancellation="`primacy discover` reverses it.")
    for server in unique_holders:
        text = f"{server} may have transactions that no other server has; primacy stops waiting for them"
        give_up(impact, DATA, f"holder {server}", text)
    if is_cluster:
        give_up(impact, PROTECTION, "monitoring", f"{subject} is no longer monitored, and gets no failover")
    return impact


def _name_drain(servers: Collection[InstanceKey]) -> str:
    return f"Take {first_few(sorted(servers), _MAX_NAMES)} out of service"


def _merge(impact: Impact, parts: Iterable[Impact]) -> Impact:
    for part in parts:
        impact.primary_changes.extend(part.primary_changes)
        for consequence in part.gives_up:
            if all(known.key != consequence.key for known in impact.gives_up):
                give_up(impact, consequence.kind, consequence.key, consequence.text)
    return impact
