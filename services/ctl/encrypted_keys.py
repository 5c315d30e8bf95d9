"""Private keys and other secret files as a backup has them: encrypted with a passphrase.

A file is a salt, a nonce, and the content under AES-256-GCM with a key from scrypt. Encrypted PKCS #8 would be a
standard format, but `cryptography` derives its key with 2,048 rounds of PBKDF2, which does not slow guessing down.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Final
lazy import secrets

import typer
lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM
lazy from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from services.ctl.failure import CtlError, Exit
from services.shared.runtime.config.values import read_secret

SUFFIX: Final = ".encrypted"
_SALT: Final = 16
_NONCE: Final = 12
_SHORTEST_PASSPHRASE: Final = 12

PassphraseOption = Annotated[
    Path | None, typer.Option(metavar="FILE", help="File with the passphrase of the backup.", dir_okay=False)
]


def read_passphrase(file: Path) -> str:
    """Return the passphrase in a file, or raise `CtlError`."""
    try:
        passphrase = read_secret(file)
    except (OSError, ValueError) as error:
        raise CtlError(f"--passphrase-file: {error}", Exit.USAGE) from None
    if len(passphrase) < _SHORTEST_PASSPHRASE:
        raise CtlError(f"--passphrase-file: {file} has fewer than {_SHORTEST_PASSPHRASE} characters", Exit.USAGE)
    return passphrase


def has_private_key(file: Path) -> bool:
    """Return whether a file has a key in PEM, or the name of a binary one; raise `OSError`."""
    return file.suffix in (".key", ".p12", ".pfx") or b"PRIVATE KEY-----" in file.read_bytes()


def encryptor(passphrase: str) -> Callable[[bytes], bytes]:
    """Return the function that encrypts the files of one backup. They share a salt, so the key is derived once."""
    salt = secrets.token_bytes(_SALT)

    def encrypt(content: bytes) -> bytes:
        nonce = secrets.token_bytes(_NONCE)
        return salt + nonce + _cipher(passphrase, salt).encrypt(nonce, content, None)

    return encrypt


def decrypt(data: bytes, passphrase: str) -> bytes:
    """Return the content, or raise `ValueError`."""
    # Earlier backups were encrypted with the byte order mark of the passphrase's file.
    for secret in (passphrase, f"\ufeff{passphrase}"):
        with suppress(InvalidTag, ValueError):
            return _cipher(secret, data[:_SALT]).decrypt(data[_SALT : _SALT + _NONCE], data[_SALT + _NONCE :], None)
    raise ValueError("the passphrase is wrong, or a key is damaged; nothing was changed")


@lru_cache(maxsize=2)
def _cipher(passphrase: str, salt: bytes) -> AESGCM:
    # The parameters that OWASP recommends: 128 MiB, and a third of a second.
    return AESGCM(Scrypt(salt, length=32, n=2**17, r=8, p=1).derive(passphrase.encode()))
