"""The statements of the readings that a session may send ahead of their use."""

from collections.abc import Sequence

from services.recovery.execute.mysql.connection import SqlSession
from services.recovery.execute.mysql.queries.appliers import HALF_TRANSACTIONS, select_waiting_appliers
from services.recovery.execute.mysql.queries.channel_accounts import UNSTORED_ACCOUNTS, select_stored_account
from services.recovery.execute.mysql.queries.locks import SELECT_ROW_LOCKERS, select_locks
from services.recovery.execute.mysql.queries.semi_sync import SEMI_SYNC_STATUS, SEMI_SYNC_VARIABLES
from services.recovery.execute.mysql.queries.server import select_channel_settings, select_refusing, select_server
from services.recovery.execute.session import (
    Ahead,
)
from services.shared.mysql.read_only import (
    SELECT_LOCK_OUT,
)


def statements_of(session: SqlSession, reading: Ahead) -> Sequence[str]:
    dialect = session.dialect
    match reading:
        case Ahead.SERVER:
            return select_server(dialect)
        case Ahead.END_OF_LOG:
            return (dialect.show_binary_log_status,)
        case Ahead.SEMI_SYNC:
            return SEMI_SYNC_VARIABLES, SEMI_SYNC_STATUS
        case Ahead.REFUSING_VARIABLES:
            return (select_refusing(dialect),)
        case Ahead.ROW_LOCKERS:
            return (SELECT_ROW_LOCKERS,)
        case Ahead.READ_LOCK | Ahead.TABLE_LOCKS:
            return select_locks(dialect, tables=reading is Ahead.TABLE_LOCKS)
        case Ahead.LOCK_OUT:
            return (SELECT_LOCK_OUT,) if dialect.mariadb else ()
        case _ if dialect.mariadb:  # It needs none of the others.
            return ()
        case Ahead.SETTINGS:
            return select_channel_settings(dialect)
        case Ahead.WAITING_APPLIERS:
            return (select_waiting_appliers(dialect),)
        case Ahead.HALF_TRANSACTION:
            return (HALF_TRANSACTIONS,)
        case Ahead.STORED_ACCOUNT:
            return (select_stored_account(session, ""),)
        case Ahead.START_ACCOUNT:
            return (UNSTORED_ACCOUNTS,)
