"""What can be tried with a copy of all files of a node."""

import asyncio
import shutil
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography import x509
from primacy.consensus.v1 import registry_pb2, registry_pb2_grpc, state_pb2, state_pb2_grpc

from services.ctl.certificates import Certificate
from services.ctl.enrollment import enroll
from services.ctl.failure import CtlError
from services.shared.runtime.clock import utc_now
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.rpc.status import parse_error
from services.shared.runtime.security.certificates import NodeKeys, Signer, key_pem, new_key
from services.shared.runtime.security.enrollment import Invitation, authority_pin, secret_digest
from services.shared.runtime.security.roles import Grant, Role
from tests.support.hosts import Host
from tests.support.http import client_tls, fetch

_CALL_S = 30
_RAFT = "/primacy.consensus.v1.RaftService/Vote"
_HEALTH = "/grpc.health.v1.Health/Check"
_SET_SETTING = "/primacy.consensus.v1.RegistryService/SetSetting"


class Thief:
    """Has the certificate of the stolen node, and forged ones: of a living node, of an admin, by a new signer."""

    def __init__(self, stolen: Host, directory: Path, pretends: str) -> None:
        shutil.copytree(stolen.directory, directory)
        self._directory = directory
        self._keys = keys = NodeKeys(directory / stolen.keys.directory.relative_to(stolen.directory))
        self.password = (directory / "etc" / "password").read_text().strip()
        self._invitation = Invitation("join", authority_pin(keys.authority.read_bytes()))
        signer, key = keys.signer(), new_key()
        further = Signer(key, x509.load_pem_x509_certificates(signer.sign_signer(key.public_key(), utc_now())))
        self._as_node = self._forge(signer, pretends, Role.NODE)
        self._certificates = (
            Certificate(keys.certificate, keys.key, keys.authority),
            self._as_node,
            self._forge(signer, "haproxy", Role.ADMIN),
            self._forge(further, pretends, Role.NODE),
        )

    def _forge(self, signer: Signer, name: str, role: Role) -> Certificate:
        key, file = new_key(), self._directory / str(uuid.uuid4())
        forged = Certificate(file.with_suffix(".pem"), file.with_suffix(".key"), self._keys.authority)
        forged.key.write_bytes(key_pem(key))
        forged.cert.write_bytes(signer.sign(name, key.public_key(), utc_now(), timedelta(days=1), (name,), Grant(role)))
        return forged

    async def invite(self, node: Host) -> bool:
        """Create an invitation for later, while the stolen node is still a member."""
        request = state_pb2.CreateJoinTokenRequest(
            request_id=str(uuid.uuid4()), owner="thief", digest=secret_digest(self._invitation.secret)
        )
        async with channel_of(self._as_node, node.address.endpoint(Service.CONSENSUS)) as channel:
            await state_pb2_grpc.StateServiceStub(channel).CreateJoinToken(request, timeout=_CALL_S)
        return True

    @asynccontextmanager
    async def watching(self, node: Host) -> AsyncIterator[asyncio.Task[str]]:
        """Open a stream through the relay of a node; the task returns the reason with which it ends."""

        async def read(stream: Any) -> str:
            with pytest.raises(grpc.aio.AioRpcError) as ended:
                async for _ in stream:
                    pass
            return parse_error(ended.value).reason

        async with channel_of(self._as_node, node.address.endpoint(Service.RECOVERY)) as channel:
            stream: Any = registry_pb2_grpc.RegistryServiceStub(channel).WatchRegistry(
                registry_pb2.WatchRegistryRequest()
            )
            messages = aiter(stream)
            await anext(messages)
            yield asyncio.create_task(read(messages))

    async def redeem_with_stolen_key(self, node: Host, token: str) -> str:
        """Return why a valid token is refused for the signing key of the stolen node."""
        with pytest.raises(CtlError) as refused:
            await asyncio.to_thread(enroll, node.address, Invitation.parse(token), self._keys.signer().key)
        return str(refused.value).partition(": ")[2]

    async def is_refused_everywhere(self, node: Host) -> bool:
        """Assert that no certificate works at any port of a node, and that the invitation does not."""
        port = node.address.base_port
        calls = [(port + offset, _HEALTH) for offset in range(Service.GATEWAY.value)]
        calls += [(port + Service.RECOVERY.value, _SET_SETTING), (port + Service.CONSENSUS.value + 1, _RAFT)]
        for certificate in self._certificates:
            for target, method in calls:
                async with channel_of(certificate, f"{node.address.host}:{target}") as channel:
                    call: Any = channel.unary_unary(method)
                    with pytest.raises(grpc.aio.AioRpcError) as refused:
                        await call(b"", timeout=_CALL_S)
                assert parse_error(refused.value).reason == "CERTIFICATE_REFUSED", (target, method, refused.value)
            for path, body in (("/primary/shop", None), ("/api/clusters", None), (_SET_SETTING, dict[str, str]())):
                response = await fetch(port + Service.GATEWAY.value, path, body, tls=client_tls(certificate))
                assert response.status == 401, (path, response)
        with pytest.raises(CtlError, match="unknown or has expired"):
            await asyncio.to_thread(enroll, node.address, self._invitation, new_key())
        return True


def channel_of(certificate: Certificate, endpoint: str) -> grpc.aio.Channel:
    files = (file.read_bytes() for file in (certificate.ca, certificate.key, certificate.cert))
    return grpc.aio.secure_channel(endpoint, grpc.ssl_channel_credentials(*files))
