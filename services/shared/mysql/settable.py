"""The variables that `primacy preflight --apply` sets, with their prices. Recovery refuses all others. Pure.

Left out are those that must change in an order across servers (`binlog_format`, `gtid_mode`), that belong to the
durability (semi-sync) or to a fence (`offline_mode`), and that differ between servers (`server_id`).
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from services.shared.mysql.durable_settings import DURABLE_SETTINGS


class Settable(NamedTuple):
    """A variable.

    Attributes:
        values: A regular expression for the values that it may get.
        at_start: The running server keeps its value.
    """

    values: str
    price: str
    at_start: bool = False


_READ_ONLY: Final = Settable("ON", "a restarted primary takes no writes until primacy has opened it", at_start=True)
_LOG: Final = Settable("ON", "a replica writes each transaction to its own binary log", at_start=True)
_NET_TIMEOUT: Final = Settable("10", "a replica reconnects when its source is silent for about 10 s")
_LIMIT: Final = Settable("[1-9][0-9]{0,9}", "clients can use as much memory as on the primary")
SETTABLE: Final[Mapping[str, Settable]] = {
    "read_only": _READ_ONLY,
    "super_read_only": _READ_ONLY,
    **{name: Settable(setting.value, setting.price) for name, setting in DURABLE_SETTINGS.items()},
    "log_replica_updates": _LOG,
    "log_slave_updates": _LOG,
    "replica_net_timeout": _NET_TIMEOUT,
    "slave_net_timeout": _NET_TIMEOUT,
    "max_connections": _LIMIT,
    "max_allowed_packet": _LIMIT,
    "binlog_expire_logs_seconds": Settable("604800", "the disk must hold the binary logs of a week"),
    "relay_log_recovery": Settable("ON", "a restarted replica fetches its relay log again", at_start=True),
}
