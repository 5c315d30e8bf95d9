"""The privileges that primacy's accounts need, and those that an account lacks according to `SHOW GRANTS`. Pure.

This is the one source for `primacy preflight`, the documentation, the Compose files and the test servers.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Final

from services.shared.mysql.dialect import ACCOUNTS_DATABASE, Dialect, identifier, literal
from services.shared.mysql.dialect import account as quoted_account

INSERT_PLUGIN: Final = "INSERT ON mysql.plugin"
"""`INSTALL PLUGIN` needs it, also with `SUPER`."""
CALL_PROCEDURES: Final = f"EXECUTE ON {ACCOUNTS_DATABASE}.*"
"""See `host_procedures.py`."""
_NOT_GLOBAL: Final = (INSERT_PLUGIN, CALL_PROCEDURES)


class Task(Enum):
    """What privileges are needed for; the value completes "needed to ..."."""

    PROBE = "read the state of a server"
    LIST_EVENTS = "see which scheduled events run on a primary"
    COMPARE_SCHEMA = "compare the triggers and the queries of views on replicas with those on the primary"
    RECOVER = "change replication and `read_only`"
    FENCE = "stop the writes of administrators, and end an applier that waits for the rest of a transaction"
    EXPORT = "export errant transactions"
    PERSIST = "keep the settings of a durability, and `super_read_only`, after a restart"
    INSTALL_PLUGINS = "install missing plugins for semi-sync and clones"
    MOVE_EVENTS = "run the old primary's scheduled events on the new one"
    INJECT_TAGGED = "inject empty transactions whose GTIDs have a tag"
    PURGE = "purge binary logs"
    CLONE = "copy a server in a rebuild"
    RELAX_FLUSHING = "let a candidate apply its backlog without a flush at each commit"
    OPEN_MEMORY_TABLES = "keep a restarted replica from logging a TRUNCATE of its `MEMORY` tables"
    REPLICATE = "let a former primary replicate from the new one"
    DONATE = "read the files of a server for a copy"
    ADMIT_HOSTS = "add and drop the addresses of primacy's own accounts"


READER_TASKS: Final = (Task.PROBE, Task.LIST_EVENTS)
"""The tasks that discovery's account must be able to do."""
INSTALLED_READER_TASKS: Final = (*READER_TASKS, Task.COMPARE_SCHEMA)
"""The tasks for which `primacy init` and the documentation grant it privileges."""
RECOVERY_TASKS: Final = (*READER_TASKS, Task.RECOVER, Task.FENCE, Task.EXPORT, Task.PERSIST)
"""The tasks that recovery's account must be able to do."""
COMMAND_TASKS: Final = (Task.INSTALL_PLUGINS, Task.PURGE, Task.CLONE)
"""The tasks that only some commands need."""
INSTALLED_TASKS: Final = (
    *RECOVERY_TASKS,
    Task.COMPARE_SCHEMA,
    *COMMAND_TASKS,
    Task.RELAX_FLUSHING,
    Task.OPEN_MEMORY_TABLES,
)
"""The tasks for which `primacy init` and the documentation grant it privileges. It may also be discovery's account.

`MOVE_EVENTS` and `INJECT_TAGGED` are left out, because their privileges exist only in some series of MySQL. The `GRANT`
is replicated, and would stop a replica of another series: 8.4 refuses `SET_USER_ID` of 8.0.
"""

_GLOBAL: Final = re.compile(r"^GRANT (?P<privileges>.+?) ON \*\.\* TO ", re.IGNORECASE)
_INSERT_PLUGIN: Final = re.compile(
    r"^GRANT (.+, )?(INSERT|ALL PRIVILEGES)(, .+)? ON (\*\.\*|`mysql`\.(\*|`plugin`)) TO ", re.IGNORECASE
)
_CALL_PROCEDURES: Final = re.compile(rf"^GRANT EXECUTE ON {identifier(ACCOUNTS_DATABASE)}\.\* TO ")
_SYNONYMS: Final = {"REPLICA MONITOR": "SLAVE MONITOR", "REPLICATION REPLICA ADMIN": "REPLICATION SLAVE ADMIN"}
_PARTS_OF_SUPER: Final = frozenset({
    "REPLICATION_SLAVE_ADMIN", "SYSTEM_VARIABLES_ADMIN", "CONNECTION_ADMIN", "BINLOG_ADMIN",
    "SET_USER_ID", "SET_ANY_DEFINER", "SET USER",
    "REPLICATION SLAVE ADMIN", "CONNECTION ADMIN", "BINLOG ADMIN", "BINLOG MONITOR", "SLAVE MONITOR",
})  # fmt: skip


def required_privileges(tasks: Iterable[Task], dialect: Dialect) -> tuple[str, ...]:
    """Return the privileges for some tasks, each once; none for a task that the server does not support."""
    table = _mariadb_privileges(dialect) if dialect.mariadb else _mysql_privileges(dialect)
    return tuple(dict.fromkeys(privilege for task in tasks for privilege in table.get(task, ())))


def _mysql_privileges(dialect: Dialect) -> dict[Task, tuple[str, ...]]:
    common = {
        Task.PROBE: ("SELECT", "PROCESS", "REPLICATION CLIENT", "REPLICATION SLAVE"),
        Task.LIST_EVENTS: ("EVENT",),
        Task.COMPARE_SCHEMA: ("SHOW VIEW", "TRIGGER"),
        Task.EXPORT: ("SELECT", "REPLICATION CLIENT", "REPLICATION SLAVE"),
        Task.INSTALL_PLUGINS: (INSERT_PLUGIN,),
        Task.REPLICATE: ("REPLICATION SLAVE",),
        Task.ADMIT_HOSTS: (CALL_PROCEDURES,),
    }
    if not dialect.divides_super:
        return {**common, Task.RECOVER: ("RELOAD", "SUPER"), Task.PURGE: ("SUPER",)}
    return {
        **common,
        Task.RECOVER: ("RELOAD", "REPLICATION_SLAVE_ADMIN", "SYSTEM_VARIABLES_ADMIN", "CONNECTION_ADMIN"),
        Task.FENCE: ("SYSTEM_USER",),
        Task.PERSIST: ("PERSIST_RO_VARIABLES_ADMIN",),
        Task.MOVE_EVENTS: (dialect.definer_privilege,),
        Task.INJECT_TAGGED: ("TRANSACTION_GTID_TAG",) if dialect.tags_gtids else (),
        Task.PURGE: ("BINLOG_ADMIN",),
        Task.CLONE: ("CLONE_ADMIN", "BACKUP_ADMIN"),
        Task.DONATE: ("BACKUP_ADMIN",),
    }


def _mariadb_privileges(dialect: Dialect) -> dict[Task, tuple[str, ...]]:
    read_only = ("READ_ONLY ADMIN",) if dialect.guards_read_only else ()
    return {
        Task.PROBE: ("SELECT", "PROCESS", "BINLOG MONITOR", "SLAVE MONITOR", "REPLICATION MASTER ADMIN"),
        Task.LIST_EVENTS: ("EVENT",),
        Task.COMPARE_SCHEMA: ("SHOW VIEW", "TRIGGER"),
        Task.RECOVER: ("RELOAD", "REPLICATION SLAVE ADMIN", "CONNECTION ADMIN", *read_only),
        Task.FENCE: ("SUPER",),  # The only privilege that permits `SET GLOBAL tx_read_only`.
        Task.EXPORT: ("SELECT", "BINLOG MONITOR", "REPLICATION SLAVE"),
        Task.MOVE_EVENTS: (dialect.definer_privilege, "BINLOG ADMIN"),  # The latter for `sql_log_bin`.
        Task.PURGE: ("BINLOG ADMIN",),
        Task.RELAX_FLUSHING: ("BINLOG ADMIN",),  # For `sync_binlog`.
        Task.OPEN_MEMORY_TABLES: ("BINLOG ADMIN",),  # For `sql_log_bin`.
        Task.REPLICATE: ("REPLICATION SLAVE",),
        Task.DONATE: ("RELOAD", "PROCESS", "LOCK TABLES", "BINLOG MONITOR"),
        Task.ADMIT_HOSTS: (CALL_PROCEDURES,),
    }


def show_own_grants(dialect: Dialect) -> tuple[str, ...]:
    """Return the statements for the grants of the session, with those of its active roles; see `grants_of`."""
    if not dialect.mariadb:
        return ("SHOW GRANTS",)
    of_role = "EXECUTE IMMEDIATE IF(CURRENT_ROLE() IS NULL, 'DO 0', 'SHOW GRANTS FOR CURRENT_ROLE')"
    return _select_global_grants("CURRENT_USER()"), of_role


def show_grants(dialect: Dialect, account: str) -> str:
    """Return the statement for the grants of another account (`user@host`). It names its roles, but not theirs."""
    if not dialect.mariadb:
        return f"SHOW GRANTS FOR {quoted_account(account)}"
    is_holder = f"HEX(CONCAT(User, '@', Host)) = HEX({literal(account)})"
    roles = f"SELECT CONCAT('GRANT 0x', HEX(Role)) FROM mysql.roles_mapping WHERE {is_holder}"  # noqa: S608
    return f"{_select_global_grants(literal(account))} UNION ALL {roles}"


def _select_global_grants(account_sql: str) -> str:
    """Return rows as `SHOW GRANTS` does. On MariaDB, that adds the hash of the password, which suffices for a login."""
    return (
        "SELECT CONCAT('GRANT ', PRIVILEGE_TYPE, ' ON *.* TO ', GRANTEE) AS statement"  # noqa: S608
        f" FROM information_schema.USER_PRIVILEGES WHERE HEX(REPLACE(GRANTEE, '''', '')) = HEX({account_sql})"
    )


def grants_of(results: Iterable[Iterable[Mapping[str, object]]]) -> list[str]:
    """Return the grants in the results of `show_own_grants`."""
    return [str(grant) for rows in results for row in rows for grant in row.values()]


def missing_privileges(grants: Sequence[str], tasks: Iterable[Task], dialect: Dialect) -> tuple[str, ...]:
    """Return the privileges for some tasks that the rows of `SHOW GRANTS` lack.

    The grants of the session itself include those of its active roles; `SHOW GRANTS FOR` an account does not.
    """
    held = list_global_privileges(grants)
    required = required_privileges(tasks, dialect)
    if "ALL PRIVILEGES" in held:
        held |= set(required)
    if any(map(_CALL_PROCEDURES.match, grants)):
        held.add(CALL_PROCEDURES)
    if "SUPER" in held and dialect.super_covers_parts:
        held |= _PARTS_OF_SUPER
    if may_install_plugins(grants):
        held.add(INSERT_PLUGIN)
    return tuple(privilege for privilege in required if privilege not in held)


def list_global_privileges(grants: Sequence[str]) -> set[str]:
    """Return the privileges that the rows of `SHOW GRANTS` name for `*.*`."""
    matches = filter(None, map(_GLOBAL.match, grants))
    names = (name.strip().upper() for match in matches for name in match["privileges"].split(","))
    return {_SYNONYMS.get(name, name) for name in names}


def may_install_plugins(grants: Sequence[str]) -> bool:
    """Return whether the rows of `SHOW GRANTS` allow INSERT on `mysql.plugin`, at any level."""
    return any(map(_INSERT_PLUGIN.match, grants))


def has_role(grants: Sequence[str]) -> bool:
    """Return whether `SHOW GRANTS` names a role."""
    return any(" ON " not in grant.upper() for grant in grants)


def user_condition(user: str) -> str:
    """Return the condition for the rows of a user in `mysql.user`, whatever the collation of that table is."""
    return f"HEX(User) = {literal(user.encode().hex().upper())}"


def grant_statement(privileges: Sequence[str], account: str) -> str:
    """Return the statement that grants the global ones of some privileges to an account, such as `CURRENT_USER()`."""
    names = ", ".join(privilege for privilege in privileges if privilege not in _NOT_GLOBAL)
    return f"GRANT {names or 'USAGE'} ON *.* TO {quoted_account(account)}"


def grant_statements(privileges: Sequence[str], account: str) -> tuple[str, ...]:
    """Return the statements that grant any privileges of `required_privileges`, the global ones first."""
    narrow = [f"GRANT {name} TO {quoted_account(account)}" for name in privileges if name in _NOT_GLOBAL]
    has_global = len(narrow) < len(privileges)
    return (grant_statement(privileges, account), *narrow) if has_global else tuple(narrow)
