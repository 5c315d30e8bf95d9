"""What the leader tells the agent of a server about its self-fence. Pure. See `services/agent/isolation.py`."""

from collections.abc import Sequence
from datetime import timedelta

from primacy.recovery.v1.agent_pb2 import SelfFence

from services.recovery.core.model.cluster.cluster import Cluster
from services.shared.group_version import GroupVersion
from services.shared.topology.instance import Instance
from services.shared.topology.role import REPLACED, Role


def build_self_fence(
    cluster: Cluster, server: Instance, *, is_failing_over: bool, is_in_maintenance: bool
) -> SelfFence:
    """Return the order for the agent of a server.

    Args:
        is_failing_over: A failover of this server is running.
        is_in_maintenance: An order, such as a pause, prevents its automatic failover.
    """
    if cluster.primary is None or cluster.primary.key != server.key:
        is_deposed = cluster.role_of(server.key) in REPLACED and not server.is_fenced and not is_in_maintenance
        return SelfFence(role=SelfFence.ROLE_DEPOSED if is_deposed else SelfFence.ROLE_OTHER)
    if is_failing_over or cluster.with_role(Role.CLAIMED):
        return SelfFence(role=SelfFence.ROLE_IN_DOUBT)

    others = [member.instance for member in cluster.others if member.instance is not None]
    unknown_readers = _find_unknown_readers(server, others)
    member_hosts = {host for member in others for host in _list_hosts(member, server, unknown_readers)}
    order = SelfFence(role=SelfFence.ROLE_PRIMARY, member_hosts=sorted(member_hosts))
    if is_in_maintenance or not _waits_for_ever(cluster, server):
        return order

    heartbeat_periods = []
    for replica in others:
        channel = replica.channel_from(server.key)
        if channel is not None and replica.key in cluster.acknowledgers:
            order.acknowledgers.add(hosts=_list_hosts(replica, server, unknown_readers))
            heartbeat_periods.append(channel.heartbeat_period or timedelta())
    if heartbeat_periods and all(heartbeat_periods):
        order.heartbeat_ms = _to_milliseconds(max(heartbeat_periods))
    order.wait_count = server.semi_sync.wait_count
    order.failure_timeout_ms = _to_milliseconds(cluster.policy.failure_timeout)
    return order


def _waits_for_ever(cluster: Cluster, primary: Instance) -> bool:
    """Return whether no commit completes without a replica, so that a hold stops no write that could succeed."""
    if cluster.group_version < GroupVersion.V0_5:  # A leader of 0.4 could degrade the cluster without a word to agents.
        return False
    is_strict = cluster.policy.is_strict and cluster.remembered.strict and not cluster.is_degraded
    return is_strict and primary.semi_sync.is_active and primary.semi_sync.waits_without_replicas is not False


def _list_reader_hosts(primary: Instance) -> set[str]:
    return {reader.rpartition("@")[2].lower() for reader in primary.log_readers}


def _list_names(member: Instance) -> set[str]:
    return {*member.addresses, member.key.host, *(key.host for key in member.other_endpoints)}


def _find_unknown_readers(primary: Instance, members: Sequence[Instance]) -> set[str]:
    """Return the hosts that read the binary log, and are not known as the host of any member."""
    return _list_reader_hosts(primary).difference(*map(_list_names, members))


def _list_hosts(member: Instance, primary: Instance, unknown_readers: set[str]) -> list[str]:
    """Return the addresses or names from which a member may connect to the primary.

    A replica that is not among the readers of the log uses another network or name, so it may be any unknown reader.
    """
    hosts = set(member.addresses or [member.key.host])
    if primary.key in member.sources and _list_names(member).isdisjoint(_list_reader_hosts(primary)):
        hosts |= unknown_readers
    return sorted(hosts)


def _to_milliseconds(duration: timedelta) -> int:
    return duration // timedelta(milliseconds=1)
