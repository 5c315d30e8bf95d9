"""`primacy pause`, `resume`, `adopt`, `server forget`, and the commands below `cluster` that change its record."""

import asyncio
from collections.abc import Sequence
from operator import attrgetter
from typing import Annotated, Any, Final

import typer
from primacy.recovery.v1 import cluster_pb2 as pb
from primacy.recovery.v1 import recovery_pb2
from primacy.topology.v1 import topology_pb2

from services.ctl.arguments import (
    ClusterArgument,
    ExpectEpochOption,
    PlanOption,
    ReasonOption,
    YesOption,
    parse_endpoint,
    parse_optional_span,
    parse_request_id,
)
from services.ctl.client import CLUSTERS, RECOVERY, expected_epoch
from services.ctl.command import command
from services.ctl.failure import CtlError, Exit
from services.ctl.prompt import can_ask, confirm, require_consent
from services.ctl.session import CommandSession, continues, requester
from services.ctl.text import indent, line, strong, wrapped
from services.shared.group.preemption import PREEMPTED_BY
lazy from services.ctl.commands.recoveries import Progress, follow, outcome
lazy from services.ctl.confirmation import confirm_plan, dry_run
lazy from services.ctl.views.cluster import declaration_lines, standbys_lines
lazy from services.ctl.views.impact import consequence_lines

_RECOVERY_OPEN: Final = "RECOVERY_OPEN"
_AGAIN_S: Final = 1.0
_IMPACT: Final = attrgetter("declaration.impact")

RecordSession = CommandSession[pb.Declaration]
AcceptLossOption = Annotated[
    bool, typer.Option("--accept-loss", help="Give up transactions that the new primary lacks; --plan lists them.")
]
UndoSettingsOption = Annotated[
    bool | None,
    typer.Option(
        "--undo-settings/--keep-settings",
        help="Undo the settings that depend on primacy, such as starting read-only. Default: ask; in a script, keep.",
    ),
]

partner = typer.Typer(help="Declare that two servers of a cluster are meant to be co-primaries.", no_args_is_help=True)
upstream = typer.Typer(help="Channels from outside a cluster, such as imports.", no_args_is_help=True)
standby = typer.Typer(help="Standby clusters: read-only copies, such as in another region.", no_args_is_help=True)
UpstreamOption = Annotated[
    str | None, typer.Option("--channel", metavar="NAME", help="Name of the channel. Default: the only upstream.")
]


async def _declare(session: RecordSession, request: Any) -> None:
    method = request.DESCRIPTOR.name.removesuffix("Request")
    response: Any = await session.suite.leader(CLUSTERS.call(lambda stub: getattr(stub, method), request))
    session.show(lambda: declaration_lines(response.declaration, is_plan=request.validate_only), response.declaration)


@command(timeout="10s")
async def pause(
    session: RecordSession,
    cluster: ClusterArgument,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="Reason, for the record.")],
    duration: Annotated[
        str, typer.Option("--for", "--duration", metavar="DURATION", help="Default: until `primacy resume`.")
    ] = "",
) -> None:
    """Stop failovers, fences and repairs in a cluster, to change its roles by hand.

    The recorded primary is still kept writable: it is reopened after a restart, and commits without a replica if the
    policy allows that. The status is a warning. If the pause expires, the recorded roles apply again; only `primacy
    resume` records your changes.
    """
    span = parse_optional_span(duration)
    await _declare(session, pb.PauseClusterRequest(cluster=cluster, duration=span, owner=requester(), reason=reason))


@command(timeout="30s")
async def resume(
    session: RecordSession,
    cluster: ClusterArgument,
    accept_loss: AcceptLossOption = False,
    reason: ReasonOption = "",
    plan: PlanOption = False,
) -> None:
    """End the pause of a cluster, and record its only writable member as the primary.

    Exit code 1 if several members are writable, or if a loss of transactions is not accepted.
    """
    request = pb.ResumeClusterRequest(
        cluster=cluster, accept_loss=accept_loss, owner=requester(), reason=reason, validate_only=plan
    )
    call = CLUSTERS.call(lambda stub: stub.ResumeCluster, request)
    await confirm_plan(session, call, _IMPACT, skip=accept_loss or plan)
    await _declare(session, request)


@command(timeout="60s")
async def force_writes(
    session: RecordSession,
    cluster: ClusterArgument,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="Reason, for the record.")],
    plan: PlanOption = False,
    yes: YesOption = False,
) -> None:
    """Let the primary write although the nodes have lost their quorum. Be sure that the other nodes are off.

    Until a leader returns, a surviving node lets the primary commit without a replica, opens it after a restart, and
    keeps its route. If the other nodes are only cut off, they may promote a replica, and you get a split brain. Exit
    code 1 if the node has a leader, or another server may be the primary.
    """
    request = pb.ForceWritesRequest(cluster=cluster, owner=requester(), reason=reason, validate_only=True)
    call = CLUSTERS.call(lambda stub: stub.ForceWrites, request)
    nodes = await session.suite.current() or session.suite.nodes  # If a majority responds, it refuses.
    declaration = (await session.suite.first(call, nodes)).declaration
    if not plan:
        session.show_progress(*wrapped(consequence_lines(declaration.impact)))
        if not yes and can_ask(session.output):
            require_consent("Are the hosts of the other nodes off?")
        request.validate_only = False
        declaration = (await session.suite.first(call, nodes)).declaration
    session.show(lambda: declaration_lines(declaration, is_plan=plan), declaration)


@command(timeout="60s")
async def adopt(
    session: RecordSession,
    instance: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="The primary, or a member without a running source.")
    ],
    accept_loss: AcceptLossOption = False,
    reason: ReasonOption = "",
    plan: PlanOption = False,
    expect_epoch: ExpectEpochOption = None,
) -> None:
    """Choose the primary of a cluster: a server that was promoted by hand, or the present one.

    The other writers are made read-only first. All members then rejoin below the chosen server, except those with
    transactions that it lacks. Exit code 1 if there are or may be such transactions, unless you accept their loss. If
    the primary changes, the hooks that follow a failover are called.
    """
    request = pb.AdoptPrimaryRequest(
        instance=parse_endpoint(instance), accept_loss=accept_loss, owner=requester(), reason=reason, validate_only=plan
    )
    request.expected_epoch = await expected_epoch(session.suite, request.instance, expect_epoch)
    call = CLUSTERS.call(lambda stub: stub.AdoptPrimary, request)
    await confirm_plan(session, call, _IMPACT, skip=accept_loss or plan)
    await _declare(session, request)


@command(timeout="30s")
async def split(
    session: RecordSession,
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="A member without a source.")],
    name: Annotated[str, typer.Option("--name", metavar="NEW", help="Name of the new cluster.")],
    reason: ReasonOption = "",
    plan: PlanOption = False,
) -> None:
    """Make a server and the replicas below it a cluster of their own. No server is changed."""
    request = pb.SplitClusterRequest(
        instance=parse_endpoint(instance), alias=name, owner=requester(), reason=reason, validate_only=plan
    )
    await _declare(session, request)


@command(partner, "set", timeout="10s")
async def set_partner(
    session: RecordSession,
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="A direct replica of the primary.")],
    reason: ReasonOption = "",
) -> None:
    """Declare the co-primary of a cluster. It is not fenced if it is writable. No server is changed."""
    endpoint = parse_endpoint(instance)
    await _declare(session, pb.SetPartnerRequest(cluster=endpoint, instance=endpoint, reason=reason))


@command(partner, "unset", timeout="10s")
async def unset_partner(session: RecordSession, cluster: ClusterArgument, reason: ReasonOption = "") -> None:
    """Declare that a cluster has no co-primary."""
    await _declare(session, pb.SetPartnerRequest(cluster=cluster, reason=reason))


@command(upstream, "accept", timeout="30s")
async def accept_upstream(
    session: RecordSession,
    cluster: ClusterArgument,
    channel: UpstreamOption = None,
    password_name: Annotated[
        str, typer.Option(metavar="NAME", help="The nodes have its password in `upstream-NAME`. Default: its user.")
    ] = "",
    login_check: Annotated[
        bool | None,
        typer.Option(
            "--login-check/--no-login-check",
            help="The nodes log in to its source to check their password. Default: as before, at first on.",
        ),
    ] = None,
    reason: ReasonOption = "",
    plan: PlanOption = False,
) -> None:
    """Let a channel from outside the cluster move with the role of the primary.

    Its present options are recorded; repeat the command after changing them. Exit code 1 if it could not continue on
    another server, such as without GTIDs.
    """
    request = pb.AcceptUpstreamRequest(
        cluster=cluster,
        channel=channel,
        password_name=password_name,
        skip_login_check=None if login_check is None else not login_check,
        reason=reason,
        validate_only=plan,
    )
    await _declare(session, request)


@command(upstream, "remove", timeout="30s")
async def remove_upstream(
    session: RecordSession,
    cluster: ClusterArgument,
    channel: UpstreamOption = None,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Discard transactions that were received and not applied.")
    ] = False,
    reason: ReasonOption = "",
    plan: PlanOption = False,
) -> None:
    """End an import: delete its channel from every member. The imported data stays."""
    request = pb.RemoveUpstreamRequest(
        cluster=cluster, channel=channel, accept_loss=accept_loss, reason=reason, validate_only=plan
    )
    await _declare(session, request)


@command(standby, "set", timeout="60s")
async def set_standby(
    session: RecordSession,
    servers: Annotated[
        str, typer.Argument(metavar="STANDBY", help="Another cluster; or a replica, with the servers below it.")
    ],
    cluster: Annotated[str, typer.Option("--of", metavar="CLUSTER", help="The cluster to follow.")],
    name: Annotated[
        str, typer.Option("--name", metavar="NAME", help="Name of the standby. Default: that of the other cluster.")
    ] = "",
    rebuild: Annotated[
        bool,
        typer.Option("--rebuild", help="Replace its data with a copy if it has taken writes; --plan lists them."),
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="With --rebuild on MariaDB: confirm that it has been a copy of the cluster.")
    ] = False,
    reason: ReasonOption = "",
    plan: PlanOption = False,
) -> Exit:
    """Make servers a standby, which follows the primary of a cluster and is promoted only by request.

    The primary of the standby is made read-only, and attached. Exit code 1 if it has transactions that the cluster
    lacks, or if a server has no GTIDs. With --rebuild, these transactions are exported and discarded, and the servers
    are copied one by one; after an interruption, run the command again. `primacy switchover CLUSTER --to NAME` promotes
    the standby.
    """
    request = pb.SetStandbyRequest(
        cluster=cluster,
        standby=servers,
        name=name,
        owner=requester(),
        reason=reason,
        rebuild=rebuild,
        force=force,
        validate_only=plan,
    )
    response = await session.suite.leader(CLUSTERS.call(lambda stub: stub.SetStandby, request))
    declaration = response.declaration
    if plan or not response.to_rebuild:
        session.show(lambda: declaration_lines(declaration, is_plan=plan), declaration)
        return Exit.OK
    for effect in declaration.effects:
        session.show_progress(line(effect))
    again = pb.SetStandbyRequest(cluster=declaration.cluster_id, standby=response.name, owner=requester(), rebuild=True)
    copied = (topology_pb2.ROLE_DIVERGED, topology_pb2.ROLE_COPYING)
    named = {response.to_rebuild, *(member.endpoint for member in declaration.members if member.role in copied)}
    while response.to_rebuild:
        if response.to_rebuild not in named:
            raise CtlError(
                f"{response.to_rebuild} has diverged meanwhile, and was not replaced: check it with --plan, then repeat"
                " the command",
                Exit.REFUSED,
            )
        await _rebuild_member(session, response.to_rebuild, reason)
        response = await _when_idle(session, again)
    declaration.effects.append(f"{response.name} replicates from {cluster} again")
    declaration.ClearField("members")
    declaration.members.extend(response.declaration.members)
    session.show(lambda: declaration_lines(declaration, is_plan=False), declaration)
    return Exit.OK


async def _rebuild_member(session: RecordSession, endpoint: str, reason: str) -> None:
    """Rebuild a server unless another recovery is open, and show the progress; raise `CtlError` if that fails."""
    request = recovery_pb2.StartRebuildRequest(
        request_id=parse_request_id(""), instance=endpoint, owner=requester(), reason=reason
    )
    try:
        started = await session.suite.leader(RECOVERY.call(lambda stub: stub.StartRebuild, request))
    except CtlError as error:
        if error.reason == _RECOVERY_OPEN:
            return  # The caller waits for its end, and asks what is left.
        raise
    progress, recovery = Progress(session), started.recovery
    session.show_progress(line(f"the rebuild of {endpoint} has started: recovery ", strong(recovery.recovery_id)))
    with continues(f"the rebuild of {endpoint} continues; run the command again for the other servers"):
        async for recovery in follow(session.suite, started.recovery.recovery_id):
            progress.show(recovery.steps)
    if recovery.cancelled_by.startswith(PREEMPTED_BY):  # For example, when the previous copy ends a degradation.
        session.show_progress(line(f"{recovery.cancelled_by} has interrupted this copy, so it is repeated"))
    elif outcome(recovery) is not Exit.OK:
        raise CtlError(f"{endpoint} was not rebuilt: {recovery.error}; this command continues there", Exit.REFUSED)


async def _when_idle(session: RecordSession, request: pb.SetStandbyRequest) -> pb.SetStandbyResponse:
    """Return the response once no recovery is open in the cluster."""
    while True:
        try:
            return await session.suite.leader(CLUSTERS.call(lambda stub: stub.SetStandby, request))
        except CtlError as error:
            if error.reason != _RECOVERY_OPEN:
                raise
        await asyncio.sleep(_AGAIN_S)


@command(standby, "unset", timeout="60s")
async def unset_standby(
    session: RecordSession,
    name: Annotated[str, typer.Argument(metavar="STANDBY", help="Name of the standby.")],
    alias: Annotated[
        str, typer.Option("--name", metavar="NEW", help="Name of the new cluster. Default: the same.")
    ] = "",
    reason: ReasonOption = "",
    plan: PlanOption = False,
) -> None:
    """Make a standby a cluster of its own. Its primary loses its channel, and stays read-only."""
    request = pb.UnsetStandbyRequest(standby=name, alias=alias, owner=requester(), reason=reason, validate_only=plan)
    await _declare(session, request)


@command(standby, "show", timeout="30s")
async def show_standbys(
    session: CommandSession[pb.GetStandbysResponse],
    cluster: Annotated[str, typer.Argument(metavar="CLUSTER", help="A cluster, or the name of its standby.")],
) -> None:
    """Read the servers, and show what the promotion of each standby would lose."""
    request = pb.GetStandbysRequest(cluster=cluster)
    response = await session.suite.leader(CLUSTERS.call(lambda stub: stub.GetStandbys, request))
    session.show(lambda: standbys_lines(cluster, response), response)


def offer_undoing(session: CommandSession[Any], effects: Sequence[str]) -> bool:
    """Show the dry run of a request that forgets servers; return whether a person wants their settings undone."""
    session.show_progress(line("plan; nothing was changed yet:"), *indent([line(effect) for effect in effects]))
    return confirm("Undo these settings?")


async def _forget(
    session: RecordSession, request: pb.ForgetMembersRequest, *, undo_settings: bool | None, yes: bool
) -> None:
    call = CLUSTERS.call(lambda stub: stub.ForgetMembers, request)
    await confirm_plan(session, call, _IMPACT, skip=yes or request.validate_only)
    if undo_settings is None and not request.validate_only and can_ask(session.output):
        planned = await dry_run(session, call)
        undo_settings = planned.settings_remain and offer_undoing(session, planned.declaration.effects)
    request.owner, request.undo_settings = requester(), bool(undo_settings)
    await _declare(session, request)


@command(timeout="30s")
async def forget_server(
    session: RecordSession,
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT")],
    undo_settings: UndoSettingsOption = None,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Give up writes that the primary has lost, and only it may have.")
    ] = False,
    reason: ReasonOption = "",
    yes: YesOption = False,
    plan: PlanOption = False,
) -> None:
    """End the membership of a server, and stop monitoring it, even if it is a seed.

    It lists the settings of primacy that the server keeps. `primacy discover` adds it again. Exit code 1 if it still
    replicates from its cluster, or is the primary.
    """
    request = pb.ForgetMembersRequest(
        instance=parse_endpoint(instance), reason=reason, accept_loss=accept_loss, validate_only=plan
    )
    await _forget(session, request, undo_settings=undo_settings, yes=yes)


@command(timeout="30s")
async def forget_cluster(
    session: RecordSession,
    cluster: ClusterArgument,
    undo_settings: UndoSettingsOption = None,
    reason: ReasonOption = "",
    plan: PlanOption = False,
) -> None:
    """Stop monitoring all servers of a cluster, even its seeds.

    It lists the settings of primacy that they keep. Unless these are undone, the primary may be read-only after its
    next restart. `primacy discover` adds the servers again.
    """
    request = pb.ForgetMembersRequest(cluster=cluster, reason=reason, validate_only=plan)
    await _forget(session, request, undo_settings=undo_settings, yes=False)
