"""Synchronous requests to the kernel. pyroute2's sockets need an event loop, and a millisecond for each message."""

import os
import socket
import struct
from collections.abc import Iterator
from typing import Final

REQUEST, ACK, DUMP, CREATE, APPEND = 0x1, 0x4, 0x300, 0x400, 0x800  # linux/netlink.h
HEADER: Final = struct.Struct("=IHHII")
"""Length, type, flags, sequence number, port."""
_ERROR, _DONE = 2, 3


def connect(protocol: int) -> socket.socket:
    kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
    kernel.setblocking(False)  # The kernel has responded when `send` returns.
    return kernel


def message(kind: int, flags: int, body: bytes) -> bytes:
    return HEADER.pack(HEADER.size + len(body), kind, REQUEST | flags, 0, 0) + body


def exchange(kernel: socket.socket, request: bytes) -> list[bytes]:
    """Send messages, and return the bodies of the responses; raise `OSError` for the first one that failed."""
    kernel.send(request)
    responses = list(_receive(kernel))
    for kind, body in responses:
        if kind in (_ERROR, _DONE) and (number := -struct.unpack_from("=i", body)[0]):
            raise OSError(number, os.strerror(number))
    return [body for kind, body in responses if kind not in (_ERROR, _DONE)]


def _receive(kernel: socket.socket) -> Iterator[tuple[int, bytes]]:
    while True:
        try:
            data, offset = kernel.recv(1 << 16), 0
        except BlockingIOError:
            return
        while offset < len(data):
            length, kind, *_ = HEADER.unpack_from(data, offset)
            yield kind, data[offset + HEADER.size : offset + length]
            offset += (length + 3) & ~3
