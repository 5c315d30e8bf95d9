"""Finds the GTIDs that stand for different transactions on two servers. Blocks.

A server that loses transactions gives their GTIDs to new ones, so no comparison of GTID sets shows them. Example:

1. db1 commits 101 at 12:00, and db2 receives it.
2. A power cut takes 101 from db1. It starts at 12:05, with a binary log file that follows 100.
3. db1 commits another 101.
4. The 101 of db2 is from before that start, so it is not the one that db1 has.

Both times are those of db1's clock, because a replica logs the time of the source.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from itertools import takewhile
from typing import Final

from services.recovery.export.errors import Incomplete
from services.recovery.export.events import gtid_of, parse
from services.recovery.export.log_starts import begins_process
from services.recovery.export.transactions import Errant, MariadbErrant, MysqlErrant, connected, find_first_file
from services.shared.mysql.binlog import GTIDS, Kind, listed_earlier_gtids
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.extra_transactions import newest_by_server
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.key import InstanceKey

_MARIADB_STATE: Final = "SELECT @@gtid_binlog_state AS gtids"


def find_reused_gtids(
    writer: MysqlConnection, holder: MysqlConnection, connection: ConnectionSettings, progress: Callable[[], None]
) -> set[str]:
    """Return the GTIDs that `writer` has lost and used again, and whose first transactions `holder` has.

    Only what both binary logs still contain is found. `progress` is called for each transaction.
    """

    def read_transactions(server: InstanceKey, file: str, wanted: Errant) -> Generator[tuple[str, int]]:
        with connected(server, connection) as dump:
            for event in parse(dump.binary_log(file)):
                if event.kind in GTIDS:
                    progress()
                    if (gtid := gtid_of(event)) in wanted:
                        yield gtid, event.timestamp

    reused = set[str]()
    for file, start_s in _list_starts(writer, connection):
        head = writer.query(f"SHOW BINLOG EVENTS IN {literal(file)} LIMIT 3")
        later = _find_later_writes(writer, holder, listed_earlier_gtids(head) or "")
        if not later.required():
            continue
        try:
            first_file = find_first_file(holder, later)
        except Incomplete:
            continue  # The start is older than the holder's log.
        lost = set[str]()
        with closing(read_transactions(holder.key, first_file, later)) as held:
            for gtid, time_s in held:
                if time_s >= start_s:
                    break
                lost.add(gtid)
        if lost:
            with closing(read_transactions(writer.key, file, later)) as written:
                reused.update(takewhile(lost.__contains__, (gtid for gtid, _ in written)))
    return reused


def _list_starts(server: MysqlConnection, connection: ConnectionSettings) -> Iterator[tuple[str, int]]:
    """Yield each binary log file with which a process of the server has begun, and that time in Unix seconds."""
    for file in (str(row["Log_name"]) for row in server.query("SHOW BINARY LOGS")):
        with connected(server.key, connection) as dump:
            first = next(parse(dump.binary_log(file)), None)
        if first is not None and first.kind == Kind.FORMAT_DESCRIPTION and begins_process(first):
            yield file, first.timestamp


def _find_later_writes(writer: MysqlConnection, holder: MysqlConnection, earlier: str) -> Errant:
    """Return the transactions of `holder` that `writer` has originated, and that are not among the `earlier` GTIDs."""
    if not Dialect.of_session(writer.server_version).mariadb:
        uuid = str(writer.query("SELECT @@server_uuid AS uuid")[0]["uuid"])
        held = MysqlGtidSet.parse(holder.query("SELECT @@GLOBAL.gtid_executed AS gtids")[0]["gtids"])
        return MysqlErrant(held.only_uuids([uuid]) - MysqlGtidSet.parse(earlier))
    server_id, before = int(writer.query("SELECT @@GLOBAL.server_id AS id")[0]["id"]), newest_by_server(earlier)
    ranges = {}
    for origin, last in newest_by_server(str(holder.query(_MARIADB_STATE)[0]["gtids"])).items():
        if origin[1] == server_id and last > before.get(origin, 0):
            ranges[origin] = range(before.get(origin, 0) + 1, last + 1)
    return MariadbErrant(ranges)
