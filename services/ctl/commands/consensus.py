"""`primacy node`: the Raft group, its members and its leader."""

import contextlib
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any, TypedDict

import typer
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.recovery.v1 import health_pb2

from services.ctl.arguments import (
    PlanOption,
    RequestIdOption,
    parse_optional_span,
    parse_request_id,
)
from services.ctl.client import GET_STATUS, GROUP, HEALTH, CallFailed, Suite, get_health
from services.ctl.command import OptionGroup, command
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession
from services.ctl.text import line, strong
from services.ctl.views.upgrade import list_protection_changes
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.narration.causes import list_causes
from services.shared.runtime.clock import wall_now
lazy from services.ctl.views.consensus import (
    changed_lines,
    group_lines,
    leadership_line,
    leads_line,
    member_lines,
)

MemberArgument = Annotated[str, typer.Argument(metavar="MEMBER", help="A member: its name or its id.")]
ForceOption = Annotated[bool, typer.Option("--force", help="Make the change even if it was refused as risky.")]
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the node, as in its certificate.")]
IdOption = Annotated[
    int, typer.Option("--id", min=0, help="Member id, never used before. Default: a random one, which is shown.")
]
RaftOption = Annotated[str, typer.Option(metavar="HOST:PORT", help="HOST:PORT for the other members.")]
ApiOption = Annotated[str, typer.Option(metavar="HOST:PORT", help="HOST:PORT of its API.")]
RecoveryOption = Annotated[
    str, typer.Option(metavar="HOST:PORT", help="HOST:PORT of the recovery service on its node.")
]
SiteOption = Annotated[str, typer.Option(help="Data centre.")]
PreferenceOption = Annotated[int, typer.Option(min=0, max=100, help="Preference as leader; 0 = votes but never leads.")]


@dataclass(frozen=True, slots=True)
class NewMember(OptionGroup):
    """The member to add."""

    member: pb.Member

    @classmethod
    def of(
        cls,
        name: NameArgument,
        raft_endpoint: RaftOption,
        api_endpoint: ApiOption,
        recovery_endpoint: RecoveryOption = "",
        member_id: IdOption = 0,
        site: SiteOption = "",
        preference: PreferenceOption = 50,
    ) -> NewMember:
        return cls(
            pb.Member(
                member_id=member_id,
                name=name,
                raft_endpoint=raft_endpoint,
                api_endpoint=api_endpoint,
                recovery_endpoint=recovery_endpoint,
                site=site,
                preference=preference,
            )
        )


@dataclass(frozen=True, slots=True)
class RequestOptions(OptionGroup):
    """The options of all changes that can be repeated; `fields` are the same in their requests."""

    fields: dict[str, Any]

    @classmethod
    def of(cls, plan: PlanOption = False, request_id: RequestIdOption = "") -> RequestOptions:
        """Parse the options; raise `CtlError` if the request id is not a UUID."""
        return cls({"validate_only": plan, "request_id": parse_request_id(request_id)})


async def leader_status(suite: Suite) -> pb.GetStatusResponse:
    """Return the leader's status, the most complete one, else that of another member, or raise `CtlError`."""
    seen = await suite.first(GET_STATUS, await suite.current() or suite.nodes)
    if seen.role != pb.ROLE_LEADER and seen.leader.api_endpoint:
        with contextlib.suppress(CallFailed):
            seen = await suite.at(seen.leader.api_endpoint, GET_STATUS)
    return seen if seen.role == pb.ROLE_LEADER else await suite.first(GET_STATUS)


async def find_member(suite: Suite, text: str) -> pb.Member:
    """Return the member with a name or id, or raise `CtlError`."""
    status = await leader_status(suite)
    matches = [member for member in status.members if text in (member.name, str(member.member_id))]
    if not matches:
        names = ", ".join(f"{member.name} ({member.member_id})" for member in status.members)
        raise CtlError(f"no member has the name or id {text!r}; the group has {names or 'no members'}", Exit.NOT_FOUND)
    return matches[0]


@command(timeout="2s")
async def status(session: CommandSession[pb.GetStatusResponse]) -> Exit:
    """Show the status of the group as seen by its leader.

    Shows the leader and its lease, how many voters may still be lost, and for each member its lag, last contact, round
    trip, clock and store; then problems and warnings. If the leader does not respond, shows another member's view. Exit
    code 5 if there is a problem.
    """
    response = await leader_status(session.suite)
    if not response.blockers:  # During an outage, a further call would only delay the answer.
        response.warnings.extend(await _disk_warnings(session.suite))
    session.show(lambda: group_lines(response), response)
    return Exit.WRONG if response.blockers else Exit.OK


async def _disk_warnings(suite: Suite) -> list[str]:
    """Return the disks that recovery reports as nearly full, if it responds. A store is `ok` until a write fails."""
    call = HEALTH.call(lambda stub: stub.GetHealth, health_pb2.GetHealthRequest(page_size=1))
    try:
        health = await suite.first(call, await suite.current() or suite.nodes)
    except CtlError:
        return []
    causes = list_causes(health.fleet.conditions)
    return [cause.evidence for cause in causes if cause.reason == "node-disk-nearly-full"]


class Members(TypedDict):
    members: Sequence[pb.Member]
    configuration_index: str


@command(timeout="2s")
async def list_members(session: CommandSession[Members]) -> None:
    """List the members: name, id, kind, endpoints, site, preference."""
    response = await leader_status(session.suite)
    value: Members = {"members": list(response.members), "configuration_index": str(response.configuration_index)}
    session.show(lambda: member_lines(response.members), value)


@command(timeout="5s")
async def watch(session: CommandSession[pb.WatchLeaderResponse]) -> None:
    """Show changes of leader, term and members as seen by one member, until Ctrl-C."""
    async for message in session.suite.watch(GROUP.stream(lambda stub: stub.WatchLeader, pb.WatchLeaderRequest())):
        if not message.progress:
            _show(session, message)


def _show(session: CommandSession[pb.WatchLeaderResponse], message: pb.WatchLeaderResponse) -> None:
    session.show(lambda: [leadership_line(message, wall_now())], message)


@command(timeout="10s")
async def add_member(
    new: NewMember,
    options: RequestOptions,
    session: CommandSession[pb.AddMemberResponse],
    learner: Annotated[
        bool, typer.Option("--learner", help="Keep it as a learner: it does not become a voter automatically.")
    ] = False,
    force: ForceOption = False,
) -> None:
    """Add a member by its endpoints, where `primacy join` is not used.

    It becomes a voter as soon as it has caught up. Start it with PRIMACY_CONSENSUS_MEMBER_ID set to its id, before or
    after this command.
    """
    request = pb.AddMemberRequest(member=new.member, auto_promote=not learner, force=force, **options.fields)
    done = await session.suite.leader(GROUP.call(lambda stub: stub.AddMember, request))
    _show_change(session, f"{new.member.name} was added as member {done.member_id}", request, done)


@command(timeout="10s")
async def promote_learner(
    options: RequestOptions,
    session: CommandSession[pb.PromoteMemberResponse],
    member: MemberArgument,
    force: ForceOption = False,
) -> None:
    """Promote a learner to a voter. Refused until it has caught up."""
    target = await find_member(session.suite, member)
    request = pb.PromoteMemberRequest(member_id=target.member_id, force=force, **options.fields)
    done = await session.suite.leader(GROUP.call(lambda stub: stub.PromoteMember, request))
    _show_change(session, f"{target.name} is now a voter", request, done)


@command(timeout="10s")
async def remove(
    options: RequestOptions,
    session: CommandSession[pb.RemoveMemberResponse],
    member: MemberArgument,
    force: ForceOption = False,
) -> None:
    """Remove a member permanently: its id is never reused. To remove the leader, transfer leadership first."""
    target = await find_member(session.suite, member)
    request = pb.RemoveMemberRequest(member_id=target.member_id, force=force, **options.fields)
    done = await session.suite.leader(GROUP.call(lambda stub: stub.RemoveMember, request))
    _show_change(session, f"{target.name} was removed", request, done)


@command(timeout="10s")
async def update(
    options: RequestOptions,
    session: CommandSession[pb.UpdateMemberResponse],
    member: MemberArgument,
    raft_endpoint: RaftOption = "",
    api_endpoint: ApiOption = "",
    recovery_endpoint: RecoveryOption = "",
    site: SiteOption = "",
    preference: Annotated[
        int | None, typer.Option(min=0, max=100, help="Preference as leader; 0 = votes but never leads.")
    ] = None,
) -> None:
    """Change the attributes of a member; omitted options leave them unchanged."""
    if not any((raft_endpoint, api_endpoint, recovery_endpoint, site)) and preference is None:
        raise CtlError("nothing to change; use --preference, --site or an endpoint", Exit.USAGE)
    target = await find_member(session.suite, member)
    change = pb.Member(
        member_id=target.member_id,
        raft_endpoint=raft_endpoint,
        api_endpoint=api_endpoint,
        recovery_endpoint=recovery_endpoint,
        site=site,
        preference=preference,
    )
    request = pb.UpdateMemberRequest(member=change, **options.fields)
    done = await session.suite.leader(GROUP.call(lambda stub: stub.UpdateMember, request))
    _show_change(session, f"{target.name} was updated", request, done)


def _show_change(session: CommandSession[Any], text: str, request: Any, done: Any) -> None:
    session.show(lambda: changed_lines(text, done.members, done.warnings, request.validate_only), done)


@command(timeout="15s")
async def transfer(
    session: CommandSession[pb.TransferLeadershipResponse],
    member: Annotated[
        str, typer.Argument(metavar="MEMBER", help="New leader: name or id; default: the most suitable member.")
    ] = "",
    hold: Annotated[
        str, typer.Option(metavar="DURATION", help="Keep the former leader from campaigning for this time.")
    ] = "",
    force: ForceOption = False,
    plan: PlanOption = False,
) -> None:
    """Transfer leadership, without losing a lease in between.

    A running recovery first finishes its step, and continues on the new leader's node.
    """
    target = (await find_member(session.suite, member)).member_id if member else 0
    request = pb.TransferLeadershipRequest(
        member_id=target, hold=parse_optional_span(hold), force=force, validate_only=plan
    )
    call = GROUP.call(lambda stub: stub.TransferLeadership, request)
    done = await session.suite.leader(call, is_repeatable=plan or bool(member))  # The next leader would transfer again.
    session.show(lambda: [leads_line(done.leader, done.term, plan)], done)


@command(timeout="10s")
async def raise_version(
    session: CommandSession[pb.RaiseGroupVersionResponse],
    version: Annotated[
        int, typer.Argument(metavar="VERSION", help="Default: the newest that every voter supports.")
    ] = 0,
    plan: PlanOption = False,
) -> None:
    """Activate a newer group version, once all members have been upgraded.

    This cannot be undone: members that do not support it can no longer participate. It first lists the clusters whose
    protection changes with that version. With --plan, it does so at any time during an upgrade.
    """
    if (await session.suite.first(GET_STATUS)).group_version < MAX_GROUP_VERSION:
        await _warn_of_changes(session.suite)
    request = pb.RaiseGroupVersionRequest(version=version, validate_only=plan)
    done = await session.suite.leader(GROUP.call(lambda stub: stub.RaiseGroupVersion, request))
    verb = "would use" if plan else "uses"
    session.show(lambda: [line(f"the group {verb} version ", strong(str(done.version)))], done)


async def _warn_of_changes(suite: Suite) -> None:
    """Write to the standard error, so that a script with `--output json` logs the list too."""
    try:
        changes = list(list_protection_changes((await get_health(suite, "")).clusters))
    except CtlError as error:
        changes = [f"the clusters whose protection changes could not be listed: {error}"]
    sys.stderr.writelines(f"primacy: {change}\n" for change in changes)
