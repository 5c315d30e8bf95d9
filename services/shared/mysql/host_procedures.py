"""The stored procedures with which the leader adds and drops the addresses of primacy's accounts. Pure.

`CREATE USER` would let it change the password of root. These procedures run with the privileges of the administrator
who has created them, and handle only primacy's users, single IP addresses, and a fixed list of privileges.

The table `hosts` records to which node or server an address belongs. An account is dropped when that host is removed,
so neither a failed DNS lookup nor an account that an operator has added leads to a drop.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from services.shared.mysql.account_sql import RUN, RUN_WITH_HASH, list_grant_expressions
from services.shared.mysql.dialect import ACCOUNTS_DATABASE, literal
from services.shared.mysql.privileges import Task

_HOSTS: Final = f"{ACCOUNTS_DATABASE}.hosts"
SELECT_PROCEDURES: Final = (
    f"SELECT ROUTINE_NAME AS name FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA = {literal(ACCOUNTS_DATABASE)}"  # noqa: S608
)
PROCEDURE_COUNT: Final = 3
SELECT_HOSTS: Final = f"SELECT user, address, host FROM {_HOSTS}"  # noqa: S608
_ADDRESS: Final = "<address>"
_ACCOUNT: Final = "QUOTE(the_user), '@', QUOTE(the_address)"
_REQUIRE_PRIMARY: Final = (
    "IF CAST(@@GLOBAL.read_only AS BINARY) NOT IN ('0', 'OFF') THEN"
    " SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'the server is read-only'; END IF"
)
"""`read_only` does not bind an administrator, and a switchover may begin between two statements."""


def procedure_statements(tasks_by_user: Mapping[str, Sequence[Task]]) -> list[str]:
    """Return the statements that create or replace the procedures, for some users."""
    users = ", ".join(f"HEX({literal(user)})" for user in tasks_by_user)
    check = (
        f"IF (HEX(the_user) IN ({users}) AND INET6_ATON(the_address) IS NOT NULL) IS NOT TRUE THEN"
        " SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'this is no account of primacy for one address'; END IF"
    )
    drop = f"SET @statement = CONCAT('DROP USER IF EXISTS ', {_ACCOUNT})"
    delete = f"DELETE FROM {_HOSTS} WHERE HEX(user) = HEX(the_user) AND HEX(address) = HEX(the_address)"  # noqa: S608
    insert = f"REPLACE INTO {_HOSTS} VALUES (the_user, the_address, the_host)"  # noqa: S608
    return [
        f"CREATE DATABASE IF NOT EXISTS {ACCOUNTS_DATABASE} CHARACTER SET utf8mb4 COLLATE utf8mb4_bin",
        f"CREATE TABLE IF NOT EXISTS {_HOSTS} (user VARCHAR(128), address VARCHAR(45), host VARCHAR(300),"
        " PRIMARY KEY (user, address, host)) ENGINE = InnoDB",
        *_procedure("add_account", ("the_plugin", "the_hash"), [check, *_list_creation(tasks_by_user)]),
        *_procedure("note_host", ("the_host",), [check, _REQUIRE_PRIMARY, insert]),
        *_procedure("drop_account", (), [check, drop, _REQUIRE_PRIMARY, *RUN, _REQUIRE_PRIMARY, delete]),
    ]


def _list_creation(tasks_by_user: Mapping[str, Sequence[Task]]) -> list[str]:
    """Return the body of `add_account`. The global privileges come last, so an account that has any is complete."""
    plugin = "IF(the_plugin = 'mysql_native_password', 'mysql_native_password', 'caching_sha2_password')"
    body = [
        f"SET @statement = CONCAT('CREATE USER IF NOT EXISTS ', {_ACCOUNT}, ' IDENTIFIED WITH ', {plugin},"
        " ' AS ', QUOTE(the_hash), ' PASSWORD EXPIRE NEVER')",
        _REQUIRE_PRIMARY,
        *RUN_WITH_HASH,
    ]
    for user, tasks in tasks_by_user.items():
        grants: list[str] = []
        for grant in list_grant_expressions(f"{user}@{_ADDRESS}", tasks):
            grants += (f"SET @statement = REPLACE({grant}, {literal(_ADDRESS)}, the_address)", _REQUIRE_PRIMARY, *RUN)
        body.append(f"IF HEX(the_user) = HEX({literal(user)}) THEN\n{_as_block(grants)}END IF")
    return body


def _procedure(name: str, further_parameters: Sequence[str], body: Sequence[str]) -> tuple[str, str]:
    parameters = ", ".join(f"{one} VARCHAR(300)" for one in ("the_user", "the_address", *further_parameters))
    return (
        f"DROP PROCEDURE IF EXISTS {ACCOUNTS_DATABASE}.{name}",
        f"CREATE PROCEDURE {ACCOUNTS_DATABASE}.{name}({parameters}) SQL SECURITY DEFINER\nBEGIN\n{_as_block(body)}END",
    )


def _as_block(statements: Sequence[str]) -> str:
    return "".join(f"{statement};\n" for statement in statements)


def call_add_account(user: str, address: str, plugin: str, password_hash: str) -> str:
    """Return the call that creates an account unless it exists, and grants it its privileges."""
    return _call("add_account", user, address, plugin, password_hash)


def call_note_host(user: str, address: str, host: str) -> str:
    """Return the call that records to which host the address of an account belongs."""
    return _call("note_host", user, address, host)


def call_drop_account(user: str, address: str) -> str:
    return _call("drop_account", user, address)


def _call(name: str, *arguments: str) -> str:
    return f"CALL {ACCOUNTS_DATABASE}.{name}({', '.join(map(literal, arguments))})"
