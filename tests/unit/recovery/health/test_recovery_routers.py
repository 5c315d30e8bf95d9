"""How the answers of routers enter the outage of a promotion, and the verdict on a site that is cut off."""

from copy import replace
from datetime import timedelta

import pytest
from primacy.consensus.v1.consensus_pb2 import GetStatusResponse, Member
from primacy.recovery.v1.node_report_pb2 import NodeReport, RouterReport

from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.procedures.promotion.outage import record_outage
from services.recovery.core.procedures.run import Run
from services.recovery.health.group import GroupView, mark_cut_off_sites
from tests.support.recovery.topologies import NOW, READ, RECOVERY, UNREADABLE, cluster_of, primary, replica, snapshot

SECOND = timedelta(seconds=1)


@pytest.mark.parametrize(("route_s", "outage_s"), [(0.4, 0.5), (0.7, 0.7), (60, 3)])
def test_outage_ends_when_the_routers_have_the_primary_and_not_when_they_answer(
    route_s: float, outage_s: float
) -> None:
    servers = primary(), replica("r1")
    steps = (
        Step(0, StepKind.PROMOTE),
        Step(1, StepKind.PUBLISH, state=StepState.DONE, start_time=NOW, elapsed=SECOND / 2),
        Step(2, StepKind.ROUTE, state=StepState.DONE, start_time=NOW + 2 * SECOND, elapsed=SECOND),
    )
    run = Run(replace(RECOVERY, successor=servers[1].key, failure_time=NOW, steps=steps), cluster_of(*servers))
    run.snapshot, run.now, run.route_time = snapshot(*servers), NOW + 3 * SECOND, NOW + route_s * SECOND
    record_outage(run, commit_delay=timedelta())
    assert run.recovery.outage == outage_s * SECOND


@pytest.mark.parametrize(
    "doubt", ["", "node responds", "server responds", "no quorum", "other site", "refused", "none follows"]
)
def test_silent_router_belongs_to_a_site_only_if_all_of_that_is_silent(doubt: str) -> None:
    silent = RouterReport.STATE_SILENT
    routers = [
        RouterReport(
            name="app1",
            state=RouterReport.STATE_REFUSED if doubt == "refused" else silent,
            site="dc2" if doubt == "other site" else "",
        ),
        RouterReport(name="app2", state=silent if doubt == "none follows" else RouterReport.STATE_FOLLOWING),
    ]
    members = [Member(name="node1", site="dc1"), Member(name="node2", site="dc2")]
    status = GetStatusResponse(members=members, quorum_need=2, quorum_have=1 if doubt == "no quorum" else 2)
    peers = {"node1": NodeReport(node="node1") if doubt == "node responds" else None}
    servers = [primary(data_center="dc1", reading=READ if doubt == "server responds" else UNREADABLE)]
    view = mark_cut_off_sites(GroupView(NodeReport(node="node2", routers=routers), status, peers), servers)
    assert view.routers == (routers if doubt else routers[1:])
