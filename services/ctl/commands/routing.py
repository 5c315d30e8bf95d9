"""`primacy router`: configurations of load balancers, and those that are gone."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Annotated, TypedDict

import typer
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.recovery.v1.health_pb2 import ForgetRouterRequest, ForgetRouterResponse

from services.ctl.arguments import parse_seconds
from services.ctl.client import DISCOVERY, HEALTH, Suite, known_nodes
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat, json_line
from services.ctl.session import CommandSession, command
from services.ctl.text import line
from services.ctl.views.haproxy import SCRIPT, STATE_FILE, USER, Gateways, RoutedCluster, configuration, script
from services.shared.runtime.nodes import Service
from services.shared.runtime.values import parse_host_port
from services.shared.topology.convert import key_from_proto

app = typer.Typer(help="Set up the routing of applications through HAProxy, or forget a router.", no_args_is_help=True)


class RouterConfiguration(TypedDict):
    configuration: str


@command(app, "haproxy")
async def haproxy(
    session: CommandSession[RouterConfiguration],
    clusters: Annotated[list[str], typer.Argument(metavar="CLUSTER...", help="Clusters: id, alias or any member.")],
    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="HOST:PORT for the first primary; its replicas, and further clusters, have the ports after it.",
        ),
    ] = "127.0.0.1:3306",
    relay_port: Annotated[int, typer.Option(min=1, max=65535, help="Port on loopback that the script uses.")] = 14059,
    max_lag: Annotated[str, typer.Option(metavar="DURATION", help="Highest lag of a replica to read from.")] = "10s",
    site: Annotated[str, typer.Option(metavar="NAME", help="Read from the replicas in this site if any is fit.")] = "",
    state_file: Annotated[Path, typer.Option(metavar="FILE", help="Where HAProxy saves the last routes.")] = STATE_FILE,
    user: Annotated[
        str,
        typer.Option(metavar="NAME", help="User and group that HAProxy changes to; empty if root does not start it."),
    ] = USER,
    token_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="With TLS: where HAProxy reads its token (`primacy access token create`)."),
    ] = None,
    certificate: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Instead of a token: certificate and key, in one PEM file.")
    ] = None,
    ca_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="With TLS: certificate of the authority.")
    ] = None,
    gateway: Annotated[
        list[str] | None,
        typer.Option(
            metavar="HOST:PORT",
            help="For containers: a gateway to follow, whose address HAProxy keeps resolving in DNS; once per node. "
            "No node is contacted, so each CLUSTER must be an alias or an id.",
        ),
    ] = None,
) -> None:
    """Print an HAProxy configuration that routes applications to the primary and the replicas of clusters.

    HAProxy also needs the output of `primacy router haproxy-script`. It then follows the gateways of the nodes, also
    to instances that are added later.
    """
    parse_seconds(max_lag)
    try:
        for endpoint in (listen, *(gateway or ())):
            parse_host_port(endpoint)
    except ValueError as error:
        raise CtlError(str(error), Exit.USAGE) from None
    if (certificate is None and token_file is None) is not (ca_file is None):
        raise CtlError("--ca-file and one of --token-file and --certificate must be used together", Exit.USAGE)
    tls = "" if ca_file is None else f" ssl verify required ca-file {ca_file}"
    if gateway:
        backends, endpoints = [RoutedCluster(name, ()) for name in clusters], gateway
    else:
        backends = await asyncio.gather(*(_cluster(session.suite, name) for name in clusters))
        endpoints = [node.endpoint(Service.GATEWAY) for node in await known_nodes(session.suite)]
    gateways = Gateways(
        tuple(endpoints),
        relay_port,
        tls if certificate is None else f"{tls} crt {certificate}",
        token_file,
        follows_dns=bool(gateway),
    )
    text = configuration(gateways, backends, listen, max_lag, state_file, site, user)
    print(json_line(RouterConfiguration(configuration=text)) if session.output is OutputFormat.JSON else text, end="")
    print(f"In the directory of this configuration, run: primacy router haproxy-script > {SCRIPT}", file=sys.stderr)


@command(app, "haproxy-script")
def haproxy_script() -> None:
    """Print the Lua script that the HAProxy configuration loads. Save it in the same directory, as primacy.lua."""
    print(script(), end="")


@command(app, "forget", timeout="15s")
async def forget(
    session: CommandSession[ForgetRouterResponse],
    name: Annotated[str, typer.Argument(metavar="ROUTER", help="Its name, as `primacy status` shows it.")],
) -> None:
    """Forget an HAProxy that is permanently gone, so that it no longer raises alarms or prevents switchovers.

    One that still runs becomes known again when it contacts a node.
    """
    response = await session.suite.first(HEALTH.call(lambda stub: stub.ForgetRouter, ForgetRouterRequest(name=name)))
    session.show(lambda: [line(f"The router {name} is forgotten.")], response)


async def _cluster(suite: Suite, name: str) -> RoutedCluster:
    request = pb.GetTopologyRequest(cluster=name)
    snapshot = (await suite.first(DISCOVERY.call(lambda stub: stub.GetTopology, request))).snapshot
    if not snapshot.clusters:
        raise CtlError(f"unknown cluster {name}", Exit.NOT_FOUND)
    cluster = snapshot.clusters[0]
    endpoints = sorted(key_from_proto(instance.endpoint) for instance in snapshot.instances)
    return RoutedCluster(cluster.alias or cluster.cluster_id, tuple(endpoints))
