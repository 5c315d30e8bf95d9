"""Interprets the variable `read_only`, and prevents every account from writing to a MariaDB server. Pure.

Newer releases of MariaDB have more than two values: `NO_LOCK` also refuses table locks, and `NO_LOCK_NO_ADMIN` also
applies to administrators, like `super_read_only` of MySQL.

`read_only` does not apply to accounts with READ_ONLY ADMIN (before 10.11: SUPER). Setting it waits for all running
commits, including those that wait for a semi-synchronous acknowledgement. So two steps that wait for nothing come
first: `tx_read_only` makes all new sessions read-only, whatever their privileges, and all existing sessions are killed.
The kills are `SOFT`: they disconnect the clients, and end no wait. The server executes all of this in one statement: in
a test, 20 clients that reconnected at once could not write in between.

`tx_read_only` also applies to the applier from its next start, and each session keeps the value with which it started.
So it is disabled before a server replicates or accepts writes; sessions that have started in the meantime are killed.
For operators who start replication by hand, `init_slave` disables it: the applier executes that first. Parallel applier
threads have already started by then, and succeed at the second start. On a replica that stays fenced, `init_slave`
exempts only the applier itself.

A privileged session can override `tx_read_only`, and connection pools do so with `SET SESSION TRANSACTION READ WRITE`.
Only the global read lock binds such a session: see `KEEP_READ_LOCK`.
"""

from collections.abc import Mapping
from typing import Any, Final

from services.shared.mysql.dialect import Dialect

BINDS_ADMINISTRATORS: Final = "NO_LOCK_NO_ADMIN"
_VALUES: Final = {
    "0": False, "OFF": False, "NO": False, "FALSE": False,
    "1": True, "ON": True, "YES": True, "TRUE": True, "NO_LOCK": True, BINDS_ADMINISTRATORS: True,
}  # fmt: skip


def parse_switch(value: object) -> bool | None:
    """Return whether a variable is on, from the number or the text that a server returns; None = unknown."""
    return _VALUES.get(_text(value))


def is_on_sql(variable: str) -> str:
    """Return the SQL condition that a global variable is on. MariaDB 12 returns a text, which is false in SQL."""
    return f"CONCAT(@@GLOBAL.{variable}) NOT IN ('0', 'OFF')"


def read_only_of(row: Mapping[str, Any]) -> tuple[bool | None, bool | None]:
    """Return whether a server refuses writes, and whether also from administrators; None = unknown."""
    value = row.get("read_only")
    return parse_switch(value), _text(value) == BINDS_ADMINISTRATORS or parse_switch(row.get("super_read_only"))


def tx_read_only_of(row: Mapping[str, Any]) -> bool | None:
    """Return whether new sessions of a server start read-only; None = unknown."""
    return parse_switch(row.get("tx_read_only"))


def exempting_privilege(dialect: Dialect) -> str:
    """Return the privilege with which an account writes to a MariaDB server despite `read_only`."""
    return "READ_ONLY ADMIN" if dialect.guards_read_only else "SUPER"


def select_origins(dialect: Dialect) -> str:
    """Return the statement for the origin of the `read_only` values by name; empty: the server does not show it."""
    if dialect.mariadb:
        table, origin = "information_schema.SYSTEM_VARIABLES", "GLOBAL_VALUE_ORIGIN"
    elif dialect.persists_variables:
        table, origin = "performance_schema.variables_info", "VARIABLE_SOURCE"
    else:
        return ""
    names = "'read_only', 'super_read_only'"
    return f"SELECT VARIABLE_NAME AS name, {origin} AS origin FROM {table} WHERE VARIABLE_NAME IN ({names})"  # noqa: S608


def is_set_by_hand(origin: str) -> bool:
    """Return whether a value was set by a statement at run time, and not at startup."""
    return origin.lower() in ("dynamic", "sql")


def _text(value: object) -> str:
    return str(value).upper()


_END_SESSIONS: Final = (
    "FOR found IN (SELECT id FROM information_schema.processlist WHERE id <> CONNECTION_ID() AND command <> 'Daemon'"
    " AND command NOT LIKE 'Binlog Dump%'"
    " AND user NOT IN ('system user', 'event_scheduler', SUBSTRING_INDEX(USER(), '@', 1)))"
    " DO KILL SOFT found.id; END FOR"
)
"""Sessions of applications. A session may have ended already (1094), or killing it may need more privileges (1095)."""
_END_OWN_WRITES: Final = (
    "FOR found IN (SELECT id FROM information_schema.processlist WHERE user = SUBSTRING_INDEX(USER(), '@', 1)"
    " AND (state LIKE 'Waiting for semi-sync ACK%' OR info LIKE 'REPLACE %')) DO KILL SOFT found.id; END FOR"
)
"""Write probes, if discovery shares the account: one waits for a replica, and those of other nodes for its row."""
_REQUIRE_NO_WAIT: Final = (
    "IF EXISTS (SELECT 1 FROM information_schema.processlist WHERE command = 'Killed'"
    " AND state LIKE 'Waiting for semi-sync ACK%') THEN"
    " SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205, MESSAGE_TEXT = 'commits wait for a replica'; END IF"
)
"""Commits of privileged clients can wait on a server that has `read_only` already."""
_BEGIN: Final = "BEGIN NOT ATOMIC DECLARE CONTINUE HANDLER FOR 1094, 1095 BEGIN END;"

_INIT_APPLIER: Final = "'SET GLOBAL tx_read_only = OFF, SESSION tx_read_only = OFF'"
_INIT_FENCED_APPLIER: Final = "'SET SESSION tx_read_only = OFF'"
_HAS_NO_OWN_INIT: Final = f"@@GLOBAL.init_slave IN ('', {_INIT_APPLIER}, {_INIT_FENCED_APPLIER})"

LOCK_KEEPER: Final = "IS_USED_LOCK('primacy.fence')"
"""The connection ID of the session that runs `KEEP_READ_LOCK`, once it keeps the lock; NULL if there is none."""
_IS_FENCED: Final = f"{is_on_sql('read_only')} AND @@GLOBAL.tx_read_only"
HAS_REFUSED_WRITES: Final = f"IS_USED_LOCK('primacy.refused') = {LOCK_KEEPER}"
"""Whether that session has killed a writer within `REFUSALS_KEPT_S`."""
REFUSALS_KEPT_S: Final = 15
KEEP_READ_LOCK: Final = (
    "BEGIN NOT ATOMIC DECLARE refused_s BIGINT DEFAULT 0;"  # noqa: S608
    f" FLUSH TABLES WITH READ LOCK; IF {_IS_FENCED} AND GET_LOCK('primacy.fence', 1) THEN"
    f" BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; WHILE {_IS_FENCED} DO"
    " FOR found IN (SELECT id, user FROM information_schema.processlist WHERE state = 'Waiting for backup lock'"
    " AND user NOT IN ('event_scheduler', SUBSTRING_INDEX(USER(), '@', 1))) DO"
    " IF found.user = 'system user' THEN IF found.id > CONNECTION_ID() THEN KILL CONNECTION_ID(); END IF;"
    f" ELSEIF {_IS_FENCED} THEN DO IS_USED_LOCK('primacy.refused') IS NULL AND GET_LOCK('primacy.refused', 0);"
    " SET refused_s = UNIX_TIMESTAMP(); KILL found.id; END IF; END FOR;"
    f" DO UNIX_TIMESTAMP() > refused_s + {REFUSALS_KEPT_S} AND RELEASE_LOCK('primacy.refused');"
    " DO SLEEP(0.2); END WHILE; END; END IF; KILL CONNECTION_ID(); END"
)
"""Holds the global read lock until `read_only` or `tx_read_only` is off, or an applier that was started later needs it.

The server continues it without a client, so it outlasts a recovery, a change of the leader and a failure of all nodes.
It kills the sessions that wait for the lock: they would use up all connections, and write when the lock ends.
"""

_IS_LOCKED_OUT: Final = f"@@GLOBAL.tx_read_only OR @@GLOBAL.init_slave <=> {_INIT_APPLIER}"
SELECT_LOCK_OUT: Final = f"SELECT @@SESSION.tx_read_only OR {_IS_LOCKED_OUT} AS locked_out"
"""Reads whether `ADMIT` would have an effect."""

ADMIT: Final = (
    f"{_BEGIN} SET SESSION tx_read_only = OFF;"
    f" IF {_IS_LOCKED_OUT} THEN"
    " IF @@GLOBAL.tx_read_only THEN SET GLOBAL tx_read_only = OFF; END IF;"
    f" SET GLOBAL init_slave = IF({_HAS_NO_OWN_INIT}, '', @@GLOBAL.init_slave);"
    f" {_END_SESSIONS}; KILL COALESCE({LOCK_KEEPER}, 0); END IF; END"
)
"""Allows writes again, including in this session; no effect if they are allowed."""


def lock_out(read_only: str, *, replicates: bool = False) -> str:
    """Return the statement that prevents every account from writing.

    Without SUPER, setting `tx_read_only` is not allowed (1227): then only `read_only` takes effect, with its
    exceptions. `init_slave` could be set, but `ADMIT` would then fail, and the server could neither replicate nor be
    promoted.

    With semi-sync, `read_only` might wait for ever. So the statement then ends with a lock wait timeout (1205) instead.

    Args:
        read_only: The statement that sets `read_only`.
        replicates: The fence stays while the server replicates, so no start of its applier may lift it.
    """
    init = _INIT_FENCED_APPLIER if replicates else _INIT_APPLIER
    binding = (
        f"SET GLOBAL tx_read_only = ON; SET GLOBAL init_slave = IF({_HAS_NO_OWN_INIT}, {init}, @@GLOBAL.init_slave);"
    )
    new_sessions = f"BEGIN DECLARE EXIT HANDLER FOR 1227 BEGIN END; {binding} END"
    # Directly within a compound statement, the server ignores `SET STATEMENT`.
    at_once = f"EXECUTE IMMEDIATE 'SET STATEMENT lock_wait_timeout = 0 FOR {read_only}'; {_REQUIRE_NO_WAIT}"
    last = f"IF @@GLOBAL.rpl_semi_sync_master_enabled THEN {at_once}; ELSE {read_only}; END IF"
    return f"{_BEGIN} {new_sessions}; {_END_SESSIONS}; {_END_OWN_WRITES}; {last}; END"


def without_clients(statement: str) -> str:
    """Return a statement that runs `statement` at a moment when no application has a session.

    A client that reconnects can begin a commit between two round trips of a fence. So the server itself kills the
    sessions right before the statement. Until then, the lowest `max_connections` refuses new ones, also privileged
    ones if eleven sessions remain. With fewer, a client would have to log in and commit within those few kills.
    """

    def set_limit(value: str) -> str:
        return f"BEGIN DECLARE EXIT HANDLER FOR 1227 BEGIN END; SET GLOBAL max_connections = {value}; END"

    # Directly within a compound statement, each assignment of a `SET` is a statement of its own.
    return (
        "BEGIN NOT ATOMIC DECLARE old_limit BIGINT DEFAULT @@GLOBAL.max_connections;"
        " DECLARE CONTINUE HANDLER FOR 1094, 1095 BEGIN END;"
        f" DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN {set_limit('old_limit')}; RESIGNAL; END;"
        f" {set_limit('10')}; {_END_SESSIONS}; EXECUTE IMMEDIATE '{statement}'; {set_limit('old_limit')}; END"
    )
