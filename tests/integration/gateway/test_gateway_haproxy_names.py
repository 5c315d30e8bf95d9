"""A real HAProxy finds a node whose name gets another address. Each test runs this module in a network of its own."""

import asyncio
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from lab.eventually import eventually
from lab.haproxy import OLDEST, SOURCE, HaProxy, haproxy_program
from services.ctl.views.haproxy import Gateways, RoutedCluster, configuration
from tests.support.name_server import ADDRESS, Response, name_server, require_isolated_python

SOURCES = {"2.6": OLDEST, "3": SOURCE}


def use_as_hosts_file(file: Path) -> None:
    subprocess.run(("mount", "--bind", file, "/etc/hosts"), check=True)


async def find_node(directory: Path, version: str, case: str) -> None:
    hosts, resolver, reached = directory / "hosts", directory / "resolv.conf", asyncio.Event()
    hosts.write_text("127.0.0.9 node1\n")
    use_as_hosts_file(hosts)

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        reached.set()
        writer.close()

    async with name_server(directory, "timeout:1") as dns, await asyncio.start_server(accept, ADDRESS, 14056):
        dns.faults["node1"] = Response.NOERROR if case == "dns" else Response.NXDOMAIN
        if case != "dns":  # Neither must keep HAProxy from starting.
            resolver.write_text("" if case == "no-name-server" else "nameserver 192.0.2.53\n")
        gateways, cluster = Gateways(("node1:14056",), 14059), RoutedCluster("shop", ())
        text = configuration(gateways, [cluster], "127.0.0.1:3306", "10s", Path("routes"))
        async with HaProxy(text, directory, SOURCES[version]) as proxy:
            await eventually(lambda: "gateway node1" in proxy.log, within=30, message=lambda: proxy.log)
            hosts.write_text("" if case == "dns" else f"{ADDRESS} node1.example.org Node1 # moved\n")
            await eventually(reached.is_set, within=30, message=lambda: proxy.log)


@pytest.mark.parametrize("version", SOURCES)
@pytest.mark.parametrize("case", ["dns", "no-name-server", "unreachable-name-server"])
def test_name_of_a_node_is_resolved_again(version: str, case: str) -> None:
    python = require_isolated_python()
    haproxy_program(SOURCES[version])  # A download needs the machine's network.
    with tempfile.TemporaryDirectory(prefix="primacy-lab-") as directory:  # `tmp_path` is too long for a socket.
        module = "tests.integration.gateway.test_gateway_haproxy_names"
        command = *python, "-m", module, directory, version, case
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert not result.returncode, result.stderr


if __name__ == "__main__":
    asyncio.run(find_node(Path(sys.argv[1]), *sys.argv[2:]))
