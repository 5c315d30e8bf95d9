"""The option file that the agent of a MariaDB server keeps for primacy. Pure. See `docs/how-to/agent.md`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from services.shared.advice.advice import Advice, by_hand
from services.shared.topology.instance import Instance
from services.shared.topology.server import FLUSHING_AT_COMMIT


@dataclass(frozen=True, slots=True)
class OptionFile:
    """What an agent reports about the file.

    Attributes:
        options: The values for the next start of the server, by name.
        installed: The values with which the server has started.
    """

    options: Mapping[str, str] = field(default_factory=dict)
    installed: Mapping[str, str] = field(default_factory=dict)

    def awaits_start(self, name: str) -> bool:
        """Return whether the next start of the server gets a new value of a variable."""
        return name in self.options and self.options[name] != self.installed.get(name)

    def needs_restart(self, server: Instance) -> bool:
        """Return whether a server is known to run without a value that its next start would give it.

        Semi-sync does not count, because primacy also sets it while the server runs.
        """
        settings = server.settings
        is_lacking = {
            "log_bin": server.log_bin is False,
            "log_slave_updates": server.log_replica_updates is False,
            "binlog_format": server.binlog_format not in ("", "ROW"),
            "sync_binlog": settings is not None and settings.sync_binlog not in (None, 1),
            "innodb_flush_log_at_trx_commit": settings is not None
            and settings.flush_log_at_commit not in (None, *FLUSHING_AT_COMMIT),
        }
        return any(lacks and self.awaits_start(name) for name, lacks in is_lacking.items())


def roll_advice(cluster_name: str) -> Advice:
    """Return the advice to restart the MariaDB servers of a cluster, one at a time."""
    return by_hand(
        "restart the servers with their new option files:"
        f" `primacy roll {cluster_name} -- ssh {{host}} sudo systemctl restart mariadb`"
    )
