"""Reads from a binary log which tables were filled, emptied or defined between two positions."""

from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Final

from services.recovery.core.model.servers.inventory import Effect, TableChange
from services.recovery.export.errors import as_export_failure
from services.recovery.export.events import Event, uncompressed
from services.recovery.export.statements import Query
from services.recovery.export.transactions import Errant, MariadbErrant, MysqlErrant, connected, read_log
from services.shared.mysql.binlog import Kind
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.extra_transactions import newest_by_server
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_TABLE_ID_SIZE: Final = 6
_OF_ROWS: Final[dict[int, Effect]] = {
    Kind.WRITE_ROWS: Effect.FILLS,
    Kind.WRITE_ROWS_V1: Effect.FILLS,
    Kind.DELETE_ROWS: Effect.EMPTIES,
    Kind.DELETE_ROWS_V1: Effect.EMPTIES,
}


def table_changes(
    server: InstanceKey, since: Instance, until: Instance, connection: ConnectionSettings, go_on: Callable[[], None]
) -> Generator[TableChange]:
    """Implement `Adapter.table_changes`."""
    with as_export_failure(server):
        transactions = _between(since, until)
        if not transactions.required():
            return
        with connected(server, connection) as session:
            yield from _changes(_events(read_log(session, transactions), go_on))


def _between(since: Instance, until: Instance) -> Errant:
    if until.mariadb_gtid_state is None:
        return MysqlErrant(MysqlGtidSet.parse(until.executed_gtid_set) - MysqlGtidSet.parse(since.executed_gtid_set))
    reached = {domain: number for (domain, _), number in newest_by_server(since.executed_gtid_set).items()}
    newest = newest_by_server(f"{until.mariadb_gtid_state.binlog_state},{until.executed_gtid_set}")
    spans = {origin: range(reached.get(origin[0], 0) + 1, last + 1) for origin, last in newest.items()}
    return MariadbErrant({origin: span for origin, span in spans.items() if span})


def _events(log: Iterable[tuple[str, Event]], go_on: Callable[[], None]) -> Iterator[Event]:
    for gtid, event in log:
        go_on()
        if gtid:
            yield from uncompressed(event)


def _changes(events: Iterable[Event]) -> Iterator[TableChange]:
    tables: dict[bytes, tuple[str, str]] = {}
    for event in events:
        if event.kind == Kind.TABLE_MAP:
            reader = event.reader()
            reader.advance(_TABLE_ID_SIZE + 2)
            database, name = (reader.read(reader.read_uint8() + 1)[:-1].decode().lower() for _ in range(2))
            tables[event.body[:_TABLE_ID_SIZE]] = database, name
        elif event.kind in _OF_ROWS:
            yield TableChange(_OF_ROWS[event.kind], *tables[event.body[:_TABLE_ID_SIZE]])
        elif event.kind == Kind.QUERY:
            yield from _of_statement(Query.parse(event))


def _of_statement(query: Query) -> list[TableChange]:
    if query.changes_nothing or query.begins("UPDATE"):
        return []
    if query.begins(r"(/\*!\d*\s*)?(DROP|CREATE OR REPLACE)\s+(DATABASE|SCHEMA)"):
        return [TableChange(~Effect(0), database, "") for database in sorted(query.names)]
    effect = ~Effect(0)
    if query.begins("INSERT|REPLACE"):
        effect = Effect.FILLS
    elif query.begins("DELETE|TRUNCATE"):
        effect = Effect.EMPTIES
    return [TableChange(effect, "", name) for name in sorted(query.names)]
