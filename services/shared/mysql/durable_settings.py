"""The dynamic variables, besides semi-sync, on which strict durability depends. Pure.

This one list serves the trial of the default, the reconciliation, the option file, `preflight` and the undo.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from services.shared.topology.server import FLUSHING_AT_COMMIT, Flavor


class DurableSetting(NamedTuple):
    """A variable with the value that primacy gives it.

    Attributes:
        flavor: The only flavor that has it; None: both have.
        also_safe: Other values that primacy leaves alone.
        slows_commits: The trial of the default durability times commits with it.
    """

    value: str
    price: str
    flavor: Flavor | None = None
    also_safe: tuple[str, ...] = ()
    slows_commits: bool = False

    def accepts(self, value: str) -> bool:
        """Return whether a value, as `SHOW VARIABLES` has it, is safe."""
        return value.upper() in (self.value, *self.also_safe)


_FLUSH: Final = DurableSetting("1", "each commit waits for the disk", slows_commits=True)
DURABLE_SETTINGS: Final[Mapping[str, DurableSetting]] = {
    "sync_binlog": _FLUSH,
    "innodb_flush_log_at_trx_commit": _FLUSH._replace(also_safe=tuple(map(str, FLUSHING_AT_COMMIT))),
    "gtid_strict_mode": DurableSetting("ON", "a write on a replica stops its applier", Flavor.MARIADB),
    # With IGNORE_ERROR, a primary closes its binary log at a write error, and commits without any replica.
    "binlog_error_action": DurableSetting(
        "ABORT_SERVER", "the server stops if it cannot write its binary log", Flavor.MYSQL
    ),
    # Each waiting commit keeps its thread. With the usual 500 ms, the session that would end the wait gets none.
    "thread_pool_stall_limit": DurableSetting(
        "10", "a thread pool adds a thread when a statement has run for 10 ms", Flavor.MARIADB, tuple("123456789")
    ),
}
POOL_WITHOUT_ADMIN_PORT: Final = {"thread_handling": "pool-of-threads", "extra_port": "0"}
"""Only a server with these values needs `thread_pool_stall_limit`."""


def without_unused_variables(values: Mapping[str, str]) -> dict[str, str]:
    """Return a server's variables without those of the thread pool, except a stall limit on which it depends."""
    needs_stall_limit = POOL_WITHOUT_ADMIN_PORT.items() <= values.items()
    unused = {*POOL_WITHOUT_ADMIN_PORT} if needs_stall_limit else {*POOL_WITHOUT_ADMIN_PORT, "thread_pool_stall_limit"}
    return {name: value for name, value in values.items() if name not in unused}


def safe_values_of(flavor: Flavor | None) -> dict[str, str]:
    """Return the values for the variables that the servers of a flavor have."""
    return {name: setting.value for name, setting in DURABLE_SETTINGS.items() if setting.flavor in (None, flavor)}
