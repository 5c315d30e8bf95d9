"""Decides which certificates the group accepts, after TLS has verified their chains.

A chain to the root proves little: every node that the group ever had can make one, with any name and any role. So a
certificate is accepted only if its key is not revoked, and one of these is true:

- The signer of a member has signed it directly. The signature is verified: issuer names can be forged.
- The group has recorded a certificate with this key and these names. A thief of a signer does not have that key.
- It belongs to another PKI: the group has no signers, or a further authority in `tls.ca_file` has signed it directly.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final, Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from primacy.consensus.v1 import state_pb2

from services.shared.runtime.security.certificates import NodeKeys, key_id, names_in
from services.shared.runtime.security.expiry import Lifetime
from services.shared.runtime.security.identification import Identity

_REMEMBERED: Final = 4_096
"""Number of cached results; the check of a signature takes longer than a small call."""
_MALFORMED: Final = (ValueError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension)


@dataclass(frozen=True, slots=True)
class OwnCertificates:
    """The certificates in the files of this node.

    Attributes:
        key_id: Of the node's own certificate.
        signer_chain: Its signer first; empty with another PKI.
        authorities: Those in `tls.ca_file`.
    """

    key_id: str
    signer_chain: Sequence[x509.Certificate]
    authorities: Sequence[x509.Certificate]

    @classmethod
    def read(cls, authority_file: Path, certificate_file: Path) -> Self:
        """Read the files; raise `OSError` or `ValueError`."""
        keys = NodeKeys.of(certificate_file)
        return cls(
            key_id(x509.load_pem_x509_certificate(certificate_file.read_bytes()).public_key()),
            () if keys is None else x509.load_pem_x509_certificates(keys.signer_certificate.read_bytes()),
            x509.load_pem_x509_certificates(authority_file.read_bytes()),
        )


class GroupIssuers:
    """The `Issuers` of one revision of the group's trust."""

    def __init__(self, state: state_pb2.TrustState, own: OwnCertificates, *, follows_chains: bool = False) -> None:
        """Create it.

        Args:
            follows_chains: Also accept a signer that the state does not know, if a member has admitted it. A member
                that was down needs this to catch up with a leader that has joined since.
        """
        self._own_key_id = own.key_id
        self._follows_chains = follows_chains
        self._revoked = frozenset(state.revoked_key_ids)
        self._distrusted = self._revoked | frozenset(state.former_signer_key_ids)
        self._recorded = {record.key_id: frozenset(record.names) for record in state.certificates}
        self._has_signers = bool(own.signer_chain or state.signers or state.former_signer_key_ids)
        signers = [
            certificate
            for signer in state.signers
            for certificate in _parsed(signer.certificate)[:1]
            if _key_id_in(signer.certificate) == signer.key_id  # Otherwise no revocation would name its key.
        ]
        of_group = {certificate.issuer for certificate in own.signer_chain}
        others = (authority for authority in own.authorities if authority.subject not in of_group)
        self._trusted = [
            issuer
            for issuer in (*signers, *own.signer_chain[:1], *others)
            if key_id(issuer.public_key()) not in self._distrusted
        ]
        self._refusal = lru_cache(_REMEMBERED)(self._judge)

    def is_own(self, certificate: bytes) -> bool:
        return _key_id_in(certificate) == self._own_key_id

    def refusal(self, identity: Identity) -> str:
        return self._refusal(identity.certificate or b"", identity.chain if self._follows_chains else b"")

    def lifetime(self, identity: Identity) -> Lifetime | None:
        return _lifetime_of(identity.certificate or b"")

    def _judge(self, pem: bytes, chain: bytes) -> str:
        try:
            certificate = x509.load_pem_x509_certificate(pem)
            key, names = key_id(certificate.public_key()), frozenset(names_in(certificate))
            if key in self._revoked:
                return "was revoked"
            if not self._has_signers or self._recorded.get(key) == names or self._descends(certificate, _parsed(chain)):
                return ""
        except (*_MALFORMED, x509.UnsupportedGeneralNameType):
            return "cannot be read"
        return "was not signed by a member of this group"

    def _descends(self, certificate: x509.Certificate, chain: Iterable[x509.Certificate]) -> bool:
        """Return whether a trusted issuer has signed a certificate, directly or through signers that are unknown."""
        for issuer in chain:
            if self._is_signed_by_trusted(certificate):
                return True
            if (
                key_id(issuer.public_key()) in self._distrusted
                or not _signs(issuer)
                or not _issued(certificate, issuer)
            ):
                return False
            certificate = issuer
        return self._is_signed_by_trusted(certificate)

    def _is_signed_by_trusted(self, certificate: x509.Certificate) -> bool:
        return any(_issued(certificate, issuer) for issuer in self._trusted)


@lru_cache(_REMEMBERED)
def _key_id_in(pem: bytes) -> str:
    with suppress(*_MALFORMED):
        return key_id(x509.load_pem_x509_certificate(pem).public_key())
    return ""


@lru_cache(_REMEMBERED)
def _lifetime_of(pem: bytes) -> Lifetime | None:
    with suppress(*_MALFORMED, x509.UnsupportedGeneralNameType):
        certificate = x509.load_pem_x509_certificate(pem)
        name = next(iter(names_in(certificate)), "?")
        return Lifetime(f"cert:{name}", certificate.not_valid_before_utc, certificate.not_valid_after_utc)
    return None


def _parsed(pem: bytes) -> Sequence[x509.Certificate]:
    with suppress(*_MALFORMED):
        return x509.load_pem_x509_certificates(pem)
    return ()


def _signs(certificate: x509.Certificate) -> bool:
    values = (extension.value for extension in certificate.extensions)
    return any(isinstance(value, x509.BasicConstraints) and value.ca for value in values)


def _issued(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True
