"""`primacy status` and `health`: overall health, and the health of one service for containers and load balancers."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import grpc
import typer
from grpc_health.v1 import health_pb2, health_pb2_grpc
from primacy.consensus.v1 import registry_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import policy_pb2, recovery_pb2

from services.ctl.arguments import parse_seconds
from services.ctl.client import (
    DISCOVERY,
    GET_STATUS,
    RECOVERY,
    REGISTRY,
    Suite,
    blocked_findings,
    known_nodes,
    leader_first,
    load_ctl_settings,
    open_ctl_channel,
)
from services.ctl.commands.findings import list_findings
from services.ctl.failure import CtlError, Exit
from services.ctl.health_check import EXIT_CODES, NOT_SERVING, SERVING, UNKNOWN, UNREACHABLE, http_health
from services.ctl.nodes import NodeAddress, Service
from services.ctl.output import OutputFormat, json_line
from services.ctl.session import CommandSession, OutputOption, TimeoutOption, command
from services.ctl.text import Line
from services.ctl.views.status import (
    FleetStatus,
    NodeStatus,
    differing_states,
    fleet_lines,
    refused_lines,
    status_lines,
)
from services.shared.runtime.clock import utc_now
from services.shared.runtime.values import parse_host_port

if TYPE_CHECKING:
    from services.ctl.settings import CtlSettings


async def check(channel: grpc.aio.Channel, timeout_s: float, name: str = "") -> str:
    """Return `SERVING`, `NOT_SERVING`, `UNKNOWN` or `UNREACHABLE` for a health name; empty = the whole process."""
    request = health_pb2.HealthCheckRequest(service=name)
    try:
        answer = await health_pb2_grpc.HealthStub(channel).Check(request, timeout=timeout_s)  # type: ignore[attr-defined]
    except grpc.aio.AioRpcError as error:
        return UNKNOWN if error.code() is grpc.StatusCode.NOT_FOUND else UNREACHABLE
    return SERVING if answer.status == health_pb2.HealthCheckResponse.SERVING else NOT_SERVING


async def check_gateway(endpoint: str, timeout_s: float, settings: CtlSettings | None) -> str:
    """Return the health of a gateway, which speaks HTTP, as `check` does."""

    def secure(plain: socket.socket) -> socket.socket:
        assert settings is not None
        authorities, key, certificate = settings.tls_files
        context = ssl.create_default_context(cafile=str(authorities))
        context.load_cert_chain(certificate, key)
        return context.wrap_socket(plain, server_hostname=endpoint.rpartition(":")[0].strip("[]"))

    with_tls = settings is not None and settings.tls_enabled
    return await asyncio.to_thread(http_health, endpoint, timeout_s, secure if with_tls else None)


T = TypeVar("T")
_GET_PROBES: Final = DISCOVERY.call(lambda stub: stub.GetDiscoveryStatus, discovery_pb2.GetDiscoveryStatusRequest())


@command(timeout="2s")
async def status(
    session: CommandSession,
    full: Annotated[
        bool,
        typer.Option("--full", help="Also show each node, blocked recoveries, and ignored endpoints."),
    ] = False,
) -> Exit:
    """Show the overall health: servers, findings, the group of nodes, automatic recovery.

    Exit code 0 if everything is healthy; 5 if there is a finding that `primacy findings` counts, an unhealthy node, or
    if automatic recovery is disabled or paused; 4 if no node responds, or the data about the servers is old. With
    --full, and if nodes are unhealthy, one line per node: role, term, lease, voters in contact/needed, log
    committed/applied, health.
    """
    asked = await known_nodes(session.suite)
    nodes, fleet_facts, blocked = await asyncio.gather(
        asyncio.gather(*(node_status(session.suite, node) for node in asked)),
        _facts(session.suite),
        blocked_findings(session.suite),
    )
    if all(node.group is None and SERVING not in node.health.values() for node in nodes):
        raise CtlError(f"no node responds: {nodes[0].error}", Exit.UNAVAILABLE)
    fleet = FleetStatus(nodes, **fleet_facts)
    session.show(lambda: _lines(fleet, blocked, full=full), _value(fleet, blocked))
    return _exit(fleet, blocked)


def _exit(fleet: FleetStatus, blocked: list[recovery_pb2.BlockedFinding] | None) -> Exit:
    held_back = fleet.is_held_back or fleet.has_old_readings
    if fleet.alarms or not fleet.is_healthy or held_back or differing_states(fleet.nodes) or blocked or blocked is None:
        return Exit.WRONG
    return Exit.OK if fleet.is_known else Exit.UNAVAILABLE


def _lines(fleet: FleetStatus, blocked: list[recovery_pb2.BlockedFinding] | None, *, full: bool) -> list[Line]:
    """Return the five lines; then those about nodes and blocked findings, if requested or if there are problems."""
    details = full or not fleet.is_healthy or differing_states(fleet.nodes)
    nodes = status_lines(fleet.nodes if details else (), blocked, utc_now(), full=full)
    return [*fleet_lines(fleet), *nodes, *(refused_lines(fleet.refused) if full else ())]


def _value(fleet: FleetStatus, blocked: list[recovery_pb2.BlockedFinding] | None) -> dict[str, object]:
    return {
        "all_right": _exit(fleet, blocked) is Exit.OK,
        "findings": list(fleet.findings or ()),
        "findings_known": fleet.is_known,
        "clusters": list(fleet.clusters or ()),
        "not_followed": list(fleet.refused),
        "automation": fleet.standing or policy_pb2.GetPolicyResponse(),
        "nodes": [_json(node) for node in fleet.nodes],
        "blocked": blocked or [],
        "blocked_known": blocked is not None,
    }


async def _facts(suite: Suite) -> dict[str, Any]:
    """Query all services concurrently for the state of the fleet; keys are fields of `FleetStatus`."""
    policy = RECOVERY.call(lambda stub: stub.GetPolicy, policy_pb2.GetPolicyRequest())
    clusters = suite.all(DISCOVERY, lambda stub: stub.ListClusters, discovery_pb2.ListClustersRequest())
    policies = suite.all(REGISTRY, lambda stub: stub.ListPolicies, registry_pb2.ListPoliciesRequest())
    leading = await leader_first(suite)
    standing = suite.first(policy, leading)
    findings, known, held, narrow = await asyncio.gather(
        _or_none(list_findings(suite)), _or_none(clusters), _or_none(standing), _or_none(policies)
    )
    stale = findings is None or not findings.HasField("staleness")
    return {
        "findings": None if findings is None else findings.findings,
        "lost": () if findings is None else findings.lost_data_centers,
        "staleness": None if stale or findings is None else findings.staleness.ToTimedelta(),
        "clusters": None if known is None else known.clusters,
        "standing": held,
        "policies": None if narrow is None else narrow.policies,
    }


async def _or_none(answer: Awaitable[T]) -> T | None:
    """Return the value of a response; None if no service responded."""
    try:
        return await answer
    except CtlError:
        return None


def _json(status: NodeStatus) -> dict[str, object]:
    group = {"group": status.group} if status.group is not None else {}
    return {"node": status.node, "healthy": status.healthy, "error": status.error, "health": status.health, **group}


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
            return check_gateway(endpoint, suite.timeout_s, suite.settings)
        return check(suite.channel(endpoint), suite.timeout_s)

    return await asyncio.gather(*map(health_of, Service))


def health(
    endpoint: Annotated[str, typer.Argument(metavar="HOST:PORT", help="HOST:PORT of the service.")],
    name: Annotated[str, typer.Option(help="A health name, such as primacy.leader; default: the whole process.")] = "",
    output: OutputOption = OutputFormat.TEXT,
    timeout: TimeoutOption = "2s",
) -> None:
    """Check whether a service is serving.

    Exit code 0 if it is, 5 if it is not, 3 if the name is unknown, 4 if it does not respond.
    """
    state = asyncio.run(_ask(_parse(endpoint), parse_seconds(timeout), name))
    value = {"endpoint": endpoint, "name": name, "state": state, "serving": state == SERVING}
    print(json_line(value) if output is OutputFormat.JSON else state)
    if state != SERVING:
        raise typer.Exit(EXIT_CODES[state])


async def _ask(endpoint: str, timeout_s: float, name: str) -> str:
    settings = load_ctl_settings()
    async with open_ctl_channel(endpoint, settings) as channel:
        over_grpc, over_http = await asyncio.gather(
            check(channel, timeout_s, name), check_gateway(endpoint, timeout_s, settings)
        )
    return over_http if over_grpc == UNREACHABLE and not name else over_grpc


def _parse(endpoint: str) -> str:
    try:
        return parse_host_port(endpoint)
    except ValueError as error:
        raise CtlError(str(error), Exit.USAGE) from None
