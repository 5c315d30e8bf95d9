"""Completes the names of clusters and servers in a shell."""

import contextlib
import inspect
import io
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, get_args
lazy import asyncio

import typer
lazy from primacy.discovery.v1 import discovery_pb2

from services.ctl.nodes import DEFAULT_NODES
from services.ctl.text import printable
lazy from services.ctl.client import DISCOVERY, Suite, get_cluster_names
lazy from services.ctl.session import CommandSession

_WAIT_S: Final = 3.0
_SERVER_PARAMETERS: Final = ("instance", "instances", "server", "to", "successor", "below", "source", "subject")
"""Other parameters with the form HOST:PORT are addresses of nodes or routers."""


def add_completion(parameter: inspect.Parameter) -> None:
    """Let the shell complete a parameter that is a cluster or a server."""

    def complete(ctx: typer.Context, incomplete: str) -> list[str]:
        # A message would garble the line that the user is typing.
        with contextlib.suppress(Exception), contextlib.redirect_stderr(io.StringIO()):
            names = asyncio.run(_collect(CommandSession.of(ctx.params.get("nodes") or DEFAULT_NODES).suite, read))
            return sorted(name for name in (*names, *words) if name.startswith(incomplete) and name == printable(name))
        return []

    for declared in get_args(parameter.annotation):
        metavar = (declared.metavar or "") if isinstance(declared, typer.models.ParameterInfo) else ""
        is_cluster = "CLUSTER" in metavar or metavar == "SCOPE"
        if is_cluster or ("HOST:PORT" in metavar and parameter.name in _SERVER_PARAMETERS):
            read, words = _read_clusters if is_cluster else _read_servers, ["fleet"] * (metavar == "SCOPE")
            declared.autocompletion = complete


async def _collect(suite: Suite, read: Callable[[Suite], Awaitable[Iterable[str]]]) -> Iterable[str]:
    async with suite, asyncio.timeout(_WAIT_S):
        return await read(suite)


async def _read_clusters(suite: Suite) -> Iterable[str]:
    return (await get_cluster_names(suite)).values()


async def _read_servers(suite: Suite) -> Iterable[str]:
    response = await suite.all(DISCOVERY, lambda stub: stub.ListInstances, discovery_pb2.ListInstancesRequest())
    return (server.endpoint for server in response.instances)
