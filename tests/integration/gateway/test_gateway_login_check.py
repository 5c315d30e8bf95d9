"""What a real HAProxy reports about its denied login at a server, and whether that check may be repeated."""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from urllib.parse import parse_qs

import pytest

from lab import Flavor, Lab
from lab.haproxy import SOURCE, HaProxy
from lab.nodes.scripted_routes import CLUSTER, HOST
from lab.ports import ports_in_a_row
from services.ctl.views.haproxy import Gateways, RoutedCluster, configuration


@asynccontextmanager
async def _asking_about(server_port: int) -> AsyncIterator[Callable[[], Awaitable[dict[str, list[str]]]]]:
    """Yield a function that asks HAProxy about a server as a gateway does, and returns the parameters of the answer."""
    answers: asyncio.Queue[str] = asyncio.Queue()
    stream: asyncio.Future[asyncio.StreamWriter] = asyncio.Future()

    async def gateway(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            request = (await reader.read(4096)).decode()
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
            if "?answer=" in request:
                answers.put_nowait(request.split()[1].partition("?")[2])
            else:
                stream.set_result(writer)
                await reader.read()

    async def ask() -> dict[str, list[str]]:
        async with asyncio.timeout(30):
            (await stream).write(f"? 1a {CLUSTER} {HOST}:{server_port}={HOST} ;\n".encode())
            return parse_qs(await answers.get())

    entry = ports_in_a_row(4)
    gateways, cluster = Gateways((f"{HOST}:{entry + 3}",), entry + 2), RoutedCluster(CLUSTER, ((HOST, server_port),))
    with tempfile.TemporaryDirectory(prefix="primacy-lab-") as directory:  # Sockets need short paths.
        text = configuration(gateways, [cluster], f"{HOST}:{entry}", "10s", Path(directory, "routes"))
        async with await asyncio.start_server(gateway, HOST, entry + 3), HaProxy(text, Path(directory), SOURCE):
            yield ask


@pytest.mark.parametrize(
    "flavor",
    [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)],
)
async def test_check_of_a_server_with_the_usual_plugins_may_be_repeated(lab: Lab, flavor: Flavor) -> None:
    (server,) = await lab.deploy("p", flavor=flavor)
    async with _asking_about(server.port) as ask:
        answer = await ask()
    assert (answer.get("error"), answer.get("repeatable")) == (None, ["1"])


@pytest.mark.parametrize(("plugin", "is_repeatable"), [("sha256_password", True), ("client_ed25519", False)])
async def test_check_is_repeated_only_if_the_plugin_takes_an_empty_password(plugin: str, is_repeatable: bool) -> None:
    async def server(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            for number, payload in enumerate((b"\x0agreeting", b"\xfe" + plugin.encode() + b"\0salt", b"\xff\x15\x04")):
                writer.write(len(payload).to_bytes(3, "little") + bytes([2 * number]) + payload)
                await reader.read(4096)

    async with await asyncio.start_server(server, HOST, port := ports_in_a_row(1)), _asking_about(port) as ask:
        answer = await ask()
    assert (answer.get("error"), "repeatable" in answer) == (None, is_repeatable)


@pytest.mark.mariadb
async def test_gateway_that_asks_again_at_once_gets_the_result_of_a_new_login(lab: Lab) -> None:
    (server,) = await lab.deploy("p", flavor=Flavor.MARIADB, behind_proxies=True)
    async with _asking_about(server.port) as ask:
        assert "error" not in await ask()
        await server.network.cut()
        assert "error" in await ask()
