"""Adds and removes the virtual IP of a cluster, and announces it to the neighbours."""

import errno
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Final

from pyroute2 import AsyncIPRoute, NetlinkError

from services.agent.sockets import MAY_SEND, reset, sockets_at

_ETH_P_ARP, _ETH_P_IP, _ETHERNET, _ARP_REQUEST = 0x0806, 0x0800, 1, 1
_BROADCAST: Final = b"\xff" * 6
_NEIGHBOUR_ADVERTISEMENT, _OVERRIDE, _TARGET_LINK_ADDRESS = 136, 0x20, 2  # RFC 4861
_CAPABILITIES: Final = 1 << 12 | 1 << 13
_IFA_F_NODAD: Final = 0x02
"""Duplicate address detection takes a second, and fails while a host that was cut off still has the address."""


class VirtualIp:
    """One address of the server at a port. Methods raise `OSError`."""

    def __init__(self, address: str, interface: str, port: int, kernel: AsyncIPRoute) -> None:
        self.address = ip_address(address)
        self.is_held = False
        self._interface = interface
        self._port = port
        self._kernel = kernel
        self._index = 0

    async def read(self) -> None:
        """Find its interface, and whether the host has the address: an operator or a restart may have changed that."""
        family, own, networks = socket.AF_INET if self.address.version == 4 else socket.AF_INET6, 0, []
        with _as_os_error():
            entries = [entry async for entry in await self._kernel.addr("dump", family=family)]
        for entry in entries:
            local = ip_address(entry.get("IFA_LOCAL") or entry.get("IFA_ADDRESS"))
            if local == self.address:
                own = entry["index"]
            elif self.address in ip_network((local, entry["prefixlen"]), strict=False):
                networks.append((entry["prefixlen"], entry["index"]))
        self.is_held = bool(own)
        self._index = own or (
            socket.if_nametoindex(self._interface) if self._interface else max(networks or [(0, 0)])[1]
        )
        if not self._index:
            raise OSError(errno.ENODEV, "no interface is in its network; set `interface` in agent.toml")
        if not _has_capabilities():
            raise OSError(errno.EPERM, "the agent lacks CAP_NET_ADMIN or CAP_NET_RAW")

    async def hold(self) -> None:
        """Add the address unless the host has it, and announce it."""
        if not self.is_held:
            # A deprecated address is never the source of the host's own connections; nor is one outside their network.
            ipv6 = {"flags": _IFA_F_NODAD, "preferred_lft": 0, "valid_lft": 0xFFFFFFFF}
            await self._change("add", errno.EEXIST, **(ipv6 if self.address.version == 6 else {}))
            self.is_held = True
        self._announce()

    async def release(self) -> None:
        """Remove the address. Its connections are reset first, while the resets can still be sent from it."""
        if self.is_held:
            with suppress(OSError):  # The report of the server shows why.
                connections = sockets_at(self._port, MAY_SEND)
                reset(connection for connection in connections if connection.local_address == str(self.address))
            await self._change("del", errno.EADDRNOTAVAIL)
            self.is_held = False

    async def _change(self, command: str, already_done: int, **options: int) -> None:
        with _as_os_error(unless=already_done):
            await self._kernel.addr(
                command, index=self._index, address=str(self.address), prefixlen=self.address.max_prefixlen, **options
            )

    def _announce(self) -> None:
        """Send a gratuitous ARP request or an unsolicited advertisement; without one, neighbours need half a minute."""
        name, address = socket.if_indextoname(self._index), self.address.packed
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
            link.bind((name, 0))
            hardware, mac = link.getsockname()[3:]
            if hardware != _ETHERNET:
                return
            if self.address.version == 4:
                arp = struct.pack("!HHBBH", _ETHERNET, _ETH_P_IP, 6, 4, _ARP_REQUEST)
                link.sendto(arp + mac + address + bytes(6) + address, (name, _ETH_P_ARP, 0, 0, _BROADCAST))
                return
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as icmp:
            icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
            icmp.bind((str(self.address), 0, 0, self._index))
            advertisement = struct.pack("!B3xB3x", _NEIGHBOUR_ADVERTISEMENT, _OVERRIDE) + address
            icmp.sendto(advertisement + bytes([_TARGET_LINK_ADDRESS, 1]) + mac, ("ff02::1", 0, 0, self._index))


@contextmanager
def _as_os_error(unless: int = 0) -> Iterator[None]:
    try:
        yield
    except NetlinkError as error:
        if error.code != unless:
            raise OSError(error.code, str(error.args[-1])) from None


@cache
def _has_capabilities() -> bool:
    effective = int(Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0], 16)
    return effective & _CAPABILITIES == _CAPABILITIES
