"""A self-signed certificate for a MariaDB server that has none. MariaDB generates its own only from 11.4 on.

Root creates it before a start of the server, next to primacy's option file. Neither the agent nor a node sees the key,
or chooses the path.
"""

import os
import pwd
import re
import socket
from datetime import timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from services.shared.runtime.clock import wall_now
from services.shared.runtime.private_files import replace_file

OPTION: Final = "ssl_cert"
"""Without `ssl_key`, the key is in the same file. So an `--ssl-cert` on the command line replaces both."""
_LIFETIME: Final = timedelta(days=30 * 365)
"""Nothing renews it, and no client can verify it."""
_FIRST_WITH_CERTIFICATE: Final = (11, 4)
_VERSION: Final = re.compile(r"Ver (\d+)\.(\d+)\.\S*MariaDB")
_TLS_OPTION: Final = re.compile(r"\s--(?:(?:loose|skip|disable|enable)[-_])*ssl")
_MAX_COMMON_NAME: Final = 64


def certificate_file_of(option_file: Path) -> Path:
    return option_file.with_name(f"{option_file.stem}-tls.pem")


def needs_certificate(version: str, defaults: str, own_file: Path) -> bool:
    """Return whether a server would have no TLS, although its administrator has made no decision about it.

    Args:
        version: The output of `mariadbd --version`.
        defaults: The output of `mariadbd --print-defaults`, which includes primacy's own option.
    """
    series = _VERSION.search(version)
    if series is None or (int(series[1]), int(series[2])) >= _FIRST_WITH_CERTIFICATE:
        return False
    return _TLS_OPTION.search(defaults.replace(f"--{OPTION}={own_file}", "")) is None


def provide_certificate(file: Path, account: pwd.struct_passwd) -> None:
    """Create the file unless it exists, and let only the server's user read it; raise `OSError`."""
    if not file.exists():
        replace_file(file, _generate())
    os.chown(file, account.pw_uid, account.pw_gid, follow_symlinks=False)


def _generate() -> bytes:
    key, now = rsa.generate_private_key(65537, 2048), wall_now()
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, socket.gethostname()[:_MAX_COMMON_NAME])])
    validity = now - timedelta(days=1), now + _LIFETIME
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), *validity)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    return certificate + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
