"""The files and the unit of the agent on this host, as `primacy agent join`, `init` and `join` set them up.

The functions raise `CtlError`, `OSError`, or `ValueError` for a damaged file.
"""

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypedDict

import msgspec
import tomlkit
from cryptography import x509

from services.agent.settings import DATA_DIR, JOIN_FILE, AgentSettings, ServerSettings, TlsFiles, settings_file
from services.ctl.enrollment import enroll_file
from services.ctl.node_files import short_address
from services.ctl.systemd import ask_systemd, has_unit, systemctl
from services.ctl.text import Line, good, line, strong, warn
from services.shared.runtime.config.nodes import NodeAddress
from services.shared.runtime.config.values import read_text
from services.shared.runtime.private_files import replace_file
from services.shared.runtime.security.certificates import AGENT, names_in
from services.shared.runtime.security.enrollment import Invitation
from services.shared.runtime.system import new_uuid

UNIT: Final = "primacy-agent.service"
_SOCKET: Final = "mariadb.socket"
"""Debian 12 enables it with the server. It takes effect at the next boot."""
_COPY_DROP_IN: Final = Path(f"/etc/systemd/system/{UNIT}.d/50-copy.conf")
_COPY_SANDBOX: Final = """\
# Written by `primacy agent join --allow-copy`: a copy runs as the user of the server, and writes to its data directory.
[Service]
AmbientCapabilities=CAP_SETUID CAP_SETGID
CapabilityBoundingSet=CAP_SETUID CAP_SETGID
PrivateTmp=yes
"""


class JoinedAgent(TypedDict):
    hosts: list[str]
    config_file: str
    started: bool


@dataclass(frozen=True, slots=True)
class Permissions:
    """What the administrator of this host allows primacy to do with its MariaDB servers; None = unchanged."""

    allow_copy: bool | None = None
    allow_option_file: bool | None = None

    def applied_to(self, servers: Sequence[ServerSettings]) -> tuple[ServerSettings, ...]:
        values = {"allow_copy": self.allow_copy, "allow_option_file": self.allow_option_file}
        changes = {name: value for name, value in values.items() if value is not None}
        return tuple(msgspec.structs.replace(server, **changes) for server in servers)


def is_installed() -> bool:
    """Return whether systemd has the agent's unit, and that unit reads the file that this command would write."""
    return settings_file(os.environ) == settings_file({}) and has_unit(UNIT)


def configured_servers() -> tuple[ServerSettings, ...]:
    """Return the servers in `agent.toml`; none if there is no such file."""
    return msgspec.convert(_configuration().get("servers", ()), tuple[ServerSettings, ...])


def configured_data_dir() -> Path:
    return Path(_configuration().get("data_dir", DATA_DIR))


def _configuration() -> dict[str, Any]:
    file = settings_file(os.environ)
    return tomlkit.loads(read_text(file)).unwrap() if file.exists() else {}


def set_up_agent(
    node: NodeAddress, invitation: Invitation, servers: tuple[ServerSettings, ...], data_dir: Path, *, start: bool
) -> tuple[list[Line], JoinedAgent]:
    """Redeem an invitation, write the agent's files, and restart its unit; return the result as text and as JSON."""
    file, data_dir = settings_file(os.environ), data_dir.absolute()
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
    if has_own_unit := is_installed():
        _write_sandbox(servers)
    if started := start and has_own_unit:
        systemctl(UNIT, "enable")  # Also reloads the unit.
        systemctl(UNIT, "restart")
    start_command = f"systemctl enable --now {UNIT}" if has_unit(UNIT) else f"{sys.executable} -m services.agent"
    lines = [
        line(good("Wrote"), f" {file}, and a certificate for ", strong(", ".join(hosts)), "."),
        line("The agent runs; `primacy status --full` on a node shows its servers.")
        if started
        else line(f"The agent is not running: `{start_command}` starts it."),
        *(_prevent_socket_activation() if has_own_unit else ()),
    ]
    return lines, {"hosts": hosts, "config_file": str(file), "started": started}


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
