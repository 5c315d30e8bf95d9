"""Replication channels, the edges of the replication graph, and binary log positions.

Unknown values are `None` or empty, never zero: a value that was not read must not count as good.
"""

import enum
import glob
import re
from dataclasses import dataclass
from datetime import datetime, timedelta
from fnmatch import fnmatchcase
from typing import Final

from services.shared.topology.key import InstanceKey
from services.shared.topology.value import Value, altered

REASONABLE_LAG = timedelta(seconds=10)
"""The default of the setting `analysis.reasonable_replication_lag`."""

BINLOG_UNAVAILABLE: Final = frozenset({1236, 13114})
"""Errors of an IO thread whose source has purged what the replica needs, or does not know its position."""
ACCOUNT_ERRORS: Final = frozenset({
    1045, 1698, 1820, 1862,  # Wrong or expired password.
    1129, 1130,  # Host blocked or not allowed.
    3118, 3955, 4150, 4151,  # Account locked.
    1251, 1524, 2059, 2061, 3159,  # Authentication method or TLS required; 2061 follows a new password without TLS.
})  # fmt: skip
"""Errors of a login that last until the account or the channel is changed."""
NO_PUBLIC_KEY: Final = 2061
"""The source requires a password, but the channel has neither TLS nor a key to encrypt it."""
TLS_REQUIRED: Final = 3159
"""The server has `require_secure_transport`, and the client has not used TLS."""
OFFLINE_MODE: Final = 3032
"""The server is in `offline_mode`, and the account is no administrator."""
UNKNOWN_HOST_ERROR: Final = 2005
"""The error of an IO thread that cannot resolve the name of its source."""
TOO_MANY_CONNECTIONS: Final = frozenset({1040, 1203, 1226})
LOCK_ERRORS: Final = frozenset({1205, 1213})
"""A lock wait timeout and a deadlock. The transaction was rolled back, so it can be applied again."""
AFTER_OTHER_WORKER: Final = frozenset({1964, 3030})
"""Errors of a parallel worker that has stopped only because an earlier transaction has failed."""
UNREADABLE_RELAY_LOG: Final = frozenset({1594, 1872, 13121, 13124})
"""Errors of an applier that cannot open or parse its relay log."""
NO_CONFLICT_ERRORS: Final = LOCK_ERRORS | AFTER_OTHER_WORKER | UNREADABLE_RELAY_LOG | {
    3, 1021, 1114,  # A disk or a table is full.
    1053, 1317, 1756, 1927,  # The applier was killed.
    1290, 1792, 1836,  # The server is fenced.
}  # fmt: skip
"""Errors of an applier that no skipped transaction would end."""
NETWORK_ERRORS: Final = frozenset({1158, 1159, 1160, 1161, 2002, 2003, 2004, 2005, 2006, 2012, 2013, 2026, 2055})
"""Errors of a failed or lost connection: broken packets, and errors of the client library."""
SHORTEST_RETRY_PERIOD: Final = timedelta(minutes=10)
"""A replica that stops its connection attempts sooner does not outlast a network outage."""


class BinlogPosition(Value, frozen=True):
    """A binary log position. Compare with `follows`, never as text: `.1000000` comes after `.999999`."""

    file: str
    position: int

    @property
    def base_name(self) -> str:
        return self._key()[0]

    @property
    def file_number(self) -> int:
        """The number at the end of the file's name; 0 if it has none."""
        return self._key()[1]

    def follows(self, other: BinlogPosition) -> bool:
        """Return whether this position is strictly after `other` in the same log (base name, number, offset)."""
        return self._key() > other._key()

    def files_after(self, other: BinlogPosition) -> int | None:
        """Return how many files of a log have been started since a position; None: it is of another log."""
        (base, number, _), (other_base, other_number, _) = self._key(), other._key()
        return number - other_number if base == other_base else None

    def _key(self) -> tuple[str, int, int]:
        base, _, number = self.file.rpartition(".")
        is_number = number.isdecimal() and len(number) < 20  # A hostile server can report any name.
        return (base, int(number), self.position) if is_number else (self.file, 0, self.position)


class ThreadState(enum.Enum):
    """State of one replication thread; only `ON` counts as running."""

    UNKNOWN = "unknown"
    OFF = "off"
    ON = "on"
    CONNECTING = "connecting"


@dataclass(frozen=True, slots=True)
class ApplierWorker:
    """Last error of one applier worker of a channel."""

    worker_id: int
    error_number: int
    error: str


@dataclass(frozen=True, slots=True)
class TlsProfile:
    """TLS settings of a channel; empty = not set, `cipher_suites` None = the server's default."""

    ca_file: str = ""
    ca_path: str = ""
    certificate_file: str = ""
    key_file: str = ""
    ciphers: str = ""
    crl_file: str = ""
    crl_path: str = ""
    versions: str = ""
    cipher_suites: str | None = None
    verify_server_certificate: bool = False


@dataclass(frozen=True, slots=True)
class ReplicationFilters:
    """Replication filters of a channel; all empty = none. The fields are those of `topology.proto`."""

    do_databases: tuple[str, ...] = ()
    ignore_databases: tuple[str, ...] = ()
    do_tables: tuple[str, ...] = ()
    ignore_tables: tuple[str, ...] = ()
    wild_do_tables: tuple[str, ...] = ()
    wild_ignore_tables: tuple[str, ...] = ()
    rewrite_databases: tuple[str, ...] = ()
    do_domain_ids: tuple[int, ...] = ()
    ignore_domain_ids: tuple[int, ...] = ()
    ignore_server_ids: tuple[int, ...] = ()

    @property
    def ambiguous_rules(self) -> list[str]:
        """The rules that are evidently only a part of one: servers list names without quotes, joined with commas."""
        tables = (*self.do_tables, *self.ignore_tables, *self.wild_do_tables, *self.wild_ignore_tables)
        rewrites = (rule for rule in self.rewrite_databases if rule.count("->") != 1)
        return [*(rule for rule in tables if "." not in rule), *rewrites]

    def exclude(self, database: str, table: str) -> bool:
        """Return whether the changes of a table do not arrive under its name.

        The order is that of "How Servers Evaluate Replication Filtering Rules" in the MySQL manual.
        """
        name = f"{database}.{table}"
        if any(database in rule.split("->") for rule in self.rewrite_databases):
            return True
        if database not in self.do_databases if self.do_databases else database in self.ignore_databases:
            return True
        if name in self.do_tables or name in self.ignore_tables:
            return name not in self.do_tables
        if _is_like(name, self.wild_do_tables):
            return False
        return _is_like(name, self.wild_ignore_tables) or bool(self.do_tables or self.wild_do_tables)


def _is_like(name: str, patterns: tuple[str, ...]) -> bool:
    def translated(token: re.Match[str]) -> str:
        return {"%": "*", "_": "?"}.get(token[0]) or glob.escape(token[0][-1])

    return any(fnmatchcase(name.lower(), re.sub(r"\\?.", translated, pattern.lower())) for pattern in patterns)


@dataclass(frozen=True, slots=True)
class ChannelSettings:
    """Configuration of a channel; None = not supported by the server. The fields are those of `topology.proto`."""

    user: str = ""
    connect_retry: timedelta | None = None
    retry_count: int | None = None
    tls_profile: TlsProfile | None = None
    compression_algorithms: str = ""
    zstd_level: int | None = None
    filters: ReplicationFilters | None = None
    bind: str = ""
    network_namespace: str = ""
    public_key_path: str = ""
    get_public_key: bool | None = None
    privilege_checks_user: str = ""
    require_row_format: bool | None = None
    require_primary_key_check: str = ""
    gtid_only: bool | None = None
    source_auto_failover: bool | None = None
    assign_gtids: str = ""
    parallel_mode: str = ""


class ReplicationChannel(Value, frozen=True):
    """One channel of a replica: an edge of the replication graph. The fields are those of `topology.proto`."""

    source: InstanceKey
    name: str = ""
    source_uuid: str = ""
    io_state: ThreadState = ThreadState.UNKNOWN
    sql_state: ThreadState = ThreadState.UNKNOWN
    io_errno: int = 0
    io_error: str = ""
    sql_errno: int = 0
    sql_error: str = ""
    lag: timedelta | None = None
    """As the server reports it. Ask `known_lag`."""
    sql_delay: timedelta = timedelta()
    gtid_positioning: bool = False
    using_gtid: str = ""
    received_gtid_set: str = ""
    read_position: BinlogPosition | None = None
    executed_position: BinlogPosition | None = None
    last_heartbeat_time: datetime | None = None
    heartbeat_period: timedelta | None = None
    tls: bool = False
    settings: ChannelSettings | None = None
    heartbeat_age: timedelta | None = None
    received_heartbeat_count: int | None = None
    query_lag: timedelta | None = None
    remaining_delay: timedelta | None = None
    failed_workers: tuple[ApplierWorker, ...] = ()
    applied_age: timedelta | None = None
    between_transactions: bool = False
    configured_source: InstanceKey | None = None
    """The configured endpoint, if the source is known under a different one."""
    source_server_id: int = 0
    never_started: bool = False
    used_up_attempts: bool = False
    retry_period: timedelta | None = None
    runs_until: bool = False
    idle_time: datetime | None = None
    is_relay_log_full: bool = False

    @property
    def endpoint(self) -> InstanceKey:
        """The endpoint in the server's configuration."""
        return self.configured_source or self.source

    def from_source(self, source: InstanceKey) -> ReplicationChannel:
        return altered(self, source=source, configured_source=None)

    @property
    def names_source(self) -> bool:
        """Whether it has a source: `//host` is a detached one; an empty host, `_` or port 0 means none."""
        host = self.source.host
        return host not in ("", "_") and not host.startswith("//") and self.source.port != 0

    @property
    def known_lag(self) -> timedelta | None:
        """Its lag: from the operator's lag query if that works, else as the server reports it; None = not known."""
        return self.lag if self.query_lag is None else self.query_lag

    @property
    def reported_lag(self) -> timedelta | None:
        """The server's own `Seconds_Behind_Source`; None = it does not replicate. For the lag, ask `known_lag`."""
        return self.lag

    @property
    def excess_lag(self) -> timedelta | None:
        """The part of its lag that its configured delay does not explain; None = not known."""
        return None if (lag := self.known_lag) is None else max(lag - self.sql_delay, timedelta())

    @property
    def applier_backlog(self) -> timedelta | None:
        """How far its applier is behind its own relay log, beyond its delay; None = not known.

        This is no lag: a lag query also counts what has not arrived yet, and grows while the source is down.
        """
        return None if self.lag is None else max(self.lag - self.sql_delay, timedelta())

    def lags(self, limit: timedelta = REASONABLE_LAG) -> bool:
        """Return whether its lag is known to exceed a limit and its delay."""
        return (lag := self.known_lag) is not None and lag > limit + self.sql_delay

    # A thread whose state is not known neither runs nor is stopped.

    @property
    def is_receiving(self) -> bool:
        """Whether its IO thread is connected to the source."""
        return self.io_state is ThreadState.ON

    @property
    def is_connecting(self) -> bool:
        """Whether its IO thread runs without a connection, and tries to get one."""
        return self.io_state is ThreadState.CONNECTING

    @property
    def is_receiver_stopped(self) -> bool:
        """Whether its IO thread is stopped, so that nothing more can arrive."""
        return self.io_state is ThreadState.OFF

    @property
    def is_applying(self) -> bool:
        """Whether its SQL thread runs."""
        return self.sql_state is ThreadState.ON

    @property
    def is_applier_stopped(self) -> bool:
        """Whether its SQL thread is stopped, with or without an error."""
        return self.sql_state is ThreadState.OFF

    @property
    def has_applier_failed(self) -> bool:
        """Whether an error has stopped its SQL thread."""
        return self.sql_errno != 0 and not self.is_applying

    @property
    def has_stopped_thread(self) -> bool:
        """Whether at least one of its threads is stopped."""
        return self.is_receiver_stopped or self.is_applier_stopped

    @property
    def is_stopped(self) -> bool:
        """Whether both of its threads are stopped."""
        return self.is_receiver_stopped and self.is_applier_stopped

    @property
    def is_stopped_by_hand(self) -> bool:
        """Whether a thread is stopped, and neither has an error."""
        return self.has_stopped_thread and not (self.io_errno or self.sql_errno)

    @property
    def is_login_refused(self) -> bool:
        """Whether it keeps connecting to a source that refuses its account."""
        return self.is_connecting and self.has_account_error

    @property
    def thread_words(self) -> tuple[str, str]:
        """The states of its IO thread and its SQL thread, for people."""
        return self.io_state.value, self.sql_state.value

    @property
    def applier_errors(self) -> set[int]:
        """The error numbers with which the applier and its workers have stopped; empty while it runs."""
        if self.sql_state is ThreadState.ON:
            return set()
        return {self.sql_errno, *(worker.error_number for worker in self.failed_workers)} - {0}

    @property
    def has_given_up_lock(self) -> bool:
        """Whether the applier has stopped only because of a lock, so that a start can succeed."""
        errors = self.applier_errors
        return not errors.isdisjoint(LOCK_ERRORS) and errors <= LOCK_ERRORS | AFTER_OTHER_WORKER

    @property
    def replicating(self) -> bool:
        """Whether both threads are running, according to the server."""
        return self.io_state is ThreadState.ON and self.sql_state is ThreadState.ON

    @property
    def has_running_thread(self) -> bool:
        """Whether one of its threads is known to run or to be connecting."""
        return self.is_receiving or self.is_connecting or self.is_applying

    @property
    def is_receiver_stopped_cleanly(self) -> bool:
        """Whether its IO thread is stopped without an error."""
        return self.is_receiver_stopped and not self.io_errno

    @property
    def has_given_up_connecting(self) -> bool:
        """Whether its IO thread, if stopped, has run out of connection attempts.

        The error number is not enough: a thread that an operator stops between two attempts keeps its error too.
        """
        if self.io_errno not in NETWORK_ERRORS | TOO_MANY_CONNECTIONS:
            return False
        return self.used_up_attempts or (self.retry_period is not None and self.retry_period < SHORTEST_RETRY_PERIOD)

    @property
    def has_network_error(self) -> bool:
        """Whether its connection, or its last attempt to connect, has failed in the network."""
        return self.io_errno in NETWORK_ERRORS

    @property
    def has_account_error(self) -> bool:
        """Whether the source refused its last login for good. The error remains when the IO thread is stopped."""
        return self.io_errno in ACCOUNT_ERRORS

    @property
    def cannot_resolve_source(self) -> bool:
        """Whether its last connection attempt failed at the DNS lookup."""
        return self.io_errno == UNKNOWN_HOST_ERROR

    @property
    def source_lacks_binlogs(self) -> bool:
        """Whether the source has purged the binary logs that it needs, or does not know its position."""
        return self.io_errno in BINLOG_UNAVAILABLE

    @property
    def has_stale_read_position(self) -> bool:
        """Whether it has applied more than it reports as received.

        MySQL 8.0 stores the read position only every 10,000 events (`sync_source_info`), and reports the stored one
        after a crash, unless it has `relay_log_recovery`.
        """
        read, executed = self.read_position, self.executed_position
        if read is None or executed is None or self.io_state is ThreadState.ON:
            return False
        return executed.base_name == read.base_name and executed.follows(read)


class UpstreamState(enum.Enum):
    """What an operator has decided about an upstream; described in `topology.proto`."""

    FOUND = "found"
    ACCEPTED = "accepted"
    REMOVED = "removed"


@dataclass(frozen=True, slots=True)
class Upstream:
    """A channel from outside a cluster, as its record has it. The fields are those of `topology.proto`."""

    channel: ReplicationChannel
    state: UpstreamState = UpstreamState.FOUND
    password_name: str = ""
    stopped: bool = False
    server_uuid: str = ""
    skip_login_check: bool = False
