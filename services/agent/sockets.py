"""Lists and resets the TCP sockets of this host, as `ss` and `ss --kill` do (sock_diag(7))."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from services.agent import netlink

_SOCK_DIAG, _BY_FAMILY, _DESTROY = 4, 20, 21  # linux/netlink.h, linux/sock_diag.h
LISTENING: Final = 1 << 10
CONNECTED: Final = 1 << 1 | 1 << 3 | 1 << 8
"""Established, being accepted, or closed by the client only."""
_REQUEST: Final = struct.Struct("=BBxxI48s")
"""`inet_diag_req_v2`: family, protocol, states, socket."""
_RESPONSE: Final = struct.Struct("=B3x48s8xI4xI")
"""`inet_diag_msg`: family, socket, bytes in the send queue, inode."""


@dataclass(frozen=True, slots=True)
class Socket:
    """A socket. `identity` is `inet_diag_sockid`, whose cookie the kernel never uses again."""

    family: int
    identity: bytes
    unacknowledged: int
    inode: int

    @property
    def local_address(self) -> IPv4Address | IPv6Address:
        address = ip_address(self.identity[4 : 8 if self.family == socket.AF_INET else 20])
        return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def sockets_at(port: int, states: int) -> list[Socket]:
    """Return the sockets with a local port, in some states; raise `OSError`."""
    selector, bodies = struct.pack("!H", port), []
    with netlink.connect(_SOCK_DIAG) as kernel:
        for family in (socket.AF_INET, socket.AF_INET6):
            request = _REQUEST.pack(family, socket.IPPROTO_TCP, states, selector)
            bodies += netlink.exchange(kernel, netlink.message(_BY_FAMILY, netlink.DUMP, request))
    return [Socket(*_RESPONSE.unpack_from(body)) for body in bodies]


def reset(sockets: Iterable[Socket]) -> None:
    """Close sockets of any process, and send their peers a reset; those that no longer exist are skipped.

    Raises:
        OSError: The agent lacks `CAP_NET_ADMIN`, or the kernel `CONFIG_INET_DIAG_DESTROY`.
    """
    with netlink.connect(_SOCK_DIAG) as kernel:
        for target in sockets:
            request = _REQUEST.pack(target.family, socket.IPPROTO_TCP, 0, target.identity)
            with suppress(FileNotFoundError):
                netlink.exchange(kernel, netlink.message(_DESTROY, netlink.ACK, request))


def check_reset() -> None:
    """Raise the `OSError` that `reset` would raise."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        reset(sockets_at(listener.getsockname()[1], LISTENING))
