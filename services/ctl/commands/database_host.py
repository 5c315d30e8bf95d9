"""What `primacy init` and `primacy join` offer on a database host: the MySQL accounts, and the agent.

Each offer is first planned, which asks all questions and changes nothing. Enter answers yes, and so does a script.
"""

import contextlib
import socket
from collections.abc import Iterator, Sequence
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import typer
from primacy.discovery.v1.discovery_pb2 import GetTopologyRequest

from services.agent.settings import ServerSettings
from services.ctl import agent_files
from services.ctl.agent_files import Permissions
from services.ctl.arguments import password_of
from services.ctl.client import DISCOVERY, Suite
from services.ctl.command import OptionGroup
from services.ctl.failure import CtlError, Exit
from services.ctl.local_servers import (
    AdminSession,
    LocalServer,
    find_servers,
    mariadb_ports,
    missing_statements,
    require_failover_settings,
)
from services.ctl.node_files import MysqlAccount, NodeFiles, NodeIdentity
from services.ctl.output import OutputFormat
from services.ctl.prompt import can_ask, confirm
from services.ctl.systemd import ask_systemd
from services.shared.mysql.account_hosts import as_account_hosts
from services.shared.mysql.errors import AccessDenied, MysqlError
from services.shared.runtime.own_address import RESOLVER, addresses_of, source_addresses
from services.shared.topology.convert import key_from_proto
from services.shared.topology.key import InstanceKey

_REPLICATION_USER: Final = "primacy_replication"
_CLONE_USER: Final = "primacy_clone"
_ROOT: Final = "root"
_COPY_QUESTION: Final = "May primacy copy this server, and replace its data when it must be rebuilt?"
_OPTION_FILE_QUESTION: Final = "May primacy keep the settings that it needs in an option file of its own?"

AllowCopyOption = Annotated[
    bool | None,
    typer.Option(
        help="MariaDB: let primacy copy the servers here, and replace their data with a copy. Default for a new agent: "
        "yes, except with `primacy agent join`."
    ),
]
AllowOptionFileOption = Annotated[
    bool | None,
    typer.Option(
        help="MariaDB: let primacy keep the settings that the server needs in an option file of its own. Default for a "
        "new agent: yes."
    ),
]


@dataclass(frozen=True, slots=True)
class AccountPlan:
    """The accounts of a new group, and how the servers of this host get them.

    Attributes:
        sessions: One for each seed on this host; none if the operator creates the accounts.
        statements: What each session still has to run.
        obstacle: Why a script's `init` leaves the accounts to the operator, although a seed runs on this host.
    """

    accounts: Sequence[MysqlAccount]
    sessions: Sequence[AdminSession] = ()
    statements: Sequence[tuple[AdminSession, Sequence[str]]] = ()
    obstacle: str = ""

    def carry_out(self) -> Iterator[str]:
        """Create the accounts, and yield a sentence for each changed server; raise `CtlError`."""
        if self.obstacle:
            yield f"The accounts were not created: {self.obstacle}."
        for session, statements in self.statements:
            try:
                for statement in statements:
                    session.query(statement)
            except MysqlError as error:
                problem = f"the accounts are not complete: {error}; correct this, then repeat the command"
                raise CtlError(problem, Exit.REFUSED) from None
            if statements:
                users = ", ".join(account.user for account in self.accounts if not account.is_imported)
                yield f"Created the accounts {users} on {session.endpoint}."


@dataclass(frozen=True, slots=True)
class AccountOptions(OptionGroup):
    """The options of `init` for the MySQL accounts."""

    create: bool | None
    host: str
    admin_user: str
    admin_password_file: Path | None
    replication_user: str
    replication_password_file: Path | None

    @classmethod
    def of(
        cls,
        create_accounts: Annotated[
            bool | None,
            typer.Option(
                help="Create the MySQL accounts through the socket of the primary on this host. Default: ask; in a "
                "script, yes if the login works."
            ),
        ] = None,
        account_host: Annotated[
            str,
            typer.Option(
                metavar="PATTERN",
                help="Hosts from which the MySQL accounts may log in, such as 10.%. Default: the address of each node "
                "and server; primacy adds those of new ones.",
            ),
        ] = "",
        admin_user: Annotated[str, typer.Option(metavar="USER", help="The account for that socket.")] = _ROOT,
        admin_password_file: Annotated[
            Path | None, typer.Option(metavar="FILE", help="Its password. Default: none; ask if the server needs one.")
        ] = None,
        replication_user: Annotated[
            str,
            typer.Option(
                metavar="USER",
                help="The account with which a former primary replicates; MariaDB and pairs need one. It is created "
                f"with the others. Default: {_REPLICATION_USER}; none in the SQL file for --account-host.",
            ),
        ] = "",
        replication_password_file: Annotated[
            Path | None, typer.Option(metavar="FILE", help="Import that account instead: it exists with this password.")
        ] = None,
    ) -> AccountOptions:
        if replication_password_file is not None and not replication_user:
            raise CtlError("--replication-password-file needs --replication-user", Exit.USAGE)
        return cls(
            create_accounts, account_host, admin_user, admin_password_file, replication_user, replication_password_file
        )

    def plan(
        self,
        files: NodeFiles,
        node: NodeIdentity,
        seeds: Sequence[str],
        output: OutputFormat,
        cleanup: contextlib.ExitStack,
    ) -> AccountPlan:
        """Ask, log in, and read the accounts that exist; raise `CtlError` or `OSError`. `cleanup` ends the sessions."""
        is_offered = self.create is None and not files.member_id
        servers = _seeds_on_this_host(seeds) if self.create or is_offered else {}
        if self.create and not servers:
            raise CtlError(
                "no seed runs on this host, so nothing was changed. Run this as root on the host of the primary, or "
                "without --create-accounts",
                Exit.REFUSED,
            )
        question = f"Create primacy's MySQL accounts through the socket of {', '.join(map(str, servers))}?"
        if is_offered and servers and can_ask(output) and not confirm(question, default=True):
            servers = {}
        is_required = not is_offered or can_ask(output) or self.admin_password_file is not None
        sessions, obstacle = [], ""
        for endpoint, server in servers.items():
            try:
                sessions.append(session := self._log_in(server, endpoint, output))
                cleanup.callback(session.close)
            except MysqlError as error:
                obstacle = f"{self.admin_user} cannot log in through the socket of {error}"
                if is_required:
                    remedy = "Give --admin-user and --admin-password-file, or add --no-create-accounts"
                    raise CtlError(f"{obstacle}, so nothing was changed. {remedy}", Exit.REFUSED) from None
        primaries = [session for session in sessions if not session.why_not_primary]
        if not primaries and not is_required:
            sessions, obstacle = [], sessions[0].why_not_primary if sessions else obstacle
        accounts = self._with_hosts(self._accounts(files, creates=bool(sessions)), node, seeds)
        try:
            statements = [
                (session, missing_statements(session, accounts, has_pattern=bool(self.host)))
                for session in primaries or sessions
            ]
        except MysqlError as error:
            raise CtlError(f"{error}; nothing was changed. Give another --admin-user", Exit.REFUSED) from None
        return AccountPlan(accounts, sessions, statements, "" if sessions else obstacle)

    def _accounts(self, files: NodeFiles, *, creates: bool) -> list[MysqlAccount]:
        """Return the accounts. Once the node has a store, its configuration is fixed, and gets no further account."""
        if files.has_store and not files.member_id:
            files = files.as_pending()
        mysql, user, file = files.config.get("mysql", {}), self.replication_user, self.replication_password_file
        configured = mysql.get("replication_user", "")
        if user and user != configured and (configured or files.member_id):
            problem = f"this node is set up with mysql.replication_user = {configured or 'none'}, not {user}"
            raise CtlError(f"{problem}; see {files.config_file}", Exit.REFUSED)
        adds_accounts = not files.member_id and (creates or not files.has_operator_passwords)
        # A pattern for the script may match only the nodes, and then a former primary could not use the account.
        if adds_accounts and (creates or not self.host) and not mysql.get("replication_credentials_query"):
            user = user or _REPLICATION_USER
        password = None if file is None else password_of(user, file, "")
        accounts = files.accounts(user, password, _CLONE_USER if adds_accounts else "")
        if files.member_id or self.host:
            return accounts
        return [replace(account, is_managed=not account.is_imported) for account in accounts]

    def _with_hosts(
        self, accounts: Sequence[MysqlAccount], node: NodeIdentity, seeds: Sequence[str]
    ) -> list[MysqlAccount]:
        """Return the accounts with the hosts from which they log in."""
        if self.host:
            return [replace(account, hosts=[self.host]) for account in accounts]
        RESOLVER.node_host = node.address.host
        seed_addresses = addresses_of(InstanceKey.parse(seed).host for seed in seeds)
        servers = as_account_hosts(seed_addresses)
        nodes = as_account_hosts((*addresses_of([node.address.host]), *source_addresses(seed_addresses)))
        return [replace(account, hosts=nodes if account.is_for_nodes else servers) for account in accounts]

    def _log_in(self, server: LocalServer, endpoint: InstanceKey, output: OutputFormat) -> AdminSession:
        user, file = self.admin_user, self.admin_password_file
        try:
            return AdminSession(server, endpoint, user, "" if file is None else password_of(user, file, ""))
        except AccessDenied:
            if file is not None or not can_ask(output):
                raise
            return AdminSession(server, endpoint, user, password_of(user, None, ""))


def _seeds_on_this_host(seeds: Sequence[str]) -> dict[InstanceKey, LocalServer]:
    servers: dict[InstanceKey, LocalServer] = {}
    for server in find_servers():
        for endpoint in server.endpoints_among(map(InstanceKey.parse, seeds))[:1]:
            if endpoint in servers:  # Any user could start the second one at another address, to get the passwords.
                problem = f"two servers of this host listen at port {endpoint.port}; add --no-create-accounts"
                raise CtlError(problem, Exit.REFUSED)
            servers[endpoint] = server
    return servers


@dataclass(frozen=True, slots=True)
class AgentPlan:
    """The agent that a node sets up for the servers of its own host."""

    servers: Sequence[LocalServer]
    permissions: Permissions

    def check_servers(self, node: NodeIdentity) -> None:
        """Raise `CtlError` if a server is unfit for a failover. A server whose root needs a password is skipped."""
        for server in self.servers:
            endpoint = InstanceKey.of(node.name, server.likely_port)
            with contextlib.suppress(MysqlError), contextlib.closing(AdminSession(server, endpoint, _ROOT, "")) as one:
                if one.channels:  # Otherwise it may be a blank server, which `primacy add` prepares.
                    require_failover_settings([one])

    def hosts_and_servers(
        self, endpoints: Sequence[InstanceKey], node: NodeIdentity, configured: Sequence[ServerSettings]
    ) -> tuple[list[str], tuple[ServerSettings, ...]]:
        """Return the names for the agent's certificate, and the servers for its file.

        Args:
            endpoints: Those of all servers that the group knows. If none is on this host, the agent gets the names
                under which a server here is likely to be added.
            configured: The servers in an existing `agent.toml`, which are kept.
        """
        own = [endpoint for server in self.servers for endpoint in server.endpoints_among(endpoints)]
        hosts = [endpoint.host for endpoint in own] or [socket.gethostname().lower(), node.address.host]
        ports = {endpoint.port for endpoint in own} or {server.likely_port for server in self.servers}
        mariadb = mariadb_ports(self.servers)
        servers = configured or [
            ServerSettings(port, allow_copy=port in mariadb, allow_option_file=port in mariadb)
            for port in sorted(ports)
        ]
        return sorted(set(hosts)), self.permissions.applied_to(servers)


@dataclass(frozen=True, slots=True)
class AgentOptions(OptionGroup):
    """The options of `init` and `join` for the agent."""

    agent: bool | None
    permissions: Permissions

    @classmethod
    def of(
        cls,
        agent: Annotated[
            bool | None,
            typer.Option(help="Also set up the agent for the servers on this host. Default: ask; in a script, yes."),
        ] = None,
        allow_copy: AllowCopyOption = None,
        allow_option_file: AllowOptionFileOption = None,
    ) -> AgentOptions:
        if allow_copy or allow_option_file:
            if agent is False:
                raise CtlError("--allow-copy and --allow-option-file need the agent", Exit.USAGE)
            agent = True
        return cls(agent, Permissions(allow_copy, allow_option_file))

    def plan(self, files: NodeFiles, output: OutputFormat) -> AgentPlan | None:
        """Return the agent that the operator wants, None = none; raise `CtlError` if it cannot be set up."""
        if self.agent is None:
            is_offered = files.own_certificate is None and agent_files.is_installed()
            if not is_offered or ask_systemd("is-active", agent_files.UNIT) or not (servers := find_servers()):
                return None
            question = "A database server runs on this host. Set up primacy's agent for it?"
            if can_ask(output) and not confirm(question, default=True):
                return None
        elif not self.agent:
            return None
        elif files.own_certificate is not None:
            raise CtlError("--agent: this node has a certificate of another PKI, and cannot sign one", Exit.REFUSED)
        elif not (servers := find_servers()):
            raise CtlError(
                "no database server runs on this host, so nothing was changed. Start it and run this as root, or "
                "leave out --agent",
                Exit.REFUSED,
            )
        allow_copy, allow_option_file = self.permissions.allow_copy, self.permissions.allow_option_file
        if can_ask(output) and any(server.is_mariadb for server in servers):
            if allow_copy is None:
                allow_copy = confirm(_COPY_QUESTION, default=True)
            if allow_option_file is None:
                allow_option_file = confirm(_OPTION_FILE_QUESTION, default=True)
        return AgentPlan(servers, Permissions(allow_copy, allow_option_file))


async def known_endpoints(suite: Suite, seeds: Sequence[str]) -> list[InstanceKey]:
    """Return the endpoints of the servers that discovery lists, and of the seeds, which it may not have read yet."""
    topology = await suite.first(DISCOVERY.call(lambda stub: stub.GetTopology, GetTopologyRequest()))
    listed = [key_from_proto(instance.endpoint) for instance in topology.snapshot.instances]
    return list(dict.fromkeys((*map(InstanceKey.parse, seeds), *listed)))
