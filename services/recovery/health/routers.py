"""Whether routers send applications to the primary, and would follow a promotion. Pure.

The same rules serve `FailoverReady`, the check before a planned promotion, and the last step of every promotion.
Several nodes report on a router. It follows if it follows one of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1.registry_pb2 import KnownRouter
from primacy.recovery.v1.health_pb2 import Router
from primacy.recovery.v1.node_report_pb2 import RouterReport

from services.recovery.core.model import advised
from services.recovery.health.verdict import problem
from services.shared.advice.advice import Advice, by_hand
from services.shared.advice.login import ALLOW_ROUTER, ROUTER_FAILING
from services.shared.topology.key import InstanceKey

_FOLLOWING, _FAILING = RouterReport.STATE_FOLLOWING, RouterReport.STATE_FAILING
_SILENT, _UNMATCHED = RouterReport.STATE_SILENT, RouterReport.STATE_UNMATCHED
_BY_CLARITY: Final = (_FAILING, _UNMATCHED, RouterReport.STATE_REFUSED, RouterReport.STATE_NOT_UPDATED, _SILENT)
"""Of several reports on a router, the first of these states explains most."""
_CHECK_SETTINGS: Final = "check its address and account in the settings of recovery, or remove it there"
_UNINFORMED: Final = ", so it would not learn of a new primary"
_KINDS: Final = {
    RouterReport.KIND_HAPROXY: "HAProxy",
    RouterReport.KIND_PROXYSQL: "ProxySQL",
    RouterReport.KIND_PUBLISHED: "key-value store",
}
_not_ready: Final = partial(problem, Condition.TYPE_FAILOVER_READY)


def misconfigured(evidence: str, advice: str) -> Condition:
    return _not_ready("router-misconfigured", evidence, advice)


def unmatched(router: str, error: str) -> Condition:
    return _problem(RouterReport(name=router, state=_UNMATCHED, error=error), "")


def failing(router: str, error: str, kind: RouterReport.Kind.ValueType) -> Condition:
    return _problem(RouterReport(name=router, kind=kind, state=_FAILING, error=error), "")


def chooses_writers(proxy: str, statements: str) -> Condition:
    """Return the problem of a ProxySQL whose monitor fills hostgroups of primacy, until `statements` run."""
    evidence = (
        f"{proxy} has a hostgroup of primacy in mysql_replication_hostgroups, so its monitor undoes changes, and "
        "makes any online reader with read_only = 0 a second writer"
    )
    return _not_ready("router-chooses-writers", evidence, f"run `{statements}` on its admin interface, one by one")


def listed_routers(reports: Iterable[RouterReport], known: Mapping[str, KnownRouter]) -> Iterator[Router]:
    """Yield each router once, by name, with its main problem according to the reports of all nodes.

    Args:
        known: The stored HAProxies by name. Their reports name only the clusters that have a problem.
    """
    for of_router in _by_name(reports):
        report = _clearest(of_router)
        has_problem = report.state in (_FAILING, _UNMATCHED) or not _follows(of_router)
        routes = known[report.name].routes if report.name in known else ()
        cluster_ids = {route.cluster_id for route in routes} | {other.cluster_id for other in of_router}
        yield Router(
            name=report.name,
            kind=_KINDS.get(report.kind, ""),
            site=max(other.site for other in of_router),
            problem=_problem(report, "").evidence if has_problem else "",
            cluster_ids=sorted(cluster_ids - {""}),
        )


def update_problems(node: str, reports: Iterable[RouterReport]) -> Iterator[Condition]:
    """Yield what keeps a node from writing to routers, whichever clusters they route."""
    for report in (report for report in reports if not report.cluster_id):
        if report.error:
            yield _not_ready("router-not-updated", f"{node} cannot update {report.error}", _CHECK_SETTINGS)
        yield from report.warnings


def unreachable(reports: Sequence[RouterReport]) -> list[str]:
    """Return the routers that respond to no node, provided that another of their kind follows."""
    kinds = {report.kind for report in reports if report.state == _FOLLOWING}
    silent = (of_router[0] for of_router in _by_name(reports) if {report.state for report in of_router} == {_SILENT})
    return [report.name for report in silent if report.kind in kinds]


def route_times(answers: Iterable[RouterReport]) -> Iterator[datetime]:
    """Yield since when each router has had the primary, according to the first answer that states it."""
    dated = (answer for answer in answers if answer.state == _FOLLOWING and answer.HasField("route_time"))
    return (of_router[0].route_time.ToDatetime(UTC) for of_router in _by_name(dated))


def uninformed_routers(reports: Iterable[RouterReport]) -> Iterator[Condition]:
    """Yield a problem for each HAProxy that follows no gateway, whichever clusters it routes."""
    general = (report for report in reports if not report.cluster_id and report.kind == RouterReport.KIND_HAPROXY)
    for of_router in _by_name(general):
        if not _follows(of_router):
            yield _problem(_clearest(of_router), _UNINFORMED)


def doubtful_routes(reports: Sequence[RouterReport]) -> dict[str, list[RouterReport]]:
    """Return the periodic reports that `misrouted` needs, by cluster ID."""
    following = {report.name for report in reports if report.state == _FOLLOWING}
    by_cluster = defaultdict[str, list[RouterReport]](list)
    for report in reports:
        is_certain = report.state in (_FAILING, _UNMATCHED) or report.warnings
        if report.cluster_id and (is_certain or report.name not in following):
            by_cluster[report.cluster_id].append(report)
    return by_cluster


def misrouted(reports: Iterable[RouterReport], primary: InstanceKey) -> Iterator[Condition]:
    """Yield the problems of the routers of a cluster; they are critical if applications do not reach its primary."""
    for of_router in _by_name(reports):
        newest = max(report.epoch for report in of_router)
        failures = [report for report in of_router if report.state == _FAILING and _names(report, primary)]
        known = (
            report for report in of_router if report.state not in (_FAILING, _FOLLOWING) and report.epoch == newest
        )
        if failures:
            yield _problem(failures[0], "", critical=True)
        elif outdated := [report for report in known if not _names(report, primary)]:
            report = _clearest(outdated)
            yield _problem(report, f"; it last had the former primary {report.primary}", critical=True)
        elif (report := _clearest(of_router)).state == _UNMATCHED:
            yield _problem(report, "")
        yield from {warning.evidence: warning for report in of_router for warning in report.warnings}.values()


def refusals(answers: Iterable[RouterReport], server: InstanceKey, *, is_promoted: bool) -> Iterator[Condition]:
    """Yield a problem for each router that was asked about a server, and would not route to it.

    Its `instance` is set if another server may do.
    """
    for of_router in _by_name(answers):
        if _follows(of_router):
            continue
        report = _clearest(of_router)
        if report.state == _FAILING:
            yield _problem(report, "", server)
        else:
            yield _problem(report, "" if is_promoted else _UNINFORMED)


def _problem(
    report: RouterReport, consequence: str, server: InstanceKey | None = None, *, critical: bool = False
) -> Condition:
    name = report.name
    advice: Advice | str
    match report.state:
        case RouterReport.STATE_REFUSED:
            reason, evidence = "router-refused", f"the credential of the router {name} is refused"
            advice = (
                "invite it again with `primacy access invite --router NAME`, or put a new token into its --token-file"
            )
        case RouterReport.STATE_FAILING:
            reason, evidence = ROUTER_FAILING, f"the router {name} {report.error}"
            advice = f"{ALLOW_ROUTER}; if names have changed, generate its configuration again"
            if report.kind == RouterReport.KIND_PROXYSQL:
                advice = "check that connection from its host, and its rows with `primacy router proxysql`"
        case RouterReport.STATE_UNMATCHED:
            reason, evidence = "router-unmatched", f"the router {name} {report.error}"
            advice = "add that address to recovery.proxysql_addresses, or delete its row if it is no member"
        case _ if report.error:
            reason, evidence, advice = "router-not-updated", f"primacy cannot update {report.error}", _CHECK_SETTINGS
        case _:
            reason, evidence = "router-silent", f"the router {name} has stopped following the nodes"
            forget = Advice.of(advised.forget_router(name), when="it is permanently gone")
            advice = by_hand("start HAProxy there, or see its log") | forget
    return _not_ready(reason, evidence + consequence, advice, server, critical=critical)


def _by_name(reports: Iterable[RouterReport]) -> list[list[RouterReport]]:
    by_name = defaultdict[str, list[RouterReport]](list)
    for report in reports:
        by_name[report.name].append(report)
    return [by_name[name] for name in sorted(by_name)]


def _follows(reports: Iterable[RouterReport]) -> bool:
    return any(report.state == _FOLLOWING for report in reports)


def _clearest(reports: Sequence[RouterReport]) -> RouterReport:
    return next((report for state in _BY_CLARITY for report in reports if report.state == state), reports[0])


def _names(report: RouterReport, server: InstanceKey) -> bool:
    """Gateways write an IPv6 address without brackets."""
    return report.primary in (str(server), f"{server.host}:{server.port}")
