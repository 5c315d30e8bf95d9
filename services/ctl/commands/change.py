"""Commands that change servers: the source of replicas, replication threads, read-only mode, errant transactions.

All have the same options, can show their plan, wait for the change, and end with a sentence about the result.
"""

import asyncio
import contextlib
import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Annotated, Any, Final, TypedDict

import typer
from google.protobuf.duration_pb2 import Duration
from primacy.analysis.v1 import analysis_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import recovery_pb2
from primacy.recovery.v1 import topology_pb2 as pb
from primacy.topology.v1 import topology_pb2

from services.ctl.arguments import (
    ClusterArgument,
    ExpectEpochOption,
    FullPlanOption,
    OnlyClusterArgument,
    PlanOption,
    ReasonOption,
    RequestIdOption,
    YesOption,
    parse_endpoint,
    parse_request_id,
    parse_span,
)
from services.ctl.client import DISCOVERY, RECOVERY, TOPOLOGY, Call, expected_epoch
from services.ctl.command import OptionGroup, command
from services.ctl.commands.export import export
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession, continues, requester
from services.ctl.text import line
from services.shared.wording import quoted
lazy from services.ctl.commands.findings import list_findings
lazy from services.ctl.commands.recoveries import Progress, follow
lazy from services.ctl.confirmation import confirm_plan
lazy from services.ctl.views.plan import change_lines, change_plan_lines, errant_lines, run_plan_line


class Switch(enum.StrEnum):
    """The value of a setting."""

    ON = "on"
    OFF = "off"


ChangeSession = CommandSession[recovery_pb2.TopologyChange]
InstanceArgument = Annotated[str, typer.Argument(metavar="HOST:PORT")]
SwitchArgument = Annotated[Switch, typer.Argument(metavar="on|off")]
ChannelOption = Annotated[str, typer.Option(metavar="NAME", help="Replication channel, if there are several.")]
StepTimeoutOption = Annotated[
    str, typer.Option(metavar="DURATION", help="Longest time that a step waits for a server, up to 60s.")
]

_TIMEOUT: Final = "3m"
"""Deadline of the call: a change may have several waits."""
_STEP_TIMEOUT: Final = "10s"
_PROGRESS_S: Final = 0.5
"""Interval of the queries for progress; most changes end before the first."""

_EXITS: Final[Mapping[int, Exit]] = {
    recovery_pb2.TopologyChange.STATE_SUCCEEDED: Exit.OK,
    recovery_pb2.TopologyChange.STATE_RUNNING: Exit.UNAVAILABLE,
    recovery_pb2.TopologyChange.STATE_PARTLY: Exit.WRONG,
}


@dataclass(frozen=True, slots=True)
class Change(OptionGroup):
    """The server to change, and the options that all these commands have."""

    instance: str
    plan: bool
    full: bool
    reason: str
    epoch: int | None
    request_id: str

    @classmethod
    def of(
        cls,
        instance: InstanceArgument,
        plan: PlanOption = False,
        full: FullPlanOption = False,
        reason: ReasonOption = "",
        expect_epoch: ExpectEpochOption = None,
        request_id: RequestIdOption = "",
    ) -> Change:
        """Parse the options; raise `CtlError` if the server or the request id is invalid."""
        return cls(parse_endpoint(instance), plan, full, reason, expect_epoch, parse_request_id(request_id))

    async def run(self, session: ChangeSession, request: Any, result: str, *, yes: bool = False) -> Exit:
        """Request a change or its plan, show it, and return the exit code.

        Args:
            request: A request of `TopologyService` with the fields that only it has; its type selects the method.
            result: The sentence after a success, with `{instance}` and `{source}`, which is the new source.
            yes: Do not ask at a terminal, and so do not bind the change to a plan.
        """
        common = {"instance": self.instance, "reason": self.reason, "owner": requester()}
        request.MergeFrom(type(request)(request_id=self.request_id, validate_only=self.plan, **common))
        call: Call[Any] = TOPOLOGY.call(attrgetter(request.DESCRIPTOR.name.removesuffix("Request")), request)
        if self.plan:
            return await _show_plan(session, request, call, self.instance, self.epoch, full=self.full)
        request.expected_epoch = await expected_epoch(session.suite, self.instance, self.epoch)
        await confirm_plan(session, call, attrgetter("change.impact"), skip=yes)
        progress = asyncio.create_task(self._show_progress(session))
        try:
            with continues(f"the change continues if it has started; `primacy history {self.request_id}` shows it"):
                change: recovery_pb2.TopologyChange = (await session.suite.leader(call)).change
                if change.state == change.STATE_RUNNING:  # A repeated request does not wait for its end.
                    async for recovery in follow(session.suite, self.request_id, own_work=True):
                        change = recovery.change
        finally:
            progress.cancel()
        sources = [step.source for step in change.steps if step.source] or [change.source]
        return _show_result(session, change, result.format(instance=change.instance, source=sources[-1]))

    async def _show_progress(self, session: ChangeSession) -> None:
        """Show the steps of the change until cancelled. Its record has the id of the request."""
        progress, suite = Progress(session), session.suite
        call = RECOVERY.call(
            lambda stub: stub.GetRecovery, recovery_pb2.GetRecoveryRequest(recovery_id=self.request_id)
        )
        while True:
            await asyncio.sleep(_PROGRESS_S)
            with contextlib.suppress(CtlError):  # It is not registered yet, or the call itself reports the failure.
                recovery = (await suite.first(call, await suite.current() or suite.nodes)).recovery
                progress.show(step for step in recovery.steps if step.state == step.STATE_RUNNING)


def _show_result(session: ChangeSession, change: recovery_pb2.TopologyChange, sentence: str) -> Exit:
    impact = change.impact
    session.show(lambda: [line(impact.headline)] if impact.changes_nothing else change_lines(change, sentence), change)
    return _EXITS.get(change.state, Exit.REFUSED)


async def _show_plan(
    session: ChangeSession, request: Any, call: Call[Any], cluster: str, epoch: int | None, *, full: bool
) -> Exit:
    if epoch is None:
        lookup = RECOVERY.call(lambda stub: stub.GetEpoch, recovery_pb2.GetEpochRequest(cluster=cluster))
        with contextlib.suppress(CtlError):  # The plan is of use without it, for example without a leader.
            epoch = (await session.suite.first(lookup)).epoch
    if epoch is not None:
        request.expected_epoch = epoch
    planned: recovery_pb2.TopologyChange = (await session.suite.first(call)).change
    how_to_run = [] if not planned.steps or epoch is None else [run_plan_line(epoch)]
    session.show(lambda: change_plan_lines(planned, how_to_run, full=full), planned)
    return Exit.REFUSED if planned.refusal else Exit.OK


def _waiting(channel: str, step_timeout: str) -> dict[str, Any]:
    """Return the fields of a change of one channel that waits for the replica."""
    return {"channel": channel or None, "timeout": parse_span(step_timeout)}


_MOVED: Final = "{instance} now replicates from {source}."


@command(timeout=_TIMEOUT)
async def relocate(
    change: Change,
    session: ChangeSession,
    below: Annotated[str, typer.Option(metavar="HOST:PORT", help="Move it below this server.")] = "",
    replicas: Annotated[
        bool, typer.Option("--replicas", help="With --below: move its replicas instead; it may be dead.")
    ] = False,
    up: Annotated[bool, typer.Option("--up", help="Move it one level up, to the source of its source.")] = False,
    take_siblings: Annotated[bool, typer.Option("--take-siblings", help="Move its siblings below it.")] = False,
    take_source: Annotated[
        bool, typer.Option("--take-source", help="Swap it with its source, which must not be the primary.")
    ] = False,
    regroup: Annotated[
        bool, typer.Option("--regroup", help="Move its replicas below the most advanced of them; it may be dead.")
    ] = False,
    co_primary: Annotated[
        bool, typer.Option("--co-primary", help="Make its primary replicate from it, too; it stays read-only.")
    ] = False,
    only: Annotated[
        str,
        typer.Option(metavar="TEXT", help="With --replicas or --take-siblings: only servers that contain this text."),
    ] = "",
    channel: ChannelOption = "",
    step_timeout: StepTimeoutOption = _STEP_TIMEOUT,
) -> Exit:
    """Move replicas to another source.

    Uses GTID, or file and position for a sibling or the source's source, or else commit times (experimental). Refuses
    invalid moves with the reason: loops, purged or errant transactions, incompatible versions or formats. A failed move
    is rolled back. Exit code 0 if done, 1 if refused or rolled back, 5 if only some of several replicas were moved.
    """
    if sum((bool(below), up, take_siblings, take_source, regroup, co_primary)) != 1:
        moves = "--below HOST:PORT, --up, --take-siblings, --take-source, --regroup, --co-primary"
        raise CtlError(f"specify one of {moves}", Exit.USAGE)
    if replicas and not below:
        raise CtlError("--replicas needs --below", Exit.USAGE)
    if only and not (replicas or take_siblings):
        raise CtlError("--only needs --replicas or --take-siblings", Exit.USAGE)
    if channel and (replicas or take_siblings or take_source or regroup):
        raise CtlError("--channel applies only to the move of one replica", Exit.USAGE)
    timeout, one_channel = parse_span(step_timeout), _waiting(channel, step_timeout)
    if replicas:
        request = pb.RelocateReplicasRequest(source=parse_endpoint(below), pattern=only, timeout=timeout)
        return await change.run(session, request, "The selected replicas of {instance} now replicate from {source}.")
    if below:
        return await change.run(session, pb.RelocateRequest(source=parse_endpoint(below), **one_channel), _MOVED)
    if up:
        return await change.run(session, pb.MoveUpRequest(**one_channel), _MOVED)
    if take_siblings:
        result = "The selected siblings of {instance} now replicate from it."
        return await change.run(session, pb.TakeSiblingsRequest(pattern=only, timeout=timeout), result)
    if take_source:
        result = "{instance} has changed places with its source, which now replicates from it."
        return await change.run(session, pb.TakeSourceRequest(timeout=timeout), result)
    if regroup:
        result = "The other replicas of {instance} now replicate from {source}."
        return await change.run(session, pb.RegroupReplicasRequest(timeout=timeout), result)
    result = "{instance} and its primary now replicate from each other; {instance} is read-only."
    return await change.run(session, pb.MakeCoPrimaryRequest(**one_channel), result)


@command(timeout=_TIMEOUT)
async def read_only(change: Change, session: ChangeSession, value: SwitchArgument) -> Exit:
    """Make a server read-only (on) or writable (off).

    On the primary, this closes or opens the writes of its cluster: they stay closed after a restart, a failover or a
    switchover. Refuses to create a second writable primary.
    """
    is_on = value is Switch.ON
    result = "{instance} is now read-only." if is_on else "{instance} is now writable."
    return await change.run(session, pb.SetReadOnlyRequest(read_only=is_on), result)


@command(timeout=_TIMEOUT)
async def semi_sync(
    change: Change,
    session: ChangeSession,
    source: Annotated[Switch | None, typer.Option(help="As source: wait for acknowledgements of replicas.")] = None,
    replica: Annotated[Switch | None, typer.Option(help="As replica: acknowledge transactions.")] = None,
) -> Exit:
    """Enable or disable semi-synchronous replication.

    Refused if commits would then wait for acknowledgements that no replica sends.
    """
    sides = {side: value for side, value in (("source", source), ("replica", replica)) if value}
    if not sides:
        raise CtlError("specify --source on|off, --replica on|off, or both", Exit.USAGE)
    request = pb.SetSemiSyncRequest(
        source_side=None if source is None else source is Switch.ON,
        replica_side=None if replica is None else replica is Switch.ON,
    )
    states = " and ".join(f"{value} as a {side}" for side, value in sides.items())
    return await change.run(session, request, f"Semi-synchronous replication of {{instance}} is now {states}.")


@command(timeout=_TIMEOUT)
async def purge_logs(
    change: Change,
    session: ChangeSession,
    keep_from: Annotated[
        str, typer.Option(metavar="LOG", help="Oldest binary log to keep; default: the oldest that a member needs.")
    ] = "",
    yes: YesOption = False,
) -> Exit:
    """Purge binary logs that no member of the cluster needs, not even after a failover."""
    request = pb.PurgeBinaryLogsRequest(oldest_log=keep_from)
    return await change.run(session, request, "The old binary logs of {instance} are purged.", yes=yes)


@command(timeout=_TIMEOUT)
async def kill_query(
    change: Change,
    session: ChangeSession,
    connection_id: Annotated[int, typer.Argument(metavar="ID", min=1, help="Id of the session.")],
    whole_session: Annotated[
        bool, typer.Option("--session", help="End the whole session, not only its statement.")
    ] = False,
) -> Exit:
    """Kill the running statement of a session."""
    request = pb.KillQueryRequest(connection_id=connection_id, whole_session=whole_session)
    killed = "Session" if whole_session else "The statement of session"
    return await change.run(session, request, f"{killed} {connection_id} on {{instance}} was killed.")


replication = typer.Typer(help="Start, stop and fix the replication of replicas.", no_args_is_help=True)


@command(replication, timeout=_TIMEOUT)
async def start(
    change: Change,
    session: ChangeSession,
    channel: ChannelOption = "",
    step_timeout: StepTimeoutOption = _STEP_TIMEOUT,
) -> Exit:
    """Start both replication threads, and wait until they are running."""
    request = pb.StartReplicationRequest(**_waiting(channel, step_timeout))
    return await change.run(session, request, "Replication on {instance} is running.")


@command(replication, timeout=_TIMEOUT)
async def stop(
    change: Change,
    session: ChangeSession,
    drain: Annotated[bool, typer.Option("--drain", help="Apply all received transactions first.")] = False,
    channel: ChannelOption = "",
    step_timeout: StepTimeoutOption = _STEP_TIMEOUT,
) -> Exit:
    """Stop both replication threads."""
    request = pb.StopReplicationRequest(nicely=drain, **_waiting(channel, step_timeout))
    return await change.run(session, request, "Replication on {instance} is stopped.")


@command(replication, timeout=_TIMEOUT)
async def restart(
    change: Change,
    session: ChangeSession,
    channel: ChannelOption = "",
    step_timeout: StepTimeoutOption = _STEP_TIMEOUT,
) -> Exit:
    """Restart both replication threads.

    An accepted upstream also gets the present password from its file.
    """
    request = pb.RestartReplicationRequest(**_waiting(channel, step_timeout))
    return await change.run(session, request, "Replication on {instance} was restarted.")


@command(replication, "set-password", timeout=_TIMEOUT)
async def set_password(change: Change, session: ChangeSession, step_timeout: StepTimeoutOption = _STEP_TIMEOUT) -> Exit:
    """Give every replica in the cluster of a server the current replication password.

    First change the account on the primary, and mysql.replication_password_file on every node. The replicas reconnect
    one at a time, and the first failed login ends the command.
    """
    request = pb.RestartReplicationRequest(set_password=True, **_waiting("", step_timeout))
    return await change.run(session, request, "The replicas in the cluster of {instance} have the current password.")


@command(replication, timeout=_TIMEOUT)
async def skip(
    change: Change,
    session: ChangeSession,
    channel: ChannelOption = "",
    step_timeout: StepTimeoutOption = _STEP_TIMEOUT,
    yes: YesOption = False,
) -> Exit:
    """Skip the transaction at which the applier stopped with an error."""
    request = pb.SkipTransactionRequest(**_waiting(channel, step_timeout))
    return await change.run(session, request, "{instance} has skipped the transaction.", yes=yes)


@command(replication, timeout=_TIMEOUT)
async def repoint(
    change: Change,
    session: ChangeSession,
    source: Annotated[str, typer.Option(metavar="HOST:PORT", help="New source; default: the current one.")] = "",
    channel: ChannelOption = "",
    step_timeout: StepTimeoutOption = _STEP_TIMEOUT,
) -> Exit:
    """Point a replica at its source again, or at another one.

    Transactions that were received but not applied are fetched again.
    """
    request = pb.RepointRequest(source=parse_endpoint(source) if source else "", **_waiting(channel, step_timeout))
    return await change.run(session, request, "{instance} was re-pointed.")


@command(replication, timeout=_TIMEOUT)
async def detach(change: Change, session: ChangeSession, channel: ChannelOption = "") -> Exit:
    """Detach a replica from its source in a way that `reattach` can undo."""
    result = "{instance} is detached; `primacy server replication reattach {instance}` undoes this."
    return await change.run(session, pb.DetachRequest(channel=channel or None), result)


@command(replication, timeout=_TIMEOUT)
async def reattach(
    change: Change,
    session: ChangeSession,
    channel: ChannelOption = "",
    step_timeout: StepTimeoutOption = _STEP_TIMEOUT,
) -> Exit:
    """Reattach a replica that `detach` has detached."""
    request = pb.ReattachRequest(**_waiting(channel, step_timeout))
    return await change.run(session, request, "{instance} is attached to its source again.")


@command(replication, timeout=_TIMEOUT)
async def delay(
    change: Change,
    session: ChangeSession,
    duration: Annotated[str, typer.Argument(metavar="DURATION")],
    channel: ChannelOption = "",
    step_timeout: StepTimeoutOption = _STEP_TIMEOUT,
) -> Exit:
    """Set the replication delay; 0s removes it."""
    is_zero = duration in ("0", "0s")
    request = pb.ChangeDelayRequest(
        delay=Duration() if is_zero else parse_span(duration), **_waiting(channel, step_timeout)
    )
    result = "{instance} has no delay now." if is_zero else f"{{instance}} now has a delay of {duration}."
    return await change.run(session, request, result)


@command(replication, timeout=_TIMEOUT)
async def gtid(
    change: Change,
    session: ChangeSession,
    value: SwitchArgument,
    channel: ChannelOption = "",
    step_timeout: StepTimeoutOption = _STEP_TIMEOUT,
) -> Exit:
    """Make a replica use GTID positioning (on), or file and position (off)."""
    request = pb.SetGtidPositioningRequest(enabled=value is Switch.ON, **_waiting(channel, step_timeout))
    positioning = "GTID positioning" if request.enabled else "file and position"
    return await change.run(session, request, f"{{instance}} now uses {positioning}.")


@command(replication, timeout=_TIMEOUT)
async def reset(change: Change, session: ChangeSession, channel: ChannelOption = "", yes: YesOption = False) -> Exit:
    """Remove the source with its account and all settings; this cannot be undone."""
    request = pb.ResetReplicaRequest(channel=channel or None)
    return await change.run(session, request, "The replication channel of {instance} was removed.", yes=yes)


@command(timeout="30s")
async def enable_gtid(
    session: ChangeSession,
    cluster: ClusterArgument,
    observe: Annotated[
        str, typer.Option(metavar="DURATION", help="MySQL: how long to watch for statements that GTIDs forbid.")
    ] = "1m",
    check_only: Annotated[
        bool, typer.Option("--check-only", help="MySQL: stop after watching; the servers keep counting.")
    ] = False,
    ignore_other_replicas: Annotated[
        bool, typer.Option("--ignore-other-replicas", help="MySQL: replicas that are not members accept GTIDs.")
    ] = False,
    step_timeout: Annotated[
        str, typer.Option(metavar="DURATION", help="Longest time that a step waits for a replica.")
    ] = "1m",
    plan: PlanOption = False,
    full: FullPlanOption = False,
    reason: ReasonOption = "",
    expect_epoch: ExpectEpochOption = None,
    request_id: RequestIdOption = "",
) -> Exit:
    """Enable GTIDs on all members while applications write.

    On MySQL it first watches the workload, and stops if a statement would fail with GTIDs. It then raises gtid_mode on
    all members, one stage at a time. On both flavors, every replica changes to GTID positioning. After an interruption,
    repeat the command: it does what is left.
    """
    request = pb.EnableClusterGtidRequest(
        request_id=parse_request_id(request_id),
        reason=reason,
        owner=requester(),
        validate_only=plan,
        cluster=cluster,
        observation_period=Duration() if observe in ("0", "0s") else parse_span(observe),
        check_only=check_only,
        ignore_other_replicas=ignore_other_replicas,
        timeout=parse_span(step_timeout),
    )
    call: Call[Any] = TOPOLOGY.call(lambda stub: stub.EnableClusterGtid, request)
    if plan:
        return await _show_plan(session, request, call, cluster, expect_epoch, full=full)
    request.expected_epoch = await expected_epoch(session.suite, cluster, expect_epoch)
    progress, recovery_id = Progress(session), request.request_id
    with continues(f"the change continues if it has started; `primacy cancel {recovery_id}` stops it"):
        change: recovery_pb2.TopologyChange = (await session.suite.leader(call)).change
        if change.recovery_id:
            async for recovery in follow(session.suite, recovery_id, own_work=True):
                change = recovery.change
                progress.show(step for step in recovery.steps if step.state == step.STATE_RUNNING and step.wait)
    result = f"All members of {cluster} now use GTIDs."
    if check_only:
        result = (
            f"The members keep counting unsafe statements; `primacy cluster enable-gtid {quoted(cluster)}` continues."
        )
    return _show_result(session, change, result)


errant = typer.Typer(help="List, export or inject transactions that the primary lacks.", no_args_is_help=True)


class ErrantTransactions(TypedDict):
    """Replicas whose errant transactions are known or may exist, and findings about servers without a source."""

    instances: Sequence[topology_pb2.Instance]
    findings: Sequence[analysis_pb2.Finding]


@command(errant, "list", timeout="5s")
async def list_errant(session: CommandSession[ErrantTransactions], cluster: OnlyClusterArgument = "") -> Exit:
    """List the instances with errant transactions. Exit code 5 if there are any."""
    request = discovery_pb2.GetTopologyRequest(cluster=cluster)
    snapshot = (await session.suite.first(DISCOVERY.call(lambda stub: stub.GetTopology, request))).snapshot
    instances = [
        instance for instance in snapshot.instances if instance.errant_gtid_set or instance.errant_gtid_unknown_reason
    ]
    endpoints = {instance.endpoint for instance in instances}
    findings = (await list_findings(session.suite, cluster)).findings
    # Analysis compares servers without a source with the primary.
    apart = [finding for finding in findings if finding.gtid_set and finding.instance not in endpoints]
    session.show(lambda: errant_lines(instances, apart), {"instances": instances, "findings": apart})
    return Exit.WRONG if apart or any(instance.errant_gtid_set for instance in instances) else Exit.OK


command(errant, timeout="30s")(export)


@command(errant, timeout=_TIMEOUT)
async def inject(
    change: Change,
    session: ChangeSession,
    only: Annotated[
        str, typer.Option(metavar="GTIDS", help="GTID set to inject; default: all errant transactions.")
    ] = "",
    force: Annotated[bool, typer.Option("--force", help="Inject them even if they change data.")] = False,
) -> Exit:
    """Inject the errant transactions of a replica as empty transactions on the primary.

    This only makes the GTID sets equal, so it is for transactions that change no data, such as FLUSH. For all others,
    and on MariaDB, use `primacy server rebuild`.
    """
    result = "The primary now has empty transactions for the selected errant transactions of {instance}."
    return await change.run(session, pb.InjectEmptyRequest(gtid_set=only, force=force), result, yes=force)
