"""What an operator can do when a server refuses the login of a replica, a router or primacy. Pure."""

from __future__ import annotations

from typing import Final

from services.shared.topology.channel import NO_PUBLIC_KEY, TLS_REQUIRED, ReplicationChannel

ENCRYPT_PASSWORD: Final = "give the channel SOURCE_SSL = 1 or GET_SOURCE_PUBLIC_KEY = 1"  # noqa: S105
"""`caching_sha2_password` needs either for the first login after a restart of the source or a change of the account."""
ENABLE_TLS: Final = 'set mysql.tls = "required" in primacy.toml, and restart primacy, on one node after the other'
ROUTER_FAILING: Final = "router-failing"
"""The reason of a condition about a router that cannot connect to a server, or routes to another one."""
ROUTER_UNCHECKED: Final = "router-unchecked"
"""The reason of a note about a router that cannot check its connection to a replica periodically."""
ALLOW_ROUTER: Final = "let the host of the router connect: open the firewall, or flush the host cache of that server"

_HOST_BLOCKED: Final = 1129


def refused_login_remedy(channel: ReplicationChannel) -> str:
    """Return the remedy for a channel whose IO thread has one of the `ACCOUNT_ERRORS`."""
    return {
        NO_PUBLIC_KEY: f"stop its replication, store the current password, {ENCRYPT_PASSWORD}, and start it again",
        TLS_REQUIRED: f"enable TLS in its channel, because {channel.source} has require_secure_transport",
        _HOST_BLOCKED: f"unblock its host with `mysqladmin flush-hosts` on {channel.source}",
    }.get(channel.io_errno, f"store the current password in its channel, or correct the account on {channel.source}")
