"""Looks up the addresses of the nodes and members that the agent knows by name."""

import asyncio
from ipaddress import IPv4Address, IPv6Address, ip_address

from services.shared.runtime.own_address import RESOLVER


async def resolve(host: str) -> list[IPv4Address | IPv6Address]:
    """Return the addresses of a host, which may be an address itself; raise `OSError` or `UnicodeError`."""
    try:
        return [ip_address(host)]
    except ValueError:
        entries = await asyncio.to_thread(RESOLVER.look_up, host)
        return list(dict.fromkeys(ip_address(entry[4][0]) for entry in entries))
