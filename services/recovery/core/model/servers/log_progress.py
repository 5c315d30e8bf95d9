"""Points in the binary log of a MariaDB primary, each as a file position and as a GTID position. Pure."""

from contextlib import suppress
from dataclasses import dataclass

from services.shared.mysql.extra_transactions import newest_by_server
from services.shared.mysql.foreign_writes import foreign_writes
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class LogProgress:
    """How far a server has got in the primary's log."""

    server: Instance
    position: BinlogPosition | None
    _gtids: str

    @classmethod
    def received_by(cls, replica: Instance, source: InstanceKey) -> LogProgress | None:
        channel = replica.channel_from(source)
        if channel is None or channel.read_position is None:
            return None
        return cls(replica, channel.read_position, channel.received_gtid_set)

    @classmethod
    def applied_by(cls, replica: Instance, source: InstanceKey) -> LogProgress | None:
        """Return how far a replica has applied; None unless its only channel has a stopped IO thread."""
        channel, state = replica.channel_from(source), replica.mariadb_gtid_state
        if channel is None or state is None or channel.executed_position is None or not channel.is_receiver_stopped:
            return None
        return cls(replica, channel.executed_position, state.replica_position) if len(replica.channels) == 1 else None

    @classmethod
    def logged_by(cls, primary: Instance) -> LogProgress:
        return cls(primary, primary.binlog_position, primary.binlog_gtid_position)

    @classmethod
    def replayed_on(cls, primary: Instance) -> LogProgress:
        """Return the GTIDs with other server IDs that a primary has logged itself."""
        return cls(primary, None, foreign_writes(primary))

    def follows(self, other: LogProgress) -> bool:
        return self.position is not None and other.position is not None and self.position.follows(other.position)

    def has_gtids_of(self, other: LogProgress) -> bool:
        return set(self._gtids.split(",")) == set(other._gtids.split(","))

    def find_lowered_since(self, earlier: LogProgress) -> str:
        """Return the first GTID here whose sequence number has not risen since an earlier point; "" if there is none.

        A channel starts at the local writes of its replica, which are not in the primary's log.
        """
        with suppress(ValueError):  # Comparisons report a malformed position.
            before = {
                domain: (writer, number)
                for (domain, writer), number in newest_by_server(earlier._gtids).items()
                if writer != earlier.server.server_id
            }
            for (domain, writer), number in newest_by_server(self._gtids).items():
                if domain in before and (writer, number) != before[domain] and number <= before[domain][1]:
                    return f"{domain}-{writer}-{number}"
        return ""
