"""What is compared after each action: the readings of discovery in a neutral form, the rows, and the outcomes."""

import enum
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from services.discovery.core.model import ProbeDepth, ProbeFailure
from services.discovery.core.scheduling.schedule import Pool, ProbePriority, Rank
from services.discovery.ports import Prober
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

State = dict[str, object]
"""Values by names such as `b.io_state`, and an `Outcome` for each statement so far, by `outcome_name`."""

OPTIONAL: Final = ("commit_wait", "has_initial_read_only", "has_half", "retry_count")
"""Fields that take seconds to show, or that servers only have in common with the model after certain actions."""
_DEADLINE: Final = timedelta(seconds=10)
_CLIENT_ERRORS: Final = range(2000, 3000)
_NO_CHANNEL: Final = 13123
"""Not modelled: MySQL keeps the error of a start without a channel, and shows it until the next start."""
_SHUTTING_DOWN: Final = 1053


class Outcome(enum.Enum):
    """What the client of a statement has seen so far."""

    DONE = enum.auto()
    REFUSED = enum.auto()
    LOST = enum.auto()
    WAITS = enum.auto()


def outcome_name(index: int) -> str:
    return f"outcome of action {index}"


@dataclass(frozen=True, slots=True)
class Names:
    """The names of servers by their endpoints, and by their UUIDs and server IDs as text."""

    endpoints: Mapping[InstanceKey, str]
    identities: Mapping[str, str]

    def gtids(self, text: str | None) -> list[str] | None:
        """Return the parts of a GTID set of either flavor, with names for their origins."""
        if text is None:
            return None
        origin = re.compile(r"^[0-9a-f-]{36}|(?<=^\d-)\d+")
        parts = filter(None, "".join(text.split()).split(","))
        return sorted(origin.sub(lambda match: self.identities[match[0]], part) for part in parts)


async def read(prober: Prober, key: InstanceKey) -> Instance | ProbeFailure:
    slot = ProbePriority(Pool.ROUTINE, Rank.LEAF)
    return (await prober.probe(key, ProbeDepth.FULL, _DEADLINE, slot, lambda: None)).outcome


def state_of(readings: Mapping[str, Instance | ProbeFailure], names: Names) -> State:
    """Return the fields on which decisions depend."""
    state: State = {}
    for name, reading in readings.items():
        if isinstance(reading, ProbeFailure):
            state[f"{name}.failure"] = reading.kind
            continue
        fields = _server_fields(reading, names)
        for channel in reading.channels:
            source = readings[names.endpoints[channel.source]]
            fields |= _channel_fields(channel, source if isinstance(source, Instance) else None, names)
        state |= {f"{name}.{field}": value for field, value in fields.items()}
    return state


def _server_fields(instance: Instance, names: Names) -> State:
    semi_sync, mariadb, settings = instance.semi_sync, instance.mariadb_gtid_state, instance.settings
    return {
        "failure": None,
        "read_only": instance.read_only,
        "super_read_only": instance.super_read_only,
        "tx_read_only": instance.tx_read_only,
        "offline_mode": settings and settings.offline_mode,
        "net_timeout": settings and settings.replica_net_timeout,
        "executed": names.gtids(instance.executed_gtid_set),
        "purged": names.gtids(instance.purged_gtid_set),
        "binlog_gtid_position": names.gtids(instance.binlog_gtid_position),
        "replica_position": mariadb and names.gtids(mariadb.replica_position),
        "binlog_state": mariadb and names.gtids(mariadb.binlog_state),
        "binlog_file": instance.binlog_position and instance.binlog_position.file,
        "sources": [names.endpoints[channel.source] for channel in instance.channels],
        "replicas": sorted(names.endpoints[replica.key] for replica in instance.replica_reports),
        "source_enabled": semi_sync.source_enabled,
        "source_status": semi_sync.source_status,
        "clients": semi_sync.clients,
        "wait_for_replica_count": semi_sync.wait_for_replica_count,
        "timeout": semi_sync.timeout,
        "wait_point": semi_sync.wait_point,
        "waits_without_replicas": semi_sync.waits_without_replicas,
        "replica_enabled": semi_sync.replica_enabled,
        "replica_status": semi_sync.replica_status,
        "commit_wait": instance.commit_wait and instance.commit_wait.cause,
    }


def _channel_fields(channel: ReplicationChannel, source: Instance | None, names: Names) -> State:
    settings = channel.settings
    io_errno = 0 if channel.io_errno == _NO_CHANNEL else channel.io_errno
    is_connection_error = channel.io_errno in _CLIENT_ERRORS or channel.io_errno == _SHUTTING_DOWN
    fields: State = {
        "io_state": channel.io_state,
        "sql_state": channel.sql_state,
        # The number depends on the moment at which the source ended.
        "io_errno": "no connection" if is_connection_error else io_errno,
        "sql_errno": channel.sql_errno,
        # MySQL reports a lag without a connection if its two positions differ. The model does not store positions.
        "has_lag": channel.lag is not None and not channel.has_stale_read_position,
        "sql_delay": channel.sql_delay,
        "is_delaying": channel.remaining_delay is not None,
        "gtid_positioning": channel.gtid_positioning,
        "using_gtid": channel.using_gtid.lower(),
        "received": names.gtids(channel.received_gtid_set),
        "heartbeat_period": channel.heartbeat_period,
        "connect_retry": settings and settings.connect_retry,
        "retry_count": settings and settings.retry_count,
        "ignore_databases": settings and settings.filters and settings.filters.ignore_databases,
        "has_half": not channel.between_transactions,
    }
    # Until it connects, a reused server may show its source of an earlier history.
    if identity := names.identities.get(channel.source_uuid or str(channel.source_server_id)):
        fields["source_identity"] = identity
    if channel.io_state is ThreadState.ON:
        fields["has_read_all"] = source is not None and channel.read_position == source.binlog_position
    if channel.replicating:
        fields["has_applied_all"] = channel.executed_position == channel.read_position
    return fields
