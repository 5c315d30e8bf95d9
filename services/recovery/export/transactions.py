"""Determines the errant transactions of a server, and reads all of them from its binary log."""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.recovery.export.errors import Incomplete, as_export_failure
from services.recovery.export.events import WITHOUT_CHANGES, Event, gtid_of, parse, uncompressed
from services.recovery.export.statements import Query
from services.shared.mysql.binlog import GTIDS, Kind, listed_earlier_gtids
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.errors import AccessDenied, ConnectionLost, PrivilegeMissing
from services.shared.mysql.extra_transactions import find_missing_by_writer, newest_by_server
from services.shared.mysql.privileges import Task, grant_statement, required_privileges
from services.shared.runtime.clock import utc_now
from services.shared.topology.gtid import GtidSet, MysqlGtidSet, abbreviated
from services.shared.topology.key import InstanceKey

_STATEMENT_LIMIT: Final = timedelta(seconds=10)
_LOGINS: Final = 4
"""A fence spares primacy's sessions, but not one that is still logging in. On a fenced MariaDB replica, each start of
replication ends such sessions twice, and that follows every rejoin."""


@contextmanager
def connected(server: InstanceKey, settings: ConnectionSettings) -> Iterator[MysqlConnection]:
    """Open a session for reading, with times in UTC and a time limit for each statement."""
    wait = 2 * _STATEMENT_LIMIT
    settings = replace(settings, statement_limit=_STATEMENT_LIMIT, read_timeout=wait, write_timeout=wait)
    connection = _log_in(server, replace(settings, program_name="primacy-export"))
    try:
        yield connection
    finally:
        connection.quit()


def _log_in(server: InstanceKey, settings: ConnectionSettings) -> MysqlConnection:
    for _ in range(_LOGINS - 1):
        with suppress(ConnectionLost):
            return MysqlConnection.connect(server, settings)
    return MysqlConnection.connect(server, settings)


@dataclass(frozen=True, slots=True)
class MysqlErrant:
    """Transactions of a MySQL server."""

    gtids: GtidSet

    def __str__(self) -> str:
        return str(self.gtids)

    def __contains__(self, gtid: str) -> bool:
        source, *tag, number = gtid.split(":")  # `parse` would fill its cache with every GTID of the log.
        return self.gtids.has_reached(MysqlGtidSet({(source, "".join(tag)): ((int(number), int(number)),)}))

    def begins_after(self, previous: str) -> bool:
        """Return whether none of them precedes a log file, given the GTIDs in its header."""
        return not self.gtids & MysqlGtidSet.parse(previous)

    def required(self) -> int:
        """Return the number of transactions for which `is_required` holds."""
        return self.gtids.count()

    def is_required(self, gtid: str) -> bool:
        """Return whether one of these transactions is known to exist."""
        return True

    def with_gtids(self, gtids: Iterable[str]) -> MysqlErrant:
        """Return these transactions and further ones."""
        return MysqlErrant(self.gtids | MysqlGtidSet.parse(",".join(gtids)))


@dataclass(frozen=True, slots=True)
class MariadbErrant:
    """Transactions of a MariaDB server: sequence numbers by domain and server ID. Methods as in `MysqlErrant`.

    Other servers have used some numbers of a range, so only its last one is known to exist.
    """

    ranges: Mapping[tuple[int, int], range]

    def __str__(self) -> str:
        return ",".join(f"{domain}-{writer}-{span[0]}-{span[-1]}" for (domain, writer), span in self.ranges.items())

    def __contains__(self, gtid: str) -> bool:
        domain, writer, number = map(int, gtid.split("-"))
        return number in self.ranges.get((domain, writer), ())

    def begins_after(self, previous: str) -> bool:
        newest = newest_by_server(previous)
        return all(newest.get(origin, 0) < span[0] for origin, span in self.ranges.items())

    def required(self) -> int:
        return len(self.ranges)

    def is_required(self, gtid: str) -> bool:
        domain, writer, number = map(int, gtid.split("-"))
        return number == self.ranges[domain, writer][-1]

    def with_gtids(self, gtids: Iterable[str]) -> MariadbErrant:
        ranges = dict(self.ranges)
        for gtid in gtids:
            domain, writer, number = map(int, gtid.split("-"))
            span = ranges.get((domain, writer), range(number, number + 1))
            ranges[domain, writer] = range(min(span.start, number), max(span.stop, number + 1))
        return MariadbErrant(ranges)


type Errant = MysqlErrant | MariadbErrant


def only_on(server: MysqlConnection, other: MysqlConnection) -> Errant:
    """Return the transactions that a server has and another one lacks. The other one is read last."""
    mariadb = Dialect.of_session(server.server_version).mariadb
    if mariadb != Dialect.of_session(other.server_version).mariadb:
        raise Incomplete("the GTIDs of MySQL and MariaDB cannot be compared")
    if not mariadb:
        return MysqlErrant(_logged(server) - _logged(other))
    select = "SELECT CONCAT(@@gtid_binlog_state, ',', @@gtid_slave_pos) AS gtids, @@GLOBAL.server_id AS id"
    state = server.query(select)[0]
    return mariadb_errant(str(state["gtids"]), int(state["id"]), str(other.query(select)[0]["gtids"]))


def mariadb_errant(state: str, server_id: int, other_state: str) -> MariadbErrant:
    """Return the transactions in the GTID state of a server that another state lacks."""
    return MariadbErrant(find_missing_by_writer(state, server_id, other_state))


def _logged(server: MysqlConnection) -> GtidSet:
    """Return the executed GTIDs, and those of commits that are logged and wait for an acknowledgement."""
    (state,), (executed,) = server.query_each(
        "SELECT @@GLOBAL.gtid_owned AS owned, @@server_uuid AS uuid, @@gtid_mode AS mode",
        "SELECT @@GLOBAL.gtid_executed AS gtids",
    )
    if state["mode"] != "ON":
        raise Incomplete(f"{server.key} has gtid_mode={state['mode']}, so transactions cannot be compared")
    waiting = MysqlGtidSet.parse(re.sub(r"#\d+", "", state["owned"])).only_uuids([state["uuid"]])
    return MysqlGtidSet.parse(executed["gtids"]) | waiting


def read_log(server: MysqlConnection, errant: Errant) -> Iterator[tuple[str, Event]]:
    """Yield all events from the first file with an errant transaction on, each with its GTID if that is errant.

    The connection cannot be used afterwards.

    Raises:
        Incomplete: The log lacks a transaction; this may be raised after the last event.
    """
    account = str(server.query("SELECT CURRENT_USER() AS account")[0]["account"])
    grant = grant_statement(required_privileges([Task.EXPORT], Dialect.of_session(server.server_version)), account)
    gtid, missing = "", errant.required()
    try:
        for event in parse(server.binary_log(find_first_file(server, errant))):
            if event.kind == Kind.FORMAT_DESCRIPTION:
                gtid = ""
            elif event.kind in GTIDS:
                gtid = gtid if (gtid := gtid_of(event)) in errant else ""
                missing -= bool(gtid) and errant.is_required(gtid)
            yield gtid, event
    except AccessDenied, PrivilegeMissing:
        raise Incomplete(f"the account may not read the binary log; it needs {grant}") from None
    if missing > 0:
        raise _not_logged(errant)


def find_first_file(server: MysqlConnection, errant: Errant) -> str:
    """Return the newest binary log file that no transaction of `errant` precedes, or raise `Incomplete`."""
    for file in reversed(server.query("SHOW BINARY LOGS")):
        earlier = listed_earlier_gtids(server.query(f"SHOW BINLOG EVENTS IN {literal(file['Log_name'])} LIMIT 3"))
        if earlier is not None and errant.begins_after(earlier):
            return str(file["Log_name"])
    raise _not_logged(errant)


def _not_logged(errant: Errant) -> Incomplete:
    return Incomplete(
        f"some of {abbreviated(str(errant), 300)} were purged from its binary log, or never logged; "
        "back the server up, and compare its tables with the primary's"
    )


def changes_data(server: InstanceKey, gtid_set: str, connection: ConnectionSettings) -> bool:
    """Return whether some transactions of a MySQL server change rows, definitions or accounts. Blocks.

    Raises:
        ExportFailed: That is unknown, for example because they were purged.
    """
    with as_export_failure(server), connected(server, connection) as session:
        errant, read = MysqlErrant(MysqlGtidSet.parse(gtid_set)), set[str]()
        count = errant.required()
        for gtid, logged in read_log(session, errant):
            if gtid:
                read.add(gtid)
                if not all(map(_changes_nothing, uncompressed(logged))):
                    return True
            elif len(read) == count:  # Days of later transactions may follow.
                break
        return False


def log_start_time(server: InstanceKey, file: str, connection: ConnectionSettings) -> datetime:
    """Return when a server began a binary log file, or raise `ExportFailed`. No SQL statement shows that. Blocks."""
    with as_export_failure(server), connected(server, connection) as session:
        now_s = int(session.query("SELECT UNIX_TIMESTAMP() AS now")[0]["now"])  # Its clock may differ from ours.
        for event in parse(session.binary_log(file)):
            if event.kind == Kind.FORMAT_DESCRIPTION and event.timestamp:
                return utc_now() - timedelta(seconds=now_s - event.timestamp - 1)  # Both are rounded down.
        raise Incomplete(f"{file} has no format description")


def _changes_nothing(event: Event) -> bool:
    if event.kind != Kind.QUERY:
        return event.kind in WITHOUT_CHANGES
    query = Query.parse(event)
    return query.changes_nothing or query.reports_emptied_table
