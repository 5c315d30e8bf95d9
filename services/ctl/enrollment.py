"""Redeems a token at the gateway of a node. The secret is sent only to a server that the token's pin authenticates."""

import ssl
import sys
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Final

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from services.ctl.failure import CtlError, Exit, usage_errors
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.rpc.status import shown
from services.shared.runtime.security.certificates import PrivateKey, private_key
from services.shared.runtime.security.enrollment import (
    KEY_REFUSED,
    PATH,
    Enrollment,
    EnrollmentRequest,
    Invitation,
    authority_pin,
)

_TIMEOUT_S: Final = 30.0
_MAX_RESPONSE: Final = 4 << 20
REDEEMERS: Final = {"join": "join", "login": "access login", "agent": "agent join", "router": "router join"}
"""The command that redeems each kind of invitation."""


class KeyRefused(CtlError):
    """The group gives no certificate for this key."""


class TokenRefused(CtlError):
    """The token is unknown, has expired, or was used with another key."""


def enroll_file(node: NodeAddress, invitation: Invitation, key_file: Path, name: str = "") -> tuple[bytes, Enrollment]:
    """Enroll the key in a file, which is created if it is missing, and replaced if the group refuses it.

    A new key is deleted again if the group cannot have recorded it, so that a wrong token leaves no file.

    Raises:
        CtlError: As in `enroll`.
        OSError: The file cannot be used.
        ValueError: It is damaged.
    """
    authority, is_new = _pinned_authority(node, invitation.pin), not key_file.exists()
    try:
        return authority, _redeem(node, authority, invitation, private_key(key_file), name)
    except KeyRefused:
        key_file.unlink()
        return authority, _redeem(node, authority, invitation, private_key(key_file), name)
    except TokenRefused:
        if is_new:
            key_file.unlink()
        raise


def enroll(node: NodeAddress, invitation: Invitation, key: PrivateKey, name: str = "") -> tuple[bytes, Enrollment]:
    """Return the certificates of the authority (PEM), and what the token gives for a key; raise `CtlError`.

    The call can be repeated with the same key until the token expires. `name` is that of a node that joins.
    """
    authority = _pinned_authority(node, invitation.pin)
    return authority, _redeem(node, authority, invitation, key, name)


def _redeem(node: NodeAddress, authority: bytes, invitation: Invitation, key: PrivateKey, name: str) -> Enrollment:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=authority.decode("utf-8-sig"))
    body = msgspec.json.encode(EnrollmentRequest(invitation.secret, signing_request(key), name))
    status, response = _request(node, context, body)
    if status != HTTPStatus.OK:
        code = Exit.UNAVAILABLE if status == HTTPStatus.SERVICE_UNAVAILABLE else Exit.REFUSED
        error = {KEY_REFUSED: KeyRefused, HTTPStatus.FORBIDDEN: TokenRefused}.get(status, CtlError)
        raise error(f"{node.host}: {shown(response.decode(errors='replace'))}", code)
    enrollment = msgspec.json.decode(response, type=Enrollment)
    if any(Path(name).name != name for name in enrollment.files):
        raise CtlError(f"{node.host} sent a file for another directory", Exit.REFUSED)
    return enrollment


def signing_request(key: PrivateKey) -> bytes:
    """Return the proof that this process has a key."""
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    return request.public_bytes(Encoding.PEM)


def _pinned_authority(node: NodeAddress, pin: bytes) -> bytes:
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    _, offered = _request(node, unverified, None)
    try:
        # Encoded again, because OpenSSL would also trust blocks that the pin does not cover ("TRUSTED CERTIFICATE").
        authority = b"".join(root.public_bytes(Encoding.PEM) for root in x509.load_pem_x509_certificates(offered))
    except ValueError, x509.InvalidVersion:
        authority = b""
    if not authority or authority_pin(authority) != pin:
        raise CtlError(
            f"{node.endpoint(Service.GATEWAY)} does not belong to the group that issued the token, which was not "
            "sent; check the address",
            Exit.REFUSED,
        )
    return authority


def _request(node: NodeAddress, context: ssl.SSLContext, body: bytes | None) -> tuple[int, bytes]:
    where, port = node.endpoint(Service.GATEWAY), node.base_port + Service.GATEWAY.value
    try:
        with closing(HTTPSConnection(node.host, port, timeout=_TIMEOUT_S, context=context)) as connection:
            connection.request("GET" if body is None else "POST", PATH, body)
            response = connection.getresponse()
            return response.status, response.read(_MAX_RESPONSE)
    except ssl.SSLCertVerificationError as error:
        raise CtlError(
            f"the certificate of {where} is not valid ({error.verify_message}), and the token was not sent; "
            "use the address that was printed with it, and check the clock",
            Exit.REFUSED,
        ) from None
    except (OSError, HTTPException) as error:
        raise CtlError(
            f"the gateway at {where} does not respond ({shown(str(error))}); check the address and the firewall",
            Exit.UNAVAILABLE,
        ) from None


def parse_token(token: str, command_name: str) -> Invitation:
    with usage_errors("--token: "):
        invitation = Invitation.parse(sys.stdin.read() if token == "-" else token)  # noqa: S105  It is no token.
    if invitation.command != command_name:
        raise CtlError(f"--token: this token is for `primacy {REDEEMERS[invitation.command]}`", Exit.USAGE)
    return invitation
