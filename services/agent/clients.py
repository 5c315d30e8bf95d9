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
        peers: The addresses of the nodes and of the other members.
        node_ports: The ports of the nodes' recovery services.
    """

    port: int
    peers: frozenset[str]
    node_ports: Collection[int]

    def hold(self, firewall: Firewall, duration_ns: int, chain: str = "hold") -> None:
        """Hold back the replies to them for a time. A node or replica on this host connects after the next call."""
        local_peers = [(ip_address(address), port) for address, port in self._find_local_peers(self._local_ends())]
        firewall.hold(sorted(map(ip_address, self.peers), key=str), local_peers, duration_ns, chain)

    def disconnect(self, states: int = sockets.MAY_SEND) -> None:
        """Reset their connections in some states, which discards the replies that were held."""
        local_ends = self._local_ends()
        local_peers = self._find_local_peers(local_ends)
        own_addresses = {end.local_address for end in local_ends}

        def is_peer(connection: Socket) -> bool:
            address = connection.remote_address
            if address in own_addresses or address == connection.local_address:
                return (address, connection.remote_port) in local_peers
            return address in self.peers

        sockets.reset(connection for connection in sockets.sockets_at(self.port, states) if not is_peer(connection))

    def _local_ends(self) -> list[Socket]:
        return sockets.sockets_to(self.port)

    def _find_local_peers(self, local_ends: Collection[Socket]) -> list[tuple[str, int]]:
        """Return the addresses and ports from which a node or a replica on this host connects.

        An HAProxy beside the server has the same address as they have, but another user. Root runs anything, so its
        connections also need a peer's address.
        """
        ports = {self.port, *self.node_ports}
        users = {listener.user_id for port in ports for listener in sockets.sockets_at(port, sockets.LISTENING)}
        of_users = (end for end in local_ends if end.user_id in users)
        return [
            (end.local_address, end.local_port) for end in of_users if end.user_id or end.local_address in self.peers
        ]
