"""Protects a password in a statement where a session has no TLS, or a certificate that is not pinned.

A genuine server and this node share a secret: the hash of the session's own password. The server has stored it, and the
node computes it. It serves two purposes, and is never sent:

- A server that knows it is genuine. A login proves nothing, because a false server may accept any.
- MariaDB decrypts a password with it. So a switchover or a rejoin needs no TLS, which MariaDB before 11.4 has only
  after a restart with a certificate, and the roll for that restart includes a switchover.
"""

import hashlib
import secrets  # noqa: TID251  A false server must not predict a salt.
from collections.abc import Sequence
from typing import Final

lazy from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
lazy from cryptography.hazmat.primitives.padding import PKCS7

from services.shared.mysql.connect import MysqlConnection
from services.shared.mysql.dialect import Dialect, Statement, literal
from services.shared.mysql.errors import KeyRefused, PrivilegeMissing
from services.shared.mysql.password_hash import SALTED_PREFIX_LENGTH, complete_salted_hash, ed25519_hash, native_hash
from services.shared.mysql.pins import KEY_REFUSED
from services.shared.mysql.results import Row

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

    Args:
        passwords: Those that the account of the session may have.
    """
    if connection.has_known_certificate or not connection.dialect.mariadb:
        require_genuine(connection, passwords)
        return statement.sql()
    if (stored := _find_shared_hash(connection, passwords)) is None:
        return statement.sql()  # Its account has an unknown plugin, and `primacy status` warns that it lacks TLS.
    check_salt, key_salt = secrets.token_hex(16), secrets.token_hex(16)
    connection.query(
        "SET /*M!110200 block_encryption_mode = 'aes-128-ecb', */"  # noqa: S608
        f" @primacy_key = (SELECT UNHEX(LEFT({_digest_sql(key_salt)}, 32)) FROM {_own_hashes(connection.dialect)}"
        f" WHERE {_digest_sql(check_salt)} = {literal(_digest(check_salt, stored))} LIMIT 1)"
    )
    before, secret, after = statement.split_at_secret()
    encrypted = _encrypt(secret.encode(), bytes.fromhex(_digest(key_salt, stored)[:32]))
    decrypted = f"CONVERT(AES_DECRYPT(X'{encrypted.hex()}', @primacy_key) USING utf8mb4)"
    return f"EXECUTE IMMEDIATE CONCAT({literal(before)}, QUOTE({decrypted}), {literal(after)})"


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


def _encrypt(secret: bytes, key: bytes) -> bytes:
    """Encrypt as `AES_ENCRYPT` does. MariaDB before 11.2 has only this mode, and each key is used once."""
    padder, encryptor = PKCS7(128).padder(), Cipher(algorithms.AES(key), modes.ECB()).encryptor()  # noqa: S305
    return encryptor.update(padder.update(secret) + padder.finalize()) + encryptor.finalize()
