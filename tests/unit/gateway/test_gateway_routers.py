"""What gateways report about their routers, and what follows for readiness and for a planned promotion."""

import asyncio
from collections.abc import Iterable
from copy import replace

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1.node_report_pb2 import RouterReport

from lab.eventually import eventually
from services.gateway.directory import PublishedPrimary
from services.gateway.http import Request
from services.gateway.routers import Router, Routers
from services.recovery.health.routers import (
    find_misrouted,
    find_route_refusals,
    find_uninformed_routers,
    list_routers,
    select_doubtful_routes,
)
from services.shared.registry.items import Registry
from services.shared.topology.key import InstanceKey

STREAM = Request("GET", "/routes/shop", "/routes/shop", headers={"primacy-router": "web1"})
CLIENT, NAME, SHOP = "10.0.0.7:40000", "web1@10.0.0.7", ["shop"]
DB1, DB2 = "db1:3306", "db2:3306"


class Group:
    """Two gateways with one directory and one clock."""

    def __init__(self) -> None:
        self.now_s = self.drain_s = 0.0
        self.next_change = asyncio.Event()
        self.registry = Registry()
        self.primary = PublishedPrimary("c1", "shop", DB1, 1)
        self.first, self.second = Routers(self, lambda: self.now_s), Routers(self, lambda: self.now_s)

    def primary_of(self, cluster: str) -> PublishedPrimary | None:
        return self.primary if cluster in (self.primary.cluster_id, self.primary.alias) else None

    def drain_left_s(self, primary: PublishedPrimary) -> float:
        return self.drain_s

    def notify_change(self) -> None:
        pass

    def promote(self, endpoint: str) -> None:
        self.primary = replace(self.primary, endpoint=endpoint, epoch=self.primary.epoch + 1)

    def store(self, gateway: Routers) -> int:
        """Store what a gateway has not saved, and return the number of writes."""
        unsaved = gateway.unsaved()
        for router, item in unsaved:
            router.saved, self.registry = item, Registry(routers={**self.registry.routers, item.router: item})
        return len(unsaved)

    def warnings(self) -> list[str]:
        return reasons(find_uninformed_routers([*self.first.reports(), *self.second.reports()]))

    def outages(self) -> list[str]:
        reports = select_doubtful_routes([*self.first.reports(), *self.second.reports()]).get("c1", ())
        return reasons(find_misrouted(reports, InstanceKey.parse(self.primary.endpoint)))

    async def ask(self, server: str, router: Router | None = None, primary: str = "", error: str = "") -> list[str]:
        """Return the refusals that the first gateway finds; only a router that is given answers."""
        check = asyncio.create_task(self.first.check("c1", self.primary.epoch, server, 30 if router else 0.01))
        if router is not None:
            (question,) = await eventually(lambda: self.first.questions_for(router, SHOP), within=10)
            self.first.note_answer(question.id, primary, error)
        return reasons(find_route_refusals(await check, InstanceKey.parse(server), is_promoted=False))


def reasons(problems: Iterable[Condition]) -> list[str]:
    return [problem.reason for problem in problems]


def test_router_that_the_primary_rejects_is_an_outage_until_it_answers_well() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP) as router:
        for _ in range(3):
            group.first.note_rejection(STREAM, CLIENT, SHOP)
        (question,) = group.first.questions_for(router, SHOP)
        group.first.note_answer(question.id, DB1, "error 1129")
        assert group.outages() == ["router-failing"]
        group.now_s += 5
        (question,) = group.first.questions_for(router, SHOP)
        group.first.note_answer(question.id, DB1, "")
        assert group.outages() == []


def test_router_is_reported_from_the_end_of_its_last_stream_until_it_is_forgotten() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP):
        with group.second.following(STREAM, CLIENT, SHOP):
            pass
        group.now_s += 60
        assert group.warnings() == []
        assert not group.first.forget(NAME)
    group.now_s += 5
    assert group.warnings() == []
    group.now_s += 10
    assert group.warnings() == ["router-silent"]
    group.second.note_refusal(STREAM, CLIENT, SHOP)
    assert group.warnings() == ["router-refused"]
    assert group.second.forget(NAME)
    assert group.warnings() == ["router-silent"]
    group.now_s += 24 * 3600
    assert group.warnings() == []


def test_stored_router_outlasts_restarts_until_the_group_forgets_it() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP), group.second.following(STREAM, CLIENT, SHOP):
        assert [group.store(gateway) for gateway in (group.first, group.second, group.first)] == [1, 0, 0]
    group.first, group.second = (Routers(group, lambda: group.now_s) for _ in range(2))
    assert (group.warnings(), group.outages()) == (["router-silent"], [])
    group.now_s += 48 * 3600
    group.promote(DB2)
    assert group.outages() == ["router-silent"]

    with group.second.following(STREAM, CLIENT, SHOP):
        assert (group.warnings(), group.store(group.second)) == ([], 1)
    group.second = Routers(group, lambda: group.now_s)
    assert (group.warnings(), group.outages()) == (["router-silent"], [])
    group.registry = Registry()
    assert group.warnings() == []


def test_gateways_that_see_other_clusters_of_a_router_do_not_overwrite_each_other_for_ever() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP), group.second.following(STREAM, CLIENT, ["c1"]):
        assert [group.store(gateway) for gateway in (group.first, group.second) * 2] == [1, 1, 0, 0]


def test_router_with_an_id_stays_the_same_router_at_another_address() -> None:
    group = Group()
    stream = Request("GET", STREAM.path, STREAM.path, headers={**STREAM.headers, "primacy-router-id": "router-0.db"})
    with group.first.following(stream, CLIENT, SHOP):
        pass
    with group.first.following(stream, "10.0.0.8:40000", SHOP):
        group.now_s += 60
        (report,) = group.first.reports()
        assert (report.name, report.state) == ("router-0.db", RouterReport.STATE_FOLLOWING)


def test_refused_router_is_an_outage_while_another_server_is_the_primary_also_if_a_gateway_restarts() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP):
        pass
    group.first.note_refusal(STREAM, CLIENT, SHOP)
    assert group.outages() == []
    group.promote(DB2)
    group.second.note_refusal(STREAM, CLIENT, SHOP)
    assert group.outages() == ["router-refused"]
    group.promote(DB1)
    assert group.outages() == []


def test_caller_that_was_never_accepted_counts_only_while_it_keeps_trying() -> None:
    group = Group()
    group.first.note_refusal(STREAM, CLIENT, SHOP)
    assert group.warnings() == ["router-refused"]
    group.now_s += 10
    assert group.warnings() == []


async def test_router_of_another_cluster_is_no_obstacle() -> None:
    group = Group()
    group.first.note_refusal(STREAM, CLIENT, ["billing"])
    assert await group.ask(DB2) == []


async def test_open_stream_without_an_answer_is_an_obstacle_until_the_router_answers() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP) as router:
        assert await group.ask(DB2) == ["router-silent"]
        assert group.warnings() == ["router-silent"]
        (question,) = group.first.questions_for(router, SHOP)
        group.first.note_answer(question.id, DB1, "")
        assert group.warnings() == []


async def test_unreachable_server_is_an_outage_only_while_it_is_the_primary_and_is_tried_again() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP) as router:
        assert await group.ask(DB2, router, DB1, "no connection") == ["router-failing"]
        assert group.outages() == []
        group.promote(DB2)
        assert group.outages() == ["router-failing"]
        group.now_s += 2
        (question,) = group.first.questions_for(router, SHOP)
        group.first.note_answer(question.id, DB2, "")
        assert group.outages() == []


def test_replica_with_an_unknown_plugin_is_checked_once_and_after_a_failure_ever_more_rarely() -> None:
    group = Group()

    def answer(error: str) -> int:
        group.first.note_replicas(router, "shop", [DB2])
        questions = group.first.questions_for(router, SHOP)
        for question in questions:
            group.first.note_answer(question.id, DB1, error)
        return len(questions)

    with group.first.following(STREAM, CLIENT, SHOP) as router:
        asked_s = []
        for group.now_s in range(100):
            asked_s += [group.now_s] * answer("no connection")
        assert (asked_s, group.outages()) == ([0, 5, 15, 35, 75], ["router-failing"])
        group.first.note_replicas(router, "shop", [])
        assert group.outages() == []
    with group.first.following(STREAM, CLIENT, SHOP) as router:
        assert (answer(""), group.outages()) == (1, [])
        group.now_s += 1e6
        assert (answer(""), group.outages()) == (0, ["router-unchecked"])


def test_replica_that_blocks_the_host_of_a_router_after_its_check_is_reported() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP) as router:
        for error in ("", "error 1129"):
            group.first.note_replicas(router, "shop", [DB2])
            for question in group.first.questions_for(router, SHOP):
                group.first.note_answer(question.id, DB1, error, is_repeatable=not error)
            group.now_s += 3600
        assert group.outages() == ["router-failing"]


async def test_router_that_keeps_the_former_primary_has_not_followed() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP) as router:
        group.promote(DB2)
        assert await group.ask(DB2, router, DB1) == ["router-failing"]


async def test_router_with_a_former_name_of_the_cluster_would_not_follow() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP):
        group.primary = replace(group.primary, alias="store")
        assert (await group.ask(DB2), group.outages()) == (["router-failing"], [])
        group.promote(DB2)
        assert group.outages() == ["router-failing"]


async def test_router_is_asked_about_a_drain_only_when_the_gateway_can_send_that_drain() -> None:
    group = Group()
    with group.first.following(STREAM, CLIENT, SHOP) as router:
        (report,) = await group.first.check("c1", 1, DB1, 0.01, draining=True)
        assert report.state == RouterReport.STATE_SILENT
        assert group.first.questions_for(router, SHOP) == []
        group.drain_s = 5
        await group.first.check("c1", 1, DB1, 0.01, draining=True)
        assert len(group.first.questions_for(router, SHOP)) == 1


def test_each_router_is_listed_once_with_its_main_problem() -> None:
    haproxy, proxysql = RouterReport.KIND_HAPROXY, RouterReport.KIND_PROXYSQL
    reports = [
        RouterReport(name="web2", kind=haproxy, state=RouterReport.STATE_SILENT),
        RouterReport(name="web2", kind=haproxy, state=RouterReport.STATE_REFUSED),
        # A router needs only one gateway.
        RouterReport(name="web1", kind=haproxy, state=RouterReport.STATE_SILENT),
        RouterReport(name="web1", kind=haproxy, state=RouterReport.STATE_FOLLOWING, site="fra"),
        RouterReport(name="sql1", kind=proxysql, state=RouterReport.STATE_FOLLOWING),
        RouterReport(name="sql1", kind=proxysql, state=RouterReport.STATE_FAILING, error=f"cannot reach {DB1}"),
    ]
    assert [(router.name, router.kind, router.site, router.problem) for router in list_routers(reports, {})] == [
        ("sql1", "ProxySQL", "", f"the router sql1 cannot reach {DB1}"),
        ("web1", "HAProxy", "fra", ""),
        ("web2", "HAProxy", "", "primacy refuses the credential of the router web2"),
    ]
