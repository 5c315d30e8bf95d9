"""The token of `primacy join` and `primacy access login`, and the messages with which a gateway redeems it."""

import base64
import hashlib
import re
import secrets
from dataclasses import dataclass, field
from typing import Annotated, Final, Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from msgspec import Meta, Struct

PATH: Final = "/join"
"""GET returns the certificates of the authority as PEM, POST redeems a token."""
KEY_REFUSED: Final = 409
"""Status of the response if the client has to repeat its request with a new key; the token is not used up."""

_SECRET_BYTES: Final = 16
_TOKEN: Final = re.compile(r"primacy_(join|login|agent|router)_([\w-]{64})", re.ASCII)


def authority_pin(certificates: bytes) -> bytes:
    """Return the SHA-256 of all certificates in a PEM file, in any order; raise `ValueError` if it has none."""
    fingerprints = sorted(root.fingerprint(hashes.SHA256()) for root in x509.load_pem_x509_certificates(certificates))
    return hashlib.sha256(b"".join(fingerprints)).digest()


def secret_digest(secret: bytes) -> str:
    """Return what the group stores of a secret. Secrets are random, so no salt is needed."""
    return hashlib.sha256(secret).hexdigest()


@dataclass(frozen=True, slots=True)
class Invitation:
    """The content of a token.

    Attributes:
        command: `join` for a node, `login` for a user, `agent` or `router`. Only a hint for the client: the
            group's record decides.
        pin: Authenticates the group to the client; see `authority_pin`.
        secret: Authenticates the client to the group.
    """

    command: str
    pin: bytes
    secret: bytes = field(default_factory=lambda: secrets.token_bytes(_SECRET_BYTES), repr=False)

    @classmethod
    def parse(cls, token: str) -> Self:
        """Return the content of a token, or raise `ValueError`."""
        match = _TOKEN.fullmatch(token.removeprefix("\ufeff").strip())
        if match is None:
            raise ValueError("this is not a complete token of `primacy access invite`")
        data = base64.urlsafe_b64decode(match[2])
        return cls(match[1], data[:-_SECRET_BYTES], data[-_SECRET_BYTES:])

    @property
    def token(self) -> str:
        return f"primacy_{self.command}_{base64.urlsafe_b64encode(self.pin + self.secret).decode()}"


class EnrollmentRequest(Struct, frozen=True):
    """Redeems a token.

    Attributes:
        signing_request: PKCS #10, PEM. It proves that the client has the key; its names and extensions are ignored.
        node: The name of a node that joins, for the group's records.
    """

    secret: bytes
    signing_request: bytes
    node: Annotated[str, Meta(max_length=64)] = ""


class Enrollment(Struct, frozen=True):
    """What a token is redeemed for.

    Attributes:
        certificate: Chain for the client's key, PEM: that of a signer for a node. Empty if the group uses another PKI.
        config: For a node, the `primacy.toml` of the node that admits it.
        files: For a node, the passwords and other files beside it that all nodes have, by name.
    """

    certificate: bytes
    config: str = ""
    files: dict[str, bytes] = {}
