"""`primacy explain`, and the findings that other commands show."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Final, TypedDict

import typer
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import health_pb2, recovery_pb2

from services.ctl.arguments import parse_endpoint
from services.ctl.client import ANALYSIS, HEALTH, Suite, blocked_findings
from services.ctl.command import command
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession
from services.shared.runtime.clock import wall_now
from services.shared.topology.key import is_endpoint
lazy from services.ctl.views.findings import conclusion_lines, explain_lines

_ADVISED_AT_ONCE: Final = 100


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


class Explanations(TypedDict):
    """`blocked_known` is false if no recovery service has responded."""

    explanations: Sequence[analysis_pb2.Explanation]
    blocked: Sequence[recovery_pb2.BlockedFinding]
    blocked_known: bool


@command()
async def explain(
    session: CommandSession[Explanations],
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
    _, all_blocked = await asyncio.gather(complete_advice(session.suite, problems), blocked_findings(session.suite))
    blocked = _about(explanations, all_blocked)
    value: Explanations = {"explanations": explanations, "blocked": blocked or [], "blocked_known": blocked is not None}
    view = explain_lines if full else conclusion_lines
    session.show(lambda: view(explanations, blocked, wall_now()), value)


async def _explain(suite: Suite, subject: str, *, only_cluster: bool) -> list[analysis_pb2.Explanation]:
    """Explain the instance if the subject is one; otherwise, the instances of the cluster."""
    by_cluster = analysis_pb2.ExplainRequest(cluster=subject)
    if only_cluster or not is_endpoint(subject):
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
