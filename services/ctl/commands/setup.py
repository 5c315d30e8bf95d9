"""`primacy init`, `join`, `access invite` and `access login`: set up nodes, and admit users."""

import asyncio
import contextlib
import os
import socket
import sys
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any, Final, NotRequired, TypedDict

import typer
from cryptography import x509
from primacy.consensus.v1 import consensus_pb2, primary_pb2, registry_pb2, state_pb2, state_pb2_grpc

from services.ctl.agent_files import JoinedAgent, configured_data_dir, configured_servers, set_up_agent
from services.ctl.arguments import NodeArgument, parse_endpoint, parse_node, parse_span
from services.ctl.certificates import RoleOption, check_name, parse_grant
from services.ctl.client import GET_STATUS, GROUP, PRIMARIES, REGISTRY, Api, CallFailed, Suite, leader_first, members
from services.ctl.client_settings import read_client_settings
from services.ctl.command import OptionGroup, Output, OutputOption, command
from services.ctl.commands.database_host import AccountOptions, AgentOptions, AgentPlan, known_endpoints
from services.ctl.commands.status import node_status
from services.ctl.enrollment import REDEEMERS, enroll_file, parse_token
from services.ctl.failure import CtlError, Exit, file_errors
from services.ctl.health_check import NOT_SERVING, SERVING
from services.ctl.local_servers import require_failover_settings
from services.ctl.node_files import NodeFiles, NodeIdentity, short_address
from services.ctl.open_ports import require_open_node, require_open_servers, require_reachable_from
from services.ctl.output import OutputFormat
from services.ctl.prompt import can_ask
from services.ctl.render import Renderer
from services.ctl.session import CommandSession, requester
from services.ctl.systemd import has_unit, systemctl
from services.ctl.text import Line, good, line, strong, time_text, warn
from services.ctl.views.access import SHOWN_DIGITS
from services.ctl.views.registry import DEFAULT_DURABILITY_LINES
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.config.values import (
    CONFIG_FILE,
    CONFIG_VARIABLE,
    config_path_to_write,
    is_loopback,
    parse_servers,
    split_list,
)
from services.shared.runtime.own_address import address_towards
from services.shared.runtime.private_files import replace_file
from services.shared.runtime.security.certificates import AGENT, ROUTER, NodeKeys, names_in
from services.shared.runtime.security.enrollment import Invitation, authority_pin, secret_digest
from services.shared.runtime.security.roles import CERTIFICATE_REFUSED
from services.shared.runtime.security.trust import FIRST_MEMBER_ID
from services.shared.topology.instance import why_invalid_alias
from services.shared.topology.key import InstanceKey, host_fault
from services.shared.wording import quoted

_STATE: Final = Api(Service.CONSENSUS, state_pb2_grpc.StateServiceStub)
_TARGET: Final = "primacy.target"
_CALL_S: Final = 15.0
_START_S: Final = 180.0
_POLL_S: Final = 0.5
_SILENT: Final = timedelta(seconds=3)
"""A member without contact to its leader for this long can be replaced."""
_TOKEN_LIFETIME: Final = "1h"  # noqa: S105  It is no token.
_LOOPBACK_REMEDY: Final = (
    "all seeds are on loopback, and so is this node. For a group on several hosts, stop the node, remove its "
    "configuration and its data, and name the servers as the other hosts reach them."
)

TokenOption = Annotated[
    str, typer.Option(help="From `primacy init` or `primacy access invite`; - reads standard input.")
]


@dataclass(frozen=True, slots=True)
class NodeOptions(OptionGroup):
    """The options that `init` and `join` have in common."""

    site: str
    name: str
    address: str
    hosts: Sequence[str]
    data_dir: Path | None
    start: bool
    force: bool
    output: OutputFormat

    @classmethod
    def of(
        cls,
        site: Annotated[str, typer.Option(help="Data centre of this node.")],
        name: Annotated[str, typer.Option(help="Name of this node. Default: the host name, up to its first dot.")] = "",
        address: Annotated[
            str,
            typer.Option(
                metavar="HOST[:PORT]",
                help="Where others reach this node, with the first of its six ports. Default: its address on the "
                "route to the first seed on another host, or to the node that it joins.",
            ),
        ] = "",
        host: Annotated[
            list[str] | None, typer.Option(help="A further name or address for its certificate; repeatable.")
        ] = None,
        data_dir: Annotated[Path | None, typer.Option(help="Data directory. Default: /var/lib/primacy.")] = None,
        start: Annotated[bool, typer.Option(help=f"Enable and start {_TARGET}, if it is installed.")] = True,
        force: Annotated[
            bool, typer.Option("--force", help="Continue despite a closed port, or a server without GTIDs.")
        ] = False,
        output: OutputOption = OutputFormat.TEXT,
    ) -> NodeOptions:
        return cls(site, name, address, host or (), data_dir, start, force, output)

    def identity(self, files: NodeFiles, neighbours: Sequence[str]) -> NodeIdentity:
        """Return the node that options and file describe, or raise `CtlError`; it calls the hosts `neighbours`."""
        name = self.name or files.config.get("node") or socket.gethostname().partition(".")[0]
        check_name(name)
        address = self.address or files.config.get("address")
        node = parse_node(address) if address else NodeAddress(_local_address(neighbours))
        return NodeIdentity(str(name), self.site, node, self.hosts)

    @property
    def checks_ports(self) -> bool:
        """Only a node that systemd starts now is checked: a container may get its ports when it runs the services."""
        return self.start and not self.force and _has_target()

    def progress(self, text: str) -> None:
        if self.output is OutputFormat.TEXT:
            Renderer().print([line(text)])


class NodeSetUp(TypedDict):
    node: str
    address: str
    config_file: str
    serving: bool
    agent: NotRequired[JoinedAgent]


class FirstNode(NodeSetUp):
    accounts_file: str
    has_accounts: bool
    tokens: list[str]


class FurtherNode(NodeSetUp):
    voters: list[str]


class NewInvitation(TypedDict):
    token: str
    id: str
    address: str
    expires: str


class Login(TypedDict):
    name: str
    variables: dict[str, str]


@command()
def init(
    output: Output[FirstNode],
    options: NodeOptions,
    account_options: AccountOptions,
    agent_options: AgentOptions,
    seed: Annotated[list[str], typer.Option(metavar="HOST:PORT,...", help="MySQL servers to monitor; repeatable.")],
    cluster: Annotated[
        str, typer.Option(metavar="NAME", help="Name the cluster of the first seed; the accounts must exist by then.")
    ] = "",
    shared_backend: Annotated[
        str,
        typer.Option(
            metavar="URL",
            help="Experimental: agree through this database in place of Raft, "
            "mysql://USER:PASSWORD@HOST:PORT,.../SCHEMA; - reads standard input.",
        ),
    ] = "",
) -> None:
    """Set up the first node of a new group.

    Writes /etc/primacy/primacy.toml, certificates, passwords and the SQL for the MySQL accounts, starts the node, and
    prints the commands for two further nodes. On the host of a primary, it offers to create the accounts and to set up
    the agent. What primacy.toml already contains is kept, such as the certificates of your own PKI. When it is
    repeated, it completes what is missing, and prints new tokens.
    """
    seeds = list(map(parse_endpoint, seed))
    if problem := why_invalid_alias(cluster):
        raise CtlError(f"--cluster: {cluster} {problem}", Exit.USAGE)
    if shared_backend == "-" and not (shared_backend := sys.stdin.readline().strip()):
        raise CtlError("--shared-backend: standard input has no URL", Exit.USAGE)
    with file_errors(), contextlib.ExitStack() as sessions:
        files = NodeFiles.of(options.data_dir)
        node = options.identity(files, [parse_node(seed).host for seed in seeds])
        _require_first_node(files, node)
        if not files.member_id and can_ask(options.output):  # A person can still decline.
            Renderer().print(DEFAULT_DURABILITY_LINES)
        account_plan = account_options.plan(files, node, seeds, options.output, sessions)
        agent_plan = agent_options.plan(files, options.output)
        if account_plan.sessions and not options.force and not files.member_id:
            require_failover_settings(account_plan.sessions)
            require_open_servers(seeds, node.address)
        if not files.member_id and not can_ask(options.output) and options.output is OutputFormat.TEXT:
            Renderer().print(DEFAULT_DURABILITY_LINES)
        if not files.member_id and not files.has_store:
            files.create_directories()
            files.prepare_first(node, seeds, account_plan.accounts, shared_backend)
        for text in account_plan.carry_out():
            options.progress(text)
        if not files.member_id:
            files.create_store()  # Here, so that no service ever founds a second group.
            files.activate()
            options.progress(f"Wrote {files.config_file}, and the certificates and passwords of a new group.")
            files = NodeFiles.of(files.data_dir)
    if shared_backend not in ("", files.config["consensus"].get("shared_backend")):
        raise CtlError(f"this group was created without that shared backend; see {files.config_file}", Exit.REFUSED)
    has_accounts = bool(account_plan.sessions)

    async def start_and_invite() -> tuple[JoinedAgent | None, list[str]]:
        async with _suite(files.config_file, node.address) as suite:
            if not await _start(suite, node, options):
                return None, []
            if cluster:
                await _name_cluster(suite, seeds[0], cluster, _START_S if has_accounts else _CALL_S, files)
                options.progress(f"The cluster of {seeds[0]} is named {cluster}.")
            agent = await _add_agent(suite, files, node, agent_plan, options)
            return agent, [(await _invite(suite, "join", _TOKEN_LIFETIME))[0] for _ in range(2)]

    agent, tokens = asyncio.run(start_and_invite())
    is_local_by_default = not options.address and is_loopback(str(node.address))
    accounts_hint = [
        line(""),
        line("Create the MySQL accounts on the primary of each cluster:"),
        line(f"  mysql --host PRIMARY --user root --password < {quoted(files.accounts_file)}"),
    ]
    lines = [
        line(strong(node.name), good(" is serving"), f" at {node.address_text}.")
        if tokens
        else _not_started(node, is_incomplete=bool(cluster or agent_plan)),
        *([line(warn("No other host can join"), f": {_LOOPBACK_REMEDY}")] if is_local_by_default else ()),
        *(() if has_accounts or (cluster and tokens) else accounts_hint),  # The node has read a cluster that it named.
        line(""),
        line("Add two nodes within an hour, each with one of these commands:")
        if tokens
        else line("When it runs, `primacy access invite` prints the command for a further node."),
        *(line(f"  {_redeeming_command('join', node.address_text, token)}") for token in tokens),
    ]
    value = _value(files, node, bool(tokens), agent)
    output.show(
        lines, {**value, "accounts_file": str(files.accounts_file), "has_accounts": has_accounts, "tokens": tokens}
    )


def _require_first_node(files: NodeFiles, node: NodeIdentity) -> None:
    """Raise `CtlError` unless this host is empty, or has the files of an earlier `init` for the same node."""
    if not files.member_id:
        if files.has_store and files.pending_member_id != FIRST_MEMBER_ID:
            raise _store_in_the_way(files)
        return
    if files.member_id != FIRST_MEMBER_ID:
        raise CtlError(f"this node has joined a group; see {files.config_file}", Exit.REFUSED)
    if not files.has_store:
        raise CtlError(
            f"this node has founded a group, but {files.data_dir} has no store. Use `primacy join` with "
            f"--replace {node.name}; or, for a new group, remove {files.config_file}",
            Exit.REFUSED,
        )
    _require_unchanged(files, node)


async def _name_cluster(suite: Suite, member: str, name: str, within_s: float, files: NodeFiles) -> None:
    """Wait until the group has recorded the cluster of a server, and name it; or raise `CtlError`."""
    lookup, deadline = primary_pb2.GetPrimaryRequest(cluster=member), time.monotonic() + within_s
    while True:
        try:
            primary = (await suite.leader(PRIMARIES.call(lambda stub: stub.GetPrimary, lookup))).primary
            break
        except CtlError as error:
            if error.exit_code not in (Exit.NOT_FOUND, Exit.UNAVAILABLE):
                raise
        if time.monotonic() >= deadline:
            raise CtlError(
                f"the node runs, but has not found the primary of {member}; `primacy status` shows why. Check that "
                f"the accounts of {files.accounts_file} exist and admit this host, then repeat the command",
                Exit.UNAVAILABLE,
            )
        await asyncio.sleep(_POLL_S)
    request = registry_pb2.SetClusterNameRequest(
        request_id=str(uuid.uuid4()), owner=requester(), cluster=primary.cluster_id, alias=name
    )
    await suite.leader(REGISTRY.call(lambda stub: stub.SetClusterName, request))


async def _add_agent(
    suite: Suite, files: NodeFiles, node: NodeIdentity, plan: AgentPlan | None, options: NodeOptions
) -> JoinedAgent | None:
    """Set up the agent of this host, if that is planned. The node invites it, so it needs no token of its own."""
    if plan is None:
        return None
    with file_errors():
        seeds = parse_servers(NodeFiles.of(files.data_dir).config.get("discovery", {}).get("seeds", ()))
        hosts, servers = plan.hosts_and_servers(await known_endpoints(suite, seeds), node, configured_servers())
        token, _ = await _invite(suite, "agent", _TOKEN_LIFETIME, ",".join(hosts), str(AGENT))
        lines, agent = await asyncio.to_thread(
            set_up_agent, node.address, Invitation.parse(token), servers, configured_data_dir(), start=options.start
        )
    if options.output is OutputFormat.TEXT:
        Renderer().print(lines)
    return agent


@command()
def join(
    output: Output[FurtherNode],
    group: NodeArgument,
    token: TokenOption,
    options: NodeOptions,
    agent_options: AgentOptions,
    replace: Annotated[
        str, typer.Option(metavar="NAME", help="Remove this lost node from the group; its name can be used again.")
    ] = "",
    preference: Annotated[
        int | None,
        typer.Option(
            min=0, max=100, help="Preference as leader; 0 = votes but never leads, and need not reach any server."
        ),
    ] = None,
) -> None:
    """Add this host to a group, as a further node or in place of a lost one.

    Gets a certificate, the configuration and the MySQL passwords from the group, starts the node, and waits until it
    has caught up and votes. On a database host, it offers to set up the agent, which needs no further token. When it
    is repeated, it completes what is missing.
    """
    inviter, invitation = parse_node(group), parse_token(token, "join")
    with file_errors():
        files = NodeFiles.of(options.data_dir)
        node = options.identity(files, [inviter.host])
        agent_plan = agent_options.plan(files, options.output)
        if files.member_id and files.member_id == files.joining_id():
            _require_unchanged(files, node)
        elif files.has_store:
            raise _store_in_the_way(files)
        else:
            if agent_plan is not None and not options.force:
                agent_plan.check_servers(node)
            if options.checks_ports:
                require_open_node(inviter)
            if files.member_id and _has_target():
                # With the new certificate, the services would create a store for the old id.
                systemctl(_TARGET, "stop")
            with files.directories_for_enrollment():
                enrolled = enroll_file(inviter, invitation, files.keys.signer_key, node.name)
            files.prepare_further(node, *enrolled)
            options.progress(f"Received a certificate, the configuration and the passwords from {inviter.host}.")
            asyncio.run(_add_member(files, node, inviter, replace, preference, options))
            files.activate()

    async def start() -> tuple[bool, JoinedAgent | None, consensus_pb2.GetStatusResponse]:
        async with _suite(files.config_file, inviter, node.address) as suite:
            if not await _is_member(suite, inviter, files.joining_id()):
                raise CtlError(f"{node.name} is not a member of this group any more. {_empty(files)}", Exit.REFUSED)
            serving = await _start(suite, node, options)
            agent = await _add_agent(suite, files, node, agent_plan, options) if serving else None
            return serving, agent, await _leader_status(suite)

    serving, agent, status = asyncio.run(start())
    voters = sorted(member.name for member in status.members if member.kind == consensus_pb2.MEMBER_KIND_VOTER)
    lines = [line(strong(node.name), good(" is serving"), f" at {node.address_text}. Voters: {', '.join(voters)}.")]
    if len(voters) == 2 and not status.shared_backend:
        lines.append(line("Add a third node: two cannot continue if either is lost."))
    if not serving:
        lines = [_not_started(node, is_incomplete=agent_plan is not None)]
    output.show(lines, {**_value(files, node, serving, agent), "voters": voters})


async def _add_member(
    files: NodeFiles,
    node: NodeIdentity,
    inviter: NodeAddress,
    replaced_name: str,
    preference: int | None,
    options: NodeOptions,
) -> None:
    """Add the node as a learner, which the leader promotes when it has caught up."""
    endpoints: dict[str, Any] = node.address.member_endpoints
    member = consensus_pb2.Member(
        member_id=files.joining_id(), name=node.name, site=node.site, preference=preference, **endpoints
    )
    async with _suite(files.pending_file, inviter) as suite:
        replaced = member_to_replace((await _leader_status(suite)).peers, member, replaced_name)
        if options.checks_ports:
            await require_reachable_from(suite, inviter, node.address)
        if replaced:
            removal = consensus_pb2.RemoveMemberRequest(member_id=replaced.member_id)
            await suite.leader(GROUP.call(lambda stub: stub.RemoveMember, removal))
            options.progress(f"Removed {replaced.name} from the group.")
        addition = consensus_pb2.AddMemberRequest(member=member, auto_promote=True)
        await suite.leader(GROUP.call(lambda stub: stub.AddMember, addition))
        replace_file(files.joined_file, (await _leader_trust(suite)).SerializeToString())
    options.progress(f"Added {node.name} as a learner, which votes once it has caught up.")


async def _is_member(suite: Suite, inviter: NodeAddress, member_id: int) -> bool:
    try:
        await suite.at(inviter.endpoint(Service.CONSENSUS), GET_STATUS)
    except CallFailed as failure:
        if failure.remote.reason == CERTIFICATE_REFUSED:
            return False
    return any(member.member_id == member_id for member in (await _leader_status(suite)).members)


async def _leader_trust(suite: Suite) -> state_pb2.TrustState:
    """Return the current trust state of the group, or raise `CtlError`."""
    watch = _STATE.stream(lambda stub: stub.WatchTrust, state_pb2.WatchTrustRequest())
    endpoint = (await _leader_status(suite)).member.api_endpoint
    with contextlib.suppress(TimeoutError, CallFailed):
        async with asyncio.timeout(_CALL_S), contextlib.aclosing(suite.stream_at(endpoint, watch)) as messages:
            async for message in messages:
                if message.HasField("state"):
                    return message.state
    raise CtlError(f"the leader at {endpoint} did not respond; repeat the command", Exit.UNAVAILABLE)


def member_to_replace(
    peers: Sequence[consensus_pb2.PeerStatus], new: consensus_pb2.Member, name: str
) -> consensus_pb2.Member | None:
    """Return the member to remove before a new one is added, None = none; raise `CtlError` if it cannot be added.

    Args:
        peers: All members, as the leader reports them.
        name: The node that the operator has declared lost; empty = none.
    """
    others = {peer.member.name: peer for peer in peers if peer.member.member_id != new.member_id}
    lost = [other for other, peer in others.items() if _is_lost(peer)]
    if name in others and name not in lost:
        raise CtlError(f"{name} is in contact with the leader; stop it before you replace it", Exit.REFUSED)
    # Without a lost member, an earlier run of the command has removed it.
    if name and name not in others and lost and len(others) == len(peers):
        raise CtlError(f"no node is named {name}; these are not in contact: {', '.join(lost)}", Exit.NOT_FOUND)
    for other, peer in others.items():
        if other != name and (other == new.name or peer.member.api_endpoint == new.api_endpoint):
            taken = "name" if other == new.name else "address"
            remedy = f"if it is lost, add --replace {quoted(other)}" if other in lost else f"take another --{taken}"
            raise CtlError(f"the node {other} has the same {taken}; {remedy}", Exit.REFUSED)
    return others[name].member if name in others else None


def _is_lost(peer: consensus_pb2.PeerStatus) -> bool:
    return peer.quarantined or not peer.HasField("last_contact") or peer.last_contact.ToTimedelta() > _SILENT


@command()
async def invite(
    session: CommandSession[NewInvitation],
    user: Annotated[str, typer.Option(metavar="NAME", help="Admit this person or program instead of a node.")] = "",
    role: RoleOption = "viewer",
    agent: Annotated[
        str, typer.Option(metavar="HOST,...", help="Admit the agent of a database host, as the nodes name that host.")
    ] = "",
    router: Annotated[
        str, typer.Option(metavar="NAME", help="Admit the HAProxy of an application host, under this name.")
    ] = "",
    expires: Annotated[
        str, typer.Option(metavar="DURATION", help="How long the token is valid; at most 24h.")
    ] = _TOKEN_LIFETIME,
) -> None:
    """Print the command that adds a node, an agent or a router, or that gives a user a certificate.

    Run it as root on any node. Its token works once; `primacy access invitation cancel` ends it early. The token for
    a node gives access to the MySQL passwords.
    """
    settings = session.suite.settings
    if not settings.tls_enabled:
        problem = "run this as root on a node that `primacy init` or `primacy join` has set up"
        without_tls = "; for a node without TLS, as of `primacy up`, use `primacy router haproxy`" if router else ""
        raise CtlError(problem + without_tls, Exit.REFUSED)
    if sum(map(bool, (user, agent, router))) > 1:
        raise CtlError("give only one of --user, --agent and --router", Exit.USAGE)
    address, grant = short_address(settings.address), str(parse_grant(role))
    if user:
        kind, name, place = "login", user, f"as {user}"
    elif agent:
        hosts = [_parse_host(host) for host in split_list(agent) or [agent]]
        kind, name, grant, place = "agent", ",".join(hosts), str(AGENT), f"as root on {hosts[0]}"
    elif router:
        kind, name, grant, place = "router", router, str(ROUTER), f"as root on {router}"
    else:
        kind, name, grant, place = "join", "", "", "on the new node"
    if user or router:
        check_name(name)
        if any(member.name == name for member in (await session.suite.first(GET_STATUS)).members):
            raise CtlError(f"{name} is the name of a node: take another one", Exit.REFUSED)
    if name and NodeKeys.of(settings.tls_files[2]) is None:
        raise CtlError("this group has certificates of another PKI, which must also sign this one", Exit.REFUSED)
    token, stored = await _invite(session.suite, kind, expires, name, grant)
    text = _redeeming_command(kind, address, token)
    heading = f"Run this {place}, before {time_text(stored.expire_time)}:"
    value: NewInvitation = {
        "token": token,
        "id": stored.digest[:SHOWN_DIGITS],
        "address": address,
        "expires": stored.expire_time.ToJsonString(),
    }
    session.show(lambda: [line(heading), line(f"  {text}")], value)


def _parse_host(text: str) -> str:
    if problem := host_fault(host := text.strip()):
        raise CtlError(f"--agent: {text!r} {problem}", Exit.USAGE)
    return InstanceKey.of(host, 0).host


async def _invite(
    suite: Suite, kind: str, expires: str, user: str = "", role: str = ""
) -> tuple[str, registry_pb2.JoinToken]:
    """Return a new token of a kind in `REDEEMERS`, and the group's record of it."""
    invitation = Invitation(kind, authority_pin(suite.settings.tls_files[0].read_bytes()))
    request = state_pb2.CreateJoinTokenRequest(
        request_id=str(uuid.uuid4()),
        owner=requester(),
        digest=secret_digest(invitation.secret),
        user=user,
        role=role,
        expire_after=parse_span(expires),
    )
    return invitation.token, (await suite.leader(_STATE.call(lambda stub: stub.CreateJoinToken, request))).join_token


@command()
def login(
    output: Output[Login],
    group: NodeArgument,
    token: TokenOption,
    directory: Annotated[
        Path, typer.Option("--directory", "-d", file_okay=False, help="Directory for the key and the certificate.")
    ] = Path("~/.config/primacy"),
) -> None:
    """Get a certificate for this machine, with a token of `primacy access invite --user`.

    The key is created here. The certificate is valid for a year; a new token renews it.
    """
    node, invitation, directory = parse_node(group), parse_token(token, "login"), directory.expanduser().absolute()
    files = {"cert_file": directory / "user.pem", "key_file": directory / "user.key", "ca_file": directory / "ca.pem"}
    with file_errors():
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        authority, enrollment = enroll_file(node, invitation, files["key_file"])
        name = names_in(x509.load_pem_x509_certificate(enrollment.certificate))[0]
        replace_file(files["ca_file"], authority)
        replace_file(files["cert_file"], enrollment.certificate)
        variables = {f"PRIMACY_CTL_TLS_{key.upper()}": str(file) for key, file in files.items()}
        os.environ.update(variables)

        async def nodes() -> Sequence[NodeAddress]:
            async with Suite((node,), _CALL_S, read_client_settings(os.environ)) as suite:
                return members(await suite.first(GET_STATUS))

        variables["PRIMACY_NODES"] = ",".join(map(str, asyncio.run(nodes())))
        profile = directory / "env"
        replace_file(profile, "".join(f"export {key}={quoted(text)}\n" for key, text in variables.items()).encode())
    lines = [
        line(
            good("Received"), " a certificate for ", strong(name), ". To use it, add this line to your shell's profile:"
        ),
        line(f"  . {quoted(str(profile))}"),
    ]
    output.show(lines, {"name": name, "variables": variables})


async def _start(suite: Suite, node: NodeIdentity, options: NodeOptions) -> bool:
    """Start the node if that is possible and wanted; if it runs, wait until it votes and serves, and return True."""
    if options.start and _has_target():
        await asyncio.to_thread(systemctl, _TARGET, "enable", "--now")
    elif (await suite.every(GET_STATUS, (node.address,)))[0].value is None:
        return False
    deadline, reported = time.monotonic() + _START_S, ""
    while True:
        status = await node_status(suite, node.address)
        # Discovery is not serving while all servers refuse its account, which is created after `init`.
        waiting = ", ".join(
            service
            for service, health in status.health.items()
            if health != SERVING and (service, health) != ("discovery", NOT_SERVING)
        )
        if status.group is not None and status.group.quarantine:
            raise CtlError(f"the store of {node.name} cannot be trusted: {status.group.quarantine}", Exit.REFUSED)
        if not waiting and status.group is not None and _votes(status.group):
            return True
        waiting = waiting or "the promotion to a voter"
        if time.monotonic() >= deadline:
            raise CtlError(
                f"{node.name} is still waiting for {waiting}. Check that the nodes reach the six ports from "
                f"{node.address} and `journalctl --unit 'primacy@*'`, then repeat the command",
                Exit.UNAVAILABLE,
            )
        if waiting != reported:
            options.progress(f"Waiting for {waiting}.")
            reported = waiting
        await asyncio.sleep(_POLL_S)


def _votes(status: consensus_pb2.GetStatusResponse) -> bool:
    own_id = status.member.member_id
    return any(
        member.member_id == own_id and member.kind == consensus_pb2.MEMBER_KIND_VOTER for member in status.members
    )


async def _leader_status(suite: Suite) -> consensus_pb2.GetStatusResponse:
    """Return the status of the leader, the only member that is in contact with all others; or raise `CtlError`."""
    deadline = time.monotonic() + _CALL_S
    while time.monotonic() < deadline:
        status = await suite.first(GET_STATUS, await leader_first(suite) or suite.nodes)
        if status.role == consensus_pb2.ROLE_LEADER:
            return status
        await asyncio.sleep(_POLL_S)
    raise CtlError("the group has no leader; see `primacy node status` on one of its nodes", Exit.UNAVAILABLE)


def _suite(config_file: Path, *nodes: NodeAddress) -> Suite:
    """Return a client with the certificate of a node's configuration."""
    return Suite(nodes, _CALL_S, read_client_settings({**os.environ, CONFIG_VARIABLE: str(config_file)}))


def _has_target() -> bool:
    """Return whether systemd runs here with the units of the package, and they read this command's configuration."""
    return config_path_to_write(os.environ) == CONFIG_FILE and has_unit(_TARGET)


def _require_unchanged(files: NodeFiles, node: NodeIdentity) -> None:
    """Raise `CtlError` if the options describe another node than the file: the group has the values of the file."""
    for key, value in (("node", node.name), ("site", node.site), ("address", node.address_text)):
        if files.config.get(key) != value:
            problem = f"this node is set up with {key} = {files.config.get(key)}, not {value}; see {files.config_file}"
            raise CtlError(problem, Exit.REFUSED)


def _store_in_the_way(files: NodeFiles) -> CtlError:
    return CtlError(
        f"{files.data_dir} has the store of a member, which is never overwritten. {_empty(files)}", Exit.REFUSED
    )


def _empty(files: NodeFiles) -> str:
    return f"To set this host up again, stop the node, and move the content of {files.data_dir} elsewhere"


def _not_started(node: NodeIdentity, *, is_incomplete: bool) -> Line:
    """Return how to start a node; `is_incomplete`: some options of the command need a running node."""
    start = f"systemctl enable --now {_TARGET}" if _has_target() else "primacy up"
    rest = " Then repeat this command." if is_incomplete else ""
    return line(strong(node.name), f" is set up, but not running: `{start}` starts it.{rest}")


def _redeeming_command(kind: str, address: str, token: str) -> str:
    placeholder = {"join": " --site SITE", "router": " CLUSTER"}.get(kind, "")
    return f"primacy {REDEEMERS[kind]} {address}{placeholder} --token {token}"


def _value(files: NodeFiles, node: NodeIdentity, serving: bool, agent: JoinedAgent | None) -> NodeSetUp:
    value = NodeSetUp(node=node.name, address=node.address_text, config_file=str(files.config_file), serving=serving)
    return value if agent is None else {**value, "agent": agent}


def _local_address(neighbours: Sequence[str]) -> str:
    try:
        return address_towards(neighbours)
    except OSError as error:
        raise CtlError(
            f"no route to {error.filename} ({error.strerror}): correct it, or give --address", Exit.USAGE
        ) from None
