"""Addresses of nodes, and the ports of their services, relative to a base port."""

import enum
from dataclasses import dataclass
from typing import Final, Self

from services.shared.topology.key import is_loopback_host, parse_endpoint

DEFAULT_BASE_PORT: Final = 14051
_WILDCARDS: Final = ("0.0.0.0", "::")  # noqa: S104


class Service(enum.Enum):
    """The services of a node; the value is the offset from the node's base port."""

    DISCOVERY = 0
    ANALYSIS = 1
    RECOVERY = 2
    CONSENSUS = 3
    GATEWAY = 5

    @property
    def label(self) -> str:
        """Name for display; the package is `services.<label>`."""
        return self.name.lower()


RAFT_OFFSET: Final = 4
"""Offset of the port on which consensus listens for other members."""
LAST_OFFSET: Final = 5
"""Offset of the last port of a node."""


@dataclass(frozen=True, slots=True, order=True)
class NodeAddress:
    """A node: its services listen on `base_port` and the five ports after it."""

    host: str
    base_port: int = DEFAULT_BASE_PORT

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `host`, `host:base_port` or `[ipv6]:base_port`, or raise `ValueError`; a base port is in 1..65530."""
        return cls(*parse_endpoint(text, DEFAULT_BASE_PORT, range(1, 65_536 - LAST_OFFSET)))

    @classmethod
    def of_consensus(cls, endpoint: str, recovery_endpoint: str) -> Self | None:
        """Return the node with these two endpoints; None if its ports are not consecutive."""
        try:
            api, recovery = cls.parse(endpoint), cls.parse(recovery_endpoint)
            node = cls(api.host, api.base_port - Service.CONSENSUS.value)
        except ValueError:
            return None
        return node if recovery == cls(node.host, node.base_port + Service.RECOVERY.value) else None

    def bound(self, bind: str) -> NodeAddress:
        """Return where the services of this node listen, given the setting `bind`."""
        everywhere = "::" if ":" in self.host else "0.0.0.0"  # noqa: S104  `listener_problem` demands TLS for it.
        return NodeAddress(bind or (self.host if is_loopback_host(self.host) else everywhere), self.base_port)

    def local(self, bind: str) -> NodeAddress:
        """Return where programs on this node's host reach its services; that needs neither DNS nor the network."""
        host = self.bound(bind).host
        # A listener at either wildcard also accepts IPv4, and the certificate of a node need not name ::1.
        return NodeAddress("127.0.0.1" if host in _WILDCARDS else host, self.base_port)

    def endpoint(self, service: Service) -> str:
        return join_host_port(self.host, self.base_port + service.value)

    @property
    def raft_endpoint(self) -> str:
        return join_host_port(self.host, self.base_port + RAFT_OFFSET)

    @property
    def member_endpoints(self) -> dict[str, str]:
        """The endpoints of its member of the Raft group, by the names of their fields in `Member`."""
        return {
            "raft_endpoint": self.raft_endpoint,
            "api_endpoint": self.endpoint(Service.CONSENSUS),
            "recovery_endpoint": self.endpoint(Service.RECOVERY),
        }

    def __str__(self) -> str:
        return join_host_port(self.host, self.base_port)


DEFAULT_ADDRESS: Final = NodeAddress("127.0.0.1")


def join_host_port(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
