"""Redeems the tokens of `primacy join` and `primacy access login`, and renews the certificate of this node.

The gateway does this because it has the only port that accepts a client without a certificate.
"""

import asyncio
import logging
import tomllib
import uuid
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NoReturn

import grpc
import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from primacy.consensus.v1 import registry_pb2, state_pb2, state_pb2_grpc

from services.gateway import wrong_tokens
from services.gateway.http import JSON, MAX_OF_VIEWER, Receive, Request, Response, read_body
from services.shared.runtime.clock import wall_now
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.config.values import read_text
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.security.certificates import AGENT, ROUTER, NodeKeys, PublicKey, key_id, signer_record
from services.shared.runtime.security.enrollment import KEY_REFUSED, Enrollment, EnrollmentRequest, secret_digest
from services.shared.runtime.security.roles import Grant
from services.shared.runtime.security.trust import member_id_of

log = logging.getLogger(__name__)

_USER_LIFETIME: Final = timedelta(days=365)
_ROUTER_LIFETIME: Final = timedelta(days=3650)
"""HAProxy cannot renew its certificate, and stops following the primary when that expires."""
_RENEWAL_INTERVAL_S: Final = 600.0
_REDEEM_TIMEOUT_S: Final = 10.0
_USED: Final = Response(403, b"the token was already used; `primacy access invite` on a node prints a new one")
_REFUSALS: Final = {
    "ITEM_UNKNOWN": Response(
        403, b"the token is unknown or has expired; `primacy access invite` on a node prints a new one"
    ),
    "CONTRADICTION": _USED,
    "KEY_REFUSED": Response(KEY_REFUSED, b"this key was revoked, or has another certificate"),
    "INVALID_FIELD": Response(400, b"the name of the node is not valid"),
}
_NO_RESPONSE: Final = Response(503, b"the group did not respond; see `primacy node status` on this node")
_SHARED_MYSQL_FILES: Final = ("password_file", "tls_ca_file", "server_key_file")
"""Endings of the keys in `[mysql]` whose files are the same on all nodes, and contain no private key."""


class Enrollments:
    """Answers the requests of nodes and users that have a token."""

    def __init__(self, settings: ServiceSettings, config_file: Path | None, consensus: grpc.aio.Channel) -> None:
        """Create it for a gateway with TLS; `config_file` is the `primacy.toml` of this node, if it has one."""
        self._authority_file, _, certificate_file = settings.tls_files
        self._keys = NodeKeys.of(certificate_file)
        self._config_file = config_file
        self._state: state_pb2_grpc.StateServiceAsyncStub = state_pb2_grpc.StateServiceStub(consensus)
        # Callers are not authenticated, so they get one call to consensus at a time.
        self._turn = asyncio.Lock()
        self._wrong_tokens = wrong_tokens.WrongTokens()

    async def answer(self, request: Request, client: str, receive: Receive) -> Response:
        """Return the response for a client at `host:port`; may raise `BodyTooLong`."""
        if request.method != "POST":
            return Response(200, self._authority_file.read_bytes(), "application/x-pem-file")
        try:
            asked = msgspec.json.decode(await read_body(receive, MAX_OF_VIEWER), type=EnrollmentRequest)
            key = _proven_key(asked.signing_request)
        except ValueError, msgspec.DecodeError, UnsupportedAlgorithm, x509.InvalidVersion:
            return Response(400, b"this is not a request of `primacy join` or `primacy access login`")
        async with self._turn:
            host, digest = client.rpartition(":")[0], secret_digest(asked.secret)
            if not self._wrong_tokens.allows(host, digest):
                return Response(429, wrong_tokens.PROBLEM.encode())
            try:
                return await self._redeem(asked, key, client)
            except grpc.aio.AioRpcError as error:
                remote = parse_error(error)
                log.warning("token.not_redeemed", extra={"address": client, "problem": remote.message})
                if remote.reason == "ITEM_UNKNOWN":
                    self._wrong_tokens.note_wrong(host, digest)
                return _REFUSALS.get(remote.reason, _NO_RESPONSE)
            except (OSError, ValueError) as error:
                return Response(500, f"the node cannot read its files: {error}".encode())

    async def _redeem(self, asked: EnrollmentRequest, key: PublicKey, client: str) -> Response:
        """Return what a token gives, after the group has recorded that; raise the errors that `answer` catches."""
        wanted = state_pb2.GetJoinTokenRequest(digest=secret_digest(asked.secret))
        token = (await self._state.GetJoinToken(wanted, timeout=_REDEEM_TIMEOUT_S)).join_token
        if token.key_id not in ("", key_id(key)):
            return _USED
        enrollment, issued = self._enrollment(token, key, asked.node)
        redemption = state_pb2.RedeemJoinTokenRequest(
            request_id=str(uuid.uuid4()), digest=token.digest, key_id=key_id(key), client_address=client, **issued
        )
        await self._state.RedeemJoinToken(redemption, timeout=_REDEEM_TIMEOUT_S)
        # A new node calls this one next, which must have applied the entry about its signer by then.
        await self._state.GetJoinToken(wanted, timeout=_REDEEM_TIMEOUT_S)
        log.info("token.redeemed", extra={"address": client, "user": token.user, "key_id": redemption.key_id})
        return Response(200, msgspec.json.encode(enrollment), JSON)

    def _enrollment(
        self, token: registry_pb2.JoinToken, key: PublicKey, node: str
    ) -> tuple[Enrollment, dict[str, Any]]:
        """Return what the client gets, and the field of the redemption that records it."""
        signer, now = None if self._keys is None else self._keys.signer(), wall_now()
        if token.user:
            if signer is None:
                return Enrollment(b""), {}
            if token.role == str(AGENT):
                chain = signer.sign_agent(token.user.split(","), key, now)
            elif token.role == str(ROUTER):
                chain = signer.sign(token.user, key, now, _ROUTER_LIFETIME, (), ROUTER)
            else:
                chain = signer.sign(token.user, key, now, _USER_LIFETIME, (), Grant.of_person(token.role))
            return Enrollment(chain), {"certificate": signer.record(chain)}
        if self._config_file is None:
            raise ValueError("it has no primacy.toml")
        config = read_text(self._config_file)
        files = {name: (self._config_file.parent / name).read_bytes() for name in _shared_files(config)}
        if signer is None:
            return Enrollment(b"", config, files), {}
        chain = signer.sign_signer(key, now)
        return Enrollment(chain, config, files), {"signer": signer_record(chain, node, member_id_of(key_id(key)))}

    async def keep_certificate(self) -> None:
        """Renew the certificate of this node until cancelled; return at once if it comes from another PKI."""
        if self._keys is not None:
            await _keep_renewing(self._keys)


async def _keep_renewing(keys: NodeKeys) -> NoReturn:
    while True:
        try:
            if await asyncio.to_thread(keys.renew, wall_now()):
                log.info("certificate.renewed", extra={"file": str(keys.certificate)})
        except (OSError, ValueError) as error:
            log.error("certificate.not_renewed", extra={"file": str(keys.certificate), "problem": str(error)})
        await asyncio.sleep(_RENEWAL_INTERVAL_S)


def _proven_key(signing_request: bytes) -> PublicKey:
    """Return the key of a request, or raise `ValueError`.

    Public keys are in certificates for all to see. Without the proof, a used token would work again with one of them.
    """
    request = x509.load_pem_x509_csr(signing_request)
    key = request.public_key()
    if not isinstance(key, PublicKey) or not request.is_signature_valid:
        raise ValueError("the request is not signed with its elliptic curve key")
    return key


def _shared_files(config: str) -> list[str]:
    """Return the names of the files beside `primacy.toml` that a new node needs."""
    content = tomllib.loads(config)
    paths = [path for key, path in content.get("mysql", {}).items() if key.endswith(_SHARED_MYSQL_FILES)]
    return [path for path in paths if path and Path(path).name == path]
