"""Finds the address at which other hosts reach this one.

Debian's `/etc/hosts` maps the name of the host to 127.0.1.1, and many cloud images map it to 127.0.0.1. That address
must not be passed on, because it means another machine everywhere else. It does not even reach a local MySQL server
that has a `bind_address`, and a login through it comes from 127.0.0.1, which an account for `10.%` refuses.
"""

import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final

_BEYOND_DEFAULT_ROUTES: Final = ("198.51.100.1", "2001:db8::1")
"""Reserved for documentation, so only a default route leads there."""

type AddressInfo = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]


class Resolver:
    """The resolver of the system, except that the name of this host never resolves to loopback only.

    Attributes:
        node_host: The host in the `address` of the node on this host; empty = unknown. If it is a local address, the
            name of the host resolves to it, and otherwise to the address on the default route.
    """

    def __init__(self) -> None:
        self.node_host = ""

    def look_up(self, host: str, port: int | None = None, flags: int = 0) -> Sequence[AddressInfo]:
        """Return the TCP addresses of a host as `socket.getaddrinfo` does; raise `OSError`. It may hang."""
        records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
        if not _is_own_name(host) or not all(ip_address(record[4][0]).is_loopback for record in records):
            return records
        if self.node_host == "localhost" or not (own := self._local_node_address() or _default_address()):
            return records
        if ip_address(own).is_loopback:  # A node on loopback manages only this machine.
            return records
        family, kind, protocol, _, address = socket.getaddrinfo(own, port, type=socket.SOCK_STREAM)[0]
        return [(family, kind, protocol, records[0][3], address)]

    def _local_node_address(self) -> str:
        with suppress(ValueError, OSError):  # A name, or the outer address of a NAT.
            family = socket.AF_INET6 if ip_address(self.node_host).version == 6 else socket.AF_INET
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.bind((self.node_host, 0))
                return self.node_host
        return ""


RESOLVER: Final = Resolver()


def address_towards(hosts: Sequence[str]) -> str:
    """Return the address of this host on the route to the first of some hosts that is another machine.

    If all are this machine, return its address on the default route, or else a loopback address.

    Raises:
        OSError: A host that comes before that one cannot be resolved, or has no route; `filename` names it.
    """
    local_addresses = []
    for host in hosts:
        try:
            records = socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)
            address = _source_address(str(records[0][4][0]))
        except OSError as error:
            raise OSError(error.errno, error.strerror, host) from None
        if not ip_address(address).is_loopback:
            return address
        local_addresses.append(address)
    return (any(map(_is_own_name, hosts)) and _default_address()) or local_addresses[0]


def addresses_of(hosts: Iterable[str]) -> list[str]:
    """Return the IP addresses of some hosts; none for a name that cannot be resolved. It may hang."""
    addresses = []
    for host in hosts:
        with suppress(OSError):
            addresses += [str(record[4][0]) for record in RESOLVER.look_up(host)]
    return addresses


def source_addresses(remotes: Iterable[str]) -> list[str]:
    """Return the addresses from which this host connects to some IP addresses; none for one without a route."""
    addresses = []
    for remote in remotes:
        with suppress(OSError):
            addresses.append(_source_address(remote))
    return addresses


def is_own_host(host: str) -> bool:
    """Return whether a name or an address means this machine; False if it cannot be resolved. It may hang.

    A trial `bind` would not do: with `ip_nonlocal_bind`, as beside keepalived, it succeeds for any address.
    """
    with suppress(OSError):
        for record in socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM):
            address = str(record[4][0])
            with suppress(OSError):
                if ip_address(address).is_loopback or _source_address(address) == address:
                    return True
    return False


def _is_own_name(host: str) -> bool:
    name = host.lower().partition(".")[0]
    return name != "localhost" and name == socket.gethostname().lower().partition(".")[0]


def _default_address() -> str:
    """Return the address of this host on its default route, IPv4 first; empty = it has none."""
    for remote in _BEYOND_DEFAULT_ROUTES:
        with suppress(OSError):
            if not ip_address(address := _source_address(remote)).is_link_local:
                return address
    return ""


def _source_address(remote: str) -> str:
    """Return the address that the kernel chooses for packets to another one, or raise `OSError`. None is sent."""
    with socket.socket(socket.AF_INET6 if ":" in remote else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((remote, 1))
        return str(probe.getsockname()[0])
