"""Tells the clients of a server from its nodes and replicas, holds back its replies to them, and disconnects them."""

from collections.abc import Collection
from dataclasses import dataclass
from ipaddress import ip_address

from services.agent import sockets
from services.agent.firewall import Firewall
from services.agent.sockets import Socket


@dataclass(frozen=True, slots=True)
class Clients:
    """The clients of the server at a port. Methods raise `OSError`.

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
        local_peers = [
            (ip_address(address), port) for address, port in self._find_local_peers(sockets.sockets_to(self.port))
        ]
        firewall.hold(sorted(map(ip_address, self.peers), key=str), local_peers, duration_ns, chain)

    def disconnect(self, states: int = sockets.MAY_SEND) -> None:
        """Reset their connections in some states, which discards the replies that were held."""
        local_ends = sockets.sockets_to(self.port)
        local_peers = self._find_local_peers(local_ends)
        own_addresses = {end.local_address for end in local_ends}

        def is_peer(connection: Socket) -> bool:
            address = connection.remote_address
            if address in own_addresses or address == connection.local_address:
                return (address, connection.remote_port) in local_peers
            return address in self.peers

        sockets.reset(connection for connection in sockets.sockets_at(self.port, states) if not is_peer(connection))

    def _find_local_peers(self, local_ends: Collection[Socket]) -> list[tuple[str, int]]:
        """Return the addresses and ports from which a node or a replica on this host connects.

        An HAProxy beside the server has the same address as they have, but another user. Root runs anything, so its
        connections also need a peer's address.
        """
        peer_ends: list[Socket] = []
        for port, addresses in ((self.port, self.members), *((port, self.nodes) for port in self.node_ports)):
            users = {listener.user_id for listener in sockets.sockets_at(port, sockets.LISTENING)}
            of_users = (end for end in local_ends if end.user_id in users)
            peer_ends += (end for end in of_users if end.user_id != 0 or end.local_address in addresses)
        return [(end.local_address, end.local_port) for end in peer_ends]
