"""Says what a drain, a roll, an adoption or the removal of servers would do and give up."""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from primacy.advice.v1.impact_pb2 import Impact

from services.shared.narration.impact import DATA, PROTECTION, WRITES, give_up, give_up_acknowledgers
from services.shared.narration.loss import count_transactions, describe_transactions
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
    give_up_acknowledgers(impact, lost_protection, cluster_id)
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
    cancellation = "It keeps running, with its data."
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


def describe_adoption(
    headline: str,
    former: InstanceKey,
    primary: InstanceKey,
    abandoned: Mapping[InstanceKey, str],
    writers: Collection[InstanceKey],
) -> Impact:
    """Return the impact of declaring the primary of a cluster, which may be the `former` one.

    Args:
        abandoned: Each member's transactions that `primary` lacks; "" if they are not known.
        writers: The other servers that still take writes, and are made read-only.
    """
    impact = Impact(headline=headline)
    for server, gtids in sorted(abandoned.items()):
        if not gtids:
            text = f"May give up transactions of {server}: it could not be compared with {primary}"
        else:
            later = ", and its further writes" if server in writers else ""
            text = f"Gives up {describe_transactions(gtids)} of {server} that {primary} lacks{later}"
        count = None if server in writers else count_transactions(gtids)
        give_up(impact, DATA, f"abandoned {server}", f"{text}. That data stays on {server} until it is rebuilt", count)
    for server in writers:
        give_up(impact, WRITES, f"writer {server}", f"{server} is made read-only: its clients must write to {primary}")
    if primary != former:
        impact.primary_changes.add(instance=str(former), successor=str(primary))
        if not abandoned:
            impact.assurance = f"No data loss{' so far' * bool(writers)}: {primary} has every transaction of {former}."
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
