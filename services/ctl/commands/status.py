"""`primacy status`, `node wait` and `node health`: the health of everything, of the nodes, and of one service."""

import asyncio
import os
import ssl
from collections.abc import Awaitable, Mapping, Sequence
from typing import Annotated, Final, NotRequired, TypedDict

import typer
from primacy.analysis.v1 import analysis_pb2
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import consensus_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1 import recovery_pb2

from services.ctl.arguments import OnlyClusterArgument, WaitTimeoutOption, parse_address, parse_seconds
from services.ctl.client import (
    DISCOVERY,
    GET_STATUS,
    HEALTH,
    Suite,
    blocked_findings,
    get_health,
    known_nodes,
    open_ctl_channel,
)
from services.ctl.client_settings import ClientSettings, read_client_settings
from services.ctl.command import Output, command
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession, TimeoutOption
from services.ctl.text import Line, enum_code, good, line, section, warn, wrapped
from services.shared.runtime.clock import monotonic_s, wall_now
from services.shared.runtime.config.nodes import NodeAddress, Service
lazy from services.ctl.commands.findings import complete_advice, list_findings
lazy from services.ctl.health_check import EXIT_CODES, SERVING, UNREACHABLE, grpc_health, http_health
lazy from services.ctl.views.findings import blockers_lines, findings_lines, other_blockers_lines
lazy from services.ctl.views.status import (
    NodeStatus,
    health_lines,
    ignored_endpoints,
    nodes_lines,
    unlisted_nodes_lines,
    verdict_of,
)


async def _gateway_health(endpoint: str, timeout_s: float, settings: ClientSettings) -> str:
    tls = None
    if settings.tls_enabled:
        authorities, key, certificate = settings.tls_files
        tls = ssl.create_default_context(cafile=str(authorities))
        tls.load_cert_chain(certificate, key)
    return await asyncio.to_thread(http_health, endpoint, timeout_s, tls)


_POLL_S: Final = 0.5
_ABOUT_NODES: Final = (Condition.TYPE_QUORUM, Condition.TYPE_SERVICES)
_GET_PROBES: Final = DISCOVERY.call(lambda stub: stub.GetDiscoveryStatus, discovery_pb2.GetDiscoveryStatusRequest())


class NodeReport(TypedDict):
    """`health` is by service. `group` is absent, and `error` says why, if its consensus service did not respond."""

    node: str
    error: str
    health: Mapping[str, str]
    group: NotRequired[consensus_pb2.GetStatusResponse]


class Status(TypedDict):
    """`verdict` is the name of a `Verdict`. The optional fields come with --full, unless they could not be read."""

    verdict: str
    summary: str
    fleet: pb.FleetHealth
    clusters: Sequence[pb.ClusterHealth]
    findings: NotRequired[Sequence[analysis_pb2.Finding]]
    lost_data_centers: NotRequired[Sequence[analysis_pb2.LostDataCenter]]
    blocked: NotRequired[Sequence[recovery_pb2.BlockedFinding]]
    nodes: NotRequired[Sequence[NodeReport]]
    ignored: NotRequired[Sequence[discovery_pb2.RefusedEndpoint]]


@command()
async def status(
    session: CommandSession[Status],
    cluster: OnlyClusterArgument = "",
    full: Annotated[
        bool, typer.Option("--full", help="Show every cluster and condition, findings, blockers, and each node.")
    ] = False,
    everything: Annotated[
        bool,
        typer.Option("--all", help="As --full, with weaknesses that are no problems, and findings that others cause."),
    ] = False,
    waits: Annotated[
        bool, typer.Option("--wait", help="Wait until CLUSTER is known and the verdict is healthy, or --wait-timeout.")
    ] = False,
    wait_timeout: WaitTimeoutOption = "5m",
) -> Exit:
    """Show whether clusters and nodes are healthy.

    Shows whether writes work, what was lost, whether each cluster is protected, and what to do. Exit code 0 only if the
    verdict is healthy; 4 if no node returns a verdict; otherwise 5.

    --full adds every condition with its evidence; all findings, the most urgent first, with their remedies; the
    blockers of their recoveries; and one line per node: role, term, lease, voters in contact, log committed/applied,
    services. `primacy explain` shows the evidence for findings.
    """
    full = full or everything
    suite, wait_s = session.suite, parse_seconds(wait_timeout)
    response, failure = await (_await_health(session, cluster, wait_s) if waits else _read_health(suite, cluster))
    verdict, summary = verdict_of(response, of_cluster=bool(cluster))
    value: Status = {
        "verdict": f"VERDICT_{enum_code(pb.Verdict, verdict)}",
        "summary": summary,
        "fleet": response.fleet,
        "clusters": list(response.clusters),
    }
    now, details = wall_now(), []
    if full:
        problems, nodes = await asyncio.gather(
            _add_problems(value, suite, cluster, everything=everything), _node_statuses(suite)
        )
        value["nodes"], value["ignored"] = [_json(node) for node in nodes], ignored_endpoints(nodes)
        details = [*problems, *section("nodes", [*nodes_lines(nodes), *unlisted_nodes_lines(nodes)])]
    session.show(lambda: health_lines(response, now, of_cluster=bool(cluster), full=full) + details, value)
    return Exit.OK if verdict == pb.VERDICT_HEALTHY else failure


async def _read_health(suite: Suite, cluster: str) -> tuple[pb.GetHealthResponse, Exit]:
    """Return the health, which is unknown if no node responds, and the exit code unless it is healthy."""
    try:
        return await get_health(suite, cluster), Exit.WRONG
    except CtlError as error:
        if error.exit_code is not Exit.UNAVAILABLE:
            raise
        unknown = pb.FleetHealth(verdict=pb.VERDICT_UNKNOWN, summary=str(error))
        return pb.GetHealthResponse(fleet=unknown), Exit.UNAVAILABLE


async def _await_health(
    session: CommandSession[Status], cluster: str, wait_s: float
) -> tuple[pb.GetHealthResponse, Exit]:
    """Return the first healthy result of `_read_health`, or the one after `wait_s`."""
    deadline_s, reported = monotonic_s() + wait_s, ""
    while monotonic_s() < deadline_s:
        try:
            response, failure = await _read_health(session.suite, cluster)
        except CtlError as error:
            if error.exit_code is not Exit.NOT_FOUND:
                raise
            summary = str(error)
        else:
            verdict, summary = verdict_of(response, of_cluster=bool(cluster))
            if verdict == pb.VERDICT_HEALTHY:
                return response, failure
        if summary != reported:
            session.show_progress(line(f"waiting: {summary}"))
            reported = summary
        await asyncio.sleep(_POLL_S)
    return await _read_health(session.suite, cluster)


async def _add_problems(value: Status, suite: Suite, cluster: str, *, everything: bool) -> list[Line]:
    """Add the findings and the blocked recoveries to a status, as far as they can be read, and return their lines."""
    least = analysis_pb2.SEVERITY_INFO if everything else analysis_pb2.SEVERITY_UNSPECIFIED
    blocked, response = await asyncio.gather(blocked_findings(suite, cluster), _advised_findings(suite, cluster, least))
    now = wall_now()
    if blocked is not None:
        value["blocked"] = blocked
    if isinstance(response, CtlError):
        unknown = wrapped([line(warn("findings are unknown"), f": {response}")])
        return [*unknown, *section("blocked", blockers_lines(blocked, now))]
    findings, lost = response.findings, response.lost_data_centers
    value["findings"], value["lost_data_centers"] = findings, lost
    staleness = response.staleness.ToTimedelta() if response.HasField("staleness") else None
    return [
        *section("findings", findings_lines(findings, staleness, now, blocked, lost, everything=everything)),
        *section("blocked", other_blockers_lines(findings, blocked or (), now, everything=everything)),
    ]


async def _advised_findings(
    suite: Suite, cluster: str, least: analysis_pb2.Severity.ValueType
) -> analysis_pb2.ListFindingsResponse | CtlError:
    try:
        response = await list_findings(suite, cluster, least)
    except CtlError as error:
        return error
    await complete_advice(suite, response.findings)
    return response


async def _node_statuses(suite: Suite) -> list[NodeStatus]:
    return await asyncio.gather(*(node_status(suite, node) for node in await known_nodes(suite)))


class Serving(TypedDict):
    serving: bool


@command()
async def wait(session: CommandSession[Serving], wait_timeout: WaitTimeoutOption = "2m") -> None:
    """Wait until all services of all nodes are serving, and the group has a leader.

    Run it before and after you stop a node. Unlike `primacy status`, it ignores the clusters, and accepts nodes of
    different releases. Exit code 4 if the time runs out.
    """
    deadline, reported = monotonic_s() + parse_seconds(wait_timeout), ""
    while problem := await _problem_of_nodes(session.suite):
        if monotonic_s() >= deadline:
            raise CtlError(f"after {wait_timeout}, {problem}; see `primacy status --full`", Exit.UNAVAILABLE)
        if problem != reported:
            session.show_progress(line(f"waiting: {problem}"))
            reported = problem
        await asyncio.sleep(_POLL_S)
    session.show(lambda: [line(good("all nodes are serving"))], {"serving": True})


async def _problem_of_nodes(suite: Suite) -> str:
    """Return the first problem; empty = none. Every node is asked, because its peers may not know that it restarted."""
    call = HEALTH.call(lambda stub: stub.GetHealth, pb.GetHealthRequest(page_size=1))
    for result in await suite.every(call, await known_nodes(suite)):
        if result.value is None:
            return str(result.error)
        for condition in result.value.fleet.conditions:
            if condition.type in _ABOUT_NODES and condition.status != Condition.STATUS_TRUE:
                return condition.evidence
    return ""


def _json(status: NodeStatus) -> NodeReport:
    report = NodeReport(node=status.node, error=status.error, health=status.health)
    if status.group is not None:
        report["group"] = status.group
    return report


async def node_status(suite: Suite, node: NodeAddress) -> NodeStatus:
    """Query the status of one node."""
    (answer,), (probes,), health = await asyncio.gather(
        suite.every(GET_STATUS, (node,)), suite.every(_GET_PROBES, (node,)), _healths(suite, node)
    )
    states = {service.label: state for service, state in zip(Service, health, strict=True)}
    return NodeStatus(str(node), answer.value, str(answer.error or ""), states, probes.value)


async def _healths(suite: Suite, node: NodeAddress) -> list[str]:
    """Return the health of all services of a node, in the order of `Service`."""

    def health_of(service: Service) -> Awaitable[str]:
        endpoint = node.endpoint(service)
        if service is Service.GATEWAY:
            return _gateway_health(endpoint, suite.timeout_s, suite.settings)
        return grpc_health(suite.channel(endpoint), suite.timeout_s)

    return await asyncio.gather(*map(health_of, Service))


class ServiceHealth(TypedDict):
    endpoint: str
    name: str
    state: str
    serving: bool


@command()
def health(
    output: Output[ServiceHealth],
    endpoint: Annotated[str, typer.Argument(metavar="HOST:PORT", help="HOST:PORT of the service.")],
    name: Annotated[str, typer.Option(help="A health name, such as primacy.leader; default: the whole process.")] = "",
    timeout: TimeoutOption = "2s",
) -> None:
    """Check whether a service is serving.

    Exit code 0 if it is, 5 if it is not, 3 if the name is unknown, 4 if it does not respond.
    """
    state = asyncio.run(_ask(parse_address(endpoint), parse_seconds(timeout), name))
    output.show([line(state)], {"endpoint": endpoint, "name": name, "state": state, "serving": state == SERVING})
    if state != SERVING:
        raise typer.Exit(EXIT_CODES[state])


async def _ask(endpoint: str, timeout_s: float, name: str) -> str:
    settings = read_client_settings(os.environ)
    async with open_ctl_channel(endpoint, settings) as channel:
        over_grpc, over_http = await asyncio.gather(
            grpc_health(channel, timeout_s, name), _gateway_health(endpoint, timeout_s, settings)
        )
    return over_http if over_grpc == UNREACHABLE and not name else over_grpc
