"""`primacy preflight`: what would break or delay a failover, and the changes that correct it."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Annotated, Final

import typer
from primacy.analysis.v1 import analysis_pb2
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import change_pb2, health_pb2, recovery_pb2, topology_pb2

from services.ctl.arguments import OnlyClusterArgument, ReasonOption, parse_request_id
from services.ctl.client import ANALYSIS, HEALTH, TOPOLOGY, Suite, expected_epoch, get_health
from services.ctl.command import command
from services.ctl.failure import CtlError, Exit
from services.ctl.output import all_pages
from services.ctl.prompt import can_ask, require_consent
from services.ctl.session import CommandSession, continues, requester
from services.ctl.text import enum_word, good, line
from services.shared.runtime.clock import monotonic_s
lazy from services.ctl.commands.findings import complete_advice
lazy from services.ctl.commands.recoveries import follow
lazy from services.ctl.views.plan import (
    apply_hint,
    fix_lines,
    fleet_preflight_lines,
    preflight_lines,
    restart_lines,
    would_break,
)

_BREAKS, _NOTE = analysis_pb2.ADVICE_SEVERITY_CRITICAL, analysis_pb2.ADVICE_SEVERITY_NOTE
_PENDING_S, _POLL_S = 10.0, 0.5
_LISTED_BY_ANALYSIS: Final = (
    "no-ready-replica",
    "server-id",
    "server-certificate-expires",
    "server-certificate-expired",
)
_NOTES: Final = (
    "policy",
    "downtime",
    "no-replica",
    "drain-overdue",
    "disk-nearly-full",
    "binary-logs-too-large",
    "binary-logs-unwatched",
    "purge-not-permitted",
    "events-stopped",
    "hook-check-failed",
    "rejoin-login-refused",
    "replication-password-expires",
    "router-unchecked",
)
"""The causes of `FailoverReady` that an operator has chosen, or despite which a failover would work."""

PreflightSession = CommandSession[analysis_pb2.PreflightResponse]


@command(timeout="3m")
async def preflight(
    session: PreflightSession,
    cluster: OnlyClusterArgument = "",
    apply: Annotated[bool, typer.Option("--apply", help="Correct the settings of the servers.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="With --apply: do not ask.")] = False,
    full: Annotated[bool, typer.Option("--full", help="Also show the effect and the fix of each note.")] = False,
    reason: ReasonOption = "",
) -> Exit:
    """Show what would break a failover of a cluster, delay it or lose data, and how to fix it.

    Reads every server now, and includes primacy's own accounts, hooks, routers and nodes. A finding marked `breaks`
    prevents a failover, and a `risk` can lose data or delay one. Exit code 5 if something would break a failover, or
    could not be checked.

    Without CLUSTER, it checks all clusters, and shows each finding once, with the clusters that have it. --full then
    adds the servers and the fixes. For more than 100 clusters, it uses the last comparison of schemas and accounts.

    --apply shows its changes and their price, asks, makes them, and lists what is left. It restarts no server. MariaDB
    cannot persist settings, so its agent writes them to an option file if it allows that. Otherwise they are printed.
    """
    if yes and not apply:
        raise CtlError("--yes needs --apply", Exit.USAGE)
    if apply and not cluster:
        raise CtlError("--apply needs a CLUSTER", Exit.USAGE)
    report = await (_report(session.suite, cluster) if cluster else _report_fleet(session.suite))
    change = recovery_pb2.TopologyChange()
    if apply and report.fixes:
        change = await _apply(session, report, reason, asks=not yes)
        report = await _report(session.suite, cluster)
    next_steps = restart_lines(report, cluster, change) if apply else apply_hint(report, cluster)
    lines = preflight_lines(report, brief=apply, full=full) if cluster or full else fleet_preflight_lines(report)
    session.show(lambda: [*lines, *next_steps], report)
    return Exit.WRONG if would_break(report) else Exit.OK


async def _report(suite: Suite, cluster: str) -> analysis_pb2.PreflightResponse:
    def read_health(*, check_logins: bool = False) -> Awaitable[health_pb2.GetHealthResponse]:
        request = health_pb2.GetHealthRequest(cluster=cluster, check_logins=check_logins)
        return suite.first(HEALTH.call(lambda stub: stub.GetHealth, request))

    async def check_logins() -> None:
        with suppress(CtlError):  # The health is read again once the servers have been read.
            await read_health(check_logins=True)

    request, start_s = analysis_pb2.PreflightRequest(cluster=cluster), monotonic_s()
    logins = asyncio.create_task(check_logins())
    try:
        report = await suite.first(ANALYSIS.call(lambda stub: stub.Preflight, request))
        await _complete_remedies(suite, report)
        await logins
    finally:
        logins.cancel()
    try:
        health = await _settled_health(read_health, start_s)
        _add_health(report, _list_unmet(health.fleet.conditions, health.clusters))
    except CtlError as error:
        report.undecided.add(severity=_BREAKS, check="failover-ready", reason=str(error))
    report.advice.sort(key=lambda advice: advice.severity != _BREAKS)
    return report


async def _report_fleet(suite: Suite) -> analysis_pb2.PreflightResponse:
    read_count, start_s = 0, monotonic_s()

    async def read_page(request: analysis_pb2.PreflightRequest) -> analysis_pb2.PreflightResponse:
        nonlocal read_count
        page = await suite.first(ANALYSIS.call(lambda stub: stub.Preflight, request))
        read_count += len(page.read)
        if page.next_page_token:
            sys.stderr.write(f"primacy: {read_count} servers are checked; reading further clusters\n")
        return page

    report = await all_pages(read_page, analysis_pb2.PreflightRequest())
    await _complete_remedies(suite, report)
    try:
        health = await _settled_health(lambda: get_health(suite, ""), start_s)
    except CtlError as error:
        report.undecided.add(severity=_BREAKS, check="failover-ready", reason=str(error))
        return report
    _add_health(report, _list_unmet(health.fleet.conditions, ()))
    for known in health.clusters:
        _add_health(report, _list_unmet((), [known]), known.name)
    report.advice.sort(key=lambda advice: (advice.severity != _BREAKS, advice.severity == _NOTE))
    return report


async def _settled_health(
    read: Callable[[], Awaitable[health_pb2.GetHealthResponse]], start_s: float
) -> health_pb2.GetHealthResponse:
    """Return the health, once no condition may be transient, or a while after the start of the preflight."""
    deadline_s, health = start_s + _PENDING_S, await read()
    while monotonic_s() <= deadline_s and any(
        condition.pending for condition in _list_unmet(health.fleet.conditions, health.clusters)
    ):
        await asyncio.sleep(_POLL_S)
        health = await read()
    return health


def _list_unmet(of_group: Iterable[Condition], clusters: Iterable[health_pb2.ClusterHealth]) -> list[Condition]:
    of_clusters = (condition for cluster in clusters for condition in cluster.conditions)
    ready = (condition for condition in of_clusters if condition.type == Condition.TYPE_FAILOVER_READY)
    return [cause for cause in (*ready, *of_group) if cause.status != Condition.STATUS_TRUE]


def _add_health(report: analysis_pb2.PreflightResponse, conditions: Sequence[Condition], cluster: str = "") -> None:
    """Add the problems that `primacy status` shows to a report, each once."""
    causes = (cause for condition in conditions for cause in (condition, *condition.further_causes))
    listed = set[str]()
    for cause in causes:
        if cause.reason in _LISTED_BY_ANALYSIS or cause.evidence in listed:
            continue
        listed.add(cause.evidence)
        breaks = cause.type == Condition.TYPE_FAILOVER_READY and cause.reason not in _NOTES
        entry = {"severity": _BREAKS if breaks else _NOTE, "instance": cause.instance, "check": cause.reason}
        if cause.status == Condition.STATUS_FALSE:
            effect = "`primacy status` reports this too"
            report.advice.add(**entry, problem=cause.evidence, reason=effect, cluster=cluster, remedy=cause.advice.text)
        else:
            report.undecided.add(**entry, reason=cause.evidence, cluster=cluster)


async def _complete_remedies(suite: Suite, report: analysis_pb2.PreflightResponse) -> None:
    """Add the advice of recovery to the problems of a report that need neither statements nor work by hand."""
    kinds = {enum_word(analysis_pb2.FindingKind, kind): kind for kind in analysis_pb2.FindingKind.values()}
    entries = [entry for entry in report.advice if entry.check in kinds and not (entry.statements or entry.remedy)]
    findings = [analysis_pb2.Finding(instance=entry.instance, kind=kinds[entry.check]) for entry in entries]
    await complete_advice(suite, findings)
    for entry, finding in zip(entries, findings, strict=True):
        entry.remedy = finding.advice.text


async def _apply(
    session: PreflightSession, report: analysis_pb2.PreflightResponse, reason: str, *, asks: bool
) -> recovery_pb2.TopologyChange:
    """Make the fixes of a report as one recorded change, and return it; or raise `CtlError`."""
    suite, member = session.suite, min(report.fixes)
    request = topology_pb2.ConfigureServersRequest(
        request_id=parse_request_id(""),
        reason=reason,
        owner=requester(),
        validate_only=True,
        instance=member,
        fixes=report.fixes,
        expected_epoch=await expected_epoch(suite, member, None),
    )
    call = TOPOLOGY.call(lambda stub: stub.ConfigureServers, request)
    change: recovery_pb2.TopologyChange = (await suite.leader(call)).change
    if change.refusal not in (change_pb2.CHANGE_REFUSAL_UNSPECIFIED, change_pb2.CHANGE_REFUSAL_NOTHING_TO_DO):
        raise CtlError(change.refusal_reason, Exit.REFUSED)
    session.show_progress(*fix_lines(change, report))
    if not change.steps:
        return change
    if asks:
        _confirm(session)
    request.validate_only = False
    with continues(f"the change continues if it has started; `primacy history {request.request_id}` shows it"):
        change = (await suite.leader(call)).change
        if change.state == change.STATE_RUNNING:  # A repeated request does not wait for its end.
            async for recovery in follow(suite, request.request_id, own_work=True):
                change = recovery.change
    if change.state != change.STATE_SUCCEEDED:
        raise CtlError(f"{change.error}; see `primacy history {request.request_id}`", Exit.REFUSED)
    session.show_progress(line(good(f"Done: recovery {request.request_id}")))
    return change


def _confirm(session: PreflightSession) -> None:
    if not can_ask(session.output):
        raise CtlError("nothing was changed: add --yes, or answer at a terminal", Exit.USAGE)
    require_consent("Make these changes?")
