"""Connections that another Unix user makes, as the kernel sees it: a relay whose sockets belong to that user."""

import asyncio
import contextlib
import ctypes
import os
import socket
from collections.abc import AsyncIterator
from typing import Any, Final

import pytest

NOBODY: Final = 65534
needs_root: Final = pytest.mark.skipif(os.geteuid() != 0, reason="only root makes sockets of another user")


def socket_of(uid: int, family: socket.AddressFamily = socket.AF_INET) -> socket.socket:
    """Return a TCP socket of a user: the kernel notes the file system user of the thread that makes it."""
    libc = ctypes.CDLL(None)
    libc.setfsuid(uid)
    try:
        return socket.socket(family, socket.SOCK_STREAM)
    finally:
        libc.setfsuid(os.geteuid())


@contextlib.asynccontextmanager
async def relay_of(uid: int, endpoint: str) -> AsyncIterator[str]:
    """Give an endpoint that leads to another one on loopback, as a user."""
    host, _, port = endpoint.rpartition(":")
    host = host.strip("[]")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET

    relays: dict[asyncio.Task[Any], asyncio.StreamWriter] = {}

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        relays[task] = writer
        theirs = socket_of(uid, family)
        theirs.setblocking(False)
        await asyncio.get_running_loop().sock_connect(theirs, (host, int(port)))
        far_reader, far_writer = await asyncio.open_connection(sock=theirs)
        await asyncio.gather(_pump(reader, far_writer), _pump(far_reader, writer))

    server = await asyncio.start_server(relay, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for writer in relays.values():
            writer.close()
        await asyncio.gather(*relays)


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy what arrives until the connection ends."""
    with contextlib.suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    writer.close()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()
