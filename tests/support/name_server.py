"""A name server that fails on request, for a process with a network and mounts of its own."""

import asyncio
import enum
import os
import socket
import struct
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, Final

from lab.errors import MissingPrerequisite
from lab.sites.programs import program, run

ADDRESS: Final = "10.9.0.1"
"""What every name resolves to at first. Discovery rejects a loopback address."""
_SECOND_ADDRESS: Final = "10.9.0.2"
_OWN_ADDRESS: Final = "127.0.0.1"
_HEADER_BYTES: Final = 12
_TYPE_A: Final = b"\0\1"
_RECORD_HEADER: Final = struct.pack("!3HIH", 0xC000 | _HEADER_BYTES, 1, 1, 0, 4)


class Response(enum.IntEnum):
    """The response codes of RFC 1035, and silence."""

    NONE = -1
    NOERROR = 0
    SERVFAIL = 2
    NXDOMAIN = 3


class NameServer(asyncio.DatagramProtocol):
    """Responds to a name as `faults` has it for that name, or else for its first label."""

    def __init__(self) -> None:
        self.faults: dict[str, Response] = {}
        self.address = ADDRESS

    def move_servers(self) -> None:
        """Let every name resolve to another address, and take the first one away."""
        self.address = _SECOND_ADDRESS
        run(*program("ip"), "-batch", "-", script=f"address add {self.address} dev lo\naddress del {ADDRESS} dev lo\n")

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        question = data[_HEADER_BYTES : data.index(0, _HEADER_BYTES) + 5]
        labels, offset = [], 0
        while length := question[offset]:
            labels.append(question[offset + 1 : offset + 1 + length].decode())
            offset += 1 + length
        response = self.faults.get(".".join(labels), self.faults.get(labels[0], Response.NOERROR))
        if response is not Response.NONE:
            count = int(response is Response.NOERROR and question[-4:-2] == _TYPE_A)
            header = data[:2] + struct.pack("!5H", 0x8180 | response, 1, count, 0, 0)
            record = _RECORD_HEADER + socket.inet_aton(self.address)
            self._transport.sendto(header + question + record * count, addr)


def require_isolated_python() -> tuple[str, ...]:
    """Return the command that runs Python in a network and mounts of its own, or raise `MissingPrerequisite`."""
    unshare = "unshare", "--mount", "--net"
    if subprocess.run((*unshare, *program("ip"), "link"), capture_output=True, check=False).returncode:
        raise MissingPrerequisite("only root can create namespaces")
    return *unshare, sys.executable


def _configure(directory: Path, options: str) -> None:
    for kind in ("mnt", "net"):
        assert not Path(f"/proc/self/ns/{kind}").samefile(f"/proc/{os.getppid()}/ns/{kind}"), "run it under unshare"
    run(*program("ip"), "-batch", "-", script=f"link set lo up\naddress add {ADDRESS} dev lo\n")
    (file := directory / "resolv.conf").write_text(f"nameserver {_OWN_ADDRESS}\noptions {options}\n")
    subprocess.run(("mount", "--bind", file, "/etc/resolv.conf"), check=True)


@asynccontextmanager
async def name_server(directory: Path, options: str) -> AsyncIterator[NameServer]:
    """Make it the resolver of this process and its children, with options of resolv.conf(5)."""
    _configure(directory, options)
    transport, server = await asyncio.get_running_loop().create_datagram_endpoint(NameServer, (_OWN_ADDRESS, 53))
    with closing(transport):
        yield server
