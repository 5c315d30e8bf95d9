"""Computes the hashes of passwords as the servers do, and compares a password with the hash of an account. Pure.

A trial login is no substitute: accounts for replication are often limited to the hosts of the servers, and refused
logins may lock them.
"""

import base64
import hashlib
import re
from functools import lru_cache
from typing import Final

lazy from nacl.bindings import crypto_scalarmult_ed25519_base

SALTED_PREFIX_LENGTH: Final = 27
"""A hash of `caching_sha2_password` begins with its format, its thousands of rounds and its salt."""
_NATIVE: Final = re.compile(rb"\*[0-9A-F]{40}")
_CRYPT_PREFIX: Final = re.compile(rb"\$A\$(0[01][0-9A-F])\$(.{20})", re.DOTALL)
"""More than 31,000 rounds take too long to compare; the default is 5,000 or 10,000."""
_PBKDF2_PREFIX: Final = re.compile(rb"\$B\$(0[0-9A-F]{2})\$(.{20})", re.DOTALL)
"""The format `PBKDF2_SHA512` of MySQL 9.7, up to 255,000 rounds."""
_ALPHABET: Final = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"


def native_hash(password: str) -> str:
    """Return the `authentication_string` of a password for `mysql_native_password`."""
    return "*" + hashlib.sha1(hashlib.sha1(password.encode()).digest()).hexdigest().upper()  # noqa: S324


def caching_sha2_hash(password: str, salt: str) -> str:
    """Return the `authentication_string` of a password for `caching_sha2_password`; the salt has 20 characters."""
    return f"$A$005${salt}{_sha256_crypt(password.encode(), salt.encode(), 5000).decode()}"


def pbkdf2_hash(password: str, salt: str) -> str:
    """Return what `caching_sha2_hash` does, in the storage format `PBKDF2_SHA512`."""
    return f"$B$00A${salt}{_pbkdf2(password.encode(), salt.encode(), 10_000).decode()}"


def derive_salt(user: str, password: str) -> str:
    """Return a salt that is the same at each call, so that SQL can recognize the hash of a password.

    It costs many times more than the hash itself, so it is no shortcut for guessing the password.
    """
    return hashlib.scrypt(password.encode(), salt=f"primacy {user}".encode(), n=1 << 14, r=8, p=1, dklen=10).hex()


def ed25519_hash(password: str) -> str:
    """Return the `authentication_string` of a password for MariaDB's `ed25519`: a public key."""
    scalar = hashlib.sha512(password.encode()).digest()[:32]
    return base64.b64encode(crypto_scalarmult_ed25519_base(scalar)).decode().rstrip("=")


@lru_cache(maxsize=4096)
def complete_salted_hash(password: str, prefix: bytes) -> bytes | None:
    """Return the hash of a password with the format and the salt of a prefix; None if that is not known here."""
    if match := _CRYPT_PREFIX.fullmatch(prefix):
        return prefix + _sha256_crypt(password.encode(), match[2], 1000 * int(match[1], 16))
    if match := _PBKDF2_PREFIX.fullmatch(prefix):
        return prefix + _pbkdf2(password.encode(), match[2], 1000 * max(1, int(match[1], 16)))
    return None


def is_password_of(password: str, authentication_string: bytes) -> bool | None:
    """Return whether a hash is that of a password; None unless it is a native or a `caching_sha2_password` hash."""
    if _NATIVE.fullmatch(authentication_string):
        return native_hash(password).encode() == authentication_string
    expected = complete_salted_hash(password, authentication_string[:SALTED_PREFIX_LENGTH])
    return None if expected is None else expected == authentication_string


def _pbkdf2(secret: bytes, salt: bytes, rounds: int) -> bytes:
    return base64.b64encode(hashlib.pbkdf2_hmac("sha512", secret, salt, rounds))


def _sha256_crypt(secret: bytes, salt: bytes, rounds: int) -> bytes:
    """Implement https://www.akkadia.org/drepper/SHA-crypt.txt. Libraries limit the salt to 16 bytes; MySQL has 20."""
    size, alternate = len(secret), _sha256(secret + salt + secret)
    by_bits = b"".join(alternate if size >> bit & 1 else secret for bit in range(size.bit_length()))
    digest = _sha256(secret + salt + (alternate * size)[:size] + by_bits)
    secret, salt = (_sha256(secret * size) * size)[:size], _sha256(salt * (16 + digest[0]))[: len(salt)]
    for number in range(rounds):
        middle = (salt if number % 3 else b"") + (secret if number % 7 else b"")
        digest = _sha256(secret + middle + digest if number % 2 else digest + middle + secret)
    shuffled = bytes(digest[(21 * group + offset) % 30] for group in range(10) for offset in (20, 10, 0))
    bits = int.from_bytes(shuffled + digest[30:], "little")
    return bytes(_ALPHABET[bits >> shift & 63] for shift in range(0, 256, 6))


def _sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()
