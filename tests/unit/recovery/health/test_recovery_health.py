"""The verdict is healthy only with evidence, and names what would prevent a failover."""

import asyncio
from copy import replace
from datetime import timedelta
from typing import Any

import pytest
from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, ClusterConditions, Condition, LostDataCenter
from primacy.consensus.v1.registry_pb2 import Setting
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1 import node_report_pb2

from lab.nodes.registry_items import policy_item
from services.ctl.text import plain
from services.ctl.views.status import health_lines
from services.recovery.api.health_server import HealthServicer
from services.recovery.clients.node_files import hook_problems
from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.hooks import Hook, HookPoint, Hooks, RunProgram
from services.recovery.core.model.planned_work import PlannedWork
from services.recovery.core.model.verification import TableResult, Verification
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.health.accounts import find_account_problems, find_rejoin_problems
from services.recovery.health.budget import Budget
from services.recovery.health.group import report_disk_nearly_full, why_blind
from services.recovery.health.monitor import HealthMonitor
from services.recovery.health.passwords import find_expiring_passwords, report_long_password
from services.recovery.health.readiness import report_failed_login
from services.recovery.health.sentences import Sentence
from services.recovery.health.verdict import ANALYSIS_CONDITION_TYPES, build_cluster_health, build_fleet_health
from services.shared.advice.advice import Advice, WaitUntil, by_hand
from services.shared.advice.convert import advice_to_proto
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.replication_users import ReplicationUser
from services.shared.registry.items import FLEET
from services.shared.registry.policy import LossRule, Mode, WithoutObservers
from services.shared.runtime.security.callers import Caller, set_caller
from services.shared.runtime.security.roles import Role as CallerRole
from services.shared.topology.channel import BinlogPosition, ChannelSettings, ThreadState
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import PromotionRule
from services.shared.topology.server import SemiSync
from services.shared.topology.snapshot import Cluster, TopologySnapshot
from tests.support.recovery.health_scene import Scene, report
from tests.support.recovery.node import FINDING
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    READ,
    SEMI_SYNC,
    UNREADABLE,
    P,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
    snapshot,
)


@pytest.mark.parametrize(
    ("semi_sync", "policy", "reason"),
    [
        (SemiSync(source_enabled=False), {"loss_rule": LossRule.LOSSLESS}, "failover-refused"),
        (SEMI_SYNC, {"loss_rule": LossRule.LOSSLESS}, "silent-primary-refused"),
        (SEMI_SYNC, {"loss_rule": LossRule.BOUNDED, "max_lost_transactions": 5}, "silent-primary-refused"),
        (replace(SEMI_SYNC, timeout=timedelta(days=1)), {"loss_rule": LossRule.LOSSLESS}, ""),
        (SEMI_SYNC, {"fence_required": True}, "no-fencing-hook"),
        (SEMI_SYNC, {"promotion_ignore_hosts": (".",)}, "failover-refused"),
        (SEMI_SYNC, {"min_observers": 3, "without_observers": WithoutObservers.WAIT}, "observers"),
    ],
)
async def test_policy_that_would_refuse_shows_at_once(semi_sync: SemiSync, policy: dict[str, Any], reason: str) -> None:
    scene = Scene(semi_sync)
    assert await scene.verdict() == pb.VERDICT_HEALTHY
    scene.node.apply_registry(policy_item(FLEET, **policy))
    assert await scene.verdict() == (pb.VERDICT_PENDING if reason else pb.VERDICT_HEALTHY)
    assert scene.ready.reason == reason


async def test_advice_starts_no_replica_while_all_of_them_run() -> None:
    scene = Scene(replace(SEMI_SYNC, clients=5))
    scene.node.apply_registry(policy_item(FLEET, loss_rule=LossRule.LOSSLESS))
    await scene.verdict()
    assert scene.ready.reason == "failover-refused"
    assert "check that all replicas are monitored" in str(scene.ready.advice)


@pytest.mark.parametrize("has_account", [True, False])
async def test_primary_that_could_not_rejoin_is_noted_without_an_alarm(has_account: bool) -> None:
    scene = Scene()
    replicas = (mariadb_replica(name, io_state=ThreadState.ON) for name in "ab")
    scene.state.replace_topology(snapshot(server := mariadb_primary(reading=READ), *replicas))
    scene.state.change_primaries([record_of(server)], first=True)
    app = RecoveryApp(replace(scene.node.app.node, has_replication_account=has_account))
    scene.monitor = HealthMonitor(app, lambda: scene.view, lambda: scene.now)
    assert await scene.verdict() == pb.VERDICT_HEALTHY
    assert (Sentence.COULD_NOT_REJOIN(server="p") in scene.monitor.clusters[CLUSTER].story.why) is not has_account


MISSING_HOOK = Hooks((Hook(HookPoint.PRE_FAILOVER, "vip", RunProgram(("/missing/vip",))),))


@pytest.mark.parametrize(
    ("peer", "verdict", "summary"),
    [
        (None, pb.VERDICT_WARNING, "node2 does not respond"),
        (report("node2", version="2"), pb.VERDICT_WARNING, "node2 runs 2"),
        (report("node2", mode="observe"), pb.VERDICT_WARNING, "node2 in mode observe"),
        (report("node2", state_digest="bb"), pb.VERDICT_CRITICAL, "states differ"),
        (report("node2", state_digest="bb", applied_index=9), pb.VERDICT_HEALTHY, "healthy"),
        (report("node2", checked_cluster_ids=[]), pb.VERDICT_UNKNOWN, "node2 has not yet checked"),
        (report("node2", checked_cluster_ids=[CLUSTER, "c2"]), pb.VERDICT_UNKNOWN, "node1 does not know"),
        (
            report("node2", login_problems={CLUSTER: report_failed_login("node2", P, "denied", None)}),
            pb.VERDICT_WARNING,
            "denied",
        ),
        (report("node2", problems=hook_problems("node2", MISSING_HOOK)), pb.VERDICT_WARNING, "/missing/vip"),
    ],
)
async def test_evidence_of_another_node_counts(
    peer: node_report_pb2.NodeReport | None, verdict: int, summary: str
) -> None:
    scene = Scene()
    scene.view = replace(scene.view, peers={"node2": peer})
    await scene.verdict()
    assert await scene.verdict(after_s=5) == verdict
    assert summary in scene.monitor.fleet.summary


def test_budget_is_spent_by_the_cost_of_work() -> None:
    budget = Budget(iter([0.0, 0.3, 0.3, 100.0]).__next__)
    with budget.charged():
        assert budget.has_more_than(0)
    assert budget.has_more_than(0)
    with budget.charged():
        assert budget.has_more_than(0)
    assert not budget.has_more_than(0)


async def test_problem_of_a_cluster_that_was_not_assessed_yet_has_advice() -> None:
    advice = await Scene().monitor.advise([(CLUSTER, Problem(FindingKind.TRANSACTIONS_LOST, P))])
    assert advice == [Advice.of(WaitUntil("primacy has probed the server's cluster"))]


async def test_lost_data_centre_is_critical() -> None:
    scene = Scene()
    scene.view = replace(scene.view, lost_data_centers=[LostDataCenter(name="east")])
    await scene.verdict()
    assert await scene.verdict(after_s=5) == pb.VERDICT_CRITICAL


async def test_old_readings_prove_nothing() -> None:
    scene = Scene()
    await scene.verdict()
    scene.view = replace(scene.view, blindness=why_blind("node1", (), timedelta(seconds=16)))
    await scene.verdict()
    assert {condition.status for condition in scene.monitor.clusters[CLUSTER].conditions} == {Condition.STATUS_UNKNOWN}


async def test_mode_advise_is_accepted_and_the_off_switch_is_not() -> None:
    scene = Scene()
    scene.node.apply_registry(policy_item(FLEET, mode=Mode.ADVISE))
    assert await scene.verdict() == pb.VERDICT_HEALTHY
    assert (scene.ready.status, scene.ready.accepted) == (Condition.STATUS_FALSE, "the policy's mode is advise")
    scene.node.apply_registry(policy_item(FLEET, mode=Mode.ACT), Setting(name="recoveries", value="off"))
    assert await scene.verdict() == pb.VERDICT_PENDING
    assert scene.ready.reason == "recoveries-off"


async def test_changed_cluster_is_not_ready_while_its_rehearsal_waits_for_a_failover_elsewhere() -> None:
    scene = Scene()
    await scene.verdict()
    scene.node.find(replace(FINDING, cluster_id="other", instance=key("other"), detect_time=scene.now))
    scene.state.change_topology(2, [replica("c")], (), (), ())
    assert await scene.verdict() == pb.VERDICT_PENDING
    assert not scene.monitor.clusters[CLUSTER].HasField("rehearsal")
    assert await scene.verdict(after_s=3) == pb.VERDICT_HEALTHY


@pytest.mark.parametrize(("name", "reason"), [("a", "failover-refused"), ("c", "not-rehearsed")])
async def test_refusal_stands_until_the_next_rehearsal_only_for_the_same_servers(name: str, reason: str) -> None:
    scene = Scene()
    scene.state.change_topology(2, [replica(host, promotion_rule=PromotionRule.MUST_NOT) for host in "ab"], (), (), ())
    await scene.verdict()
    scene.node.find(replace(FINDING, cluster_id="other", instance=key("other"), detect_time=scene.now))
    scene.state.change_topology(3, [replica(name, promotion_rule=PromotionRule.MUST_NOT)], (), (), ())
    await scene.verdict()
    assert scene.ready.reason == reason


async def test_rehearsal_stands_through_the_failed_probes_of_a_replica() -> None:
    scene, down = Scene(), replica("b", reading=UNREADABLE)
    scene.state.change_topology(2, [down], (), (), ())
    await scene.verdict()
    scene.node.find(replace(FINDING, cluster_id="other", instance=key("other"), detect_time=scene.now))
    scene.state.change_topology(3, [down], (), (), ())
    await scene.verdict()
    assert scene.monitor.clusters[CLUSTER].rehearsal.successor == "a:3306"


async def test_watch_removes_a_forgotten_cluster_and_no_cluster_is_not_healthy() -> None:
    scene = Scene()
    watch = scene.monitor.watch()
    assert [cluster.name for cluster in (await anext(watch)).changed] == ["shop"]
    await scene.verdict(after_s=1)
    scene.state.replace_topology(TopologySnapshot())
    await scene.verdict()
    assert list((await anext(watch)).removed_cluster_ids) == [CLUSTER]
    assert await scene.verdict(after_s=5) == pb.VERDICT_UNKNOWN
    await watch.aclose()


async def test_client_of_a_large_fleet_does_not_wait_for_a_long_refresh_and_gets_no_outdated_verdict() -> None:
    scene = Scene()
    others = {f"c{number}": Cluster(f"c{number}", f"other{number}") for number in range(100)}
    scene.state.replace_topology(replace(scene.state.snapshot, clusters={**scene.state.snapshot.clusters, **others}))
    await scene.verdict()
    servicer = HealthServicer(scene.monitor, str, None, None, None)

    async def verdict_of_shop(cluster: str) -> int:
        response = await servicer.GetHealth(pb.GetHealthRequest(cluster=cluster), None)
        return next(health.verdict for health in response.clusters if health.name == "shop")

    async with scene.monitor._refreshing:
        assert await verdict_of_shop("") == pb.VERDICT_HEALTHY
        failing = Condition(type=Condition.TYPE_WRITABLE, status=Condition.STATUS_FALSE, severity=SEVERITY_CRITICAL)
        scene.state.change_conditions([ClusterConditions(cluster_id=CLUSTER, conditions=[failing])], first=True)
        assert await verdict_of_shop("") == pb.VERDICT_UNKNOWN
        assert await verdict_of_shop("shop") == pb.VERDICT_CRITICAL
    assert await verdict_of_shop("") == pb.VERDICT_CRITICAL


async def test_watch_has_the_story_by_default_and_the_conditions_on_request() -> None:
    servicer = HealthServicer(
        Scene().monitor, str, lambda _: asyncio.sleep(0), lambda _: asyncio.Future(), lambda _: asyncio.sleep(0)
    )

    basic = await anext(servicer.WatchHealth(pb.WatchHealthRequest(), None))
    full = await anext(servicer.WatchHealth(pb.WatchHealthRequest(view=pb.HEALTH_VIEW_FULL), None))

    assert (basic.changed[0].name, basic.changed[0].story) == ("shop", full.changed[0].story)
    assert not [*basic.fleet.conditions, *basic.changed[0].conditions]
    assert len(full.changed[0].conditions) == 6


@pytest.mark.parametrize(("role", "keys"), [(CallerRole.VIEWER, []), (CallerRole.OPERATOR, ["mail='ann'"])])
async def test_keys_of_rows_are_shown_only_to_operators(role, keys) -> None:
    scene = Scene()
    result = TableResult("shop.users", differs=True, reason="rows differ", keys=("mail='ann'",))
    verification = Verification(replica("a").key, P, "ann", NOW, results=(result,))
    record = scene.state.primaries[CLUSTER]
    scene.state.primaries[CLUSTER] = replace(record, planned_work=PlannedWork(verifications=(verification,)))
    servicer = HealthServicer(scene.monitor, str, asyncio.sleep, asyncio.sleep, asyncio.sleep)

    set_caller(Caller("ann", "", role))
    (watched,) = (await anext(servicer.WatchHealth(pb.WatchHealthRequest(view=pb.HEALTH_VIEW_FULL), None))).changed
    (read,) = (await servicer.GetHealth(pb.GetHealthRequest(), None)).clusters

    assert [list(health.planned_work.verifications[0].results[0].keys) for health in (read, watched)] == [keys, []]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"sql_delay": timedelta(hours=1), "executed": 50}, ""),
        ({"log_bin": False}, "replica-would-be-lost"),
        ({"log_bin": False, "promotion_rule": PromotionRule.MUST_NOT}, ""),
        ({"gtid_positioning": False}, "replica-would-be-lost"),
        ({"server_id": replica("a").server_id}, "server-id"),
    ],
)
@pytest.mark.parametrize("received", [90, 100, 110])
async def test_lost_replica_counts_in_any_order_of_readings(
    changes: dict[str, Any], reason: str, received: int
) -> None:
    scene = Scene()
    replicas = [
        replica(name, count, io_state=ThreadState.ON, read_position=BinlogPosition("binlog.000001", count), **more)
        for name, count, more in (("a", 100, {}), ("b", received, changes))
    ]
    scene.state.change_topology(2, replicas, (), (), ())
    await scene.verdict()
    assert scene.ready.reason == reason, scene.ready


async def test_second_obstacle_becomes_an_alarm_of_its_own() -> None:
    scene = Scene()
    scene.node.apply_registry(Setting(name="recoveries", value="off"))
    await scene.verdict()
    scene.node.apply_registry(policy_item(FLEET, fence_required=True))
    for is_pending in (True, False):
        await scene.verdict(after_s=60)
        assert (scene.ready.further_causes[-1].reason, scene.ready.further_causes[-1].pending) == (
            "no-fencing-hook",
            is_pending,
        )


REPL = ReplicationUser("repl", "aaaa", password_age_s=900, connection_age_s=500)
ROTATED = REPL._replace(password_age_s=5)


@pytest.mark.parametrize(
    ("on_primary", "on_candidate", "reasons"),
    [
        pytest.param([REPL], [REPL._replace(digest=None)], [], id="salted"),
        pytest.param([REPL, ROTATED], [REPL], [], id="account-for-a-new-host"),
        pytest.param([ROTATED], [REPL], ["replication-password-changed"], id="rotated"),
        pytest.param([], [REPL], ["replication-account-unusable"], id="dropped"),
        pytest.param([REPL], [ReplicationUser("root")], ["replication-account-unusable"], id="only-on-the-primary"),
        pytest.param([REPL], [REPL._replace(digest="bbbb")], ["replication-password-differs"], id="not-replicated"),
        pytest.param([REPL._replace(requires_tls=True)], [REPL], ["replication-tls-required"] * 2, id="tls-at-source"),
        pytest.param([REPL], [REPL._replace(requires_tls=True)], ["replication-tls-required"], id="tls-at-candidate"),
    ],
)
def test_replicas_need_their_account_on_each_candidate(
    on_primary: list[ReplicationUser], on_candidate: list[ReplicationUser], reasons: list[str]
) -> None:
    settings = ChannelSettings(user="repl")
    servers = [primary(), replica("a", settings=settings), replica("b", settings=settings, log_bin=False)]
    problems = find_account_problems(servers, {P: on_primary, key("a"): on_candidate, key("b"): []})
    assert [problem.reason for problem in problems] == reasons


@pytest.mark.parametrize(
    ("version", "option"), [("5.7.44", "MASTER_SSL"), ("8.0.22", "MASTER_SSL"), ("8.0.23", "SOURCE_SSL")]
)
def test_advice_to_use_tls_names_an_option_that_the_replica_knows(version: str, option: str) -> None:
    servers = [primary(), replace(replica("a", settings=ChannelSettings(user="repl")), version=version)]
    (problem,) = find_account_problems(servers, {P: [REPL._replace(requires_tls=True)], key("a"): [REPL]})
    assert f"set {option} = 1" in str(problem)


DAY_S = 86_400


@pytest.mark.parametrize(
    ("on_primary", "on_candidate", "reported"),
    [
        pytest.param(None, None, [], id="never"),
        pytest.param(14 * DAY_S, 14 * DAY_S, [], id="later"),
        pytest.param(14 * DAY_S - 1, None, [("replication-password-expires", "p:3306")], id="within-two-weeks"),
        pytest.param(
            DAY_S,
            -1,
            [("replication-password-expired", "a:3306"), ("replication-password-expires", "p:3306")],
            id="only-on-the-candidate",
        ),
    ],
)
def test_expiry_is_reported_two_weeks_before(
    on_primary: int | None, on_candidate: int | None, reported: list[tuple[str, str]]
) -> None:
    unused = [REPL._replace(host="localhost", seconds_left=-1), ReplicationUser("dba", seconds_left=-1)]
    users = {P: [REPL._replace(seconds_left=on_primary), *unused], key("a"): [REPL._replace(seconds_left=on_candidate)]}
    problems = find_expiring_passwords([primary(), replica("a", settings=ChannelSettings(user="repl"))], users)
    assert [(problem.reason, problem.instance) for problem in problems] == reported


@pytest.mark.parametrize(("io_errno", "is_logged"), [(0, True), (1862, False)])
def test_expiry_is_ended_without_logging_if_a_replica_is_refused(io_errno: int, is_logged: bool) -> None:
    connected = replica("a", settings=ChannelSettings(user="repl"))
    servers = [primary(reading=READ), replace(connected, channels=(replace(connected.channels[0], io_errno=io_errno),))]
    (problem,) = find_expiring_passwords(servers, {P: [REPL._replace(seconds_left=-1)]})
    statements = problem.advice.options[0].steps[0].run_sql.statements
    assert "ALTER USER 'repl'@'%' PASSWORD EXPIRE NEVER" in statements
    assert ("SET sql_log_bin = 0" not in statements) is is_logged


@pytest.mark.parametrize(
    ("version", "password", "fits"),
    [
        ("8.4.2", "x" * 32, True),
        ("8.4.2", "x" * 33, False),
        ("8.4.2", "é" * 17, False),
        ("10.11.6-MariaDB", "x" * 96, True),
        ("10.11.6-MariaDB", "x" * 97, False),
    ],
)
def test_replication_password_must_fit_into_a_channel(version: str, password: str, fits: bool) -> None:
    problem = report_long_password(primary(), "repl", password, Dialect.of_session(version))
    assert (problem is None) is fits
    assert password not in str(problem)


@pytest.mark.parametrize(
    ("hosts", "is_refused"),
    [
        pytest.param(["10.2.0.1", "10.3.0.1"], True, id="addresses of the replicas"),
        pytest.param(["A", "b", "localhost"], True, id="names of the replicas"),
        pytest.param(["10.2.%", "10.3.0.0/255.255.0.0"], True, id="networks of the replicas"),
        pytest.param(["10.2.0.1", "10.3.0.1", "10.1.0.1"], False, id="each server"),
        pytest.param(["10._.%"], False, id="wildcards"),
        pytest.param(["10.0.0.0/8"], False, id="one network"),
        pytest.param(["10.2.0.1", "192.168.0.1"], False, id="an unknown address may be the primary's"),
        pytest.param(["%.example.com"], False, id="the primary may have a name in that domain"),
        pytest.param([""], False, id="any host"),
        pytest.param([], False, id="a missing account is another problem"),
    ],
)
def test_former_primary_needs_the_account_for_its_own_host(hosts: list[str], is_refused: bool) -> None:
    settings = ChannelSettings(user="repl")
    servers = [
        primary(reading=READ, addresses=("10.1.0.1",)),
        replica("a", settings=settings, addresses=("10.2.0.1",), hostname="a.example.com"),
        replica("b", settings=settings, addresses=("10.3.0.1",), log_bin=False),
    ]
    accounts = [REPL._replace(host=host) for host in hosts]
    users = {server.key: [*accounts, ReplicationUser("other")] for server in servers}
    problems = list(find_rejoin_problems(servers, users))
    assert len(problems) == is_refused
    assert all("ON *.* TO 'repl'@'10.1.0.1'" in problem.advice.text for problem in problems)
    assert not list(find_rejoin_problems(servers, users, "other"))


@pytest.mark.parametrize(
    ("digest", "tls", "settings", "needs_key"),
    [
        pytest.param(None, False, ChannelSettings("repl", get_public_key=False), True, id="caching-sha2"),
        pytest.param("aaaa", False, ChannelSettings("repl", get_public_key=False), False, id="native"),
        pytest.param(None, True, ChannelSettings("repl", get_public_key=False), False, id="tls"),
        pytest.param(None, False, ChannelSettings("repl", get_public_key=True), False, id="requests-key"),
        pytest.param(None, False, ChannelSettings("repl", get_public_key=False, public_key_path="k"), False, id="file"),
        pytest.param(None, False, ChannelSettings("repl"), False, id="mariadb"),
    ],
)
def test_advice_after_a_new_password_includes_the_key_that_the_next_login_needs(
    digest: str | None, tls: bool, settings: ChannelSettings, needs_key: bool
) -> None:
    servers = [primary(), replica("a", settings=settings, tls=tls)]
    (problem,) = find_account_problems(servers, {P: [ROTATED._replace(digest=digest)]})
    assert ("GET_SOURCE_PUBLIC_KEY" in str(problem.advice)) is needs_key


async def test_story_names_the_refused_login_that_hides_whether_writes_work() -> None:
    scene, evidence = Scene(), f"{P} refuses primacy's monitoring account"
    conditions = {kind: Condition(type=kind, status=Condition.STATUS_TRUE) for kind in ANALYSIS_CONDITION_TYPES}
    unknown = Condition(status=Condition.STATUS_UNKNOWN, reason="no-evidence", instance=str(P))
    refused = Condition(status=Condition.STATUS_FALSE, reason="prober-refused", instance=str(P), evidence=evidence)
    refused.advice.CopyFrom(advice_to_proto(by_hand("correct the account")))
    conditions[Condition.TYPE_WRITABLE].MergeFrom(unknown)
    conditions[Condition.TYPE_MONITORED].MergeFrom(refused)
    scene.state.change_conditions([ClusterConditions(cluster_id=CLUSTER, conditions=conditions.values())], first=True)
    await scene.verdict()
    story = scene.monitor.clusters[CLUSTER].story
    assert (story.now, story.action) == (Sentence.WRITES_MAY_FAIL(), "correct the account")
    assert story.why[0] == Sentence.EVIDENCE(evidence=evidence)


def test_summary_of_a_healthy_fleet_counts_the_clusters_without_a_failover() -> None:
    gate = Condition(
        type=Condition.TYPE_FAILOVER_READY, status=Condition.STATUS_FALSE, reason="downtime", accepted="ann"
    )
    fleet = build_fleet_health([Condition(status=Condition.STATUS_TRUE)], [build_cluster_health("id", "shop", [gate])])
    assert fleet.summary == "shop is healthy, but automatic failover is off"


def status_text(monitor: HealthMonitor, *others: pb.ClusterHealth) -> str:
    response = pb.GetHealthResponse(fleet=monitor.fleet, clusters=[*others, *monitor.clusters.values()])
    return "\n".join(map(plain, health_lines(response, NOW)))


async def test_status_warns_of_the_disk_of_another_node() -> None:
    scene, problem = Scene(), report_disk_nearly_full("node2", "/data", 100 << 20)
    scene.view = replace(scene.view, peers={"node2": report("node2", problems=[problem])})
    await scene.verdict()
    await scene.verdict(after_s=5)
    assert status_text(scene.monitor).startswith("WARNING: node2 has only 100 MiB free in /data")


@pytest.mark.parametrize("other_count", [0, 1, 50])
async def test_status_shows_an_obstacle_to_a_rebuild(other_count: int) -> None:
    scene = Scene()
    scene.view = replace(scene.view, rebuild_refusals={CLUSTER: "no plugin"})
    await scene.verdict()
    others = (pb.ClusterHealth(name=f"a{number}", verdict=pb.VERDICT_HEALTHY) for number in range(other_count))
    assert "a rebuild would fail: no plugin" in status_text(scene.monitor, *others)


async def test_failed_check_of_the_rebuild_hook_is_a_warning() -> None:
    scene = Scene()
    scene.monitor = HealthMonitor(scene.node.app, lambda: scene.view, lambda: scene.now, {CLUSTER: "no SSH key"})
    await scene.verdict()
    await scene.verdict(after_s=5)
    assert (text := status_text(scene.monitor)).startswith("WARNING")
    assert text.count("no SSH key") == 1, text


@pytest.mark.parametrize(
    ("number", "remedy"),
    [(1045, "check the password"), (1129, "FLUSH LOCAL"), (111, "reach its port"), (0, "reach"), (3118, "UNLOCK")],
)
def test_advice_for_a_failed_login_follows_the_error_number(number: int, remedy: str) -> None:
    advice = report_failed_login("node2", P, "refused", None, number).advice.text
    assert remedy in advice
    assert ("password" in advice) == (number == 1045)
