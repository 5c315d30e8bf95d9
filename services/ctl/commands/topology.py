"""`primacy topology`, `discover` and `cluster primaries`: the monitored servers."""

import asyncio
import enum
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Annotated, Final, NotRequired, TypedDict

import typer
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import primary_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2
from primacy.topology.v1 import topology_pb2

from services.ctl.arguments import OnlyClusterArgument, parse_endpoint
from services.ctl.client import DISCOVERY, PRIMARIES, NodeResult, Suite, get_health, known_nodes
from services.ctl.command import command
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat, json_line
from services.ctl.render import Renderer
from services.ctl.session import CommandSession
from services.ctl.text import Line, bad, endpoint_text, good, indent, line, plain, strong, warn
from services.ctl.views.cluster_list import LINES, chosen_clusters, clusters_lines, primaries_lines
lazy from services.ctl.commands.findings import list_findings
lazy from services.ctl.pictures.formats import dot, mermaid, svg
lazy from services.ctl.views.registry import DEFAULT_DURABILITY_LINES
lazy from services.ctl.views.topology import topology_lines
lazy from services.shared.offline.offline_file import problem_of, read_offline_file, read_text
lazy from services.shared.offline.snapshot_file import SnapshotFileError
lazy from services.shared.topology.convert import snapshot_from_proto, snapshot_to_proto

_MANY: Final = 10
"""The trees of more clusters do not fit on a screen."""
_LEAST_PAUSE_S: Final = 0.2
"""Minimum interval between two updates of the terminal."""


class Form(enum.StrEnum):
    """Output format of a topology."""

    TEXT = "text"
    JSON = "json"
    DOT = "dot"
    MERMAID = "mermaid"
    SVG = "svg"


@command()
async def topology(
    session: CommandSession[topology_pb2.TopologySnapshot],
    cluster: OnlyClusterArgument = "",
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Continue, and redraw the topology when it changes.")
    ] = False,
    snapshot: Annotated[
        str, typer.Option(metavar="FILE", help="Show the topology in a file; - for standard input.")
    ] = "",
    problems: Annotated[bool, typer.Option("--problems", help="Only clusters with problems, one line each.")] = False,
    name: Annotated[
        str,
        typer.Option(
            "--name",
            metavar="TEXT",
            help="Only clusters whose alias, domain or primary contains this text, one line each.",
        ),
    ] = "",
    data_center: Annotated[
        str,
        typer.Option(
            "--data-center", metavar="NAME", help="Only clusters with a server in this data centre, one line each."
        ),
    ] = "",
    limit: Annotated[int, typer.Option(min=0, help="Maximum number of listed clusters; 0 = all.")] = LINES,
    trees: Annotated[bool, typer.Option("--trees", help="Draw trees even for more than ten clusters.")] = False,
    output: Annotated[
        Form, typer.Option("--output", "-o", help="text, json (one object), or a picture: dot, mermaid, svg.")
    ] = Form.TEXT,
) -> Exit:
    """Draw clusters as trees of their members, with their roles.

    More than ten clusters are listed with one line each, the worst first. SEMI-SYNC is `waits` where commits wait for
    replicas, `acks` on a replica that acknowledges them, and `inactive` if it is enabled but not working. `-` = not
    applicable, `?` = not known. Problems, unusual settings, and any role other than primary and replica are noted
    below each server. The readiness of each replica, a pause, upstreams and standbys follow the tree.
    """
    if snapshot:
        if watch or cluster:
            raise CtlError("--snapshot cannot be combined with --watch or CLUSTER", Exit.USAGE)
        _show(session, output, _from_file(snapshot))
        return Exit.OK
    choice = bool(problems or name or data_center)
    if choice and (cluster or watch or trees or output is not Form.TEXT):
        raise CtlError("--problems, --name and --data-center can be used only with the list of clusters", Exit.USAGE)
    if output is Form.TEXT and not (cluster or watch or trees):
        request = discovery_pb2.ListClustersRequest()
        known = (await session.suite.all(DISCOVERY, lambda stub: stub.ListClusters, request)).clusters
        if choice or len(known) > _MANY:
            within = await _clusters_in(session.suite, data_center) if data_center else None
            chosen = chosen_clusters(known, await _findings(session.suite), name=name, problems=problems, within=within)
            session.renderer.print(clusters_lines(chosen, limit))
            return Exit.OK

    async def show_current() -> None:
        current = await _ask(session.suite, cluster)
        records = await _records(session.suite, current.clusters) if output is Form.TEXT else ()
        _show(session, output, current, records, clear=watch)

    await (_watch(session.suite, show_current) if watch else show_current())
    return Exit.OK


def _from_file(name: str) -> topology_pb2.TopologySnapshot:
    try:
        return snapshot_to_proto(read_offline_file(read_text(name)).snapshot)
    except (OSError, UnicodeDecodeError, SnapshotFileError) as error:
        raise CtlError(f"{name}: {problem_of(error)}", Exit.USAGE) from None


async def _clusters_in(suite: Suite, data_center: str) -> set[str]:
    """Return the ids of the clusters with a server in a data centre."""
    response = await suite.all(
        DISCOVERY,
        lambda stub: stub.ListInstances,
        discovery_pb2.ListInstancesRequest(filter=discovery_pb2.InstanceFilter(data_center=data_center)),
    )
    return {instance.cluster_id for instance in response.instances}


async def _findings(suite: Suite) -> Sequence[analysis_pb2.Finding]:
    """Return the current findings; none if no analysis service responds, so that clusters are still shown."""
    try:
        return (await list_findings(suite)).findings
    except CtlError:
        return ()


async def _records(suite: Suite, clusters: Sequence[topology_pb2.Cluster]) -> Sequence[health_pb2.ClusterHealth]:
    """Return the records of clusters; none if no recovery service responds, so that the trees are still shown."""
    try:
        return (await get_health(suite, clusters[0].cluster_id if len(clusters) == 1 else "")).clusters
    except CtlError:
        return ()


async def _ask(suite: Suite, cluster: str) -> topology_pb2.TopologySnapshot:
    request = discovery_pb2.GetTopologyRequest(cluster=cluster)
    return (await suite.first(DISCOVERY.call(lambda stub: stub.GetTopology, request))).snapshot


async def _watch(suite: Suite, show: Callable[[], Awaitable[None]]) -> None:
    """Show the topology whenever more than the times of readings has changed; limits the rate of updates."""
    request = discovery_pb2.WatchTopologyRequest(separate_readings=True, snapshot_parts=True)
    changed, shown = False, 0.0
    async for message in suite.watch(DISCOVERY.stream(lambda stub: stub.WatchTopology, request)):
        changed = changed or message.WhichOneof("event") != "progress"
        now = asyncio.get_running_loop().time()
        if changed and now - shown >= _LEAST_PAUSE_S:
            await show()
            changed, shown = False, now


def _show(
    session: CommandSession[topology_pb2.TopologySnapshot],
    form: Form,
    snapshot: topology_pb2.TopologySnapshot,
    records: Sequence[health_pb2.ClusterHealth] = (),
    *,
    clear: bool = False,
) -> None:
    match form:
        case Form.TEXT:
            session.renderer.print(topology_lines(snapshot_from_proto(snapshot), records), clear=clear)
        case Form.JSON:
            print(json_line(snapshot), flush=True)
        case _:
            draw = {Form.DOT: dot, Form.MERMAID: mermaid, Form.SVG: svg}[form]
            print(draw(snapshot_from_proto(snapshot)), flush=True)


class DiscoveredByNode(TypedDict):
    """`response` is absent, and `error` says why, if the node could not read the server."""

    node: str
    error: str
    response: NotRequired[discovery_pb2.DiscoverResponse]


class Discovered(TypedDict):
    """One line for each server that was named."""

    nodes: list[DiscoveredByNode]


@command(timeout="60s")
async def discover(
    session: CommandSession[Discovered],
    instances: Annotated[list[str], typer.Argument(metavar="HOST:PORT...", help="Servers that you trust.")],
) -> Exit:
    """Accept servers, and discover their topologies.

    An accepted server gets the logins of primacy's accounts. Replicas that are not added automatically are listed: name
    them too. Each node monitors the servers itself, so every node is asked. Exit code 5 if some of them could not read
    a server.
    """
    endpoints = [parse_endpoint(instance) for instance in instances]
    if session.output is OutputFormat.TEXT:
        Renderer(sys.stderr).print(DEFAULT_DURABILITY_LINES)
    shown: list[Line] = []
    exit_code = Exit.OK
    for endpoint in endpoints:
        answers = await _discover(session.suite, endpoint)
        lines = discovered_lines(answers, endpoint)
        news = [] if lines == shown else lines  # The members of one cluster have the same result.
        session.show(news.copy, {"nodes": [_json(answer) for answer in answers]})
        shown = lines
        if not all(answer.value for answer in answers):
            exit_code = Exit.WRONG
    return exit_code


async def _discover(suite: Suite, endpoint: str) -> list[NodeResult[discovery_pb2.DiscoverResponse]]:
    request = discovery_pb2.DiscoverRequest(instance=endpoint)
    call = DISCOVERY.call(lambda stub: stub.Discover, request, passed_on=False)
    answers = await suite.every(call, await known_nodes(suite))
    if all(answer.value is None for answer in answers):
        raise next(answer.error for answer in answers if answer.error)
    return answers


def _json(answer: NodeResult[discovery_pb2.DiscoverResponse]) -> DiscoveredByNode:
    result = DiscoveredByNode(node=str(answer.node), error=str(answer.error or ""))
    if answer.value is not None:
        result["response"] = answer.value
    return result


def discovered_lines(answers: list[NodeResult[discovery_pb2.DiscoverResponse]], asked: str) -> list[Line]:
    """Return the discovered instances, and the nodes that could not read the server.

    Other commands accept the server only by the endpoint under which it is known.
    """
    discovered = max((list(answer.value.found) for answer in answers if answer.value), key=len)
    knowing = [str(answer.node) for answer in answers if answer.value]
    count = "1 instance is" if len(discovered) == 1 else f"{len(discovered)} instances are"
    head = line(good(count), " now monitored by ", strong(", ".join(knowing)), ":")
    failed = [line(bad(str(answer.node)), f": {answer.error}") for answer in answers if answer.error]
    names = {endpoint_text(answer.value.instance.endpoint) for answer in answers if answer.value} - {"-"}
    other = [line(endpoint_text(asked), " is known as ", strong(name)) for name in names - {endpoint_text(asked)}]
    refusals = (refusal for answer in answers if answer.value for refusal in answer.value.refused)
    reasons = {endpoint_text(refusal.endpoint): refusal.reason for refusal in refusals}
    return [
        head,
        *indent([line(endpoint_text(endpoint)) for endpoint in discovered]),
        *sorted(other, key=plain),
        *(line(warn(f"{name} was not added"), f": {reason}") for name, reason in reasons.items()),
        *failed,
    ]


class Primaries(TypedDict):
    """With --watch, one line for each change."""

    primaries: Sequence[primary_pb2.Primary]


@command()
async def primaries(
    session: CommandSession[Primaries],
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Continue and show every change.")] = False,
) -> None:
    """List the primary of each cluster.

    The epoch increases with every change, so clients should ignore an entry with a lower epoch than a previous one.
    """
    if watch:
        await _watch_primaries(session)
    else:
        published = await list_primaries(session.suite)
        session.show(lambda: primaries_lines(published), {"primaries": published})


async def list_primaries(suite: Suite) -> list[primary_pb2.Primary]:
    """Return all entries of the directory, by alias."""
    response = await suite.all(PRIMARIES, lambda stub: stub.ListPrimaries, primary_pb2.ListPrimariesRequest())
    return list(response.primaries)


async def _watch_primaries(session: CommandSession[Primaries]) -> None:
    """Show every entry with a higher epoch than before; older entries from a lagging node are ignored."""
    epochs: dict[str, int] = {}
    stream = PRIMARIES.stream(lambda stub: stub.WatchPrimaries, primary_pb2.WatchPrimariesRequest())
    async for message in session.suite.watch(stream):
        for primary in message.changed:
            if primary.epoch > epochs.get(primary.cluster_id, 0):
                epochs[primary.cluster_id] = primary.epoch
                session.show(partial(primaries_lines, (primary,)), {"primaries": [primary]})
