"""Lists and resets the TCP sockets of this host, as `ss` and `ss --kill` do (sock_diag(7))."""

import functools
import math
import socket
import struct
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from services.agent import netlink
from services.shared.topology.key import plain_address

_SOCK_DIAG, _BY_FAMILY, _DESTROY = 4, 20, 21  # linux/netlink.h, linux/sock_diag.h
LISTENING: Final = 1 << 10
ESTABLISHED: Final = 1 << 1
CONNECTED: Final = ESTABLISHED | 1 << 3 | 1 << 8
"""Established, being accepted, or closed by the client only."""
CLOSING: Final = 1 << 4 | 1 << 9 | 1 << 11
"""Closed by the server. The kernel still sends what is queued, even after the process has ended."""
MAY_SEND: Final = CONNECTED | CLOSING
_CONNECTING: Final = 1 << 2
_REQUEST: Final = struct.Struct("=BBBxI48s")
"""`inet_diag_req_v2`: family, protocol, extensions, states, socket."""
_RESPONSE: Final = struct.Struct("=BBBB48s8xIII")
"""`inet_diag_msg`: family, state, timer, retransmissions, socket, bytes in the send queue, user, inode."""
_ATTRIBUTE: Final = struct.Struct("=HH")
_INFO: Final = 2
_LAST_RECEIVED: Final = struct.Struct("=52xII")
"""`tcp_info`: the milliseconds since data, and since an acknowledgement, was last received."""
_RETRANSMISSION_TIMER, _WINDOW_PROBE_TIMER = 1, 4


@dataclass(frozen=True, slots=True)
class Socket:
    """A socket. `identity` is `inet_diag_sockid`, whose cookie the kernel never uses again.

    Attributes:
        retry_count: Retransmissions or window probes since the last response.
        silent_s: The time since its peer last sent anything.
    """

    family: int
    state: int
    timer: int
    retry_count: int
    identity: bytes
    unacknowledged: int
    user_id: int
    inode: int
    silent_s: float

    @property
    def local_address(self) -> str:
        return _unpack_address(self.identity[4 : 8 if self.family == socket.AF_INET else 20])

    @property
    def remote_address(self) -> str:
        return _unpack_address(self.identity[20 : 24 if self.family == socket.AF_INET else 36])

    @property
    def local_port(self) -> int:
        return int.from_bytes(self.identity[:2])

    @property
    def remote_port(self) -> int:
        return int.from_bytes(self.identity[2:4])

    @property
    def is_unanswered(self) -> bool:
        """Whether it awaits an acknowledgement. If its own host cannot send, the kernel probes instead."""
        return self.timer == _RETRANSMISSION_TIMER or (self.timer == _WINDOW_PROBE_TIMER and self.retry_count > 0)

    @property
    def is_full(self) -> bool:
        """Whether its peer responds, but has no room for more data."""
        return self.timer == _WINDOW_PROBE_TIMER and self.retry_count == 0


@functools.lru_cache(maxsize=1024)
def _unpack_address(packed: bytes) -> str:
    """Return the one spelling of an address: a server that listens on `::` sees IPv4 clients as `::ffff:…`."""
    return str(plain_address(str(ip_address(packed))))


def sockets_at(port: int, states: int) -> list[Socket]:
    """Return the sockets with a local port, in some states; raise `OSError`."""
    return _list(struct.pack("!H", port), states)


def sockets_to(port: int) -> list[Socket]:
    """Return the sockets that are connected or connecting to a port of any host; raise `OSError`."""
    return _list(struct.pack("!xxH", port), MAY_SEND | _CONNECTING)


def _list(selector: bytes, states: int) -> list[Socket]:
    bodies = []
    with netlink.connect(_SOCK_DIAG) as kernel:
        for family in (socket.AF_INET, socket.AF_INET6):
            bodies += netlink.exchange(
                kernel, netlink.message(_BY_FAMILY, netlink.DUMP, _ask(family, states, selector))
            )
    return [_parse(body) for body in bodies]


def read_again(sockets: Collection[Socket]) -> list[Socket]:
    """Return the present state of those sockets that are still established; raise `OSError`."""
    bodies = []
    with netlink.connect(_SOCK_DIAG) as kernel:
        for target in sockets:
            with suppress(FileNotFoundError):
                request = _ask(target.family, 0, target.identity)
                bodies += netlink.exchange(kernel, netlink.message(_BY_FAMILY, 0, request))
    return [current for current in map(_parse, bodies) if 1 << current.state == ESTABLISHED]


def _ask(family: int, states: int, identity: bytes) -> bytes:
    return _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << _INFO - 1, states, identity)


def _parse(body: bytes) -> Socket:
    offset, silent_s = _RESPONSE.size, math.inf
    while offset < len(body):
        length, kind = _ATTRIBUTE.unpack_from(body, offset)
        if kind == _INFO:
            silent_s = min(_LAST_RECEIVED.unpack_from(body, offset + _ATTRIBUTE.size)) / 1000
            break
        offset += (length + 3) & ~3
    family, state, timer, retry_count, identity, unacknowledged, user_id, inode = _RESPONSE.unpack_from(body)
    return Socket(family, state, timer, retry_count, identity, unacknowledged, user_id, inode, silent_s)


def reset(sockets: Iterable[Socket]) -> None:
    """Close sockets of any process, and send their peers a reset; those that no longer exist are skipped.

    Raises:
        OSError: The agent lacks `CAP_NET_ADMIN`, or the kernel `CONFIG_INET_DIAG_DESTROY`.
    """
    with netlink.connect(_SOCK_DIAG) as kernel:
        for target in sockets:
            with suppress(FileNotFoundError):
                request = _ask(target.family, 0, target.identity)
                netlink.exchange(kernel, netlink.message(_DESTROY, netlink.ACK, request))


def check_reset() -> None:
    """Raise the `OSError` that `reset` would raise."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        reset(sockets_at(listener.getsockname()[1], LISTENING))
