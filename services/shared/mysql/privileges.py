"""The privileges that primacy's accounts need, and those that an account lacks according to `SHOW GRANTS`. Pure.

This is the one source for `primacy preflight`, the documentation, the Compose files and the test servers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from enum import Enum
from typing import Final

from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.dialect import account as quoted_account

INSERT_PLUGIN: Final = "INSERT ON mysql.plugin"
"""The only privilege that is not global. `INSTALL PLUGIN` needs it, also with `SUPER`."""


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
    ADMIT_HOSTS = "create primacy's accounts for the addresses of new nodes and servers"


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
"""The tasks for which `primacy init` and the documentation grant it privileges. It may also be discovery's account, and
grants that account its privileges at a new address.

`MOVE_EVENTS` and `INJECT_TAGGED` are left out, because their privileges exist only in some series of MySQL. The `GRANT`
is replicated, and would stop a replica of another series: 8.4 refuses `SET_USER_ID` of 8.0.
"""

_GRANT_OPTION: Final = "GRANT OPTION"
_GLOBAL: Final = re.compile(r"^GRANT (?P<privileges>.+?) ON \*\.\* TO ", re.IGNORECASE)
_INSERT_PLUGIN: Final = re.compile(
    r"^GRANT (.+, )?(INSERT|ALL PRIVILEGES)(, .+)? ON (\*\.\*|`mysql`\.(\*|`plugin`)) TO ", re.IGNORECASE
)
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
        Task.ADMIT_HOSTS: ("CREATE USER", _GRANT_OPTION),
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
        Task.ADMIT_HOSTS: ("CREATE USER", "LOCK TABLES", _GRANT_OPTION),  # It can grant only what it has.
    }


def missing_privileges(grants: Sequence[str], tasks: Iterable[Task], dialect: Dialect) -> tuple[str, ...]:
    """Return the privileges for some tasks that the rows of `SHOW GRANTS` lack.

    The grants of the session itself include those of its active roles; `SHOW GRANTS FOR` an account does not.
    """
    matches = filter(None, map(_GLOBAL.match, grants))
    names = (name.strip().upper() for match in matches for name in match["privileges"].split(","))
    held = {_SYNONYMS.get(name, name) for name in names}
    required = required_privileges(tasks, dialect)
    if "ALL PRIVILEGES" in held:
        held |= set(required) - {_GRANT_OPTION}
    if any(_GLOBAL.match(grant) and f" WITH {_GRANT_OPTION}" in grant for grant in grants):
        held.add(_GRANT_OPTION)
    if "SUPER" in held and dialect.super_covers_parts:
        held |= _PARTS_OF_SUPER
    if may_install_plugins(grants):
        held.add(INSERT_PLUGIN)
    return tuple(privilege for privilege in required if privilege not in held)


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
    """Return the statement that grants global privileges to an account, given as `CURRENT_USER()` returns it."""
    names = ", ".join(privilege for privilege in privileges if privilege != _GRANT_OPTION) or "USAGE"
    option = f" WITH {_GRANT_OPTION}" if _GRANT_OPTION in privileges else ""
    return f"GRANT {names} ON *.* TO {quoted_account(account)}{option}"


def grant_statements(privileges: Sequence[str], account: str) -> tuple[str, ...]:
    """Return the statements that grant any privileges of `required_privileges`, the global ones first."""
    on_all = [privilege for privilege in privileges if privilege != INSERT_PLUGIN]
    on_table = [f"GRANT {INSERT_PLUGIN} TO {quoted_account(account)}"] if INSERT_PLUGIN in privileges else []
    return (*([grant_statement(on_all, account)] if on_all else []), *on_table)
