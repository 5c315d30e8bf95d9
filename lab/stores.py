"""Real stores on loopback: etcd, Consul, ZooKeeper and carbon, out of Debian's packages like the database servers."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from lab.cache import cache_directory, made_once
from lab.directory import RunDirectory
from lab.errors import MissingPrerequisite, ServerFailed
from lab.eventually import eventually
from lab.options import HOST
from lab.packages import PackageSource, Progress, loaded, unpack
from lab.ports import PortLease, lease_port
from lab.process import ServerProcess

_START_S: Final = 60
_STOP_S: Final = 10
_CONSUL_TEMPLATE: Final = "0.41.1"
_JAVA: Final = Path("usr/lib/jvm/java-21-openjdk-amd64")
_ZOOKEEPER_JARS: Final = (
    *("zookeeper", "zookeeper-jute", "slf4j-api", "slf4j-simple", "metrics-core", "snappy-java", "commons-cli"),
    *("commons-io", "netty-common", "netty-handler", "netty-buffer", "netty-transport"),
)
_UNUSED: Final = ("usr/share/icons", "usr/share/locale", "usr/share/doc", "usr/share/man", "usr/share/fonts")


@dataclass(frozen=True, slots=True)
class StoreKind:
    """A product.

    Attributes:
        name: Also the scheme of its address.
        ports: How many it needs; clients use the first.
        command: Start of the command line, from the folder of the packages, the folder of data, and the ports.
    """

    name: str
    source: PackageSource
    ports: int
    command: Callable[[Path, Path, Sequence[int]], tuple[str, ...]]


def _etcd(root: Path, data: Path, ports: Sequence[int]) -> tuple[str, ...]:
    client, peer = (f"http://{HOST}:{port}" for port in ports)
    return (
        *loaded(root, Path("usr/bin/etcd")),
        "--name=lab",
        f"--data-dir={data}",
        f"--listen-client-urls={client}",
        f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}",
        f"--initial-advertise-peer-urls={peer}",
        f"--initial-cluster=lab={peer}",
        "--log-level=error",
    )


def _consul(root: Path, data: Path, ports: Sequence[int]) -> tuple[str, ...]:
    names = ("http", "server", "serf-lan", "serf-wan")
    return (
        *loaded(root, Path("usr/bin/consul")),
        "agent",
        "-server",
        "-bootstrap-expect=1",
        "-node=lab",
        f"-bind={HOST}",
        f"-client={HOST}",
        f"-data-dir={data}",
        "-log-level=err",
        "-dns-port=-1",
        "-grpc-port=-1",
        # Alone it is: no need to wait for others as long as it does by default.
        "-hcl=performance { raft_multiplier = 1 }",
        *(f"-{name}-port={port}" for name, port in zip(names, ports, strict=True)),
    )


def _zookeeper(root: Path, data: Path, ports: Sequence[int]) -> tuple[str, ...]:
    settings = data / "zoo.cfg"
    settings.write_text(
        f"tickTime=500\ndataDir={data / 'data'}\nclientPort={ports[0]}\nclientPortAddress={HOST}\n"
        "admin.enableServer=false\n"
    )
    jars = ":".join(str(root / "usr/share/java" / f"{name}.jar") for name in _ZOOKEEPER_JARS)
    return (
        *loaded(root, _JAVA / "bin/java"),
        "-Xmx64m",
        "-XX:+UseSerialGC",
        "-XX:TieredStopAtLevel=1",
        "-cp",
        jars,
        "org.apache.zookeeper.server.quorum.QuorumPeerMain",
        str(settings),
    )


def _carbon_program(root: Path, name: str) -> tuple[str, ...]:
    return (*loaded(root, Path("usr/bin/python3")), "-I", str(root / "usr/bin" / name))


def _carbon(root: Path, data: Path, ports: Sequence[int]) -> tuple[str, ...]:
    (data / "storage-schemas.conf").write_text("[all]\npattern = .*\nretentions = 1s:5m\n")
    settings = data / "carbon.conf"
    settings.write_text(
        f"[cache]\nSTORAGE_DIR = {data}\nLINE_RECEIVER_INTERFACE = {HOST}\nLINE_RECEIVER_PORT = {ports[0]}\n"
        f"CACHE_QUERY_INTERFACE = {HOST}\nCACHE_QUERY_PORT = {ports[1]}\nPICKLE_RECEIVER_PORT = 0\n"
        "ENABLE_TAGS = False\nMAX_UPDATES_PER_SECOND = inf\n"
    )
    return (*_carbon_program(root, "carbon-cache"), f"--config={settings}", "--nodaemon", "start")


KINDS: Final = (
    StoreKind("etcd", PackageSource("etcd 3", "trixie", ("etcd-server",), "3."), 2, _etcd),
    StoreKind("consul", PackageSource("Consul 1", "bullseye", ("consul",), "1."), 4, _consul),
    StoreKind(
        "zookeeper",
        PackageSource("ZooKeeper 3", "trixie", ("libzookeeper-java", "openjdk-21-jre-headless"), "3."),
        1,
        _zookeeper,
    ),
)
"""The key-value stores."""

CARBON: Final = StoreKind("carbon", PackageSource("Carbon 1", "bookworm", ("graphite-carbon",), "1."), 2, _carbon)
BIND: Final = PackageSource("BIND 9", "bookworm", ("bind9", "bind9-dnsutils"), "9.")
PROMETHEUS: Final = PackageSource("Prometheus 2", "trixie", ("prometheus",), "2.")
"""Has `promtool`, which tests alert rules."""


def find_program(
    source: PackageSource, progress: Progress = lambda line: None, unused: Sequence[str] = _UNUSED
) -> Path:
    """Return the folder with a product's packages, installed into the cache if need be.

    Args:
        source: The packages.
        progress: Called with a line for people.
        unused: Patterns of files and folders that are not kept.

    Raises:
        ServerUnavailable: This machine cannot install it; the text names the packages.
    """
    root = cache_directory() / source.server.lower().replace(" ", "-")
    with made_once(root) as scratch:
        if scratch:
            unpack(source, scratch, progress)
            for path in [each for pattern in unused for each in scratch.glob(pattern)]:
                if path.is_dir() and not path.is_symlink():
                    shutil.rmtree(path)
                else:
                    # Patterns for /lib and /usr/lib name the same file where one is a link to the other.
                    path.unlink(missing_ok=True)
            _relink(scratch)
    progress(f"{source.server}: in {root}")
    return root


def consul_template() -> Path:
    """Return the program, built from Go's module proxy into the cache if need be; no distribution has it.

    Raises:
        MissingPrerequisite: Go is not installed.
    """
    root = cache_directory() / f"consul-template-{_CONSUL_TEMPLATE}"
    with made_once(root) as scratch:
        if scratch:
            if (go := shutil.which("go")) is None:
                raise MissingPrerequisite("go is needed to build consul-template")
            module = f"github.com/hashicorp/consul-template@v{_CONSUL_TEMPLATE}"
            environment = {**os.environ, "GOBIN": str(scratch), "CGO_ENABLED": "0"}
            subprocess.run((go, "install", "-gcflags=all=-N -l", "-ldflags=-s -w", module), env=environment, check=True)
    return root / "consul-template"


def _relink(root: Path) -> None:
    """Let links that mean a file of the packages lead to it, wherever `root` is."""
    for directory, directories, files in os.walk(root):
        for path in (Path(directory) / name for name in (*directories, *files)):
            target = path.readlink() if path.is_symlink() else Path()
            if target.is_absolute():
                path.unlink()
                path.symlink_to(os.path.relpath(root / target.relative_to("/"), path.parent))


class StoreServer:
    """One server; an async context manager that kills it and removes its files in the end."""

    def __init__(self, kind: StoreKind, parent: Path) -> None:
        """Keep its files below a folder."""
        self._kind = kind
        self._run = RunDirectory(parent)
        self._ports: list[PortLease] = [lease_port() for _ in range(kind.ports)]
        self._process: ServerProcess | None = None

    @property
    def address(self) -> str:
        """Where it is, as settings name it."""
        return f"{self._kind.name}://{HOST}:{self._ports[0].port}"

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.kill()
        self._run.remove()
        for port in self._ports:
            port.release()

    async def start(self) -> None:
        """Start it, with the data it had; it may take a moment until it responds.

        Raises:
            ServerFailed: It ended at once.
        """
        root = find_program(self._kind.source)
        data = self._run.path / "data"
        data.mkdir(exist_ok=True)
        command = self._kind.command(root, data, [port.port for port in self._ports])
        self._process = ServerProcess(command, directory=self._run.path)
        await eventually(self._listens, within=_START_S)

    def _listens(self) -> bool:
        assert self._process is not None
        if not self._process.running:
            raise ServerFailed(self._kind.name, "it ended at once", self._run.path / "output.log")
        with contextlib.suppress(OSError), socket.create_connection((HOST, self._ports[0].port), timeout=1):
            return True
        return False

    def signal(self, number: signal.Signals) -> None:
        """Send a signal."""
        assert self._process is not None
        self._process.signal(number)

    def kill(self) -> None:
        """End it as a power cut would; harmless when repeated."""
        if self._process is not None:
            self._process.signal(signal.SIGKILL)
            self._process.wait(_STOP_S)


class Carbon(StoreServer):
    """Graphite's receiver, which keeps one value of each series per second."""

    def __init__(self, parent: Path) -> None:
        super().__init__(CARBON, parent)

    def values(self, series: str) -> list[float]:
        """Return what it has written to disk of a series such as `a.b.c`, oldest first."""
        file = self._run.path / "data/whisper" / f"{series.replace('.', '/')}.wsp"
        if not file.exists():
            return []
        command = (*_carbon_program(find_program(CARBON.source), "whisper-fetch"), "--drop=nulls", str(file))
        fetched = subprocess.run(command, capture_output=True, text=True, timeout=_START_S, check=False)
        return [float(line.split()[1]) for line in fetched.stdout.splitlines()]
