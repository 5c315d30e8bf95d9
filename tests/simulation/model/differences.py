"""How flavors and versions differ. The model has no other branch on them, except for the form of GTIDs and of rows."""

from copy import replace
from dataclasses import dataclass
from typing import Final

from services.shared.mysql.dialect import Dialect
from services.shared.topology.server import Flavor


@dataclass(frozen=True, slots=True)
class Release:
    """One version of a server. The tests are in `tests/contract/test_contract_server_model.py`.

    Attributes:
        binds_administrators: It has `super_read_only`; otherwise privileged accounts write despite `read_only`. See
            `test_binds_administrators`.
        shows_waiting_commits: Its position includes the commits that wait for an acknowledgement. See
            `test_shows_waiting_commits`.
        kill_ends_wait: A plain `KILL`, which primacy never sends, ends a wait for an acknowledgement. See
            `test_kill_ends_wait`.
        shutdown_acknowledges: A normal shutdown reports success to the clients of all waiting commits; otherwise to all
            of a commit group but one. See `test_shutdown_acknowledges`.
        falls_back_at_once: If it is not to wait without replicas, it reports a fallback as soon as it lacks them. See
            `test_falls_back_at_once`.
        keeps_relay_log: The relay log survives a restart, and a start of both threads. See `test_keeps_relay_log`.
        logs_filtered: It logs an empty transaction in place of one that a filter excludes. See `test_logs_filtered`.
        syncs_channel: A change of its channel survives a power cut. Not tested: the lab cannot cut the power of a disk.
            MariaDB 10.11 was measured on ext4 and XFS, shut down without a flush of their logs (`FS_IOC_SHUTDOWN`).
        failed_set_counts: `read_only` counts as set by a statement even if that statement fails. See
            `test_failed_set_counts`.
        wait_point: The default of `rpl_semi_sync_source_wait_point`. See `test_wait_point`.
        retry_count: The default number of attempts to connect to a source. See `test_retry_count`; MariaDB does not
            report it, so its value is the default of `--master-retry-count`.
        fatal_error: The error of an IO thread whose source cannot send what it lacks. See `test_fatal_error`.
    """

    flavor: Flavor
    version: str
    binds_administrators: bool
    shows_waiting_commits: bool
    kill_ends_wait: bool
    shutdown_acknowledges: bool
    falls_back_at_once: bool
    keeps_relay_log: bool
    logs_filtered: bool
    syncs_channel: bool
    failed_set_counts: bool
    wait_point: str
    retry_count: int
    fatal_error: int

    @property
    def mariadb(self) -> bool:
        return self.flavor is Flavor.MARIADB

    @property
    def series(self) -> tuple[int, ...]:
        return tuple(map(int, self.version.split(".")[:2]))

    @property
    def dialect(self) -> Dialect:
        return Dialect.for_server(self.flavor, self.version)


MYSQL_8_4: Final = Release(
    Flavor.MYSQL,
    "8.4.2",
    binds_administrators=True,
    shows_waiting_commits=False,
    kill_ends_wait=False,
    shutdown_acknowledges=True,
    falls_back_at_once=True,
    keeps_relay_log=True,
    logs_filtered=True,
    syncs_channel=True,
    failed_set_counts=False,
    wait_point="AFTER_SYNC",
    retry_count=10,
    fatal_error=13114,
)
MYSQL_8_0: Final = replace(MYSQL_8_4, version="8.0.33", retry_count=86_400)
MARIADB_10_11: Final = Release(
    Flavor.MARIADB,
    "10.11.18-MariaDB",
    binds_administrators=False,
    shows_waiting_commits=True,
    kill_ends_wait=True,
    shutdown_acknowledges=False,
    falls_back_at_once=False,
    keeps_relay_log=False,
    logs_filtered=False,
    syncs_channel=False,
    failed_set_counts=True,
    wait_point="AFTER_COMMIT",
    retry_count=100_000,
    fatal_error=1236,
)
MARIADB_11_8: Final = replace(MARIADB_10_11, version="11.8.9-MariaDB")

RELEASES: Final = {Flavor.MYSQL: (MYSQL_8_0, MYSQL_8_4), Flavor.MARIADB: (MARIADB_10_11, MARIADB_11_8)}
"""Two consecutive series of each flavor, the older one first."""
