"""A private certificate authority as PEM files in a directory, and the roles file beside the certificates.

Certificates have the key identifiers and key usage of RFC 5280, without which Python 3.13 and later refuse them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Final

import typer
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from services.ctl.failure import CtlError, Exit
from services.shared.runtime.roles import Grant, Role, Roles

_AUTHORITY_LIFETIME: Final = timedelta(days=3650)
_CLOCKS: Final = timedelta(hours=1)
"""Certificates are valid from this long before their creation, for hosts whose clocks are slow."""


@dataclass(frozen=True, slots=True)
class Certificate:
    """Paths of a certificate, its key and the CA certificate, PEM."""

    cert: Path
    key: Path
    ca: Path


class Authority:
    """Signs certificates. Its directory has `ca.pem`, `ca.key`, and `NAME.pem`, `NAME.key` for each name."""

    def __init__(self, directory: Path) -> None:
        """Load the authority from a directory; raise `OSError` if there is none."""
        self.directory = directory
        self._ca = directory / "ca.pem"
        self._certificate = x509.load_pem_x509_certificate(self._ca.read_bytes())
        key = load_pem_private_key((directory / "ca.key").read_bytes(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        self._key = key

    @classmethod
    def create(cls, directory: Path, name: str = "primacy") -> Authority:
        """Create an authority, or raise `FileExistsError`: replacing one would invalidate its certificates."""
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        key = ec.generate_private_key(ec.SECP256R1())
        signed = (
            _builder(_name(name), _name(name), key.public_key(), _AUTHORITY_LIFETIME)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(is_authority=True), critical=True)
            .sign(key, hashes.SHA256())
        )
        _write_private(directory / "ca.key", _pem(key))
        (directory / "ca.pem").write_bytes(signed.public_bytes(Encoding.PEM))
        return cls(directory)

    def issue(
        self,
        name: str,
        hosts: Iterable[str] = (),
        valid_for: timedelta = timedelta(days=365),
        *,
        is_server: bool = True,
    ) -> Certificate:
        """Sign a certificate for clients, and for servers if asked; an existing one with the same name is replaced.

        Args:
            name: Common name, to which roles are assigned; also the name of the files.
            hosts: Host names and addresses of the server.
            valid_for: Validity from now on.
            is_server: Clients accept it. That of a person must not impersonate a host of the same name.

        Raises:
            OSError: The directory cannot be written.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if is_server else [])]
        names = x509.SubjectAlternativeName([_alternative(host) for host in dict.fromkeys((name, *hosts))])
        signed = (
            _builder(_name(name), self._certificate.subject, key.public_key(), valid_for)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(is_authority=False), critical=True)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(names, critical=False)
            .sign(self._key, hashes.SHA256())
        )
        certificate = Certificate(self.directory / f"{name}.pem", self.directory / f"{name}.key", self._ca)
        _replace(certificate.key, _pem(key))
        _replace(certificate.cert, signed.public_bytes(Encoding.PEM))
        return certificate


def _replace(path: Path, content: bytes) -> None:
    """Write a file atomically, because a service may read it at any moment."""
    new = path.with_suffix(path.suffix + ".new")
    new.unlink(missing_ok=True)
    _write_private(new, content)
    new.replace(path)


def _write_private(path: Path, content: bytes) -> None:
    path.touch(mode=0o600, exist_ok=False)
    path.write_bytes(content)


def _pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _alternative(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, valid_for: timedelta
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, now + valid_for) - _CLOCKS)
        .not_valid_after(now + valid_for)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


ROLES_FILE: Final = "roles.json"
HERE: Final = Path("certs")
_NAME: Final = re.compile(r"\w[\w.@-]*", re.ASCII)

DirectoryOption = Annotated[
    Path, typer.Option("--directory", "-d", file_okay=False, callback=Path.absolute, help="Directory of the files.")
]
RoleOption = Annotated[
    str, typer.Option(help="viewer, operator, operator@PATTERN (only for clusters whose alias matches) or admin.")
]


def check_name(name: str) -> None:
    """Raise `CtlError` unless a name is valid in the roles file and as a file name."""
    if not _NAME.fullmatch(name) or name == "ca":
        raise CtlError(f"{name!r} cannot be a name: letters, digits and ._@- only", Exit.USAGE)


def parse_grant(role: str) -> Grant:
    """Return the role of a person or a program; raise `CtlError` if there is no such role."""
    try:
        grant = Grant.parse(role)
    except ValueError as error:
        raise CtlError(str(error), Exit.USAGE) from None
    if grant.role in (Role.NODE, Role.REVOKED):
        raise CtlError(f"{role!r} is not a role: use viewer, operator or admin", Exit.USAGE)
    return grant


def read_roles(directory: Path) -> Roles:
    """Return the roles in a directory, none if it has no roles file; raise `CtlError` if they cannot be read."""
    file = directory / ROLES_FILE
    try:
        return Roles.parse(file.read_text(encoding="utf-8")) if file.exists() else Roles()
    except OSError as error:
        raise unusable(directory, error) from None
    except ValueError as error:
        raise CtlError(f"{file}: {error}", Exit.REFUSED) from None


def change_roles(directory: Path, change: Callable[[Roles], Roles]) -> Path:
    """Replace the roles file atomically, as services may read it at any time; return its path, or raise `CtlError`."""
    changed = change(read_roles(directory))
    file = directory / ROLES_FILE
    new = file.with_suffix(".new")
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        new.write_text(changed.as_text(), encoding="utf-8")
        new.replace(file)
    except OSError as error:
        raise unusable(directory, error) from None
    return file


def unusable(directory: Path, error: OSError) -> CtlError:
    """Return the error for files that cannot be read or written."""
    return CtlError(f"{error.filename or directory}: {error.strerror}", Exit.REFUSED)
