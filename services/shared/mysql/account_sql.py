"""The SQL that creates primacy's accounts, and changes their passwords, on MySQL 5.7 or later and on MariaDB.

It has only hashes: MariaDB writes `IDENTIFIED BY 'password'` to its binary log as it is, and every replica copies that.

One text serves all servers, because `primacy init` writes it before it can log in to any. So the server chooses among
several forms of a statement, and prepares that one. A versioned comment could not exclude later versions.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.dialect import account as quoted_account
from services.shared.mysql.password_hash import caching_sha2_hash, native_hash
from services.shared.mysql.privileges import (
    INSERT_PLUGIN,
    Task,
    grant_statement,
    grant_statements,
    missing_privileges,
    required_privileges,
    user_condition,
)
from services.shared.runtime.system import new_uuid

_IS_MARIADB: Final = "VERSION() LIKE '%MariaDB%'"
_IS_MYSQL_5: Final = "VERSION() LIKE '5.%'"
_OTHER_PRIVILEGES: Final = {
    _IS_MARIADB: Dialect.of_session("10.11.0-MariaDB"),
    _IS_MYSQL_5: Dialect.of_session("5.7.44"),
}
"""The servers that have other privileges than `_MYSQL`, by the condition that recognizes them."""
_MYSQL: Final = Dialect.of_session("8.0.33")
_NATIVE, _CACHING_SHA2 = "mysql_native_password", "caching_sha2_password"
_DEFAULTS_TO_NATIVE: Final = (
    f"{_IS_MARIADB} OR {_IS_MYSQL_5} /*!80000 OR EXISTS (SELECT 1 FROM performance_schema.global_variables"  # noqa: S608
    " WHERE VARIABLE_NAME IN ('default_authentication_plugin', 'authentication_policy')"
    f" AND VARIABLE_VALUE LIKE {literal(f'%{_NATIVE}%')}) */"
)
_RESTORE_VALIDATION: Final = "SET GLOBAL strict_password_validation = was_strict;"
_PERMIT_HASHES: Final = (
    "SET @statement = IF(EXISTS (SELECT 1 FROM information_schema.PLUGINS WHERE PLUGIN_TYPE = 'PASSWORD VALIDATION'),"  # noqa: S608
    "\n  CONCAT('BEGIN NOT ATOMIC DECLARE was_strict INT DEFAULT @@strict_password_validation; ',"
    f"\n    'DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN {_RESTORE_VALIDATION} RESIGNAL; END; ',"
    f"\n    'SET GLOBAL strict_password_validation = OFF; ', @statement, '; {_RESTORE_VALIDATION} END'),"
    "\n  @statement)"
)
"""With a plugin that validates passwords, MariaDB refuses hashes (error 1290), except on a replica. This lifts that for
the one statement, also if it fails."""
_RUN: Final = ("PREPARE statement FROM @statement", "EXECUTE statement")


def _create_user_statements(account: str, password: str) -> list[str]:
    """Return the statements that create an account (`user@host`) unless it exists, with the server's default plugin.

    Its password does not expire: `default_password_lifetime` would end all failovers on a day that no one has chosen.
    """
    native, caching_sha2 = (
        literal(f"CREATE USER IF NOT EXISTS {quoted_account(account)} IDENTIFIED WITH {method} PASSWORD EXPIRE NEVER")
        for method in _authentication_methods(password)
    )
    return [f"SET @statement = IF({_DEFAULTS_TO_NATIVE},\n  {native},\n  {caching_sha2})", _PERMIT_HASHES, *_RUN]


def account_statements(account: str, password: str, tasks: Sequence[Task]) -> list[str]:
    """Return the statements that create an account (`user@host`) for some tasks. They can be repeated."""

    def global_grant(dialect: Dialect) -> str:
        privileges = required_privileges(tasks, dialect)
        return literal(grant_statement([one for one in privileges if one != INSERT_PLUGIN], account))

    cases = (f"WHEN {condition} THEN {global_grant(dialect)}" for condition, dialect in _OTHER_PRIVILEGES.items())
    _, *on_tables = grant_statements(required_privileges(tasks, _MYSQL), account)
    return [
        *_create_user_statements(account, password),
        "\n  ".join(("SET @statement = CASE", *cases, f"ELSE {global_grant(_MYSQL)} END")),
        *_RUN,
        *(f"/*!50700 {grant} */" for grant in on_tables),  # MariaDB skips this comment: its semi-sync is built in.
    ]


def completing_statements(
    account: str, password: str, tasks: Sequence[Task], dialect: Dialect, grants: Sequence[str] | None
) -> list[str]:
    """Return the statements for what an account lacks on one server; `grants` is None if it does not exist there.

    The global privileges come last, so an account that has any of them was completed once.
    """
    creation = _create_user_statements(account, password) if grants is None else []
    return [*creation, *reversed(grant_statements(missing_privileges(grants or (), tasks, dialect), account))]


def set_password_statements(user: str, password: str, *, retain_current: bool) -> list[str]:
    """Return the statements that give a user a password, for all its hosts.

    They fail, and change nothing, if the user does not exist or has a plugin whose hash is not known here.

    Args:
        retain_current: The present password stays valid too; MySQL 5.7 cannot do that. Otherwise only the new one is.
    """
    native, caching_sha2 = (literal(f" IDENTIFIED WITH {method}") for method in _authentication_methods(password))
    method = (
        f"CASE HEX(plugin)\n  WHEN HEX({literal(_NATIVE)}) THEN {native}"
        f"\n  WHEN HEX({literal(_CACHING_SHA2)}) THEN {caching_sha2} END"
    )
    if retain_current:
        in_mariadb = f"CONCAT({literal(f' OR {_NATIVE} AS ')}, QUOTE(authentication_string))"
        return _alter_all_hosts(user, f"{method}, IF({_IS_MARIADB}, {in_mariadb}, ' RETAIN CURRENT PASSWORD')")
    discard = f"IF({_IS_MARIADB} OR {_IS_MYSQL_5}, '', ' DISCARD OLD PASSWORD')"
    return [*_alter_all_hosts(user, method), *_alter_all_hosts(user, discard)]


def _alter_all_hosts(user: str, clauses: str) -> list[str]:
    """Return one `ALTER USER` for all hosts of a user. `clauses` are SQL expressions over its row of `mysql.user`."""
    specification = f"CONVERT(CONCAT(QUOTE(User), '@', QUOTE(Host), {clauses}) USING utf8mb4)"
    # No prepared statement can raise an error of its own, but a syntax error quotes this text.
    refusal = literal(f"`{user} does not exist, or uses another plugin`")
    return [
        "SET SESSION group_concat_max_len = 1048576",
        f"SET @statement = (SELECT IF(COUNT(specification) = COUNT(*) AND COUNT(*) > 0,"  # noqa: S608
        f"\n  CONCAT('ALTER USER ', GROUP_CONCAT(specification)), {refusal})"
        f"\n  FROM (SELECT {specification} AS specification"
        f"\n  FROM mysql.user WHERE {user_condition(user)}) accounts)",
        _PERMIT_HASHES,
        *_RUN,
    ]


def _authentication_methods(password: str) -> tuple[str, str]:
    """Return `PLUGIN AS 'hash'` for the native plugin and for that of MySQL 8."""
    if not password:  # Servers store no hash for it.
        return f"{_NATIVE} AS ''", f"{_CACHING_SHA2} AS ''"
    salted = caching_sha2_hash(password, new_uuid().hex[:20])
    return f"{_NATIVE} AS {literal(native_hash(password))}", f"{_CACHING_SHA2} AS {literal(salted)}"


def as_script(statements: Iterable[str]) -> str:
    """Return statements as the input of an operator's `mysql` client, whose session may have any SQL mode."""
    return "".join(f"{statement};\n" for statement in ("SET SESSION sql_mode = 0", *statements))
