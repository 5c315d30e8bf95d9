"""Finds the source of a replica, and the servers whose transactions reach it. Pure.

A server may have a name, an alias, an address and a virtual IP address, and its replicas may use any of them. Each
server is listed under one endpoint, by which the channels refer to it.

A replica whose threads run without an error may still receive nothing: its source may have no source itself, or only a
former primary. Only the whole path to the primary shows this.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, Protocol

from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered


class Servers(Protocol):
    """The known servers and their endpoints."""

    def known_as(self, endpoint: InstanceKey) -> InstanceKey:
        """Return the endpoint under which a server is listed; the given one if it is unknown."""
        ...

    def at(self, endpoint: InstanceKey) -> Instance | None:
        """Return the instance at an endpoint; None = unknown."""
        ...

    def uuid_of(self, key: InstanceKey) -> str:
        """Return the server UUID of an instance; empty = never read."""
        ...

    def find_by_uuid(self, server_uuid: str) -> Collection[InstanceKey]:
        """Return the instances with a server UUID: one, unless a data directory was copied."""
        ...


def source_of(
    replica: InstanceKey, channel: ReplicationChannel, servers: Servers, listed_by: Collection[Instance] = ()
) -> InstanceKey:
    """Return the source of a channel: the server of its last connection, else the server at its endpoint.

    The endpoint may lead to another server from here than from the replica, or may not be reachable from here at all.
    The server UUID is that of the last connection; MySQL clears it when another endpoint is configured. A loopback
    address means the host of the replica, not this one.

    Args:
        listed_by: The MariaDB servers that list the replica among theirs.
    """
    if not channel.names_source:
        return channel.source
    endpoint = channel.endpoint
    if endpoint.is_loopback and not replica.is_loopback and endpoint.port != replica.port:
        endpoint = InstanceKey(replica.host, endpoint.port)
    there = servers.known_as(endpoint)
    if channel.using_gtid and not is_mariadb_source(servers.at(there), channel):  # Only MariaDB reports `Using_Gtid`.
        return _mariadb_source(replica, channel, servers, listed_by) or there
    if not channel.source_uuid or servers.uuid_of(there) == channel.source_uuid:
        return there
    known = servers.find_by_uuid(channel.source_uuid)
    return next(iter(known)) if len(known) == 1 and replica not in known else there


def is_mariadb_source(server: Instance | None, channel: ReplicationChannel) -> bool:
    """Return whether the server at a channel's endpoint was read, and may be the source of its last connection.

    A replica stays connected to its source when the alias in its channel moves to another server.
    """
    return server is not None and bool(server.server_uuid) and channel.source_server_id in (0, server.server_id)


def _mariadb_source(
    replica: InstanceKey, channel: ReplicationChannel, servers: Servers, listed_by: Collection[Instance]
) -> InstanceKey | None:
    """Return the known server behind a channel whose endpoint leads to none, or to another; None = no evidence.

    MariaDB has no server UUID, and server ids repeat in other clusters. So both ends must agree: the source lists the
    replica, and the channel has its server id and reads its current binary log. A source does not list a disconnected
    replica, so the result holds until the channel has another endpoint, or has connected to another server id.
    """
    agreeing = [
        source.key
        for source in listed_by
        if source.server_id == channel.source_server_id
        and source.binlog_position is not None
        and channel.read_position is not None
        and source.binlog_position.file == channel.read_position.file
    ]
    if len(agreeing) == 1:
        return agreeing[0]
    known = servers.at(replica)
    for before in known.channels if known is not None else ():
        source = servers.at(before.source)
        if (
            source is not None
            and before.endpoint == channel.endpoint
            and channel.source_server_id in (0, source.server_id)
        ):
            return source.key
    return None


def with_sources(replica: Instance, servers: Servers, listed_by: Collection[Instance] = ()) -> Instance:
    """Return a replica whose channels refer to their sources by the listed endpoints; see `source_of`."""
    sources = [source_of(replica.key, channel, servers, listed_by) for channel in replica.channels]
    if sources == [channel.source for channel in replica.channels]:
        return replica
    return altered(replica, channels=tuple(map(_resolved, replica.channels, sources, strict=False)))


def _resolved(channel: ReplicationChannel, source: InstanceKey) -> ReplicationChannel:
    endpoint = channel.endpoint
    return altered(channel, source=source, configured_source=None if source == endpoint else endpoint)


@dataclass(frozen=True, slots=True)
class Ancestry:
    """The known servers upstream of a replica, nearest first; `complete`: there are certainly no others."""

    servers: tuple[Instance, ...]
    complete: bool

    def includes(self, primary: Instance) -> bool:
        """Return whether transactions of the primary reach the replica, directly or through a member of its group."""
        return any(server.key == primary.key or _in_one_group(server, primary) for server in self.servers)


def ancestry_of(replica: Instance, at: Callable[[InstanceKey], Instance | None]) -> Ancestry:
    """Return the servers whose transactions reach a replica; `at` returns an instance, None = unknown."""
    visited = {replica.key: replica}
    complete = True
    ahead = [replica]
    while ahead:
        for channel in ahead.pop(0).channels_in_use:
            if not channel.names_source or _is_stopped(channel):
                continue
            source = at(channel.source)
            if source is None or source.reading.last_seen_time is None or not channel.replicating:
                complete = False
            elif source.key not in visited:
                visited[source.key] = source
                ahead.append(source)
    return Ancestry(tuple(visited.values())[1:], complete)


def _is_stopped(channel: ReplicationChannel) -> bool:
    """Return whether a thread is known not to be running; a thread that is connecting receives nothing."""
    return not {channel.io_state, channel.sql_state} <= {ThreadState.ON, ThreadState.UNKNOWN}


def _in_one_group(one: Instance, other: Instance) -> bool:
    return one.group is not None and other.group is not None and one.group.name == other.group.name


SLOWEST_HEARTBEAT: Final = timedelta(seconds=5)
"""With longer heartbeat intervals, a hung primary looks like an idle one for that long."""
SLOWEST_RETRY: Final = timedelta(seconds=10)


def slow_heartbeat(channel: ReplicationChannel) -> str:
    """Return the heartbeat interval as text if it is too long; empty = it is not, or unknown."""
    period = channel.heartbeat_period
    if period is None or timedelta() < period <= SLOWEST_HEARTBEAT:
        return ""
    return f"heartbeats every {period.total_seconds():g} s" if period else "no heartbeats"


def slow_retry(channel: ReplicationChannel) -> str:
    """Return the interval of connection attempts as text if it is too long; empty = it is not, or unknown."""
    retry = channel.settings.connect_retry if channel.settings is not None else None
    return (
        f"it tries to connect every {retry.total_seconds():g} s" if retry is not None and retry > SLOWEST_RETRY else ""
    )
