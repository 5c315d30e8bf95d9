"""Reads the accounts that may replicate, and compares their passwords without a login. Pure."""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from services.shared.mysql.auth_plugins import HAS_ACTIVE_PLUGIN
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.hash_formats import HAS_REFUSED_HASH, HAS_SECOND_HASH
from services.shared.mysql.password_expiry import seconds_left_sql
from services.shared.mysql.password_hash import SALTED_PREFIX_LENGTH, complete_salted_hash, native_hash
from services.shared.mysql.privileges import user_condition

_MAX_HOSTS: Final = 20


class ReplicationUser(NamedTuple):
    """An account that may replicate, has an active plugin, and is neither locked nor expired by hand.

    Attributes:
        digest: Equal passwords have equal digests. None if the hash is salted, and so cannot be compared.
        password_age_s: None if the server does not record it.
        connection_age_s: The age of this user's oldest binlog dump connection, or None if it has no such connection.
        requires_tls: True if the account or the server refuses a login without TLS.
        host: The host part of the account.
        seconds_left: The time until its password expires, negative if it has. None if it never does.
    """

    name: str
    digest: str | None = None
    password_age_s: int | None = None
    connection_age_s: int | None = None
    requires_tls: bool = False
    host: str = "%"
    seconds_left: int | None = None

    @property
    def has_expired(self) -> bool:
        return self.seconds_left is not None and self.seconds_left < 0

    @classmethod
    def of(cls, row: Mapping[str, Any]) -> ReplicationUser:
        password_age_s, connection_age_s, seconds_left = (
            None if row[column] is None else int(row[column])
            for column in ("password_age_s", "connection_age_s", "seconds_left")
        )
        name, host = str(row["name"]), str(row["host"])
        return cls(name, row["digest"], password_age_s, connection_age_s, bool(row["requires_tls"]), host, seconds_left)


def build_replication_users_query(dialect: Dialect) -> str:
    """Return the statement for `ReplicationUser.of`. An account with a role is assumed to have the privilege."""
    if dialect.mariadb:
        table = "mysql.user u JOIN mysql.global_priv USING (User, Host)"
        change_time = "JSON_VALUE(Priv, '$.password_last_changed')"
        has_role, is_unlocked = "LENGTH(default_role) > 0", "Priv NOT REGEXP '\"account_locked\": ?true'"
    else:
        table, change_time, is_unlocked = (
            "mysql.user u",
            "UNIX_TIMESTAMP(password_last_changed)",
            "account_locked = 'N'",
        )
        has_role = "u.User IN (SELECT TO_USER FROM mysql.role_edges)" if dialect.divides_super else "FALSE"
    server_requires_tls = "OR @@GLOBAL.require_secure_transport"
    requires_tls = (
        f"LENGTH(ssl_type) > 0 {f'/*M!100502 {server_requires_tls} */' if dialect.mariadb else server_requires_tls}"
    )
    # Columns are compared as bytes: those of MariaDB's view keep the collation of its installation.
    # A few digits of the digest show a difference, and are of no use for guessing the password.
    return (
        "SELECT CONVERT(u.User USING utf8mb4) AS name, CONVERT(u.Host USING utf8mb4) AS host,"  # noqa: S608
        " IF(ASCII(authentication_string) = ASCII('*'), LEFT(SHA2(authentication_string, 256), 4), NULL) AS digest,"
        f" {requires_tls} AS requires_tls, {seconds_left_sql(dialect)} AS seconds_left,"
        f" CAST(UNIX_TIMESTAMP() - {change_time} AS SIGNED) AS password_age_s, connection_age_s FROM {table}"
        f" LEFT JOIN (SELECT HEX(USER) AS reader, MAX(TIME) AS connection_age_s FROM {dialect.processlist}"
        " WHERE COMMAND LIKE 'Binlog Dump%' GROUP BY reader) readers ON reader = HEX(u.User)"
        f" WHERE (CAST(Repl_slave_priv AS BINARY) = 'Y' OR {has_role})"
        f" AND CAST(password_expired AS BINARY) = 'N' AND {is_unlocked}"
        f" AND (LENGTH(plugin) = 0 OR {HAS_ACTIVE_PLUGIN}) AND NOT {HAS_REFUSED_HASH}"
    )


def build_password_hashes_query(user: str) -> str:
    """Return the statement for `has_other_password`. A secondary password or method counts as an unknown hash.

    The connection may lack TLS, and a hash is a secret: see `shared_secret.py`. So only its salt and digest are read.
    """
    is_native, is_salted = (
        f"ASCII(authentication_string) = ASCII('{mark}') AND NOT {HAS_SECOND_HASH}" for mark in "*$"
    )
    return (
        f"SELECT IF({is_native} OR {is_salted}, SHA2(authentication_string, 256), NULL) AS digest,"  # noqa: S608
        f" IF({is_salted}, HEX(LEFT(authentication_string, {SALTED_PREFIX_LENGTH})), '') AS prefix"
        f" FROM mysql.user WHERE {user_condition(user)} LIMIT {_MAX_HOSTS + 1}"
    )


def has_other_password(password: str, rows: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a user exists, and is known to have another password for each of its hosts."""

    def is_other(row: Mapping[str, Any]) -> bool:
        prefix = bytes.fromhex(row["prefix"] or "")
        expected = complete_salted_hash(password, prefix) if prefix else native_hash(password).encode()
        return bool(row["digest"] and expected and row["digest"] != hashlib.sha256(expected).hexdigest())

    return 0 < len(rows) <= _MAX_HOSTS and all(map(is_other, rows))
