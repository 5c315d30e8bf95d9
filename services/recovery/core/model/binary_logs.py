"""The binary log files of a server, and the disk that they fill."""

from dataclasses import dataclass

from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class LogFile:
    """One binary log file.

    Attributes:
        earlier_gtids: The GTID set of all transactions before this file, purged or not, or None if it was not read.
        is_recent: True if the file may be younger than the policy's minimum age.
    """

    name: str
    size_bytes: int = 0
    earlier_gtids: str | None = None
    is_recent: bool = False


@dataclass(frozen=True, slots=True)
class LogDisk:
    """The file system with the binary logs of a server, as its agent reports it.

    Attributes:
        growth_bytes: The bytes logged in the last seconds: an estimate of the growth until a purge takes effect.
        backlog_bytes: The bytes that a replica must still write to its relay log and its binary log in order to catch
            up.
    """

    directory: str
    size_bytes: int
    free_percent: int
    growth_bytes: int = 0
    backlog_bytes: int = 0

    @property
    def free_bytes(self) -> int:
        return self.share(self.free_percent)

    def share(self, percent: int) -> int:
        """Return a percentage of the file system in bytes."""
        return self.size_bytes * percent // 100


@dataclass(frozen=True, slots=True)
class RunningCopy:
    """A rebuild in progress. The copy will request all transactions that its data lacks.

    Attributes:
        donor_gtids: The donor's GTID set before the copy began, so the copy has at least these. None = unknown: the
            copy has not begun, or a hook makes it, which may restore a backup of any age.
    """

    server: InstanceKey
    donor_gtids: str | None = None


@dataclass(frozen=True, slots=True)
class LogUsage:
    """The binary logs of one server.

    Attributes:
        purgeable_bytes: The size of the oldest files, which no server needs and the minimum age does not protect.
        kept_bytes: The size of all other files except the current file.
        kept_for: Why the oldest kept file is needed, as the words after "kept for", or "" if no file is kept.
        is_purged: True if the policy is about to purge the purgeable files.
        obstacle: Why the policy cannot purge now, as a clause, or "" if it can or there is no policy.
        missing_grants: The statements that would permit recovery's account to purge; empty without a policy.
    """

    total_bytes: int
    purgeable_bytes: int = 0
    kept_bytes: int = 0
    kept_for: str = ""
    is_purged: bool = False
    obstacle: str = ""
    missing_grants: tuple[str, ...] = ()
