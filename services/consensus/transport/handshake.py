"""The handshake at the start of a stream: identifies the peer, and decides whether to accept it (W1).

Both sides send a hello. A caller outside this member's configuration is accepted only if it has a newer configuration:
it may be the leader of a group behind which this member lags (E7). Any node could claim that, so with TLS a certificate
without the name of a member is accepted only while no known member leads. A caller that a committed configuration has
removed gets `Removed` as an answer (M7).
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from primacy.consensus.v1 import raft_pb2 as pb

from services.consensus.core.raft.model import NO_MEMBER, NO_MEMBERS, Configuration, RaftMember
from services.shared.group_version import MIN_GROUP_VERSION
from services.shared.runtime.errors import DomainError

PROTOCOL: Final = 1


@dataclass
class PeerRefused(DomainError):
    """The caller is not a member of this group, or this member cannot communicate with it (W1)."""

    problem: str

    def __str__(self) -> str:
        return self.problem


@dataclass
class VersionMismatch(PeerRefused):
    """The caller does not support the active group version: an older release."""

    group_version: int


@dataclass
class StoreForgotten(PeerRefused):
    """The caller has a different store than before: its former promises and acknowledgements are lost."""


@dataclass
class MemberRemoved(PeerRefused):
    """The caller was removed from the group (M7) by the committed configuration at this log index."""

    term: int
    configuration_index: int


@dataclass(frozen=True, slots=True)
class KnownGroup:
    """What this member knows of its group: the newest configuration in the log (M1), and the newest applied one."""

    term: int = 0
    newest: Configuration = NO_MEMBERS
    newest_index: int = 0
    committed: Configuration = NO_MEMBERS
    committed_index: int = 0
    group_version: int = MIN_GROUP_VERSION
    leader: int = NO_MEMBER

    @property
    def is_led(self) -> bool:
        """Whether a member of either configuration leads."""
        return self.find(self.leader) is not None

    @property
    def names(self) -> frozenset[str]:
        """Names of the members of both configurations."""
        return frozenset(member.name for member in (*self.newest.members, *self.committed.members))

    def find(self, member_id: int) -> RaftMember | None:
        """Return a member of either configuration."""
        return self.newest.find(member_id) or self.committed.find(member_id)

    def was_removed(self, member_id: int, its_index: int) -> bool:
        """Return whether a caller with configurations up to `its_index` was certainly removed from the group."""
        if not self.committed.members:
            return False
        known = member_id in self.newest.ids or member_id in self.committed.ids
        return not known and its_index <= self.committed_index


class Handshake:
    """Creates and checks hellos, and stores what other members reported."""

    def __init__(
        self,
        myself: pb.Hello,
        group_id: str,
        view: Callable[[], KnownGroup],
        adopt: Callable[[str], None],
    ) -> None:
        """Create the handshake of a member.

        Args:
            myself: What its hellos report about this member; the other fields differ between hellos.
            group_id: Its group; empty = it waits to be added to one.
            adopt: Called once with the id of the group that this member joins.
        """
        self.group_id = group_id
        self.introductions: dict[int, pb.Hello] = {}
        self._myself = myself
        self._view = view
        self._adopt = adopt

    def make(
        self, to_member_id: int, stream_kind: pb.Hello.StreamKind.ValueType = pb.Hello.STREAM_KIND_UNSPECIFIED
    ) -> pb.Hello:
        hello = pb.Hello(
            protocol_min=PROTOCOL,
            protocol_max=PROTOCOL,
            group_id=self.group_id,
            to_member_id=to_member_id,
            stream_kind=stream_kind,
            configuration_index=self._view().newest_index,
        )
        hello.MergeFrom(self._myself)
        return hello

    def check(self, hello: pb.Hello, certified_names: frozenset[str] | None) -> pb.Hello:
        """Check the hello of a caller with these certified names (None = no TLS), or raise `PeerRefused`."""
        self._check_address(hello)
        member = self._check_membership(hello)
        if certified_names is not None:
            self._check_certificate(hello, member, certified_names)
        self._check_incarnation(hello, member)
        self._check_versions(hello)
        if not self.group_id:
            self.group_id = hello.group_id
            self._adopt(hello.group_id)
        self.introductions[hello.member_id] = hello
        return hello

    def check_answer(self, hello: pb.Hello, member_id: int) -> pb.Hello:
        """Check the hello of the called member, as `check` does; the channel has already verified its certificate."""
        if hello.member_id != member_id:
            raise PeerRefused(f"expected member {member_id}, but member {hello.member_id} answered")
        return self.check(hello, None)

    def recheck(self, hello: pb.Hello, certified_names: frozenset[str] | None = None) -> None:
        """Raise `PeerRefused` if an accepted caller no longer belongs to the group, or has turned out not to."""
        member = self._check_membership(hello)
        if certified_names is not None:
            self._check_certificate(hello, member, certified_names)

    def _check_address(self, hello: pb.Hello) -> None:
        myself = self._myself.member_id
        if not hello.protocol_min <= PROTOCOL <= hello.protocol_max:
            raise PeerRefused(
                f"protocol {hello.protocol_min}..{hello.protocol_max} is not supported; this member needs {PROTOCOL}"
            )
        if not hello.group_id:
            raise PeerRefused("the hello has no group id")
        if self.group_id and hello.group_id != self.group_id:
            raise PeerRefused(
                f"this is group {self.group_id}, not {hello.group_id}: check that `members` is the same on all nodes"
            )
        if hello.to_member_id != myself:
            raise PeerRefused(f"this is member {myself}, not {hello.to_member_id}: check the endpoints in `members`")
        if hello.member_id in (0, myself):
            raise PeerRefused(f"invalid id {hello.member_id} of the caller: it is 0 or the id of this member")

    def _check_membership(self, hello: pb.Hello) -> RaftMember | None:
        view, member_id = self._view(), hello.member_id
        if not view.was_removed(member_id, hello.configuration_index):
            return view.find(member_id)
        if not hello.configuration_index:
            raise PeerRefused(f"member {member_id} does not belong to this group: add it first")
        raise MemberRemoved(
            f"member {member_id} was removed from the group", term=view.term, configuration_index=view.committed_index
        )

    def _check_certificate(self, hello: pb.Hello, member: RaftMember | None, names: frozenset[str]) -> None:
        if member is not None:
            if member.name not in names:
                raise PeerRefused(f"the certificate does not belong to member {member.name}")
            return
        view = self._view()
        if view.is_led and not view.names & names:
            raise PeerRefused(f"the certificate of member {hello.member_id} does not belong to a known member")

    def _check_incarnation(self, hello: pb.Hello, member: RaftMember | None) -> None:
        known = self.introductions.get(hello.member_id)
        expected = member.incarnation if member is not None else ""
        if not expected and known is not None:
            expected = known.incarnation
        if expected and hello.incarnation != expected:
            raise StoreForgotten(
                f"member {hello.member_id} had store {expected}, not {hello.incarnation}: "
                "it lost its promises and acknowledgements; replace it with a new member"
            )

    def _check_versions(self, hello: pb.Hello) -> None:
        oldest, newest = hello.group_version_min, hello.group_version_max
        spoken = self._view().group_version
        if not oldest <= spoken <= newest:
            problem = f"the group uses version {spoken}, but member {hello.member_id} supports only {oldest}..{newest}"
            if newest < MIN_GROUP_VERSION:
                problem += ": it runs primacy 0.3.0 or older; upgrade it"
            raise VersionMismatch(problem, spoken)
