"""Who makes a request, as far as the transport or a trusted proxy proves it."""

import asyncio
import socket
import ssl
from pathlib import Path

import pytest

from lab.eventually import eventually
from lab.nodes.certificates import Authority, trust_state
from lab.nodes.scripted_node import ScriptedNode, cluster_named
from services.gateway.http import Receive, Response, Scope, Send
from services.gateway.listener import CONNECTION, HttpListener
from services.gateway.settings import GatewaySettings
from services.shared.runtime.security.certificates import key_id, read_key
from services.shared.runtime.security.identification import service_user
from tests.support.http import client_tls, fetch
from tests.unit.gateway.gateways import DISCOVERY, Discovery, gateway


async def test_new_connections_see_renewed_certificates_and_authorities(tmp_path: Path) -> None:
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    own, renewed = old.issue("node1"), new.issue("node1")
    files = {
        "tls_cert_file": own.cert,
        "tls_key_file": own.key,
        "tls_ca_file": own.ca,
    }
    before, after = client_tls(old.issue("ann")), client_tls(new.issue("ann"))
    async with gateway(Discovery(), **files) as (port, _):  # type: ignore[abstract, arg-type]
        assert (await fetch(port, "/leader", tls=before)).status == 503
        for file, newer in ((own.cert, renewed.cert), (own.key, renewed.key), (own.ca, renewed.ca)):
            file.write_bytes(newer.read_bytes())
        await eventually(lambda: fetch(port, "/leader", tls=after), within=10, retry_on=OSError)
        with pytest.raises(ssl.SSLError):
            await fetch(port, "/leader", tls=before)


async def test_only_a_trusted_proxy_says_who_makes_a_request() -> None:
    person = {"x-forwarded-user": "ann", "x-forwarded-for": "10.0.0.7"}
    discovery = Discovery()  # type: ignore[abstract]
    async with gateway(discovery) as (port, _):
        refused = await fetch(port, f"{DISCOVERY}/ClearNames", {}, person)
        assert refused.json["details"][0]["debug"]["metadata"]["caller"] == "proxy:?"
    async with gateway(discovery, trusted_proxies=(f"unix:{service_user()}",)) as (port, _):
        refused = await fetch(port, f"{DISCOVERY}/ClearNames", {}, person)
        assert refused.json["details"][0]["debug"]["metadata"]["caller"] == "user:ann"
        assert (await fetch(port, f"{DISCOVERY}/ClearNames", {})).status == 401
    assert discovery.callers == []


async def test_responses_do_not_wait_for_acknowledgements() -> None:
    """Headers and body are two packets: with Nagle's algorithm the second one waits 40 ms on a kept connection."""
    options: list[int] = []

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        connection: socket.socket = vars(scope["state"][CONNECTION])["_socket"]
        options.append(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY))
        await Response(200).send(send)

    listener = HttpListener(GatewaySettings(), "127.0.0.1:0")
    serving = asyncio.create_task(listener.serve(app))
    assert (await fetch(listener.port, "/")).status == 200
    listener.stop()
    await serving
    assert options == [1]


async def test_person_behind_a_proxy_ends_with_the_certificate_of_the_proxy(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    node, proxy, revoked = authority.issue("node1"), authority.issue("proxy"), authority.issue("proxy", beside="old")
    files = {"tls_cert_file": node.cert, "tls_key_file": node.key, "tls_ca_file": node.ca}
    trust = trust_state({"user:ann": "operator"})
    trust.revoked_key_ids.append(key_id(read_key(revoked.key).public_key()))
    async with gateway(Discovery(), None, ("cert:proxy", "cert:node1"), trust, **files) as (port, _):  # type: ignore[abstract]
        statuses = [
            (await fetch(port, f"{DISCOVERY}/ClearNames", {}, {"x-forwarded-user": user}, tls=client_tls(via))).status
            for user, via in (("ann", proxy), ("ann", revoked), ("eve", proxy), ("eve", node))
        ]
    assert statuses == [200, 401, 403, 403]


async def test_browser_needs_no_trust_in_the_authority_of_the_group(tmp_path: Path) -> None:
    node, console = Authority(tmp_path / "group").issue("node1"), Authority(tmp_path / "web").issue("db.example.org")
    files = {"tls_cert_file": node.cert, "tls_key_file": node.key, "tls_ca_file": node.ca}
    (bundle := tmp_path / "console.pem").write_bytes(console.key.read_bytes() + console.cert.read_bytes())
    async with ScriptedNode(cluster_named("shop", 1)).behind_gateway(None, **files, console_cert_file=bundle) as port:
        for name, authority in (("db.example.org", console.ca), ("node1", node.ca), ("127.0.0.1", node.ca)):
            context = ssl.create_default_context(cafile=authority)
            _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname=name)
            writer.close()
            await writer.wait_closed()
    with pytest.raises(ValueError, match="needs the files"):
        GatewaySettings.model_validate({"console_cert_file": bundle})
