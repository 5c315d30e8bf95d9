"""Protects a password in a statement where a session has no TLS, or a certificate that is not pinned.

A genuine server and this node share a secret: the hash of the session's own password. The server has stored it, and the
node computes it. It serves two purposes, and is never sent:

- A server that knows it is genuine. A login proves nothing, because a false server may accept any.
- A password is encrypted with a key that is derived from it, and used once. So a switchover or a rejoin needs no TLS,
  which MariaDB before 11.4 has only after a restart with a certificate, and the roll for that restart includes a
  switchover. The agent cannot carry the statement instead: it is optional, and has no account on its server.

A capture shows the length of that password in blocks of 16 bytes. Like a captured login, it permits guessing the
session's password offline. It reveals both passwords to anyone who has the hash, see `docs/reference/threats.md`.
"""

import hashlib
import secrets  # noqa: TID251  A false server must not predict a salt.
from collections.abc import Sequence
from typing import Final, NamedTuple

lazy from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
lazy from cryptography.hazmat.primitives.padding import PKCS7

from services.shared.mysql.connect import MysqlConnection, rows_of
from services.shared.mysql.dialect import Dialect, Statement, literal
from services.shared.mysql.errors import KeyRefused, PrivilegeMissing, StatementFailed
from services.shared.mysql.password_hash import SALTED_PREFIX_LENGTH, complete_salted_hash, ed25519_hash, native_hash
from services.shared.mysql.pins import KEY_REFUSED
from services.shared.mysql.results import Row

GIVE_TLS: Final = 'give the server a certificate, or accept readable passwords with `mysql.tls = "off"`'
EXECUTE_PREPARED: Final = "EXECUTE primacy"
DROP_PREPARED: Final = "DEALLOCATE PREPARE primacy"
"""Until then, the Performance Schema shows the text of the statement."""
_PADDING: Final = "'/*', SPACE(500), '*/ '"
"""The process list shows the decrypted statement, and other sessions without TLS read up to 500 characters of it."""
_IS_OWN: Final = "HEX(CONCAT(User, '@', Host)) = HEX(CURRENT_USER())"
_ED25519_LENGTH: Final = 43
_MAX_HASHES: Final = 2
"""An account has a second password during a rotation."""


def require_genuine(connection: MysqlConnection, passwords: Sequence[str]) -> None:
    """Raise `KeyRefused` unless a server has its pinned certificate, or knows the hash of one of some passwords."""
    if connection.has_pinned_key and not connection.has_known_certificate:
        _find_shared_hash(connection, passwords)


def protect(connection: MysqlConnection, statement: Statement, passwords: Sequence[str]) -> str:
    """Return the SQL for a statement with a secret, for the next round trip. Raise as `require_genuine`.

    If the result is `EXECUTE_PREPARED`, send `DROP_PREPARED` after it.

    Args:
        passwords: Those that the account of the session may have.

    Raises:
        StatementFailed: The secret would be readable on the network.
    """
    if (key := _agree_on_key(connection, passwords)) is None:
        return statement.sql()
    before, secret, after = statement.split_at_secret()
    return _prepare(connection, key, literal(before), f"QUOTE({key.decrypt_sql(secret)})", literal(after))


def run_protected(connection: MysqlConnection, sql: str) -> None:
    """Run a statement of which all the text is secret. Raise as `protect`."""
    key = _agree_on_key(connection, [connection.password])
    sql = sql if key is None else _prepare(connection, key, key.decrypt_sql(sql))
    connection.query(sql)
    if sql == EXECUTE_PREPARED:
        connection.query(DROP_PREPARED)


def read_secret(connection: MysqlConnection, column: str, source: str, passwords: Sequence[str]) -> str | None:
    """Return a secret from the first row of `source`, which follows `FROM`; None without a row. Raise as `protect`."""
    key = _agree_on_key(connection, passwords) if connection.lacks_tls else None
    value = column if key is None else f"HEX(AES_ENCRYPT({column}, @primacy_key))"
    if key is not None:
        connection.query(key.statement)
    rows = connection.query(f"SELECT {value} AS secret FROM {source}")  # noqa: S608
    if not rows or rows[0]["secret"] is None:
        return None
    return str(rows[0]["secret"]) if key is None else key.decrypt(str(rows[0]["secret"]))


class _Key(NamedTuple):
    """A key for one secret, and the statement with which the server derives it as `@primacy_key`.

    The mode is that of `AES_ENCRYPT`: MariaDB before 11.2 has no other one.
    """

    value: bytes
    statement: str

    def decrypt_sql(self, secret: str) -> str:
        """Return an expression whose value is a secret."""
        padder, encryptor = PKCS7(128).padder(), self._cipher().encryptor()
        encrypted = encryptor.update(padder.update(secret.encode()) + padder.finalize()) + encryptor.finalize()
        return f"CONVERT(AES_DECRYPT(X'{encrypted.hex()}', @primacy_key) USING utf8mb4)"

    def decrypt(self, digits: str) -> str | None:
        """Return the text that a server has encrypted, from its hexadecimal digits; None if they are invalid."""
        unpadder, decryptor = PKCS7(128).unpadder(), self._cipher().decryptor()
        try:
            padded = decryptor.update(bytes.fromhex(digits)) + decryptor.finalize()
            return (unpadder.update(padded) + unpadder.finalize()).decode()
        except ValueError:
            return None

    def _cipher(self) -> Cipher[modes.ECB]:
        return Cipher(algorithms.AES(self.value), modes.ECB())  # noqa: S305


def _agree_on_key(connection: MysqlConnection, passwords: Sequence[str]) -> _Key | None:
    """Return a new key; None if the session may carry a secret as it is."""
    dialect = connection.dialect
    # MySQL cannot prepare `CLONE`, so it gets the password itself if it has TLS, and is genuine.
    if connection.has_known_certificate or not (dialect.mariadb or connection.lacks_tls):
        require_genuine(connection, passwords)
        return None
    if (stored := _find_shared_hash(connection, passwords)) is None:
        if connection.lacks_tls:
            problem = f"no password was sent: the server has no TLS, and hides the hash of the account; {GIVE_TLS}"
            raise StatementFailed(str(connection.key), 0, problem)
        return None
    check_salt, key_salt = secrets.token_hex(16), secrets.token_hex(16)
    mode = "block_encryption_mode = 'aes-128-ecb',"
    statement = (
        f"SET {f'/*M!110200 {mode} */' if dialect.mariadb else mode}"  # noqa: S608
        f" @primacy_key = (SELECT UNHEX(LEFT({_digest_sql(key_salt)}, 32)) FROM {_own_hashes(dialect)}"
        f" WHERE {_digest_sql(check_salt)} = {literal(_digest(check_salt, stored))} LIMIT 1)"
    )
    return _Key(bytes.fromhex(_digest(key_salt, stored)[:32]), statement)


def _prepare(connection: MysqlConnection, key: _Key, *parts: str) -> str:
    """Return the SQL that runs the statement whose text consists of some expressions."""
    text = f"CONCAT({', '.join((_PADDING, *parts))})"
    connection.query(key.statement)
    if connection.dialect.mariadb:
        return f"EXECUTE IMMEDIATE {text}"
    statements = f"SET @primacy_sql = {text}", "PREPARE primacy FROM @primacy_sql", "SET @primacy_sql = NULL"
    rows_of(connection.answer_each(*statements))
    return EXECUTE_PREPARED


def _find_shared_hash(connection: MysqlConnection, passwords: Sequence[str]) -> bytes | None:
    """Return the hash that a server has proven to know. Without one, raise `KeyRefused` if it has a pinned key."""
    salt = secrets.token_hex(16)
    prefix = f"IF(ASCII(stored_hash) = ASCII('$'), HEX(LEFT(stored_hash, {SALTED_PREFIX_LENGTH})), '')"
    try:
        rows = connection.query(
            f"SELECT {_digest_sql(salt)} AS digest, {prefix} AS prefix, LENGTH(stored_hash) AS size"  # noqa: S608
            f" FROM {_own_hashes(connection.dialect)}"
        )
    except PrivilegeMissing:
        rows = ()
    for row in rows[:_MAX_HASHES]:
        for password in passwords:
            stored = _hash_like(password, row)
            if stored is not None and _digest(salt, stored) == row.get("digest"):
                return stored
    if connection.has_pinned_key:
        problem = (
            "no password was sent: the server lacks its pinned certificate, and has not proven that it has primacy's"
            f" account; if it is genuine, run `primacy server key delete {connection.key}`"
        )
        raise KeyRefused(str(connection.key), KEY_REFUSED, problem)
    return None


def _hash_like(password: str, row: Row) -> bytes | None:
    """Return the hash of a password in the format that a row describes; None if that is not known."""
    if not password:
        return b""
    if prefix := str(row.get("prefix") or ""):
        try:
            return complete_salted_hash(password, bytes.fromhex(prefix))
        except ValueError:
            return None
    return (ed25519_hash if row.get("size") == _ED25519_LENGTH else native_hash)(password).encode()


def _own_hashes(dialect: Dialect) -> str:
    """Return a derived table with the hashes of the session's account, in the column `stored_hash`."""
    table, columns = "mysql.user", ["authentication_string"]
    if dialect.mariadb:
        table = "mysql.global_priv"
        columns = [f"JSON_VALUE(Priv, '$.{path}authentication_string')" for path in ("", "auth_or[1].")]
    elif dialect.divides_super:
        columns.append("JSON_UNQUOTE(JSON_EXTRACT(User_attributes, '$.additional_password'))")
    selects = (
        f"SELECT CAST(COALESCE({column}, '') AS BINARY) AS stored_hash FROM {table} WHERE {_IS_OWN}"  # noqa: S608
        for column in columns
    )
    return f"({' UNION ALL '.join(selects)}) hashes"


def _digest_sql(salt: str) -> str:
    return f"SHA2(CONCAT('{salt}', stored_hash), 256)"


def _digest(salt: str, stored: bytes) -> str:
    return hashlib.sha256(salt.encode() + stored).hexdigest()
