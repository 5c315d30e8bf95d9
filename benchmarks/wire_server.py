"""Lets a scripted fleet answer in MySQL's protocol, in one process: `python -m benchmarks.wire_server`.

Its first line of standard input is a JSON object: `instances`, and `host`, `port`, `user` and `password` of the real
replica whose answers are copied. After that each line names a data centre, `vanish`, whose servers stand still
from then on; the caller sees to it that no packet reaches them. It ends with its standard input.
"""

import asyncio
import json
import resource
import socket
import struct
import sys
from asyncio import BaseTransport, Protocol, Transport
from typing import Final, cast

from benchmarks.recorded import AUTOCOMMIT, Recorder, status
from benchmarks.wire_fleet import PORT, ScriptedServer, WireFleet

_CAPABILITIES: Final = 0x0001 | 0x0200 | 0x8000 | 0x0001_0000 | 0x0002_0000 | 0x0008_0000
"""LONG_PASSWORD, PROTOCOL_41, SECURE_CONNECTION, MULTI_STATEMENTS, MULTI_RESULTS, PLUGIN_AUTH."""
_QUIT: Final = 1
_QUERY: Final = 3
_BACKLOG: Final = 4096


class Session(Protocol):
    """One client of one server: any account is let in."""

    _transport: Transport
    _server: ScriptedServer | None

    def __init__(self, fleet: WireFleet) -> None:
        self._fleet = fleet
        self._received = b""
        self._is_in = False

    def connection_made(self, transport: BaseTransport) -> None:
        """Greet a client."""
        self._transport = cast(Transport, transport)
        self._server = self._fleet.servers.get(transport.get_extra_info("sockname")[0])
        if self._server is None:
            self._transport.abort()
        else:
            self._transport.write(_packet(_greeting(self._fleet.version), 0))

    def data_received(self, data: bytes) -> None:
        """Answer what has come completely."""
        self._received += data
        while len(self._received) >= 4 and not self._transport.is_closing():
            end = 4 + int.from_bytes(self._received[:3], "little")
            if len(self._received) < end:
                return
            command, self._received = self._received[4:end], self._received[end:]
            self._answer(command)

    def _answer(self, command: bytes) -> None:
        assert self._server is not None
        if not self._is_in:
            self._is_in = True
            self._transport.write(_packet(b"\0\0\0" + status(more=False) + b"\0\0", 2))
        elif command[0] == _QUERY:
            self._transport.write(self._fleet.answer(self._server, command[1:]))
        elif command[0] == _QUIT:
            self._transport.close()
        else:
            self._transport.write(_packet(b"\0\0\0" + status(more=False) + b"\0\0", 1))


def _packet(payload: bytes, number: int) -> bytes:
    return len(payload).to_bytes(3, "little") + bytes([number]) + payload


def _greeting(version: str) -> bytes:
    low, high = _CAPABILITIES & 0xFFFF, _CAPABILITIES >> 16
    facts = struct.pack("<HBHHB", low, 45, AUTOCOMMIT, high, 21)
    head = b"\x0a" + version.encode() + b"\0" + bytes(3) + b"\1" + b"s" * 8 + b"\0"
    return head + facts + bytes(10) + b"s" * 12 + b"\0" + b"mysql_native_password\0"


async def main() -> None:
    """Answer until standard input ends."""
    told = json.loads(sys.stdin.readline())
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    recorder = Recorder(told["host"], told["port"], told["user"], told["password"])
    fleet = WireFleet(told["instances"], recorder, told["cluster_size"], told["trees"])
    loop = asyncio.get_running_loop()
    with socket.create_server(("0.0.0.0", PORT), backlog=_BACKLOG) as listener:
        # As in MySQL, and inherited by each connection. Otherwise answers to pipelined commands wait 40 ms for an ACK.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        server = await loop.create_server(lambda: Session(fleet), sock=listener, backlog=_BACKLOG)
        print(json.dumps({"servers": len(fleet.servers)}), flush=True)
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            print(json.dumps({"vanished": fleet.vanish(json.loads(line)["vanish"])}), flush=True)
        server.close()


if __name__ == "__main__":
    asyncio.run(main())
