"""`primacy history`: incidents, then recoveries, calls, blocked attempts and changes of findings on one timeline."""

import asyncio
import enum
import json
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Final, cast

import typer
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import audit_pb2
from primacy.recovery.v1 import health_pb2
from primacy.recovery.v1 import recovery_pb2 as pb
lazy from primacy.recovery.v1 import incident_pb2

from services.ctl.arguments import SinceOption, UntilOption, parse_endpoint, parse_period
from services.ctl.client import ANALYSIS, AUDIT, HEALTH, INCIDENTS, RECOVERY, Suite, get_cluster_names, leader_first
from services.ctl.command import OptionGroup, command
from services.ctl.failure import CtlError, Exit
from services.ctl.output import PAGE_SIZE, ListRequest, OutputFormat, Page
from services.ctl.session import CommandSession
lazy from services.ctl.commands.events import follow_events
lazy from services.ctl.commands.recoveries import follow, list_recoveries, may_be_id, outcome, whole_id
lazy from services.ctl.text import line
lazy from services.ctl.views.audit import is_dry_run
lazy from services.ctl.views.history import History, history_lines
lazy from services.ctl.views.recoveries import recoveries_lines, recovery_lines, summary_lines
lazy from services.shared.mapping import time_to_proto

_LOOK_AGAIN_S: Final = 1.0
_SCREEN: Final = 10
_INCIDENTS_ON_SCREEN: Final = 3
_MANY: Final = 100
_INCIDENT_ID: Final = re.compile(r"inc-\d{8}-\d{6}-\w+")
_JSON_STRING: Final = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"')
_RECONCILIATIONS: Final = (pb.RECOVERY_KIND_RECONCILE, pb.RECOVERY_KIND_UPSTREAM, pb.RECOVERY_KIND_STANDBY)


class State(enum.StrEnum):
    """State of a recovery."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    PARTLY_SUCCEEDED = "partly-succeeded"
    SUCCEEDED_WITH_LOSSES = "succeeded-with-losses"
    """The same, by its name in the API."""
    FAILED = "failed"
    OTHER_PROMOTED = "other-promoted"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True)
class RecoveryFilter(OptionGroup):
    """The options that only recoveries have, as a request."""

    request: pb.ListRecoveriesRequest

    @classmethod
    def of(
        cls,
        state: Annotated[list[State] | None, typer.Option(help="Only recoveries in this state; repeatable.")] = None,
        requested: Annotated[
            bool | None, typer.Option("--requested/--automatic", help="Only requested, or only automatic, recoveries.")
        ] = None,
        unacknowledged: Annotated[
            bool, typer.Option("--unacknowledged", help="Only recoveries that are not acknowledged.")
        ] = False,
    ) -> RecoveryFilter:
        choices = (
            State.SUCCEEDED_WITH_LOSSES if choice is State.PARTLY_SUCCEEDED else choice for choice in state or ()
        )
        states = [pb.Recovery.State.Value(f"STATE_{choice.name}") for choice in choices]
        automatic = None if requested is None else not requested
        return cls(pb.ListRecoveriesRequest(states=states, automatic=automatic, unacknowledged=unacknowledged))


@dataclass(frozen=True, slots=True)
class CallFilter(OptionGroup):
    """The options that only calls have, as a request."""

    request: audit_pb2.ListAuditRecordsRequest

    @classmethod
    def of(
        cls,
        who: Annotated[str, typer.Option(metavar="NAME", help="Only calls of this person or program.")] = "",
        method: Annotated[str, typer.Option(metavar="NAME", help="Only calls of this method: SetPolicy.")] = "",
        text: Annotated[str, typer.Option("--text", metavar="TEXT", help="Only calls that contain this text.")] = "",
    ) -> CallFilter:
        return cls(audit_pb2.ListAuditRecordsRequest(caller=who, method=method, text=text))


@dataclass(frozen=True, slots=True)
class _Query:
    """What all sources have in common; each method returns its newest entries, or raises `CtlError`."""

    suite: Suite
    cluster: str
    instance: str
    since: datetime | None
    until: datetime | None
    limit: int

    def recoveries_request(
        self, given: RecoveryFilter, *, everything: bool, with_steps: bool
    ) -> pb.ListRecoveriesRequest:
        request = pb.ListRecoveriesRequest(
            cluster=self.cluster,
            instance=self.instance,
            kinds=[]
            if everything
            else [kind for kind in pb.RecoveryKind.values() if kind and kind not in _RECONCILIATIONS],
            since_time=time_to_proto(self.since),
            until_time=time_to_proto(self.until),
            page_size=min(self.limit, PAGE_SIZE),  # The group keeps no more than one page.
            view=pb.RECOVERY_VIEW_FULL if with_steps else pb.RECOVERY_VIEW_BASIC,
        )
        request.MergeFrom(given.request)
        return request

    async def incidents(self) -> list[incident_pb2.Incident]:
        return await self._newest(
            lambda page: self.suite.first(INCIDENTS.call(lambda stub: stub.ListIncidents, page)),
            incident_pb2.ListIncidentsRequest(
                cluster=self.cluster or self.instance,
                since_time=time_to_proto(self.since),
                until_time=time_to_proto(self.until),
            ),
            lambda page: list(page.incidents),
        )

    async def calls(self, given: CallFilter, *, with_dry_runs: bool) -> list[audit_pb2.AuditRecord]:
        request = audit_pb2.ListAuditRecordsRequest(since_time=time_to_proto(self.since))
        request.MergeFrom(given.request)
        names = _quote(await self._names_of_cluster() if self.cluster else [])
        instances = _quote([self.instance] if self.instance else [])

        def is_wanted(record: audit_pb2.AuditRecord) -> bool:
            return (
                (with_dry_runs or not is_dry_run(record))
                and self._is_in_period(record.start_time)
                and (not names or _names_any(record, names))
                and (not instances or _names_any(record, instances))
            )

        return await self._newest(
            lambda page: self.suite.first(AUDIT.call(lambda stub: stub.ListAuditRecords, page)),
            request,
            lambda page: [record for record in page.records if is_wanted(record)],
        )

    async def _names_of_cluster(self) -> list[str]:
        """Return all that a request may have named the cluster by."""
        request = health_pb2.GetHealthRequest(cluster=self.cluster)
        names = [self.cluster]
        for cluster in (await self.suite.first(HEALTH.call(lambda stub: stub.GetHealth, request))).clusters:
            names += [cluster.cluster_id, cluster.name, *(member.endpoint for member in cluster.members)]
        return names

    async def attempts(self) -> list[pb.Attempt]:
        nodes = await leader_first(self.suite)
        return await self._newest(
            lambda page: self.suite.first(RECOVERY.call(lambda stub: stub.ListAttempts, page, passed_on=False), nodes),
            pb.ListAttemptsRequest(cluster=self.cluster),
            lambda page: [entry for entry in page.attempts if self._includes(entry.instance, entry.begin_time)],
        )

    async def finding_changes(self) -> list[analysis_pb2.FindingChange]:
        return await self._newest(
            lambda page: self.suite.first(ANALYSIS.call(lambda stub: stub.ListChanges, page)),
            analysis_pb2.ListChangesRequest(cluster=self.cluster)
            if self.cluster
            else analysis_pb2.ListChangesRequest(),
            lambda page: [change for change in page.changes if self._includes(change.instance, change.change_time)],
        )

    def _includes(self, instance: str, time: Timestamp) -> bool:
        return self._is_in_period(time) and self.instance in ("", instance)

    def _is_in_period(self, stamp: Timestamp) -> bool:
        time = stamp.ToDatetime(UTC)
        return (self.since is None or time >= self.since) and (self.until is None or time < self.until)

    async def _newest[ListT: ListRequest, PageT: Page, T](
        self, ask: Callable[[ListT], Awaitable[PageT]], request: ListT, wanted: Callable[[PageT], list[T]]
    ) -> list[T]:
        entries: list[T] = []
        request.page_size = min(max(self.limit, _MANY), PAGE_SIZE)
        while len(entries) < self.limit:
            page = await ask(request)
            entries += wanted(page)
            request.page_token = page.next_page_token
            if not page.next_page_token:
                break
        return entries[: self.limit]


def _quote(names: Sequence[str]) -> set[str]:
    return {json.dumps(name, ensure_ascii=False) for name in names}


def _names_any(record: audit_pb2.AuditRecord, quoted_names: set[str]) -> bool:
    """Return whether a call has one of the names as a whole value: `shop` is not `shop2`."""
    return any(not quoted_names.isdisjoint(_JSON_STRING.findall(text)) for text in (record.arguments, record.replaced))


@command()
async def history(
    session: CommandSession[History],
    recovery_filter: RecoveryFilter,
    call_filter: CallFilter,
    subject: Annotated[
        str,
        typer.Argument(
            metavar="ID|CLUSTER",
            help="One incident, or one recovery, whose id may be cut short. Otherwise as --cluster.",
        ),
    ] = "",
    incidents: Annotated[bool, typer.Option("--incidents", help="List incidents.")] = False,
    recoveries: Annotated[bool, typer.Option("--recoveries", help="List recoveries.")] = False,
    calls: Annotated[bool, typer.Option("--calls", help="List the calls in the audit log.")] = False,
    blocked: Annotated[
        bool, typer.Option("--blocked", help="List recoveries that were blocked or refused, as the leader saw them.")
    ] = False,
    findings: Annotated[bool, typer.Option("--findings", help="List changes of findings.")] = False,
    everything: Annotated[bool, typer.Option("--all", help="Include reconciliations, and calls with --plan.")] = False,
    cluster: Annotated[
        str, typer.Option("--cluster", metavar="CLUSTER", help="Only this cluster: its id, alias or any member.")
    ] = "",
    instance: Annotated[str, typer.Option(metavar="HOST:PORT", help="Only entries about this server.")] = "",
    since: SinceOption = "",
    until: UntilOption = "",
    limit: Annotated[
        int | None, typer.Option(min=1, help="Most entries; default: 10, with --since or in JSON 100 of each kind.")
    ] = None,
    full: Annotated[bool, typer.Option("--full", help="With an id: show the policy, each gate and each step.")] = False,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Continue, and show each change of a recovery.")] = False,
    following: Annotated[
        bool,
        typer.Option("--follow", "-f", help="Show recoveries, new primaries and changes of health as they happen."),
    ] = False,
) -> Exit:
    """List incidents, then recoveries and calls, newest first, or show one incident or recovery.

    An incident is printed as a post-mortem in Markdown: its effect, cause and loss, and a timeline of what primacy and
    people did.

    --incidents, --recoveries, --calls, --blocked and --findings choose the kinds of entries; so does a filter that only
    one kind has. The group keeps the last 1000 recoveries that have ended, and also the last 1000 purges of binary
    logs. The audit log has every call that needs the role operator or admin, except probes, even a refused one, for the
    time in the setting audit.keep; `claims to be` marks a name in the request that is not the caller's.

    With an id and --watch, the command ends with the recovery: exit code 0 if it succeeded, 5 if there were losses, 1
    if it failed. Exit code 4 if one kind of entries could not be read.
    """
    if _INCIDENT_ID.fullmatch(subject):
        if watch or following:
            raise CtlError("an incident cannot be watched; `primacy history CLUSTER --follow` can", Exit.USAGE)
        return await _show_incident(session, subject)
    if may_be_id(subject):
        return await _show_one(session, await whole_id(session.suite, subject), watch=watch or following, full=full)
    if subject and cluster:
        raise CtlError("name the cluster once", Exit.USAGE)
    is_screen = session.output is OutputFormat.TEXT and not (since or watch)
    query = _Query(
        session.suite,
        subject or cluster,
        instance and parse_endpoint(instance),
        *parse_period(since, until),
        limit or (_SCREEN if is_screen else _MANY),
    )
    with_steps = watch or session.output is not OutputFormat.TEXT  # A watch shows a recovery again after each step.
    request = query.recoveries_request(recovery_filter, everything=everything, with_steps=with_steps)
    recoveries = recoveries or bool(recovery_filter.request.ListFields())
    calls = calls or bool(call_filter.request.ListFields())
    if following:
        if any((incidents, recoveries, calls, blocked, findings, instance, since, until, limit, watch)):
            raise CtlError("--follow takes only a cluster", Exit.USAGE)
        await follow_events(session, query.cluster)
    if watch:
        if incidents or calls or blocked or findings:
            raise CtlError("--watch shows only recoveries", Exit.USAGE)
        async for recovery in _changes(session.suite, request):
            session.show(partial(recoveries_lines, (recovery,)), {"recoveries": [recovery]})
        return Exit.OK

    is_default = not (incidents or recoveries or calls or blocked or findings)
    reads: dict[str, Awaitable[Sequence[Message]]] = {}
    if incidents or (is_default and not instance):
        reads["incidents"] = query.incidents()
    if recoveries or is_default:
        reads["recoveries"] = list_recoveries(session.suite, request)
    if calls or is_default:
        reads["calls"] = query.calls(call_filter, with_dry_runs=calls or everything)
    if blocked:
        reads["attempts"] = query.attempts()
    if findings:
        reads["finding_changes"] = query.finding_changes()
    (entries, failures), cluster_names = await asyncio.gather(_read_entries(reads), _names_for_text(session))
    max_incidents = _INCIDENTS_ON_SCREEN if is_default and is_screen and not limit else query.limit
    session.show(lambda: history_lines(entries, query.limit, max_incidents, {} if failures else cluster_names), entries)
    for failure in failures:
        sys.stderr.write(f"primacy: the list is not complete: {failure}\n")
    return Exit.UNAVAILABLE if failures else Exit.OK


async def _read_entries(reads: Mapping[str, Awaitable[Sequence[Message]]]) -> tuple[History, list[CtlError]]:
    """Read all kinds of entries at once, by their keys in `History`; also return why some are unavailable."""
    entries, failures = {}, []
    for kind, result in zip(reads, await asyncio.gather(*reads.values(), return_exceptions=True), strict=True):
        if not isinstance(result, BaseException):
            entries[kind] = result
        elif isinstance(result, CtlError) and result.exit_code is Exit.UNAVAILABLE:
            failures.append(result)  # During an outage, the other kinds are still of use.
        else:
            raise result
    if not entries:
        raise failures[0]
    return cast(History, entries), failures


async def _names_for_text(session: CommandSession[History]) -> dict[str, str]:
    return await get_cluster_names(session.suite) if session.output is OutputFormat.TEXT else {}


async def _show_incident(session: CommandSession[History], incident_id: str) -> Exit:
    request = incident_pb2.GetIncidentRequest(incident_id=incident_id)
    response = await session.suite.first(INCIDENTS.call(lambda stub: stub.GetIncident, request))
    session.show(lambda: map(line, response.post_mortem.markdown.splitlines()), {"incidents": [response.incident]})
    return Exit.OK


async def _show_one(session: CommandSession[History], recovery_id: str, *, watch: bool, full: bool) -> Exit:
    trace_url = session.suite.settings.trace_url

    def show(recovery: pb.Recovery) -> None:
        view = partial(recovery_lines, recovery, trace_url) if full else partial(summary_lines, recovery)
        session.show(view, {"recoveries": [recovery]})

    if not watch:
        request = pb.GetRecoveryRequest(recovery_id=recovery_id)
        show((await session.suite.first(RECOVERY.call(lambda stub: stub.GetRecovery, request))).recovery)
        return Exit.OK
    recovery = pb.Recovery()
    async for recovery in follow(session.suite, recovery_id):
        show(recovery)
    return outcome(recovery)


async def _changes(suite: Suite, request: pb.ListRecoveriesRequest) -> AsyncIterator[pb.Recovery]:
    """Yield the existing recoveries, oldest first, then each new or changed one; polls once a second."""
    seen: dict[str, bytes] = {}
    while True:
        for recovery in reversed(await list_recoveries(suite, request)):
            content = recovery.SerializeToString(deterministic=True)
            if seen.get(recovery.recovery_id) != content:
                seen[recovery.recovery_id] = content
                yield recovery
        await asyncio.sleep(_LOOK_AGAIN_S)
