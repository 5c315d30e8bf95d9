"""Remembers facts from earlier probes, for findings that need more than the last probe.

The facts are when a channel last received something, how long a binary log position has not changed, how long a
restarted IO thread has been without a connection, and when a server could not be read. These durations end with the
newest *probe of that server*, not with the current time: without a probe, it is unknown whether anything has changed.
"""

from collections import deque
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import WaitCause

_MAX_GAPS: Final = 16
"""Number of periods without readings that are kept for each server."""


@dataclass(frozen=True, slots=True)
class _Since:
    """A value, and the end of the probe that first returned it."""

    value: Hashable
    time: datetime


@dataclass(frozen=True, slots=True)
class _Connection:
    """A channel that reports a connection.

    Attributes:
        received: Its received position, and the end of the probe that first returned it.
        source, connected_time: Its source, and the end of the probe that first showed this connection.
    """

    received: _Since
    source: InstanceKey
    connected_time: datetime


@dataclass(frozen=True, slots=True)
class _Interruption:
    """A channel whose connection has ended without an error, as in a restart of its IO thread."""

    begin_time: datetime
    receiver: _Since


class _Contact(NamedTuple):
    """The period within which a channel last received something; MariaDB shows that only by changed counters."""

    source: InstanceKey
    earliest_time: datetime
    latest_time: datetime


def _received(channel: ReplicationChannel) -> Hashable:
    """Return a value that changes with every received event, even within a transaction."""
    return (channel.source, channel.read_position, channel.received_gtid_set)


class Memory:
    """The times at which values were first seen; `note` must be called with every changed instance."""

    def __init__(self) -> None:
        self._connected: dict[InstanceKey, dict[str, _Connection]] = {}
        self._suspected: dict[InstanceKey, _Since] = {}
        self._interrupted: dict[InstanceKey, dict[str, _Interruption]] = {}
        self._pseudo_gtid: set[InstanceKey] = set()
        self._readings: dict[InstanceKey, Reading] = {}
        self._contacts: dict[InstanceKey, dict[str, _Contact]] = {}
        self._gaps: dict[InstanceKey, deque[tuple[datetime, datetime]]] = {}

    def note(self, instance: Instance) -> None:
        """Record the result of a probe."""
        seen, previous = instance.reading.last_seen_time, self._readings.get(instance.key)
        self._readings[instance.key] = instance.reading
        if seen is None or not instance.reading.succeeded:
            return
        if previous is not None and previous.last_seen_time != seen:
            self._note_since(previous, instance, seen)
        before = self._connected.get(instance.key, {})
        after = {
            channel.name: _connection(before.get(channel.name), channel, seen)
            for channel in instance.channels
            if channel.is_receiving
        }
        if before.keys() != after.keys() or instance.key in self._interrupted:
            self._note_interruptions(instance, seen)
        if after:
            self._connected[instance.key] = after
        else:
            self._connected.pop(instance.key, None)

    def _note_since(self, previous: Reading, replica: Instance, seen: datetime) -> None:
        """Record what has happened between two readings: missed probes, and contacts with sources."""
        if previous.first_missed_time is not None:
            self._gaps.setdefault(replica.key, deque(maxlen=_MAX_GAPS)).append((previous.first_missed_time, seen))
        if (earliest := previous.last_seen_time) is None:
            return
        for channel in replica.channels:
            # A restart of the IO thread may change its counters without any contact.
            if not channel.is_receiving:
                continue
            connection, heard = self._connected.get(replica.key, {}).get(channel.name), channel.last_heartbeat_time
            latency = replica.reading.latency or timedelta()
            # Heartbeats and probes often have the same period, so each heartbeat may arrive during the previous probe.
            overlap = latency + (previous.latency or timedelta()) if channel.between_transactions else timedelta()
            if heard is not None and heard > earliest - overlap:
                sampled = heard - latency  # The age was read before the probe ended.
                contact = _Contact(channel.source, sampled if channel.between_transactions else earliest, heard)
            elif connection is None or connection.received.value != _received(channel):
                contact = _Contact(channel.source, earliest, seen)  # A login, or a part of a large transaction.
            else:
                continue
            self._contacts.setdefault(replica.key, {})[channel.name] = contact

    def last_contact(self, replica: Instance, sources: Collection[InstanceKey], after: datetime) -> datetime | None:
        """Return when a replica last received something from these endpoints; None: not provably after a time."""
        contacts = (contact for contact in self._contacts.get(replica.key, {}).values() if contact.source in sources)
        return max((contact.latest_time for contact in contacts if contact.earliest_time > after), default=None)

    def unread_for(self, replica: Instance, after: datetime) -> timedelta:
        """Return for how long in all a server has missed its probes, between a time and its last reading."""
        gaps = self._gaps.get(replica.key, ())
        return sum((end - max(begin, after) for begin, end in gaps if end > after), timedelta())

    def _note_interruptions(self, replica: Instance, seen: datetime) -> None:
        before = self._interrupted.pop(replica.key, {})
        for channel in replica.channels:
            if channel.is_receiving or channel.io_errno:
                continue
            receiver, _ = channel.thread_words
            if known := before.get(channel.name):
                interruption = _Interruption(known.begin_time, _first_seen(known.receiver, receiver, seen))
            elif channel.name in self._connected.get(replica.key, ()):
                interruption = _Interruption(seen, _Since(receiver, seen))
            else:
                continue
            self._interrupted.setdefault(replica.key, {})[channel.name] = interruption

    def reconnecting_for(self, replica: Instance, channel: ReplicationChannel, after: datetime) -> timedelta | None:
        """Return how long an IO thread that was stopped after a time has had its state; None: it has a result."""
        interruption, seen = self._interrupted.get(replica.key, {}).get(channel.name), replica.reading.last_seen_time
        if interruption is None or seen is None or interruption.begin_time < after:
            return None
        return seen - interruption.receiver.time

    def idle_for(self, replica: Instance, channel: ReplicationChannel) -> timedelta:
        """Return how long a connected channel has shown no sign of its source, whether or not one was due."""
        connection, seen = self._connected.get(replica.key, {}).get(channel.name), replica.reading.last_seen_time
        if connection is None or seen is None:
            return timedelta()
        return seen - max(connection.received.time, channel.last_heartbeat_time or connection.received.time)

    def unchanged_for(self, replica: Instance, channel: ReplicationChannel) -> timedelta:
        """Return how long a connected channel has received no event; heartbeats do not count."""
        connection, seen = self._connected.get(replica.key, {}).get(channel.name), replica.reading.last_seen_time
        return timedelta() if connection is None or seen is None else seen - connection.received.time

    def forget(self, key: InstanceKey) -> None:
        self._connected.pop(key, None)
        self._suspected.pop(key, None)
        self._interrupted.pop(key, None)
        self._readings.pop(key, None)
        self._contacts.pop(key, None)
        self._gaps.pop(key, None)
        self._pseudo_gtid.discard(key)

    def silence(self, replica: Instance, channel: ReplicationChannel) -> timedelta | None:
        """Return the minimum time for which a channel has received neither heartbeats nor events; None = unknown.

        The replica reports when the last heartbeat or transaction arrived. A long transaction updates neither time
        while it arrives, so the received position must also be unchanged since an earlier probe. For a new connection,
        the time starts with the connection.
        """
        connection = self._connected.get(replica.key, {}).get(channel.name)
        seen = replica.reading.last_seen_time
        heartbeat = channel.last_heartbeat_time
        if connection is None or seen is None or heartbeat is None or connection.received.value != _received(channel):
            return None
        # The probe read the state of the channel after it had started, not before.
        sampled = seen - (replica.reading.latency or timedelta())
        # An age from a monotonic clock is more reliable than the difference of two timestamps.
        age = sampled - heartbeat if channel.heartbeat_age is None else channel.heartbeat_age
        since = connection.connected_time if channel.between_transactions else connection.received.time
        return max(timedelta(), min(sampled - since, age))

    def standstill(self, instance: Instance) -> timedelta | None:
        """Return for how long the position is known not to have changed; None if it is not suspected or has changed.

        Commits that wait for a replica prove this too. On MariaDB they lock the log, so its position cannot be read.
        """
        since, seen = self._suspected.get(instance.key), _position_time(instance)
        spans = [seen - since.time] if since and seen and since.value == instance.binlog_position else []
        wait, seen = instance.commit_wait, instance.reading.last_seen_time
        if wait is not None and wait.cause is WaitCause.SEMI_SYNC and seen is not None:
            spans.append(seen - wait.begin_time)
        return max(timedelta(), *spans) if spans else None

    def suspect_position(self, instance: Instance) -> None:
        """Start to track the position of the instance; the first-seen time is kept until the position changes."""
        position: BinlogPosition | None = instance.binlog_position
        seen = _position_time(instance)
        if position is None or seen is None:
            self._suspected.pop(instance.key, None)
            return
        self._suspected[instance.key] = _first_seen(self._suspected.get(instance.key), position, seen)

    def suspect_since(self, key: InstanceKey, position: BinlogPosition, seen: datetime) -> None:
        """Restore a suspected position from another memory."""
        self._suspected[key] = _Since(position, seen)

    def note_pseudo_gtid(self, key: InstanceKey, *, present: bool) -> None:
        if present:
            self._pseudo_gtid.add(key)
        else:
            self._pseudo_gtid.discard(key)

    def has_pseudo_gtid(self, key: InstanceKey) -> bool:
        return key in self._pseudo_gtid

    def clear_position(self, key: InstanceKey) -> None:
        """Stop tracking the position: the finding that required it has ended."""
        self._suspected.pop(key, None)


def _connection(before: _Connection | None, channel: ReplicationChannel, seen: datetime) -> _Connection:
    if before is None or before.source != channel.source:
        return _Connection(_Since(_received(channel), seen), channel.source, seen)
    received = _first_seen(before.received, _received(channel), seen)
    return before if received is before.received else _Connection(received, channel.source, before.connected_time)


def _position_time(instance: Instance) -> datetime | None:
    """Return when the binary log position was last read: short probes do not read it."""
    return instance.binlog_position_time or instance.reading.last_seen_time


def _first_seen(before: _Since | None, value: Hashable, seen: datetime) -> _Since:
    return before if before is not None and before.value == value else _Since(value, seen)
