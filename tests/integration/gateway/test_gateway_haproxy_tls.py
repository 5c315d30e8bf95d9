"""A real HAProxy reaches a gateway whose certificate comes from another PKI, and so lacks the name `localhost`."""

import asyncio
import os
import ssl
import tempfile
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest

from lab.eventually import eventually
from lab.haproxy import OLDEST, SOURCE, HaProxy
from lab.options import HOST
from lab.ports import ports_in_a_row
from services.ctl.certificates import Authority
from services.ctl.views.haproxy import Gateways, RoutedCluster, configuration, tls_parameters


@pytest.mark.parametrize("source", [OLDEST, SOURCE], ids=["2.6", "3"])
async def test_gateway_is_reached_without_a_warning(source, tmp_path):
    certificate = Authority.create(tmp_path).issue("node1", ("node1",), timedelta(days=1), None)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(certificate.cert, certificate.key)
    requests = []

    async def serve(reader, writer):
        with closing(writer):
            requests.append(await reader.readline())

    port = ports_in_a_row(4)
    gateways = Gateways((f"{HOST}:{port + 3}",), port + 2, tls_parameters(certificate.ca, None))
    with tempfile.TemporaryDirectory(prefix="primacy-lab-") as name:  # `tmp_path` is too long for a socket.
        user = "daemon" if os.geteuid() == 0 else ""  # HAProxy 3.3 warns if it stays root.
        cluster, state_file = RoutedCluster("shop", ()), Path(name, "routes")
        text = configuration(gateways, [cluster], f"{HOST}:{port}", "10s", state_file, user=user)
        gateway = await asyncio.start_server(serve, HOST, port + 3, ssl=tls)
        async with gateway, HaProxy(text, Path(name), source) as proxy:
            await eventually(lambda: b"GET /routes/" in b"".join(requests), within=15, message=lambda: proxy.log)
            assert "[WARNING]" not in proxy.log
