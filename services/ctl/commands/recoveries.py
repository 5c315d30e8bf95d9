"""`primacy recoveries`, `acknowledge`, `cancel` and `notify`: running and past recoveries, and messages about them."""

from __future__ import annotations

import asyncio
import enum
import re
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Annotated, Final

import typer
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import cluster_pb2, notification_pb2, policy_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.ctl.arguments import (
    ReasonOption,
    WaitOption,
    WaitTimeoutOption,
    names_instance,
    parse_endpoint,
    parse_seconds,
    parse_uuid,
)
from services.ctl.client import CLUSTERS, DISCOVERY, NOTIFICATIONS, RECOVERY, Suite, known_nodes
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.session import CommandSession, command, continues, requester
from services.ctl.text import Line, bad, good, line, strong, warn
from services.ctl.views.plan import progress_line
from services.ctl.views.recoveries import recoveries_lines, recovery_lines, result_lines, summary_lines
from services.shared.runtime.clock import utc_now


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

    def __init__(self, session: CommandSession) -> None:
        self._session = session
        self._shown: set[tuple[int, Line]] = set()

    def show(self, steps: Iterable[pb.Step]) -> None:
        for step in steps:
            content = progress_line(step)
            if content and (step.number, content) not in self._shown:
                self._shown.add((step.number, content))
                self._session.show_progress(content)


async def until_ended(session: CommandSession, recovery_id: str, limit_s: float) -> pb.Recovery:
    """Show the progress of a recovery and its result, and return it; raise `CtlError` after the limit."""
    progress = Progress(session)
    still_running = (
        f"recovery {recovery_id} is still running: "
        f"`primacy recoveries {recovery_id}` shows it, `primacy cancel {recovery_id}` stops it"
    )
    try:
        with continues(still_running):
            async with asyncio.timeout(limit_s):
                async for recovery in follow(session.suite, recovery_id, own_work=True):
                    progress.show(recovery.steps)
    except TimeoutError:
        raise CtlError(still_running, Exit.UNAVAILABLE) from None
    session.show(lambda: result_lines(recovery), recovery)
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


async def show_started(session: CommandSession, begun: pb.Recovery, wait_s: float | None) -> Exit:
    """Show a recovery that was just started: until its end, at most for `wait_s` seconds; None = only its id."""
    if wait_s is None:
        watch = f"`primacy recoveries {begun.recovery_id} --watch` shows its progress"
        session.show(lambda: [line("Recovery ", strong(begun.recovery_id), f" has started; {watch}.")], begun)
        return Exit.OK
    session.show_progress(line("recovery ", strong(begun.recovery_id), " started"))
    return outcome(await until_ended(session, begun.recovery_id, wait_s))


_LOOK_AGAIN_S: Final = 1.0
_ID_LENGTH: Final = 32  # Of a UUID without hyphens.
_START: Final = re.compile(r"[0-9a-fA-F-]{4,}")
_SCREEN: Final = 10
_MOST: Final = 1000  # Recoveries in one answer; the group keeps no more.


class State(enum.StrEnum):
    """State of a recovery."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    SUCCEEDED_WITH_LOSSES = "succeeded-with-losses"
    FAILED = "failed"
    OTHER_PROMOTED = "other-promoted"
    CANCELLED = "cancelled"

    @property
    def value_on_the_wire(self) -> pb.Recovery.State.ValueType:
        """Return the value for requests."""
        return pb.Recovery.State.Value(f"STATE_{self.name}")


@command()
async def recoveries(
    session: CommandSession,
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="ID", help="Recovery to show: its id, or the first characters of it."),
    ] = None,
    full: Annotated[bool, typer.Option("--full", help="With an id: show the policy, each gate and each step.")] = False,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Continue and show every change.")] = False,
    cluster: Annotated[
        str, typer.Option(metavar="CLUSTER", help="Only this cluster: its id, alias or any member.")
    ] = "",
    instance: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Only recoveries in which this instance failed or was promoted.")
    ] = "",
    state: Annotated[list[State] | None, typer.Option(help="Only recoveries in this state; repeatable.")] = None,
    since: Annotated[
        str, typer.Option(metavar="DURATION", help="Only recoveries started within this time, such as 24h.")
    ] = "",
    requested: Annotated[
        bool | None, typer.Option("--requested/--automatic", help="Only requested, or only automatic, recoveries.")
    ] = None,
    unacknowledged: Annotated[
        bool, typer.Option("--unacknowledged", help="Only recoveries that are not acknowledged.")
    ] = False,
    limit: Annotated[
        int | None, typer.Option(min=1, max=_MOST, help="Maximum number of recoveries; default: 10, in JSON 100.")
    ] = None,
) -> Exit:
    """List recoveries, or show one.

    Newest first. The group keeps the last 1000 that have ended, including failed ones. With an id and --watch, the
    command ends with the recovery: exit code 0 if it succeeded, 5 if there were losses, 1 if it failed. Recoveries that
    were refused before they started: `primacy blockers --past`.
    """
    recovery_id = _one_id(words or [])
    request = pb.ListRecoveriesRequest(
        cluster=cluster,
        instance=parse_endpoint(instance) if instance else "",
        states=[choice.value_on_the_wire for choice in state or ()],
        automatic=None if requested is None else not requested,
        unacknowledged=unacknowledged,
        page_size=limit or (_SCREEN if session.output is OutputFormat.TEXT and not watch else 100),
        view=pb.RECOVERY_VIEW_FULL,
    )
    if since:
        request.since_time.FromDatetime(utc_now() - timedelta(seconds=parse_seconds(since)))
    if recovery_id:
        return await _show_one(session, await _whole_id(session.suite, recovery_id), watch=watch, full=full)
    if not watch:
        records = await list_recoveries(session.suite, request)
        more = [line("--limit shows older ones")] if len(records) == request.page_size else []
        session.show(lambda: [*recoveries_lines(records), *more], {"recoveries": records})
        return Exit.OK
    async for recovery in changes(session.suite, request):
        session.show(partial(recoveries_lines, (recovery,)), recovery)
    return Exit.OK


def _one_id(words: list[str]) -> str:
    """Return the given id, with or without `show` before it; empty = none."""
    ids = words[1:] if words[:1] == ["show"] else words
    if len(ids) > 1 or (words and not ids):
        raise CtlError("specify the id of one recovery: `primacy recoveries ID`", Exit.USAGE)
    return ids[0] if ids else ""


async def _whole_id(suite: Suite, start: str) -> str:
    """Return the id of a recovery, given its first characters; raise `CtlError` if none or several match."""
    if len(start) >= _ID_LENGTH or not _START.fullmatch(start):
        return parse_uuid(start, "ID")
    known = await list_recoveries(suite, pb.ListRecoveriesRequest(page_size=_MOST))
    matches = [recovery.recovery_id for recovery in known if recovery.recovery_id.startswith(start.lower())]
    if len(matches) != 1:
        raise CtlError(f"{len(matches) or 'no'} recoveries have an id that starts with {start!r}", Exit.NOT_FOUND)
    return matches[0]


async def _show_one(session: CommandSession, recovery_id: str, *, watch: bool, full: bool) -> Exit:
    if not watch:
        request = pb.GetRecoveryRequest(recovery_id=recovery_id)
        response = await session.suite.first(RECOVERY.call(lambda stub: stub.GetRecovery, request))
        _show(session, response.recovery, full=full)
        return Exit.OK
    last = pb.Recovery()
    async for recovery in follow(session.suite, recovery_id):
        _show(session, recovery, full=full)
        last = recovery
    return outcome(last)


def _show(session: CommandSession, recovery: pb.Recovery, *, full: bool) -> None:
    settings = session.suite.settings
    trace_url = "" if settings is None else settings.trace_url
    session.show(lambda: recovery_lines(recovery, trace_url) if full else summary_lines(recovery), recovery)


async def changes(suite: Suite, request: pb.ListRecoveriesRequest) -> AsyncIterator[pb.Recovery]:
    """Yield the existing recoveries, oldest first, then each new or changed one; polls once a second."""
    seen: dict[str, bytes] = {}
    while True:
        for recovery in reversed(await list_recoveries(suite, request)):
            content = recovery.SerializeToString(deterministic=True)
            if seen.get(recovery.recovery_id) != content:
                seen[recovery.recovery_id] = content
                yield recovery
        await asyncio.sleep(_LOOK_AGAIN_S)


async def list_recoveries(suite: Suite, request: pb.ListRecoveriesRequest) -> list[pb.Recovery]:
    """Return the newest matching recoveries, newest first, one page."""
    return list((await suite.first(RECOVERY.call(lambda stub: stub.ListRecoveries, request))).recoveries)


@command()
async def acknowledge(
    session: CommandSession,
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
        bool, typer.Option("--all", help="All recoveries; this also releases the brake on automatic recoveries.")
    ] = False,
    setback: Annotated[
        bool, typer.Option("--setback", help="Instead of recoveries, the finding primary-set-back of HOST:PORT.")
    ] = False,
    same_data: Annotated[
        bool, typer.Option("--same-data", help="You have compared or restored the forked member at HOST:PORT.")
    ] = False,
    owner: Annotated[str, typer.Option(help="Your name; default: USER@HOST.")] = "",
) -> None:
    """Acknowledge recoveries, so that they do not block others.

    An acknowledged recovery no longer counts for anti-flapping, as a failed attempt, or for the brake on automatic
    recoveries. `primacy recoveries ID` shows the name and the reason.
    """
    request = _request(target, cluster, everything=everything)
    request.owner, request.reason = owner or requester(), reason
    if same_data:
        confirmation = cluster_pb2.ConfirmDataRequest(instance=parse_endpoint(target), reason=reason)
        declaration = (
            await session.suite.leader(CLUSTERS.call(lambda stub: stub.ConfirmData, confirmation))
        ).declaration
        await _acknowledge_setback(session, target, request.owner, reason)
        session.show(lambda: [line(effect) for effect in declaration.effects], declaration)
        return
    if setback:
        await _acknowledge_setback(session, target, request.owner, reason)
        session.show(lambda: [line("The setback of ", strong(target), " was acknowledged.")], {"acknowledged": target})
        return
    if request.recovery_id:
        request.recovery_id = await _whole_id(session.suite, request.recovery_id)
    # Without an ID, a repetition would also acknowledge a recovery that was registered in between.
    call = RECOVERY.call(lambda stub: stub.Acknowledge, request)
    answer = await session.suite.leader(call, is_repeatable=bool(request.recovery_id))
    session.show(
        lambda: [line(_ACKNOWLEDGED.get(answer.count, f"{answer.count} recoveries were acknowledged."))], answer
    )


_ACKNOWLEDGED: Final = {0: "No recovery was left to acknowledge.", 1: "One recovery was acknowledged."}


async def _acknowledge_setback(session: CommandSession, server: str, owner: str, reason: str) -> None:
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
    if names_instance(target):
        return policy_pb2.AcknowledgeRequest(instance=parse_endpoint(target))
    return policy_pb2.AcknowledgeRequest(recovery_id=target)


@command(timeout="30s")
async def cancel(
    session: CommandSession,
    recovery_id: Annotated[
        str, typer.Argument(metavar="ID", help="Id of a recovery; `primacy recoveries` lists them.")
    ],
    reason: ReasonOption = "",
    wait: WaitOption = True,
    wait_timeout: WaitTimeoutOption = "1m",
) -> Exit:
    """Cancel a recovery before a new primary is promoted, and undo its changes.

    The rollback starts when the running step has ended. Refused with exit code 1 if the promotion has already started.
    Exit code 0 if the recovery was cancelled, 5 if it ended in another way.
    """
    wait_s = parse_seconds(wait_timeout)
    request = pb.CancelRecoveryRequest(owner=requester(), reason=reason)
    request.recovery_id = await _whole_id(session.suite, recovery_id)
    recovery = (await session.suite.leader(RECOVERY.call(lambda stub: stub.CancelRecovery, request))).recovery
    if not wait:
        session.show(lambda: [line("Recovery ", strong(recovery.recovery_id), " is being rolled back.")], recovery)
        return Exit.OK
    ended = await until_ended(session, recovery.recovery_id, wait_s)
    return Exit.OK if ended.state == pb.Recovery.STATE_CANCELLED else Exit.WRONG


notify = typer.Typer(help="Test the messages that report recoveries to people.", no_args_is_help=True)


@command(notify, "test", timeout="40s")
async def send_test(session: CommandSession) -> Exit:
    """Send a test message from each node to each of its targets.

    Targets are in the setting recovery.notify. Exit code 5 if a target did not accept the message.
    """
    call = NOTIFICATIONS.call(lambda stub: stub.SendTest, notification_pb2.SendTestRequest())
    answers = await session.suite.every(call, await known_nodes(session.suite))
    results = [
        (str(answer.node), result.target, result.clusters, result.severity, result.error)
        for answer in answers
        if answer.value is not None
        for result in answer.value.results
    ]
    unreached = [(str(answer.node), "", "", "", str(answer.error)) for answer in answers if answer.error is not None]
    names = ("node", "target", "clusters", "severity", "error")
    deliveries = [dict(zip(names, row, strict=True)) for row in (*results, *unreached)]
    session.show(lambda: _sent_lines(deliveries), {"results": deliveries})
    return Exit.WRONG if any(delivery["error"] for delivery in deliveries) else Exit.OK


def _sent_lines(results: Sequence[Mapping[str, str]]) -> list[Line]:
    if not results:
        return [line(warn("no targets"), ": list them in the setting recovery.notify")]
    return [_sent_line(result) for result in results]


def _sent_line(result: Mapping[str, str]) -> Line:
    where = f"{result['node']} {result['target']}"
    if result["error"]:
        return line(bad("failed"), f" {where}: {result['error']}")
    return line(good("sent"), f" {where}: clusters {result['clusters']}, from severity {result['severity']}")
