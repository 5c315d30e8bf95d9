"""Failovers while DNS fails for a node and its servers. Each runs this module in a network of its own."""

import asyncio
import subprocess
import sys
from pathlib import Path

import grpc
import pytest

from lab import Flavor, Lab
from lab.distribution import find_distribution
from lab.eventually import eventually
from lab.nodes.operator import is_read_only, suite_of
from lab.nodes.outcome import await_protection
from lab.template import find_template
from tests.support.name_server import Response, name_server, require_isolated_python

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(400)]
NO_END = "timeout:30 attempts:5"
"""The limits of glibc. A lookup that hangs outlasts the waits of the test."""


class NotReplaced(Exception):
    """There is no new primary with a replica."""


async def fail_over(directory: Path, response: Response, names: str) -> None:
    async with name_server(directory, NO_END) as dns, Lab() as lab:
        options = {name: ["--bind-address=0.0.0.0", "--userstat", f"--report-host={name}.test"] for name in "pab"}
        fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, options_for=options)
        p, a, b = fleet
        for replica in (a, b):
            await replica.execute("STOP REPLICA", "CHANGE MASTER TO MASTER_HOST = 'p.test'", "START REPLICA")
        seeds = [f"{server.name}.test:{server.port}" for server in fleet]
        async with suite_of(fleet, directory, seeds) as suite:

            async def is_ready() -> bool:
                """Recovery has logged in to each server, and discovery has its address."""
                node = suite.node(1)
                servers = (await node.instances()).values()
                return (
                    all(server.addresses for server in servers) and await has_logins() and bool(await node.primaries())
                )

            async def has_logins() -> bool:
                user = fleet.credentials.management.user
                query = f"SELECT 1 FROM information_schema.user_statistics WHERE user = '{user}'"
                return all([await server.query(query) for server in fleet])

            async def is_promoted() -> bool:
                return not (await is_read_only(a) and await is_read_only(b))

            async def is_repointed() -> bool:
                return any([await server.query("SHOW SLAVE HOSTS") for server in (a, b)])

            await eventually(is_ready, within=120, retry_on=grpc.aio.AioRpcError, message=suite.logs)
            await await_protection(suite)
            dns.faults = dict.fromkeys(names, response)
            p.kill()
            print("killed")
            await eventually(is_promoted, within=60, message=suite.logs)
            await eventually(is_repointed, within=40, message=suite.logs)


@pytest.mark.parametrize(
    ("response", "names"),
    [
        pytest.param(Response.SERVFAIL, "pab", id="fails"),
        pytest.param(Response.NONE, "ab", id="hangs-for-the-new-primary"),
        pytest.param(
            Response.NONE,
            "pab",
            id="hangs-in-replicas",
            marks=pytest.mark.xfail(
                strict=True,
                raises=NotReplaced,
                reason="an IO thread cannot stop in a lookup; the preflight notes this as source-by-name",
            ),
        ),
    ],
)
async def test_failover_needs_no_name_server(tmp_path: Path, response: Response, names: str) -> None:
    python = require_isolated_python()
    # A download needs the machine's network.
    await asyncio.to_thread(lambda: find_template(find_distribution(Flavor.MARIADB)))
    module = "tests.integration.suite.test_suite_name_server"
    command = *python, "-m", module, str(tmp_path), response.name, names
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert "killed" in result.stdout, result.stderr
    if result.returncode:
        raise NotReplaced(result.stderr)


if __name__ == "__main__":
    asyncio.run(fail_over(Path(sys.argv[1]), Response[sys.argv[2]], sys.argv[3]))
