"""`primacy agent`: sets up the agent of a database host."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, Final, TypedDict

import msgspec
import tomlkit
import typer
from cryptography import x509
from primacy.consensus.v1.registry_pb2 import DeleteKnownAgentRequest

from services.agent.settings import DATA_DIR, JOIN_FILE, AgentSettings, ServerSettings, TlsFiles, settings_file
from services.ctl.commands.registry.requests import InstanceArgument, item_command
from services.ctl.commands.setup import (
    NodeArgument,
    TokenOption,
    ask_systemd,
    file_errors,
    has_unit,
    parse_node,
    parse_token,
    systemctl,
)
from services.ctl.enrollment import enroll_file
from services.ctl.failure import CtlError, Exit
from services.ctl.node_files import short_address
from services.ctl.session import Output, command
from services.ctl.text import Line, good, line, strong, warn
from services.shared.runtime.private_files import replace_file
from services.shared.runtime.security.certificates import AGENT, names_in
from services.shared.runtime.system import new_uuid

_UNIT: Final = "primacy-agent.service"
_SOCKET: Final = "mariadb.socket"
"""Debian 12 enables it with the server. It takes effect at the next boot."""
_COPY_DROP_IN: Final = Path(f"/etc/systemd/system/{_UNIT}.d/50-copy.conf")
_COPY_SANDBOX: Final = """\
# Written by `primacy agent join --allow-copy`: a copy runs as the user of the server, and writes to its data directory.
[Service]
AmbientCapabilities=CAP_SETUID CAP_SETGID
CapabilityBoundingSet=CAP_SETUID CAP_SETGID
PrivateTmp=yes
"""

app = typer.Typer(help="Set up the optional agent of a database host, or forget one.", no_args_is_help=True)


class JoinedAgent(TypedDict):
    hosts: list[str]
    config_file: str
    started: bool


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
    allow_copy: Annotated[
        bool | None,
        typer.Option(help="MariaDB: let primacy copy the servers here, and replace their data with a copy."),
    ] = None,
    allow_option_file: Annotated[
        bool | None,
        typer.Option(help="MariaDB: let primacy keep the settings that the server needs in an option file of its own."),
    ] = None,
    data_dir: Annotated[Path, typer.Option(help="Directory for the key and the state.")] = Path(DATA_DIR),
    start: Annotated[bool, typer.Option(help=f"Enable and start {_UNIT}, if it is installed.")] = True,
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
        servers = tuple(ServerSettings(number, virtual_ips=tuple(virtual_ip or ())) for number in port or [3306])
        if file.exists() and not port and not virtual_ip:
            servers = msgspec.convert(
                tomlkit.loads(file.read_text()).unwrap().get("servers"), tuple[ServerSettings, ...]
            )
        if allow_copy is not None:
            servers = tuple(msgspec.structs.replace(server, allow_copy=allow_copy) for server in servers)
        if allow_option_file is not None:
            servers = tuple(msgspec.structs.replace(server, allow_option_file=allow_option_file) for server in servers)
        data_dir = data_dir.absolute()
        tls = TlsFiles(*(str(data_dir / name) for name in ("ca.pem", "agent.key", "agent.pem")))
        settings = AgentSettings((short_address(node),), servers, tls, str(data_dir))
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.parent.mkdir(parents=True, exist_ok=True)
        authority, enrollment = enroll_file(node, invitation, Path(tls.key_file))
        replace_file(data_dir / JOIN_FILE, str(new_uuid()).encode())
        replace_file(Path(tls.ca_file), authority)
        replace_file(Path(tls.cert_file), enrollment.certificate)
        replace_file(file, tomlkit.dumps(msgspec.json.decode(msgspec.json.encode(settings))).encode(), 0o644)
    hosts = [name for name in names_in(x509.load_pem_x509_certificate(enrollment.certificate)) if name != AGENT.uri]
    if is_installed := file == settings_file({}) and has_unit(_UNIT):
        with file_errors():
            _write_sandbox(servers)
    if started := start and is_installed:
        systemctl(_UNIT, "enable")  # Also reloads the unit.
        systemctl(_UNIT, "restart")
    start_command = f"systemctl enable --now {_UNIT}" if has_unit(_UNIT) else f"{sys.executable} -m services.agent"
    lines = [
        line(good("Wrote"), f" {file}, and a certificate for ", strong(", ".join(hosts)), "."),
        line("The agent runs; `primacy status --full` on a node shows its servers.")
        if started
        else line(f"The agent is not running: `{start_command}` starts it."),
        *(_prevent_socket_activation() if is_installed else ()),
    ]
    output.show(lines, {"hosts": hosts, "config_file": str(file), "started": started})


def _prevent_socket_activation() -> list[Line]:
    """Disable the socket unit of MariaDB unless the server may depend on it; return what the operator must know."""
    if not ask_systemd("is-enabled", _SOCKET):
        return []
    why = "the agent cannot watch or fence a server that systemd starts at each connection"
    if ask_systemd("is-active", _SOCKET) or not ask_systemd("is-enabled", "mariadb.service"):
        remedy = (
            f"Check that mariadb.service is enabled and bind_address is set, then `systemctl disable --now {_SOCKET}`."
        )
        return [line(warn(f"{_SOCKET} is enabled"), f": {why}. {remedy}")]
    systemctl(_SOCKET, "disable")
    return [line(good("Disabled"), f" {_SOCKET}: {why}.")]


def _write_sandbox(servers: tuple[ServerSettings, ...]) -> None:
    """Widen the sandbox of the unit for the servers that allow copies, or restore it if none does."""
    if paths := "".join(f'ReadWritePaths="-{server.trusted_data_dir}"\n' for server in servers if server.allow_copy):
        _COPY_DROP_IN.parent.mkdir(exist_ok=True)
        replace_file(_COPY_DROP_IN, (_COPY_SANDBOX + paths).encode(), 0o644)
    else:
        _COPY_DROP_IN.unlink(missing_ok=True)


@item_command(app, "forget", DeleteKnownAgentRequest)
def forget(instance: InstanceArgument) -> None:
    """Forget the agent of a server after you have removed it, so that its silence is no longer reported.

    One that still runs becomes known again.
    """
