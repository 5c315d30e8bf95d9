"""Signs the certificates of nodes and users; see "Joining" in docs/reference/threats.md.

The first node of a group creates the root. Every further node creates its own signing key, and gets an intermediate
certificate for it from the node that admits it. So any node can admit others and renew its own certificate, and no
private key leaves its host. The group accepts a signer only while its node is a member: see `issuers`.

Certificates have the key identifiers and key usage of RFC 5280, without which Python refuses them.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from primacy.consensus.v1 import registry_pb2

from services.shared.mapping import time_to_proto
from services.shared.runtime.private_files import replace_file
from services.shared.runtime.security.roles import Grant, Role

NODE_LIFETIME: Final = timedelta(days=90)
AGENT_LIFETIME: Final = timedelta(days=365)
"""Longer, because only a node can renew it, and a spare host may be switched off for months."""
_AUTHORITY_LIFETIME: Final = timedelta(days=30 * 365)
"""Clients keep a copy of the root, so nothing can replace it automatically."""
_CLOCK_SKEW: Final = timedelta(hours=1)
"""Certificates are valid from this long before their creation, for hosts whose clocks are slow."""

PrivateKey = ec.EllipticCurvePrivateKey
PublicKey = ec.EllipticCurvePublicKey


def private_key(file: Path) -> PrivateKey:
    """Return the key in a file, which is created if it is missing; raise `OSError` or `ValueError`."""
    if not file.exists():
        replace_file(file, key_pem(new_key()))
    return read_key(file)


def new_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: PrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def read_key(file: Path) -> PrivateKey:
    """Return the key in a file; raise `OSError` or `ValueError`."""
    key = load_pem_private_key(file.read_bytes(), None)
    if not isinstance(key, PrivateKey):
        raise ValueError(f"{file} has no elliptic curve key")
    return key


def key_id(key: CertificatePublicKeyTypes) -> str:
    """Return the SHA-256 of a public key, in hexadecimal digits."""
    return hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()


def signer_record(chain: bytes, node: str, member_id: int) -> registry_pb2.NodeSigner:
    """Return the group's record of the first certificate in a chain (PEM), which is that of a signer."""
    certificate = x509.load_pem_x509_certificate(chain)
    return registry_pb2.NodeSigner(
        key_id=key_id(certificate.public_key()),
        node=node,
        member_id=member_id,
        certificate=certificate.public_bytes(Encoding.PEM),
    )


def names_in(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the common name and the alternative names of a certificate."""
    common = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    alternatives = (
        name
        for extension in certificate.extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value
    )
    return tuple(dict.fromkeys(str(name.value) for name in (*common, *alternatives)))


@dataclass(frozen=True, slots=True)
class Signer:
    """A key that signs certificates, with its chain: its own certificate first.

    The methods return PEM: the new certificate, then the intermediate ones that lead to the root.
    """

    key: PrivateKey
    chain: Sequence[x509.Certificate]

    @classmethod
    def load(cls, certificate_file: Path, key_file: Path) -> Self:
        """Read a signer; raise `OSError` or `ValueError`."""
        return cls(read_key(key_file), x509.load_pem_x509_certificates(certificate_file.read_bytes()))

    @staticmethod
    def root_certificate(key: PrivateKey, now: datetime) -> bytes:
        """Return the self-signed certificate of a new authority."""
        subject = _signer_name("authority", key.public_key())
        builder = _builder(subject, subject, key.public_key(), now, now + _AUTHORITY_LIFETIME, signs=True)
        return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def sign_signer(self, key: PublicKey, now: datetime) -> bytes:
        """Return the certificate with which another node signs; it expires with that of this signer."""
        own = self.chain[0]
        subject = _signer_name("signer", key)
        return self._sign(_builder(subject, own.subject, key, now, own.not_valid_after_utc, signs=True))

    def sign(
        self, name: str, key: PublicKey, now: datetime, lifetime: timedelta, hosts: Iterable[str], grant: Grant | None
    ) -> bytes:
        """Return a certificate that cannot sign others.

        Args:
            name: The common name.
            hosts: Host names and addresses of a server. Without any, the certificate is valid only for a client: that
                of a person must not impersonate a host. Nor must that of an agent, whose host may also have a node.
            grant: The role that the certificate carries; None = only `primacy access role set` can assign one.
        """
        names = [_host_name(host) for host in dict.fromkeys(hosts)]
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if names and grant != AGENT:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        if grant is not None:
            names.append(x509.UniformResourceIdentifier(grant.uri))
        builder = _builder(_name(name), self.chain[0].subject, key, now, now + lifetime, signs=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return self._sign(builder)

    def sign_agent(self, hosts: Sequence[str], key: PublicKey, now: datetime) -> bytes:
        """Return the certificate of an agent for the servers at some names and addresses."""
        return self.sign(hosts[0][:_MAX_NAME], key, now, AGENT_LIFETIME, hosts, AGENT)

    def renew_agent(self, present: x509.Certificate, now: datetime) -> bytes:
        """Return a certificate for the same key and hosts."""
        key, alternatives = (
            present.public_key(),
            present.extensions.get_extension_for_class(x509.SubjectAlternativeName),
        )
        if not isinstance(key, PublicKey):
            raise ValueError("the agent has no elliptic curve key")
        return self.sign_agent([str(name.value) for name in alternatives.value if name.value != AGENT.uri], key, now)

    def record(self, chain: bytes) -> registry_pb2.IssuedCertificate:
        """Return the group's record of a certificate that this signer has returned for a user or an agent."""
        certificate = x509.load_pem_x509_certificate(chain)
        return registry_pb2.IssuedCertificate(
            key_id=key_id(certificate.public_key()),
            names=names_in(certificate),
            issuer_key_id=key_id(self.key.public_key()),
            expire_time=time_to_proto(certificate.not_valid_after_utc),
        )

    def _sign(self, builder: x509.CertificateBuilder) -> bytes:
        identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        signed = builder.add_extension(identifier, critical=False).sign(self.key, hashes.SHA256())
        intermediates = (issuer for issuer in self.chain if issuer.subject != issuer.issuer)
        return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in (signed, *intermediates))


@dataclass(frozen=True, slots=True)
class NodeKeys:
    """The files with which a node signs its own certificate, in one directory."""

    directory: Path

    @classmethod
    def of(cls, certificate_file: Path) -> Self | None:
        """Return the files of the node with this certificate; None if the certificate comes from another PKI."""
        keys = cls(certificate_file.parent)
        return keys if keys.certificate == certificate_file and keys.signer_certificate.exists() else None

    @property
    def authority(self) -> Path:
        return self.directory / "ca.pem"

    @property
    def signer_certificate(self) -> Path:
        return self.directory / "signer.pem"

    @property
    def signer_key(self) -> Path:
        return self.directory / "signer.key"

    @property
    def certificate(self) -> Path:
        return self.directory / "node.pem"

    @property
    def key(self) -> Path:
        return self.directory / "node.key"

    def signer(self) -> Signer:
        """Read the signer; raise `OSError` or `ValueError`."""
        return Signer.load(self.signer_certificate, self.signer_key)

    def issue(self, name: str, hosts: Iterable[str], now: datetime) -> None:
        """Write the certificate of the node; raise `OSError` or `ValueError`.

        The key stays the same: services that read two files during their replacement could get a mismatched pair.
        """
        key, all_hosts = private_key(self.key).public_key(), (name, *hosts, "localhost", "127.0.0.1")
        replace_file(self.certificate, self.signer().sign(name, key, now, NODE_LIFETIME, all_hosts, _NODE))

    def renew(self, now: datetime) -> bool:
        """Replace the certificate unless it is in the first half of its life; return whether it was replaced.

        Raises:
            OSError: A file cannot be read or written.
            ValueError: A file is damaged.
        """
        present = x509.load_pem_x509_certificate(self.certificate.read_bytes())
        if present.not_valid_before_utc <= now < present.not_valid_after_utc - NODE_LIFETIME / 2:
            return False
        name, *hosts = (name for name in names_in(present) if name != _NODE.uri)
        self.issue(name, hosts, now)
        return True


_NODE: Final = Grant(Role.NODE)
ROUTER: Final = Grant(Role.ROUTER)
AGENT: Final = Grant(Role.AGENT)
_MAX_NAME: Final = 64
"""Of a common name, by RFC 5280."""


def is_due_agent_certificate(certificate: x509.Certificate, now: datetime) -> bool:
    """Return whether a certificate is that of an agent, and in the second half of its life."""
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return now > start + (end - start) / 2 and AGENT.uri in names_in(certificate)


def _host_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _signer_name(kind: str, key: PublicKey) -> x509.Name:
    """Return a unique name: verifiers find the issuer of a certificate by its name."""
    return _name(f"primacy {kind} {key_id(key)[:16]}")


def _builder(
    subject: x509.Name, issuer: x509.Name, key: PublicKey, now: datetime, end: datetime, *, signs: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=not signs,
        key_cert_sign=signs,
        crl_sign=signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, end) - _CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.BasicConstraints(ca=signs, path_length=None), critical=True)
        .add_extension(usage, critical=True)
    )
