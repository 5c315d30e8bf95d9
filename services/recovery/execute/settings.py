"""Settings of everything that talks to servers: accounts, timeouts, numbers of threads."""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

from services.recovery.execute.accounts import Credentials
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.snapshot import TopologySnapshot


@dataclass(frozen=True, slots=True)
class StepLimits:
    """Timeouts of steps; only `write_block` is a setting."""

    statement: timedelta = timedelta(seconds=5)
    """Longest time for a statement that changes a server. At most half of the shortest hold that covers it."""
    freeze: timedelta = timedelta(seconds=1)
    """Longest wait until the received position of a replica no longer changes, and until a MariaDB replica has applied
    its relay log. The time that its threads need to stop does not count."""
    replica: timedelta = timedelta(seconds=5)
    """Longest time in which a failover waits for one replica to stop receiving and to report its position, or to begin
    its promotion; then it goes on without that replica. A healthy one needs 10 ms, and 3 s if the host of the primary
    has vanished. Also how long any step waits for an answer, unless it has a timeout of its own."""
    stop: timedelta = timedelta(milliseconds=250)
    """How long a failover waits for replication to stop. A thread that is connecting to a vanished host stops after 2 s
    (MySQL 9.7, MariaDB 10.11) or a minute (MariaDB 11.8); the server completes the stop without a client.
    """
    stopping: timedelta = timedelta(seconds=8)
    """The same for a step that requires stopped replication: twice this time fits each hold."""
    fence_statement: timedelta = timedelta(seconds=1)
    connect_wait: timedelta = timedelta(seconds=3)
    """Longest time for a re-pointed replica to connect to the new primary."""
    lock_out: timedelta = timedelta(milliseconds=100)
    """Short enough for the lease to outlast it without a hold, which could not have been committed in advance."""
    semi_sync: timedelta = timedelta(seconds=2)
    """A source that stops waiting for acknowledgements waits for the thread that receives them, up to a second."""
    flush: timedelta = timedelta(seconds=10)
    """Longest time to sync the logs after a backlog; up to a whole binary log may be in the page cache."""
    block_wait: timedelta = timedelta(seconds=1)
    """How long a switchover waits for statements and locks that keep the primary from becoming read-only; then their
    sessions are killed. Whole seconds, because servers use this unit."""
    lag_at_block: timedelta = timedelta(milliseconds=100)
    """Writes are blocked only if the new primary applies the current transactions of the old one within this time."""
    write_block: timedelta = timedelta(seconds=5)
    """Longest wait for the new primary while writes are blocked; then the old one is made writable again."""
    long_transaction: timedelta = timedelta(seconds=10)
    """A switchover does not kill a transaction with changes that is older than this, however few they are."""


@dataclass(frozen=True, slots=True)
class ExecutorSettings:
    """Connection settings and timeouts.

    Attributes:
        fence_timeout: Longest time for a failed primary to accept a connection.
        server_threads: Threads for replicas and new primaries.
        fence_threads: Threads for failed primaries.
        store_ids: Returns `NodeState.store_ids`, by which a session tells the claims of this group from others.
    """

    connection: ConnectionSettings
    limits: StepLimits = field(default_factory=StepLimits)
    fence_timeout: timedelta = timedelta(milliseconds=100)
    server_threads: int = 16
    fence_threads: int = 4
    credentials: Credentials = field(default_factory=Credentials)
    servers: Callable[[], TopologySnapshot] = TopologySnapshot
    store_ids: Callable[[], frozenset[str]] = frozenset
    export_dir: Path = Path("exports")
