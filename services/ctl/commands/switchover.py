"""`primacy switchover`, `failover`, `server rejoin` and `server rebuild`: recoveries that an operator starts."""

from contextlib import suppress
from operator import attrgetter
from typing import Annotated, Any

import typer
from primacy.consensus.v1 import primary_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.ctl.arguments import (
    CatchUpOption,
    ClusterArgument,
    ExpectEpochOption,
    ForceOption,
    FullPlanOption,
    PlanOption,
    ReasonOption,
    RequestIdOption,
    SkipHooksOption,
    WaitOption,
    WaitTimeoutOption,
    YesOption,
    parse_endpoint,
    parse_instance,
    parse_optional_span,
    parse_request_id,
    parse_seconds,
)
from services.ctl.client import PRIMARIES, RECOVERY, Call, Suite, expected_epoch
from services.ctl.command import command
from services.ctl.failure import CtlError, Exit
from services.ctl.prompt import can_ask
from services.ctl.session import CommandSession, requester
lazy from services.ctl.commands.plan import KINDS, show_offline_plan, show_plan
lazy from services.ctl.commands.recoveries import RecoveryOrPlan, show_started
lazy from services.ctl.confirmation import bind, confirm_plan, dry_run
lazy from services.ctl.views.impact import impact_lines
lazy from services.ctl.views.plan import plan_lines, run_plan_line
lazy from services.shared.narration.impact import gives_up_data

ExpectSuccessorOption = Annotated[
    str,
    typer.Option(
        "--expect-successor",
        "--expect-target",
        metavar="HOST:PORT",
        help="The new primary that --plan showed; refuse if it cannot be promoted.",
    ),
]


@command(timeout="10s")
async def switchover(
    session: CommandSession[RecoveryOrPlan],
    cluster: ClusterArgument,
    successor: Annotated[
        str, typer.Option("--to", metavar="HOST:PORT|NAME", help="The new primary: a direct replica, or a standby.")
    ] = "",
    choose: Annotated[bool, typer.Option("--choose", help="Select the best replica.")] = False,
    start: Annotated[
        bool, typer.Option("--start/--no-start", help="Whether the old primary replicates afterwards.")
    ] = True,
    wait_for_writes: Annotated[
        str,
        typer.Option(
            "--wait-for-writes", metavar="DURATION", help="Wait this long for a long write, while others go on."
        ),
    ] = "",
    catch_up: CatchUpOption = "",
    reason: ReasonOption = "",
    skip_hooks: SkipHooksOption = False,
    force: ForceOption = False,
    plan: PlanOption = False,
    full: FullPlanOption = False,
    expect_successor: ExpectSuccessorOption = "",
    expect_epoch: ExpectEpochOption = None,
    wait: WaitOption = True,
    wait_timeout: WaitTimeoutOption = "10m",
    request_id: RequestIdOption = "",
) -> Exit:
    """Replace a healthy primary with one of its replicas, without losing data.

    Everything is checked before writes are blocked. If anything fails before the promotion, all changes are rolled back
    and the old primary accepts writes again. Exit code 0 if it succeeded, 5 if a replica or a router does not follow
    the new primary, 1 if it failed or was cancelled; `outage` is the time in which applications could not commit.
    """
    # The new primary needs about as long to apply a long write.
    writes_s = 2 * parse_seconds(wait_for_writes) if wait_for_writes else 0
    wait_s = parse_seconds(wait_timeout) + writes_s if wait else None
    request = pb.StartSwitchoverRequest(
        request_id=parse_request_id(request_id),
        cluster=cluster,
        successor=parse_endpoint(successor) if ":" in successor else "",
        standby="" if ":" in successor else successor,
        choose_successor=choose,
        start_replication=start,
        wait_for_writes=parse_optional_span(wait_for_writes),
        catch_up_timeout=parse_optional_span(catch_up),
        owner=requester(),
        reason=reason,
        skip_hooks=skip_hooks,
        force=force,
        validate_only=plan,
        expected_successor=parse_endpoint(expect_successor) if expect_successor else "",
        expected_epoch=await expected_epoch(session.suite, cluster, expect_epoch),
    )
    call = RECOVERY.call(lambda stub: stub.StartSwitchover, request)
    if not (plan or expect_successor or request_id):
        await _announce_successor(session, call, yes=False)
    return await _show(session, await session.suite.leader(call), request.expected_epoch, wait_s, full=full)


@command(timeout="10s")
async def failover(
    session: CommandSession[RecoveryOrPlan],
    cluster: Annotated[
        str,
        typer.Argument(metavar="CLUSTER", help="Cluster: its id, exact alias, or the HOST:PORT that has failed."),
    ],
    successor: Annotated[
        str,
        typer.Option(
            "--to", metavar="HOST:PORT|NAME", help="The new primary, or a standby; default: the best replica."
        ),
    ] = "",
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Accept a loss that the policy forbids, for this failover only.")
    ] = False,
    if_failed: Annotated[
        bool, typer.Option("--if-failed", help="Only if the server has failed; with --plan, as if it had.")
    ] = False,
    snapshot: Annotated[
        str, typer.Option(metavar="FILE", help="With --plan: for the topology in a file; - for standard input.")
    ] = "",
    kind: Annotated[
        str, typer.Option("--kind", metavar="KIND", help=f"With --plan: for another recovery: {', '.join(KINDS)}.")
    ] = "",
    catch_up: CatchUpOption = "",
    reason: ReasonOption = "",
    skip_hooks: SkipHooksOption = False,
    yes: YesOption = False,
    plan: PlanOption = False,
    full: FullPlanOption = False,
    expect_successor: ExpectSuccessorOption = "",
    expect_epoch: ExpectEpochOption = None,
    wait: WaitOption = True,
    wait_timeout: WaitTimeoutOption = "10m",
    request_id: RequestIdOption = "",
) -> Exit:
    """Replace a primary without waiting for it, or show the plan for that.

    Ignores downtimes and the cooldown. If the primary responds, it is made read-only first, but the command does not
    wait until its replicas have all its transactions: the possible loss is shown, and at a terminal it asks
    before it gives up data. For a healthy primary, use `primacy switchover`.

    With --if-failed, it is refused unless primacy has found a failure that it can recover. It then starts the recovery
    that primacy would start itself, also that of a server with replicas below the primary, or of a read-only primary.

    --plan shows why each replica is chosen or refused, the steps, and the possible loss. With --if-failed, it is the
    plan of the automatic failover, and needs only the role viewer. The file for --snapshot is written by `primacy
    topology --output json`, and may have a `policy`; hooks and stores are only known to running nodes.

    Exit code 0 if it succeeded, 5 if a replica was lost or another one than --to was promoted, 1 if it failed, was
    cancelled or is impossible.
    """
    wait_s = parse_seconds(wait_timeout) if wait else None
    if (snapshot or kind) and not plan:
        raise CtlError("--snapshot and --kind need --plan", Exit.USAGE)
    if kind and kind not in KINDS:
        raise CtlError(f"unknown kind {kind!r}; use one of {', '.join(KINDS)}", Exit.USAGE)
    if accept_loss and (if_failed or snapshot or kind):
        raise CtlError("--accept-loss cannot be combined with --if-failed, --snapshot or --kind", Exit.USAGE)
    if snapshot:
        show_offline_plan(session, snapshot, cluster, kind, successor, full=full)
        return Exit.OK
    if plan and (if_failed or kind):
        return await show_plan(session, await _failed_server(session.suite, cluster), kind, successor, full=full)
    if if_failed:
        if successor or expect_successor:
            raise CtlError("--if-failed cannot be combined with --to or --expect-successor", Exit.USAGE)
        recovery = pb.StartRecoveryRequest(
            request_id=parse_request_id(request_id),
            catch_up_timeout=parse_optional_span(catch_up),
            instance=await _failed_server(session.suite, cluster, request_id),
            owner=requester(),
            reason=reason,
            skip_hooks=skip_hooks,
        )
        recovery.expected_epoch = await expected_epoch(session.suite, recovery.instance, expect_epoch)
        start = RECOVERY.call(lambda stub: stub.StartRecovery, recovery)
        await confirm_plan(session, start, attrgetter("plan.impact"), skip=yes or bool(request_id))
        return await show_started(session, (await session.suite.leader(start)).recovery, wait_s)
    request = pb.StartFailoverRequest(
        request_id=parse_request_id(request_id),
        cluster=cluster,
        successor=parse_endpoint(successor) if ":" in successor else "",
        standby="" if ":" in successor else successor,
        accept_loss=accept_loss,
        catch_up_timeout=parse_optional_span(catch_up),
        owner=requester(),
        reason=reason,
        skip_hooks=skip_hooks,
        validate_only=plan,
        expected_successor=parse_endpoint(expect_successor) if expect_successor else "",
        expected_epoch=await expected_epoch(session.suite, cluster, expect_epoch),
    )
    call = RECOVERY.call(lambda stub: stub.StartFailover, request)
    if not (plan or expect_successor or request_id):
        await _announce_successor(session, call, yes=yes or accept_loss)
    return await _show(session, await session.suite.leader(call), request.expected_epoch, wait_s, full=full)


async def _failed_server(suite: Suite, name: str, request_id: str = "") -> str:
    """Return the server that `HOST:PORT` names, or else the published primary of a cluster; or raise `CtlError`.

    A repeated request means the server of its first attempt, which that attempt may have replaced.
    """
    if ":" in name:
        return parse_endpoint(name)
    request = primary_pb2.GetPrimaryRequest(cluster=name, allow_stale=True)
    primary = (await suite.first(PRIMARIES.call(lambda stub: stub.GetPrimary, request))).primary
    if request_id:
        with suppress(CtlError):
            lookup = RECOVERY.call(lambda stub: stub.GetRecovery, pb.GetRecoveryRequest(recovery_id=request_id))
            if (first := (await suite.first(lookup)).recovery).cluster_id == primary.cluster_id:
                return first.instance
    return primary.endpoint


async def _announce_successor(session: CommandSession[RecoveryOrPlan], call: Call[Any], *, yes: bool) -> None:
    """Show the plan of a promotion, and make its replica the expected successor. At a terminal, bind all of it.

    Not for a request that may be a repetition: its plan would be that of a second promotion.
    """
    plan, request = (await dry_run(session, call)).plan, call.request
    if plan.successor and not plan.refusal:  # Otherwise the request itself is refused, and recorded as an attempt.
        request.expected_successor = plan.successor
        session.show_progress(*impact_lines(plan.impact))
    if not yes and can_ask(session.output):
        bind(request, plan.impact, asks=gives_up_data(plan.impact))


async def _show(
    session: CommandSession[RecoveryOrPlan], answer: Any, epoch: int, wait_s: float | None, *, full: bool
) -> Exit:
    """Show the recovery that a request has started, or else its plan."""
    if answer.HasField("recovery"):
        return await show_started(session, answer.recovery, wait_s)
    plan = answer.plan
    is_possible = bool(plan.successor) and not plan.refusal
    how_to_run = [run_plan_line(epoch, plan.successor if plan.impact.primary_changes else "")] if is_possible else []
    session.show(lambda: plan_lines(plan, how_to_run=how_to_run, full=full), {"plan": plan})
    return Exit.OK if is_possible or plan.impact.changes_nothing else Exit.REFUSED


@command(timeout="10s")
async def rejoin(
    session: CommandSession[RecoveryOrPlan],
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="The former primary or lost replica.")],
    reason: ReasonOption = "",
    plan: PlanOption = False,
    full: FullPlanOption = False,
    expect_epoch: ExpectEpochOption = None,
    wait: WaitOption = True,
    wait_timeout: WaitTimeoutOption = "10m",
    request_id: RequestIdOption = "",
) -> Exit:
    """Let a former primary or a lost replica replicate from the current primary again.

    It is made read-only first. If it has errant transactions, it stays detached: see `primacy server rebuild`. Exit
    code 0 if it applies the primary's transactions, 1 if not.
    """
    limit_s = parse_seconds(wait_timeout)
    request = pb.StartRejoinRequest(
        request_id=parse_request_id(request_id), instance=parse_endpoint(instance), owner=requester(), reason=reason
    )
    if plan:  # A viewer may see it.
        return await show_plan(session, request.instance, "rejoin", full=full)
    request.expected_epoch = await expected_epoch(session.suite, request.instance, expect_epoch)
    call = RECOVERY.call(lambda stub: stub.StartRejoin, request)
    await confirm_plan(session, call, attrgetter("plan.impact"), skip=bool(request_id))
    answer = await session.suite.leader(call)
    return await _show(session, answer, request.expected_epoch, limit_s if wait else None, full=full)


@command(timeout="10s")
async def rebuild(
    session: CommandSession[RecoveryOrPlan],
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="The server whose data is replaced.")],
    cluster: Annotated[
        str, typer.Option("--cluster", metavar="CLUSTER", help="The cluster that a blank server joins.")
    ] = "",
    from_primary: Annotated[
        bool, typer.Option("--from-primary", help="Copy from the primary, even if a replica is healthy.")
    ] = False,
    reason: ReasonOption = "",
    yes: YesOption = False,
    plan: PlanOption = False,
    full: FullPlanOption = False,
    expect_epoch: ExpectEpochOption = None,
    wait: WaitOption = True,
    wait_timeout: WaitTimeoutOption = "24h",
    request_id: RequestIdOption = "",
) -> Exit:
    """Replace all data of a server with a copy, and make it a replica of the primary.

    Its errant transactions are exported first; if that fails, its data is kept. The copy comes from a healthy replica,
    or else from the primary. After an interruption, run the command again. Exit code 0 if the server replicates, 1 if
    not.
    """
    limit_s = parse_seconds(wait_timeout)
    request = pb.StartRebuildRequest(
        request_id=parse_request_id(request_id),
        instance=parse_endpoint(instance),
        owner=requester(),
        cluster=cluster,
        primary_donor=from_primary,
        reason=reason,
        validate_only=plan,
        expected_epoch=await expected_epoch(session.suite, cluster or str(parse_instance(instance)), expect_epoch),
    )
    call = RECOVERY.call(lambda stub: stub.StartRebuild, request)
    await confirm_plan(session, call, attrgetter("plan.impact"), skip=yes or plan)
    answer = await session.suite.leader(call)
    return await _show(session, answer, request.expected_epoch, limit_s if wait else None, full=full)
