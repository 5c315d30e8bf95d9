"""The SQL that creates primacy's accounts, and changes their passwords, on MySQL 5.7 or later and on MariaDB.

It has only hashes: MariaDB writes `IDENTIFIED BY 'password'` to its binary log as it is, and every replica copies that.

One text serves all servers, because `primacy init` writes it before it can log in to any. So the server chooses among
several forms of a statement, and prepares that one. A versioned comment could not exclude later versions.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from services.shared.mysql.dialect import Dialect, literal
from services.shared.mysql.dialect import account as quoted_account
from services.shared.mysql.hash_formats import HAS_SECOND_HASH, PREFERS_PBKDF2
from services.shared.mysql.password_hash import caching_sha2_hash, derive_salt, native_hash, pbkdf2_hash
from services.shared.mysql.privileges import (
    CALL_PROCEDURES,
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
SELECT_HASH_FORMAT: Final = f"SELECT {_DEFAULTS_TO_NATIVE} AS is_native, {PREFERS_PBKDF2} AS is_pbkdf2"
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
RUN: Final = ("PREPARE statement FROM @statement", "EXECUTE statement")
RUN_WITH_HASH: Final = (_PERMIT_HASHES, *RUN)


class PasswordHashes(NamedTuple):
    """The hashes of a password in each format of `authentication_string`; empty for an empty password."""

    native: str
    crypt: str
    pbkdf2: str

    @classmethod
    def of(cls, password: str, salt: str = "") -> PasswordHashes:
        """Return them with a salt of 20 characters; empty = a random one."""
        if not password:
            return cls("", "", "")
        salt = salt or new_uuid().hex[:20]
        return cls(native_hash(password), caching_sha2_hash(password, salt), pbkdf2_hash(password, salt))

    def choose(self, *, is_native: bool, is_pbkdf2: bool) -> tuple[str, str]:
        """Return the plugin and the hash for a row of `SELECT_HASH_FORMAT`."""
        if is_native:
            return _NATIVE, self.native
        return _CACHING_SHA2, self.pbkdf2 if is_pbkdf2 else self.crypt

    def as_sql(self, before: str, after: str = "") -> tuple[str, str]:
        """Return SQL expressions for `IDENTIFIED WITH …` between two texts: for the native plugin, and for SHA-2."""
        native, crypt, pbkdf2 = (
            literal(f"{before} IDENTIFIED WITH {plugin} AS {literal(stored)}{after}")
            for plugin, stored in zip((_NATIVE, _CACHING_SHA2, _CACHING_SHA2), self, strict=True)
        )
        return native, f"IF({PREFERS_PBKDF2},\n    {pbkdf2},\n    {crypt})"


def _create_user_statements(account: str, password: str) -> list[str]:
    """Return the statements that create an account (`user@host`) unless it exists, with the server's default plugin.

    Its password does not expire: `default_password_lifetime` would end all failovers on a day that no one has chosen.
    """
    create = f"CREATE USER IF NOT EXISTS {quoted_account(account)}"
    native, caching_sha2 = PasswordHashes.of(password).as_sql(create, " PASSWORD EXPIRE NEVER")
    return [f"SET @statement = IF({_DEFAULTS_TO_NATIVE},\n  {native},\n  {caching_sha2})", *RUN_WITH_HASH]


def account_statements(account: str, password: str, tasks: Sequence[Task]) -> list[str]:
    """Return the statements that create an account (`user@host`) for some tasks. They can be repeated."""
    statements = _create_user_statements(account, password)
    for grant in list_grant_expressions(account, tasks):
        statements += (f"SET @statement = {grant}", *RUN)
    if Task.ADMIT_HOSTS in tasks:  # An account that was created by primacy 0.4.0 has them.
        statements.append(f"REVOKE CREATE USER, LOCK TABLES, GRANT OPTION ON *.* FROM {quoted_account(account)}")
    return statements


def list_grant_expressions(account: str, tasks: Sequence[Task]) -> list[str]:
    """Return SQL expressions that give each server its `GRANT` statements for some tasks, the global one last."""
    privileges, expressions = required_privileges(tasks, _MYSQL), []
    if INSERT_PLUGIN in privileges:  # MariaDB's semi-sync is built in.
        expressions.append(f"IF({_IS_MARIADB}, 'DO 0', {literal(*grant_statements([INSERT_PLUGIN], account))})")
    if CALL_PROCEDURES in privileges:
        expressions.append(literal(*grant_statements([CALL_PROCEDURES], account)))
    cases = (
        f"WHEN {condition} THEN {literal(grant_statement(required_privileges(tasks, dialect), account))}"
        for condition, dialect in _OTHER_PRIVILEGES.items()
    )
    return [*expressions, "\n  ".join(("CASE", *cases, f"ELSE {literal(grant_statement(privileges, account))} END"))]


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
            An account has at most two passwords, so one that has the new password already stays as it is, and one with
            two others is refused: the nodes may be using either.
    """
    hashes = PasswordHashes.of(password, derive_salt(user, password))
    native, caching_sha2 = hashes.as_sql("")
    method = (
        f"CASE HEX(plugin)\n  WHEN HEX({literal(_NATIVE)}) THEN {native}"
        f"\n  WHEN HEX({literal(_CACHING_SHA2)}) THEN {caching_sha2} END"
    )
    if not retain_current:
        discard = f"IF({_IS_MARIADB} OR {_IS_MYSQL_5}, '', ' DISCARD OLD PASSWORD')"
        return [*_alter_all_hosts(user, method), *_alter_all_hosts(user, discard)]
    is_set = f"HEX(authentication_string) IN ({', '.join(f'HEX({literal(stored)})' for stored in hashes)})"
    refusal = _refusal(f"{user} has two other passwords: first keep one, without --retain-current")
    in_mariadb = f"CONCAT({literal(f' OR {_NATIVE} AS ')}, QUOTE(authentication_string))"
    retain = f"IF({_IS_MARIADB}, {in_mariadb}, ' RETAIN CURRENT PASSWORD')"
    return [
        f"SET @statement = IF(EXISTS (SELECT 1 FROM mysql.user WHERE {user_condition(user)}"  # noqa: S608
        f"\n  AND {HAS_SECOND_HASH}\n  AND NOT {is_set}),\n  {refusal}, 'DO 0')",
        *RUN,
        *_alter_all_hosts(user, f"IF({is_set}, '', CONCAT({method}, {retain}))"),
    ]


def _refusal(text: str) -> str:
    """Return a statement that fails, as a literal. It cannot raise an error, but a syntax error quotes it."""
    return literal(f"`{text}`")


def _alter_all_hosts(user: str, clauses: str) -> list[str]:
    """Return one `ALTER USER` for all hosts of a user. `clauses` are SQL expressions over its row of `mysql.user`."""
    specification = f"CONVERT(CONCAT(QUOTE(User), '@', QUOTE(Host), {clauses}) USING utf8mb4)"
    refusal = _refusal(f"{user} does not exist, or uses another plugin")
    return [
        "SET SESSION group_concat_max_len = 1048576",
        f"SET @statement = (SELECT IF(COUNT(specification) = COUNT(*) AND COUNT(*) > 0,"  # noqa: S608
        f"\n  CONCAT('ALTER USER ', GROUP_CONCAT(specification)), {refusal})"
        f"\n  FROM (SELECT {specification} AS specification"
        f"\n  FROM mysql.user WHERE {user_condition(user)}) accounts)",
        *RUN_WITH_HASH,
    ]


def as_script(statements: Iterable[str]) -> str:
    """Return statements as the input of an operator's `mysql` client, whose session may have any SQL mode."""
    return "".join(map(_terminate, ("SET SESSION sql_mode = 0", *statements)))


def _terminate(statement: str) -> str:
    if statement.startswith("CREATE PROCEDURE"):
        return f"DELIMITER ;;\n{statement};;\nDELIMITER ;\n"
    return f"{statement};\n"
