"""`primacy node dns`: DNS results of the nodes."""

from typing import Annotated, TypedDict

import typer
from primacy.discovery.v1 import discovery_pb2 as pb

from services.ctl.arguments import parse_endpoint
from services.ctl.client import DISCOVERY, known_nodes
from services.ctl.command import command
from services.ctl.failure import Exit
from services.ctl.session import CommandSession
lazy from services.ctl.views.dns import cleared_lines, host_lines, resolved_lines

app = typer.Typer(help="Show or clear the DNS results of the nodes.", no_args_is_help=True)


@command(app, "list")
async def list_hosts(session: CommandSession[pb.ListNamesResponse]) -> None:
    """List the cached DNS results of a node for the hosts of instances, with their expiry and rejected results.

    Each node resolves names itself: select one with --nodes.
    """
    response = await session.suite.all(DISCOVERY, lambda stub: stub.ListNames, pb.ListNamesRequest())
    session.show(lambda: host_lines(response.names), response)


@command(app, "resolve")
async def resolve_host(
    session: CommandSession[pb.ResolveResponse], endpoint: Annotated[str, typer.Argument(metavar="HOST:PORT")]
) -> Exit:
    """Resolve a host name on a node now, and check whether the port accepts connections. Exit code 5 if it does not."""
    request = pb.ResolveRequest(instance=parse_endpoint(endpoint), connect=True)
    response = await session.suite.first(DISCOVERY.call(lambda stub: stub.Resolve, request))
    session.show(lambda: resolved_lines(response), response)
    return Exit.OK if response.connected else Exit.WRONG


class ClearedNames(TypedDict):
    """For each node, the number of cleared names, or its error."""

    nodes: dict[str, str]


@command(app, "clear")
async def clear_hosts(
    session: CommandSession[ClearedNames],
    host: Annotated[str, typer.Argument(metavar="HOST", help="Only this host.", show_default=False)] = "",
) -> Exit:
    """Clear the cached DNS result of one host, or of all, on every node. Exit code 5 if some nodes did not respond."""
    request = pb.ClearNamesRequest(host=host)
    call = DISCOVERY.call(lambda stub: stub.ClearNames, request)
    answers = await session.suite.every(call, await known_nodes(session.suite))
    counts = {str(answer.node): answer.value.cleared_count if answer.value else answer.error for answer in answers}
    session.show(lambda: cleared_lines(counts), {"nodes": {node: str(value) for node, value in counts.items()}})
    return Exit.OK if all(answer.value is not None for answer in answers) else Exit.WRONG
