"""Converts requests, responses and stored states of discovery to and from values. Pure."""

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Final

from google.protobuf.message import Message
from primacy.consensus.v1 import journal_pb2
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.topology.v1 import topology_pb2

from services.discovery.core.model import DirectoryEntry, PoolState, RecordedMember, Status
from services.discovery.core.topology.history import HistoryEvent
from services.discovery.core.topology.naming import HostName
from services.discovery.core.topology.selection import InstanceFilter
from services.shared.group.convert import forgotten_from_proto
from services.shared.mapping import duration_to_proto, mapping, time_from_proto
from services.shared.runtime.clock import wall_clock_step, wall_now
from services.shared.runtime.rpc.timestamps import shifted
from services.shared.topology.convert import (
    drift_from_proto,
    instance_from_proto,
    instance_to_proto,
    key_from_proto,
    key_to_proto,
    role_from_proto,
    upstream_from_proto,
)
from services.shared.topology.instance import Downtime, Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


def instance_to_bytes(instance: Instance) -> bytes:
    """Return an instance encoded for a response."""
    return answered_instance_to_proto(instance).SerializeToString()


def instance_to_state(instance: Instance) -> bytes:
    """Return an instance encoded for the store, with wall-clock times."""
    return shifted(instance_to_proto(instance), wall_clock_step()).SerializeToString()


def instance_from_state(state: bytes) -> Instance:
    """Return an instance decoded from the store.

    Raises:
        google.protobuf.message.DecodeError: The state is damaged.
    """
    return earlier_instance_from_proto(topology_pb2.Instance.FromString(state))


def earlier_instance_from_proto(message: topology_pb2.Instance) -> Instance:
    """Return an instance with wall-clock times that an earlier process or another node has read.

    If that clock was ahead of the present one, all times are moved back, so that every new probe is later than them.
    """
    message, reading = shifted(message, -wall_clock_step()), message.reading
    times = (reading.last_attempted_check_time, reading.last_checked_time, reading.last_seen_time)
    ahead = max(map(time_from_proto, times)) - wall_now()
    return instance_from_proto(shifted(message, -max(ahead, timedelta())))


def endpoints_to_proto(keys: Iterable[InstanceKey]) -> list[str]:
    """Return endpoints as texts, sorted."""
    return [str(key) for key in sorted(keys)]


def starting_to_response(pending_count: int) -> pb.WatchTopologyResponse:
    """Return the message for a stream while no snapshot is available."""
    return pb.WatchTopologyResponse(progress=pb.Progress(starting=True, pending_count=pending_count))


def progress_to_response(revision: int, staleness: timedelta) -> pb.WatchTopologyResponse:
    """Return the keep-alive message of a stream."""
    span = duration_to_proto(staleness)
    return pb.WatchTopologyResponse(revision=revision, progress=pb.Progress(staleness=span))


def directory_entry_from_proto(record: journal_pb2.ClusterRecord) -> DirectoryEntry:
    """Return what discovery needs of the record of a cluster."""
    primary = record.primary
    former_uuids = {former.server_uuid.lower() for former in primary.former}
    members = tuple(
        RecordedMember(
            member.server_uuid.lower(),
            key_from_proto(member.endpoint),
            role_from_proto(member.role),
            tuple(map(drift_from_proto, member.drift)),
            member.server_id,
        )
        for member in record.members
    )
    return DirectoryEntry(
        cluster_id=primary.cluster_id,
        alias=primary.alias,
        server_uuid="" if record.merged_into else primary.server_uuid.lower(),
        epoch=primary.epoch,
        members=members,
        writes_closed=primary.writes_closed,
        endpoint=key_from_proto(primary.endpoint) if primary.endpoint and record.members else None,
        forgotten=tuple(map(forgotten_from_proto, record.forgotten)),
        upstreams=tuple(map(upstream_from_proto, record.upstreams)),
        replica_uuids=tuple(
            member.server_uuid
            for member in members
            if record.upstreams and member.role is Role.REPLICA and member.server_uuid not in former_uuids
        ),
        forgotten_primary_uuids=tuple(
            server.server_uuid.lower()
            for server in record.forgotten
            if record.upstreams and server.server_uuid.lower() in former_uuids
        ),
        drained=tuple(
            (key_from_proto(server.endpoint), Downtime(server.owner, server.reason, end_time, is_drain=True))
            for server in record.planned_work.drained
            if server.endpoint != primary.endpoint
            for end_time in [time_from_proto(server.end_time)]
        ),
    )


event_to_proto, event_from_proto = mapping(HistoryEvent, pb.HistoryEvent, names={"state": "", "key": "instance"})
filter_from_proto = mapping(InstanceFilter, pb.InstanceFilter)[1]
name_to_proto = mapping(HostName, pb.HostName, names={"canonical": "canonical_name", "problem": "error"})[0]


mapping(
    PoolState,
    pb.PoolStatus,
    names={"places": "place_count", "running": "running_count", "waiting": "waiting_count", "max_wait": "longest_wait"},
)
_status_to_proto = mapping(Status, pb.GetDiscoveryStatusResponse, names={"refused": ""}, without=("refused",))[0]


def status_to_proto(status: Status) -> pb.GetDiscoveryStatusResponse:
    """Return the status of the prober as a message."""
    message = _status_to_proto(status)
    message.refused.extend(refused_to_proto(status.refused))
    return message


def refused_to_proto(refused: Mapping[InstanceKey, str]) -> list[pb.RefusedEndpoint]:
    """Return the refused endpoints as texts, sorted."""
    return [pb.RefusedEndpoint(endpoint=key_to_proto(key), reason=refused[key]) for key in sorted(refused)]


_BASIC_INSTANCE: Final = frozenset(
    {
        *("endpoint", "server_uuid", "cluster_id", "alias", "flavor", "version", "data_center", "read_only"),
        *("errant_gtid_set", "errant_gtid_unknown_reason", "downtime", "reading", "channels", "role", "drift"),
    }
)
_BASIC_READING: Final = frozenset({"last_check_valid", "error"})
_BASIC_CHANNEL: Final = frozenset(
    {"name", "source", "io_state", "sql_state", "io_error", "sql_error", "lag", "known_lag"}
)


def answered_instance_to_proto(instance: Instance) -> topology_pb2.Instance:
    """Return an instance as a message for clients: with the facts that they would otherwise have to derive."""
    message = instance_to_proto(instance)
    if instance.channels or instance.upstreams:
        fields = (*message.channels[:], *message.upstreams[:])
        for field, channel in zip(fields, (*instance.channels, *instance.upstreams), strict=True):
            if (lag := channel.known_lag) is not None:
                field.known_lag.FromTimedelta(lag)
    return message


def basic_instance_to_proto(instance: Instance) -> topology_pb2.Instance:
    """Return an instance as message in `INSTANCE_VIEW_BASIC`."""
    message = answered_instance_to_proto(instance)
    _keep_only(message, _BASIC_INSTANCE)
    _keep_only(message.reading, _BASIC_READING)
    for channel in message.channels:
        _keep_only(channel, _BASIC_CHANNEL)
    return message


def _keep_only(message: Message, names: frozenset[str]) -> None:
    for field, _ in message.ListFields():
        if field.name not in names:
            message.ClearField(field.name)
