"""Chooses the IP address of a server for HAProxy, whose scripts cannot set names. Pure.

A lookup of its own would not do: until it expires, its result may be the address of another server.
"""

from __future__ import annotations

from services.shared.topology.instance import Instance
from services.shared.topology.key import plain_address


def routed_address(server: Instance) -> str:
    """Return the address at which discovery has verified a server; empty if it does not respond there now."""
    if not server.verified_address or server.reading.has_failed or server.moved:
        return ""
    verified, of_name = plain_address(server.verified_address), set(map(plain_address, server.addresses))
    # Nodes may connect to different addresses of one name. They must report the same one, and IPv4 if there is one.
    address = min(of_name, key=lambda address: (address.version, address)) if verified in of_name else verified
    # Debian resolves the name of the local host to 127.0.1.1, which is another server on the host of HAProxy.
    return "" if address.is_loopback and not server.key.is_loopback else str(address)
