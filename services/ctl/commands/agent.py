"""`primacy agent`: sets up the agent of a database host."""

import os
from pathlib import Path
from typing import Annotated

import typer
from primacy.consensus.v1.registry_pb2 import DeleteKnownAgentRequest

from services.agent.settings import DATA_DIR, ServerSettings, settings_file
from services.ctl.agent_files import UNIT, JoinedAgent, Permissions, configured_servers, set_up_agent
from services.ctl.arguments import NodeArgument, parse_node
from services.ctl.command import Output, command
from services.ctl.commands.database_host import AllowCopyOption, AllowOptionFileOption
from services.ctl.commands.registry.requests import InstanceArgument, item_command
from services.ctl.commands.setup import TokenOption
from services.ctl.enrollment import parse_token
from services.ctl.failure import CtlError, Exit, file_errors
from services.ctl.local_servers import find_servers, mariadb_ports

app = typer.Typer(help="Set up the optional agent of a database host, or forget one.", no_args_is_help=True)


@command(app)
def join(
    output: Output[JoinedAgent],
    group: NodeArgument,
    token: TokenOption,
    port: Annotated[
        list[int] | None, typer.Option(min=1, max=65_535, help="Port of a server here; repeatable. Default: 3306.")
    ] = None,
    virtual_ip: Annotated[
        list[str] | None,
        typer.Option(metavar="ADDRESS", help="This host has it while its server is the primary; repeatable."),
    ] = None,
    allow_copy: AllowCopyOption = None,
    allow_option_file: AllowOptionFileOption = None,
    data_dir: Annotated[Path, typer.Option(help="Directory for the key and the state.")] = Path(DATA_DIR),
    start: Annotated[bool, typer.Option(help=f"Enable and start {UNIT}, if it is installed.")] = True,
) -> None:
    """Add the agent of this host to a group, with a token of `primacy access invite --agent`.

    Run it as root on the database host. It writes /etc/primacy-agent/agent.toml and a certificate, which the group
    renews. When it is repeated without --port and --virtual-ip, the servers in that file are kept. The agent
    forgets its fencing token, its list of nodes and the revoked keys, and learns them again from NODE.
    """
    node, invitation, file = parse_node(group), parse_token(token, "agent"), settings_file(os.environ)
    if virtual_ip and len(port or ()) > 1:
        raise CtlError(f"--virtual-ip needs one --port; for several servers, add the addresses to {file}", Exit.USAGE)
    with file_errors():
        kept = () if port or virtual_ip else configured_servers()
        mariadb = mariadb_ports(find_servers())
        servers = kept or [
            ServerSettings(number, virtual_ips=tuple(virtual_ip or ()), allow_option_file=number in mariadb)
            for number in port or [3306]
        ]
        permitted = Permissions(allow_copy, allow_option_file).applied_to(servers)
        result = set_up_agent(node, invitation, permitted, data_dir, start=start)
    output.show(*result)


@item_command(app, "forget", DeleteKnownAgentRequest)
def forget(instance: InstanceArgument) -> None:
    """Forget the agent of a server after you have removed it, so that its silence is no longer reported.

    One that still runs becomes known again.
    """
