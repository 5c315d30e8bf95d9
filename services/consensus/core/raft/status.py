"""Blockers and warnings of a member, as values. Pure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from services.consensus.core.raft.model import MILLISECOND, NO_MEMBER, Configuration, RaftRole, StoreHealth
from services.consensus.core.raft.outputs import BackendStatus, CoreStatus, PeerProgress

FAR_BEHIND: Final = 10_000
"""Number of entries that a member may lag without the blocker CATCHING_UP."""
FAR_AHEAD_MS: Final = 60_000
"""Difference between the wall clocks of members that causes a warning."""
ROUND_TRIPS: Final = 10
"""`election_min` is at least this many round trips between voters."""


class MemberBlocker(Enum):
    """Why a member, or the group, cannot do all of its work."""

    NO_QUORUM = "no_quorum"
    NO_LEADER = "no_leader"
    STORE_STALLED = "store_stalled"
    STORE_FAILED = "store_failed"
    QUARANTINED = "quarantined"
    CLOCK_DRIFT = "clock_drift"
    NOT_READY = "not_ready"
    CATCHING_UP = "catching_up"
    VERSION = "version"
    REMOVED = "removed"
    NO_BACKEND = "no_backend"


def blockers(
    status: CoreStatus, store_health: StoreHealth, *, group_version: int = 0, max_group_version: int = 0
) -> tuple[MemberBlocker, ...]:
    """Return the blockers of a member, the most severe first.

    Args:
        store_health: The store's, now.
        group_version: Version that the group uses.
        max_group_version: Newest version that this member supports.
    """
    behind = status.commit_index - status.applied_index
    no_quorum = MemberBlocker.NO_QUORUM if status.backend is None else MemberBlocker.NO_BACKEND
    conditions = (
        (status.removed, MemberBlocker.REMOVED),
        (bool(status.quarantine), MemberBlocker.QUARANTINED),
        (group_version > max_group_version, MemberBlocker.VERSION),
        (store_health is StoreHealth.STALLED, MemberBlocker.STORE_STALLED),
        (store_health in (StoreHealth.FULL, StoreHealth.FAILED), MemberBlocker.STORE_FAILED),
        (status.quorum_have < status.quorum_need, no_quorum),
        (status.leader == NO_MEMBER, MemberBlocker.NO_LEADER),
        (status.clock_drift_exceeded, MemberBlocker.CLOCK_DRIFT),
        (behind > FAR_BEHIND, MemberBlocker.CATCHING_UP),
        (not status.ready, MemberBlocker.NOT_READY),
    )
    return tuple(blocker for holds, blocker in conditions if holds)


@dataclass(frozen=True, slots=True)
class Unreached:
    """Why this member has no connection to another.

    Attributes:
        why: The reason that the other member gave; empty = it did not respond.
        group_version: Version of the group, if the other member refuses this one because of its version; else 0.
    """

    why: str = ""
    group_version: int = 0


@dataclass(frozen=True, slots=True)
class LocalConditions:
    """The facts from which warnings are derived, besides the status of the core.

    Attributes:
        election_min_ns: E in use.
        clock_drift_ppm: ρ in use, in millionths.
        unreached: Members this one has no connection to.
        ahead_ms: How far the log's clock, which ages records, is ahead of this member's wall clock; negative = behind.
    """

    election_min_ns: int
    clock_drift_ppm: int = 10_000
    unreached: Mapping[int, Unreached] = field(default_factory=dict)
    ahead_ms: int = 0


def warnings(status: CoreStatus, around: LocalConditions, listed: Configuration) -> tuple[str, ...]:
    """Return the warnings for operators, one sentence each; `listed` are the members in the settings, if any."""
    return (
        *configuration_warnings(status.configuration, status.backend),
        *_no_further_loss(status),
        *_unreached(status, around.unreached),
        *_timing(status, around.election_min_ns),
        *_clocks(status, around),
        *_listed(status, listed),
    )


def configuration_warnings(configuration: Configuration, backend: BackendStatus | None = None) -> tuple[str, ...]:
    """Return the warnings about a configuration; with a shared backend, any number of voters will do."""
    count = len(configuration.voters)
    if count and count % 2 == 0 and backend is None:
        return (f"{count} voters survive no more losses than {count - 1} do; an odd number is better",)
    return ()


def _no_further_loss(status: CoreStatus) -> Iterable[str]:
    """Warn that the loss of one more voter makes the group unavailable, and name the missing ones; only on a leader."""
    voters = status.configuration.voters
    if status.role is not RaftRole.LEADER or len(voters) < 3 or spare(status):
        return
    silent = [peer.member_id for peer in status.peers if peer.member_id in voters and peer.heard_at is None]
    names = ", ".join(name_of(status.configuration, member_id) for member_id in silent)
    yield "no further voter may be lost" + (f"; no contact in this term: {names}" if names else "")


def _unreached(status: CoreStatus, unreached: Mapping[int, Unreached]) -> Iterable[str]:
    """Name the members that this one cannot reach: without a quorum, they are the missing ones."""
    for member_id, peer in unreached.items():
        yield f"no connection to {name_of(status.configuration, member_id)}" + (f": {peer.why}" if peer.why else "")


def _clocks(status: CoreStatus, around: LocalConditions) -> Iterable[str]:
    """Warn of a clock rate that exceeds half of the allowed drift (L5), and of a wrong wall clock."""
    for peer in status.peers:
        if peer.clock_rate_ppm is not None and 2 * abs(peer.clock_rate_ppm) > around.clock_drift_ppm:
            yield (
                f"the clock of {name_of(status.configuration, peer.member_id)} runs {abs(peer.clock_rate_ppm)} ppm too "
                f"{'fast' if peer.clock_rate_ppm > 0 else 'slow'}; beyond {around.clock_drift_ppm} no lease is granted"
            )
    if around.ahead_ms > FAR_AHEAD_MS:
        yield (
            f"a leader's wall clock was wrong: until this one has caught up {around.ahead_ms // 1000} s, downtimes "
            "and stored requests do not expire"
        )


def _timing(status: CoreStatus, election_min_ns: int) -> Iterable[str]:
    for peer in status.peers:
        slow = peer.rtt_ns is not None and peer.rtt_ns * ROUND_TRIPS > election_min_ns
        if slow and peer.member_id in status.configuration.voters and peer.rtt_ns is not None:
            yield (
                f"the round trip to {name_of(status.configuration, peer.member_id)} takes "
                f"{peer.rtt_ns / MILLISECOND:.0f} ms, more than a tenth of the election timeout: "
                "set consensus.profile to wan, or choose a nearer site"
            )


def _listed(status: CoreStatus, listed: Configuration) -> Iterable[str]:
    """Warn of a difference between settings and group: after the first start the settings are ignored."""
    if not listed.members or not status.configuration.members:
        return
    group = {(member.member_id, member.raft_endpoint) for member in status.configuration.members}
    settings = {(member.member_id, member.raft_endpoint) for member in listed.members}
    if group != settings:
        yield "the members in the settings are not those of the group; they count at the first start only"


def name_of(configuration: Configuration, member_id: int) -> str:
    """Return a member's name for people; `member 7` for one that is not known."""
    member = configuration.find(member_id)
    return f"member {member_id}" if member is None or not member.name else member.name


def spare(status: CoreStatus) -> int:
    """Return how many voters in contact may still be lost."""
    return max(0, status.quorum_have - status.quorum_need)


def lag(status: CoreStatus, peer: PeerProgress) -> int:
    """Return how many entries a peer is behind the leader's log."""
    return max(0, status.last_index - peer.match_index)
