"""Membership changes: which configuration is in force, and which change may be made next.

A configuration holds from the moment its entry is appended, and ends when that entry is truncated (M1). One change at
a time, of one voter at a time (M2): then majorities of neighbouring configurations overlap (thesis, 4.1).
"""

from collections.abc import Collection, Iterable
from copy import replace
from dataclasses import dataclass
from typing import Final

from services.consensus.core.raft.events import AddLearner, MemberChange, PromoteMember, RemoveMember, UpdateMember
from services.consensus.core.raft.model import (
    NEVER_LEADS,
    NO_MEMBER,
    Configuration,
    Entry,
    EntryKind,
    InvariantViolated,
    MemberKind,
    RaftMember,
    decode_configuration,
)
from services.consensus.core.raft.outputs import ChangeBlocker

MAX_VOTERS: Final = 7
CAUGHT_UP_ENTRIES: Final = 64
"""A peer at most this far behind the end of the log has caught up (M3)."""
CAUGHT_UP_ROUNDS: Final = 2
"""Consecutive rounds of heartbeats for which a learner must have been caught up before it votes (M3)."""


class Configurations:
    """The configurations of one member's log: the newest committed one, and those appended after it."""

    def __init__(self, committed: Configuration, index: int, entries: Iterable[Entry]) -> None:
        """Start from the committed configuration, at `index`, and the entries of the log behind it."""
        self._held: list[tuple[int, Configuration]] = [(index, committed)]
        self.appended(entry for entry in entries if entry.index > index)

    @property
    def newest(self) -> Configuration:
        return self._held[-1][1]

    @property
    def newest_index(self) -> int:
        """Its log index; 0 = bootstrap."""
        return self._held[-1][0]

    def has_later_member(self, member_id: int, index: int) -> bool:
        """Return whether a configuration that was committed after an index contains a member."""
        committed_index, committed = self._held[0]
        return index < committed_index and member_id in committed.ids

    def appended(self, entries: Iterable[Entry]) -> bool:
        """Apply the configurations among new entries, and return whether there was one."""
        configurations = [(entry.index, _decode(entry)) for entry in entries if entry.kind is EntryKind.CONFIG]
        self._held += configurations
        return bool(configurations)

    def truncated(self, from_index: int) -> bool:
        """Use the configuration before a truncated part of the log again; return whether it is a different one (M1)."""
        count = len(self._held)
        while self._held[-1][0] >= from_index and len(self._held) > 1:
            self._held.pop()
        return len(self._held) < count

    def committed(self, index: int) -> None:
        """Drop configurations that can never be in force again."""
        while len(self._held) > 1 and self._held[1][0] <= index:
            del self._held[0]


def _decode(entry: Entry) -> Configuration:
    try:
        return decode_configuration(entry.data)
    except ValueError as error:
        raise InvariantViolated("A3", f"entry {entry.index}: {error}") from error


@dataclass(frozen=True, slots=True)
class GroupView:
    """The facts that determine whether a leader allows a change.

    Attributes:
        ready: The NOOP of the leader's term is committed and applied (E12).
        change_open: The newest configuration is not committed yet.
        transferring: The leader is transferring its leadership.
        heard: Members heard within E and trusted, the leader included.
        caught_up: Members that were close to the end of the log for two rounds, with a healthy store (M3).
    """

    member_id: int
    configuration: Configuration
    ready: bool
    change_open: bool
    transferring: bool
    heard: Collection[int]
    caught_up: Collection[int]


def judge_change(change: MemberChange, view: GroupView, *, force: bool) -> ChangeBlocker | None:
    """Return what blocks a change; None = nothing (M2, M3, M5, M6).

    Args:
        force: Ignore the risks that an operator may accept: a quorum at risk, a learner that is behind.
    """
    if view.transferring:
        return ChangeBlocker.TRANSFER_RUNNING
    if not view.ready:
        return ChangeBlocker.NOT_READY
    if view.change_open:
        return ChangeBlocker.CHANGE_OPEN
    blocker = _unfit(change, view.configuration, view.member_id)
    if blocker is not None:
        return blocker
    after = changed(change, view.configuration, NO_MEMBER)
    if not any(member.votes and member.preference > NEVER_LEADS for member in after.members):
        return ChangeBlocker.LAST_VOTER
    if len(after.voters) > MAX_VOTERS:
        return ChangeBlocker.TOO_MANY_VOTERS
    return None if force else _risk(change, view, after)


def changed(change: MemberChange, configuration: Configuration, at_index: int) -> Configuration:
    """Return the configuration after a valid change; `at_index` is the index of the current one."""
    match change:
        case AddLearner(member):
            return configuration.with_member(replace(member, kind=MemberKind.LEARNER), at_index)
        case PromoteMember(member_id):
            return configuration.promoted(member_id, at_index)
        case RemoveMember(member_id):
            return configuration.without(member_id, at_index)
        case UpdateMember(member):
            known = configuration.find(member.member_id)
            assert known is not None, "the change is fit"
            return configuration.with_member(replace(member, kind=known.kind), at_index)


def _unfit(change: MemberChange, configuration: Configuration, leader: int) -> ChangeBlocker | None:
    """Return why a change is invalid for a configuration."""
    asked = change.member.member_id if isinstance(change, AddLearner | UpdateMember) else change.member_id
    known = configuration.find(asked)
    if isinstance(change, AddLearner):
        fresh = known is None and asked != NO_MEMBER and not _taken(change.member, configuration)
        return None if fresh else ChangeBlocker.ALREADY_MEMBER
    if known is None:
        return ChangeBlocker.UNKNOWN_MEMBER
    match change:
        case PromoteMember() if known.votes:
            return ChangeBlocker.ALREADY_MEMBER
        case RemoveMember() if asked == leader:
            return ChangeBlocker.LEADER_ITSELF
        case UpdateMember(member) if _taken(member, configuration):
            return ChangeBlocker.ALREADY_MEMBER
    return None


def _taken(member: RaftMember, configuration: Configuration) -> bool:
    """Return whether another member has the name or an endpoint of this one; empty values do not count."""
    return any(
        other.member_id != member.member_id
        and (
            member.name == other.name != ""
            or member.raft_endpoint == other.raft_endpoint != ""
            or member.api_endpoint == other.api_endpoint != ""
        )
        for other in configuration.members
    )


def _risk(change: MemberChange, view: GroupView, after: Configuration) -> ChangeBlocker | None:
    if isinstance(change, PromoteMember) and change.member_id not in view.caught_up:
        return ChangeBlocker.NOT_CAUGHT_UP
    touches_voters = after.voters != view.configuration.voters
    if touches_voters and sum(voter in view.heard for voter in after.voters) < after.quorum_need:
        return ChangeBlocker.QUORUM_AT_RISK
    return None
