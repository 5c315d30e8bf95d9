"""Endpoints of instances."""

import re
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple, Self

DEFAULT_PORT: Final = 3306
DETACHED: Final = "//"
"""Prefix of the source's host while a replica is detached from it."""
IMPOSSIBLE_HOST: Final = "impossible-name.invalid"
"""Replaces a reported host that is not a valid host name. It never resolves (RFC 6761)."""

_NAME: Final = re.compile(r"\w[\w.-]*", re.ASCII)
_IPV6: Final = re.compile(r"\[?[0-9a-f:.]+(%[\w.-]+)?\]?", re.ASCII | re.IGNORECASE)


class InstanceKey(NamedTuple):
    """Endpoint of an instance. Sorted by host, then port.

    Keys compare as text, so external values must be normalised with `parse` or `of`. This is a tuple, not a dataclass
    like other values: each probe makes about a hundred lookups by key, and hashing a dataclass is a Python call.
    """

    host: str
    port: int

    @classmethod
    def of(cls, host: str, port: int) -> Self:
        """Return the normalised key of a host and port.

        Host names are case-insensitive and may end with a dot (RFC 4343, RFC 1034); IPv6 addresses get their short form
        (RFC 5952).
        """
        name = host.lower().removesuffix(".")
        return cls((_address(name) or name) if ":" in name else name, port)

    @classmethod
    def reported(cls, host: str, port: int) -> Self:
        """Return a valid key for an endpoint that a server reports, which may be any text or have no host."""
        name = host.removeprefix(DETACHED)
        return cls.of(host if not name or not host_fault(name) else IMPOSSIBLE_HOST, port)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `host`, `host:port` or `[ipv6]:port`, or raise `ValueError`; the default port is 3306."""
        return cls.of(*parse_endpoint(text, DEFAULT_PORT))

    @property
    def place(self) -> tuple[str, int]:
        """Sort key for long lists: the same order as that of the keys themselves, at a tenth of the cost."""
        return (self.host, self.port)

    @property
    def is_loopback(self) -> bool:
        """Whether it names a server on the host that uses it."""
        return is_loopback_host(self.host)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@lru_cache(maxsize=65536)  # Each message of a stream repeats the endpoints of the fleet.
def key_of(endpoint: str) -> InstanceKey:
    """Convert an endpoint from one of our services, which need not be valid; an empty one has no host and port 0."""
    host, port = split_endpoint(endpoint)
    return InstanceKey.of(host, int(port) if endpoint else 0)


def host_fault(text: str) -> str:
    """Return why a text is not a host name or address; empty = it is one."""
    if text in ("", "."):
        return "is required: the host name or address of an instance"
    if ":" in text and (not _IPV6.fullmatch(text) or _address(text) is None):
        return "is not a host name or address"
    if ":" not in text and (len(text) > 255 or not _NAME.fullmatch(text)):
        return "is not a host name or address"
    return ""


@lru_cache(maxsize=16384)
def is_address(host: str) -> bool:
    """Return whether a host is an IP address, which needs no lookup."""
    try:
        ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True


def plain_address(text: str) -> IPv4Address | IPv6Address:
    """Parse an IP address without its zone, and an IPv4-mapped IPv6 address as IPv4; or raise `ValueError`."""
    address = ip_address(text.partition("%")[0])
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


@lru_cache(maxsize=65536)
def is_loopback_host(host: str) -> bool:
    """Return whether a host is `localhost` or a loopback address; no name is resolved."""
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def _address(text: str) -> str | None:
    """Return an IPv6 address, with or without brackets, in its short form; None for any other text."""
    try:
        return str(IPv6Address(text.removeprefix("[").removesuffix("]")))
    except ValueError:
        return None


def parse_endpoint(text: str, default_port: int | None = None, ports: range = range(1, 65_536)) -> tuple[str, int]:
    """Return the host and the port of `host:port` or `[ipv6]:port`, or raise `ValueError`.

    Args:
        default_port: The port of a host alone; None = a port is required.
    """
    if "@" in text or "://" in text:  # Not quoted, because it may have a password.
        raise ValueError("the value is not host:port: it must have no scheme, user or password")
    host, port = split_endpoint(text.strip(), str(default_port or ""))
    if host_fault(host):
        raise ValueError(f"{text!r} is not host:port")
    if not port.isascii() or not port.isdigit() or int(port) not in ports:
        raise ValueError(f"{text!r} is not host:port with a port between {ports[0]} and {ports[-1]}")
    return host, int(port)


def split_endpoint(text: str, default_port: str = str(DEFAULT_PORT)) -> tuple[str, str]:
    """Return the host and the port of an endpoint, without checking them."""
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        return host, rest.removeprefix(":") or default_port
    if text.count(":") > 1:  # An IPv6 address without brackets has no port.
        return text, default_port
    host, separator, port = text.partition(":")
    return host, port if separator else default_port


def endpoint_in(text: str) -> InstanceKey | None:
    """Return the endpoint in a text; None = the text is not an endpoint."""
    try:
        return InstanceKey.parse(text) if ":" in text else None
    except ValueError:
        return None


def is_endpoint(name: str) -> bool:
    """Return whether a name is `host:port`, as a default alias is. A name without a port is that of a cluster."""
    return endpoint_in(name) is not None


def heading_of(alias: str, primary: str) -> str:
    """Return how people see a cluster. A default alias names its first primary, so the present one replaces it."""
    return primary if primary and is_endpoint(alias) else alias
