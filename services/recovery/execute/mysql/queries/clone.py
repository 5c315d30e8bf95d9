"""Whether a MySQL server can send or receive a clone, and how far a clone has got."""

from collections.abc import Sequence, Set
from datetime import timedelta
from typing import Final

from services.recovery.execute.mysql.connection import SqlSession
from services.recovery.execute.mysql.queries.accounts import current_user, own_grants
from services.recovery.execute.mysql.queries.server import active_plugins
from services.recovery.execute.session import (
    CLONE_PLUGIN,
    CloneHistory,
)
from services.shared.mysql import privileges
from services.shared.mysql.dialect import SYSTEM_DATABASES, literal
from services.shared.mysql.dialect import account as quoted_account
from services.shared.mysql.privileges import Task, may_install_plugins
from services.shared.mysql.shared_secret import GIVE_TLS

ANY_TABLE: Final = (
    "SELECT CONCAT(table_schema, '.', table_name) AS name FROM information_schema.tables"  # noqa: S608
    f" WHERE table_schema NOT IN {SYSTEM_DATABASES} LIMIT 1"
)
_PROGRESS: Final = "SELECT SUM(DATA) AS copied, SUM(ESTIMATE) AS total FROM performance_schema.clone_progress"
_COMPLETED: Final = "SELECT BEGIN_TIME FROM performance_schema.clone_status WHERE STATE = 'Completed'"
_DROPPED: Final = (
    "SELECT BEGIN_TIME FROM performance_schema.clone_progress WHERE STAGE = 'DROP DATA' AND STATE <> 'Not Started'"
)
_RECORDS_STAGES: Final = "SELECT 1 AS enabled FROM DUAL WHERE @@performance_schema"
_MAY_DONATE: Final = "SELECT 1 AS granted FROM mysql.global_grants WHERE USER = {} AND PRIV = 'BACKUP_ADMIN'"
_HAS_ROLE: Final = "SELECT 1 AS granted FROM mysql.role_edges WHERE TO_USER = {}"
"""An account with a role is assumed to have the privilege."""
_CHANGES: Final = (
    "SHOW GLOBAL STATUS WHERE Variable_name REGEXP"
    " '^Com_(alter|binlog|clone|create|delete|drop|grant|import|insert|load|rename|replace|revoke|truncate|update)'"
)


def why_cannot_receive(session: SqlSession, plugins: Set[str] = CLONE_PLUGIN) -> str:
    """Return the privileges that are missing to make a MySQL server a clone, with the remedy; empty if none are."""
    grants = own_grants(session)
    if refusal := _why_clone_leaks(session):
        return refusal
    if missing := privileges.missing_privileges(grants, [Task.CLONE], session.dialect):
        return _lacks(session, ", ".join(missing))
    return _why_no_plugins(session, grants, plugins)


def why_cannot_donate(session: SqlSession) -> str:
    """Return the privileges that are missing to clone from a MySQL server, with the remedy; empty if none are.

    The recipient logs in from its own host, so any account with the right name counts.
    """
    grants, credentials = own_grants(session), session.credentials
    if refusal := _why_clone_leaks(session):
        return refusal
    if credentials.cloning is not None:
        user = literal(credentials.cloning.user)
        if not any(session.query(_MAY_DONATE.format(user), _HAS_ROLE.format(user))):
            return f"account {credentials.cloning.user} lacks BACKUP_ADMIN on {session.key}: create it, and grant that"
    elif "BACKUP_ADMIN" in privileges.missing_privileges(grants, [Task.CLONE], session.dialect):
        return _lacks(session, "BACKUP_ADMIN")
    return _why_no_plugins(session, grants, CLONE_PLUGIN)


def _why_clone_leaks(session: SqlSession) -> str:
    """Return a refusal for a server without TLS: `CLONE` cannot be prepared, and the copy has stored passwords."""
    if not session.lacks_tls or session.dialect.mariadb:
        return ""
    return f"{session.key} has no TLS, so a clone would reveal passwords on the network: {GIVE_TLS}"


def _why_no_plugins(session: SqlSession, grants: Sequence[str], plugins: Set[str]) -> str:
    if may_install_plugins(grants) or plugins <= active_plugins(session):
        return ""
    return _lacks(session, "INSERT", table="mysql.plugin")


def _lacks(session: SqlSession, names: str, table: str = "") -> str:
    grantee = quoted_account(current_user(session))
    missing = f"{names} on {table}" if table else names
    grant = f"GRANT {names} ON {table or '*.*'} TO {grantee}"
    return f"recovery's account lacks {missing} on {session.key}: run `{grant}` on the primary"


def any_table(session: SqlSession, within: timedelta) -> str:
    return next((str(row["name"]) for row in session.query(ANY_TABLE, within=within)[0]), "")


def clone_history(session: SqlSession) -> CloneHistory:
    completed, recording, dropped = session.query(_COMPLETED, _RECORDS_STAGES, _DROPPED)
    drops = {row["BEGIN_TIME"] for row in dropped} if recording else None
    return CloneHistory({row["BEGIN_TIME"] for row in completed}, drops)


def change_count(session: SqlSession) -> int:
    return sum(int(row["Value"]) for row in session.query(_CHANGES)[0])


def clone_progress(session: SqlSession) -> tuple[int, int]:
    (row,) = session.query(_PROGRESS)[0]
    return int(row["copied"] or 0), int(row["total"] or 0)
