"""Every public method is served over HTTP, in the name of the person who makes the request."""

from __future__ import annotations

import json
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from primacy.consensus.v1 import audit_pb2
from primacy.consensus.v1.state_pb2 import TrustState
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc

from lab.eventually import eventually
from lab.nodes.certificates import Authority, bearer_token, trust_of, trust_state
from services.gateway.__main__ import serving
from services.gateway.rpc import public_methods
from services.gateway.settings import GatewaySettings
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import ClusterUnknown
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.security.callers import PRESENTED_CALLER, current_caller
from services.shared.runtime.security.roles import INTERNAL_SERVICES, REQUIRED
from tests.support.http import HttpAnswer, client_tls, fetch
from tests.unit.shared.runtime.security.test_runtime_roles import stub

DISCOVERY = "/primacy.discovery.v1.DiscoveryService"


class Discovery(discovery_pb2_grpc.DiscoveryServiceServicer):
    """Knows one cluster, and notes who calls."""

    def __init__(self) -> None:
        self.callers: list[str] = []
        self.open_streams = 0

    async def GetCluster(self, request: Any, context: Any) -> discovery_pb2.GetClusterResponse:
        self.callers.append(current_caller().name)
        if request.cluster != "shop":
            raise ClusterUnknown(request.cluster)
        response = discovery_pb2.GetClusterResponse()
        response.cluster.alias = "shop"
        return response

    async def WatchTopology(self, request: Any, context: Any) -> AsyncIterator[discovery_pb2.WatchTopologyResponse]:
        self.open_streams += 1
        try:
            for revision in (1, 2):
                yield discovery_pb2.WatchTopologyResponse(revision=revision)
            if request.cluster:
                raise ClusterUnknown(request.cluster)
        finally:
            self.open_streams -= 1

    async def ClearNames(self, request: Any, context: Any) -> discovery_pb2.ClearNamesResponse:
        self.callers.append(current_caller().name)
        return discovery_pb2.ClearNamesResponse()


@asynccontextmanager
async def gateway(
    discovery: Discovery,
    records: list[audit_pb2.AuditRecord] | None = None,
    trusted_proxies: Any = (),
    trust: TrustState | None = None,
    **tls: Path,
) -> AsyncIterator[tuple[int, int]]:
    """Run a gateway before a discovery service, and yield the ports of both."""

    async def send(found: Any) -> None:
        (records if records is not None else []).extend(found.records)

    of_service = ServiceSettings.model_validate(tls)
    server = GrpcServer(of_service, "discovery.primacy", {}, [], trust=trust_of(of_service, trust), audit=send)
    discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(discovery, server.grpc)
    behind = server.listen("127.0.0.1:0")
    await server.start()
    own = {"listen": "127.0.0.1:0", "discovery_endpoint": f"127.0.0.1:{behind}", "trusted_proxies": trusted_proxies}
    settings = GatewaySettings.model_validate({**own, **tls})
    async with serving(settings, trust_of(settings, trust)) as port:
        yield port, behind
    await server.stop()


def test_every_method_that_people_may_call_is_public() -> None:
    public = {name for name in REQUIRED if name.startswith("/primacy.") and name.split("/")[1] not in INTERNAL_SERVICES}
    assert set(public_methods()) == public


async def test_curl_gets_json_errors_keep_their_reason_and_streams_have_a_line_for_each_message() -> None:
    async with gateway(Discovery()) as (port, _):  # type: ignore[abstract]
        form = {"content-type": "application/x-www-form-urlencoded"}  # What `curl -d` sends.
        found = await fetch(port, f"{DISCOVERY}/GetCluster", {"cluster": "shop"}, form)
        assert (found.status, found.json) == (200, {"cluster": {"alias": "shop"}})

        unknown = await fetch(port, f"{DISCOVERY}/GetCluster", {"cluster": "x"})
        assert (unknown.status, unknown.json["code"]) == (404, "not_found")
        assert unknown.json["details"][0]["debug"]["reason"] == "CLUSTER_UNKNOWN"

        misspelt = await fetch(port, f"{DISCOVERY}/GetCluster", {"clutser": "shop"})
        assert (misspelt.status, misspelt.json["code"]) == (400, "invalid_argument")

        lines = (await fetch(port, f"{DISCOVERY}/WatchTopology", {"cluster": "x"})).body.splitlines()
        assert [json.loads(line).get("revision") for line in lines] == ["1", "2", None]
        assert json.loads(lines[-1])["error"]["code"] == "not_found"
        assert (await fetch(port, f"{DISCOVERY}/WatchTopology", {"x": 1})).status == 400

        evil = await fetch(port, f"{DISCOVERY}/ClearNames", {}, {"origin": "http://evil.example"})
        assert (evil.status, evil.json["code"]) == (403, "permission_denied")


async def test_stream_of_the_connect_protocol() -> None:
    async with gateway(Discovery()) as (port, _):  # type: ignore[abstract]
        body = struct.pack("!BI", 0, 2) + b"{}"
        found = await fetch(port, f"{DISCOVERY}/WatchTopology", body, {"content-type": "application/connect+json"})
        flags, texts, rest = [], [], found.body
        while rest:
            flag, size = struct.unpack("!BI", rest[:5])
            flags.append(flag)
            texts.append(json.loads(rest[5 : 5 + size]))
            rest = rest[5 + size :]
        assert (flags, texts) == ([0, 0, 2], [{"revision": "1"}, {"revision": "2"}, {}])


async def test_document_describes_the_methods() -> None:
    async with gateway(Discovery()) as (port, _):  # type: ignore[abstract]
        found = (await fetch(port, "/openapi.json")).json
    assert set(found["paths"]) == set(public_methods())
    schemas = found["components"]["schemas"]
    assert schemas["primacy.discovery.v1.GetClusterRequest"]["properties"]["cluster"]["description"]
    assert not [name for name, schema in schemas.items() if name != "Error" and not schema["description"]]


async def test_service_decides_by_the_role_of_the_person(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    node, ann, eve = (authority.issue(name) for name in ("node1", "ann", "eve"))
    secret = "secret-of-the-robot"
    trust = trust_state({"cert:ann": "admin"}, bearer_token("ci", "admin", secret))
    files = {
        "tls_cert_file": node.cert,
        "tls_key_file": node.key,
        "tls_ca_file": node.ca,
    }
    records: list[audit_pb2.AuditRecord] = []
    discovery = Discovery()  # type: ignore[abstract]
    async with gateway(discovery, records, (), trust, **files) as (port, behind):

        async def clear(certificate: Any, token: str = "", *, shown: bool = True) -> HttpAnswer:
            headers = {"authorization": f"Bearer {token}"} if token else {}
            return await fetch(port, f"{DISCOVERY}/ClearNames", {}, headers, tls=client_tls(certificate, shown=shown))

        assert (await clear(ann)).status == 200
        assert (await clear(eve)).json["details"][0]["debug"]["reason"] == "ROLE_MISSING"
        assert (await clear(ann, secret, shown=False)).status == 200
        assert (await clear(ann, "wrong", shown=False)).status == 401
        assert (await clear(ann, shown=False)).status == 401
        assert discovery.callers == ["cert:ann", "token:ci"]

        # Only a node may speak for others.
        pretended = (json.dumps(["cert:node1", ["cert:node1"], True, None, "", ""])).encode()
        with pytest.raises(Exception, match="needs the role node"):
            await stub(behind, eve).ClearNames(
                discovery_pb2.ClearNamesRequest(), metadata=((PRESENTED_CALLER, pretended),)
            )

        async def recorded() -> bool:
            return [record.caller for record in records][:3] == ["cert:ann", "cert:eve", "token:ci"]

        await eventually(recorded, within=10)
        assert all(record.address.startswith("127.0.0.1:") for record in records)
