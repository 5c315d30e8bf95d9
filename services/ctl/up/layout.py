"""The services of each node, their settings, and the data directory.

Node k listens on `base_port + 10 * (k - 1)` and the five ports after it: discovery, analysis, recovery, consensus,
consensus for the other members, and gateway. Each service has its own SQLite file. The
data directory belongs to one deployment, and is used by one `primacy up` at a time.
"""

import contextlib
import fcntl
import itertools
import json
import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from services.ctl.failure import CtlError, Exit
from services.shared.runtime.config.nodes import DEFAULT_BASE_PORT, RAFT_OFFSET, NodeAddress, Service
from services.shared.runtime.config.values import read_secret

HOST: Final = "127.0.0.1"
PORT_STEP: Final = 10
_ACKNOWLEDGED_FILE: Final = "PRIMACY_CONSENSUS_ACKNOWLEDGED_FILE"
START_ORDER: Final = (Service.CONSENSUS, Service.DISCOVERY, Service.ANALYSIS, Service.RECOVERY, Service.GATEWAY)
"""In an order in which each service can connect to those before it. They stop in the reverse order."""


@dataclass(frozen=True, slots=True)
class SuiteOptions:
    """Options of `primacy up`.

    Attributes:
        data: Data directory; absolute.
        node_count: Number of nodes, at least one.
        base_port: First port of the first node.
        mysql_user: Account on the MySQL servers; empty = the services' default.
        mysql_password_file: File with its password; None = the services' default.
        reader_user: Read-only account for discovery; empty = the same as for recoveries.
        reader_password_file: File with its password; None = the same as for recoveries.
        seeds: Servers to discover at startup, `host:port`.
        policy: `act` or `observe`; empty = recovery's default.
        environment: Environment variables of `up`, which may contain further settings.
    """

    data: Path
    node_count: int = 1
    base_port: int = DEFAULT_BASE_PORT
    mysql_user: str = ""
    mysql_password_file: Path | None = None
    reader_user: str = ""
    reader_password_file: Path | None = None
    seeds: tuple[str, ...] = ()
    policy: str = ""
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, slots=True)
class ServiceSpec:
    """One service of a node.

    Attributes:
        listen: Address on which it listens.
        ports: All ports that it binds.
        environment: Settings, in addition to the environment of `up`.
        directory: The directory for the log of its node.
    """

    node: str
    service: Service
    listen: str
    ports: tuple[int, ...]
    environment: Mapping[str, str] = field(repr=False)
    directory: Path

    @property
    def name(self) -> str:
        """Name for display: `node1 discovery`."""
        return f"{self.node} {self.service.label}"


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """The process of one node; `program` has the arguments with which Python runs it as a child process."""

    services: tuple[ServiceSpec, ...]
    program: tuple[str, ...] = ("-m", "services.ctl.up.node")

    @property
    def name(self) -> str:
        return self.services[0].node

    @property
    def log_file(self) -> Path:
        return self.services[0].directory / "node.log"

    @property
    def environment(self) -> dict[str, str]:
        return {name: value for service in self.services for name, value in service.environment.items()}


def node_specs(services: Sequence[ServiceSpec]) -> list[NodeSpec]:
    return [NodeSpec(tuple(of_node)) for _, of_node in itertools.groupby(services, lambda service: service.node)]


def nodes_of(options: SuiteOptions) -> tuple[NodeAddress, ...]:
    """Return the nodes, in order."""
    return tuple(NodeAddress(HOST, options.base_port + PORT_STEP * number) for number in range(options.node_count))


def suite_services(options: SuiteOptions) -> tuple[ServiceSpec, ...]:
    """Return the services of all nodes in the order in which they are started."""
    members = _members(options)
    return tuple(
        _local_service(options, name, node, service, members)
        for name, node in _named_nodes(options)
        for service in START_ORDER
    )


def _named_nodes(options: SuiteOptions) -> list[tuple[str, NodeAddress]]:
    return [(f"node{number}", node) for number, node in enumerate(nodes_of(options), start=1)]


def _members(options: SuiteOptions) -> str:
    """Return the members of the Raft group in the format of consensus's setting."""
    return json.dumps(
        [
            {
                "member_id": number,
                "name": name,
                "address": str(node),
                "site": "local",
            }
            for number, (name, node) in enumerate(_named_nodes(options), start=1)
        ]
    )


def _local_service(options: SuiteOptions, name: str, node: NodeAddress, service: Service, members: str) -> ServiceSpec:
    settings = {"NODE": name, "ADDRESS": str(node), "DATA_DIR": str(options.data / name)}
    settings |= {key: str(value) for key, value in _own_settings(options, service, members).items() if value}
    prefix = f"PRIMACY_{service.name}_"
    if (
        service is Service.CONSENSUS
        and options.node_count > 1
        and (file := options.environment.get(_ACKNOWLEDGED_FILE))
    ):
        settings["ACKNOWLEDGED_FILE"] = str(Path(file).with_stem(f"{Path(file).stem}-{name}"))
    return service_spec(
        name, node, service, options.data / name, {prefix + key: value for key, value in settings.items()}
    )


def service_spec(
    name: str, node: NodeAddress, service: Service, logs: Path, environment: Mapping[str, str]
) -> ServiceSpec:
    """Return one service of a node, with its log in the directory `logs`."""
    raft = (node.base_port + RAFT_OFFSET,) if service is Service.CONSENSUS else ()
    return ServiceSpec(
        node=name,
        service=service,
        listen=node.endpoint(service),
        ports=(node.base_port + service.value, *raft),
        environment=environment,
        directory=logs,
    )


def _own_settings(options: SuiteOptions, service: Service, members: str) -> dict[str, object]:
    accounts = {
        "MYSQL_USER": options.mysql_user,
        "MYSQL_PASSWORD_FILE": options.mysql_password_file,
        "MYSQL_READER_USER": options.reader_user,
        "MYSQL_READER_PASSWORD_FILE": options.reader_password_file,
    }
    settings: dict[Service, dict[str, object]] = {
        Service.DISCOVERY: {**accounts, "SEEDS": ",".join(options.seeds)},
        Service.RECOVERY: {**accounts, "POLICY": options.policy},
        Service.CONSENSUS: {"MEMBERS": members},
    }
    return settings.get(service, {})


_SHAPE_FILE: Final = "suite.json"
_LOCK_FILE: Final = "lock"


def default_data() -> Path:
    """Return the default data directory: `~/.local/state/primacy`, according to the XDG specification."""
    state = os.environ.get("XDG_STATE_HOME", "")
    return (Path(state) if state else Path.home() / ".local" / "state") / "primacy"


@contextlib.contextmanager
def claimed(options: SuiteOptions) -> Iterator[None]:
    """Lock the data directory, created if missing; raise `CtlError` if it is in use."""
    try:
        options.data.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = (options.data / _LOCK_FILE).open("a")
    except OSError as error:
        raise CtlError(
            f"data directory {options.data}: {error.strerror}; choose another with --data", Exit.REFUSED
        ) from None
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            message = f"{options.data} is in use by another `primacy up`; stop it, or choose another with --data"
            raise CtlError(message, Exit.REFUSED) from None
        yield


def check_shape(options: SuiteOptions) -> None:
    """Raise `CtlError` unless the group has the same members as before: votes of one must not count in another.

    The first call records the members, so they must be able to start: check their ports before.
    """
    file = options.data / _SHAPE_FILE
    shape = {"nodes": options.node_count, "base_port": options.base_port}
    if not file.exists():
        file.write_text(json.dumps(shape) + "\n", encoding="utf-8")
        return
    kept = _kept_shape(file)
    if kept != shape:
        words = " ".join(f"--{name.replace('_', '-')} {value}" for name, value in kept.items())
        raise CtlError(
            f"{options.data} was created with {words or 'other members'}; "
            "use the same options, or choose another directory with --data",
            Exit.REFUSED,
        )


def _kept_shape(file: Path) -> dict[str, object]:
    """Return the members for which the directory was created; empty if the file is invalid."""
    try:
        kept = json.loads(file.read_text(encoding="utf-8"))
    except OSError, ValueError:
        return {}
    return kept if isinstance(kept, dict) else {}


def check_ports(specs: Sequence[ServiceSpec], remedy: str = "stop its listener, or choose another --base-port") -> None:
    """Raise `CtlError` unless all ports are free."""
    for spec in specs:
        for port in spec.ports:
            if not _free(port):
                message = f"port {port} of {spec.name} is in use; {remedy}"
                raise CtlError(message, Exit.REFUSED)


def _free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


def check_password_file(option: str, path: Path | None) -> None:
    """Raise `CtlError` unless the password file that an option names can be read."""
    if path is None:
        return
    try:
        read_secret(path)
    except OSError as error:
        raise CtlError(f"{option} {path}: {error.strerror}", Exit.USAGE) from None
