"""Decides which nodes the agent obeys. Pure.

TLS proves only that a node has belonged to the group at some time. So the agent stores the leader's list of nodes and
the revoked keys. These may be outdated, so it also compares what the nodes in that list report about one another:

1. The agent is down while db-a is removed. A thief listens at the address of db-a, with its keys.
2. The agent starts with the list db-a, db-b, db-c. The thief responds first, and claims to lead a group of one.
3. One of three nodes is no majority, so the agent waits. db-b and db-c report that db-a is not a member.
4. The agent refuses db-a, obeys the leader, and stores its list.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from services.shared.runtime.security.identification import Identity

type CertificateCheck = Callable[[Identity], str]
"""Returns why a group refuses a certificate, such as `was revoked`; empty if it accepts it."""

_DISPUTED: Final = "another node reports that it is not a member of the group"


@dataclass(eq=False)
class Peer:
    """A node that has responded, with what it reports about the group.

    Attributes:
        identity: Its certificate; None without TLS.
        is_alias: Only `agent.toml` has this endpoint, so the group may know the node by another one.
        nodes: The members that it names; none while it has no leader.
        check: Judges certificates as this node does; None if it has sent no keys.
        is_obeyed: It has been confirmed as a member. That lasts until the connection ends, or the leader revokes it.
    """

    endpoint: str
    identity: Identity | None = None
    is_alias: bool = False
    nodes: Collection[str] = ()
    check: CertificateCheck | None = None
    is_obeyed: bool = False

    def disowns(self, other: Peer) -> bool:
        """Return whether this node reports that another one is not a member."""
        is_unlisted = bool(self.nodes) and not other.is_alias and other.endpoint not in self.nodes
        return other is not self and (is_unlisted or bool(_certificate_problem(other, self.check)))


def refusal_of(
    peer: Peer, peers: Mapping[str, Peer], members: Collection[str], check: CertificateCheck | None, *, waited: bool
) -> str | None:
    """Return why the agent refuses a node; empty if it obeys the node; None if it must wait for the others.

    Args:
        peers: All nodes that are connected, by endpoint.
        members: The stored list of nodes. Only these vote, so that a thief cannot add voters.
        check: Judges certificates by the stored keys.
        waited: The other nodes have had the time to respond. A leader that is the only reachable node is then obeyed.
    """
    if problem := _certificate_problem(peer, check):
        return f"its certificate {problem}"
    if peer.is_obeyed or not members:
        return ""
    voters = [peers[member] for member in members if member in peers and not _certificate_problem(peers[member], check)]
    against = sum(voter.disowns(peer) for voter in voters)
    in_favour = sum(voter is peer or (bool(voter.nodes) and not voter.disowns(peer)) for voter in voters)
    if against and against >= in_favour:
        return _DISPUTED
    return "" if waited or 2 * in_favour > len(members) else None


def _certificate_problem(peer: Peer, check: CertificateCheck | None) -> str:
    return "" if check is None or peer.identity is None else check(peer.identity)
