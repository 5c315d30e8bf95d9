"""`primacy switchover`, `failover`, `recover`, `rejoin` and `rebuild`: recoveries that an operator starts."""

from __future__ import annotations

import copy
from typing import Annotated, Any, TypeVar

import typer
from primacy.recovery.v1 import recovery_pb2 as pb
from primacy.recovery.v1 import recovery_pb2_grpc

from services.ctl.arguments import (
    CatchUpOption,
    ExpectEpochOption,
    ForceOption,
    FullPlanOption,
    PlanOption,
    ReasonOption,
    RequestIdOption,
    SkipHooksOption,
    WaitOption,
    WaitTimeoutOption,
    parse_endpoint,
    parse_instance,
    parse_optional_span,
    parse_request_id,
    parse_seconds,
)
from services.ctl.client import RECOVERY, Method, expected_epoch
from services.ctl.commands.recoveries import show_started
from services.ctl.failure import Exit
from services.ctl.session import CommandSession, command, requester
from services.ctl.text import line, strong
from services.ctl.views.plan import plan_lines, run_plan_line, warning_lines

_RequestT = TypeVar("_RequestT", bound=pb.StartSwitchoverRequest | pb.StartFailoverRequest)

ClusterArgument = Annotated[str, typer.Argument(metavar="CLUSTER", help="Cluster: its id, exact alias, or any member.")]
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
    session: CommandSession,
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
    if not (plan or expect_successor or request_id):
        await _announce_successor(session, lambda stub: stub.StartSwitchover, request)
    answer = await session.suite.leader(RECOVERY.call(lambda stub: stub.StartSwitchover, request))
    return await _show(session, answer, request.expected_epoch, wait_s, full=full)


@command(timeout="10s")
async def failover(
    session: CommandSession,
    cluster: Annotated[
        str,
        typer.Argument(metavar="CLUSTER", help="Cluster: its id, exact alias, or the HOST:PORT of its dead primary."),
    ],
    successor: Annotated[
        str,
        typer.Option(
            "--to", metavar="HOST:PORT|NAME", help="The new primary, or a standby; default: the best replica."
        ),
    ] = "",
    catch_up: CatchUpOption = "",
    reason: ReasonOption = "",
    skip_hooks: SkipHooksOption = False,
    plan: PlanOption = False,
    full: FullPlanOption = False,
    expect_successor: ExpectSuccessorOption = "",
    expect_epoch: ExpectEpochOption = None,
    wait: WaitOption = True,
    wait_timeout: WaitTimeoutOption = "10m",
    request_id: RequestIdOption = "",
) -> Exit:
    """Force a failover, whether or not the primary is dead.

    Ignores downtimes and anti-flapping. If the primary responds, it is made read-only first, but the command does not
    wait until its replicas have all its transactions: the possible loss is shown. For a healthy primary, use `primacy
    switchover`. Exit code 0 if it succeeded, 5 if a replica was lost or another one than --to was promoted, 1 if it
    failed or was cancelled.
    """
    wait_s = parse_seconds(wait_timeout) if wait else None
    request = pb.StartFailoverRequest(
        request_id=parse_request_id(request_id),
        cluster=cluster,
        successor=parse_endpoint(successor) if ":" in successor else "",
        standby="" if ":" in successor else successor,
        catch_up_timeout=parse_optional_span(catch_up),
        owner=requester(),
        reason=reason,
        skip_hooks=skip_hooks,
        validate_only=plan,
        expected_successor=parse_endpoint(expect_successor) if expect_successor else "",
        expected_epoch=await expected_epoch(session.suite, cluster, expect_epoch),
    )
    if not (plan or expect_successor or request_id):
        await _announce_successor(session, lambda stub: stub.StartFailover, request)
    answer = await session.suite.leader(RECOVERY.call(lambda stub: stub.StartFailover, request))
    return await _show(session, answer, request.expected_epoch, wait_s, full=full)


async def _announce_successor(
    session: CommandSession,
    method: Method[recovery_pb2_grpc.RecoveryServiceAsyncStub, _RequestT, Any],
    request: _RequestT,
) -> None:
    """Show the replica that a request would promote, and make it the expected successor of the request.

    Not for a request that may be a repetition: its plan would be that of a second promotion.
    """
    dry_run = copy.deepcopy(request)
    dry_run.validate_only = True
    plan = (await session.suite.leader(RECOVERY.call(method, dry_run))).plan
    if plan.refusal or not plan.successor:
        return  # The request itself is refused with the reasons, and recorded as an attempt.
    request.expected_successor = plan.successor
    old = f"{plan.instance} (epoch {request.expected_epoch})"
    session.show_progress(line(f"replacing {old} with ", strong(plan.successor)))
    for warning in warning_lines(plan):
        session.show_progress(warning)


async def _show(
    session: CommandSession,
    answer: pb.StartSwitchoverResponse | pb.StartFailoverResponse,
    epoch: int,
    wait_s: float | None,
    *,
    full: bool,
) -> Exit:
    if answer.HasField("recovery"):
        return await show_started(session, answer.recovery, wait_s)
    plan = answer.plan
    if plan.refusal or not plan.successor:
        session.show(lambda: plan_lines(plan, full=full), plan)
        return Exit.REFUSED
    how_to_run = [run_plan_line(epoch, plan.successor)]
    session.show(lambda: plan_lines(plan, how_to_run=how_to_run, full=full), plan)
    return Exit.OK


@command(timeout="10s")
async def recover(
    session: CommandSession,
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="The failed primary.")],
    skip_hooks: SkipHooksOption = False,
    expect_epoch: ExpectEpochOption = None,
    wait: WaitOption = True,
    wait_timeout: WaitTimeoutOption = "10m",
    request_id: RequestIdOption = "",
) -> Exit:
    """Start the recovery of a failed primary.

    The primary must have a finding for which a recovery exists (`primacy findings`); `primacy failover` does not need
    one. Exit code 0 if it succeeded, 5 if there were losses, 1 if it failed.
    """
    limit_s = parse_seconds(wait_timeout)
    request = pb.StartRecoveryRequest(
        request_id=parse_request_id(request_id),
        instance=parse_endpoint(instance),
        owner=requester(),
        skip_hooks=skip_hooks,
    )
    request.expected_epoch = await expected_epoch(session.suite, str(parse_instance(instance)), expect_epoch)
    started = (await session.suite.leader(RECOVERY.call(lambda stub: stub.StartRecovery, request))).recovery
    return await show_started(session, started, limit_s if wait else None)


@command(timeout="10s")
async def rejoin(
    session: CommandSession,
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="The former primary or lost replica.")],
    expect_epoch: ExpectEpochOption = None,
    wait: WaitOption = True,
    wait_timeout: WaitTimeoutOption = "10m",
    request_id: RequestIdOption = "",
) -> Exit:
    """Let a former primary or a lost replica replicate from the current primary again.

    It is made read-only first. If it has errant transactions, it stays detached: see `primacy rebuild`. `primacy plan
    --kind rejoin` shows the steps. Exit code 0 if it applies the primary's transactions, 1 if not.
    """
    limit_s = parse_seconds(wait_timeout)
    request = pb.StartRejoinRequest(
        request_id=parse_request_id(request_id), instance=parse_endpoint(instance), owner=requester()
    )
    request.expected_epoch = await expected_epoch(session.suite, str(parse_instance(instance)), expect_epoch)
    started = (await session.suite.leader(RECOVERY.call(lambda stub: stub.StartRejoin, request))).recovery
    return await show_started(session, started, limit_s if wait else None)


@command(timeout="10s")
async def rebuild(
    session: CommandSession,
    instance: Annotated[str, typer.Argument(metavar="HOST:PORT", help="The server whose data is replaced.")],
    cluster: Annotated[
        str, typer.Option("--cluster", metavar="CLUSTER", help="The cluster that a blank server joins.")
    ] = "",
    from_primary: Annotated[
        bool, typer.Option("--from-primary", help="Copy from the primary, even if a replica is healthy.")
    ] = False,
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
        validate_only=plan,
        expected_epoch=await expected_epoch(session.suite, cluster or str(parse_instance(instance)), expect_epoch),
    )
    answer = await session.suite.leader(RECOVERY.call(lambda stub: stub.StartRebuild, request))
    if plan:
        how_to_run = [] if answer.plan.refusal else [run_plan_line(request.expected_epoch)]
        session.show(lambda: plan_lines(answer.plan, how_to_run=how_to_run, full=full), answer.plan)
        return Exit.REFUSED if answer.plan.refusal else Exit.OK
    return await show_started(session, answer.recovery, limit_s if wait else None)
