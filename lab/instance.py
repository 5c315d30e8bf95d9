"""One server of the lab: its endpoint, its life and its deaths, and questions to it."""

import asyncio
import shutil
import signal
import socket
import ssl
import time
from collections.abc import Collection, Sequence
from concurrent.futures import Executor
from functools import partial
from pathlib import Path
from typing import Any, Final

import pymysql
from pymysql.cursors import DictCursor

from lab.accounts import Account, Credentials
from lab.distribution import Distribution, find_distribution
from lab.errors import LabError, ServerFailed
from lab.options import HOST, Role, server_options
from lab.packet_loss import PacketLoss
from lab.ports import PortLease
from lab.process import ServerProcess
from lab.proxy import TcpProxy
from lab.sockets import connects_from, opened_by
from lab.tls import tls
from lab.topology import InstanceSpec
from services.shared.topology.server import Flavor

_START_TIMEOUT_S: Final = 180.0
"""A start that upgrades the data directory takes over a minute on busy cores."""
_SHUTDOWN_TIMEOUT_S: Final = 30.0
_KILL_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.01
_READS: Final = ("SELECT", "SHOW", "CHECKSUM")
_READ_ATTEMPTS: Final = 5
"""A fence kills sessions until it finds none."""
_SESSION_KILLED: Final = frozenset({1317, 1927, 2006, 2013})


class LabInstance:
    """A real server on loopback.

    Attributes:
        spec: What the topology's line says about it.
        credentials: Its accounts.
        host: Always 127.0.0.1, also what it reports to its source.
        port: Where clients and replicas find it; the same for all its life, restarts included.
        listen_port: Where it listens: `port`, unless a proxy listens there in front of it.
        server_id: Unique in the lab.
        server_uuid: MySQL's `server_uuid`; empty on MariaDB, which has none.
    """

    def __init__(
        self,
        spec: InstanceSpec,
        role: Role,
        *,
        distribution: Distribution,
        credentials: Credentials,
        directory: Path,
        server_id: int,
        port: PortLease,
        proxy: TcpProxy | None,
        executor: Executor,
    ) -> None:
        self.spec = spec
        self.credentials = credentials
        self.host: str = HOST
        self.port = proxy.port if proxy else port.port
        self.listen_port = port.port
        self.server_id = server_id
        self.server_uuid = ""
        self.directory = directory
        self._role = role
        self._distribution = distribution
        self._port = port
        self._proxy = proxy
        self._executor = executor
        self._group = port.port  # Unique on this machine, as ports are.
        self._process: ServerProcess | None = None
        self._start_second = 0
        """The Unix second in which its last process first answered; that process has started no later."""
        self._packet_loss: PacketLoss | None = None

    def __repr__(self) -> str:
        return f"<{self.flavor.value} {self.name} at {self.endpoint}>"

    @property
    def name(self) -> str:
        """Name in the topology's line."""
        return self.spec.name

    @property
    def data_center(self) -> str:
        """Data centre in the topology's line; also in the server's table `lab.placement`."""
        return self.spec.data_center

    @property
    def endpoint(self) -> str:
        """`host:port`."""
        return f"{self.host}:{self.port}"

    @property
    def flavor(self) -> Flavor:
        """MySQL or MariaDB."""
        return self._distribution.flavor

    @property
    def version(self) -> str:
        """Version of the server software."""
        return self._distribution.version

    @property
    def tls(self) -> ssl.SSLContext | None:
        """What clients encrypt their connections with; None for plain text."""
        return None if "--tls-version=" in self._role.extra else tls(self.flavor, self._distribution.numbers)

    @property
    def error_log(self) -> Path:
        """The server's error log, of all its lives."""
        return self.directory / "error.log"

    @property
    def data(self) -> Path:
        """Data directory."""
        return self.directory / "data"

    @property
    def running(self) -> bool:
        """Whether its process exists; a stopped one does."""
        return self._process is not None and self._process.running

    @property
    def pid(self) -> int:
        """Process id of the current life, or of the last one.

        Raises:
            LabError: It was never started.
        """
        return self._life.pid

    @property
    def network(self) -> TcpProxy:
        """The network between it and everybody but the lab's servers and the lab's own questions.

        Raises:
            LabError: It was deployed without `behind_proxies`.
        """
        if self._proxy is None:
            raise LabError(f"{self.name} has no network to break: deploy with behind_proxies=True")
        return self._proxy

    async def cut_off(self, pids: Collection[int]) -> None:
        """Reset the connections of these processes alone and let none of theirs through, until `network.heal`.

        Raises:
            LabError: It was deployed without `behind_proxies`.
        """
        self.network.spare(lambda client: not connects_from(pids, client, self.port))
        await self.network.cut()

    @property
    def _life(self) -> ServerProcess:
        if self._process is None:
            raise LabError(f"{self.name} was never started")
        return self._process

    def kill(self) -> int:
        """Send SIGKILL; return the monotonic clock in nanoseconds right before."""
        return self._life.signal(signal.SIGKILL)

    def stop(self) -> int:
        """Send SIGSTOP: connections stay open and nothing answers. Returns the monotonic clock as `kill` does."""
        return self._life.signal(signal.SIGSTOP)

    def resume(self) -> int:
        """Send SIGCONT, the end of `stop`. Returns the monotonic clock as `kill` does."""
        return self._life.signal(signal.SIGCONT)

    def vanish(self) -> int:
        """Drop every packet to and from it, as after a power cut, until `reappear`; no connection is ended.

        That holds for the lab's own questions, too, and if it is killed and started again. Returns the monotonic clock
        as `kill` does.

        Raises:
            LabError: This user may not drop packets; root may.
        """
        before = time.monotonic_ns()
        if self._packet_loss is None:
            opened = opened_by(self.pid) if self.running else ()
            self._packet_loss = PacketLoss({self.port, self.listen_port}, self._group, opened)
        return before

    def reappear(self) -> int:
        """Let all packets through again, the end of `vanish`. Returns the monotonic clock as `kill` does."""
        before = time.monotonic_ns()
        if self._packet_loss is not None:
            self._packet_loss.end()
            self._packet_loss = None
        return before

    async def start(self, *options: str, persisted: bool = False, option_file: Path | None = None) -> None:
        """Start it and wait until it responds; a no-op while it runs, unless it was killed.

        It never starts twice in one second, which a server in memory could: that second is the name of its process.

        Args:
            options: Further server options for this life; they win over those of the deployment.
            persisted: Load what `SET PERSIST` has stored, which `--no-defaults` prevents.
            option_file: Also read this file; all other options win over it.

        Raises:
            ServerFailed: It ended, or did not respond in time.
        """
        if self.running and self._life.is_killed:
            await self.shutdown()
        if self.running:
            return
        deployed = server_options(
            self._distribution,
            self._role,
            data=self.data,
            error_log=self.error_log,
            server_id=self.server_id,
            port=self.listen_port,
            report_port=self.port,
        )
        if persisted or option_file:
            deployed = (f"--defaults-file={option_file or '/dev/null'}", *deployed[1:])
        await asyncio.sleep(self._start_second + 1 - time.time())
        self._process = ServerProcess(
            (*self._distribution.program, *deployed, *options), directory=self.directory, group=self._group
        )
        await self._answering(time.monotonic() + _START_TIMEOUT_S)
        self._start_second = int(time.time())

    async def restart(self) -> None:
        """End it if it runs (SIGTERM, orderly) and start it on the same data and port."""
        await self.shutdown()
        await self.start()

    async def upgrade(self, version: str, *options: str) -> None:
        """Restart it on the same data with a newer series (`8.4`), as the upgrade of its package does."""
        distribution = await asyncio.to_thread(find_distribution, self.flavor, version)
        await self.shutdown()
        self._distribution = distribution
        await self.start(*options)

    async def shutdown(self) -> None:
        """Send SIGTERM and wait for the orderly end; a stopped process is resumed for it, a killed one reaped."""
        if self._process is None:
            return
        self._process.signal(signal.SIGTERM)
        self._process.signal(signal.SIGCONT)
        await asyncio.to_thread(self._process.wait, _SHUTDOWN_TIMEOUT_S)

    async def query(
        self, sql: str, parameters: Sequence[object] = (), *, account: Account | None = None, timeout_s: float = 5.0
    ) -> list[dict[str, Any]]:
        """Run one statement on its own direct connection; return its rows, none for a statement without.

        A statement in the words of today's MySQL does on an older one as well; see `wording`. A read is repeated if its
        session is killed: a suite may fence or rejoin the server at any moment.

        Args:
            account: Who asks, root by default.
            timeout_s: Limit for connecting and for each read and write.

        Raises:
            pymysql.err.MySQLError: As the server or the network has it; a hung server ends in `OperationalError`.
        """
        run = partial(
            asyncio.get_running_loop().run_in_executor, self._executor, self._query, sql, parameters, account, timeout_s
        )
        for _ in range(_READ_ATTEMPTS - 1 if sql.startswith(_READS) else 0):
            try:
                return await run()
            except pymysql.err.OperationalError as error:
                if error.args[0] not in _SESSION_KILLED or isinstance(error.__context__, TimeoutError):
                    raise
        return await run()

    async def execute(self, *statements: str, account: Account | None = None, timeout_s: float = 5.0) -> None:
        """Run statements in order on one connection, without their rows; arguments and errors as of `query`."""
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(self._executor, self._execute, statements, account, timeout_s)

    async def variable(self, name: str) -> str:
        """Return a global variable as text, `""` for NULL."""
        rows = await self.query("SHOW GLOBAL VARIABLES LIKE %s", (name,))
        return str(rows[0]["Value"] or "")

    async def status(self, name: str) -> str:
        """Return a global status value as text."""
        return str((await self.query("SHOW GLOBAL STATUS LIKE %s", (name,)))[0]["Value"])

    def connect(self, *, account: Account | None = None, timeout_s: float = 5.0) -> pymysql.Connection[DictCursor]:
        """Open a direct connection with autocommit, for callers that may block; they close it."""
        who, context = account or self.credentials.root, self.tls
        return pymysql.connect(
            host=self.host,
            port=self.listen_port,
            user=who.user,
            password=who.password,
            autocommit=True,
            cursorclass=DictCursor,
            connect_timeout=timeout_s,
            read_timeout=timeout_s,
            write_timeout=timeout_s,
            ssl=context,
            ssl_disabled=context is None,
        )

    def close(self) -> None:
        """Kill it, reap it, remove its files and give its port back; harmless when repeated."""
        if self._process is not None:
            self._process.signal(signal.SIGKILL)
            self._process.wait(_KILL_TIMEOUT_S)
        self.reappear()
        shutil.rmtree(self.directory, ignore_errors=True)
        self._port.release()

    def _query(
        self, sql: str, parameters: Sequence[object], account: Account | None, timeout_s: float
    ) -> list[dict[str, Any]]:
        with self.connect(account=account, timeout_s=timeout_s) as connection, connection.cursor() as cursor:
            cursor.execute(self._distribution.worded(sql), parameters or None)
            return [self._distribution.row_of_today(row) for row in cursor.fetchall()]

    def _execute(self, statements: Sequence[str], account: Account | None, timeout_s: float) -> None:
        with self.connect(account=account, timeout_s=timeout_s) as connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(self._distribution.worded(statement))

    async def _answering(self, deadline: float) -> None:
        while not await self._answers(deadline):
            if not self.running:
                raise ServerFailed(self.name, "ended while starting", self.error_log)
            if time.monotonic() > deadline:
                raise ServerFailed(self.name, f"silent for {_START_TIMEOUT_S} s", self.error_log)
            await asyncio.sleep(_POLL_S)

    async def _answers(self, deadline: float) -> bool:
        """Return whether it responds, and note its UUID."""
        if not _accepts(self.host, self.listen_port):
            return False
        asked = "@@server_uuid" if self.flavor is Flavor.MYSQL else "''"
        try:
            rows = await self.query(f"SELECT {asked} AS uuid", timeout_s=max(deadline - time.monotonic(), 1.0))
        except pymysql.err.OperationalError:
            return False
        self.server_uuid = str(rows[0]["uuid"])
        return True


def _accepts(host: str, port: int) -> bool:
    """Return whether someone listens; on loopback the answer comes at once."""
    with socket.socket() as probe:
        probe.settimeout(0.1)
        return probe.connect_ex((host, port)) == 0
