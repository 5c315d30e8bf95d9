"""Whether another primacy group acts on a cluster. Two groups that act may promote two replicas.

The leader of a group that acts claims a few servers of each cluster. The group that has claimed the primary acts, and
any other one only observes, so that two groups never both give way.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from services.shared.advice.advice import by_hand
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

END_OTHER_GROUP: Final = by_hand(
    "set the mode `observe` in one of the two groups, or stop it; this group takes over within a minute after the other"
)
_CLAIMED_SERVERS: Final = 3
"""The primary, and two replicas that show the claim while the primary is down."""


@dataclass(frozen=True, slots=True)
class OtherGroup:
    """The session of another group: its server, and its `user@host`."""

    server: InstanceKey
    client: str

    def __str__(self) -> str:
        return f"{self.client} on {self.server}"


@dataclass(frozen=True, slots=True)
class Claim:
    """The claim on one server; the default is that no group has it."""

    is_own: bool = False
    other: OtherGroup | None = None


def choose_claimed_servers(primary: InstanceKey, members: Sequence[Instance]) -> list[Instance]:
    """Return the responding servers that a group claims, in an order that all groups share: the primary is first.

    A writable replica is left out, because it may be the primary of another group's cluster that imports from this one.
    """
    servers = [
        server
        for server in members
        if server.responds and not server.stalled and (server.key == primary or server.read_only)
    ]
    return sorted(servers, key=lambda server: (server.key != primary, server.server_id))[:_CLAIMED_SERVERS]


def find_other_group(primary: InstanceKey, claims: Mapping[InstanceKey, Claim]) -> OtherGroup | None:
    """Return the other group that acts on a cluster, from the claims on those of its servers that have responded.

    While the primary is down or unclaimed, the majority decides: one replica that was moved here from another group's
    cluster must not end the protection of this one.
    """
    of_primary = claims.get(primary, Claim())
    if of_primary != Claim():
        return of_primary.other
    others = [claim.other for claim in claims.values() if claim.other is not None]
    return others[0] if 2 * len(others) > len(claims) else None
