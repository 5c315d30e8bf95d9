"""The view of the catalogue that `primacy preflight` shows: the problems that affect a failover of a cluster."""

from collections.abc import Iterator, Mapping
from typing import Final

from primacy.analysis.v1 import analysis_pb2 as pb

from services.analysis.core.checks.catalogue import CATALOGUE
from services.analysis.core.checks.model import ClusterReading, Fault, Impact, Problem, Subject, Undecided, Verdict
from services.analysis.core.view import ClusterView
from services.shared.mysql.option_file import is_permitted
from services.shared.mysql.settable import SETTABLE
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
        for key, outcome in _outcomes(problem, subjects, view):
            if outcome is not None and key in subjects and problem.impact is not Impact.NOTE:
                _add_fix(response, subjects[key], outcome)
            match outcome:
                case Fault():
                    is_in_file = outcome.variables and all(name in response.option_file for name in outcome.variables)
                    response.advice.add(
                        severity=outcome.severity or problem.impact,
                        instance=str(key),
                        check=problem.code,
                        problem=outcome.problem,
                        reason=problem.effect,
                        statements=outcome.statements,
                        remedy=outcome.remedy,
                        in_option_file=bool(is_in_file) and problem.impact is Impact.RISK,
                    )
                case Undecided(why):
                    response.undecided.add(severity=problem.impact, instance=str(key), check=problem.code, reason=why)
                case None:
                    pass
    response.advice.sort(key=_worst_first)
    response.undecided.sort(key=_worst_first)
    response.restarts[:] = sorted(set(response.restarts))
    return response


def _add_fix(response: pb.PreflightResponse, subject: Subject, outcome: Fault | Undecided) -> None:
    endpoint, persists = str(subject.server.key), subject.dialect.persists_variables
    variables = {
        name: value
        for name, value in outcome.variables.items()
        if name in SETTABLE or (not persists and is_permitted(name, value))
    }
    if variables:
        response.fixes[endpoint].variables.update(variables)
    if not persists:  # `log_bin` would rename the log of a server that has one.
        response.option_file.update({name: value for name, value in variables.items() if name != "log_bin"})
    if isinstance(outcome, Undecided):
        return
    if outcome.needs_restart and persists:
        response.restarts.append(endpoint)
    if outcome.channel_timers:
        response.fixes[endpoint].channel_timers = True
    if outcome.super_read_only:
        response.fixes[endpoint].super_read_only = True


def _outcomes(
    problem: Problem, subjects: Mapping[InstanceKey, Subject], view: ClusterView
) -> Iterator[tuple[InstanceKey, Verdict]]:
    for seen in problem.check(view):
        statements = problem.statements(subjects[seen.instance]) if seen.instance in subjects else ()
        yield seen.instance, Fault(seen.text, statements, "" if statements else seen.advice.text)
    for key, subject in subjects.items():
        yield key, problem.judge(subject)


def _worst_first(entry: pb.PreflightAdvice | pb.UndecidedCheck) -> tuple[int, str]:
    return -entry.severity, entry.instance
