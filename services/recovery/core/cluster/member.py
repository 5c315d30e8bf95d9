"""A member of a cluster: its record together with its reading. Pure."""

from __future__ import annotations

import errno
from dataclasses import dataclass

from services.recovery.core.cluster.record import MemberRecord
from services.shared.mysql.extra_transactions import extra_of
from services.shared.mysql.gtid import GtidSet
from services.shared.topology.channel import BINLOG_UNAVAILABLE, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


@dataclass(slots=True)
class Member:
    """A server in the record of its cluster, with what was read of it.

    Attributes:
        record: Only a decision changes it, to take notes, and only on its own copy of the member.
        instance: As last read, at any time; None: it is absent.
        reading: The same, if it responds and the reading counts.
        other_server: Another server that responds at its address.
    """

    record: MemberRecord
    key: InstanceKey
    instance: Instance | None
    reading: Instance | None
    other_server: Instance | None = None

    @property
    def role(self) -> Role:
        return self.record.role

    @property
    def process(self) -> int:
        return self.reading.process if self.reading is not None else 0

    @property
    def position(self) -> str:
        return self.reading.executed_gtid_set if self.reading is not None else ""

    @property
    def is_recorded_process(self) -> bool:
        return self.process == self.record.process != 0

    @property
    def has_restarted(self) -> bool:
        """Whether it responds from another process than the recorded one."""
        return 0 != self.process != self.record.process != 0

    @property
    def is_silent(self) -> bool:
        return self.instance is None or self.instance.reading.has_failed

    @property
    def is_outdated(self) -> bool:
        """Whether its next reading must be awaited."""
        return self.reading is None and not self.is_silent

    @property
    def has_ended(self) -> bool:
        return self.instance is not None and self.instance.reading.error_number == errno.ECONNREFUSED

    @property
    def was_writable(self) -> bool:
        return self.instance is None or not self.instance.read_only

    @property
    def takes_writes(self) -> bool:
        return self.reading is not None and self.reading.takes_writes

    @property
    def is_read_only(self) -> bool:
        return self.reading is not None and self.reading.read_only is True

    @property
    def is_partly_fenced(self) -> bool:
        return self.reading is not None and self.reading.is_partly_fenced

    @property
    def leads(self) -> bool:
        return self.reading is not None and self.reading.leads

    @property
    def replicates(self) -> bool:
        return self.reading is not None and bool(self.reading.sources) and self.reading.replicating

    @property
    def has_started_writable(self) -> bool:
        """Whether it is a replica that was read-only, and that its option file has made writable."""
        is_replica = self.role in (Role.REPLICA, Role.LEFT) and self.reading is not None and bool(self.reading.channels)
        return is_replica and self.has_restarted and not self.is_read_only

    @property
    def is_promoted_by_hand(self) -> bool:
        """Whether it is writable, receives nothing, and is in a state that no restart can cause."""
        reading = self.reading
        if reading is None or not reading.writable or reading.group is not None or self.has_started_writable:
            return False
        return not is_receiving(reading) and (self.is_recorded_process or not reading.channels_in_use)

    def follows(self, source: Member) -> bool:
        """Return whether it is a read-only replica of a member that does not replicate from it in turn."""
        if self.reading is None or source.reading is None or not self.is_read_only:
            return False
        return self.replicates and source.key in self.reading.sources and not source.reading.sources

    def cannot_apply(self, source: Member) -> bool:
        """Return whether its channel from a member has stopped with an error that only a copy removes."""
        channels = self.reading.channels if self.reading is not None else ()
        return any(
            channel.source == source.key and (channel.sql_errno or channel.io_errno in BINLOG_UNAVAILABLE)
            for channel in channels
        )

    def is_in_group_of(self, other: Member) -> bool:
        groups = [server.instance.group if server.instance is not None else None for server in (self, other)]
        return groups[0] is not None and groups[1] is not None and groups[0].name == groups[1].name

    def surplus(self, other: Member) -> GtidSet | None:
        """Return what it had when it was last read, and another member lacks; None = unknown."""
        return extra_of(self.instance, other.instance) if self.instance and other.instance else None


def is_receiving(instance: Instance, source: InstanceKey | None = None) -> bool:
    """Return whether an IO thread of a server is connected: to this source, or to any."""
    return any(channel.io_state is ThreadState.ON and source in (None, channel.source) for channel in instance.channels)
