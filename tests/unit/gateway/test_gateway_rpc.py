"""Every public method is served over HTTP, in the name of the person who makes the request."""

import json
import struct
from pathlib import Path
from typing import Any

import pytest
from primacy.consensus.v1 import audit_pb2
from primacy.discovery.v1 import discovery_pb2

from lab.eventually import eventually
from lab.nodes.certificates import Authority, bearer_token, trust_state
from services.gateway.rpc import public_methods
from services.shared.runtime.security.callers import PRESENTED_CALLER
from services.shared.runtime.security.roles import INTERNAL_SERVICES, REQUIRED
from tests.support.http import HttpAnswer, client_tls, fetch
from tests.support.tls_stubs import stub
from tests.unit.gateway.gateways import DISCOVERY, Discovery, gateway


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
