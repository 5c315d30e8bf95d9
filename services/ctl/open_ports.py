"""Finds a closed port before `primacy init` or `primacy join` depends on it. The functions raise `CtlError`."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Sequence
from typing import Final

from primacy.discovery.v1.discovery_pb2 import ResolveRequest

from services.ctl.client import DISCOVERY, CallFailed, Suite
from services.ctl.failure import CtlError, Exit
from services.shared.runtime.config.nodes import LAST_OFFSET, NodeAddress, Service, join_host_port
from services.shared.runtime.own_address import RESOLVER
from services.shared.runtime.process import listen_at
from services.shared.topology.key import InstanceKey

_CONNECT_S: Final = 5.0


def require_open_servers(endpoints: Sequence[str], node: NodeAddress) -> None:
    """Require that each server accepts a connection from the node on this host."""
    RESOLVER.node_host = node.host
    for server in map(InstanceKey.parse, endpoints):
        if problem := _connection_problem(server.host, server.port):
            raise CtlError(
                f"{server} accepts no connection from this host ({problem}), so nothing was changed. Check that the "
                "server runs, its bind_address, and the firewall; or add --force",
                Exit.UNAVAILABLE,
            )


def require_open_node(node: NodeAddress) -> None:
    """Require that all ports of another node accept a connection."""
    for port in _ports(node):
        if problem := _connection_problem(node.host, port):
            raise CtlError(
                f"{join_host_port(node.host, port)} accepts no connection from this host ({problem}), so nothing was "
                f"changed. Check the address, and open {_ports_text(node)} there",
                Exit.UNAVAILABLE,
            )


async def require_reachable_from(suite: Suite, inviter: NodeAddress, node: NodeAddress) -> None:
    """Require that the inviting node can connect to all ports of a new node, whose services do not run yet."""

    async def problem_of(port: int) -> str:
        call = DISCOVERY.call(lambda stub: stub.Resolve, ResolveRequest(instance=endpoint_at(port), connect=True))
        with contextlib.suppress(CallFailed, OSError), listen_at(port):  # Either error leaves the port unchecked.
            response = await suite.at(inviter.endpoint(Service.DISCOVERY), call)
            return os.strerror(response.error_number) if response.error_number else response.error
        return ""

    def endpoint_at(port: int) -> str:
        return join_host_port(node.host, port)

    for port, problem in zip(_ports(node), await asyncio.gather(*map(problem_of, _ports(node))), strict=True):
        if problem:
            raise CtlError(
                f"{inviter.host} cannot connect to this host at {endpoint_at(port)} ({problem}), so the node was not "
                f"added. Open {_ports_text(node)} here, or give another --address; then repeat the command",
                Exit.UNAVAILABLE,
            )


def _ports(node: NodeAddress) -> range:
    return range(node.base_port, node.base_port + LAST_OFFSET + 1)


def _ports_text(node: NodeAddress) -> str:
    return f"the ports {node.base_port} to {node.base_port + LAST_OFFSET}"


def _connection_problem(host: str, port: int) -> str:
    """Return why no address of a host accepts a connection; empty if one does."""
    try:
        records = RESOLVER.look_up(host, port)
    except OSError as error:
        return error.strerror or str(error)
    problem = ""
    for record in records:
        try:
            socket.create_connection((record[4][0], port), _CONNECT_S).close()
        except OSError as error:
            problem = error.strerror or str(error)
        else:
            return ""
    return problem
