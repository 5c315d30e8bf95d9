"""Commands that change servers: the source of replicas, replication threads, read-only mode, errant transactions.

All have the same options, can show their plan, and show the same result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Final

import typer
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import recovery_pb2, topology_pb2_grpc
from primacy.recovery.v1 import topology_pb2 as pb

from services.ctl.arguments import (
    ExpectEpochOption,
    OnlyClusterArgument,
    RequestIdOption,
    fields_of,
    parse_instance,
    parse_request_id,
)
from services.ctl.client import DISCOVERY, TOPOLOGY, Method, RequestT, expected_epoch
from services.ctl.commands.export import export
from services.ctl.commands.findings import list_findings
from services.ctl.failure import Exit
from services.ctl.session import CommandSession, OptionGroup, command, continues, requester, with_parameters_of
from services.ctl.views.plan import change_lines, errant_lines

InstanceArgument = Annotated[str, typer.Argument(metavar="HOST:PORT")]
BelowOption = Annotated[str, typer.Option(metavar="HOST:PORT", help="The new source.")]
OnlyOption = Annotated[
    str, typer.Option("--only", metavar="TEXT", help="Only replicas whose HOST:PORT contains this text.")
]
ChannelOption = Annotated[str, typer.Option(metavar="NAME", help="Replication channel, if there are several.")]
PlanOption = Annotated[bool, typer.Option("--plan", help="Show what would be done without doing it.")]
ReasonOption = Annotated[str, typer.Option(help="Reason, for the record.")]
WaitOption = Annotated[str, typer.Option("--wait", metavar="DURATION", help="Longest time of each wait, up to 60s.")]

DEFAULT_TIMEOUT = "3m"
"""Deadline of the call: a change may have several waits."""
DEFAULT_WAIT = "10s"


_EXITS: Final[Mapping[int, Exit]] = {
    recovery_pb2.TopologyChange.STATE_SUCCEEDED: Exit.OK,
    recovery_pb2.TopologyChange.STATE_RUNNING: Exit.UNAVAILABLE,
    recovery_pb2.TopologyChange.STATE_PARTLY: Exit.WRONG,
}


@dataclass(frozen=True, slots=True)
class ChangeOptions(OptionGroup):
    """The options that all these commands have; `fields` are the same in all requests."""

    fields: dict[str, Any]
    plan: bool
    epoch: int | None

    @classmethod
    def of(
        cls,
        plan: PlanOption = False,
        reason: ReasonOption = "",
        expect_epoch: ExpectEpochOption = None,
        request_id: RequestIdOption = "",
    ) -> ChangeOptions:
        """Parse the options; raise `CtlError` if the request id is not a UUID."""
        origin = {"request_id": parse_request_id(request_id), "reason": reason, "owner": requester()}
        return cls({**origin, "validate_only": plan}, plan, expect_epoch)


_FIELDS: Final = {"wait": "timeout", "below": "source", "sibling": "source"}
"""Fields of requests, by the options that have other names; `--timeout` is that of the whole call."""


def changing(
    method: Method[topology_pb2_grpc.TopologyServiceAsyncStub, RequestT, Any],
    request: type[RequestT],
    app: typer.Typer | None = None,
    name: str | None = None,
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Turn a function without a body into a command: its parameters are fields of the request.

    Args:
        method: Selects the method from its stub.
        request: Class of the request.
        app: The app to add the command to; None = the caller adds it.
        name: Name of the command; None = the name of the function.
    """

    def decorate(declared: Callable[..., None]) -> Callable[..., None]:
        async def change(common: ChangeOptions, session: CommandSession, **given: Any) -> Exit:
            named = {_FIELDS.get(name, name): value for name, value in given.items()}
            fields = {**fields_of(request, named), **common.fields, "expected_epoch": common.epoch}
            if not common.plan:
                member = str(parse_instance(named["instance"]))
                fields["expected_epoch"] = await expected_epoch(session.suite, member, common.epoch)
            asked = request(**fields)
            return await _request_change(session, method, asked, plan=common.plan)

        return command(app, name, timeout=DEFAULT_TIMEOUT)(with_parameters_of(declared, change))

    return decorate


async def _request_change(
    session: CommandSession,
    method: Method[topology_pb2_grpc.TopologyServiceAsyncStub, RequestT, Any],
    request: RequestT,
    *,
    plan: bool,
) -> Exit:
    """Request a change or its plan, show the result, and exit with its code."""
    call = TOPOLOGY.call(method, request)
    if plan:
        planned: recovery_pb2.TopologyChange = (await session.suite.first(call)).change
        session.show(lambda: change_lines(planned), planned)
        return Exit.REFUSED if planned.refusal else Exit.OK
    with continues("the change continues if it has started; `primacy recoveries` shows it"):
        change: recovery_pb2.TopologyChange = (await session.suite.leader(call)).change
    session.show(lambda: change_lines(change), change)
    return _EXITS.get(change.state, Exit.REFUSED)


@changing(lambda stub: stub.Relocate, pb.RelocateRequest)
def relocate(
    instance: InstanceArgument, below: BelowOption, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT
) -> None:
    """Move a replica below any other server.

    Uses GTID, or file and position for a sibling or the source's source. Refuses invalid moves with the reason: loops,
    purged or errant transactions, incompatible versions or formats. A failed move is rolled back. Exit code 0 if done,
    1 if refused or rolled back.
    """


@changing(lambda stub: stub.RelocateReplicas, pb.RelocateReplicasRequest)
def relocate_replicas(
    instance: InstanceArgument, below: BelowOption, pattern: OnlyOption = "", wait: WaitOption = DEFAULT_WAIT
) -> None:
    """Move all replicas of a server, which may be dead, below another one.

    A replica that cannot be moved is left unchanged, with the reason. Exit code 5 if only some were moved.
    """


@changing(lambda stub: stub.Repoint, pb.RepointRequest)
def repoint(
    instance: InstanceArgument,
    source: Annotated[str, typer.Option(metavar="HOST:PORT", help="New source; default: the current one.")] = "",
    channel: ChannelOption = "",
    wait: WaitOption = DEFAULT_WAIT,
) -> None:
    """Point a replica at its source again, or at another one.

    Transactions that were received but not applied are fetched again.
    """


@changing(lambda stub: stub.MoveUp, pb.MoveUpRequest)
def move_up(instance: InstanceArgument, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT) -> None:
    """Move a replica one level up, to the source of its source."""


@changing(lambda stub: stub.MoveBelow, pb.MoveBelowRequest)
def move_below(
    instance: InstanceArgument, sibling: BelowOption, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT
) -> None:
    """Move a replica below one of its siblings."""


@changing(lambda stub: stub.TakeSiblings, pb.TakeSiblingsRequest)
def take_siblings(instance: InstanceArgument, pattern: OnlyOption = "", wait: WaitOption = DEFAULT_WAIT) -> None:
    """Move all siblings of a replica below it."""


@changing(lambda stub: stub.MakeCoPrimary, pb.MakeCoPrimaryRequest)
def make_co_primary(instance: InstanceArgument, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT) -> None:
    """Make a primary replicate from one of its replicas, too; the replica stays read-only."""


@changing(lambda stub: stub.Detach, pb.DetachRequest)
def detach(instance: InstanceArgument, channel: ChannelOption = "") -> None:
    """Detach a replica from its source in a way that `reattach` can undo."""


@changing(lambda stub: stub.Reattach, pb.ReattachRequest)
def reattach(instance: InstanceArgument, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT) -> None:
    """Reattach a replica that `detach` has detached."""


@changing(lambda stub: stub.SetReadOnly, pb.SetReadOnlyRequest)
def read_only(instance: InstanceArgument, read_only: Annotated[str, typer.Argument(metavar="on|off")]) -> None:
    """Make a server read-only (on) or writable (off).

    Refuses to create a second writable primary.
    """


@changing(lambda stub: stub.SetSemiSync, pb.SetSemiSyncRequest)
def semi_sync(
    instance: InstanceArgument,
    source_side: Annotated[
        str, typer.Option("--source", metavar="on|off", help="As source: wait for acknowledgements of replicas.")
    ] = "",
    replica_side: Annotated[
        str, typer.Option("--replica", metavar="on|off", help="As replica: acknowledge transactions.")
    ] = "",
) -> None:
    """Enable or disable semi-synchronous replication on either side of a server.

    Refused if commits would then wait for acknowledgements that no replica sends.
    """


@changing(lambda stub: stub.PurgeBinaryLogs, pb.PurgeBinaryLogsRequest)
def purge_logs(
    instance: InstanceArgument,
    oldest_log: Annotated[
        str,
        typer.Option(
            "--keep-from", metavar="LOG", help="Oldest binary log to keep; default: the oldest that a replica needs."
        ),
    ] = "",
) -> None:
    """Purge binary logs that no replica needs."""


@changing(lambda stub: stub.KillQuery, pb.KillQueryRequest)
def kill_query(
    instance: InstanceArgument,
    connection_id: Annotated[int, typer.Argument(metavar="ID", min=1, help="Id of the session.")],
    whole_session: Annotated[
        bool, typer.Option("--session", help="End the whole session, not only its statement.")
    ] = False,
) -> None:
    """Kill the running statement of a session."""


app = typer.Typer(name="replication", help="Start, stop and fix the replication of one replica.", no_args_is_help=True)


@changing(lambda stub: stub.StartReplication, pb.StartReplicationRequest, app)
def start(instance: InstanceArgument, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT) -> None:
    """Start both replication threads, and wait until they are running."""


@changing(lambda stub: stub.StopReplication, pb.StopReplicationRequest, app)
def stop(
    instance: InstanceArgument,
    nicely: Annotated[bool, typer.Option("--drain", help="Apply all received transactions first.")] = False,
    channel: ChannelOption = "",
    wait: WaitOption = DEFAULT_WAIT,
) -> None:
    """Stop both replication threads."""


@changing(lambda stub: stub.RestartReplication, pb.RestartReplicationRequest, app)
def restart(instance: InstanceArgument, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT) -> None:
    """Restart both replication threads."""


@changing(lambda stub: stub.SkipTransaction, pb.SkipTransactionRequest, app)
def skip(instance: InstanceArgument, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT) -> None:
    """Skip the transaction at which the applier stopped with an error."""


@changing(lambda stub: stub.ResetReplica, pb.ResetReplicaRequest, app)
def reset(instance: InstanceArgument, channel: ChannelOption = "") -> None:
    """Remove the source with its account and all settings; this cannot be undone."""


@changing(lambda stub: stub.ChangeDelay, pb.ChangeDelayRequest, app)
def delay(
    instance: InstanceArgument,
    delay: Annotated[str, typer.Argument(metavar="DURATION")],
    channel: ChannelOption = "",
    wait: WaitOption = DEFAULT_WAIT,
) -> None:
    """Set the replication delay; 0s = no delay."""


@changing(lambda stub: stub.EnableGtid, pb.EnableGtidRequest, app, "gtid-on")
def gtid_on(instance: InstanceArgument, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT) -> None:
    """Enable GTID positioning."""


@changing(lambda stub: stub.DisableGtid, pb.DisableGtidRequest, app, "gtid-off")
def gtid_off(instance: InstanceArgument, channel: ChannelOption = "", wait: WaitOption = DEFAULT_WAIT) -> None:
    """Disable GTID positioning; the replica then uses file and position."""


errant_app = typer.Typer(
    name="errant", help="Errant transactions: those that a replica has but its primary lacks.", no_args_is_help=True
)


@command(errant_app, timeout="5s")
async def show(session: CommandSession, cluster: OnlyClusterArgument = "") -> Exit:
    """List the instances with errant transactions. Exit code 5 if there are any."""
    request = discovery_pb2.GetTopologyRequest(cluster=cluster)
    snapshot = (await session.suite.first(DISCOVERY.call(lambda stub: stub.GetTopology, request))).snapshot
    errant = [
        instance for instance in snapshot.instances if instance.errant_gtid_set or instance.errant_gtid_unknown_reason
    ]
    endpoints = {instance.endpoint for instance in errant}
    findings = (await list_findings(session.suite, cluster)).findings
    # Analysis compares servers without a source with the primary.
    apart = [finding for finding in findings if finding.gtid_set and finding.instance not in endpoints]
    session.show(lambda: errant_lines(errant, apart), {"instances": errant, "findings": apart})
    return Exit.WRONG if apart or any(instance.errant_gtid_set for instance in errant) else Exit.OK


command(errant_app, timeout="30s")(export)


@changing(lambda stub: stub.InjectEmpty, pb.InjectEmptyRequest, errant_app)
def inject(
    instance: InstanceArgument,
    gtid_set: Annotated[
        str, typer.Option("--only", metavar="GTIDS", help="GTID set to inject; default: all errant transactions.")
    ] = "",
    force: Annotated[bool, typer.Option("--force", help="Inject them even if they change data.")] = False,
) -> None:
    """Inject the errant transactions of a replica as empty transactions on the primary.

    This only makes the GTID sets equal, so it is for transactions that change no data, such as FLUSH. For all others,
    and on MariaDB, use `primacy rebuild`.
    """


CHANGES: Final[tuple[Callable[..., Any], ...]] = (
    relocate,
    relocate_replicas,
    repoint,
    move_up,
    move_below,
    take_siblings,
    make_co_primary,
    detach,
    reattach,
    read_only,
    semi_sync,
    purge_logs,
    kill_query,
)
CHANGE_GROUPS: Final[tuple[typer.Typer, ...]] = (app, errant_app)
