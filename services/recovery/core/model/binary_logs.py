"""The binary log files of a server, and the disk that they fill."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LogFile:
    """One binary log file.

    Attributes:
        earlier_gtids: The GTID set of all transactions before this file, also the purged ones; None = not read.
        is_recent: It may have been written within the minimum age of the policy.
    """

    name: str
    size_bytes: int = 0
    earlier_gtids: str | None = None
    is_recent: bool = False


@dataclass(frozen=True, slots=True)
class LogDisk:
    """The file system with the binary logs of a server, as its agent reports it.

    Attributes:
        growth_bytes: How much the server has logged in the last seconds, and so may log until a purge takes effect.
        backlog_bytes: How much a replica must still write to its relay log and its binary log in order to catch up.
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
class LogUsage:
    """The binary logs of one server.

    Attributes:
        purgeable_bytes: The size of the oldest files, which no server needs and the minimum age does not protect.
        kept_bytes: The size of all other files except the current one.
        kept_for: What keeps the oldest of these other files, as the object of "kept for"; empty = there are none.
        is_purged: The policy is about to purge the purgeable files.
        obstacle: Why the policy cannot purge now, as a clause; empty = it can, or there is no policy.
    """

    total_bytes: int
    purgeable_bytes: int = 0
    kept_bytes: int = 0
    kept_for: str = ""
    is_purged: bool = False
    obstacle: str = ""
