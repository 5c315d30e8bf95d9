"""The readings of a `Session` about the tables of applications, as SQL. A server may have hundreds of thousands."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Final

from services.recovery.core.model.servers.inventory import Table
from services.recovery.execute.mysql.connection import SqlSession
from services.shared.mysql.dialect import SYSTEM_DATABASES, identifier, literal
from services.shared.mysql.errors import MysqlError, PrivilegeMissing, StatementFailed
from services.shared.mysql.results import MAX_ROWS, Row

_TIMEOUT: Final = timedelta(minutes=1)
_TABLES: Final = (
    "SELECT TABLE_SCHEMA AS db, TABLE_NAME AS name, ENGINE AS engine,"  # noqa: S608
    " HEX(CONCAT(TABLE_SCHEMA, CHAR(0 USING utf8), TABLE_NAME)) AS place FROM information_schema.tables"
    f" WHERE TABLE_SCHEMA NOT IN {SYSTEM_DATABASES}"
    " AND TABLE_TYPE NOT IN ('VIEW', 'TEMPORARY') {condition} HAVING place > {after} ORDER BY place LIMIT {limit}"
)
"""Uses only columns for which no table is opened. Pages follow a key: DDL between them would shift an offset."""


def table_engines(session: SqlSession, *, with_innodb: bool = True) -> dict[Table, str]:
    rows = _rows(session, "" if with_innodb else "AND ENGINE <> 'InnoDB'")
    return {Table(str(row["db"]), str(row["name"])): str(row["engine"] or "unknown") for row in rows}


def _rows(session: SqlSession, condition: str) -> Iterator[Row]:
    after = ""
    while True:
        select = _TABLES.format(condition=condition, after=literal(after), limit=MAX_ROWS)
        (page,) = session.query(select, within=_TIMEOUT)
        yield from page
        if len(page) < MAX_ROWS or str(page[-1]["place"]) <= after:
            return
        after = str(page[-1]["place"])


def referenced_tables(session: SqlSession, table: Table) -> list[Table]:
    # MariaDB shows the delete rules, in `referential_constraints`, only to accounts that may change the table.
    select = (
        "SELECT DISTINCT REFERENCED_TABLE_SCHEMA AS db, REFERENCED_TABLE_NAME AS name"  # noqa: S608
        f" FROM information_schema.key_column_usage WHERE TABLE_SCHEMA = {literal(table.database)}"
        f" AND TABLE_NAME = {literal(table.name)} AND REFERENCED_TABLE_NAME IS NOT NULL"
    )
    return [Table(str(row["db"]), str(row["name"])) for row in session.query(select, within=_TIMEOUT)[0]]


def have_rows(session: SqlSession, tables: Sequence[Table]) -> dict[Table, bool]:
    probes = [f"SELECT 1 FROM {'.'.join(map(identifier, table))} LIMIT 1" for table in tables]  # noqa: S608
    answers = zip(tables, session.answers(probes, _TIMEOUT), strict=True)
    return {table: bool(rows) for table, rows in answers if not isinstance(rows, MysqlError)}


def open_memory_tables(session: SqlSession) -> None:
    """Open the `MEMORY` tables of a MariaDB replica without logging; this session then stays unlogged.

    The first session that opens one after a start logs a TRUNCATE. On a replica, that is an errant transaction, which
    MariaDB cannot inject. MySQL logs it even with `sql_log_bin = 0`.
    """
    with suppress(PrivilegeMissing, StatementFailed):
        if tables := [Table(str(row["db"]), str(row["name"])) for row in _rows(session, "AND ENGINE = 'MEMORY'")]:
            session.query("SET SESSION sql_log_bin = 0")
            have_rows(session, tables)
