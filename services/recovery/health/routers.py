"""Checks whether routers send applications to the primary, and would follow a promotion. Pure.

The same rules serve `FailoverReady`, the check before a planned promotion, and the last step of every promotion.
Several nodes report on each router. A router *follows* if it gets its updates from at least one node.
"""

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
from services.recovery.health.verdict import build_problem
from services.shared.advice.advice import Advice, by_hand
from services.shared.advice.login import ALLOW_ROUTER, ROUTER_FAILING
from services.shared.topology.key import InstanceKey

_FOLLOWING, _FAILING = RouterReport.STATE_FOLLOWING, RouterReport.STATE_FAILING
_SILENT, _UNMATCHED = RouterReport.STATE_SILENT, RouterReport.STATE_UNMATCHED
_BY_CLARITY: Final = (_FAILING, _UNMATCHED, RouterReport.STATE_REFUSED, RouterReport.STATE_NOT_UPDATED, _SILENT)
"""Router states, from the most to the least informative."""
_CHECK_SETTINGS: Final = (
    "check the router's address and account in the recovery service's configuration, or remove that entry"
)
_UNINFORMED: Final = ", so it would not learn of a new primary"
_KINDS: Final = {
    RouterReport.KIND_HAPROXY: "HAProxy",
    RouterReport.KIND_PROXYSQL: "ProxySQL",
    RouterReport.KIND_PUBLISHED: "key-value store",
}
_report_not_ready: Final = partial(build_problem, Condition.TYPE_FAILOVER_READY)


def report_misconfigured(evidence: str, advice: str) -> Condition:
    return _report_not_ready("router-misconfigured", evidence, advice)


def report_unmatched(router: str, error: str) -> Condition:
    return _report_problem(RouterReport(name=router, state=_UNMATCHED, error=error), "")


def report_failing(router: str, error: str, kind: RouterReport.Kind.ValueType) -> Condition:
    return _report_problem(RouterReport(name=router, kind=kind, state=_FAILING, error=error), "")


def report_chooses_writers(proxy: str, statements: str) -> Condition:
    """Return the problem of a ProxySQL whose monitor manages primacy's hostgroups. `statements` correct that."""
    evidence = (
        f"{proxy} lists one of primacy's hostgroups in mysql_replication_hostgroups, so ProxySQL's monitor undoes "
        "primacy's changes, and turns any online reader with read_only = 0 into a second writer"
    )
    return _report_not_ready(
        "router-chooses-writers", evidence, f"run `{statements}` on its admin interface, one by one"
    )


def list_routers(reports: Iterable[RouterReport], stored_routers: Mapping[str, KnownRouter]) -> Iterator[Router]:
    """Yield each router once, by name, with its main problem according to the reports of all nodes.

    Args:
        stored_routers: The stored HAProxies by name. Their reports name only the clusters that have a problem.
    """
    for router_reports in _group_by_name(reports):
        report = _pick_clearest(router_reports)
        has_problem = report.state in (_FAILING, _UNMATCHED) or not _is_following(router_reports)
        routes = stored_routers[report.name].routes if report.name in stored_routers else ()
        cluster_ids = {route.cluster_id for route in routes} | {other.cluster_id for other in router_reports}
        yield Router(
            name=report.name,
            kind=_KINDS.get(report.kind, ""),
            # A node that does not know the site reports "", so `max` picks a known site.
            site=max(other.site for other in router_reports),
            problem=_report_problem(report, "").evidence if has_problem else "",
            cluster_ids=sorted(cluster_ids - {""}),
        )


def find_update_problems(node: str, reports: Iterable[RouterReport]) -> Iterator[Condition]:
    """Yield the reasons why a node cannot update routers, whichever clusters they route."""
    for report in (report for report in reports if not report.cluster_id):
        if report.error:
            yield _report_not_ready("router-not-updated", f"{node} cannot update {report.error}", _CHECK_SETTINGS)
        yield from report.warnings


def find_unreachable_routers(reports: Sequence[RouterReport]) -> list[str]:
    """Return the routers that respond to no node, provided that another of their kind follows."""
    kinds = {report.kind for report in reports if report.state == _FOLLOWING}
    silent = (
        router_reports[0]
        for router_reports in _group_by_name(reports)
        if {report.state for report in router_reports} == {_SILENT}
    )
    return [report.name for report in silent if report.kind in kinds]


def list_route_times(answers: Iterable[RouterReport]) -> Iterator[datetime]:
    """Yield the time at which each router began to route to the primary, from the first answer that has it."""
    dated = (answer for answer in answers if answer.state == _FOLLOWING and answer.HasField("route_time"))
    return (router_reports[0].route_time.ToDatetime(UTC) for router_reports in _group_by_name(dated))


def find_uninformed_routers(reports: Iterable[RouterReport]) -> Iterator[Condition]:
    """Yield a problem for each HAProxy that follows no gateway, whichever clusters it routes."""
    general = (report for report in reports if not report.cluster_id and report.kind == RouterReport.KIND_HAPROXY)
    for router_reports in _group_by_name(general):
        if not _is_following(router_reports):
            yield _report_problem(_pick_clearest(router_reports), _UNINFORMED)


def select_doubtful_routes(reports: Sequence[RouterReport]) -> dict[str, list[RouterReport]]:
    """Return the periodic reports that may show a wrong route, by cluster ID."""
    following = {report.name for report in reports if report.state == _FOLLOWING}
    by_cluster = defaultdict[str, list[RouterReport]](list)
    for report in reports:
        is_certain = report.state in (_FAILING, _UNMATCHED) or report.warnings
        if report.cluster_id and (is_certain or report.name not in following):
            by_cluster[report.cluster_id].append(report)
    return by_cluster


def find_misrouted(reports: Iterable[RouterReport], primary: InstanceKey) -> Iterator[Condition]:
    """Yield the problems of a cluster's routers. They are critical if applications do not reach the primary.

    Each node reports the last primary that it knows the router to have, with the epoch of that primary. A node that the
    router no longer follows keeps its old report, so a former primary counts only in a report with the newest epoch.
    For example:

    1. An HAProxy follows node1, and routes to db1 (epoch 1).
    2. It reconnects to node2, and learns of the failover to db2 (epoch 2).
    3. node1 still reports it as silent, with db1. That is no problem, because node2 reports a later epoch.
    """
    for router_reports in _group_by_name(reports):
        newest = max(report.epoch for report in router_reports)
        # A failing report names the server to which the router cannot route. Only the current primary matters.
        failures = [report for report in router_reports if report.state == _FAILING and _routes_to(report, primary)]
        not_following = (
            report for report in router_reports if report.state not in (_FAILING, _FOLLOWING) and report.epoch == newest
        )
        if failures:
            yield _report_problem(failures[0], "", critical=True)
        elif outdated := [report for report in not_following if not _routes_to(report, primary)]:
            report = _pick_clearest(outdated)
            yield _report_problem(
                report, f"; at its last report it routed to the former primary {report.primary}", critical=True
            )
        elif (report := _pick_clearest(router_reports)).state == _UNMATCHED:
            yield _report_problem(report, "")
        # Several nodes may report the same warning.
        yield from {warning.evidence: warning for report in router_reports for warning in report.warnings}.values()


def find_route_refusals(
    answers: Iterable[RouterReport], server: InstanceKey, *, is_promoted: bool
) -> Iterator[Condition]:
    """Yield a problem for each router that has answered that it would not route to `server`.

    The problem's `instance` is set if promoting another server might avoid it.
    """
    for router_reports in _group_by_name(answers):
        if _is_following(router_reports):
            continue
        report = _pick_clearest(router_reports)
        if report.state == _FAILING:
            yield _report_problem(report, "", server)
        else:
            yield _report_problem(report, "" if is_promoted else _UNINFORMED)


def _report_problem(
    report: RouterReport, consequence: str, server: InstanceKey | None = None, *, critical: bool = False
) -> Condition:
    name = report.name
    advice: Advice | str
    match report.state:
        case RouterReport.STATE_REFUSED:
            reason, evidence = "router-refused", f"primacy refuses the credential of the router {name}"
            advice = (
                "invite it again with `primacy access invite --router NAME`, or put a new token into its --token-file"
            )
        case RouterReport.STATE_FAILING:
            reason, evidence = ROUTER_FAILING, f"the router {name} {report.error}"
            advice = f"{ALLOW_ROUTER}; if names have changed, generate its configuration again"
            if report.kind == RouterReport.KIND_PROXYSQL:
                advice = (
                    "check that connection from the ProxySQL host, "
                    "and check its mysql_servers rows with `primacy router proxysql`"
                )
        case RouterReport.STATE_UNMATCHED:
            reason, evidence = "router-unmatched", f"the router {name} {report.error}"
            advice = (
                "add that address to recovery.proxysql_addresses, "
                "or delete its row in ProxySQL if that server is not in the cluster"
            )
        case _ if report.error:
            reason, evidence, advice = "router-not-updated", f"primacy cannot update {report.error}", _CHECK_SETTINGS
        case _:
            reason, evidence = "router-silent", f"the router {name} no longer fetches routing updates from primacy"
            forget = Advice.of(advised.forget_router(name), when="it is permanently gone")
            advice = by_hand("start HAProxy there, or see its log") | forget
    return _report_not_ready(reason, evidence + consequence, advice, server, critical=critical)


def _group_by_name(reports: Iterable[RouterReport]) -> list[list[RouterReport]]:
    by_name = defaultdict[str, list[RouterReport]](list)
    for report in reports:
        by_name[report.name].append(report)
    return [by_name[name] for name in sorted(by_name)]


def _is_following(reports: Iterable[RouterReport]) -> bool:
    return any(report.state == _FOLLOWING for report in reports)


def _pick_clearest(reports: Sequence[RouterReport]) -> RouterReport:
    return next((report for state in _BY_CLARITY for report in reports if report.state == state), reports[0])


def _routes_to(report: RouterReport, server: InstanceKey) -> bool:
    """Return whether a report names `server` as the primary. Gateways write an IPv6 address without brackets."""
    return report.primary in (str(server), f"{server.host}:{server.port}")
