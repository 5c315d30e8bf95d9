"""The privileges of recovery's account, and the accounts that can write to a read-only MariaDB server."""

from collections.abc import Sequence
from typing import Final

from services.recovery.execute.mysql.connection import SqlSession
from services.shared.mysql import privileges
from services.shared.mysql.dialect import literal
from services.shared.mysql.privileges import Task, grants_of, show_own_grants
from services.shared.mysql.read_only import (
    BINDS_ADMINISTRATORS,
    exempting_privilege,
)
from services.shared.wording import first_few

_BINDS_ALL: Final = (
    f"SELECT @@GLOBAL.tx_read_only OR CONCAT(@@GLOBAL.read_only) = {literal(BINDS_ADMINISTRATORS)} AS all_bound"
)
_ACCOUNTS: Final = (
    "SELECT DISTINCT GRANTEE AS account FROM information_schema.user_privileges WHERE PRIVILEGE_TYPE = {privilege}"
    " AND SUBSTRING_INDEX(GRANTEE, '@', 1) <> QUOTE(SUBSTRING_INDEX(CURRENT_USER(), '@', 1)) ORDER BY GRANTEE"
)
_PRIVILEGED_CLIENTS: Final = (
    "SELECT DISTINCT CONCAT(user, '@', SUBSTRING_INDEX(host, ':', 1)) AS client FROM information_schema.processlist"
    " WHERE user NOT IN ('root', SUBSTRING_INDEX(USER(), '@', 1)) AND command NOT LIKE 'Binlog Dump%'"
    " AND QUOTE(user) IN (SELECT SUBSTRING_INDEX(GRANTEE, '@', 1) FROM information_schema.user_privileges"
    " WHERE PRIVILEGE_TYPE = {privilege})"
)
_PRIVILEGED_ACCOUNTS: Final = (
    "SELECT CONCAT(User, '@', Host) AS account FROM mysql.global_priv AS account"
    " WHERE (Host NOT IN ('', 'localhost', '127.0.0.1', '::1') AND User <> SUBSTRING_INDEX(USER(), '@', 1)"
    " OR @@event_scheduler = 'ON' AND HEX(CONCAT(User, '@', Host)) IN"
    " (SELECT HEX(DEFINER) FROM information_schema.EVENTS WHERE STATUS = 'ENABLED'))"
    " AND (CONCAT(QUOTE(User), '@', QUOTE(Host)) IN"
    " (SELECT GRANTEE FROM information_schema.user_privileges WHERE PRIVILEGE_TYPE = {privilege})"
    " OR EXISTS (SELECT 1 FROM mysql.global_priv AS role WHERE JSON_VALUE(role.Priv, '$.is_role')"
    " AND JSON_VALUE(role.Priv, '$.access') & (1 << 15 | 1 << 33) AND (role.User = 'PUBLIC'"
    " OR (account.User, account.Host) IN (SELECT User, Host FROM mysql.roles_mapping))))"
)
"""Roles can be nested, so each account with a role counts if any role has SUPER (bit 15) or READ_ONLY ADMIN (33)."""
_NAMED: Final = 5
_MAY_LOCK: Final = (
    "SELECT DISTINCT GRANTEE AS account FROM information_schema.user_privileges"
    " WHERE PRIVILEGE_TYPE IN ('RELOAD', 'SUPER')"
)
"""Both `FLUSH TABLES WITH READ LOCK` and `BACKUP STAGE` need RELOAD: backup accounts have it, applications do not."""


def unbound_accounts(session: SqlSession) -> str | None:
    """Return the accounts that can still write to a read-only MariaDB server; empty: no account has the privilege.

    None: the server is read-only for every account, whatever its privileges.
    """
    if session.query(_BINDS_ALL)[0][0]["all_bound"]:
        return None
    privilege = exempting_privilege(session.dialect)
    accounts = [str(row["account"]) for row in session.query(_ACCOUNTS.format(privilege=literal(privilege)))[0]]
    if not accounts:
        return ""
    named = first_few(accounts, _NAMED)
    return f"{named} may still write ({privilege}): primacy's account needs SUPER to prevent it"


def privileged_clients(session: SqlSession) -> set[str]:
    """Return the connected clients whose accounts MariaDB's `read_only` does not bind, except root and primacy."""
    select = _PRIVILEGED_CLIENTS.format(privilege=literal(exempting_privilege(session.dialect)))
    return {str(row["client"]) for row in session.query(select)[0]}


def privileged_accounts(session: SqlSession) -> set[str]:
    select = _PRIVILEGED_ACCOUNTS.format(privilege=literal(exempting_privilege(session.dialect)))
    return {str(row["account"]) for row in session.query(select)[0]}


def own_grants(session: SqlSession) -> list[str]:
    return grants_of(session.query(*show_own_grants(session.dialect)))


def current_user(session: SqlSession) -> str:
    return str(session.query("SELECT CURRENT_USER() AS account")[0][0]["account"])


def backup_users(session: SqlSession) -> set[str]:
    return {str(row["account"]).split("'")[1] for row in session.query(_MAY_LOCK)[0]}


def missing_privileges(session: SqlSession) -> tuple[str, ...]:
    return privileges.missing_privileges(own_grants(session), [Task.RECOVER], session.dialect)


def missing_grants(session: SqlSession, tasks: Sequence[Task]) -> tuple[str, ...]:
    missing = privileges.missing_privileges(own_grants(session), tasks, session.dialect)
    return privileges.grant_statements(missing, current_user(session)) if missing else ()
