"""A server that an intruder would add to a fleet: any account that may replicate can register it at a primary."""

import asyncio
import re
import selectors
import socket
import struct
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle
from typing import Any, Final, Protocol

import pymysql
from pymysql.constants import COMMAND

from lab import LabInstance
from lab.ports import ports_in_a_row
from tests.support.mysql_stand_in import LOGIN_ACCEPTED, Answer, answered, greeting, mysql_stand_in

_CAPABILITIES: Final = 0x0001 | 0x0200 | 0x8000 | 0x0001_0000 | 0x0002_0000 | 0x0008_0000
_NONCE: Final = b"n" * 20
_LOCKS: Final = re.compile(r"\b(GET_LOCK|RELEASE_LOCK)\([^)]*\)")
_OK: Final = b"\0\0\0\x02\0\0\0"


class HostileServer:
    """Asks every other client for its password in clear text, and sends the rest an answer without end.

    Attributes:
        received: All that clients sent.
        connections: How many there were.
    """

    def __init__(self) -> None:
        # Below the ports that the kernel gives: of many registered servers, discovery tries those with the lowest.
        self.port = ports_in_a_row(1)
        self._listener = socket.create_server(("127.0.0.1", self.port))
        self.received = bytearray()
        self.connections = 0
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Accept no further clients."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join(10)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self.connections += 1
                threading.Thread(target=self._serve, args=(client, self.connections % 2 == 0), daemon=True).start()

    def _serve(self, client: socket.socket, wants_password: bool) -> None:
        with client, suppress(OSError):
            _send(client, _greeting(), 0)
            self._receive(client)
            if wants_password:
                _send(client, b"\xfemysql_clear_password\0\0", 2)
                self._receive(client)
                return
            _send(client, _OK, 2)
            while self._receive(client):
                number = 1
                for packet in (b"\x01", _column(), b"\xfe\0\0\x02\0"):
                    _send(client, packet, number)
                    number += 1
                while True:
                    _send(client, b"\xfd" + (1 << 20).to_bytes(3, "little") + b"x" * (1 << 20), number)
                    number += 1

    def _receive(self, client: socket.socket) -> bytes:
        part = client.recv(65536)
        self.received += part
        return part


@contextmanager
def hostile_replica(primary: LabInstance) -> Iterator[HostileServer]:
    """Register a hostile server as a replica of a primary, which names it from then on; nothing replicates."""
    with ExitStack() as stack:
        server = HostileServer()
        stack.callback(server.close)
        stack.enter_context(registered(primary, (server.port,)))
        yield server


@contextmanager
def registered(primary: LabInstance, ports: Sequence[int]) -> Iterator[None]:
    """Register ports of loopback as replicas; any account that may replicate can do so, over a single connection."""
    with primary.connect(account=primary.credentials.replication) as client:
        for port in ports:
            _register(client, port)
        yield


def _register(client: Any, port: int, host: str = "127.0.0.1") -> None:
    facts = struct.pack("<I", port) + bytes([len(host)]) + host.encode() + b"\0\0" + struct.pack("<HII", port, 0, 0)
    client._execute_command(COMMAND.COM_REGISTER_SLAVE, facts)
    client._read_packet()


def _send(client: socket.socket, payload: bytes, number: int) -> None:
    client.sendall(len(payload).to_bytes(3, "little") + bytes([number % 256]) + payload)


def _greeting() -> bytes:
    low, high = _CAPABILITIES & 0xFFFF, _CAPABILITIES >> 16
    head = b"\x0a8.4.2\0" + bytes(4) + _NONCE[:8] + b"\0" + struct.pack("<HBHHB", low, 45, 2, high, 21)
    return head + bytes(10) + _NONCE[8:] + b"\0mysql_native_password\0"


def _column() -> bytes:
    return b"\x03def\0\0\0\x01x\0\x0c" + struct.pack("<HIBHBH", 45, 1024, 253, 0, 0, 0)


class Answers(Protocol):
    """What a server answers.

    Attributes:
        version: Its version in the handshake.
    """

    version: str

    def answer(self, statement: str, facts: Mapping[str, str]) -> Answer:
        """Return the answer to a statement, with other values in some columns."""


class Recorded:
    """The answers of a real server, as it gave them at first, whatever has become of it."""

    def __init__(self, model: LabInstance) -> None:
        self.version = model.version
        self._model = model
        self._answers: dict[str, list[dict[str, str | None]]] = {}
        self._began = time.monotonic()

    def answer(self, statement: str, facts: Mapping[str, str]) -> Answer:
        """Return what the server answered, with other values in some columns."""
        if not statement.upper().startswith(("SELECT", "SHOW")):
            return None
        if statement not in self._answers:
            try:
                with self._model.connect() as client, client.cursor() as cursor:
                    cursor.execute(_LOCKS.sub("1", statement))  # The model must not wait.
                    rows = cursor.fetchall()
            except pymysql.MySQLError:
                return (1105, "not now")
            self._answers[statement] = [{name: _as_text(value) for name, value in row.items()} for row in rows]
        return [
            _aged({**row, **{name: value for name, value in facts.items() if name in row}}, self._began)
            for row in self._answers[statement]
        ]


@contextmanager
def impostor(primary: LabInstance, model: LabInstance, **facts: str) -> Iterator[None]:
    """Register a server at a primary that answers as another one did at first, whatever has become of that.

    Args:
        primary: Where it is registered.
        model: Whose answers it gives.
        facts: What it shows instead, by column.
    """
    recorded = Recorded(model)
    with (
        mysql_stand_in(lambda statement: recorded.answer(statement, facts), model.version) as server,
        registered(primary, (server.key.port,)),
    ):
        yield


_SLOW_S: Final = 0.4
HOSTILITIES: Final = ("silent", "hanging", "endless", "slow", "ahead")
"""What a server may do: accept connections only, answer nothing, send a byte now and then, answer late, or claim."""


class InventedReplicas:
    """Hundreds of servers in one process; each answers as a real replica did, under its own identity.

    Attributes:
        ports: Where they listen.
        facts: What all of them show instead, by column.
        hostile: How some behave, by port: one of `HOSTILITIES`.
        statements: What one of them was told to do.
        accepted_count: How many connections they have accepted.
    """

    def __init__(self, recorded: Answers, count: int, host: str = "127.0.0.1") -> None:
        self.recorded = recorded
        self._listeners = [socket.create_server((host, 0), backlog=64) for _ in range(count)]
        self.ports = tuple(int(each.getsockname()[1]) for each in self._listeners)
        self.facts: dict[str, str] = {}
        self.hostile: dict[int, str] = {}
        self.statements: list[str] = []
        self.connections: set[asyncio.Transport] = set()
        self.accepted_count = 0
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def turn(self, more: str) -> None:
        """Let each behave in one of the hostile ways from now on.

        Args:
            more: Transactions that all of them claim to have.
        """
        self.facts = dict.fromkeys(("executed", "Retrieved_Gtid_Set", "Executed_Gtid_Set"), more)
        self.hostile = dict(zip(self.ports, cycle(HOSTILITIES), strict=False))

    def close(self) -> None:
        """End them all, with their connections."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)

    def _run(self) -> None:
        serve = [self._loop.create_server(lambda: _Connection(self), sock=each) for each in self._listeners]
        servers = [self._loop.run_until_complete(each) for each in serve]
        self._loop.run_forever()
        # asyncio leaks a connection that is still being accepted when its server closes.
        for listener in self._listeners:
            self._loop.remove_reader(listener)
        if accepting := asyncio.all_tasks(self._loop):
            self._loop.run_until_complete(asyncio.wait(accepting))
        for server in servers:
            server.close()
        for connection in self.connections:
            connection.abort()
        self._loop.run_until_complete(asyncio.sleep(0))
        self._loop.close()


class _Connection(asyncio.Protocol):
    """A connection of a client to one of the invented replicas."""

    def __init__(self, servers: InventedReplicas) -> None:
        self._servers = servers
        self._received = bytearray()
        self._signed_in = False
        self._endless = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Greet the client."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._servers.connections.add(transport)
        self._servers.accepted_count += 1
        port = int(transport.get_extra_info("sockname")[1])
        self._identity = {"server_uuid": uuid_of(port), "server_id": str(port)}
        self._port = port
        if self._servers.hostile.get(port) != "silent":
            transport.write(greeting(self._servers.recorded.version, port))

    def connection_lost(self, _: Exception | None) -> None:
        """Forget the connection."""
        self._servers.connections.discard(self._transport)

    def data_received(self, data: bytes) -> None:
        """Answer each command that has arrived as a whole."""
        self._received += data
        while len(self._received) >= (end := 4 + int.from_bytes(self._received[:3], "little")) > 4:
            command = bytes(self._received[4:end])
            del self._received[:end]
            hostility = self._servers.hostile.get(self._port, "")
            if hostility in ("silent", "hanging"):
                continue
            if hostility == "endless":
                self._send_on()
                continue
            reply = self._reply(command) if self._signed_in else LOGIN_ACCEPTED
            self._signed_in = True
            asyncio.get_running_loop().call_later(_SLOW_S if hostility == "slow" else 0, self._transport.write, reply)

    def _send_on(self) -> None:
        """Send a byte of a long packet from time to time, without end."""
        if not self._transport.is_closing():
            self._transport.write((1 << 23).to_bytes(3, "little") + b"\x01" + b"\x01" if not self._endless else b"x")
            self._endless = True
            asyncio.get_running_loop().call_later(0.1, self._send_on)

    def _reply(self, command: bytes) -> bytes:
        return answered(command[1:].decode(), self._answer) if command[0] == COMMAND.COM_QUERY else b""

    def _answer(self, statement: str) -> Answer:
        if not statement.upper().startswith(("SELECT", "SHOW", "SET NAMES", "SET SESSION")):
            self._servers.statements.append(statement)
        return self._servers.recorded.answer(statement, {**self._identity, **self._servers.facts})


@contextmanager
def invented_replicas(primary: LabInstance, model: LabInstance, count: int) -> Iterator[InventedReplicas]:
    """Register hundreds of servers at a primary; all of them respond."""
    with ExitStack() as stack:
        servers = InventedReplicas(Recorded(model), count)
        stack.callback(servers.close)
        stack.enter_context(registered(primary, servers.ports))
        yield servers


class BinlogReader:
    """Reads the binary log of a primary as many replicas do, and discards it."""

    def __init__(self, primary: LabInstance, ports: Sequence[int], host: str) -> None:
        self._host = host
        account = primary.credentials.replication
        self._clients = [self._begin(primary.connect(account=account), port) for port in ports]
        self._selector = selectors.DefaultSelector()
        for client in self._clients:
            self._selector.register(client._sock, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End all connections, which ends the thread."""
        for client in self._clients:
            with suppress(OSError):
                client._sock.shutdown(socket.SHUT_RDWR)
        self._thread.join(10)
        for client in self._clients:
            client._sock.close()

    def _begin(self, client: Any, port: int) -> Any:
        with client.cursor() as cursor:
            # With the checksum `NONE`, primacy would take it for a tool that only reads the log.
            cursor.execute("SET @slave_uuid = %s, @source_binlog_checksum = @@binlog_checksum", (uuid_of(port),))
            cursor.execute("SET @master_binlog_checksum = @@binlog_checksum, @master_heartbeat_period = 1000000000")
        _register(client, port, self._host)
        client._execute_command(COMMAND.COM_BINLOG_DUMP, struct.pack("<IHI", 4, 0, port))
        return client

    def _read(self) -> None:
        while self._selector.get_map():
            for ready, _ in self._selector.select():
                try:
                    received = ready.fileobj.recv(1 << 20)  # type: ignore[union-attr]
                except OSError:
                    received = b""
                if not received:
                    self._selector.unregister(ready.fileobj)
        self._selector.close()


@contextmanager
def reading_replicas(
    primary: LabInstance, model: LabInstance, count: int, host: str = "127.0.0.1"
) -> Iterator[InventedReplicas]:
    """Register servers at a primary that really read its binary log; all of them answer."""
    with ExitStack() as stack:
        servers = InventedReplicas(Recorded(model), count, host)
        stack.callback(servers.close)
        stack.callback(BinlogReader(primary, servers.ports, host).close)
        yield servers


def uuid_of(port: int) -> str:
    """Return the server UUID of an invented replica."""
    return f"{port:08d}-0000-4000-8000-000000000000"


def _as_text(value: object) -> str | None:
    return None if value is None else value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _aged(row: dict[str, str | None], began: float) -> dict[str, str | None]:
    """Return a row as a server shows it that is still running."""
    if row.get("Variable_name") == "Uptime":
        return {**row, "Value": str(int(row["Value"] or 0) + int(time.monotonic() - began))}
    return row
