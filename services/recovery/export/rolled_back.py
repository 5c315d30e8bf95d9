"""Checks by their rows that a server has rolled back the transactions that a rewind has cut from its log."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import lru_cache, partial

from services.recovery.export.conflicts import Conflicts
from services.recovery.export.errors import Incomplete, as_export_failure
from services.recovery.export.events import saved_events, uncompressed
from services.recovery.export.rows import OPERATIONS, TableMap, read_rows
from services.recovery.export.tables import read_table
from services.recovery.export.transactions import connected
from services.shared.mysql.binlog import Kind
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.key import InstanceKey


def first_committed(server: InstanceKey, tail: bytes, connection: ConnectionSettings) -> str:
    """Return the first transaction of a saved tail whose rows have changed on a server; empty = none have. Blocks.

    The rows are as before exactly if the transactions could be replayed there without a conflict.

    Raises:
        ExportFailed: That is not known.
    """
    with (
        as_export_failure(server),
        connected(server, connection) as session,
        closing(sqlite3.connect(":memory:")) as scratch,
    ):
        conflicts, table_of = Conflicts(session, scratch, diverged=True), lru_cache(partial(read_table, session))
        maps: dict[bytes, TableMap] = {}
        doubt = ""
        for gtid, logged in saved_events(tail):
            for event in uncompressed(logged):
                if event.kind == Kind.TABLE_MAP:
                    maps[event.body[:6]] = TableMap.parse(event)
                elif event.kind in OPERATIONS:
                    table_map = maps[event.body[:6]]
                    table = table_of(table_map.database, table_map.name)
                    if not table_map.fits(table) or not table.key:
                        doubt = f"{table} has no primary key, or has other columns than in the log"
                        continue
                    for conflict in filter(None, conflicts.of_rows(gtid, list(read_rows(event, table_map, table)))):
                        if conflict.kind != "unknown":
                            return gtid
                        doubt = conflict.reason
        if doubt or not maps:
            raise Incomplete(doubt or "the saved transactions change no rows")
        return ""
