"""The persistent connection to one server, and its last results. Blocking: only one thread may use it at a time."""

import errno
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.discovery.convert import instance_to_bytes
from services.discovery.core.detectors.commit_progress import CommitProgress
from services.discovery.core.detectors.log_gaps import LogGaps
from services.discovery.core.detectors.log_order import (
    select_first_events,
    with_last_state_before_writes,
    with_state_before_writes,
)
from services.discovery.core.detectors.read_only_writes import ReadOnlyWrites
from services.discovery.core.detectors.semi_sync_waits import SemiSyncWaits
from services.discovery.core.detectors.setbacks import (
    find_gtids_at_start,
    find_truncated_log_end,
    needs_log_sizes,
    select_after_reset,
    select_log_head,
)
from services.discovery.core.model import ProbeDepth, ProbeFailure, ProbeResult
from services.discovery.core.probes import observe
from services.discovery.core.probes.replica_reports import (
    Row,
    has_unnamed_replicas,
    may_count_client_twice,
    with_distinct_clients,
)
from services.discovery.core.probes.statements import (
    MANDATORY_STATEMENTS,
    SELECT_SEMI_SYNC_CLIENTS,
    choose_follow_up_statements,
    choose_statements,
    describe_gap,
    select_dynamic,
    suggest_grant,
)
from services.discovery.core.scheduling.baseline import Baseline, Response
from services.discovery.ports import Clock
from services.discovery.probe_calls import not_understood
from services.shared.mysql.binlog import EVENTS_UP_TO_FIRST_GTID, MIN_EVENTS_UP_TO_FIRST_GTID, first_listed_gtid
from services.shared.mysql.blockers import select_blocker
from services.shared.mysql.commit_waits import active, select_disk_activity, select_sessions, wait_cause
from services.shared.mysql.connect import AnswerPending, ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.errors import (
    AccessDenied,
    ConnectionLost,
    DowngradeRefused,
    InvalidResponse,
    KeyRefused,
    MysqlError,
    NotMysql,
    PrivilegeMissing,
    ResultTooLong,
    ServerTimeout,
    ServerUnreachable,
    StatementFailed,
    error_kind,
)
from services.shared.mysql.read_only import read_only_of
from services.shared.mysql.replication_status import ContactTimes
from services.shared.mysql.results import Columns, LazyRows, ResultsBroken
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey, is_loopback_host
from services.shared.topology.process import has_restarted
from services.shared.topology.reading import FailureKind, ReadingGap, SuspicionCause
from services.shared.topology.server import WaitCause
from services.shared.topology.value import Value, altered
from services.shared.topology.version import parse_version

log = logging.getLogger(__name__)

_KINDS: Final = {
    AccessDenied: FailureKind.ACCESS_DENIED,
    KeyRefused: FailureKind.ACCESS_DENIED,
    DowngradeRefused: FailureKind.ACCESS_DENIED,
    PrivilegeMissing: FailureKind.PRIVILEGE_MISSING,
    ServerUnreachable: FailureKind.UNREACHABLE,
    ServerTimeout: FailureKind.TIMEOUT,
    ConnectionLost: FailureKind.LOST,
    NotMysql: FailureKind.NOT_MYSQL,
    InvalidResponse: FailureKind.NOT_UNDERSTOOD,
    ResultTooLong: FailureKind.NOT_UNDERSTOOD,
}
_NUMBERED_KINDS: Final = {
    **dict.fromkeys((1040, 1203, 1226), FailureKind.SATURATED),
    **dict.fromkeys((1205, 1969, 3024), FailureKind.TIMEOUT),
    2005: FailureKind.NAME_NOT_RESOLVED,
}
"""Lock wait and statement timeouts count as timeouts, although the server itself reports them."""
_MISSHAPEN: Final = (LookupError, TypeError, ValueError, ArithmeticError, AttributeError)
"""Exceptions that unexpected rows can raise; they count as a failure of the server and must not stop the probes."""
_ABOUT_REPLICAS: Final = frozenset({"replicas", "dump_threads", "dump_uuids"})
"""Results that are only understood together."""
_COMPARED: Final = _ABOUT_REPLICAS | {"replication"}
"""Results that are expensive to parse and usually unchanged since the last probe."""
_OLDEST_EVENTS: Final = "SHOW BINLOG EVENTS LIMIT {}"
_MAX_BYTES: Final = 1 << 20
"""Maximum size of the data that a server reports about itself, without GTID sets."""
_NEED_DISK: Final = frozenset(
    {"binary_log", "oldest_events", "events", "settings", "replicas", "dump_threads", "skip_trace"}
)
"""Statements that need the binary log or a temporary file, or whose result is incomplete without one that does."""
_NEED_STATUS: Final = frozenset({"status", "process", "wsrep", "disk_activity", "thread_starts"})
"""Statements that read status variables. On MariaDB, each of them waits while a commit is inside the storage engine."""
_NO_DISK_ACTIVITY: Final[Sequence[Row]] = ({"written": 0, "row_count": 0},)
"""What that wait shows: this part of a commit is short whatever its size, unless the write of a page does not end."""
_SERVER_SHUTDOWN: Final = 1053
_MAX_HANGING: Final = 3
"""Maximum number of sessions that probes leave on a server."""
_KEPT: Final = _COMPARED | {
    "dynamic",
    "binary_log",
    "commit_waits",
    "heartbeats",
    "semi_sync",
    "status",
    "skip_trace",
    "thread_starts",
}
"""Results that are cached in parsed form for the next probe; rarely read ones would only use memory."""


class ServerReading(Value, frozen=True):
    """The result of reading a server.

    Attributes:
        outcome: The instance as the server reported it, or the failure.
        gaps: Values that could not be read although the server responds.
        peer: The remote address of the connection; empty = unknown.
    """

    outcome: Instance | ProbeFailure
    gaps: tuple[ReadingGap, ...] = ()
    peer: str = ""


class Session:
    """The persistent connection to one server."""

    def __init__(
        self,
        key: InstanceKey,
        settings: ConnectionSettings,
        clock: Clock,
        columns: Columns,
        stored: Instance | None = None,
    ) -> None:
        """Create a session without a connection; `stored` is the last reading from before this node started."""
        self.key = key
        # Below the deadline of a probe (the read timeout), so that a statement that waits for a lock fails instead of
        # hanging.
        self._settings = replace(
            settings,
            statement_limit=settings.read_timeout * 2 / 3,
            multi_statements=True,
            max_address_age=timedelta.max,  # The last lookup is as old as the connection, and probes only read.
        )
        self._clock = clock
        self._columns = columns
        self._connection: MysqlConnection | None = None
        self.connection_count = 0
        """Number of connections that were opened so far."""
        self._dialect: Dialect | None = None
        self._last = Instance(key)
        self._rows: dict[str, LazyRows] = {}
        self._signs = ContactTimes()
        self._writes = ReadOnlyWrites()
        self._log_gaps = LogGaps(stored)
        self._commits = CommitProgress()
        self._semi_sync_waits = SemiSyncWaits()
        self._begin_time = clock.utc_now()
        self._connection_id = 0
        self._is_fresh = True
        """Whether this connection has not been read in full yet, so that a restart may still be unnoticed."""
        self._peer = ""
        self._has_reported_shutdown = False
        self._hanging: list[int] = []  # Sessions of earlier probes that may still run on the server.
        self._gaps: dict[str, ReadingGap] = {}
        self._too_long: dict[str, ReadingGap] = {}  # Until the next full probe, over any connection.
        self._logged: set[str] = set()
        self._aborted = False
        self._waits = True
        self._in_one_trip = False
        self._newest_rows: Mapping[str, LazyRows] = {}  # Of the last response, unless that was a failure.
        self._watched: Mapping[str, str] = {}  # The statements of `watch`.
        self.baseline: Baseline | None = None

    def begin(self, elapsed_s: float = 0.0) -> None:
        """Announce a reading: `abort` applies to it from now on, even if its thread starts later.

        Args:
            elapsed_s: The time since `watch` has sent its statements.
        """
        self._aborted = False
        self._begin_time = self._clock.utc_now() - timedelta(0, elapsed_s)
        self.baseline, self._newest_rows = None, {}

    def watch(self, origin: bytes) -> bool:
        """Send a routine probe for `peek`, without waiting; False if the last reading is no `baseline` for it."""
        if self._connection is None or self._dialect is None or not self._in_one_trip or self._hanging or self._gaps:
            return False
        if self.baseline is None:
            self._watched = self._statements(self._dialect, ProbeDepth.ROUTINE, fresh=False)
            if not self._watched.keys() - {"commit_waits"} <= self._newest_rows.keys():
                return False
            rows = {name: result for name, result in self._newest_rows.items() if name in self._watched}
            try:
                self.baseline = Baseline(self._last, rows, origin, stands_still=self._commits.stands_still)
            except (ResultsBroken, *_MISSHAPEN):
                return False
        return self.baseline.origin == origin and self._connection.ask(*self._watched.values())

    def peek(self) -> Mapping[str, LazyRows] | None:
        """Return the results of `watch` by name; see `MysqlConnection.peek`."""
        assert self._connection is not None
        if (results := self._connection.peek(self._columns, list(map(self._newest_rows.get, self._watched)))) is None:
            return None
        self._newest_rows = dict(zip(self._watched, results, strict=True))
        return self._newest_rows

    def discard(self) -> None:
        """End the probe of `watch`. Otherwise `answer` or `read` continues it."""
        assert self._connection is not None
        self._connection.discard()

    def parse(self, response: Response) -> ProbeResult:
        """Return a response that `baseline` has kept as a result. It is unchanged, so it needs no further statement."""
        assert self._dialect is not None
        rows, now, status = response.rows, response.finish_time, response.rows.get("status", ())
        times = response.started_ns, response.finished_ns, now
        result = ProbeResult(self.key, ProbeDepth.ROUTINE, self._last, *times, (), self._peer, response.late_ns)
        try:
            seen = self._writes.with_write_time(self._observed(self._dialect, rows, now), (), now)
            seen = self._log_gaps.with_skip_trace(seen)
            seen = self._commits.with_commit_wait(self._last, seen, None, (), status, now)
            self._last = self._semi_sync_waits.with_wait_start_time(seen, status, now - result.latency)
        except (ResultsBroken, *_MISSHAPEN) as error:
            return altered(result, outcome=not_understood(error))
        self._rows |= rows
        return altered(result, outcome=self._last)

    def ask(self, depth: ProbeDepth) -> bool:
        """Send the queries of a reading without waiting; False if only `read`, which blocks, can do it.

        When data has arrived, `answer` reads it. The event loop may do this a moment late, so bursts do not use this
        method.
        """
        connection = self._connection
        if depth is ProbeDepth.BURST or not self._in_one_trip or connection is None or self._dialect is None:
            return False
        if self._hanging:
            return False
        if depth is ProbeDepth.FULL and self._gaps:
            return False  # Statements that were rejected are tried again, which takes several round trips.
        return connection.ask(*self._allowed(self._statements(self._dialect, depth, fresh=False)).values())

    @property
    def is_unanswered(self) -> bool:
        """Whether no part of the response to `ask` has arrived."""
        return self._connection is not None and self._connection.is_unanswered

    @property
    def progress(self) -> int:
        """Grows while the server responds: see `MysqlConnection.progress`; readable from any thread."""
        return 0 if self._connection is None else self._connection.progress

    def answer(self, depth: ProbeDepth) -> ServerReading | None:
        """Return the response to `ask` without waiting; None if it is incomplete: then `read` waits for the rest."""
        self._waits = False
        try:
            return self.read(depth)
        except AnswerPending:
            return None
        finally:
            self._waits = True

    def read(self, depth: ProbeDepth) -> ServerReading:
        """Read the server; blocks. Never raises: errors are returned as the outcome."""
        try:
            instance = self._read(depth)
            return ServerReading(instance, tuple(self._gaps.values()), self._peer)
        except MysqlError as error:
            kind = _NUMBERED_KINDS.get(error.number) or _KINDS.get(type(error), FailureKind.REFUSED)
            if isinstance(error, PrivilegeMissing):
                self.close(politely=True)  # A session keeps the global privileges that it had at its login.
            is_ending = self._has_reported_shutdown and error.number == errno.ECONNREFUSED
            return ServerReading(
                ProbeFailure(kind, error.number, error.problem[:1024], bool(error.completed), is_ending)
            )
        except _MISSHAPEN as error:
            self.close()
            return ServerReading(not_understood(error))
        finally:
            if self._aborted:
                self.close()  # Closed here, because the prober may have ended in the meantime.

    def _read(self, depth: ProbeDepth) -> Instance:
        """Read the server, without lists that are too long: any account that may replicate can register replicas."""
        if depth is ProbeDepth.FULL and self._waits:
            self._too_long.clear()
        known = len(self._too_long)
        while True:
            try:
                return self._read_once(depth)
            except ResultTooLong:
                if len(self._too_long) == known:
                    raise
                known = len(self._too_long)

    def _read_once(self, depth: ProbeDepth) -> Instance:
        if self._connection is not None and self._connection.is_open:
            if depth is ProbeDepth.FULL and self._lacks_privilege and (renewed := self._reconnect(self._connection)):
                return self._read_over(renewed, depth)
            try:
                return self._read_over(self._connection, depth)
            except ConnectionLost as lost:  # It may have been closed long ago, so a new connection is tried.
                self._has_reported_shutdown = lost.number == _SERVER_SHUTDOWN
        return self._read_over(self._connect(), depth)

    @property
    def _lacks_privilege(self) -> bool:
        return any(error_kind(refused.error_number) is PrivilegeMissing for refused in self._gaps.values())

    def _reconnect(self, working: MysqlConnection) -> MysqlConnection | None:
        """Replace a connection to get privileges that were granted since its login; None if the old one is kept.

        A server that refuses new logins, for example at `max_connections`, must not count as failed for that.
        """
        if not self._waits:
            return None
        self._connection = None
        try:
            renewed = self._connect()
        except MysqlError:
            self.close()
            self._connection = working
            return None
        working.quit()
        return renewed

    def _connect(self) -> MysqlConnection:
        if not self._waits:
            raise AnswerPending
        self.close()
        connection = MysqlConnection(self.key, self._settings)
        self._connection = connection
        self.connection_count += 1
        self._is_fresh, self._in_one_trip = True, False
        self._writes = ReadOnlyWrites()  # The server may have been writable since the last connection.
        if self._aborted:
            raise ServerTimeout(str(self.key), 0, "no answer in time")
        connection.open()
        self._has_reported_shutdown = False
        if self._connection_id:
            self._hanging = [*self._hanging[:_MAX_HANGING], self._connection_id]
        self._connection_id, self._peer = connection.connection_id, connection.peer
        version = connection.server_version
        try:
            parse_version(version)
        except ValueError:
            raise InvalidResponse(str(self.key), 0, f"the server version {version!r} cannot be parsed") from None
        self._dialect = connection.dialect
        self._gaps = dict(self._too_long)
        return connection

    def _read_over(self, connection: MysqlConnection, depth: ProbeDepth) -> Instance:
        dialect, fresh = self._dialect, self._is_fresh
        assert dialect is not None
        if depth is ProbeDepth.FULL:
            self._gaps = dict(self._too_long)
        if self._hanging:
            self._check_hanging(connection, dialect)
        rows = self._run(connection, self._statements(dialect, depth, fresh=fresh))
        if "oldest_events" in rows and self._is_exposed:
            rows["oldest_events"] = self._read_up_to_first_gtid(connection, rows["oldest_events"])
        static = rows["static"][0] if "static" in rows else None
        if static is not None and self._last.server_uuid != observe.parse_server_uuid(self.key, static):
            self._last = Instance(self.key)
        deep, now = static is not None, self._clock.utc_now()
        seen = self._observed(dialect, rows, now)
        unnamed = has_unnamed_replicas(rows.get("replicas")) or ("replicas" in self._gaps and deep)
        read = rows.keys() | self._gaps.keys()
        asked = choose_follow_up_statements(
            dialect,
            seen,
            unnamed_replicas=unnamed,
            new_replicas="dump_uuids" not in read and self._has_new_replicas(rows.get("replicas", ())),
            new_starts="skip_trace" not in read and self._has_new_starts(rows.get("thread_starts")),
            heartbeats_read="heartbeats" in read,
            status_read="status" in read,
        )
        if not self._hanging and may_count_client_twice(self._last, seen):
            asked["semi_sync_clients"] = SELECT_SEMI_SYNC_CLIENTS
        if not self._hanging:
            asked |= select_after_reset(dialect, self._last, seen, has_position="binary_log" in read)
        if select_events := self._writes.select_events(seen):
            asked["binlog_events"] = select_events
        if not self._hanging and not self._is_exposed and (select_first := select_first_events(self._last, seen)):
            asked["first_events"] = select_first
        cause = wait_cause(dialect.flavor, rows.get("commit_waits", ()), log_locked=bool(self._hanging))
        if cause in (WaitCause.STORAGE, WaitCause.UNKNOWN):
            asked["disk_activity"] = select_disk_activity(dialect, rows["commit_waits"])
        if self._commits.needs_blocker(self._last, cause) and (select := select_blocker(dialect, rows["commit_waits"])):
            asked["blocker"] = select
        further, now = (self._run(connection, asked), self._clock.utc_now()) if asked else ({}, now)
        events = further.pop("binlog_events", ())
        first_events = further.pop("first_events", ()) if "first_events" in asked else None
        activity = further.pop("disk_activity", _NO_DISK_ACTIVITY if self._status_hangs else ())
        blocker = further.pop("blocker", ())
        client_threads = further.pop("semi_sync_clients", ())
        if further:
            rows |= further
            seen = self._observed(dialect, rows, now)
        seen = with_distinct_clients(seen, client_threads)
        if fresh and has_restarted(self._last, seen):
            seen = self._with_state_at_start(connection, seen)
        if deep:
            seen = altered(seen, has_tls=connection.is_encrypted if self._settings.tls else None)
        if deep:  # Another error, such as a timeout behind waiting commits, does not last.
            gap = self._gaps.get("binary_log")
            seen = altered(seen, has_unread_log=gap is not None and error_kind(gap.error_number) is PrivilegeMissing)
        if fresh:
            self._log_gaps.begin_after_restart(self._last, seen)
        if self._log_gaps.is_searching:
            self._search_log_gaps(connection, seen, depth)
        seen = self._log_gaps.with_skip_trace(seen)
        seen = with_state_before_writes(self._last, seen, first_events)
        if self._is_exposed:
            seen = with_last_state_before_writes(self._last, seen)
        seen = self._writes.with_write_time(seen, events, now)
        seen = self._commits.with_commit_wait(self._last, seen, cause, activity, rows.get("status", ()), now, blocker)
        seen = self._semi_sync_waits.with_wait_start_time(seen, rows.get("status", ()), self._begin_time)
        has_follow_ups = bool(asked.keys() - {"dump_uuids"}) or self._log_gaps.is_searching
        self._in_one_trip = not has_follow_ups and not any(one.idle for one in seen.replica_reports)
        size = sum([len(result.raw) for result in rows.values()])
        if size > _MAX_BYTES // 4 and size - _size_of_sets(seen) > _MAX_BYTES // 4:
            _check_size(seen)
        self._newest_rows = {name: result for name, result in rows.items() if name in _KEPT}
        self._rows |= self._newest_rows
        self._last = seen
        self._is_fresh = fresh and self._status_hangs  # The process was left out then.
        return seen

    @property
    def _is_exposed(self) -> bool:
        """Whether the connection crosses a network without TLS, although the settings ask for that."""
        connection = self._connection
        if connection is None or self._settings.tls is None:
            return False
        return not connection.is_encrypted and not is_loopback_host(connection.peer)

    def _read_up_to_first_gtid(self, connection: MysqlConnection, events: LazyRows) -> LazyRows:
        """Return the oldest events, one more at a time: the statement behind the first GTID may contain a hash."""
        for count in range(len(events) + 1, EVENTS_UP_TO_FIRST_GTID + 1):
            if len(events) < max(count - 1, MIN_EVENTS_UP_TO_FIRST_GTID) or first_listed_gtid(events) is not None:
                break
            events = self._run(connection, {"oldest_events": _OLDEST_EVENTS.format(count)}).get("oldest_events", events)
        return events

    def _statements(self, dialect: Dialect, depth: ProbeDepth, *, fresh: bool) -> Mapping[str, str]:
        statements = choose_statements(dialect, depth, self._last, fresh=fresh)
        if "oldest_events" in statements and self._is_exposed:
            statements = {**statements, "oldest_events": _OLDEST_EVENTS.format(MIN_EVENTS_UP_TO_FIRST_GTID)}
        if self._hanging:
            statements = {name: sql for name, sql in statements.items() if name not in _NEED_DISK}
        if self._hanging or self._commits.stands_still:
            statements = {**statements, "commit_waits": select_sessions(dialect)}
        return statements

    def _check_hanging(self, connection: MysqlConnection, dialect: Dialect) -> None:
        """Find the sessions of earlier probes that still run; raise `ServerTimeout` if this probe must not continue.

        The binary log status waits for a mutex that a commit holds while it writes. No timeout, disconnect or `KILL`
        ends that wait. A primary is then read without it; a replica counts as failed, so that it is not promoted. The
        role is queried each time: otherwise a replica that was promoted since its last reading would stay failed.
        """
        rows = self._run(connection, {"commit_waits": select_sessions(dialect), "dynamic": select_dynamic(dialect)})
        sessions, (read_only, _) = rows.get("commit_waits", ()), read_only_of(rows["dynamic"][0])
        own = {int(session["Id"]) for session in active(sessions) if session["User"] == self._settings.user}
        self._hanging = sorted(own.intersection(self._hanging) - {self._connection_id})
        is_replica = read_only and self._last.channels
        if len(self._hanging) >= (1 if is_replica else _MAX_HANGING):
            problem = f"an earlier probe still hangs in session {self._hanging[0]}: check the server's disk"
            raise ServerTimeout(str(self.key), 0, problem)

    def _with_state_at_start(self, connection: MysqlConnection, restarted: Instance) -> Instance:
        """Return a server with what its binary log shows about the moment of its restart."""

        def read(name: str, statement: str) -> Sequence[Row]:
            return self._run(connection, {name: statement}).get(name, ()) if statement and not self._hanging else ()

        logs = read("binlog_sizes", "SHOW BINARY LOGS") if needs_log_sizes(self._last, restarted) else ()
        restarted = altered(restarted, truncated_log_end=find_truncated_log_end(self._last, logs))
        log_head = read("binlog_head", select_log_head(restarted))
        return altered(restarted, restart_gtid_set=find_gtids_at_start(restarted, log_head))

    def _search_log_gaps(self, connection: MysqlConnection, replica: Instance, depth: ProbeDepth) -> None:
        """List pieces of a restarted replica's binary log for a fifth of the probe's time; a burst lists only one."""
        end_time = self._begin_time + self._settings.read_timeout / 5
        if self._log_gaps.needs_log_sizes and not self._hanging:
            logs = self._run(connection, {"binlog_sizes": "SHOW BINARY LOGS"})
            self._log_gaps.record_log_sizes(logs.get("binlog_sizes", ()))
        while connection.is_open and not self._hanging and (piece := self._log_gaps.choose_piece(replica)):
            events = None
            try:
                with suppress(PrivilegeMissing, StatementFailed):
                    (events,) = connection.read_each(self._columns, piece.statement)
            finally:  # Also after a timeout, so that the next probe asks for less.
                self._log_gaps.record_piece(events)
            if depth is ProbeDepth.BURST or self._clock.utc_now() > end_time:
                break

    def _has_new_starts(self, starts: Sequence[Row] | None) -> bool:
        before = self._rows.get("thread_starts", ())
        return starts is not None and starts is not before and not self._hanging and list(starts) != list(before)

    def _has_new_replicas(self, replicas: Sequence[Row]) -> bool:
        """Return whether the replicas that read the binary log must be told apart from others (again)."""
        before = self._rows.get("replicas", ())
        changed = replicas is not before and list(replicas) != list(before)
        return bool(replicas) and (changed or any(report.idle for report in self._last.replica_reports))

    def _observed(self, dialect: Dialect, rows: Mapping[str, LazyRows], now: datetime) -> Instance:
        """Return the instance from rows. Except in a full probe, what has not changed is not converted again."""
        before = self._rows
        given: dict[str, Sequence[Row] | None] = dict(rows)
        given.pop("commit_waits", None)
        del given["dynamic"]
        static = given.pop("static", None)
        if static is None:
            for name in _COMPARED & rows.keys():
                if rows[name] is before.get(name):
                    del given[name]
            if not _ABOUT_REPLICAS.isdisjoint(given):
                given |= {name: rows.get(name, before.get(name)) for name in _ABOUT_REPLICAS}
        probe_rows = observe.ProbeRows(rows["dynamic"][0], static=None if static is None else static[0], **given)
        signs = None if dialect.names_transactions else self._signs
        return observe.parse_probe(self._last, dialect.flavor, probe_rows, now, signs)

    def _run(self, connection: MysqlConnection, statements: Mapping[str, str]) -> dict[str, LazyRows]:
        """Run statements in as few round trips as possible; one that the server rejects is omitted from now on."""
        rows: dict[str, LazyRows] = {}
        left = self._allowed(statements)
        while left:
            names = list(left)
            try:
                before = [self._rows.get(name) for name in left]
                results = connection.read_each(self._columns, *left.values(), before=before, wait=self._waits)
            except (PrivilegeMissing, StatementFailed) as error:
                results = [result for result in error.completed if isinstance(result, LazyRows)]
                refused = names[len(results)]
                if isinstance(error, ResultTooLong) and refused not in MANDATORY_STATEMENTS:
                    self._too_long[refused] = ReadingGap(refused, 0, error.problem)
                if not connection.is_open:
                    raise
                if refused in MANDATORY_STATEMENTS:
                    raise self._with_remedy(error, refused, partial=bool(rows or results)) from None
                self._note_refused(refused, error)
                names.remove(refused)
            rows.update(zip(names, results, strict=False))
            left = {name: left[name] for name in names[len(results) :]}
        return rows

    def _allowed(self, statements: Mapping[str, str]) -> Mapping[str, str]:
        omitted = _NEED_STATUS.union(self._gaps) if self._status_hangs else self._gaps
        return {name: sql for name, sql in statements.items() if name not in omitted} if omitted else statements

    @property
    def _status_hangs(self) -> bool:
        """Whether a second probe of a MariaDB server hangs, although it has left out what needs the disk."""
        return len(self._hanging) > 1 and self._dialect is not None and self._dialect.mariadb

    def _with_remedy(self, error: MysqlError, refused: str, *, partial: bool) -> MysqlError:
        error.completed = error.completed or ([()] if partial else [])
        if isinstance(error, PrivilegeMissing) and (grant := self._remedy(refused)):
            error.problem = f"{error.problem}; on the server: {grant}"
        return error

    def _remedy(self, name: str) -> str:
        assert self._dialect is not None
        return suggest_grant(name, self._settings.user, mariadb=self._dialect.mariadb)

    def _note_refused(self, name: str, error: MysqlError) -> None:
        assert self._dialect is not None
        user, mariadb = self._settings.user, self._dialect.mariadb
        self._gaps[name] = describe_gap(name, error.number, error.problem, user, mariadb=mariadb)
        if name not in self._logged:
            self._logged.add(name)
            fields = {"instance": str(self.key), "what": name, "number": error.number, "error": error.problem[:1024]}
            log.warning("discovery.statement_rejected", extra=fields)

    @property
    def descriptor(self) -> int:
        """File descriptor of the open connection; -1 if there is none."""
        return self._connection.fileno() if self._connection is not None and self._connection.is_open else -1

    def why_readable(self) -> SuspicionCause:
        """Return why an idle connection became readable; must not be called during a reading."""
        if self._connection is not None and self._connection.pending_error():
            return SuspicionCause.KEEPALIVE
        if self._connection is not None and self._connection.has_unread():
            return SuspicionCause.UNASKED_PACKET
        return SuspicionCause.CONNECTION_CLOSED

    def abort(self) -> None:
        """Abort the current reading; callable from any thread."""
        self._aborted = True
        connection = self._connection
        if connection is not None:
            connection.abort()

    def close(self, *, politely: bool = False) -> None:
        """Close the connection; must not be called during a reading."""
        connection, self._connection = self._connection, None
        if connection is not None:
            if politely:
                connection.quit()
            else:
                connection.close()


def _check_size(seen: Instance) -> None:
    """Raise an error if an instance does not fit into a message, or is much larger than those of real servers.

    An oversized instance would break the store and the streams for all other servers.

    Raises:
        ValueError: The instance does not fit, or is too large.
    """
    sets = (seen.executed_gtid_set, seen.purged_gtid_set, *(channel.received_gtid_set for channel in seen.channels))
    size = len(instance_to_bytes(seen)) - sum(map(len, sets))
    if size > _MAX_BYTES:
        raise ValueError(f"{size} bytes without the GTID sets exceed the limit of {_MAX_BYTES}")


def _size_of_sets(seen: Instance) -> int:
    """Return about how many bytes of a server's response were GTID sets; each channel repeats the executed one."""
    received = sum(len(channel.received_gtid_set) for channel in seen.channels)
    return len(seen.executed_gtid_set) * (1 + len(seen.channels)) + received
