"""The version that the group has agreed on, and the membership changes that a leader makes automatically."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Any, Final

from services.consensus.core.errors import VersionNotSupported
from services.consensus.core.raft.events import MemberChange, PromoteMember, UpdateMember
from services.consensus.core.raft.model import Configuration, MemberKind
from services.consensus.core.state.rows import GROUP_VERSIONS, Change, Row, put
from services.shared.group_version import FIRST_GROUP_VERSION, MIN_GROUP_VERSION
from services.shared.runtime.errors import DomainError

_ONLY: Final = 1


class GroupTable:
    """The version that the group has agreed on.

    Attributes:
        logged_version: The version that the log has activated. Only this one is stored and compared with an entry that
            raises it, so that an old log, which goes from 1 to 2 to 3, gives the same rows and digests as before.
    """

    def __init__(self, rows: Mapping[str, Iterable[Any]]) -> None:
        stored = max(rows.get(GROUP_VERSIONS, ()), default=(_ONLY, FIRST_GROUP_VERSION, 0))
        self.logged_version: int = stored[1]
        self._version_index: int = stored[2]

    @property
    def version(self) -> int:
        """Active version. Commands that need a newer one are not proposed, and stop a member that reads one (A3)."""
        return max(self.logged_version, MIN_GROUP_VERSION)

    def rows(self) -> dict[str, Sequence[Row]]:
        return {GROUP_VERSIONS: ((_ONLY, self.logged_version, self._version_index),) if self._version_index else ()}

    def raise_version(self, index: int, version: int) -> tuple[tuple[Change, ...], int | DomainError]:
        """Activate a newer version, which cannot be undone; return the active version."""
        if version == self.logged_version:
            return (), version
        if version < self.logged_version:
            return (), VersionNotSupported(version, newest=self.logged_version, present=self.logged_version)
        self.logged_version, self._version_index = version, index
        return (put(GROUP_VERSIONS, (_ONLY, version, index)),), version


@dataclass(frozen=True, slots=True)
class PeerInfo:
    """What a member reported in its handshake: the UUID of its store, and the newest group version it supports."""

    incarnation: str
    version: int


def wanted_changes(
    configuration: Configuration, incarnations: Mapping[int, str], *, auto_promote: bool
) -> Iterator[MemberChange]:
    """Yield the changes to try, most urgent first; only one can be made at a time (M2).

    Args:
        incarnations: Store ids from the handshakes, by member id, this member's included.
        auto_promote: Promote learners that were added to become voters (M3).
    """
    for member in configuration.members:
        incarnation = incarnations.get(member.member_id, "")
        if not member.incarnation and incarnation:
            yield UpdateMember(replace(member, incarnation=incarnation))
    if auto_promote:
        for member in configuration.members:
            if member.kind is MemberKind.LEARNER and member.auto_promote:
                yield PromoteMember(member.member_id)


def newest_common_version(configuration: Configuration, spoken: Mapping[int, int]) -> int:
    """Return the newest group version that every voter supports, given that of each member; 0 = unknown for a voter."""
    return min((spoken.get(voter, 0) for voter in configuration.voters), default=0)
