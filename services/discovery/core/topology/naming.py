"""Caches the DNS results of hosts, with their expiry and the rules that reject results. Pure.

Instances are identified by their server UUID, never by a name. The results are displayed, and reveal a name that now
resolves to another server. No probe waits for them. A result is valid for `expiry`. A failed lookup is retried sooner,
and the previous result stays until a lookup succeeds.
"""

import enum
import ipaddress
from collections.abc import Iterable
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.shared.topology.key import InstanceKey, is_address, plain_address

RETRY_DELAY: Final = timedelta(seconds=30)
"""The delay before a failed or rejected DNS lookup is repeated: longer than a brief outage, but short for a fix."""


class NameMethod(enum.Enum):
    """The method that determines the canonical name of a host."""

    NONE = "none"
    """Use the host name as it was given."""
    CNAME = "cname"
    """The canonical name from DNS."""
    IP = "ip"
    """The first IPv4 address of the host in text order, or else its first IPv6 address."""


@dataclass(frozen=True, slots=True)
class Naming:
    """The settings for resolving host names: how to find the canonical name, and how long DNS results are cached.

    Attributes:
        method: The method that determines the canonical name.
    """

    method: NameMethod = NameMethod.NONE
    expiry: timedelta = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class LookupResult:
    """The result of one DNS lookup.

    Attributes:
        addresses: The sorted IP addresses. There are none if the lookup failed.
        canonical: The canonical name, or "" if there is none.
        problem: The error message, or "" if the lookup succeeded.
    """

    addresses: tuple[str, ...] = ()
    canonical: str = ""
    problem: str = ""


@dataclass(frozen=True, slots=True)
class HostName:
    """The cached DNS result of a host.

    Attributes:
        addresses: The addresses from the last valid result, sorted.
        canonical: The canonical name according to `NameMethod`, or else `host`.
        refused: Why the last result was rejected, or "" if it was accepted.
        problem: The error of the last lookup, or "" if it succeeded.
        resolve_time: The time of the last valid result, or None if there never was one.
    """

    host: str
    addresses: tuple[str, ...]
    canonical: str
    refused: str
    problem: str
    resolve_time: datetime | None
    expire_time: datetime


class DnsCache:
    """The cache of DNS results."""

    def __init__(self, naming: Naming) -> None:
        self._naming = naming
        self._entries: dict[str, HostName] = {}

    def find_due_hosts(self, hosts: Iterable[str], now: datetime) -> list[str]:
        """Return the `hosts` that need a new DNS lookup, sorted. Drop the cache entries of all hosts not in `hosts`."""
        wanted = {host for host in hosts if not is_address(host)}
        self._entries = {host: entry for host, entry in self._entries.items() if host in wanted}
        return sorted(host for host in wanted if host not in self._entries or self._entries[host].expire_time <= now)

    def record_lookup(self, host: str, result: LookupResult, now: datetime) -> HostName:
        """Cache the result of a DNS lookup, and return the entry; after a failure, the old addresses stay."""
        old_entry = self._entries.get(host) or HostName(host, (), host, "", "", None, now)
        refused = "" if result.problem else why_lookup_rejected(host, result)
        if result.problem or refused:
            entry = replace(old_entry, refused=refused, problem=result.problem, expire_time=now + RETRY_DELAY)
        else:
            canonical = self._choose_canonical_name(host, result)
            entry = HostName(host, result.addresses, canonical, "", "", now, now + self._naming.expiry)
        self._entries[host] = entry
        return entry

    def expire(self, host: str, now: datetime) -> None:
        """Make the DNS result of a host due for a new lookup, because its server may have another address."""
        if host in self._entries:
            self._entries[host] = replace(self._entries[host], expire_time=now)

    def _choose_canonical_name(self, host: str, result: LookupResult) -> str:
        match self._naming.method:
            case NameMethod.CNAME:
                # `InstanceKey` normalizes the name. The port is not used.
                return InstanceKey.of(result.canonical or host, 0).host
            case NameMethod.IP:
                return min(result.addresses, key=lambda address: (":" in address, address))
            case NameMethod.NONE:
                return host

    def get_entry(self, host: str) -> HostName | None:
        """Return the cached DNS result of a host, or None."""
        return self._entries.get(host)

    def list_entries(self) -> list[HostName]:
        """Return all cached DNS results, sorted by host name."""
        return [self._entries[host] for host in sorted(self._entries)]

    def get_addresses(self, host: str) -> tuple[str, ...]:
        """Return a host's IP addresses from the last valid lookup, if any. An IP address resolves to itself."""
        if is_address(host):
            return (host,)
        entry = self._entries.get(host)
        return entry.addresses if entry is not None else ()

    def clear(self, host: str = "") -> int:
        """Clear the cached DNS result of one host, or of all hosts if `host` is empty; return the number cleared."""
        cleared_hosts = [name for name in self._entries if not host or name == host]
        for name in cleared_hosts:
            del self._entries[name]
        return len(cleared_hosts)


def why_lookup_rejected(host: str, result: LookupResult) -> str:
    """Return why the result of a DNS lookup is rejected, or "" if it is accepted.

    If the name of another host resolved to a loopback address, each node would find a different server under this name.
    Debian, for example, maps its own host name to 127.0.1.1.
    """
    loopback = [address for address in result.addresses if ipaddress.ip_address(address).is_loopback]
    if loopback and host != "localhost":
        return f"{loopback[0]} is this machine's loopback address"
    return ""


def is_resolved_elsewhere(addresses: Iterable[str], peer: str) -> bool:
    """Return whether a name no longer resolves to the address of its connection; False if unknown.

    Args:
        peer: The remote address of the open connection.
    """
    resolved_addresses = {plain_address(address) for address in addresses}
    return bool(resolved_addresses) and bool(peer) and plain_address(peer) not in resolved_addresses
