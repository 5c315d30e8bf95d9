"""Checks by their rows that a server has rolled back the transactions that a rewind has cut from its log."""

import re
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from functools import lru_cache, partial
from typing import Final

from services.recovery.export.conflicts import Conflicts
from services.recovery.export.errors import Incomplete, as_export_failure
from services.recovery.export.events import saved_events, uncompressed
from services.recovery.export.rows import OPERATIONS, TableMap, read_rows
from services.recovery.export.tables import Table, read_table
from services.recovery.export.transactions import connected
from services.shared.mysql.binlog import Kind
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.results import Row
from services.shared.topology.key import InstanceKey

_CASCADES: Final = {"delete": 0x3, "update": 0xC}
"""Bits in the type of a foreign key: CASCADE and SET NULL."""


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
        foreign_keys = session.query("SELECT REF_NAME, TYPE FROM information_schema.INNODB_SYS_FOREIGN")
        maps: dict[bytes, TableMap] = {}
        committed = doubt = ""
        for gtid, logged in saved_events(tail):
            for event in uncompressed(logged):
                if event.kind == Kind.TABLE_MAP:
                    maps[event.body[:6]] = TableMap.parse(event)
                elif event.kind in OPERATIONS:
                    table_map = maps[event.body[:6]]
                    table = table_of(table_map.database, table_map.name)
                    if _may_cascade(table, OPERATIONS[event.kind], foreign_keys):
                        raise Incomplete(f"a foreign key may have cascaded a change of {table}, which the log omits")
                    if not table_map.fits(table) or not table.key:
                        doubt = f"{table} has no primary key, or has other columns than in the log"
                        continue
                    for conflict in filter(None, conflicts.of_rows(gtid, list(read_rows(event, table_map, table)))):
                        if conflict.kind == "unknown":
                            doubt = conflict.reason
                        else:
                            committed = committed or gtid
        if not committed and (doubt or not maps):
            raise Incomplete(doubt or "the saved transactions change no rows")
        return committed


def _may_cascade(table: Table, operation: str, foreign_keys: Sequence[Row]) -> bool:
    """InnoDB encodes special characters of names with an `@`, so such a name may be that of any unusual table."""
    name = f"{table.database}/{table.name}".lower()
    is_plain = re.fullmatch(r"[a-z0-9_/]+", name) is not None
    parents = (str(key["REF_NAME"]).lower() for key in foreign_keys if int(key["TYPE"]) & _CASCADES.get(operation, 0))
    return any(parent == name or ("@" in parent and not is_plain) for parent in parents)
