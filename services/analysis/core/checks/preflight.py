"""The view of the catalogue that `primacy preflight` shows: the problems that affect a failover of a cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from primacy.analysis.v1 import analysis_pb2 as pb

from services.analysis.core.checks.catalogue import CATALOGUE
from services.analysis.core.checks.model import ClusterReading, Fault, Problem, Subject, Undecided, Verdict
from services.analysis.core.view import ClusterView
from services.shared.topology.key import InstanceKey

RULES: Final = tuple(problem for problem in CATALOGUE if problem.impact)


def report(cluster: ClusterReading, view: ClusterView) -> pb.PreflightResponse:
    """Return the report for a cluster: by impact, then by endpoint, then in the order of the catalogue."""
    subjects = {server.key: Subject.of(server, cluster) for server in cluster.servers}
    response = pb.PreflightResponse(
        read=map(str, subjects),
        unread=[str(key) for key in view.instances if key not in subjects],
        check_count=len(RULES),
    )
    for problem in RULES:
        for key, verdict in _verdicts(problem, subjects, view):
            match verdict:
                case Fault():
                    response.advice.add(
                        severity=verdict.severity or problem.impact,
                        instance=str(key),
                        check=problem.code,
                        problem=verdict.problem,
                        reason=problem.effect,
                        statements=verdict.statements,
                        remedy=verdict.remedy,
                    )
                case Undecided(why):
                    response.undecided.add(severity=problem.impact, instance=str(key), check=problem.code, reason=why)
                case None:
                    pass
    response.advice.sort(key=_worst_first)
    response.undecided.sort(key=_worst_first)
    return response


def _verdicts(
    problem: Problem, subjects: Mapping[InstanceKey, Subject], view: ClusterView
) -> Iterator[tuple[InstanceKey, Verdict]]:
    for seen in problem.check(view):
        statements = problem.statements(subjects[seen.instance]) if seen.instance in subjects else ()
        yield seen.instance, Fault(seen.text, statements, "" if statements else seen.advice.text)
    for key, subject in subjects.items():
        yield key, problem.judge(subject)


def _worst_first(entry: pb.PreflightAdvice | pb.UndecidedCheck) -> tuple[int, str]:
    return -entry.severity, entry.instance
