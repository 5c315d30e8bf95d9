"""Sequences of operations that recoveries and topology changes share, in the order that servers require. Pure.

A re-point names only the source, the positioning and the heartbeat period: every other option of the channel (account,
TLS, compression, retry, delay, filters) keeps its value; see `services/shared/mysql/change_source.py`. A server that
never had the channel gets all options, copied from another server.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from typing import Final

from services.recovery.core.operations import (
    AllowDonor,
    ChangeSource,
    Clone,
    EnableEvent,
    KeepReadLock,
    KillSessions,
    Operations,
    PersistReadOnly,
    RefuseAllWrites,
    RefuseWriteTransactions,
    ResetReplica,
    SetDelay,
    SetOfflineMode,
    SetReadOnly,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
    dialect_of,
)
from services.shared.mysql.change_source import LATER, ChannelConfig
from services.shared.topology.channel import BinlogPosition, ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import DETACHED, InstanceKey

NOT_YET_KNOWN: Final = BinlogPosition("not-yet-known", 4)
"""Placeholder for the start position of a channel without GTID: no server has this log, so it would read nothing."""


def _channel_name(instance: Instance, source: InstanceKey) -> str | None:
    """Return the name of the channel from a source; None = there is only one channel, or none."""
    if len(instance.channels) < 2:
        return None
    return next((channel.name for channel in instance.channels if channel.source == source), None)


def make_read_only(instance: Instance) -> Operations:
    """Return the operations of a fence: no account can write, and no waiting commit is acknowledged to its client.

    A semi-synchronous MySQL primary without replicas acknowledges its commits at its timeout, and `super_read_only`
    waits for them. So applications are disconnected first, which needs no lock. See also `execute/fence.py`.

    MariaDB needs the global read lock for that, which also holds up the applier. So a replica gets it only once a
    client has overridden `tx_read_only`.
    """
    if dialect_of(instance).mariadb:
        refusal = RefuseAllWrites(administrators=instance.super_read_only), KillSessions()
        applies = any(channel.sql_state is ThreadState.ON for channel in instance.channels)
        needs_lock = not instance.super_read_only and (instance.overrides_fence or not applies)
        # An applier may wait for replicas that have left, and `read_only` for it. An earlier attempt has then
        # locked out the clients, so the end of the wait acknowledges nothing to them.
        is_held_up = instance.is_partly_fenced and instance.semi_sync.source_enabled
        end_of_wait = RefuseWriteTransactions(), KillSessions(), SetSemiSync(source=False)
        release = end_of_wait if is_held_up and (applies or instance.upstreams) else ()
        return (*release, *refusal, *((KeepReadLock(),) if needs_lock else ()))
    if not instance.semi_sync.source_enabled:
        return SetReadOnly(True), KillSessions()
    return SetOfflineMode(True), SetReadOnly(True), KillSessions(), SetSemiSync(source=False), SetOfflineMode(False)


def lock_out_stalled(instance: Instance) -> Operations:
    """Return the part of a fence that takes effect while commits wait for the disk, and `read_only` for them."""
    if dialect_of(instance).mariadb:
        # Not `RefuseAllWrites`, which needs a temporary file.
        return RefuseWriteTransactions(), KillSessions(), refuse_writes(instance)
    return SetOfflineMode(True), RefuseWriteTransactions(), KillSessions()


def refuse_writes(instance: Instance) -> SetReadOnly:
    """Return the operation that makes an instance read-only, at least as strictly as it already is."""
    return SetReadOnly(True, instance.super_read_only or None)


def acknowledge(instance: Instance, acknowledges: bool) -> Operations:
    """Return the operations that make a replica acknowledge or stop acknowledging.

    An acknowledging replica must not wait for replicas itself. The IO thread adopts the setting when it starts: it is
    restarted unless it is stopped.
    """
    switch = SetSemiSync(False if acknowledges and instance.semi_sync.source_enabled else None, acknowledges)
    receives = any(channel.io_state is not ThreadState.OFF for channel in instance.channels)
    return (switch, StopReplica(Threads.IO), StartReplica(Threads.IO)) if receives else (switch,)


def detach(instance: Instance, source: InstanceKey) -> tuple[StopReplica, ChangeSource]:
    """Return the operations that detach a replica: its source becomes `//host`, which cannot exist.

    Its positions stay, and removing the slashes reattaches it.
    """
    detached = InstanceKey(DETACHED + source.host, source.port)
    return repoint(instance, source, detached)[:2]


def stop_receiving(instance: Instance, source: InstanceKey) -> Operations:
    """Return the operations that stop a replica from receiving; its relay log is kept, and applied if possible.

    The applier must keep running: with GTID, MariaDB deletes the relay log when a thread starts while both are stopped.
    """
    return (StopReplica(Threads.IO, _channel_name(instance, source)),)


def stop_applying(instance: Instance, source: InstanceKey) -> StopReplica:
    return StopReplica(Threads.SQL, _channel_name(instance, source))


def apply_received(instance: Instance, source: InstanceKey) -> Operations:
    """Return the operations that make a replica apply its relay log without receiving more."""
    return (StartReplica(Threads.SQL, _channel_name(instance, source)),)


def resume_replication(instance: Instance, source: InstanceKey) -> Operations:
    """Return the operations that resume replication on a frozen replica after a recovery without a promotion."""
    return (
        StartReplica(Threads.BOTH if dialect_of(instance).mariadb else Threads.IO, _channel_name(instance, source)),
    )


def reconnect(instance: Instance, source: InstanceKey) -> Operations:
    """Return the operations that reconnect a replica to its source; see `why_not_reconnect`."""
    channel = _channel_name(instance, source)
    return StopReplica(Threads.IO, channel), StartReplica(Threads.IO, channel)


def drain(instance: Instance) -> Operations:
    """Return the operations that start a replica's applier, and on MySQL remove its delay.

    Changing the delay while both threads are stopped deletes the relay logs with all unapplied changes: so the IO
    thread runs meanwhile. MariaDB's IO thread deletes them itself when it starts, so there the delay stays.
    """
    delays = [SetDelay(channel.name, timedelta()) for channel in instance.channels if channel.sql_delay]
    start = StartReplica(Threads.SQL)
    if not delays or dialect_of(instance).mariadb:
        return (start,)
    return StopReplica(Threads.SQL), StartReplica(Threads.IO), *delays, StopReplica(Threads.IO), start


def promote(instance: Instance) -> Operations:
    """Return the operations that make a replica writable and remove its replication.

    They have this order because applications are waiting. The replica receives nothing more and has applied everything,
    so its threads are harmless, and stopping them may take long: while they connect to a vanished host, or while a
    backup locks the server (`FLUSH TABLES WITH READ LOCK`, `LOCK INSTANCE FOR BACKUP`). Neither blocks a change of
    `read_only`.
    """
    return (SetReadOnly(False), *remove_channels(instance))


def remove_channels(instance: Instance) -> Operations:
    """Return the operations that remove replication from a new primary; empty if it has none."""
    resets = [ResetReplica(channel.name) for channel in instance.channels]
    return (StopReplica(), *resets) if resets else ()


def enable_events(instance: Instance, old_primary: Instance, members: Iterable[Instance]) -> Operations:
    """Return the operations that enable the old primary's scheduled events on the new one.

    Replication disables every event on a replica, whatever its state on the source. So events that were disabled on the
    old primary, as far as it was read, stay disabled. Each event keeps its definer, which would otherwise become
    primacy's account. The old primary disables its own events when it replicates these statements, so they are logged
    unless they could stop a member's applier: one that checks privileges, or whose server lacks the event.
    """
    settings, before = instance.settings, old_primary.settings
    if settings is None:
        return ()
    disabled = {
        (event.database, event.name) for event in (before.idle_events if before else ()) if not event.by_replication
    }
    replicas = [member for member in members if member.channels]
    may_log = not any(map(_may_check_privileges, replicas))
    present = [_events_of(replica) for replica in replicas if replica.key != old_primary.key]
    return tuple(
        EnableEvent(
            event.database,
            event.name,
            event.definer,
            logged=may_log and all((event.database, event.name) in events for events in present),
        )
        for event in settings.idle_events
        if event.by_replication and (event.database, event.name) not in disabled
    )


def _may_check_privileges(replica: Instance) -> bool:
    channels = replica.channels if not dialect_of(replica).mariadb else ()
    return any(channel.settings is None or channel.settings.privilege_checks_user for channel in channels)


def _events_of(replica: Instance) -> set[tuple[str, str]]:
    return {(event.database, event.name) for event in (replica.settings.idle_events if replica.settings else ())}


def restore_pair(instance: Instance, other: InstanceKey) -> Operations:
    """Return the operations that keep a promoted co-primary a replica of the other one, for when that one returns."""
    sources = [channel.source for channel in instance.channels]
    return (
        repoint(instance, sources[0], other)
        if sources and other not in sources
        else resume_replication(instance, other)
    )


def undo_promote(instance: Instance) -> Operations:
    """Return the operations that undo a failed promotion: the server is read-only and replicates again, if it can.

    It may have become writable before the promotion failed, and the old primary will be writable again.
    """
    if not instance.channels:
        return ()
    read_only = () if instance.read_only is False else (refuse_writes(instance),)
    return (*read_only, StartReplica())


def demote(instance: Instance, target: InstanceKey, like: ReplicationChannel) -> ChangeSource:
    """Return the operations that configure a primary's channel from its target, without starting it.

    Without GTID the start position is set later, when the target has reached the primary's final position.
    """
    position = None if like.gtid_positioning else NOT_YET_KNOWN
    return new_channel(instance, target, position).copying(like)


def drop_left_over(instance: Instance) -> Operations:
    """Return the operations that remove channels left over from a primary's time as a replica."""
    return remove_channels(instance) if instance.channels_left_over else ()


def swap_semi_sync(instance: Instance, target: Instance) -> Operations:
    """Return the operations that make an old primary stop waiting, and acknowledge as the new one did before."""
    acknowledges = target.semi_sync.replica_enabled and instance.semi_sync.replica_enabled is False
    return (
        *((SetSemiSync(source=False),) if instance.semi_sync.source_enabled else ()),
        *((SetSemiSync(replica=True),) if acknowledges else ()),
    )


def catch_up(instance: Instance, old_source: InstanceKey, new_source: InstanceKey) -> Operations:
    """Return the operations that make a replica fetch everything another replica has, before its promotion.

    Unapplied changes from the old source are deleted: the new source has them.
    """
    if any(channel.source == new_source for channel in instance.channels):
        return (StartReplica(channel=_channel_name(instance, new_source)),)
    return repoint(instance, old_source, new_source, delay=timedelta())


def repoint(
    instance: Instance, old_source: InstanceKey, new_source: InstanceKey, delay: timedelta | None = None
) -> tuple[StopReplica, ChangeSource, StartReplica]:
    """Return the operations that re-point a replica from `old_source` to `new_source`.

    A replica with a channel from neither gets the operations for its default channel. Without GTID the statement has no
    position yet: see `LATER`.
    """
    by_source = {channel.source: channel for channel in reversed(instance.channels)}
    channel = by_source.get(old_source) or by_source.get(new_source)
    if channel is None:
        channel = ReplicationChannel(old_source, gtid_positioning=True)
    position = None if channel.gtid_positioning or channel.using_gtid.lower() not in ("", "no") else LATER
    change = ChangeSource.of(channel, new_source, position, sql_delay=delay if channel.sql_delay else None)
    stop, start = stop_and_start(instance, channel)
    return (stop, change, start)


def stop_and_start(instance: Instance, channel: ReplicationChannel) -> tuple[StopReplica, StartReplica]:
    name = channel.name if len(instance.channels) > 1 else None
    return StopReplica(channel=name), StartReplica(channel=name)


def new_channel(instance: Instance, source: InstanceKey, position: BinlogPosition | None = None) -> ChangeSource:
    """Return the creation of a channel, without its account and its settings: see `ChangeSource.copying`.

    Args:
        position: Start position in the source's binary log; None: GTID auto-positioning.
    """
    # The server's own transactions count as well: `slave_pos` of a former primary has none of them.
    using_gtid = "slave_pos" if instance.channels_in_use else "current_pos"
    return ChangeSource(ChannelConfig(source, position=position, using_gtid=using_gtid))


def attach(instance: Instance, source: InstanceKey) -> Operations:
    """Return the operations that make a server replicate by GTID, with the channel that it has or with a new one."""
    if not instance.channels:
        return new_channel(instance, source), StartReplica(channel="")
    name = instance.channels[0].name
    return StopReplica(), ChangeSource.of(instance.channels[0], source), StartReplica(channel=name)


def clone(donor: InstanceKey) -> Operations:
    """Return the operations of a clone. MySQL refuses it with `super_read_only`, and may restart writable after it."""
    return AllowDonor(donor), PersistReadOnly(), SetReadOnly(True, administrators=False), Clone(donor)
