"""Tells the clients of a server from its nodes and replicas, holds back its replies to them, and disconnects them."""

from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from ipaddress import ip_address

from services.agent import sockets
from services.agent.firewall import Firewall
from services.agent.sockets import Socket


@dataclass(frozen=True)
class Clients:
    """The clients of the server at a port. Methods raise `OSError`.

    It lists the connections from this host once, so each renewal of a hold needs a new object.

    Attributes:
        members: The addresses of the other members.
        nodes: The addresses of the nodes.
        node_ports: The ports of the nodes' recovery services.
    """

    port: int
    members: frozenset[str]
    nodes: frozenset[str]
    node_ports: Collection[int]

    @property
    def peers(self) -> frozenset[str]:
        return self.members | self.nodes

    def hold(self, firewall: Firewall, duration_ns: int, chain: str = "hold") -> None:
        """Hold back the replies to them for a time. A node or replica on this host connects after the next call."""
        local_peers = [(ip_address(address), port) for address, port in self._local_peers]
        firewall.hold(sorted(map(ip_address, self.peers), key=str), local_peers, duration_ns, chain)

    def disconnect(self, states: int = sockets.MAY_SEND) -> None:
        """Reset their connections in some states, which discards the replies that were held."""
        local_peers, own_addresses = self._local_peers, {end.local_address for end in self._local_ends}

        def is_peer(connection: Socket) -> bool:
            address = connection.remote_address
            if address in own_addresses or address == connection.local_address:
                return (address, connection.remote_port) in local_peers
            return address in self.peers

        sockets.reset(connection for connection in sockets.sockets_at(self.port, states) if not is_peer(connection))

    @cached_property
    def _local_ends(self) -> list[Socket]:
        return sockets.sockets_to(self.port)

    @cached_property
    def _local_peers(self) -> list[tuple[str, int]]:
        """The addresses and ports from which a node or a replica on this host connects.

        An HAProxy beside the server has the same address as they have, but another user. Root runs anything, so its
        connections also need a peer's address.
        """
        peer_ends: list[Socket] = []
        for port, addresses in ((self.port, self.members), *((port, self.nodes) for port in self.node_ports)):
            users = {listener.user_id for listener in sockets.sockets_at(port, sockets.LISTENING)}
            of_users = (end for end in self._local_ends if end.user_id in users)
            peer_ends += (end for end in of_users if end.user_id != 0 or end.local_address in addresses)
        return [(end.local_address, end.local_port) for end in peer_ends]
