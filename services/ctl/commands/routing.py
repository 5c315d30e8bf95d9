"""`primacy router`: sets up HAProxy, forgets one that is gone, and previews the changes of a ProxySQL."""

import asyncio
import contextlib
import re
import shutil
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Final, TypedDict

import typer
from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.recovery.v1.health_pb2 import (
    ForgetRouterRequest,
    ForgetRouterResponse,
    PreviewProxysqlRequest,
    PreviewProxysqlResponse,
)

from services.ctl.arguments import NodeArgument, parse_address, parse_node, parse_seconds, password_of
from services.ctl.client import DISCOVERY, HEALTH, Suite, known_nodes
from services.ctl.client_settings import ClientSettings
from services.ctl.command import OptionGroup, Output, command
from services.ctl.failure import CtlError, Exit, file_errors
from services.ctl.output import OutputFormat, json_line
from services.ctl.session import CommandSession
from services.ctl.text import good, line, strong
from services.ctl.views.haproxy import (
    HEADING,
    PROCESS_PATH,
    SCRIPT,
    STATE_FILE,
    USER,
    Gateways,
    RoutedCluster,
    configuration,
    listeners,
    script,
    tls_parameters,
)
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.config.nodes import Service
from services.shared.topology.key import key_of
lazy from services.ctl.enrollment import enroll_file, parse_token
lazy from services.ctl.systemd import has_unit, systemctl
lazy from services.ctl.views.proxysql import preview_lines
lazy from services.shared.runtime.private_files import replace_file

_DIRECTORY: Final = Path("/etc/haproxy")
_UNIT: Final = "haproxy.service"
_PUBLIC: Final = 0o644
_CALL_S: Final = 15.0
_POLL_S: Final = 0.2
_RESPONSE_S: Final = 3.0

app = typer.Typer(
    help="Set up the routing of applications through HAProxy or ProxySQL, or forget a router.", no_args_is_help=True
)


class RouterConfiguration(TypedDict):
    configuration: str


class JoinedRouter(TypedDict):
    clusters: list[str]
    config_file: str
    started: bool


@dataclass(frozen=True, slots=True)
class RouterOptions(OptionGroup):
    """The options that `join` and `haproxy` have in common."""

    clusters: Sequence[str]
    listen: str
    relay_port: int
    max_lag: str
    site: str
    state_file: Path
    user: str

    @classmethod
    def of(
        cls,
        clusters: Annotated[list[str], typer.Argument(metavar="CLUSTER...", help="Clusters: id, alias or any member.")],
        listen: Annotated[
            str,
            typer.Option(
                metavar="HOST:PORT",
                help="HOST:PORT for the first primary; its replicas, and further clusters, have the ports after it.",
            ),
        ] = "127.0.0.1:3306",
        relay_port: Annotated[
            int, typer.Option(min=1, max=65535, help="Port on loopback that the script uses.")
        ] = 14059,
        max_lag: Annotated[
            str, typer.Option(metavar="DURATION", help="Highest lag of a replica to read from.")
        ] = "10s",
        site: Annotated[
            str, typer.Option(metavar="NAME", help="Read from the replicas in this site if any is fit.")
        ] = "",
        state_file: Annotated[
            Path, typer.Option(metavar="FILE", help="Where HAProxy saves the last routes.")
        ] = STATE_FILE,
        user: Annotated[
            str,
            typer.Option(
                metavar="NAME", help="User and group that HAProxy changes to; empty if root does not start it."
            ),
        ] = USER,
    ) -> RouterOptions:
        parse_seconds(max_lag)
        parse_address(listen.replace("*", "0"))  # HAProxy's word for all interfaces.
        return cls(clusters, listen, relay_port, max_lag, site, state_file, user)

    def configuration(self, gateways: Gateways, clusters: Sequence[RoutedCluster]) -> str:
        if repeated := [cluster.name for cluster in clusters if clusters.count(cluster) > 1]:
            raise CtlError(f"the cluster {repeated[0]} is named twice", Exit.USAGE)
        return configuration(gateways, clusters, self.listen, self.max_lag, self.state_file, self.site, self.user)


@command(app)
def join(
    output: Output[JoinedRouter],
    group: NodeArgument,
    options: RouterOptions,
    token: Annotated[
        str, typer.Option(help="From `primacy access invite --router`; - reads standard input. Needed only once.")
    ] = "",
    directory: Annotated[Path, typer.Option(help="Directory of haproxy.cfg.")] = _DIRECTORY,
    start: Annotated[bool, typer.Option(help=f"Enable and reload {_UNIT}, if it is installed.")] = True,
) -> None:
    """Set up the HAProxy of this host, with a token of `primacy access invite --router`.

    Run it as root on an application host. It writes haproxy.cfg, its script, and a certificate that can only read and
    is valid for ten years. Repeat it without a token when nodes were added, or for other clusters or options; the
    former configuration is kept as haproxy.cfg.previous, and restored if the reload fails.
    """
    node, invitation = parse_node(group), parse_token(token, "router") if token else None
    directory = directory.absolute()
    file, ca_file, certificate, key_file = (
        directory / name for name in ("haproxy.cfg", "primacy-ca.pem", "primacy.pem", "primacy.pem.key")
    )

    async def read_group() -> tuple[list[RoutedCluster], tuple[str, ...]]:
        async with Suite((node,), _CALL_S, ClientSettings(tls_files=(ca_file, key_file, certificate))) as suite:
            return await _clusters_and_gateways(suite, options.clusters)

    with file_errors():
        former = _replaceable_configuration(file)
        if invitation is not None:
            authority, enrollment = enroll_file(node, invitation, key_file)
            replace_file(ca_file, authority, _PUBLIC)
            replace_file(certificate, enrollment.certificate, _PUBLIC)
        elif not certificate.exists():
            raise CtlError("give the --token that `primacy access invite --router NAME` prints on a node", Exit.USAGE)
        clusters, endpoints = asyncio.run(read_group())
        gateways = Gateways(endpoints, options.relay_port, tls_parameters(ca_file, certificate))
        content = options.configuration(gateways, clusters).encode()
        previous, started = directory / "haproxy.cfg.previous", start and directory == _DIRECTORY and has_unit(_UNIT)
        with restored_on_failure(file, directory / SCRIPT, previous):
            if former not in (b"", content):
                replace_file(previous, former)
            replace_file(directory / SCRIPT, script().encode(), _PUBLIC)
            replace_file(file, content, _PUBLIC)
            if started:
                if options.user and options.state_file == STATE_FILE:
                    give_directory(STATE_FILE.parent, options.user)
                systemctl(_UNIT, "enable")
                asyncio.run(reload_haproxy(partial(systemctl, _UNIT, "reload-or-restart"), options.relay_port, _CALL_S))
    lines = [line(good("Wrote"), f" {file}.")]
    for number, cluster in enumerate(clusters):
        writes, reads = listeners(options.listen, number)
        lines.append(line("  ", strong(cluster.name), f": the primary at {writes}, the replicas at {reads}"))
    lines.append(line("HAProxy runs." if started else "Start or reload HAProxy with this file."))
    output.show(
        lines, {"clusters": [cluster.name for cluster in clusters], "config_file": str(file), "started": started}
    )


def _replaceable_configuration(file: Path) -> bytes:
    """Return the present configuration, empty = none; raise `CtlError` if it serves something else, or `OSError`."""
    if not file.parent.is_dir():
        raise CtlError(f"{file.parent} does not exist: install HAProxy first", Exit.REFUSED)
    content = file.read_bytes() if file.exists() else b""
    if not content.startswith(HEADING.encode()) and re.search(rb"(?m)^\s*(frontend|listen)\s", content):
        raise CtlError(
            f"{file} has listeners of its own, and is not replaced. Move it away if they are not needed; otherwise, "
            "run this command with another --directory, and merge the two files",
            Exit.REFUSED,
        )
    return content


def give_directory(directory: Path, user: str) -> None:
    """Make a user the owner of a directory, which may be missing; raise `CtlError` or `OSError`.

    Debian's package leaves the directory in which HAProxy saves its routes to root.
    """
    directory.mkdir(exist_ok=True)
    try:
        shutil.chown(directory, user)
    except LookupError:
        raise CtlError(f"there is no user {user}; repeat the command with --user", Exit.USAGE) from None


@contextlib.contextmanager
def restored_on_failure(*files: Path) -> Iterator[None]:
    """Undo all changes of some files if the block raises: HAProxy's next start must not get what it has rejected."""
    saved = {file: (file.read_bytes(), stat.S_IMODE(file.stat().st_mode)) for file in files if file.exists()}
    try:
        yield
    except BaseException:
        for file in files:
            if file in saved:
                replace_file(file, *saved[file])
            else:
                file.unlink(missing_ok=True)
        raise


async def reload_haproxy(reload: Callable[[], object], relay_port: int, within_s: float) -> None:
    """Call `reload`, and raise `CtlError` unless a new process serves the relay in time.

    systemd reports success also for a reload that has failed, and the old process then keeps listening.
    """
    old_process = await relay_process(relay_port)
    reload()
    deadline_s = monotonic_s() + within_s
    while await relay_process(relay_port) in (None, old_process):
        if monotonic_s() >= deadline_s:
            raise CtlError(
                f"HAProxy has not started with the new file, so the former one is restored; see `journalctl --unit "
                f"{_UNIT}`. If a port is in use, repeat the command with --listen",
                Exit.UNAVAILABLE,
            )
        await asyncio.sleep(_POLL_S)


async def relay_process(port: int) -> int | None:
    """Return the ID of the HAProxy process that serves the relay on a port of loopback; None: none responds."""
    try:
        async with asyncio.timeout(_RESPONSE_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(writer):
                writer.write(f"GET {PROCESS_PATH} HTTP/1.0\r\n\r\n".encode())
                response = await reader.read()
    except OSError:
        return None
    body = response.partition(b"\r\n\r\n")[2]
    return int(body) if body.isdigit() else None


@command(app, "haproxy")
async def haproxy(
    session: CommandSession[RouterConfiguration],
    options: RouterOptions,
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

    It is for containers, your own PKI, or nodes without TLS; elsewhere, use `primacy router join`. HAProxy also needs
    the output of `primacy router haproxy-script`. It then follows the gateways, also to servers that are added later.
    """
    for endpoint in gateway or ():
        parse_address(endpoint)
    if (certificate is None and token_file is None) is not (ca_file is None):
        raise CtlError("--ca-file and one of --token-file and --certificate must be used together", Exit.USAGE)
    if gateway:
        clusters, endpoints = [RoutedCluster(name, ()) for name in options.clusters], tuple(gateway)
    else:
        clusters, endpoints = await _clusters_and_gateways(session.suite, options.clusters)
    tls = "" if ca_file is None else tls_parameters(ca_file, certificate)
    gateways = Gateways(endpoints, options.relay_port, tls, token_file, follows_dns=bool(gateway))
    text = options.configuration(gateways, clusters)
    print(json_line(RouterConfiguration(configuration=text)) if session.output is OutputFormat.JSON else text, end="")
    print(f"In the directory of this configuration, run: primacy router haproxy-script > {SCRIPT}", file=sys.stderr)


@command(app, "haproxy-script")
def haproxy_script() -> None:
    """Print the Lua script that the HAProxy configuration loads. Save it in the same directory, as primacy.lua."""
    print(script(), end="")


@command(app, "proxysql", timeout="15s")
async def proxysql(
    session: CommandSession[PreviewProxysqlResponse],
    endpoint: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Its admin interface.")],
    hostgroups: Annotated[
        list[str], typer.Argument(metavar="HOSTGROUPS...", help="As in proxysql_hostgroups: shop=10/20.")
    ],
    user: Annotated[str, typer.Option(metavar="NAME", help="User of the admin interface.")] = "admin",
    password_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="File with its password; otherwise it is asked for.")
    ] = None,
    address: Annotated[
        list[str] | None, typer.Option(metavar="SERVER=ADDRESS", help="As in proxysql_addresses; once per server.")
    ] = None,
) -> None:
    """Show what primacy would change in a ProxySQL, before it is in the settings.

    A node reads its rows, and matches them with the members of the clusters. Nothing is changed.
    """
    parse_address(endpoint)
    request = PreviewProxysqlRequest(endpoint=endpoint, user=user, hostgroups=hostgroups, addresses=address)
    request.password = password_of(user, password_file, "this command needs --password-file")
    response = await session.suite.first(HEALTH.call(lambda stub: stub.PreviewProxysql, request))
    session.show(lambda: preview_lines(response), response)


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


async def _clusters_and_gateways(suite: Suite, names: Sequence[str]) -> tuple[list[RoutedCluster], tuple[str, ...]]:
    clusters = await asyncio.gather(*(_cluster(suite, name) for name in names))
    return clusters, tuple(node.endpoint(Service.GATEWAY) for node in await known_nodes(suite))


async def _cluster(suite: Suite, name: str) -> RoutedCluster:
    request = pb.GetTopologyRequest(cluster=name)
    snapshot = (await suite.first(DISCOVERY.call(lambda stub: stub.GetTopology, request))).snapshot
    if not snapshot.clusters:
        raise CtlError(f"unknown cluster {name}", Exit.NOT_FOUND)
    cluster = snapshot.clusters[0]
    endpoints = sorted(key_of(instance.endpoint) for instance in snapshot.instances)
    return RoutedCluster(cluster.alias or cluster.cluster_id, tuple(endpoints))
