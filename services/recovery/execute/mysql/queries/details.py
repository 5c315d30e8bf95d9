"""What only the planner of one kind of topology change needs."""

from collections.abc import Sequence
from typing import Final

from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.procedures.changes.context import QuerySession, ServerDetails
from services.recovery.execute.mysql.connection import SqlSession
from services.recovery.execute.mysql.queries.appliers import failed_transaction
from services.recovery.execute.mysql.queries.binary_logs import list_binary_logs
from services.recovery.execute.mysql.queries.channel_accounts import replication_account
from services.recovery.execute.mysql.queries.server import gtid_readiness
from services.shared.mysql.results import Row
from services.shared.topology.instance import Instance

_SESSION: Final = (
    "SELECT ID, USER, COMMAND, USER = SUBSTRING_INDEX(CURRENT_USER(), '@', 1) AS OURS"
    " FROM information_schema.processlist WHERE ID = "
)


def read_details(session: SqlSession, request: ChangeRequest, instance: Instance) -> ServerDetails:
    """Return what only the planner of this kind of change needs."""
    names = [request.channel, *(channel.name for channel in instance.channels), ""]
    channel = next(name for name in names if name is not None)
    match request.kind:
        case ChangeKind.PURGE_BINARY_LOGS:
            return list_binary_logs(session, with_gtids=not request.check_only)
        case ChangeKind.KILL_QUERY:
            return ServerDetails(session=_session(session.query(f"{_SESSION}{request.connection_id:d}")[0]))
        case ChangeKind.SKIP_TRANSACTION:
            return ServerDetails(failed_transaction=failed_transaction(session, channel))
        case ChangeKind.MAKE_CO_PRIMARY:
            account = replication_account(session, channel)
            return ServerDetails(replication_user=account.user if account is not None else "")
        case ChangeKind.ENABLE_CLUSTER_GTID if not session.dialect.mariadb:
            return ServerDetails(gtid_readiness=gtid_readiness(session))
        case _:
            return ServerDetails()


def _session(rows: Sequence[Row]) -> QuerySession | None:
    if not rows:
        return None
    row = rows[0]
    return QuerySession(int(row["ID"]), str(row["USER"]), str(row["COMMAND"]), ours=bool(row["OURS"]))
