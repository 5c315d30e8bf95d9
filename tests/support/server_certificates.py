"""Gives servers of the lab keys of their own. Those of one version otherwise share the keys of their template."""

import hashlib
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from lab import LabInstance


def write_certificate(directory: Path, *, valid_for: timedelta = timedelta(days=365)) -> tuple[str, ...]:
    """Write a new certificate where MySQL looks for one; return the options that MariaDB needs for it."""
    key, name = rsa.generate_private_key(65537, 2048), x509.Name.from_rfc4514_string("CN=server")
    end = datetime.now(UTC) + valid_for
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), x509.random_serial_number(), end - timedelta(days=730), end
    )
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    (directory / "ca.pem").write_bytes(certificate)
    (directory / "server-cert.pem").write_bytes(certificate)
    (directory / "server-key.pem").write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
    )
    return f"--ssl-cert={directory}/server-cert.pem", f"--ssl-key={directory}/server-key.pem"


async def restart_with_certificate(
    server: LabInstance, *options: str, valid_for: timedelta = timedelta(days=365)
) -> None:
    await server.shutdown()
    await server.start(*write_certificate(server.data, valid_for=valid_for), *options, persisted=True)


def delete_keys(server: LabInstance) -> None:
    """Let a stopped MySQL server generate all its keys at its next start, as after a new installation."""
    for file in server.data.glob("*.pem"):
        file.unlink()


def certificate_of(server: LabInstance) -> str:
    der = ssl.PEM_cert_to_DER_cert((server.data / "server-cert.pem").read_text().rstrip("\0"))
    return f"tls:{hashlib.sha256(der).hexdigest()}"


def rsa_key_of(server: LabInstance) -> str:
    return "rsa:" + hashlib.sha256((server.data / "public_key.pem").read_bytes().rstrip(b"\0")).hexdigest()
