"""What the group agrees on about itself: its version and replacements of members.

The record of a replacement (M4) follows the committed configurations, so it always shows what has happened. Whichever
member leads reads the state and makes the next change:

    ADD --new is a learner--> CATCH_UP --new votes--> REMOVE --old is removed--> DONE
    ADD, CATCH_UP --cancelled by an operator, or the learner was removed--> CANCELLED

A leader also makes other membership changes automatically. They are derived from the current state alone, in this
order: record a member's store id, continue a replacement, promote a learner (M3).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, Final

from services.consensus.core.errors import (
    ChangeBlocked,
    ReplacementUnknown,
    RequestIdReused,
    VersionNotSupported,
)
from services.consensus.core.raft.events import AddLearner, MemberChange, PromoteMember, RemoveMember, UpdateMember
from services.consensus.core.raft.model import (
    Configuration,
    MemberKind,
    RaftMember,
    configuration_of,
    decode_configuration,
    encode_configuration,
)
from services.consensus.core.raft.outputs import ChangeBlocker
from services.consensus.core.state.commands import BeginReplacement
from services.consensus.core.state.rows import GROUP_VERSIONS, REPLACEMENTS, Change, Row, delete, put
from services.shared.runtime.errors import DomainError

FIRST_GROUP_VERSION: Final = 1
MAX_GROUP_VERSION: Final = 1
"""Newest group version that this release supports. It increases with every command or behaviour that an older
release does not know."""
_ONLY: Final = 1


class GroupTable:
    """The version that the group has agreed on.

    Attributes:
        version: Active group version. Commands that need a newer one are not proposed, and stop a member that reads one
            (A3).
    """

    def __init__(self, rows: Mapping[str, Iterable[Any]]) -> None:
        self.version = max((version for _, version, _ in rows.get(GROUP_VERSIONS, ())), default=FIRST_GROUP_VERSION)
        self._version_index = max((index for _, _, index in rows.get(GROUP_VERSIONS, ())), default=0)

    def rows(self) -> dict[str, Sequence[Row]]:
        return {GROUP_VERSIONS: ((_ONLY, self.version, self._version_index),) if self._version_index else ()}

    def raise_version(self, index: int, version: int) -> tuple[tuple[Change, ...], int | DomainError]:
        """Activate a newer version, which cannot be undone; return the active version."""
        if version == self.version:
            return (), version
        if version < self.version:
            return (), VersionNotSupported(version, newest=self.version, present=self.version)
        self.version, self._version_index = version, index
        return (put(GROUP_VERSIONS, (_ONLY, version, index)),), version


MAX_ENDED: Final = 100
"""Maximum number of ended records; starting a replacement deletes the oldest."""


class ReplacementState(StrEnum):
    """The next change, or the result."""

    ADD = "add"
    CATCH_UP = "catch_up"
    REMOVE = "remove"
    DONE = "done"
    CANCELLED = "cancelled"

    @property
    def is_open(self) -> bool:
        return self not in (ReplacementState.DONE, ReplacementState.CANCELLED)


@dataclass(frozen=True, slots=True)
class MemberReplacement:
    """The replacement of one member by another, under the id of the request that started it."""

    replacement_id: str
    old_member_id: int
    new_member: RaftMember
    state: ReplacementState
    log_index: int
    begin_index: int

    def to_row(self) -> Row:
        return (
            self.replacement_id,
            self.old_member_id,
            encode_member(self.new_member),
            str(self.state),
            self.log_index,
            self.begin_index,
        )

    @classmethod
    def from_row(cls, replacement_id: str, old: int, new: str, state: str, index: int, begin: int) -> MemberReplacement:
        return cls(replacement_id, old, decode_member(new), ReplacementState(state), index, begin)


Changed = tuple[tuple[Change, ...], "MemberReplacement | DomainError"]


class ReplacementTable:
    """All replacements, at most one of them open."""

    def __init__(self, rows: Mapping[str, Iterable[Any]]) -> None:
        replacements = (MemberReplacement.from_row(*row) for row in rows.get(REPLACEMENTS, ()))
        self._records = {record.replacement_id: record for record in replacements}

    def get(self, replacement_id: str) -> MemberReplacement | None:
        return self._records.get(replacement_id)

    def open(self) -> MemberReplacement | None:
        return next((record for record in self._records.values() if record.state.is_open), None)

    def all(self) -> tuple[MemberReplacement, ...]:
        """Return all records, newest first."""
        return tuple(sorted(self._records.values(), key=lambda record: record.begin_index, reverse=True))

    def rows(self) -> dict[str, Sequence[Row]]:
        return {REPLACEMENTS: sorted(record.to_row() for record in self._records.values())}

    def begin(self, index: int, configuration: Configuration, command: BeginReplacement) -> Changed:
        """Start a replacement, unless another one is open; a repeated request changes nothing."""
        asked = MemberReplacement(
            command.replacement_id,
            command.old_member_id,
            decode_member(command.new_member),
            ReplacementState.ADD,
            log_index=index,
            begin_index=index,
        )
        known = self._records.get(asked.replacement_id)
        if known is not None:
            same = (known.old_member_id, known.new_member) == (asked.old_member_id, asked.new_member)
            return (), known if same else RequestIdReused(asked.replacement_id)
        if self.open() is not None:
            return (), ChangeBlocked(ChangeBlocker.CHANGE_OPEN)
        if configuration.find(asked.old_member_id) is None:
            return (), ChangeBlocked(ChangeBlocker.UNKNOWN_MEMBER)
        record = replace(asked, state=_state_in(configuration, asked))
        return (*self._put(record), *self._forget_oldest()), record

    def cancel(self, index: int, replacement_id: str) -> Changed:
        """Cancel a replacement, possible until the old member is being removed."""
        known = self._records.get(replacement_id)
        if known is None or known.state in (ReplacementState.REMOVE, ReplacementState.DONE):
            return (), ReplacementUnknown(replacement_id)
        if known.state is ReplacementState.CANCELLED:
            return (), known
        cancelled = replace(known, state=ReplacementState.CANCELLED, log_index=index)
        return self._put(cancelled), cancelled

    def follow(self, index: int, configuration: Configuration) -> tuple[Change, ...]:
        """Move the open replacement on to what a committed configuration shows."""
        record = self.open()
        if record is None:
            return ()
        state = _state_in(configuration, record)
        return () if state is record.state else self._put(replace(record, state=state, log_index=index))

    def _forget_oldest(self) -> tuple[Change, ...]:
        ended = [record for record in self.all() if not record.state.is_open]
        if len(ended) <= MAX_ENDED:
            return ()
        del self._records[ended[-1].replacement_id]
        return (delete(REPLACEMENTS, (ended[-1].replacement_id,)),)

    def _put(self, record: MemberReplacement) -> tuple[Change, ...]:
        self._records[record.replacement_id] = record
        return (put(REPLACEMENTS, record.to_row()),)


def encode_member(member: RaftMember) -> str:
    """Encode a member as text; equal members have equal texts."""
    return encode_configuration(configuration_of((member,))).decode("ascii")


def decode_member(text: str) -> RaftMember:
    return decode_configuration(text.encode("ascii")).members[0]


def _state_in(configuration: Configuration, record: MemberReplacement) -> ReplacementState:
    new = configuration.find(record.new_member.member_id)
    if new is None:
        return record.state if record.state is ReplacementState.ADD else ReplacementState.CANCELLED
    if new.kind is MemberKind.LEARNER:
        return ReplacementState.CATCH_UP
    if configuration.find(record.old_member_id) is None:
        return ReplacementState.DONE
    return ReplacementState.REMOVE


@dataclass(frozen=True, slots=True)
class PeerInfo:
    """What a member reported in its handshake: the UUID of its store, and the newest group version it supports."""

    incarnation: str
    version: int


@dataclass(frozen=True, slots=True)
class GroupFacts:
    """Input for the decision.

    Attributes:
        incarnations: Store ids from the handshakes, by member id, this member's included.
        replacement: The open replacement; None = none.
        auto_promote: Promote learners that were added to become voters.
    """

    configuration: Configuration
    incarnations: Mapping[int, str]
    replacement: MemberReplacement | None
    auto_promote: bool


def wanted_changes(seen: GroupFacts) -> Iterator[MemberChange]:
    """Yield the changes to try, most urgent first; only one can be made at a time (M2)."""
    for member in seen.configuration.members:
        incarnation = seen.incarnations.get(member.member_id, "")
        if not member.incarnation and incarnation:
            yield UpdateMember(replace(member, incarnation=incarnation))
    if seen.replacement is not None:
        yield from _next_step(seen.replacement)
    if seen.auto_promote:
        for member in seen.configuration.members:
            if member.kind is MemberKind.LEARNER and member.auto_promote:
                yield PromoteMember(member.member_id)


def _next_step(replacement: MemberReplacement) -> Iterator[MemberChange]:
    match replacement.state:
        case ReplacementState.ADD:
            yield AddLearner(replacement.new_member)
        case ReplacementState.CATCH_UP:
            yield PromoteMember(replacement.new_member.member_id)
        case ReplacementState.REMOVE:
            yield RemoveMember(replacement.old_member_id)


def newest_common_version(configuration: Configuration, spoken: Mapping[int, int]) -> int:
    """Return the newest group version that every voter supports, given that of each member; 0 = unknown for a voter."""
    return min((spoken.get(voter, 0) for voter in configuration.voters), default=0)


def removes_leader(replacement: MemberReplacement | None, leader: RaftMember | None) -> bool:
    """Return whether a replacement is about to remove the leader itself, which must transfer leadership first (M5)."""
    return (
        replacement is not None
        and leader is not None
        and replacement.state is ReplacementState.REMOVE
        and replacement.old_member_id == leader.member_id
    )
