"""The MySQL servers that exist before primacy is installed."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from tests.support.agent import Agent
from tests.support.certificates import Authority
from tests.support.lab import parse_topology
from tests.support.lab.accounts import Credentials
from tests.support.lab.distribution import find_distribution
from tests.support.lab.template import find_template
from tests.support.sites import Layout, OptionFile, Server
from tests.support.sites.disk import Disk
from tests.support.sites.network import Network, address
from tests.support.sites.programs import run

_LAYOUT: Final = Layout("install", "mysql1@dc1 -> mysql2@dc2 mysql3@dc3", option_file=OptionFile.ALL_READ_ONLY)


async def start_servers(
    network: Network, directory: Path, cleanup: contextlib.AsyncExitStack
) -> tuple[list[Server], Credentials]:
    """Start a primary and two replicas, each on a host in its own site; return them in this order."""
    distribution = find_distribution(_LAYOUT.flavor)
    template = find_template(distribution)
    credentials = template.credentials
    certificates = directory / "certificates"
    Authority(certificates).issue("mysql")
    servers: list[Server] = []
    for server_id, spec in enumerate(parse_topology(_LAYOUT.topology), start=1):
        host = network.add_host(address(spec.data_center, 11))
        disk = cleanup.enter_context(contextlib.closing(Disk(directory / spec.name / "disk")))
        run("cp", "--archive", template.data, disk.path / "data")
        agent = Agent(directory / spec.name / "agent", {})
        server = Server(spec, _LAYOUT, distribution, server_id, host, disk, credentials.root, certificates, agent)
        cleanup.push_async_callback(server.kill)
        await server.start()
        await (server.replicate_from(servers[0], credentials.replication) if servers else server.promote())
        servers.append(server)
    return servers, credentials
