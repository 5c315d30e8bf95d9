"""Newer readings of unchanged instances: only the values that change with time, and positions."""

from datetime import datetime, timedelta

from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import MariadbGtidState, SemiSync
from services.shared.topology.value import Value, altered


class ChannelUpdate(Value, frozen=True):
    """Time-dependent values of a channel; the fields are those of `ReplicationChannel`."""

    last_heartbeat_time: datetime | None = None
    heartbeat_age: timedelta | None = None
    received_heartbeat_count: int | None = None
    applied_age: timedelta | None = None
    idle_time: datetime | None = None


class ChannelPositions(Value, frozen=True):
    """Where a channel is. Fields as in `ReplicationChannel`."""

    received_gtid_set: str = ""
    read_position: BinlogPosition | None = None
    executed_position: BinlogPosition | None = None
    between_transactions: bool = False
    lag: timedelta | None = None
    remaining_delay: timedelta | None = None


class Positions(Value, frozen=True):
    """Where an instance is. Fields as in `Instance`."""

    executed_gtid_set: str = ""
    binlog_gtid_position: str = ""
    binlog_position: BinlogPosition | None = None
    mariadb_gtid_state: MariadbGtidState | None = None
    connection_count: int | None = None
    channels: tuple[ChannelPositions, ...] = ()


class ReadingUpdate(Value, frozen=True):
    """A newer successful reading of an instance; the fields are those of `Instance` and its parts.

    Attributes:
        positions: None: they have not moved.
        outdated: The reading is not newer, but has become outdated; see `with_age`.
    """

    key: InstanceKey
    last_seen_time: datetime
    age: timedelta | None = None
    latency: timedelta | None = None
    uptime: timedelta | None = None
    gtid_read_time: datetime | None = None
    binlog_position_time: datetime | None = None
    semi_sync_read_time: datetime | None = None
    channels: tuple[ChannelUpdate, ...] = ()
    positions: Positions | None = None
    outdated: bool = False
    wait_start_time: datetime | None = None
    committed_position: BinlogPosition | None = None


def with_age(instance: Instance, *, outdated: bool) -> Instance:
    """Return an otherwise healthy instance whose reading has only become outdated, or is recent again."""
    reading = altered(instance.reading, last_check_valid=not outdated, outdated=outdated)
    return altered(instance, reading=reading)


def renewed(instance: Instance, update: ReadingUpdate) -> Instance:
    """Return an instance with the values of a newer reading."""
    if instance.reading.outdated is not update.outdated:
        instance = with_age(instance, outdated=update.outdated)
    seen = update.last_seen_time
    reading = altered(
        instance.reading,
        last_attempted_check_time=seen,
        last_checked_time=seen,
        last_seen_time=seen,
        age=update.age,
        latency=update.latency,
    )
    semi_sync = _with_progress(instance.semi_sync, update.semi_sync_read_time, update)
    return _with_values(instance, reading, semi_sync, update, update.positions or instance)


def with_reading_of(known: Instance, newer: Instance, reading: Reading) -> Instance:
    """Return a known instance with the times and positions of a newer reading, which has no other differences."""
    semi_sync = _with_progress(known.semi_sync, newer.semi_sync.read_time, newer.semi_sync)
    return _with_values(known, reading, semi_sync, newer, newer)


def _with_progress(known: SemiSync, read_time: datetime | None, newer: ReadingUpdate | SemiSync) -> SemiSync:
    start_time, position = newer.wait_start_time, newer.committed_position
    if (known.read_time, known.wait_start_time, known.committed_position) == (read_time, start_time, position):
        return known
    return altered(known, read_time=read_time, wait_start_time=start_time, committed_position=position)


def _with_values(
    known: Instance,
    reading: Reading,
    semi_sync: SemiSync,
    times: ReadingUpdate | Instance,
    positions: Positions | Instance,
) -> Instance:
    channels = known.channels
    channel_times = times.channels if len(times.channels) == len(channels) else channels
    channel_positions = positions.channels if len(positions.channels) == len(channels) else channels
    return altered(
        known,
        reading=reading,
        uptime=times.uptime,
        gtid_read_time=times.gtid_read_time,
        binlog_position_time=times.binlog_position_time,
        semi_sync=semi_sync,
        executed_gtid_set=positions.executed_gtid_set,
        binlog_gtid_position=positions.binlog_gtid_position,
        binlog_position=positions.binlog_position,
        mariadb_gtid_state=positions.mariadb_gtid_state,
        connection_count=positions.connection_count,
        channels=tuple(map(_channel_with_values, channels, channel_times, channel_positions, strict=False)),
    )


def _channel_with_values(
    known: ReplicationChannel,
    times: ChannelUpdate | ReplicationChannel,
    positions: ChannelPositions | ReplicationChannel,
) -> ReplicationChannel:
    return altered(
        known,
        last_heartbeat_time=times.last_heartbeat_time,
        heartbeat_age=times.heartbeat_age,
        received_heartbeat_count=times.received_heartbeat_count,
        applied_age=times.applied_age,
        idle_time=times.idle_time,
        received_gtid_set=positions.received_gtid_set,
        read_position=positions.read_position,
        executed_position=positions.executed_position,
        between_transactions=positions.between_transactions,
        lag=positions.lag,
        remaining_delay=positions.remaining_delay,
    )


def positions_of(instance: Instance) -> Positions:
    """Return where an instance is."""
    return Positions(
        instance.executed_gtid_set,
        instance.binlog_gtid_position,
        instance.binlog_position,
        instance.mariadb_gtid_state,
        instance.connection_count,
        tuple(
            ChannelPositions(
                channel.received_gtid_set,
                channel.read_position,
                channel.executed_position,
                channel.between_transactions,
                channel.lag,
                channel.remaining_delay,
            )
            for channel in instance.channels
        ),
    )


def reading_update_of(instance: Instance, *, moved: bool = False) -> ReadingUpdate:
    """Return the time-dependent values of an instance whose last probe succeeded; `moved`: also its positions."""
    assert instance.reading.last_seen_time is not None
    return ReadingUpdate(
        key=instance.key,
        last_seen_time=instance.reading.last_seen_time,
        age=instance.reading.age,
        latency=instance.reading.latency,
        uptime=instance.uptime,
        gtid_read_time=instance.gtid_read_time,
        binlog_position_time=instance.binlog_position_time,
        semi_sync_read_time=instance.semi_sync.read_time,
        channels=tuple(
            ChannelUpdate(
                channel.last_heartbeat_time,
                channel.heartbeat_age,
                channel.received_heartbeat_count,
                channel.applied_age,
                channel.idle_time,
            )
            for channel in instance.channels
        ),
        positions=positions_of(instance) if moved else None,
        outdated=instance.reading.outdated,
        wait_start_time=instance.semi_sync.wait_start_time,
        committed_position=instance.semi_sync.committed_position,
    )
