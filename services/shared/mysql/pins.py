"""The pin of a server: the fingerprints of the keys that it had at the first login, separated by a space. Pure.

| pin | the server | the password itself is sent |
|---|---|---|
| `tls:CERTIFICATE rsa:KEY` | has both, as MySQL does | to either, so a renewed certificate locks no node out |
| `tls:CERTIFICATE` | has no RSA key, such as MariaDB | to that certificate |
| `rsa:KEY` | has no TLS | to that key |
| `none` | has neither | never |
| `tls:CERTIFICATE none` | had neither, and offered TLS later | never: any program could have offered that |

A pin only grows. A server that accepts a login has proven nothing, because it may accept any, so no login replaces a
fingerprint. Only the agent on the server's host can, and an operator.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import Final

NO_KEY: Final = "none"
KEY_REFUSED: Final = 2062
"""MySQL's error number for an insecure call; here, the key of a server is not a pinned one."""
TLS_WITHDRAWN: Final = 2026
"""MySQL's error number for a failure of TLS; here, a server with a pinned certificate offers none."""
_CERTIFICATE: Final = "tls:"
_FINGERPRINT: Final = re.compile(r"(tls|rsa):[0-9a-f]{64}")


def hash_certificate(der: bytes) -> str:
    """Return the fingerprint of a certificate."""
    return _CERTIFICATE + hashlib.sha256(der).hexdigest()


def hash_rsa_key(pem: bytes) -> str:
    """Return the fingerprint of a public key: the digest of the text in the server's `public_key.pem`."""
    return "rsa:" + hashlib.sha256(pem.strip() + b"\n").hexdigest()


def requires_tls(pin: str) -> bool:
    """Return whether the server has offered TLS before, so that a connection without it is a downgrade."""
    return pin.startswith(_CERTIFICATE)


def may_get_password(pin: str, fingerprint: str) -> bool:
    return fingerprint in pin.split() and NO_KEY not in pin.split()


def may_grow(pin: str) -> bool:
    return len(pin.split()) < 2


def extends(new_pin: str, pin: str) -> bool:
    """Return whether a pin may replace another one: it is the same, or adds a fingerprint to it."""
    return new_pin == pin or pin in new_pin.split()


def with_keys(pin: str, certificate: str, rsa_key: str) -> str:
    """Return a pin with the keys that a login has shown; it is unchanged if the pinned one is not among them.

    Args:
        pin: Empty at the first login.
        certificate: Empty without TLS.
        rsa_key: `NO_KEY` if the server has none.
    """
    if not certificate:
        return pin or rsa_key
    if pin in ("", certificate) and rsa_key == NO_KEY:
        return certificate
    return f"{certificate} {rsa_key}" if pin in ("", certificate, rsa_key) else pin


def with_confirmed_keys(pin: str, fingerprints: Iterable[str]) -> str:
    """Return a pin in which some fingerprints replace those of their kind. It still requires TLS if it did."""
    by_kind = {fingerprint[:4]: fingerprint for fingerprint in fingerprints if _FINGERPRINT.fullmatch(fingerprint)}
    return " ".join(by_kind.get(pinned[:4], pinned) for pinned in pin.split())
