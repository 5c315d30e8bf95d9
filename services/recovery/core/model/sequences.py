"""Sequences of operations that several kinds of steps share, in the order that servers require. Pure.

A re-point names only the source, the positioning and the heartbeat period: every other option of the channel (account,
TLS, compression, retry, delay, filters) keeps its value; see `services/shared/mysql/change_source.py`. A server that
never had the channel gets all options, copied from another server.
"""

from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import (
    ChangeSource,
    ChangeSourceByCommitTimes,
    Operations,
    ResetReplica,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
    dialect_of,
)
from services.shared.mysql.change_source import LATER, ChannelConfig
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

NOT_YET_KNOWN: Final = BinlogPosition("not-yet-known", 4)
"""Placeholder for the start position of a channel without GTID: no server has this log, so it would read nothing."""


def get_channel_name(instance: Instance, channel: ReplicationChannel) -> str | None:
    """Return the channel name to use in statements, or None if the server has one channel and no upstream.

    An operation with None applies to all channels.
    """
    return channel.name if len(instance.channels) > 1 or instance.upstreams else None


def find_channel_name(instance: Instance, source: InstanceKey) -> str | None:
    """Return `get_channel_name` for the channel from a source, or None if the server has no such channel."""
    channel = next((channel for channel in instance.channels if channel.source == source), None)
    return None if channel is None else get_channel_name(instance, channel)


def set_acknowledging(instance: Instance, acknowledges: bool) -> Operations:
    """Return the operations that make a replica start or stop sending semi-sync acknowledgements.

    An acknowledging replica must not wait for replicas itself. The IO thread reads the setting only when it starts, so
    each running IO thread is restarted, except those of upstreams.
    """
    switch = SetSemiSync(False if acknowledges and instance.semi_sync.source_enabled else None, acknowledges)
    running = (channel for channel in instance.channels if not channel.is_receiver_stopped)
    names = [get_channel_name(instance, channel) for channel in running]
    stops, starts = ([operation(Threads.IO, name) for name in names] for operation in (StopReplica, StartReplica))
    return (switch, *stops, *starts)


def stop_receiving(instance: Instance, source: InstanceKey) -> Operations:
    """Return the operations that stop a replica from receiving; its relay log is kept, and applied if possible.

    The applier must keep running: with GTID, MariaDB deletes the relay log when a thread starts while both are stopped.

    On MariaDB the channel is always named, for the undo: `START SLAVE` waits for a thread that is still stopping,
    whereas `START ALL SLAVES` skips it as running.
    """
    names = (channel.name for channel in instance.channels if channel.source == source)
    name = next(names, None) if dialect_of(instance).mariadb else find_channel_name(instance, source)
    return (StopReplica(Threads.IO, name),)


def stop_applying(instance: Instance, source: InstanceKey) -> StopReplica:
    return StopReplica(Threads.SQL, find_channel_name(instance, source))


def apply_received(instance: Instance, source: InstanceKey) -> Operations:
    """Return the operations that make a replica apply its relay log without receiving more."""
    return (StartReplica(Threads.SQL, find_channel_name(instance, source)),)


def resume_replication(instance: Instance, source: InstanceKey) -> Operations:
    """Return the operations that start both threads: a freeze stops the IO thread, and a rescue also the applier."""
    return (StartReplica(channel=find_channel_name(instance, source)),)


def remove_channels(instance: Instance) -> Operations:
    """Return the operations that remove replication from a new primary; empty if it has none."""
    resets = [ResetReplica(channel.name) for channel in instance.channels]
    return (StopReplica(), *resets) if resets else ()


def repoint(
    instance: Instance, old_source: InstanceKey, new_source: InstanceKey, delay: timedelta | None = None
) -> tuple[StopReplica, ChangeSource, StartReplica]:
    """Return the operations that re-point a replica from `old_source` to `new_source`.

    A replica with a channel from neither gets the operations for its default channel. Without GTID the statement has no
    position yet: see `LATER`.

    Args:
        delay: The new delay if the channel has a delay. None keeps it.
    """
    # With `reversed`, the first channel from each source wins.
    by_source = {channel.source: channel for channel in reversed(instance.channels)}
    channel = by_source.get(old_source) or by_source.get(new_source)
    if channel is None:
        channel = ReplicationChannel(old_source, gtid_positioning=True)
    position = None if channel.gtid_positioning or channel.using_gtid.lower() not in ("", "no") else LATER
    change = ChangeSource.of(channel, new_source, position, sql_delay=delay if channel.sql_delay else None)
    stop, start = stop_and_start(instance, channel)
    return (stop, change, start)


def position_by_commit_times(change: ChangeSource) -> ChangeSourceByCommitTimes:
    """Return the same change of source, with a position that the executor finds by commit times."""
    return ChangeSourceByCommitTimes(change.at(LATER).config)


def stop_and_start(instance: Instance, channel: ReplicationChannel) -> tuple[StopReplica, StartReplica]:
    name = get_channel_name(instance, channel)
    return StopReplica(channel=name), StartReplica(channel=name)


def create_channel(instance: Instance, source: InstanceKey, position: BinlogPosition | None = None) -> ChangeSource:
    """Return the operation that creates a channel. `ChangeSource.with_settings_from` adds the account and settings.

    Args:
        position: The start position in the source's binary log, or None for GTID auto-positioning.
    """
    # The server's own transactions count as well: `slave_pos` of a former primary has none of them.
    using_gtid = "slave_pos" if instance.channels_in_use else "current_pos"
    return ChangeSource(ChannelConfig(source, position=position, using_gtid=using_gtid))
