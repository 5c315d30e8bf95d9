"""The fingerprints of a server's keys, with which the leader replaces a pin: see `services/shared/mysql/pins.py`."""

import os
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Final

from services.shared.mysql.pins import hash_certificate, hash_rsa_key

_MAX_BYTES: Final = 64 << 10


def read_key_fingerprints(data_dir: Path) -> list[str]:
    """Return those of the certificate and the RSA key that MySQL generates in its data directory, if they exist."""
    fingerprints = []
    with suppress(OSError, ValueError):
        pem = _read_first_block(data_dir / "server-cert.pem", "CERTIFICATE")
        fingerprints.append(hash_certificate(ssl.PEM_cert_to_DER_cert(pem)))
    with suppress(OSError, ValueError):
        fingerprints.append(hash_rsa_key(_read_first_block(data_dir / "public_key.pem", "PUBLIC KEY").encode()))
    return fingerprints


def _read_first_block(file: Path, label: str) -> str:
    """Return a block of a PEM file; raise `OSError` or `ValueError`. The server's user may have made it a pipe."""
    with os.fdopen(os.open(file, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as opened:
        text = (opened.read(_MAX_BYTES) or b"").decode(errors="replace")
    begin, end = f"-----BEGIN {label}-----", f"-----END {label}-----"
    start = text.index(begin)
    return text[start : text.index(end, start) + len(end)]
