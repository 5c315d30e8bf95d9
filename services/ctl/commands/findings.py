"""`primacy findings`, `blockers` and `explain`: current problems and what blocks their recovery; `analyze` for a file.

`analyze` starts `python -m services.analysis.offline`, which has the rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Final

import typer
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import health_pb2, recovery_pb2

from services.ctl.arguments import OnlyClusterArgument, names_instance, parse_endpoint
from services.ctl.client import ANALYSIS, HEALTH, RECOVERY, Suite, blocked_findings, leader_first
from services.ctl.failure import CtlError, Exit
from services.ctl.output import OutputFormat
from services.ctl.program import end_as, run_program
from services.ctl.session import CommandSession, OutputOption, command
from services.ctl.text import good, line
from services.ctl.views.findings import (
    attempts_lines,
    blockers_lines,
    changes_lines,
    conclusion_lines,
    explain_lines,
    findings_lines,
    is_alarm,
    is_fresh,
)
from services.shared.runtime.clock import utc_now

_ADVISED_AT_ONCE: Final = 100


@command()
async def findings(
    session: CommandSession,
    cluster: OnlyClusterArgument = "",
    advice: Annotated[bool, typer.Option("--advice", help="Also show weaknesses that are not findings.")] = False,
    changes: Annotated[
        bool, typer.Option("--changes", help="Instead, show past changes of findings, newest first.")
    ] = False,
    everything: Annotated[
        bool, typer.Option("--all", help="Also show each finding that a lost data centre or a failed primary causes.")
    ] = False,
) -> Exit:
    """List current problems with their causes and remedies.

    The most urgent come first. Exit code 5 if there are any; new findings that may only be a restart or a switchover do
    not count yet, nor do warnings about servers in downtime. Exit code 4 if there are none but the evidence is old, or
    if no service responds.
    """
    if advice and changes:
        raise CtlError("--advice and --changes cannot be combined", Exit.USAGE)
    suite = session.suite
    if changes:
        past = await list_changes(suite, cluster)
        session.show(lambda: changes_lines(past.changes), past)
        return Exit.OK
    least = analysis_pb2.SEVERITY_INFO if advice else analysis_pb2.SEVERITY_UNSPECIFIED
    response = await list_findings(suite, cluster, least)
    await complete_advice(suite, response.findings)
    staleness = response.staleness.ToTimedelta() if response.HasField("staleness") else None
    blocked = await blocked_findings(suite) if response.findings and session.output is OutputFormat.TEXT else []
    lost = response.lost_data_centers
    session.show(
        lambda: findings_lines(response.findings, staleness, utc_now(), blocked, lost, everything=everything), response
    )
    if any(map(is_alarm, response.findings)):
        return Exit.WRONG
    return Exit.OK if is_fresh(staleness) else Exit.UNAVAILABLE


async def list_findings(
    suite: Suite, cluster: str = "", least: analysis_pb2.Severity.ValueType = analysis_pb2.SEVERITY_UNSPECIFIED
) -> analysis_pb2.ListFindingsResponse:
    """Return all pages of the findings as one response."""
    request = analysis_pb2.ListFindingsRequest(cluster=cluster, min_severity=least, view=analysis_pb2.FINDING_VIEW_FULL)
    return await suite.all(ANALYSIS, lambda stub: stub.ListFindings, request)


async def complete_advice(suite: Suite, findings: Sequence[analysis_pb2.Finding]) -> None:
    """Give findings the advice of recovery. If it does not respond, they keep that of analysis."""
    problems = [finding for finding in findings if finding.kind > analysis_pb2.FINDING_KIND_NO_PROBLEM]
    with suppress(CtlError):
        for start in range(0, len(problems), _ADVISED_AT_ONCE):
            page = problems[start : start + _ADVISED_AT_ONCE]
            call = HEALTH.call(lambda stub: stub.Advise, health_pb2.AdviseRequest(findings=page))
            response = await suite.first(call, await suite.current() or suite.nodes)
            for finding, advice in zip(page, response.advice, strict=False):
                finding.advice.CopyFrom(advice)


async def list_changes(suite: Suite, cluster: str) -> analysis_pb2.ListChangesResponse:
    """Return all pages of the changes as one response."""
    return await suite.all(
        ANALYSIS,
        lambda stub: stub.ListChanges,
        analysis_pb2.ListChangesRequest(cluster=cluster) if cluster else analysis_pb2.ListChangesRequest(),
    )


@command()
async def blockers(
    session: CommandSession,
    cluster: OnlyClusterArgument = "",
    past: Annotated[
        bool,
        typer.Option(
            "--past", help="Instead, show past attempts that were blocked or refused, as recorded by the leader's node."
        ),
    ] = False,
) -> Exit:
    """List blocked recoveries, and how to unblock them.

    Shows the view of the leader's node, or of another one if that does not respond. Exit code 5 if there are any.
    """
    nodes = await leader_first(session.suite)
    if past:
        attempts = recovery_pb2.ListAttemptsRequest(cluster=cluster)
        ended = await session.suite.first(
            RECOVERY.call(lambda stub: stub.ListAttempts, attempts, passed_on=False), nodes
        )
        session.show(lambda: attempts_lines(ended.attempts), ended)
        return Exit.OK
    request = recovery_pb2.ListBlockersRequest(cluster=cluster, view=recovery_pb2.BLOCKER_VIEW_FULL)
    response = await session.suite.first(RECOVERY.call(lambda stub: stub.ListBlockers, request, passed_on=False), nodes)
    nothing = [line(good("no recovery is blocked"))]
    session.show(lambda: blockers_lines(response.blocked, utc_now()) or nothing, response)
    return Exit.WRONG if response.blocked else Exit.OK


@command()
async def explain(
    session: CommandSession,
    subject: Annotated[
        str, typer.Argument(metavar="CLUSTER|HOST:PORT", help="A cluster (id or exact alias) or an instance.")
    ],
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Treat the argument as a cluster, even if it looks like HOST:PORT.")
    ] = False,
    full: Annotated[bool, typer.Option("--full", help="Also show the readings, and every rule and gate.")] = False,
) -> None:
    """Explain why a server has a finding, or has none.

    Shows the finding, what keeps primacy from acting, and what to do. With --full: the last readings of the servers and
    the views of all nodes; every rule of the analysis in order, with its conditions (+ met, - not met) and the observed
    values; and every gate, with what would open it. JSON output has all details.
    """
    explanations = await _explain(session.suite, subject, only_cluster=cluster)
    problems = [finding for explanation in explanations for finding in (explanation.finding, *explanation.others)]
    await complete_advice(session.suite, problems)
    blocked = _about(explanations, await blocked_findings(session.suite))
    value = {"explanations": explanations, "blocked": blocked or [], "blocked_known": blocked is not None}
    view = explain_lines if full else conclusion_lines
    session.show(lambda: view(explanations, blocked, utc_now()), value)


async def _explain(suite: Suite, subject: str, *, only_cluster: bool) -> list[analysis_pb2.Explanation]:
    """Explain the instance if the subject is one; otherwise, the instances of the cluster."""
    by_cluster = analysis_pb2.ExplainRequest(cluster=subject)
    if only_cluster or not names_instance(subject):
        return await _ask(suite, by_cluster)
    try:
        return await _ask(suite, analysis_pb2.ExplainRequest(instance=parse_endpoint(subject)))
    except CtlError as unknown:
        if unknown.exit_code is not Exit.NOT_FOUND:
            raise
        try:
            return await _ask(suite, by_cluster)
        except CtlError as error:
            raise (unknown if error.exit_code is Exit.NOT_FOUND else error) from None


async def _ask(suite: Suite, request: analysis_pb2.ExplainRequest) -> list[analysis_pb2.Explanation]:
    return list((await suite.first(ANALYSIS.call(lambda stub: stub.Explain, request))).explanations)


def _about(
    explanations: list[analysis_pb2.Explanation], blocked: list[recovery_pb2.BlockedFinding] | None
) -> list[recovery_pb2.BlockedFinding] | None:
    """Return the blocked findings of the explained instances; None = unknown."""
    if blocked is None:
        return None
    explained = {explanation.instance for explanation in explanations}
    return [entry for entry in blocked if entry.instance in explained]


_OFFLINE: Final = "services.analysis.offline"
_EXITS: Final = {0: Exit.OK, 2: Exit.USAGE}


def analyze(
    snapshot: Annotated[
        str,
        typer.Option(metavar="FILE", help="File written by `primacy topology --output json`; - for standard input."),
    ],
    downtimed: Annotated[
        bool, typer.Option("--downtimed", help="Also show findings of instances in downtime.")
    ] = False,
    healthy: Annotated[bool, typer.Option("--healthy", help="Also show instances without a finding.")] = False,
    advice: Annotated[bool, typer.Option("--advice", help="Also show weaknesses that are not findings.")] = False,
    output: OutputOption = OutputFormat.TEXT,
) -> None:
    """Analyze a topology in a file, without contacting a node.

    Uses the same rules as the running service. The file may also have `settings` for the rules (such as
    {"recover_read_only_primary": true}) and `memory` with earlier readings: see AnalysisSettings and AnalysisMemory
    in analysis.proto. Exit code 0 whatever was found; 2 if the file is invalid.
    """
    chosen = {"--downtimed": downtimed, "--healthy": healthy, "--advice": advice}
    flags = [flag for flag, wanted in chosen.items() if wanted]
    end_as(run_program(_OFFLINE, ("--output", output.value, *flags, "--", snapshot)), _EXITS)
