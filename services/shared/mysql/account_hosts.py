"""Matches the host part of an account as MySQL and MariaDB do. Pure."""

from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
from ipaddress import ip_address, ip_network
from typing import Final

LOCAL_HOSTS: Final = frozenset({"localhost", "127.0.0.1", "::1"})
_AS_GLOB: Final = str.maketrans({"%": "*", "_": "?", "*": "[*]", "?": "[?]", "[": "[[]"})


def admits_host(pattern: str, hosts: Iterable[str]) -> bool:
    """Return whether the host part of an account matches any of a client's names and addresses.

    Args:
        pattern: A name or an address, with the wildcards `%` and `_`; or a network, such as `10.1.0.0/255.255.0.0`.
    """
    return any(_matches(pattern or "%", host) for host in hosts)


def as_account_hosts(hosts: Iterable[str]) -> list[str]:
    """Return the IP addresses among some hosts, each once, as a server sees a client on such a host."""
    addresses = []
    for host in hosts:
        with suppress(ValueError):
            address = ip_address(host)
            addresses.append("127.0.0.1" if address.is_loopback and address.version == 4 else str(address))
    return list(dict.fromkeys(addresses))


def _matches(pattern: str, host: str) -> bool:
    if "/" in pattern:
        with suppress(ValueError):
            return ip_address(host) in ip_network(pattern, strict=False)
        return False
    if pattern in LOCAL_HOSTS and host in LOCAL_HOSTS:
        return True
    return fnmatchcase(host.lower(), pattern.lower().translate(_AS_GLOB))
