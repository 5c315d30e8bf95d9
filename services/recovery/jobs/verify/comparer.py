"""Compares one chunk of a table on a primary and its replicas, while clients write.

It takes no lock, stops no applier and keeps no snapshot, so two servers are never read at the same position. Equal
checksums settle a range. Unequal ones may only mean a newer write, so the range is split until its rows can be listed.
Each row that is still unequal is then read repeatedly: it is equal once the replica shows a value that the primary has
shown, and it differs if the primary keeps its value while the replica applies everything and still has another.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

from services.recovery.core.model.servers.inventory import Table, has_persistent_rows, list_volatile_tables
from services.recovery.core.model.verification import MAX_KEYS, Chunk, TableCursor, TableResult
from services.recovery.core.rules.decision.verification import shares_gtids
from services.recovery.jobs.verify import statements
from services.recovery.jobs.verify.statements import Definition, Key, Range, key_of
from services.recovery.ports import ComparisonFailed, ComparisonWaits
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.errors import AccessDenied, MysqlError, PrivilegeMissing, StatementFailed
from services.shared.mysql.privileges import Task, grants_of, missing_privileges, show_own_grants
from services.shared.mysql.results import Row
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.channel import ReplicationFilters
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_CHUNK_S: Final = 0.1
"""The time for which a statement should run. It holds a metadata lock, so DDL waits for as long."""
_FIRST_CHUNK_ROWS: Final = 1000
_STATEMENT_LIMIT: Final = timedelta(seconds=10)
_LISTED_ROWS: Final = 500
_PARTS: Final = 8
_MAX_ROWS_WITHOUT_KEY: Final = 100_000
_MAX_RUNNING_THREADS: Final = 25
"""The default of Percona Toolkit's `--max-load`."""
_MAX_LAG: Final = timedelta(seconds=2)
_STABLE_READINGS: Final = 12
"""A flag that changes at random looks stable and unequal this often in a row with a probability of 2**-35."""
_STABLE_PAUSE_S: Final = 0.03
"""MySQL shows a committed row shortly before its GTID."""
_SETTLE_S: Final = 5.0
_ALTERED: Final = frozenset({1049, 1054, 1146, 1176, 1412})
"""An unknown database, column, table or index, and a changed definition."""
_TOO_SLOW: Final = frozenset({1969, 3024})
_TRANSIENT: Final = frozenset({1040, 1203, 1205, 1213, 1226, 1317})
"""Too many connections, a locked table, and a killed statement."""
_TRUNCATED: Final = 1301
"""A function has returned NULL or a prefix, because its result exceeds `max_allowed_packet`. This is only a warning."""
_INVALID_JSON: Final = 3141
"""The text of a JSON value cannot be parsed again, which follows from such a truncation."""
_MEANWHILE: Final = "it was altered, renamed or dropped meanwhile"
_WHOLE: Final[Key] = ()


class _Session:
    """A connection with a thread of its own, which opens it on demand."""

    def __init__(self, key: InstanceKey, settings: ConnectionSettings) -> None:
        self.key = key
        self._connection = MysqlConnection(key, settings)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="verify")

    async def query(self, *selects: str) -> list[Sequence[Row]]:
        """Return the rows of each statement. Raises `StatementFailed`, and the errors of `TableComparer`."""
        try:
            return await asyncio.wrap_future(self._thread.submit(self._query, selects))
        except (AccessDenied, PrivilegeMissing) as error:
            raise ComparisonFailed(self.key, str(error)) from None
        except MysqlError as error:
            if isinstance(error, StatementFailed) and error.number not in _TRANSIENT:
                raise
            raise ComparisonWaits(str(error), self.key) from None

    def _query(self, selects: Sequence[str]) -> list[Sequence[Row]]:
        if not self._connection.is_open:
            self._connection.open()
            self._connection.query_each(
                "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
                # With an expiry, MySQL stores the estimates of rows, and shows them to all clients for a day.
                "SET sql_big_selects = 1 /*!80003 , information_schema_stats_expiry = 0 */",
            )
        try:
            return self._connection.query_each(*selects)
        except PrivilegeMissing:
            self._connection.quit()  # A session keeps the global privileges that it had at its login.
            raise

    def close(self) -> None:
        self._thread.submit(self._connection.quit)
        self._thread.shutdown(wait=False)


@dataclass(frozen=True, slots=True)
class _Server:
    """A server during one step; `go_on` is called before each round trip."""

    instance: Instance
    session: _Session
    go_on: Callable[[], None]

    @property
    def dialect(self) -> Dialect:
        assert self.instance.flavor is not None
        return Dialect.for_server(self.instance.flavor, self.instance.version)

    async def rows(self, select: str) -> Sequence[Row]:
        self.go_on()
        return (await self.session.query(select))[0]

    async def _checksum_rows(self, select: str, *, uncommitted: bool) -> Sequence[Row]:
        """Return rows with checksums, or raise `_Incomparable` if these omit a value."""
        self.go_on()
        isolation = ("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED",) * uncommitted
        too_long = _Incomparable(f"a value exceeds the max_allowed_packet of {self.session.key}")
        try:
            *_, rows, warnings = await self.session.query(*isolation, select, "SHOW WARNINGS")
        except StatementFailed as error:
            raise too_long if error.number == _INVALID_JSON else error from None
        if any(warning["Code"] == _TRUNCATED for warning in warnings):
            raise too_long
        return rows

    async def value(self, select: str) -> Any:
        """Return the last column of the first row."""
        return [*(await self.rows(select))[0].values()][-1]

    async def definition(self, table: Table) -> Definition | None:
        self.go_on()
        return statements.definition_of(table, await self.session.query(*statements.select_definition(table)))

    async def sum(self, definition: Definition, span: Range, *, uncommitted: bool = False) -> tuple[int, int]:
        """Return the number of rows in a range, and their checksum."""
        (row,) = await self._checksum_rows(definition.select_sum(span), uncommitted=uncommitted)
        return int(row["n"]), int(row["crc"] or 0)

    async def checksums(self, select: str, *, uncommitted: bool = False) -> dict[Key, int]:
        return {key_of(row): row["crc"] for row in await self._checksum_rows(select, uncommitted=uncommitted)}

    async def boundary(self, definition: Definition, span: Range, row_count: int) -> Key:
        """Return the key after this many rows of a range, or the end of the range."""
        return next(map(key_of, await self.rows(definition.select_boundary(span, row_count))), span[1])


type _Read = Callable[[_Server, Collection[Key], bool], Awaitable[Mapping[Key, Hashable]]]
"""Returns the values of keys on a server, with uncommitted changes if the last argument is true."""


@dataclass(slots=True)
class _Pair:
    """The comparison of a chunk on one replica; `busy` are rows that have changed at every reading."""

    primary: _Server
    replica: _Server
    different: list[Key] = field(default_factory=list)
    busy: list[Key] = field(default_factory=list)

    async def catch_up(self) -> None:
        """Wait until the replica has applied what the primary has now, or raise `ComparisonWaits`."""
        primary, replica = self.primary, self.replica
        if not shares_gtids(replica.instance, primary.instance):
            (end,) = await primary.rows(primary.dialect.show_binary_log_status)
            channel = replica.instance.channels[0].name
            wait = replica.dialect.wait_for_position(end["File"], int(end["Position"]), channel, _MAX_LAG).text
        elif primary.dialect.mariadb:
            # The wait knows only replicated transactions, and not those that a former primary has written itself.
            position, logged = await _all(*(server.value("SELECT @@gtid_binlog_pos") for server in (primary, replica)))
            wanted = ",".join(sorted(set(position.split(",")) - set(logged.split(","))))
            wait = replica.dialect.wait_for_gtids(wanted, _MAX_LAG).text
        else:
            wait = replica.dialect.wait_for_gtids(await primary.value("SELECT @@gtid_executed"), _MAX_LAG).text
        if await replica.value(wait) != 0:
            raise ComparisonWaits(f"{replica.session.key} lags", replica.session.key)

    async def confirm_missing(self, original: Definition, missing: str) -> TableResult | None:
        """Return the result for a table or a column that the replica lacks. Without rows, it lacks no data."""

        async def read(server: _Server, *_: object) -> Mapping[Key, Hashable]:
            return {_WHOLE: original.missing_in(await server.definition(original.table))}

        if not await self.primary.boundary(original, (_WHOLE, _WHOLE), 1):
            return None
        await self._settle([_WHOLE], read)
        reason = f"the replica lacks {missing}" if self.different else _MEANWHILE
        return TableResult(str(original.table), bool(self.different), reason)

    async def narrow(self, definition: Definition, span: Range, row_count: int) -> None:
        """Find the rows that differ in a range whose sums were unequal; the primary has this many there."""

        async def read_sum(server: _Server, _: object, uncommitted: bool) -> Mapping[Key, Hashable]:
            return {_WHOLE: await server.sum(definition, span, uncommitted=uncommitted)}

        if definition.index is None:
            return await self._settle([_WHOLE], read_sum)
        if row_count <= _LISTED_ROWS:
            return await self._compare_rows(definition, span)
        low, end = span
        while len(self.different) < MAX_KEYS:
            high = await self.primary.boundary(definition, (low, end), row_count // _PARTS + 1)
            await self.catch_up()
            original, copy = await _all(*(side.sum(definition, (low, high)) for side in (self.primary, self.replica)))
            if original != copy:
                await self.narrow(definition, (low, high), original[0])
            if (low := high) == end:
                break
        return None

    async def _compare_rows(self, definition: Definition, span: Range) -> None:
        async def read(server: _Server, keys: Collection[Key], uncommitted: bool) -> Mapping[Key, Hashable]:
            return await server.checksums(definition.select_keys(keys), uncommitted=uncommitted)

        limit = 4 * _LISTED_ROWS
        original = await self.primary.checksums(definition.select_range(span, limit))
        await self.catch_up()
        copy = await self.replica.checksums(definition.select_range(span, limit))
        suspects = [key for key in original | copy if original.get(key) != copy.get(key)]
        for start in range(0, len(suspects), _LISTED_ROWS):
            if len(self.different) < MAX_KEYS:
                await self._settle(suspects[start : start + _LISTED_ROWS], read)
        if limit in (len(original), len(copy)) and not self.different:
            raise ComparisonWaits(f"many rows are being inserted into {definition.table}")

    async def _settle(self, suspects: Sequence[Key], read: _Read) -> None:
        """Read values until each is equal, different or busy. An absent value is None."""
        stable_counts = dict.fromkeys(suspects, 0)
        originals, copies = ({key: set[Hashable]() for key in suspects} for _ in range(2))
        deadline_s = monotonic_s() + _SETTLE_S
        while stable_counts:
            before = await read(self.primary, stable_counts, False)
            await self.catch_up()
            copy = await read(self.replica, stable_counts, False)
            # A replica can apply a commit that still waits for its acknowledgement on the primary.
            after = await read(self.primary, stable_counts, True)
            for key in list(stable_counts):
                originals[key] |= {before.get(key), after.get(key)}
                copies[key].add(copy.get(key))
                count = (stable_counts.pop(key) + 1) * (before.get(key) == after.get(key))
                if originals[key] & copies[key]:
                    continue
                if count >= _STABLE_READINGS:
                    self.different.append(key)
                elif count or monotonic_s() < deadline_s:
                    stable_counts[key] = count
                else:
                    self.busy.append(key)
            if stable_counts and all(stable_counts.values()):
                await asyncio.sleep(_STABLE_PAUSE_S)

    def result(self, definition: Definition) -> TableResult | None:
        keys = self.different or self.busy
        shown = tuple(definition.shown(key) for key in keys[:MAX_KEYS] if key != _WHOLE)
        reason = "rows differ" if self.different else "rows change too often"
        return TableResult(str(definition.table), bool(self.different), reason, shown) if keys else None


class MysqlComparer:
    """A `TableComparer` with one connection to each server."""

    def __init__(self, settings: ConnectionSettings) -> None:
        self._settings = replace(settings, statement_limit=_STATEMENT_LIMIT, read_timeout=2 * _STATEMENT_LIMIT)
        self._sessions: dict[InstanceKey, _Session] = {}
        self._chunk_rows: dict[Table, int] = {}

    def close(self) -> None:
        for session in self._sessions.values():
            session.close()

    def _server(self, instance: Instance, go_on: Callable[[], None]) -> _Server:
        if instance.key not in self._sessions:
            self._sessions[instance.key] = _Session(instance.key, self._settings)
        return _Server(instance, self._sessions[instance.key], go_on)

    async def tables(self, instance: Instance, go_on: Callable[[], None]) -> Mapping[Table, int]:
        server = self._server(instance, go_on)
        try:
            grants = grants_of([await server.rows(show) for show in show_own_grants(server.dialect)])
            is_revoked = any(grant.startswith("REVOKE SELECT") for grant in grants)
            if is_revoked or "SELECT" in missing_privileges(grants, [Task.PROBE], server.dialect):
                # The server would not list the tables that the account may not read.
                raise ComparisonFailed(instance.key, f"{self._settings.user} lacks SELECT ON *.* on {instance.key}")
            return {
                Table(database["name"], row["name"]): int(row["n"] or 0)
                for database in await server.rows(statements.DATABASES)
                for row in await server.rows(statements.select_tables(database["name"]))
            }
        except StatementFailed as error:
            raise ComparisonFailed(instance.key, str(error)) from None

    async def compare(
        self, primary: Instance, replicas: Sequence[Instance], cursor: TableCursor, go_on: Callable[[], None]
    ) -> Mapping[InstanceKey, Chunk]:
        source, table = self._server(primary, go_on), Table(cursor.database, cursor.table)
        pairs = {replica.key: _Pair(source, self._server(replica, go_on)) for replica in replicas}
        chunks: dict[InstanceKey, Chunk] = {}
        try:
            if (count := int(await source.value("SHOW GLOBAL STATUS LIKE 'Threads_running'"))) > _MAX_RUNNING_THREADS:
                raise ComparisonWaits(f"{primary.key} is busy, with {count} running threads")
            definition = await source.definition(table)
            if not cursor.last_key:
                await _require_logged(source, table)
            if definition is None:
                raise _Incomparable(_MEANWHILE)
            if list_volatile_tables({table: definition.engine}):
                result = TableResult(str(table), False, "a restart empties a MEMORY table", transient_rows=True)
                return dict.fromkeys(pairs, Chunk(result=result))
            if not (definition.engine and has_persistent_rows(definition.engine)):
                return dict.fromkeys(pairs, Chunk())
            groups = defaultdict[Definition, dict[InstanceKey, _Pair]](dict)
            for key, pair in pairs.items():
                await pair.catch_up()
                copy = await pair.replica.definition(table)
                if (missing := definition.missing_in(copy)) or copy is None:
                    chunks[key] = Chunk(result=await pair.confirm_missing(definition, missing))
                else:
                    groups[definition.shared_with(copy)][key] = pair
            # A failure ends the table for the remaining groups, so those with the primary's definition come first.
            for shared in sorted(groups, key=lambda shared: shared != definition):
                chunks |= await self._compare_rows(source, groups[shared], shared, cursor)
            return chunks
        except StatementFailed as error:
            if error.number in _TOO_SLOW and (row_count := self._chunk_rows.get(table, _FIRST_CHUNK_ROWS)) > 1:
                self._chunk_rows = {table: max(row_count // 10, 1)}
                raise ComparisonWaits(f"{error.endpoint} is slow") from None
            # The text of an error may quote a value.
            reason = _MEANWHILE if error.number in _ALTERED else f"{error.endpoint} returns error {error.number}"
        except _Incomparable as error:
            reason = str(error)
        except ValueError:
            reason = "the type of its key is not supported"
        return dict.fromkeys(pairs, Chunk(result=TableResult(str(table), False, reason))) | chunks

    async def _compare_rows(
        self, source: _Server, pairs: Mapping[InstanceKey, _Pair], definition: Definition, cursor: TableCursor
    ) -> dict[InstanceKey, Chunk]:
        table = definition.table
        if cursor.definition not in ("", definition.digest):
            raise _Incomparable(_MEANWHILE)
        size = self._chunk_rows.get(table, _FIRST_CHUNK_ROWS) if definition.index else _MAX_ROWS_WITHOUT_KEY + 1
        high = await source.boundary(definition, (cursor.last_key, _WHOLE), size)
        if high and definition.index is None:
            raise _Incomparable(f"it has no key, and more than {_MAX_ROWS_WITHOUT_KEY:,} rows")
        if high and high == cursor.last_key:
            raise _Incomparable("the order of its key is not supported")
        await _all(*(pair.catch_up() for pair in pairs.values()))
        span, start_s = (cursor.last_key, high), monotonic_s()
        rest = replace(cursor, last_key=high, definition=definition.digest) if high else None
        # At the same moment, because each write between two readings costs a split.
        servers = (source, *(pair.replica for pair in pairs.values()))
        try:
            original, *copies = await _all(*(server.sum(definition, span) for server in servers))
        except _Incomparable as error:  # Later chunks may still show a difference.
            return dict.fromkeys(pairs, Chunk(0, rest, TableResult(str(table), False, str(error))))
        self._chunk_rows = {table: max(int(size * min(max(_CHUNK_S / (monotonic_s() - start_s), 0.25), 2)), 1)}
        for pair, copy in zip(pairs.values(), copies, strict=True):
            if copy != original:
                await pair.narrow(definition, span, original[0])
        return {key: Chunk(original[0], rest, pair.result(definition)) for key, pair in pairs.items()}


class _Incomparable(Exception):
    """A table cannot be compared; the text is the reason."""


async def _require_logged(primary: _Server, table: Table) -> None:
    for row in await primary.rows(primary.dialect.show_binary_log_status):
        logged, ignored = (tuple(filter(None, row[name].split(","))) for name in ("Binlog_Do_DB", "Binlog_Ignore_DB"))
        if ReplicationFilters(logged, ignored).exclude(*table):
            raise _Incomparable("a filter of the primary's binary log excludes it")


async def _all[T](*calls: Awaitable[T]) -> list[T]:
    """Return the results of calls that run side by side. An error is raised when all have ended."""
    results = []
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results
