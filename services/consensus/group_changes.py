"""What operators change about the group: its members, the leader, and the group version.

Every change is idempotent: if the group is already in the requested state, its current configuration is returned.
Temporary obstacles, such as a new leader or another uncommitted change, are waited out.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Final

from services.consensus.app import ConsensusApp
from services.consensus.core.errors import ChangeBlocked, MembersChanged, TransferRefused, VersionNotSupported
from services.consensus.core.raft.events import AddLearner, MemberChange, PromoteMember, RemoveMember, UpdateMember
from services.consensus.core.raft.membership import changed
from services.consensus.core.raft.model import NO_MEMBER, Configuration, MemberKind, RaftMember
from services.consensus.core.raft.outputs import ChangeBlocker, TransferOutcome
from services.consensus.core.raft.status import configuration_warnings
from services.consensus.core.raft.transfer import transfer_targets
from services.consensus.core.state.commands import RaiseGroupVersion
from services.consensus.core.state.group import PeerInfo, newest_common_version
from services.consensus.pending import MemberChangeRefused, NotLeading
from services.shared.runtime.errors import NoLeader

_TRANSIENT: Final = (ChangeBlocker.NOT_READY, ChangeBlocker.CHANGE_OPEN)
_LOOK_AGAIN_S: Final = 0.05
_RESULT_S: Final = 5.0
"""Time allowed for a transfer after the drain: the target's catch-up and its election."""


@dataclass(frozen=True, slots=True)
class GroupChange:
    """Result of a change: log index of the configuration (0 = only validated), and a sentence for each warning."""

    configuration: Configuration
    index: int
    warnings: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class TransferTarget:
    """The leader after a transfer, and its term; term 0 = the transfer was only validated."""

    leader: RaftMember | None
    term: int


class GroupChanges:
    """Membership changes, leadership transfers and changes of the group version, on the leader."""

    def __init__(self, app: ConsensusApp, peer_infos: Callable[[], Mapping[int, PeerInfo]], *, drain_s: float) -> None:
        """Create the use cases.

        Args:
            peer_infos: Returns what each member reported in its newest handshake, this one included, by id.
            drain_s: Longest wait for lease holders before a transfer.
        """
        self._app = app
        self._peer_infos = peer_infos
        self._drain_s = drain_s

    async def add(self, member: RaftMember, *, force: bool, validate_only: bool) -> GroupChange:
        """Add a member as a learner (M3)."""
        known = self._find(member.member_id)
        if known is not None and _same_place(known, member):
            return await self._present()
        return await self._change(lambda: AddLearner(member), force=force, validate_only=validate_only)

    async def promote(self, member_id: int, *, force: bool, validate_only: bool) -> GroupChange:
        """Promote a learner to a voter (M3)."""
        known = self._find(member_id)
        if known is not None and known.kind is MemberKind.VOTER:
            return await self._present()
        return await self._change(lambda: PromoteMember(member_id), force=force, validate_only=validate_only)

    async def remove(self, member_id: int, *, force: bool, validate_only: bool) -> GroupChange:
        """Remove a member. Ids are never reused, so an unknown id counts as already removed."""
        if self._find(member_id) is None:
            return replace(await self._present(), warnings=(f"no member has id {member_id}; nothing was changed",))
        return await self._change(lambda: RemoveMember(member_id), force=force, validate_only=validate_only)

    async def update(
        self,
        member_id: int,
        revise: Callable[[RaftMember], RaftMember],
        *,
        validate_only: bool,
        expected_index: int | None = None,
    ) -> GroupChange:
        """Change the attributes of a member; `revise` maps its current value to the new one.

        Raises:
            MembersChanged: The newest configuration has another log index than `expected_index`, unless that is None.
        """

        def make() -> UpdateMember:
            index = self._app.loop.status().configuration_index
            if expected_index not in (None, index):
                raise MembersChanged(index)
            return UpdateMember(revise(self.member(member_id)))

        known = self.member(member_id)
        if revise(known) == known:
            return await self._present()
        return await self._change(make, force=False, validate_only=validate_only)

    def member(self, member_id: int) -> RaftMember:
        """Return a member; raise `ChangeBlocked` if none has this id."""
        member = self._find(member_id)
        if member is None:
            raise ChangeBlocked(ChangeBlocker.UNKNOWN_MEMBER)
        return member

    async def transfer(
        self,
        target: int = NO_MEMBER,
        *,
        force: bool = False,
        hold_s: float = 0.0,
        unless_ready: bool = False,
        validate_only: bool = False,
    ) -> TransferTarget:
        """Make a member (`NO_MEMBER` = the fittest one) the leader unless it is already, or raise `TransferRefused`."""
        self._app.require_leader()
        loop = self._app.loop
        if target == self._app.identity.member_id:
            return TransferTarget(self._app.leader(), 0 if validate_only else loop.view.leadership.term)
        if validate_only:
            return TransferTarget(loop.view.configuration.find(self._successor(target)), 0)
        result = await loop.transfer(
            target,
            self._drain_s + _RESULT_S,
            drain_ns=round(self._drain_s * 1e9),
            force=force,
            hold_ns=round(hold_s * 1e9),
            unless_ready=unless_ready,
        )
        if result.outcome is TransferOutcome.NOT_LEADER:
            raise self._app.not_leader()
        if result.outcome is not TransferOutcome.DONE:
            raise TransferRefused(result.outcome)
        view = loop.view
        return TransferTarget(view.configuration.find(view.leadership.leader or result.leader), view.leadership.term)

    async def raise_version(self, version: int, *, validate_only: bool) -> int:
        """Activate a newer group version, 0 = the newest that every voter supports, or raise `VersionNotSupported`."""
        self._app.require_leader()
        present = self._app.loop.machine.group.version
        supported = {member_id: peer.version for member_id, peer in self._peer_infos().items()}
        newest = newest_common_version(self._app.loop.view.configuration, supported)
        wanted = version or max(newest, present)
        if wanted < present or wanted > max(newest, present):
            raise VersionNotSupported(wanted, newest=newest, present=present)
        if validate_only or wanted == present:
            return wanted
        return await self._app.ask(int, RaiseGroupVersion(wanted))

    def _successor(self, target: int) -> int:
        """Return the member that a transfer would select now."""
        status, now = self._app.loop.status(), self._app.loop.read_clock()
        fit = transfer_targets(
            status.peers, status.configuration, status.last_index, now - self._app.loop.timers.election_min
        )
        ids = [peer.member_id for peer in fit]
        if target != NO_MEMBER and target not in ids:
            raise TransferRefused(TransferOutcome.UNFIT_TARGET)
        if not ids:
            raise TransferRefused(TransferOutcome.NO_TARGET)
        return target or ids[0]

    async def _change(self, make: Callable[[], MemberChange], *, force: bool, validate_only: bool) -> GroupChange:
        """Make a change. It is computed again for each attempt, because other changes may have been made in between."""
        loop = self._app.loop
        deadline = loop.read_clock() + round(self._app.commit_s * 1e9)
        while True:
            self._app.require_leader()
            try:
                if validate_only:
                    return self._judge(make(), force=force)
                configuration = await loop.change_members(make(), self._app.commit_s, force=force)
                index = loop.machine.mark.configuration_index
                return GroupChange(configuration, index, configuration_warnings(configuration, loop.status().backend))
            except NotLeading:
                raise self._app.not_leader() from None
            except MemberChangeRefused as refusal:
                if refusal.blocker not in _TRANSIENT or loop.read_clock() > deadline:
                    raise ChangeBlocked(refusal.blocker) from None
            await loop.applied.wait_beyond(loop.applied.count, _LOOK_AGAIN_S)

    def _judge(self, change: MemberChange, *, force: bool) -> GroupChange:
        blocker = self._app.loop.judge_change(change, force=force)
        if blocker is not None:
            raise MemberChangeRefused(blocker)
        after = changed(change, self._app.loop.view.configuration, 0)
        return GroupChange(after, 0, configuration_warnings(after, self._app.loop.status().backend))

    async def _present(self) -> GroupChange:
        """Return the current configuration once it is committed."""
        status = self._app.loop.status()
        try:
            await self._app.loop.wait_applied(status.configuration_index, self._app.commit_s)
        except NotLeading:
            raise NoLeader from None
        return GroupChange(
            status.configuration,
            status.configuration_index,
            configuration_warnings(status.configuration, status.backend),
        )

    def _find(self, member_id: int) -> RaftMember | None:
        self._app.require_leader()
        return self._app.loop.view.configuration.find(member_id)


def _same_place(known: RaftMember, asked: RaftMember) -> bool:
    """Return whether a member exists with the requested identity and addresses; its role may differ."""
    return (known.name, known.raft_endpoint, known.api_endpoint) == (
        asked.name,
        asked.raft_endpoint,
        asked.api_endpoint,
    )
