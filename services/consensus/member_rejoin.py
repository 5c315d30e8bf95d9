"""Lets a member whose store cannot be trusted rejoin at an operator's request, with an empty store and a new id.

    quarantined --a request, while the other voters are healthy--> store set aside, process restarts under a new id
    restarted --the old id is still a member--> it is removed --> the new id is added --> a learner like any other

Every step can be repeated, and the store alone shows the progress: a store whose id differs from the one in the
settings, and that has not joined a group yet, is in the second line. Until it has joined, the member calls the API of
the others like any client. Giving up the old store loses nothing more, because a quarantined member neither votes nor
acknowledges. If an operator has removed the member, it stays out: it only rejoins while the group still has a member of
its name.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

import grpc
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.consensus.v1 import consensus_pb2_grpc as pb_grpc

from services.consensus.api.convert_group import member_from_proto, member_to_proto
from services.consensus.core.errors import RejoinRefused
from services.consensus.core.raft.model import (
    NO_MEMBERS,
    Configuration,
    MemberKind,
    RaftMember,
    StoreHealth,
    configuration_of,
)
from services.consensus.member_loop import MemberLoop
from services.consensus.transport.peers import open_peer_channel
from services.shared.runtime.callers import forwarded_caller
from services.shared.runtime.grpc_client import end_if_cancelled
from services.shared.runtime.settings import ServiceSettings
from services.shared.runtime.status import parse_error
from services.shared.runtime.system import new_uuid

log = logging.getLogger(__name__)

ROUND_S: Final = 1.0
"""Interval between checks of the group."""


class GroupNotReached(Exception):
    """No leader was found, or the call was refused. `str()` gives the reason."""


@dataclass(frozen=True, slots=True)
class GroupSeen:
    """State of the group according to a leader with a valid lease.

    Attributes:
        unfit: Ids of members that are silent, quarantined, or cannot write to their store.
        changing: A member replacement or a leadership transfer is in progress.
    """

    configuration: Configuration
    unfit: frozenset[int] = frozenset()
    changing: bool = False


def member_named(group: GroupSeen, name: str) -> RaftMember | None:
    """Return the group's member with the name of this node."""
    return next((member for member in group.configuration.members if member.name == name), None)


def rejoin_blocker(group: GroupSeen, member_id: int, name: str) -> str:
    """Return why a member whose store cannot be trusted must not restart with an empty one now; empty = it may.

    The store is given up only while every other voter is healthy, so that everything ever committed is in their stores.
    """
    known = member_named(group, name)
    if known is None:
        return f"no member is named {name}: it was removed from the group"
    if known.member_id != member_id and known.member_id not in group.unfit:
        return f"{name} already has a healthy successor, member {known.member_id}"
    unfit = [
        member.name or f"member {member.member_id}"
        for member in group.configuration.members
        if member.votes and member.name != name and member.member_id in group.unfit
    ]
    if unfit:
        return f"unhealthy members: {', '.join(unfit)}"
    return "a membership change or leadership transfer is in progress" if group.changing else ""


class Rejoin:
    """Starts a rejoin on request, and completes it after the restart."""

    def __init__(
        self,
        loop: MemberLoop,
        caller: RemoteGroup,
        myself: RaftMember,
        listed: Configuration,
        replace_store: Callable[[str], None],
        *,
        store_replaced: bool,
        signs: bool = False,
    ) -> None:
        """Create the task.

        Args:
            myself: This member according to its settings, under its current id.
            listed: Members in the settings; asked in addition to those in the store.
            replace_store: Stops this member and starts it again with an empty store; takes the reason.
            store_replaced: The store is an empty one that replaced an untrusted one.
            signs: The node has a signing key, which ends with its member id.
        """
        self._loop = loop
        self._caller = caller
        self._myself = myself
        self._listed = listed
        self._replace_store = replace_store
        self._store_replaced = store_replaced
        self._signs = signs
        self._reported = ""

    async def ask(self, *, force: bool, validate_only: bool) -> str:
        """Start a rejoin at an operator's request; return why the store cannot be trusted.

        Args:
            force: Ignore the state of the group.
            validate_only: Only check whether it would be possible.

        Raises:
            RejoinRefused: The store is healthy, or the group is not.
        """
        why = self._problem()
        if not why:
            raise RejoinRefused("its store is healthy; use `primacy consensus replace` to move the member")
        if self._signs:
            raise RejoinRefused(
                "a new member needs new keys; stop the node, empty its data directory, "
                f"and run `primacy join --replace {self._myself.name}` with a token of `primacy invite`"
            )
        blocker = "" if force else await self._blocker()
        if blocker:
            raise RejoinRefused(
                f"{blocker}; fix this first, or force it and risk losing data that only the old store has"
            )
        if not validate_only:
            log.warning("consensus.rejoin_started", extra={"problem": why, "member": self._myself.member_id})
            self._replace_store(why)
        return why

    async def run(self) -> None:
        """Enter the group if the store was replaced; runs until cancelled in that case."""
        while self._store_replaced:
            try:
                if not self._problem() and self._loop.view.configuration == NO_MEMBERS:
                    await self._enter()
            except GroupNotReached as error:
                self._report(str(error))
            await asyncio.sleep(ROUND_S)

    def _problem(self) -> str:
        """Return why this member cannot take part with its current store; empty = it can."""
        status = self._loop.status()
        if not status.quarantine and status.removed:
            return "the member lost its store, and was then removed again after it had rejoined"
        return status.quarantine

    async def _blocker(self) -> str:
        try:
            return rejoin_blocker(await self._fetch_group(), self._myself.member_id, self._myself.name)
        except GroupNotReached as error:
            return str(error)

    async def _enter(self) -> None:
        group = await self._fetch_group()
        if self._myself.member_id in group.configuration.ids:
            return  # The handshake is still in progress.
        former = member_named(group, self._myself.name)
        if former is not None and former.member_id not in group.unfit:
            self._report(f"the group still counts member {former.member_id} as healthy")
            return
        if former is not None:
            # Keep the attributes that operators have changed since the member was created.
            self._myself = replace(former, member_id=self._myself.member_id)
            await self._caller.remove(former.member_id)
            log.info("consensus.former_member_removed", extra={"member": former.member_id})
        await self._caller.add(replace(self._myself, kind=MemberKind.LEARNER, auto_promote=True))
        log.info("consensus.rejoined", extra={"member": self._myself.member_id})

    async def _fetch_group(self) -> GroupSeen:
        members = (*self._listed.members, *self._loop.view.configuration.members)
        known = {member.api_endpoint: member for member in members}
        known.pop(self._myself.api_endpoint, None)
        return await self._caller.fetch_group(Configuration(tuple(known.values())))

    def _report(self, why_not: str) -> None:
        """Log once why the member cannot rejoin."""
        if why_not != self._reported:
            log.warning("consensus.rejoin_blocked", extra={"problem": why_not})
        self._reported = why_not


_LOOK_S: Final = 1.0
_CHANGE_S: Final = 10.0
_SILENT: Final = timedelta(seconds=3)
"""A member without contact to its leader for this long counts as unhealthy; covers a few elections between regions."""
_USABLE: Final = frozenset(health.value for health in StoreHealth if health.usable)


class RemoteGroup:
    """Calls the group for a member that does not belong to it now. Every method raises `GroupNotReached`."""

    def __init__(self, settings: ServiceSettings) -> None:
        self._settings = settings
        self._leader = RaftMember(0)

    async def fetch_group(self, known: Configuration) -> GroupSeen:
        """Return the state of the group as reported by its leader; `known` are members that can be asked."""
        asked: set[str] = set()
        waiting = list(known.members)
        while waiting:
            member = waiting.pop(0)
            if not member.api_endpoint or member.api_endpoint in asked:
                continue
            asked.add(member.api_endpoint)
            try:
                status = await self._status(member)
            except GroupNotReached:
                continue
            if status.role == pb.ROLE_LEADER and status.HasField("leader_lease_valid_for"):
                self._leader = member
                return group_seen(status)
            waiting.insert(0, member_from_proto(status.leader))
        raise GroupNotReached(
            f"no leader found; members asked: {', '.join(sorted(asked)) or 'none, because no member is known'}"
        )

    async def remove(self, member_id: int) -> None:
        """Remove a member; no effect if the id is unknown."""
        async with self._stub(self._leader) as stub:
            request = pb.RemoveMemberRequest(request_id=str(new_uuid()), member_id=member_id)
            await stub.RemoveMember(request, timeout=_CHANGE_S, metadata=forwarded_caller())

    async def add(self, member: RaftMember) -> None:
        """Add a learner that becomes a voter later; no effect if it exists."""
        async with self._stub(self._leader) as stub:
            request = pb.AddMemberRequest(
                request_id=str(new_uuid()), member=member_to_proto(member), auto_promote=member.auto_promote
            )
            await stub.AddMember(request, timeout=_CHANGE_S, metadata=forwarded_caller())

    async def _status(self, member: RaftMember) -> pb.GetStatusResponse:
        async with self._stub(member) as stub:
            return await stub.GetStatus(pb.GetStatusRequest(), timeout=_LOOK_S)

    @contextlib.asynccontextmanager
    async def _stub(self, member: RaftMember) -> AsyncIterator[pb_grpc.GroupServiceAsyncStub]:
        channel = open_peer_channel(member.api_endpoint, member.name, self._settings)
        try:
            yield pb_grpc.GroupServiceStub(channel)
        except grpc.aio.AioRpcError as error:
            end_if_cancelled()
            raise GroupNotReached(f"{member.name or member.api_endpoint}: {parse_error(error).message}") from error
        finally:
            await channel.close()


def group_seen(status: pb.GetStatusResponse) -> GroupSeen:
    """Convert a leader's status to the state of its group."""
    members = configuration_of(map(member_from_proto, status.members))
    unfit = frozenset(peer.member.member_id for peer in status.peers if not _is_healthy(peer))
    return GroupSeen(members, unfit, changing=bool(status.replacements) or status.draining)


def _is_healthy(peer: pb.PeerStatus) -> bool:
    heard = peer.HasField("last_contact") and peer.last_contact.ToTimedelta() <= _SILENT
    return heard and not peer.quarantined and peer.store_health in _USABLE
