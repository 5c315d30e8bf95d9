"""A server that speaks as much of MySQL's protocol as a probe needs, and answers what a test wants.

For what real servers do not do on demand: refuse one statement, answer too much, never respond.
"""

import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from services.shared.topology.key import InstanceKey

Rows = Sequence[Mapping[str, str | int | None]]
Answer = Rows | tuple[int, str] | None
"""Rows with the same columns; a refusal (number, text); None: done, without rows."""

_CAPABILITIES = 0x0001 | 0x0200 | 0x8000 | 0x0001_0000 | 0x0002_0000 | 0x0008_0000
"""LONG_PASSWORD, PROTOCOL_41, SECURE_CONNECTION, MULTI_STATEMENTS, MULTI_RESULTS, PLUGIN_AUTH."""
_AUTOCOMMIT = 0x0002
_MORE_RESULTS = 0x0008


@dataclass
class MysqlStandIn:
    """What the server was asked, and what it responds.

    Attributes:
        key: Where it listens.
        answer: Called in a thread of the connection with each statement of a round trip; may block.
        version: What it says of itself in the handshake.
        statements: All statements it was asked, in order.
        round_trips: The same, as they came.
        connections: How many were made.
        sends_for_s: How long it takes to send a response, in ten parts.
        ends_logins: How many of the first connections it closes during their login.
    """

    key: InstanceKey
    answer: Callable[[str], Answer]
    version: str
    statements: list[str] = field(default_factory=list)
    round_trips: list[str] = field(default_factory=list)
    connections: int = 0
    sends_for_s: float = 0
    ends_logins: int = 0

    def serve(self, client: socket.socket) -> None:
        """Serve one connection until it ends."""
        with client, suppress(OSError):
            # A result is several small packets: they must not wait for one another's acknowledgement.
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.connections += 1
            client.sendall(greeting(self.version, self.connections))
            _receive(client)
            if self.connections <= self.ends_logins:
                return
            client.sendall(LOGIN_ACCEPTED)
            while (command := _receive(client)) and command[0] == 3:
                self._answer(client, command[1:].decode())

    def _answer(self, client: socket.socket, text: str) -> None:
        self.round_trips.append(text)

        def answer(statement: str) -> Answer:
            self.statements.append(statement)
            return self.answer(statement)

        response = answered(text, answer)
        size = -(-len(response) // 10) if self.sends_for_s else len(response)
        for begin in range(0, len(response), size):
            client.sendall(response[begin : begin + size])
            time.sleep(self.sends_for_s / 10)


def greeting(version: str, thread_id: int) -> bytes:
    """Return the first packet of a server, which asks for `mysql_native_password`."""
    low, high = _CAPABILITIES & 0xFFFF, _CAPABILITIES >> 16
    facts = struct.pack("<HBHHB", low, 45, _AUTOCOMMIT, high, 21)
    head = b"\x0a" + version.encode() + b"\0" + struct.pack("<I", thread_id)
    return packet(head + b"s" * 8 + b"\0" + facts + bytes(10) + b"s" * 12 + b"\0" + b"mysql_native_password\0", 0)


def answered(text: str, answer: Callable[[str], Answer]) -> bytes:
    """Return all packets with which a server answers a command, which may have several statements."""
    statements, found = text.split(";"), bytearray()
    number = 1
    for place, statement in enumerate(statements, 1):
        result = answer(statement.strip())
        if isinstance(result, tuple):
            error, problem = result
            return bytes(found) + packet(b"\xff" + struct.pack("<H", error) + b"#HY000" + problem.encode(), number)
        more = place < len(statements)
        for payload in [_ok(more=more)] if result is None else _result(result, more=more):
            found += packet(payload, number)
            number += 1
    return bytes(found)


@contextmanager
def mysql_stand_in(answer: Callable[[str], Answer], version: str = "8.4.2") -> Iterator[MysqlStandIn]:
    """Serve connections on a free port until the block ends."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = MysqlStandIn(InstanceKey("127.0.0.1", listener.getsockname()[1]), answer, version)
        clients: list[socket.socket] = []

        def accept() -> None:
            with suppress(OSError):
                while True:
                    client, _ = listener.accept()
                    clients.append(client)
                    threading.Thread(target=server.serve, args=(client,), daemon=True).start()

        accepting = threading.Thread(target=accept)
        accepting.start()
        try:
            yield server
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            accepting.join(10)
            for client in clients:
                with suppress(OSError):
                    client.shutdown(socket.SHUT_RDWR)


def packet(payload: bytes, number: int) -> bytes:
    """Return a packet with its head."""
    return len(payload).to_bytes(3, "little") + bytes([number % 256]) + payload


def _receive(client: socket.socket) -> bytes:
    head = _exactly(client, 4)
    return _exactly(client, int.from_bytes(head[:3], "little")) if head else b""


def _exactly(client: socket.socket, count: int) -> bytes:
    received = b""
    while len(received) < count:
        part = client.recv(count - len(received))
        if not part:
            return b""
        received += part
    return received


def _status(*, more: bool) -> bytes:
    return struct.pack("<H", _AUTOCOMMIT | (_MORE_RESULTS if more else 0))


def _ok(*, more: bool) -> bytes:
    return b"\0\0\0" + _status(more=more) + b"\0\0"


LOGIN_ACCEPTED: Final = packet(_ok(more=False), 2)


def _result(rows: Rows, *, more: bool) -> list[bytes]:
    names = list(rows[0]) if rows else ["nothing"]
    end = b"\xfe\0\0" + _status(more=more)
    cells = [b"".join(b"\xfb" if value is None else _text(str(value)) for value in row.values()) for row in rows]
    return [
        bytes([len(names)]),
        *(_column(name, whole=bool(rows) and isinstance(rows[0][name], int)) for name in names),
        end,
        *cells,
        end,
    ]


def _column(name: str, *, whole: bool) -> bytes:
    facts = struct.pack("<HIBHBH", 45, 1024, 8 if whole else 253, 0, 0, 0)
    return _text("def") + b"\0\0\0" + _text(name) + b"\0" + b"\x0c" + facts


def _text(value: str) -> bytes:
    data = value.encode()
    if len(data) < 251:
        return bytes([len(data)]) + data
    return b"\xfe" + len(data).to_bytes(8, "little") + data
