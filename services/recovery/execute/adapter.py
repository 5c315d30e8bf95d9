"""What the executor needs from outside: sessions, threads, and the export of binary logs."""

from collections.abc import Callable, Generator
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, Protocol

from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.servers.commit_times import Commit
from services.recovery.core.model.servers.inventory import TableChange
from services.recovery.execute.session import Session
from services.recovery.execute.waiting import RetryPolicy
from services.recovery.export.files import Export
from services.recovery.export.log_starts import LogHead
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.exclusive_resource import Lock
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class Threads(Protocol):
    """A pool of threads, like `ThreadPoolExecutor`."""

    def submit(self, call: Callable[..., Any], /, *arguments: Any) -> Future[Any]: ...

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None: ...


class Adapter(Protocol):
    """Real servers and threads in `mysql/`, or those of the simulator."""

    def session(
        self,
        key: InstanceKey,
        token: int = 0,
        connection: ConnectionSettings | None = None,
        retry: RetryPolicy | None = None,
    ) -> Session:
        """Return a session that is not open. Without a token it only reads; `connection` has other timeouts."""

    def threads(self, name: str, most: int, started: int = 0) -> Threads:
        """Return a pool in which some threads run already; further ones start on demand."""

    def lock(self) -> Lock:
        """Return a mutex for these threads."""

    def wait(self, future: Future[Any], timeout_s: float | None) -> bool:
        """Block one of these threads until a future is done, or until the timeout; return whether it is."""

    async def answered_attempt(self, key: InstanceKey, within: timedelta) -> int | None:
        """Wait until a host accepts or refuses a connection; return the number of the answered attempt, or None.

        0: the first attempt was answered, so the host was reachable: its server is dead, hangs, or is healthy.
        """

    def lookup_hangs(self, key: InstanceKey) -> bool:
        """Return whether this node's name server does not respond to a lookup of a server; blocks up to a second."""

    def is_unresolvable(self, key: InstanceKey, go_on: Callable[[], None]) -> bool:
        """Return whether DNS is down, and not just slow, for a server's name on this node; blocks for some seconds.

        Args:
            go_on: Called during the wait; it may raise an exception to end it.
        """

    def has_expired_password(self, key: InstanceKey, user: str) -> bool:
        """Return whether a server is known to refuse the next login of a replication user for the password's age."""

    def has_other_password(self, key: InstanceKey, user: str, password: str) -> bool:
        """Return whether an account is known to have another password on a server. No login is tried."""

    def end_statement(self, key: InstanceKey, connection_id: int) -> None:
        """Kill the statement of a session if it still holds the lock of executors, or raise `MysqlError`."""

    def changes_data(self, key: InstanceKey, gtid_set: str) -> bool | None:
        """Return whether some transactions in a server's binary log change data, or raise `ExportFailed`."""

    def read_log_head(self, key: InstanceKey, file: str) -> LogHead:
        """Return the beginning of a binary log file, or raise `ExportFailed`."""

    def log_age(self, key: InstanceKey, log: LogFile) -> timedelta:
        """Return how long ago a server began a binary log file, or raise `ExportFailed`."""

    def table_changes(
        self, key: InstanceKey, since: Instance, until: Instance, go_on: Callable[[], None]
    ) -> Generator[TableChange]:
        """Yield the changes that `until` has and `since` lacks, from a server's binary log, or raise `ExportFailed`.

        Args:
            go_on: Called for each event; it may raise an exception to end the reading.
        """

    def commits_backwards(self, key: InstanceKey, go_on: Callable[[], None]) -> Generator[Commit]:
        """Yield the anonymous transactions in a binary log, newest first, or raise `MysqlError` or `NoMatch`.

        Args:
            go_on: Called between requests; it may raise an exception to end the reading.
        """

    def export(
        self, key: InstanceKey, primary: InstanceKey, show: Callable[[str], None], rewound: str, *, is_comparable: bool
    ) -> Export:
        """Write the errant transactions of a server to files, or raise `ExportFailed`; `show` gets the progress."""

    def first_committed(self, key: InstanceKey, tail: bytes) -> str:
        """Return the first transaction of a saved tail whose rows a server has, or nothing; raise `ExportFailed`."""
