"""Decides when a primary that is cut off must hold back its replies to clients. Pure.

Semi-sync keeps such a primary from acknowledging commits, but only until a shutdown or a `KILL` ends their wait, and it
does not prevent stale reads. A hold begins only when no commit can complete anyway, so it stops no healthy primary.

Example, with the default failure timeout:
1. At 0 s, the host of db1 is cut off together with its clients. Its replicas no longer acknowledge TCP data.
2. At 0.2 s, the agent notices that, and asks the nodes. No leader responds.
3. At 0.6 s, the hold begins. A client cancels its waiting commit, and the server's "OK" stays in the send queue.
4. At 2.5 s, db2 is promoted. When db1 is reachable again, the agent resets the clients, and that "OK" never arrives.

All times are seconds on a monotonic clock.
"""

import enum
import math
from collections.abc import Collection, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Final

import msgspec

_SILENT_S: Final = 0.15
"""Data that has had no TCP acknowledgement for this long makes the agent ask the nodes."""
_LEADER_WAIT_S: Final = 0.35
"""How long a leader then has to respond. It may be in another site."""
_LATE_HEARTBEAT_S: Final = 0.5
_PROBE_GAP_S: Final = 2.0
"""A node probes a primary at least once a second."""
_RECONNECT_S: Final = 4.0
"""When a partition ends, a leader reaches the agent or fences the server within this time."""
_REROUTE_S: Final = 5.0
"""How long a former primary stays held after its fence. Routers on its side need that time to learn the new route."""


class Plan(msgspec.Struct, frozen=True):
    """What the last leader has sent about a primary; fields as in `SelfFence`, with addresses instead of names."""

    members: frozenset[str] = frozenset()
    acknowledgers: tuple[frozenset[str], ...] = ()
    wait_count: int = 0
    heartbeat_s: float = 0.0
    failure_timeout_s: float = 0.0


class Verdict(enum.Enum):
    """What a leader says about a server; `SelfFence.Role` in `agent.proto`."""

    PRIMARY = 1
    IN_DOUBT = 2
    DEPOSED = 3
    OTHER = 4


class Hold(enum.Enum):
    """What happens to the replies of a server."""

    NONE = "none"
    KEEP = "keep"
    """They are held, and arrive if the server stays the primary."""
    DISCARD = "discard"
    """They never arrive, because the server was replaced."""


@dataclass(frozen=True, slots=True)
class Link:
    """One TCP connection to the server.

    Attributes:
        silent_s: The time since its peer last sent anything.
        is_unanswered: It has sent data that is not acknowledged yet.
        is_full: Its peer responds, but has no room for more data, as while it writes a large transaction.
    """

    address: str
    silent_s: float
    is_unanswered: bool = False
    is_full: bool = False


def is_reachable(addresses: Collection[str], links: Sequence[Link], max_idle_s: float) -> bool:
    """Return whether a host is reachable, judged by all its connections: only SQL could tell which one replicates.

    An idle connection is no evidence, because a pool or a node on the replica's host keeps it through a partition.
    """
    own_links = [link for link in links if link.address in addresses]
    silent_s = min((link.silent_s for link in own_links), default=math.inf)
    if silent_s < _SILENT_S:
        return True
    if any(link.is_unanswered for link in own_links):
        return False
    return silent_s < max_idle_s or any(link.is_full for link in own_links)


def find_reachable_replicas(plan: Plan, links: Sequence[Link]) -> list[frozenset[str]]:
    """Return the acknowledgers that are reachable. Without heartbeats, their connections may be idle for any time."""
    max_idle_s = plan.heartbeat_s + _LATE_HEARTBEAT_S if plan.heartbeat_s else math.inf
    return [addresses for addresses in plan.acknowledgers if is_reachable(addresses, links, max_idle_s)]


def has_majority(nodes: Collection[Collection[str]], links: Sequence[Link]) -> bool:
    """Return whether a majority of the nodes, each given by its addresses, still probes the server."""
    return 2 * sum(is_reachable(addresses, links, _PROBE_GAP_S) for addresses in nodes) > len(nodes)


@dataclass(frozen=True, slots=True)
class Isolation:
    """The state of one server's self-fence.

    Attributes:
        plan: None unless the server was the primary at the last word of a leader.
        seen: The addresses of the acknowledgers that this run of the agent has found reachable.
        leader_s: When a leader last responded.
        lost_s: Since when too few replicas are reachable; None = enough are.
        back_s: Since when enough are; None = too few are.
        majority_s: Since when most nodes reach the server although its replicas do not; None = they do not.
        safe_until_s: No automatic failover can have begun before this time.
        release_s: When a hold that discards ends.
    """

    plan: Plan | None = None
    hold: Hold = Hold.NONE
    seen: frozenset[str] = frozenset()
    leader_s: float = -math.inf
    lost_s: float | None = None
    back_s: float | None = None
    majority_s: float | None = None
    safe_until_s: float = -math.inf
    release_s: float = math.inf

    @property
    def is_planned(self) -> bool:
        """Whether the server could be replaced on the evidence of semi-sync."""
        return self.plan is not None and self.plan.wait_count > 0

    @property
    def unseen_replicas(self) -> list[frozenset[str]]:
        """The acknowledgers that were never found. They may connect from another address, and still acknowledge."""
        acknowledgers = self.plan.acknowledgers if self.plan else ()
        return [addresses for addresses in acknowledgers if addresses.isdisjoint(self.seen)]

    @property
    def is_armed(self) -> bool:
        """Whether a hold would begin if the host were cut off."""
        if self.plan is None or not self.is_planned:
            return False
        return len(self.plan.acknowledgers) >= self.plan.wait_count and not self.unseen_replicas

    @property
    def needs_leader(self) -> bool:
        """Whether the agent should ask the nodes now, instead of once a second."""
        return self.hold is Hold.KEEP or (self.hold is Hold.NONE and self.is_armed and self.lost_s is not None)


def after_verdict(state: Isolation, verdict: Verdict, plan: Plan, now_s: float) -> Isolation:
    """Return the state after a current message of a leader."""
    state = replace(state, leader_s=now_s)
    if verdict is Verdict.PRIMARY:
        return replace(state, plan=plan, hold=Hold.NONE, release_s=math.inf)
    if verdict is Verdict.IN_DOUBT:
        return replace(state, safe_until_s=-math.inf)
    if state.hold is Hold.NONE:  # After a switchover, for example, its readers stay.
        return Isolation()
    if verdict is Verdict.DEPOSED:
        return replace(state, hold=Hold.DISCARD, release_s=math.inf)
    return replace(state, hold=Hold.DISCARD, release_s=min(state.release_s, now_s + _REROUTE_S))


def before_fence(state: Isolation, now_s: float) -> Isolation:
    """Return the state in which a leader may fence the server by SQL, which can end the wait of its commits."""
    if state.hold is not Hold.NONE or not state.is_planned:
        return state
    return replace(state, hold=Hold.KEEP, leader_s=now_s, safe_until_s=-math.inf)


def after_sample(
    state: Isolation, reachable: Collection[frozenset[str]], is_probed_by_majority: bool, now_s: float
) -> Isolation:
    """Return the state after a look at the server's connections; `reachable` are acknowledgers."""
    if state.hold is Hold.DISCARD:
        return Isolation() if now_s >= state.release_s else state
    plan = state.plan or Plan()
    has_replicas = len(reachable) >= plan.wait_count
    state = replace(
        state,
        seen=state.seen.union(*reachable),
        lost_s=_since(state.lost_s, not has_replicas, now_s),
        back_s=_since(state.back_s, has_replicas, now_s),
        majority_s=_since(state.majority_s, is_probed_by_majority and not has_replicas, now_s),
    )

    def has_lasted_without_leader(since_s: float | None, duration_s: float) -> bool:
        return since_s is not None and now_s - max(since_s, state.leader_s) >= duration_s

    # Then only the agent's own way to the leader is broken, and that leader may have let the primary commit alone.
    is_in_majority = has_lasted_without_leader(state.majority_s, _RECONNECT_S)
    if state.hold is Hold.NONE:
        is_cut_off = has_lasted_without_leader(state.lost_s, _LEADER_WAIT_S) and not is_in_majority
        if state.lost_s is None or not (state.is_armed and is_cut_off):
            return state
        # The failure timeout counts from the last heartbeat that has arrived.
        safe_until_s = state.lost_s + plan.failure_timeout_s - (plan.heartbeat_s or math.inf)
        return replace(state, hold=Hold.KEEP, safe_until_s=safe_until_s)

    # Later, a connection from a replica's host proves little: the replica may be the primary by now.
    was_brief = has_replicas and now_s < state.safe_until_s
    if was_brief or is_in_majority or has_lasted_without_leader(state.back_s, _RECONNECT_S):
        return replace(state, hold=Hold.NONE)
    return state


def _since(since_s: float | None, is_true: bool, now_s: float) -> float | None:
    if not is_true:
        return None
    return now_s if since_s is None else since_s
