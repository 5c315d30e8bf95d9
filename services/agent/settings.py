"""The agent's file. It does not use the settings of the nodes, whose library takes a quarter of the agent's memory."""

from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Final

import msgspec

from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.config.values import read_text, split_list

_FILE: Final = Path("/etc/primacy-agent/agent.toml")
FILE_VARIABLE: Final = "PRIMACY_AGENT_CONFIG"
DATA_DIR: Final = "/var/lib/primacy-agent"
JOIN_FILE: Final = "join-id"
"""`primacy agent join` writes a new ID to this file in the data directory. At its next start, the agent then forgets
what it knew about the group. The command cannot change `state.json`, which a running agent would overwrite."""
_RESCUE_PORT_OFFSET: Final = 10_000

Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]


class ServerSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One MySQL or MariaDB server of this host.

    Attributes:
        user: The Unix user as which it runs. Empty, here and in the next two: that of the last process that the agent
            has accepted; any for the first one.
        program: Its executable.
        data_dir: Its data directory.
        rescue_port: Where a replica fetches its binary log or a copy. None: its port plus 10,000; 0: any.
        rescue_cert_file: The certificate for that, if replicas verify their source: the server's `ssl_cert`. Empty:
            the agent's own.
        rescue_key_file: Its key. Empty: it is in the same file.
        virtual_ips: Addresses that the host has while this server is the primary of its cluster.
        interface: Where they are added. Empty: the interface whose network contains each of them.
        allow_copy: MariaDB: the leader may have its data sent to another agent, and replaced with a copy.
        allow_option_file: MariaDB: the leader may set a fixed list of variables in an option file of primacy's own.
        option_file: That file. Empty: `zz-primacy.cnf` in the usual directory, if the host has only this server.
    """

    port: Port
    user: str = ""
    program: str = ""
    data_dir: str = ""
    rescue_port: Annotated[int, msgspec.Meta(ge=0, le=65_535)] | None = None
    rescue_cert_file: str = ""
    rescue_key_file: str = ""
    virtual_ips: tuple[str, ...] = ()
    interface: str = ""
    allow_copy: bool = False
    allow_option_file: bool = False
    option_file: str = ""

    def __post_init__(self) -> None:
        for address in self.virtual_ips:
            ip_address(address)

    @property
    def trusted_user(self) -> str:
        """The user as which its files are changed. What the agent has learned is no evidence: it can forge that."""
        return self.user or "mysql"

    @property
    def trusted_data_dir(self) -> str:
        """The only directory whose data a copy may replace."""
        return self.data_dir or "/var/lib/mysql"

    @property
    def rescue_listener(self) -> int:
        default = self.port + _RESCUE_PORT_OFFSET
        return (default if default <= 65_535 else 0) if self.rescue_port is None else self.rescue_port


class TlsFiles(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """PEM files: the authorities of the group, and the agent's key and certificate."""

    ca_file: str
    key_file: str
    cert_file: str


class AgentSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The content of `agent.toml`.

    Attributes:
        nodes: `HOST` or `HOST:PORT` of at least one node. The leader's list of nodes then replaces this one.
        allow_plaintext: Connect to the nodes without TLS: for test environments only. A rescue still uses TLS.
    """

    nodes: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    servers: Annotated[tuple[ServerSettings, ...], msgspec.Meta(min_length=1)]
    tls: TlsFiles
    data_dir: str = DATA_DIR
    allow_plaintext: bool = False

    def __post_init__(self) -> None:
        if len({server.port for server in self.servers}) < len(self.servers):
            raise ValueError("two servers have the same port")
        for node in split_list(self.nodes):
            NodeAddress.parse(node)

    @property
    def node_endpoints(self) -> list[str]:
        return [NodeAddress.parse(node).endpoint(Service.RECOVERY) for node in split_list(self.nodes)]

    @property
    def tls_enabled(self) -> bool:
        return not self.allow_plaintext

    @property
    def tls_files(self) -> tuple[Path, Path, Path]:
        return Path(self.tls.ca_file), Path(self.tls.key_file), Path(self.tls.cert_file)


def settings_file(environ: Mapping[str, str]) -> Path:
    return Path(environ.get(FILE_VARIABLE) or _FILE)


def read_settings(file: Path) -> AgentSettings:
    """Return the settings in a file; raise `OSError`, or `ValueError` with the file, the mistake and its key."""
    try:
        return msgspec.toml.decode(read_text(file), type=AgentSettings)
    except msgspec.DecodeError as error:
        raise ValueError(f"{file}: {error}") from None
