"""The MySQL servers outside Kubernetes that exist before the Helm chart is installed."""

import contextlib
from datetime import timedelta
from pathlib import Path
from typing import Final

from lab import parse_topology
from lab.accounts import Credentials
from lab.distribution import find_distribution
from lab.nodes.agent import Agent
from lab.nodes.certificates import Authority
from lab.sites import Layout, OptionFile, Server
from lab.sites.disk import Disk
from lab.sites.network import Network, address
from lab.sites.programs import run
from lab.template import find_template

_LAYOUT: Final = Layout("install", "mysql1@dc1 -> mysql2@dc2 mysql3@dc3", option_file=OptionFile.ALL_READ_ONLY)


async def start_servers(
    network: Network, directory: Path, cleanup: contextlib.AsyncExitStack
) -> tuple[list[Server], Credentials]:
    """Start a primary and two replicas, each on a host in its own site; return them in this order."""
    distribution = find_distribution(_LAYOUT.flavor)
    template = find_template(distribution)
    credentials = template.credentials
    certificates = directory / "certificates"
    Authority(certificates).issue("mysql", valid_for=timedelta(days=365))  # An earlier expiry is a warning.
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
