"""What a real HAProxy reports about its denied login at a server: whether that check may be repeated."""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import closing
from pathlib import Path
from urllib.parse import parse_qs

import pytest

from lab import Flavor, Lab
from lab.haproxy import SOURCE, HaProxy
from lab.nodes.scripted_routes import CLUSTER, HOST
from lab.ports import ports_in_a_row
from services.ctl.views.haproxy import Gateways, RoutedCluster, configuration


async def _answer_about(server_port: int) -> dict[str, list[str]]:
    """Ask HAProxy about a server as a gateway does, and return the parameters of its answer."""
    answers: asyncio.Queue[str] = asyncio.Queue()

    async def gateway(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            request = (await reader.read(4096)).decode()
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
            if "?answer=" in request:
                answers.put_nowait(request.split()[1].partition("?")[2])
            else:
                writer.write(f"? 1a {CLUSTER} {HOST}:{server_port}={HOST} ;\n".encode())

    entry = ports_in_a_row(4)
    gateways, cluster = Gateways((f"{HOST}:{entry + 3}",), entry + 2), RoutedCluster(CLUSTER, ((HOST, server_port),))
    with tempfile.TemporaryDirectory(prefix="primacy-lab-") as directory:  # Sockets need short paths.
        text = configuration(gateways, [cluster], f"{HOST}:{entry}", "10s", Path(directory, "routes"))
        async with await asyncio.start_server(gateway, HOST, entry + 3), HaProxy(text, Path(directory), SOURCE):
            return parse_qs(await asyncio.wait_for(answers.get(), 30))


@pytest.mark.parametrize(
    "flavor",
    [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)],
)
async def test_check_of_a_server_with_the_usual_plugins_may_be_repeated(lab: Lab, flavor: Flavor) -> None:
    (server,) = await lab.deploy("p", flavor=flavor)
    answer = await _answer_about(server.port)
    assert (answer.get("error"), answer.get("repeatable")) == (None, ["1"])


@pytest.mark.parametrize(("plugin", "is_repeatable"), [("sha256_password", True), ("client_ed25519", False)])
async def test_check_is_repeated_only_if_the_plugin_takes_an_empty_password(plugin: str, is_repeatable: bool) -> None:
    async def server(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            for number, payload in enumerate((b"\x0agreeting", b"\xfe" + plugin.encode() + b"\0salt", b"\xff\x15\x04")):
                writer.write(len(payload).to_bytes(3, "little") + bytes([2 * number]) + payload)
                await reader.read(4096)

    async with await asyncio.start_server(server, HOST, port := ports_in_a_row(1)):
        answer = await _answer_about(port)
    assert (answer.get("error"), "repeatable" in answer) == (None, is_repeatable)
