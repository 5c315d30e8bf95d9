"""The client libraries find nodes in /etc/hosts while DNS is silent. The test runs this module in its own network."""

import asyncio
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.contract.clients.libraries import Libraries
from tests.integration.client.scripted_primary import ScriptedPrimaryService
from tests.support.name_server import Response, name_server, require_isolated_python

FLEET = SimpleNamespace(credentials=SimpleNamespace(app=SimpleNamespace(user="app", password="unused")))


async def follow_by_name(go_program, directory):
    hosts = directory / "hosts"
    async with name_server(directory, "timeout:30 attempts:5") as dns:
        subprocess.run(("mount", "--bind", hosts, "/etc/hosts"), check=True)  # noqa: ASYNC221
        dns.faults = {"node1": Response.NONE, "_grpc_config": Response.NONE, "node2": Response.NONE}
        with ScriptedPrimaryService(repeats=True) as node:
            node.publish("db1:3306", epoch=1, revision=1)
            nodes = [node.endpoint.replace("127.0.0.1", name) for name in ("node1", "node2")]
            await Libraries(go_program, directory).remember(FLEET, nodes, SimpleNamespace(endpoint="db1:3306"))


@pytest.mark.parametrize("addresses", [["127.0.0.1"], ["::1", "127.0.0.1"]], ids=["IPv4", "both"])
def test_node_in_the_hosts_file_is_reached_while_dns_is_silent(go_program, tmp_path, addresses):
    (tmp_path / "hosts").write_text("".join(f"{address} node1\n" for address in addresses))
    command = *require_isolated_python(), "-m", "tests.contract.clients.test_contract_clients_names"
    result = subprocess.run((*command, go_program, tmp_path), capture_output=True, text=True, check=False)
    assert not result.returncode, result.stderr


if __name__ == "__main__":
    asyncio.run(follow_by_name(*map(Path, sys.argv[1:])))
