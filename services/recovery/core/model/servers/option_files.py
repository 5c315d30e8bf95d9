"""The option file that the agent of a MariaDB server keeps for primacy. Pure. See `docs/how-to/agent.md`."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from services.shared.advice.advice import Advice, by_hand
from services.shared.topology.instance import Instance
from services.shared.topology.server import FLUSHING_AT_COMMIT
from services.shared.wording import quoted


@dataclass(frozen=True, slots=True)
class OptionFile:
    """The content of the option file, as an agent reports it.

    Attributes:
        options: The values for the next start of the server, by name.
        installed: The values with which the server has started.
    """

    options: Mapping[str, str] = field(default_factory=dict)
    installed: Mapping[str, str] = field(default_factory=dict)

    def is_pending_restart(self, name: str) -> bool:
        """Return whether the next start of the server changes the variable `name`."""
        return name in self.options and self.options[name] != self.installed.get(name)

    def needs_restart(self, server: Instance) -> bool:
        """Return whether a server is known to run with a wrong value that its next start would correct.

        Semi-sync does not count, because primacy also sets it while the server runs.
        """
        settings = server.settings
        is_wrong_by_name = {
            "log_bin": server.lacks_binary_log,
            "log_slave_updates": server.omits_replicated_from_log,
            "binlog_format": server.binlog_format not in ("", "ROW"),
            "sync_binlog": settings is not None and settings.sync_binlog not in (None, 1),
            "innodb_flush_log_at_trx_commit": settings is not None
            and settings.flush_log_at_commit not in (None, *FLUSHING_AT_COMMIT),
        }
        return any(is_wrong and self.is_pending_restart(name) for name, is_wrong in is_wrong_by_name.items())


def advise_rolling_restart(cluster_name: str, unit: str = "mariadb") -> Advice:
    """Return the advice to restart the servers of a cluster, one at a time, by the name of their systemd unit."""
    return by_hand(
        "restart the servers with their new option files:"
        f" `primacy roll {quoted(cluster_name)} -- ssh {{host}} sudo systemctl restart {unit}`"
    )
