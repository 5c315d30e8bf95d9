"""Chooses the IP address of a server for HAProxy, whose scripts cannot set names. Pure.

A lookup of its own would not do: until it expires, its result may be the address of another server.
"""

from collections.abc import Collection

from services.gateway.directory import PublishedPrimary
from services.shared.topology.instance import Instance
from services.shared.topology.key import key_of, plain_address


def routed_address(server: Instance) -> str:
    """Return the address at which discovery has verified a server; empty if it does not respond there now."""
    if not server.verified_address or server.reading.has_failed or server.moved:
        return ""
    verified, of_name = plain_address(server.verified_address), set(map(plain_address, server.addresses))
    # Nodes may connect to different addresses of one name. They must report the same one, and IPv4 if there is one.
    address = min(of_name, key=lambda address: (address.version, address)) if verified in of_name else verified
    # Debian resolves the name of the local host to 127.0.1.1, which is another server on the host of HAProxy.
    return "" if address.is_loopback and not server.key.is_loopback else str(address)


def find_displacing_replica(primary: PublishedPrimary, members: Collection[Instance]) -> Instance | None:
    """Return the replica that responds where routers send the writes of a primary; None = there is none.

    Routers keep the last address of a primary that is down. Example:

    1. The pod of db1, the primary, ends. Its failover waits for an operator.
    2. The pod of db2 restarts, and gets the address that db1 had.
    3. The connections for db1 reach db2.
    """
    published = key_of(primary.endpoint)
    own = [member for member in members if member.server_uuid == primary.server_uuid]
    is_silent = not any(member.responds for member in own)
    last_addresses = {address for member in own for address in _list_last_addresses(member)}
    for member in members:
        if not (member.responds and member.channels) or primary.server_uuid in ("", member.server_uuid):
            continue
        has_address = member.key.port == published.port and member.verified_address in last_addresses
        if member.key == published or (is_silent and (has_address or published in member.other_endpoints)):
            return member
    return None


def _list_last_addresses(server: Instance) -> tuple[str, ...]:
    """A discovery service that has started since the server's failure knows only the addresses of its name."""
    return (server.verified_address,) if server.verified_address else server.addresses
