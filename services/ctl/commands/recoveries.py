"""`primacy acknowledge`, `cancel` and `node notify`, and how commands follow a recovery."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterable, Sequence
from operator import attrgetter
from typing import Annotated, Any, Final, NotRequired, TypedDict

import typer
from primacy.advice.v1.impact_pb2 import Impact
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import cluster_pb2, notification_pb2, policy_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.ctl.arguments import (
    PlanOption,
    ReasonOption,
    WaitOption,
    WaitTimeoutOption,
    YesOption,
    parse_endpoint,
    parse_seconds,
    parse_uuid,
)
from services.ctl.client import CLUSTERS, DISCOVERY, NOTIFICATIONS, RECOVERY, Suite, known_nodes
from services.ctl.command import command
from services.ctl.failure import CtlError, Exit
from services.ctl.output import PAGE_SIZE
from services.ctl.session import CommandSession, continues, requester
from services.ctl.text import Line, bad, good, line, strong, warn, wrapped
from services.shared.topology.key import is_endpoint
lazy from services.ctl.confirmation import confirm_plan, dry_run
lazy from services.ctl.views.impact import impact_lines
lazy from services.ctl.views.plan import progress_line
lazy from services.ctl.views.recoveries import result_lines


class RecoveryOrPlan(TypedDict, total=False):
    """`plan` with --plan. Otherwise `recovery` at its end, or with --no-wait at its start."""

    recovery: pb.Recovery
    plan: pb.Plan


async def follow(suite: Suite, recovery_id: str, *, own_work: bool = False) -> AsyncIterator[pb.Recovery]:
    """Yield the complete recovery, first as it is, then at each change until it has ended, or raise `CtlError`.

    Args:
        own_work: This command has started or changed it; see `Suite.watch`.
    """
    request = pb.WatchRecoveryRequest(recovery_id=recovery_id, view=pb.RECOVERY_VIEW_FULL)
    async for message in suite.watch(RECOVERY.stream(lambda stub: stub.WatchRecovery, request), own_work=own_work):
        if not message.HasField("recovery"):
            continue
        yield message.recovery
        if ended(message.recovery):
            return


class Progress:
    """Prints each step of a recovery when it ends, and while it waits for something; no line is printed twice."""

    def __init__(self, session: CommandSession[Any]) -> None:
        self._session = session
        self._shown: set[tuple[int, Line]] = set()

    def show(self, steps: Iterable[pb.Step]) -> None:
        for step in steps:
            content = progress_line(step)
            if content and (step.number, content) not in self._shown:
                self._shown.add((step.number, content))
                self._session.show_progress(content)


async def until_ended(session: CommandSession[RecoveryOrPlan], recovery_id: str, limit_s: float) -> pb.Recovery:
    """Show the progress of a recovery and its result, and return it; raise `CtlError` after the limit."""
    progress = Progress(session)
    still_running = (
        f"recovery {recovery_id} is still running: "
        f"`primacy history {recovery_id}` shows it, `primacy cancel {recovery_id}` stops it"
    )
    try:
        with continues(still_running):
            async with asyncio.timeout(limit_s):
                async for recovery in follow(session.suite, recovery_id, own_work=True):
                    progress.show(recovery.steps)
    except TimeoutError:
        raise CtlError(still_running, Exit.UNAVAILABLE) from None
    session.show(lambda: result_lines(recovery), {"recovery": recovery})
    return recovery


def ended(recovery: pb.Recovery) -> bool:
    """Return whether a recovery has ended; a state that this version does not know counts as running."""
    return recovery.state in {
        pb.Recovery.STATE_SUCCEEDED,
        pb.Recovery.STATE_SUCCEEDED_WITH_LOSSES,
        pb.Recovery.STATE_OTHER_PROMOTED,
        pb.Recovery.STATE_FAILED,
        pb.Recovery.STATE_CANCELLED,
    }


def outcome(recovery: pb.Recovery) -> Exit:
    """Return the exit code for the result of a recovery; an unfinished one does not count as successful."""
    match recovery.state:
        case pb.Recovery.STATE_SUCCEEDED:
            return Exit.OK
        case pb.Recovery.STATE_FAILED | pb.Recovery.STATE_CANCELLED:
            return Exit.REFUSED
        case _:
            return Exit.WRONG


async def show_started(session: CommandSession[RecoveryOrPlan], begun: pb.Recovery, wait_s: float | None) -> Exit:
    """Show a recovery that was just started: until its end, at most for `wait_s` seconds; None = only its id."""
    if wait_s is None:
        watch = f"`primacy history {begun.recovery_id} --watch` shows its progress"
        session.show(
            lambda: [line("Recovery ", strong(begun.recovery_id), f" has started; {watch}.")], {"recovery": begun}
        )
        return Exit.OK
    session.show_progress(line("recovery ", strong(begun.recovery_id), " started"))
    return outcome(await until_ended(session, begun.recovery_id, wait_s))


_ID_LENGTH: Final = 32  # Of a UUID without hyphens.
_START: Final = re.compile(r"[0-9a-fA-F-]{4,}")


def may_be_id(text: str) -> bool:
    """Return whether a text looks like the id of a recovery, or like its first characters."""
    return _START.fullmatch(text) is not None


async def whole_id(suite: Suite, start: str) -> str:
    """Return the id of a recovery, given its first characters; raise `CtlError` if none or several match.

    The API takes no fewer than eight digits.
    """
    if len(start) >= _ID_LENGTH or not may_be_id(start):
        return parse_uuid(start, "ID")
    known = await list_recoveries(suite, pb.ListRecoveriesRequest(page_size=PAGE_SIZE))
    matches = [recovery.recovery_id for recovery in known if recovery.recovery_id.startswith(start.lower())]
    if len(matches) != 1:
        raise CtlError(f"{len(matches) or 'no'} recoveries have an id that starts with {start!r}", Exit.NOT_FOUND)
    return matches[0]


async def list_recoveries(suite: Suite, request: pb.ListRecoveriesRequest) -> list[pb.Recovery]:
    """Return the newest matching recoveries, newest first, one page."""
    return list((await suite.first(RECOVERY.call(lambda stub: stub.ListRecoveries, request))).recoveries)


class Acknowledged(TypedDict):
    """`count` is the number of recoveries; `effects` are sentences about anything else."""

    count: int
    effects: Sequence[str]
    impact: NotRequired[Impact]


@command(timeout="10s")
async def acknowledge(
    session: CommandSession[Acknowledged],
    reason: Annotated[str, typer.Option("--reason", "--comment", help="Reason, for the record; required.")],
    target: Annotated[
        str,
        typer.Argument(
            metavar="ID|HOST:PORT", help="Id of a recovery, or HOST:PORT for all recoveries of a failed instance."
        ),
    ] = "",
    cluster: Annotated[
        str, typer.Option(metavar="CLUSTER", help="All recoveries of a cluster: its id, alias or any member.")
    ] = "",
    everything: Annotated[
        bool, typer.Option("--all", help="All recoveries; this also resets the circuit breaker.")
    ] = False,
    setback: Annotated[
        bool, typer.Option("--setback", help="Instead of recoveries, the finding primary-set-back of HOST:PORT.")
    ] = False,
    same_data: Annotated[
        bool, typer.Option("--same-data", help="You have compared or restored the rows of the member at HOST:PORT.")
    ] = False,
    owner: Annotated[str, typer.Option(help="Your name; default: USER@HOST.")] = "",
    yes: YesOption = False,
    plan: PlanOption = False,
) -> None:
    """Acknowledge recoveries, so that they do not block others.

    An acknowledged recovery no longer counts for the cooldown, as a failed attempt, or for the circuit breaker.
    Transactions that it has lost are given up, so at a terminal it asks first.
    `primacy history ID` shows the name and the reason.
    """
    request = _request(target, cluster, everything=everything)
    request.owner, request.reason = owner or requester(), reason
    if plan and (same_data or setback):
        raise CtlError("--plan cannot be combined with --setback or --same-data", Exit.USAGE)
    if same_data:
        confirmation = cluster_pb2.ConfirmDataRequest(instance=parse_endpoint(target), reason=reason)
        declaration = (
            await session.suite.leader(CLUSTERS.call(lambda stub: stub.ConfirmData, confirmation))
        ).declaration
        await _acknowledge_setback(session, target, request.owner, reason)
        session.show(
            lambda: [line(effect) for effect in declaration.effects], {"count": 0, "effects": declaration.effects}
        )
        return
    if setback:
        await _acknowledge_setback(session, target, request.owner, reason)
        effect = f"The setback of {target} was acknowledged."
        session.show(lambda: [line(effect)], {"count": 0, "effects": [effect]})
        return
    if request.recovery_id:
        request.recovery_id = await whole_id(session.suite, request.recovery_id)
    # Without an ID, a repetition would also acknowledge a recovery that was registered in between.
    call = RECOVERY.call(lambda stub: stub.Acknowledge, request)
    if plan:
        answer = await dry_run(session, call)
        lines = wrapped([*impact_lines(answer.impact), line("plan; nothing was changed")])
    else:
        await confirm_plan(session, call, attrgetter("impact"), skip=yes)
        answer = await session.suite.leader(call, is_repeatable=bool(request.recovery_id))
        unseen = () if request.HasField("confirmed") else answer.impact.gives_up
        lines = wrapped([line(consequence.text) for consequence in unseen])
        lines.append(line(_ACKNOWLEDGED.get(answer.count, f"{answer.count} recoveries were acknowledged.")))
    session.show(lambda: lines, {"count": answer.count, "effects": [], "impact": answer.impact})


_ACKNOWLEDGED: Final = {0: "No recovery was left to acknowledge.", 1: "One recovery was acknowledged."}


async def _acknowledge_setback(session: CommandSession[Any], server: str, owner: str, reason: str) -> None:
    """Clear the finding on every node: each has its own record."""
    request = discovery_pb2.AcknowledgeSetbackRequest(instance=parse_endpoint(server), owner=owner, reason=reason)
    call = DISCOVERY.call(lambda stub: stub.AcknowledgeSetback, request, passed_on=False)
    for answer in await session.suite.every(call, await known_nodes(session.suite)):
        if answer.error is not None:
            raise CtlError(f"not acknowledged on {answer.node}: {answer.error}", answer.error.exit_code)


def _request(target: str, cluster: str, *, everything: bool) -> policy_pb2.AcknowledgeRequest:
    if sum((bool(target), bool(cluster), everything)) != 1:
        raise CtlError("specify the id of a recovery, HOST:PORT, --cluster CLUSTER, or --all", Exit.USAGE)
    if everything:
        return policy_pb2.AcknowledgeRequest(all=True)
    if cluster:
        return policy_pb2.AcknowledgeRequest(cluster=cluster)
    if is_endpoint(target):
        return policy_pb2.AcknowledgeRequest(instance=parse_endpoint(target))
    return policy_pb2.AcknowledgeRequest(recovery_id=target)


@command(timeout="30s")
async def cancel(
    session: CommandSession[RecoveryOrPlan],
    recovery_id: Annotated[str, typer.Argument(metavar="ID", help="Id of a recovery; `primacy history` lists them.")],
    reason: ReasonOption = "",
    yes: YesOption = False,
    plan: PlanOption = False,
    wait: WaitOption = True,
    wait_timeout: WaitTimeoutOption = "1m",
) -> Exit:
    """Cancel a recovery before a new primary is promoted, and undo its changes.

    A rebuild whose copy has begun does not get its old data back; --plan shows what a cancellation leaves.
    The rollback starts when the running step has ended. Refused with exit code 1 if the promotion has already started.
    Exit code 0 if the recovery was cancelled, 5 if it ended in another way.
    """
    wait_s = parse_seconds(wait_timeout)
    request = pb.CancelRecoveryRequest(owner=requester(), reason=reason)
    request.recovery_id = await whole_id(session.suite, recovery_id)
    call = RECOVERY.call(lambda stub: stub.CancelRecovery, request)
    if plan:
        impact = (await dry_run(session, call)).impact
        lines = wrapped([*impact_lines(impact), line("plan; nothing was changed")])
        session.show(lambda: lines, {"plan": pb.Plan(impact=impact)})
        return Exit.OK
    await confirm_plan(session, call, attrgetter("impact"), skip=yes)
    recovery = (await session.suite.leader(call)).recovery
    if not wait:
        session.show(
            lambda: [line("Recovery ", strong(recovery.recovery_id), " is being rolled back.")], {"recovery": recovery}
        )
        return Exit.OK
    ended = await until_ended(session, recovery.recovery_id, wait_s)
    return Exit.OK if ended.state == pb.Recovery.STATE_CANCELLED else Exit.WRONG


notify = typer.Typer(help="Test the messages that report recoveries to people.", no_args_is_help=True)


class Delivery(TypedDict):
    """`error` is empty if the target has accepted the message. A node that did not respond has only that."""

    node: str
    target: str
    clusters: str
    severity: str
    error: str


class Deliveries(TypedDict):
    results: list[Delivery]


@command(notify, "test", timeout="40s")
async def send_test(session: CommandSession[Deliveries]) -> Exit:
    """Send a test message from each node to each of its targets.

    Targets are in the setting recovery.notify. Exit code 5 if a target did not accept the message.
    """
    call = NOTIFICATIONS.call(lambda stub: stub.SendTest, notification_pb2.SendTestRequest())
    answers = await session.suite.every(call, await known_nodes(session.suite))
    deliveries = [
        Delivery(
            node=str(answer.node), target=sent.target, clusters=sent.clusters, severity=sent.severity, error=sent.error
        )
        for answer in answers
        if answer.value is not None
        for sent in answer.value.results
    ]
    deliveries += [
        Delivery(node=str(answer.node), target="", clusters="", severity="", error=str(answer.error))
        for answer in answers
        if answer.error is not None
    ]
    session.show(lambda: _sent_lines(deliveries), {"results": deliveries})
    return Exit.WRONG if any(delivery["error"] for delivery in deliveries) else Exit.OK


def _sent_lines(results: Sequence[Delivery]) -> list[Line]:
    if not results:
        return [line(warn("no targets"), ": list them in the setting recovery.notify")]
    return [_sent_line(result) for result in results]


def _sent_line(result: Delivery) -> Line:
    where = f"{result['node']} {result['target']}"
    if result["error"]:
        return line(bad("failed"), f" {where}: {result['error']}")
    return line(good("sent"), f" {where}: clusters {result['clusters']}, from severity {result['severity']}")
