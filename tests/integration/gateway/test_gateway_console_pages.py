"""The pages of the web console in a real Chromium, on a fleet that exists as messages only."""

import json
import re
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from google.protobuf.duration_pb2 import Duration
from playwright.async_api import Browser, Page, expect
from primacy.consensus.v1 import journal_pb2, primary_pb2, registry_pb2
from primacy.consensus.v1.audit_pb2 import AuditRecord, ListAuditRecordsResponse
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import change_pb2, health_pb2, incident_pb2, recovery_pb2, report_pb2, topology_pb2
from primacy.topology.v1.topology_pb2 import THREAD_STATE_OFF

from lab.browser import chromium
from lab.nodes.certificates import Authority, bearer_token, trust_state
from lab.nodes.scripted_node import ScriptedNode, cluster_named
from lab.ports import ports_in_a_row
from services.analysis.core.checks.outages import discovery_of
from services.gateway.rpc import Method, public_methods
from services.recovery.core.model import advised
from services.shared.advice.advice import Advice, Request, by_hand
from services.shared.mapping import time_to_proto
from services.shared.registry.items import Scope
from services.shared.registry.policy import Durability, Mode
from services.shared.topology.convert import key_from_proto
from services.shared.topology.key import InstanceKey
from tests.support.console import close, photograph
from tests.support.incidents import INCIDENT_ID, offline_mode, respond_with

pytestmark = pytest.mark.asyncio(loop_scope="module")

_WITHIN_MS = 30_000
"""A busy machine needs seconds for what takes milliseconds."""
_EVIL = "<img src=x onerror=document.title='changed'>"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    """One browser for all tests: it takes seconds to start."""
    async with chromium() as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser) -> AsyncIterator[Page]:
    """A page of the test's own."""
    expect.set_options(timeout=_WITHIN_MS)
    made = await browser.new_page(viewport={"width": 1280, "height": 800})
    yield made
    await made.close()


@asynccontextmanager
async def _serving(node: ScriptedNode, page: Page) -> AsyncIterator[int]:
    """Yield the port of a gateway. The page polls, and must not connect while the gateway stops."""
    async with node.behind_gateway() as port:
        try:
            yield port
        finally:
            await page.goto("about:blank")


async def test_large_fleet_has_few_elements_and_texts_of_servers_stay_texts(page: Page) -> None:
    fleet = [each for number in range(500) for each in cluster_named(f"shop{number:03}", 19)]
    node = ScriptedNode(fleet)
    primary = fleet[20 * 400]
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/")
        await expect(page.get_by_text("500 healthy")).to_be_visible()
        assert await page.locator(".cluster-row").count() < 50
        await page.keyboard.press("/")
        await page.keyboard.type("shop499-20")
        await expect(page.locator(".cluster-row")).to_have_count(1)
        await page.get_by_role("searchbox").fill("")

        primary.reading.last_check_valid = False
        primary.reading.error = _EVIL
        node.change(primary)
        node.find(primary, _EVIL)
        first = page.locator(".cluster-row").first
        await expect(first).to_contain_text(f"shop400 {_EVIL}".partition(" ")[0])
        await expect(first.locator(".remark")).to_have_text(_EVIL)
        await first.get_by_role("link").press("Enter")
        await expect(page.locator(".is-primary .details")).to_have_text(_EVIL)
        await expect(page.get_by_text("19 replicas", exact=True)).to_be_visible()
        assert await page.title() == "■ shop400 critical · primacy"


async def test_search_keeps_the_focus_while_the_page_gets_the_fleet_again(page: Page) -> None:
    async with _serving(ScriptedNode(cluster_named("shop", 1)), page) as port:
        await page.goto(f"http://127.0.0.1:{port}/")
        await expect(page.locator(".cluster-row")).to_have_count(1)
        await page.keyboard.press("/")
        await page.evaluate(
            """async () => {
                (await import('/console/fleet.js')).take({ reset: true });
                (await import('/console/updates.js')).update();
            }"""
        )
        await expect(page.locator(".cluster-row")).to_have_count(0)
        await expect(page.get_by_role("searchbox")).to_be_focused()


async def test_slow_answer_is_shown_unless_a_newer_one_has_arrived(page: Page) -> None:
    async with _serving(ScriptedNode(cluster_named("shop", 1)), page) as port:
        await page.goto(f"http://127.0.0.1:{port}/")
        shown = await page.evaluate(
            """async () => {
                const { answerTo } = await import('/console/updates.js');
                const replies = [], shown = [];
                const ask = (version) => answerTo('slow', version, () => new Promise((reply) => replies.push(reply)));
                [0, 1, 2].forEach(ask);
                for (const version of [0, 2, 1]) {
                    await replies[version](version);
                    shown.push(ask(2).value);
                }
                return shown;
            }"""
        )
        assert shown == [0, 2, 2]


async def test_page_goes_on_at_another_host_when_its_own_dies(page: Page) -> None:
    nodes = [ScriptedNode(cluster_named("shop", 2)) for _ in range(2)]
    nodes[1].member.name = "node2"
    port = ports_in_a_row(1)
    here, other = f"127.0.0.1:{port}", f"127.0.0.2:{port}"
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(nodes[1].behind_gateway(listen=other))
        async with nodes[0].behind_gateway(listen=here, peers=(other,)):
            await page.goto(f"http://{here}/#/cluster/shop")
            await expect(page.locator(".who")).to_have_text("node1")
        await expect(page.locator(".who")).to_have_text("node2")
        assert page.url == f"http://{other}/#/cluster/shop"
        await expect(page.locator(".card")).to_have_count(3)
        await stack.aclose()
        await expect(page.get_by_text("node2 does not respond")).to_be_visible()


async def test_token_signs_in_over_tls(browser: Browser, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    node = authority.issue("node1")
    trust = trust_state({}, bearer_token("ann", "viewer", "secret-of-ann"))
    files = {"tls_cert_file": node.cert, "tls_key_file": node.key, "tls_ca_file": node.ca}
    async with ScriptedNode(cluster_named("shop", 2)).behind_gateway(trust, **files) as port:
        page = await browser.new_page(ignore_https_errors=True)
        await page.goto(f"https://127.0.0.1:{port}/")
        for token in ("wrong", "secret-of-ann"):
            await page.get_by_label("Token").fill(token)
            await page.keyboard.press("Enter")
            if token == "wrong":
                await expect(page.get_by_role("alert")).to_contain_text("the bearer token is not known")
        await expect(page.locator(".cluster-row")).to_have_count(1)
        await expect(page.get_by_label("Token")).to_have_count(0)

        # The link of `primacy console`.
        signed_in = await browser.new_page(ignore_https_errors=True)
        await signed_in.goto(f"https://127.0.0.1:{port}/#token=secret-of-ann&/cluster/shop")
        await expect(signed_in.locator(".card")).to_have_count(3)
        assert "secret" not in signed_in.url

        await signed_in.get_by_role("button", name="Sign out").click()
        await expect(signed_in.get_by_label("Token")).to_be_visible()
        await expect(signed_in.locator(".card")).to_have_count(0)
        assert await signed_in.evaluate("sessionStorage.length") == 0


async def test_fleet_shows_the_last_thirty_days_with_losses_first_and_unknown_times_as_unknown(page: Page) -> None:
    shop, mall = cluster_named("shop", 1), cluster_named("mall", 1)
    node, pages = ScriptedNode(shop + mall), [report_pb2.GetReportResponse(next_page_token="1") for _ in range(2)]
    pages[0].clusters.add(cluster_id=mall[0].cluster_id, name="mall", unobserved=timedelta(days=30))
    times = {"without_writes": timedelta(seconds=179), "one_copy": timedelta(), "unprotected": timedelta(hours=5)}
    loss = {"lossy_recovery_ids": ["0b8e4d3a-1"], "max_lost_transactions": 44}
    pages[1].clusters.add(cluster_id=shop[0].cluster_id, name="shop", failover_count=1, **times, **loss)
    pages[1].ClearField("next_page_token")
    node.answers["GetReport"] = lambda request: pages[int(request.page_token or 0)]
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/")
        await page.get_by_text("Last 30 days: 1 failover, 0 switchovers · 1 may have lost data").click()
        rows = page.locator(".report tbody tr")
        lost = "up to 44 transactions 0b8e4d3a"
        await expect(rows.first.locator("td")).to_have_text(["shop", "1", "0", lost, "179 s", "0", "5 h", "0"])
        await expect(rows.last.locator("td")).to_have_text(["mall", "0", "0", "0", "?", "?", "?", "30 d"])
        await page.get_by_role("searchbox").fill("mall")
        await expect(rows).to_have_count(1)


async def test_findings_that_were_held_back_are_shown(page: Page) -> None:
    fleet = cluster_named("shop", 2)
    node = ScriptedNode(fleet)
    attempt = recovery_pb2.Attempt(
        cluster=fleet[0].cluster_id,
        instance=fleet[0].endpoint,
        what="dead-primary",
        by="automatic",
        refusal="BRAKE",
        reason="too many recoveries in a short time",
    )
    attempt.begin_time.GetCurrentTime()
    attempt.end_time.FromSeconds(attempt.begin_time.seconds + 90)
    answer = recovery_pb2.ListAttemptsResponse(attempts=[attempt], since_time=attempt.begin_time)
    node.answers["ListAttempts"] = lambda _: answer
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/recoveries")
        line = page.locator(".line li")
        await expect(line).to_contain_text("Held back: recovery of shop-1:3306 (dead primary)")
        await expect(line).to_contain_text("too many recoveries in a short time")
        await expect(page.locator("main")).to_contain_text("the leading node started then")


async def test_cluster_shows_the_last_verification_of_each_replica(page: Page) -> None:
    fleet = primary, first, second, third = cluster_named("shop", 3)
    node, cluster = ScriptedNode(fleet), health_pb2.ClusterHealth(cluster_id=primary.cluster_id)
    add, now = cluster.planned_work.verifications.add, time_to_proto(datetime.now(UTC))
    add(replica=first.endpoint, state="STATE_EQUAL", tables=["orders"], end_time=now)
    add(replica=second.endpoint, state="STATE_DIFFERENT", end_time=now).results.add(table=_EVIL, reason="rows differ")
    add(replica=third.endpoint, state="STATE_RUNNING")
    node.first["WatchHealth"] = lambda: health_pb2.WatchHealthResponse(changed=[cluster])
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        lines = page.locator("section", has_text="Verified rows").locator("p")
        await expect(lines).to_contain_text(
            ["shop-2:3306: equal in orders,", "shop-3:3306: different,", "shop-4:3306: being compared"]
        )
        await expect(lines.nth(1)).to_contain_text(f"({_EVIL}: rows differ)")


async def test_timeline_shows_the_primaries_the_lag_and_the_failover(page: Page) -> None:
    fleet, now = cluster_named("shop", 2), datetime.now(UTC)
    node = ScriptedNode(fleet)
    lags = [
        health_pb2.LagSample(begin_time=time_to_proto(now - timedelta(minutes=age)), lag=Duration(seconds=lag_s))
        for age, lag_s in ((300, 40), (21, 0), (20, 12), (19, 3))
    ]
    node.answers["GetHealth"] = lambda _: health_pb2.GetHealthResponse(lag_history=lags)
    failover = recovery_pb2.Recovery(
        kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY,
        state=recovery_pb2.Recovery.STATE_SUCCEEDED,
        successor=fleet[0].endpoint,
    )
    record = journal_pb2.RecoveryRecord(
        recovery_id="1",
        cluster_id=fleet[0].cluster_id,
        failed_instance=fleet[1].endpoint,
        data=failover.SerializeToString(),
        register_time=time_to_proto(now - timedelta(minutes=20)),
        close_time=time_to_proto(now - timedelta(minutes=20)),
    )
    node.first["WatchRecords"] = lambda: journal_pb2.WatchRecordsResponse(changed=[record])
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await expect(page.locator(".timeline .term")).to_have_text(["shop-1:3306", "shop-2:3306"])
        await expect(page.locator(".timeline .highest")).to_have_text(["not known yet", "peak 12 s"])
        await page.locator(".chart .u-over").hover()
        await expect(page.locator(".chart .tooltip")).to_contain_text("Highest lag: ")
        await expect(page.locator(".timeline .event")).to_have_attribute("href", "#/recovery/1")
        await page.get_by_role("button", name="Last day").click()
        await expect(page.locator(".timeline .highest").last).to_have_text("peak 40 s")


async def test_timeline_begins_with_the_cluster_and_routine_recoveries_are_folded(page: Page) -> None:
    fleet, now = cluster_named("shop", 2), datetime.now(UTC)
    node, began = ScriptedNode(fleet), time_to_proto(now - timedelta(minutes=6))
    primary = primary_pb2.Primary(cluster_id=fleet[0].cluster_id, endpoint=fleet[0].endpoint, publish_time=began)
    reconcile = recovery_pb2.Recovery(
        kind=recovery_pb2.RECOVERY_KIND_RECONCILE, state=recovery_pb2.Recovery.STATE_SUCCEEDED, started_by="automatic"
    )
    record = journal_pb2.RecoveryRecord(
        recovery_id="1",
        cluster_id=primary.cluster_id,
        failed_instance=primary.endpoint,
        data=reconcile.SerializeToString(),
        register_time=began,
        close_time=began,
    )
    node.first["WatchPrimaries"] = lambda: primary_pb2.WatchPrimariesResponse(revision=1, changed=[primary])
    node.first["WatchRecords"] = lambda: journal_pb2.WatchRecordsResponse(changed=[record])
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/recoveries")
        routine = page.get_by_role("button", name="Show durability settings (1)")
        await expect(routine).to_be_visible()
        await expect(page.locator(".line li")).to_have_count(0)
        await routine.click()
        await expect(page.locator(".line li")).to_contain_text("Configure semi-sync on")

        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await expect(page.locator(".timeline .term")).to_have_attribute("style", re.compile(r"left: 0%"))
        await expect(page.locator(".past, .timeline .event")).to_have_count(0)


async def test_table_has_the_figures_of_each_server_and_the_tree_its_routers(page: Page) -> None:
    fleet = primary, receiving, stopped = cluster_named("shop", 2)
    stopped.channels[0].io_error = "access denied"
    stopped.channels[0].io_state = THREAD_STATE_OFF
    node, health = ScriptedNode(fleet), health_pb2.GetHealthResponse()
    health.routers.add(name="web1", kind="HAProxy", cluster_ids=[primary.cluster_id])
    health.routers.add(name="of another cluster", kind="HAProxy")
    node.answers["GetHealth"] = lambda _: health
    health.transactions_behind.update({receiving.endpoint: 0, stopped.endpoint: 1_805})
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        rows = page.get_by_label("Servers").locator("tbody tr")
        await expect(rows.locator("a")).to_have_text(["shop-1:3306", "shop-3:3306", "shop-2:3306"])
        await expect(rows.locator("td:nth-child(5)")).to_have_text(["–", "1,805", "0"])
        await rows.get_by_text("IO stopped, SQL runs").click()
        await expect(rows.get_by_text("access denied")).to_be_visible()
        await expect(page.locator(".card.router b")).to_have_text(["web1"])


async def test_repeated_attempts_are_one_entry_and_the_audit_log_names_the_cluster(page: Page) -> None:
    fleet, now = cluster_named("shop", 1), datetime.now(UTC)
    node, records = ScriptedNode(fleet), journal_pb2.WatchRecordsResponse()
    failed, succeeded = recovery_pb2.Recovery.STATE_FAILED, recovery_pb2.Recovery.STATE_SUCCEEDED
    for age, state in ((90, failed), (3, failed), (2, failed), (1, succeeded)):
        moment = time_to_proto(now - timedelta(minutes=age))
        record = records.changed.add(recovery_id=str(age), register_time=moment, close_time=moment)
        record.cluster_id, record.failed_instance = fleet[1].cluster_id, fleet[1].endpoint
        record.data = recovery_pb2.Recovery(kind=recovery_pb2.RECOVERY_KIND_REJOIN, state=state).SerializeToString()
    node.first["WatchRecords"] = lambda: records
    request = {"scope": {"cluster": fleet[0].cluster_id}, "policy": {"mode": "MODE_ACT"}, "validate_only": True}
    request["fixes"] = {"db1:3306": {"variables": {"read_only": "ON"}, "channel_timers": False}}
    request["reason"] = "DISK_FULL"
    call = AuditRecord(caller="cert:ann", method="/a.B/SetPolicy", status="OK", arguments=json.dumps(request))
    call.start_time.GetCurrentTime()
    node.answers["ListAuditRecords"] = lambda _: ListAuditRecordsResponse(records=[call])
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/recoveries")
        await expect(page.locator(".line .what .quiet")).to_have_text(["shop · 3 attempts", "shop · failed"])
        await page.get_by_role("link", name="Audit").click()
        cells = page.locator("td:not(:first-child)")
        details = "mode: act · db1:3306 (read only: ON) · reason: DISK_FULL"
        await expect(cells).to_have_text(["cert:ann", "Dry run: set policy", "shop", "ok", details])


async def _drag(page: Page, server: str, target: str) -> None:
    await page.locator(f"[data-server='{server}']").hover()
    await page.mouse.down()
    await page.locator(f"[data-server='{target}']").hover()
    await page.mouse.up()


async def test_replica_is_dragged_and_moved_after_its_plan_was_confirmed(page: Page) -> None:
    node = ScriptedNode(cluster_named("shop", 3))
    asked: list[topology_pb2.RelocateRequest] = []

    def relocate(request: topology_pb2.RelocateRequest) -> topology_pb2.RelocateResponse:
        asked.append(request)
        change = recovery_pb2.TopologyChange(kind=change_pb2.CHANGE_KIND_RELOCATE)
        if request.source == "shop-4:3306":
            change.refusal = change_pb2.CHANGE_REFUSAL_CANNOT_REPLICATE_FROM
            change.refusal_reason = "shop-4:3306 has no binary log"
        else:
            change.steps.add(
                number=1, instance=request.instance, statements=["START REPLICA"], purpose="let it replicate"
            )
            change.impact.gives_up.add(kind="KIND_PROTECTION", text=_EVIL, key="semi-sync")
            change.recovery_id = request.request_id
        return topology_pb2.RelocateResponse(change=change)

    def steps() -> recovery_pb2.WatchRecoveryResponse:
        step = recovery_pb2.Step(number=1, kind=recovery_pb2.STEP_KIND_CHANGE, state=recovery_pb2.Step.STATE_DONE)
        ended = recovery_pb2.Recovery(recovery_id="r1", steps=[step], state="STATE_SUCCEEDED", end_time={"seconds": 1})
        return recovery_pb2.WatchRecoveryResponse(recovery=ended)

    node.answers["Relocate"] = relocate
    node.first["WatchRecovery"] = steps
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await _drag(page, "shop-3:3306", "shop-4:3306")
        await expect(page.get_by_role("alert")).to_have_text("Not possible. shop-4:3306 has no binary log")
        await close(page)

        await _drag(page, "shop-3:3306", "shop-2:3306")
        await expect(page.locator("dialog code")).to_have_text("START REPLICA")
        await expect(page.locator("dialog .consequence p")).to_have_text(_EVIL)
        assert all(request.validate_only for request in asked)
        await page.get_by_label("Reason").fill("less traffic")
        await page.keyboard.press("Enter")
        await expect(page.locator("dialog .result")).to_have_text("Done.")
        await expect(page.locator("dialog .steps li.good")).to_be_visible()
        assert (asked[-1].reason, asked[-1].validate_only, key_from_proto(asked[-1].source).host) == (
            "less traffic",
            False,
            "shop-2",
        )
        assert [consequence.key for consequence in asked[-1].confirmed.gives_up] == ["semi-sync"]
        await page.get_by_role("link", name="The record").click()
        await expect(page.locator("dialog")).to_be_hidden()
        assert page.url.endswith("#/recovery/r1")


def _accepting(node: ScriptedNode) -> ScriptedNode:
    """Let every request for a change succeed."""
    for method in public_methods().values():
        if method.service == "recovery" and not method.streams:
            node.answers[method.name] = _succeeding(method)
    ended = recovery_pb2.Recovery(state=recovery_pb2.Recovery.STATE_SUCCEEDED)
    ended.end_time.GetCurrentTime()
    node.first["WatchRecovery"] = lambda: recovery_pb2.WatchRecoveryResponse(recovery=ended)
    return node


_REPLICA = InstanceKey("shop-2.prod.example.net", 3306)


def _advised(cluster_id: str) -> list[Request]:
    return [
        advised.acknowledge_all(),
        advised.failover(_REPLICA, "dr"),
        advised.recover(_REPLICA),
        advised.rejoin(_REPLICA),
        advised.rebuild(_REPLICA, from_primary=True),
        discovery_of(_REPLICA),
        advised.forget(_REPLICA),
        advised.verify(_REPLICA),
        advised.resume("shop"),
        advised.skip_transaction(_REPLICA, "import"),
        advised.stop_waiting_for_replicas(_REPLICA),
        advised.end_downtime(Scope(cluster_id), "shop"),
        advised.set_policy(Scope(cluster_id), "shop", mode=Mode.ACT),
    ]


async def test_advised_requests_are_buttons_and_names_lack_their_common_domain(page: Page) -> None:
    fleet = cluster_named("shop", 2, domain=".prod.example.net")
    node = _accepting(ScriptedNode(fleet))
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await expect(page.locator(".card.good b")).to_have_text(["shop-1:3306", "shop-2:3306", "shop-3:3306"])
        requests = _advised(fleet[0].cluster_id)
        node.find(fleet[0], "no server follows shop-1.prod.example.net.", Advice.of(*requests, advised.split(_REPLICA)))
        await expect(page.locator(".problems h2")).to_have_text("No server follows shop-1.")
        await expect(page.locator(".problems code")).to_have_count(len(requests) + 1)
        await expect(page.locator(".problems button")).to_have_count(len(requests))
        for request in requests:
            await page.get_by_title(f"primacy {request.command}").click()
            if not request.method.endswith(("/Discover", "/Verify")):  # These requests have no reason.
                await page.get_by_label("Reason").fill("test")
            async with page.expect_request(f"**/{request.method}") as sent:
                await page.locator("dialog button.primary").click()
            await expect(page.locator("dialog .result"), request.command).to_have_text("Done.")
            await close(page)
            assert json.loads(request.body).items() <= json.loads((await sent.value).post_data or "").items()


async def test_steps_of_advice_are_numbered_and_their_buttons_name_their_effects(page: Page) -> None:
    fleet = cluster_named("shop", 2)
    node, scope = ScriptedNode(fleet), Scope(fleet[0].cluster_id)
    lower = advised.set_policy(scope, "shop", durability=Durability.ASYNC).that(gives_up="the second copy of writes")
    impact = {"gives_up": [{"kind": "KIND_PROTECTION", "text": "One copy."}]}
    node.answers["SetPolicy"] = lambda _: registry_pb2.SetPolicyResponse(impact=impact)
    restore = advised.set_policy(scope, "shop", durability=Durability.STRICT)
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await expect(page.locator(".card.good")).to_have_count(3)
        node.find(fleet[0], "writes FAIL.", Advice.of(lower, restore))
        buttons = page.locator(".action ol > li > button")
        await expect(buttons).to_have_text(["Set durability to async", "Set durability to strict"])
        await expect(page.locator(".action ol")).to_have_css("list-style-type", "decimal")
        await expect(buttons.first, "it is not highlighted").to_have_css("background-color", "rgb(255, 255, 255)")
        await buttons.first.click()
        await expect(page.locator("dialog .consequence p")).to_have_text("One copy.")


async def test_phases_cover_the_time_from_the_failure_to_the_end(page: Page) -> None:
    recovery = recovery_pb2.Recovery(
        kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, state=recovery_pb2.Recovery.STATE_SUCCEEDED, instance="shop-1"
    )
    recovery.failure_time.seconds, recovery.start_time.seconds, recovery.end_time.seconds = 100, 105, 110
    recovery.phases.add(phase="confirm", elapsed=Duration(seconds=1))
    recovery.phases.add(phase="promote", elapsed=Duration(seconds=2))
    node = ScriptedNode(cluster_named("shop", 1))
    node.answers["GetRecovery"] = lambda _: recovery_pb2.GetRecoveryResponse(recovery=recovery)
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/recovery/1")
        await expect(page.locator(".phases span")).to_have_text(["detect", "confirm", "promote", "finish"])
        await expect(page.locator(".phases b")).to_have_text(["4.0 s", "1.0 s", "2.0 s", "3.0 s"])


async def test_routers_are_listed_with_their_problems_and_fit_a_phone(page: Page) -> None:
    node, health = ScriptedNode(cluster_named("shop", 1)), health_pb2.GetHealthResponse()
    problem = "the router web2@10.0.0.8 no longer fetches routing updates from primacy"
    health.routers.add(name="web1@10.0.0.7", kind="HAProxy", site="fra")
    health.routers.add(name="web2@10.0.0.8", kind="HAProxy", problem=problem)
    node.answers["GetHealth"] = lambda request: health if request.with_routers else health_pb2.GetHealthResponse()
    await page.set_viewport_size({"width": 375, "height": 700})
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/group")
        states = page.get_by_label("Routers").locator("td p")
        await expect(states).to_have_text(["follows the nodes", problem])
        box = await states.last.bounding_box()
        assert box is not None
        assert box["x"] + box["width"] <= 375, "the problem can be read without scrolling sideways"
        assert await page.evaluate("document.documentElement.scrollWidth") == 375


def _with_downtime_action(node: ScriptedNode) -> list[registry_pb2.BeginDowntimeRequest]:
    """Let every subject offer a downtime, and return the list that gets its requests."""
    actions, requests = recovery_pb2.ListActionsResponse(), []
    request = {"method": "primacy.consensus.v1.RegistryService/BeginDowntime", "body": '{"cluster": "shop"}'}
    actions.actions.add(label="Downtime", request=request, input="duration")
    node.answers["ListActions"] = lambda _: actions
    node.answers["BeginDowntime"] = lambda request: requests.append(request) or registry_pb2.BeginDowntimeResponse()
    return requests


async def test_form_survives_an_error_and_a_double_click_sends_one_request(page: Page) -> None:
    node = ScriptedNode(cluster_named("shop", 2))
    requests = _with_downtime_action(node)
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await page.get_by_role("button", name="Downtime …").dblclick()
        await page.get_by_label("Hours").fill("0.5")
        await page.get_by_label("Reason").fill("new disks")
        await page.route("**/BeginDowntime", lambda route: route.abort(), times=1)
        async with page.expect_request("**/BeginDowntime") as lost:
            await page.keyboard.press("Enter")
        await expect(page.get_by_role("alert")).to_contain_text("this node does not respond")
        await expect(page.get_by_label("Hours")).to_have_value("0.5")
        await expect(page.get_by_label("Reason")).to_have_value("new disks")

        # The second click comes when Close has taken the place of the button.
        await page.locator("dialog button.primary").click()
        await expect(page.locator("dialog .result")).to_have_text("Done.")
        await page.get_by_role("button", name="Close").dispatch_event("click", {"detail": 2})
        assert await page.evaluate("history.state.hasDialog")
        await page.get_by_role("button", name="Close").click()
        first_id = json.loads((await lost.value).post_data or "")["request_id"]
        assert [(sent.request_id, sent.duration.seconds) for sent in requests] == [(first_id, 1_800)]

        await page.get_by_role("button", name="Downtime …").click()
        await page.get_by_label("Reason").fill("twice")
        await page.evaluate(
            "const form = document.querySelector('dialog form'); form.requestSubmit(); form.requestSubmit()"
        )
        await expect(page.locator("dialog .result")).to_have_text("Done.")
    assert [sent.reason for sent in requests] == ["new disks", "twice"]


async def test_back_closes_a_dialog_and_a_closed_one_leaves_no_entry_in_the_history(page: Page) -> None:
    node = ScriptedNode(cluster_named("shop", 2))
    _with_downtime_action(node)
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/")
        await page.locator(".cluster-row").click()
        for dismiss in (
            page.go_back,
            partial(page.keyboard.press, "Escape"),
            page.locator("dialog footer button").first.click,
        ):
            await page.get_by_role("button", name="Downtime …").click()
            await expect(page.get_by_label("Reason")).to_be_visible()
            await dismiss()
            await expect(page.locator("dialog")).to_be_hidden()
            await expect(page.locator(".card")).to_have_count(3)
        await page.go_back()
        await expect(page.locator(".cluster-row")).to_be_visible()


async def test_every_page_accepts_the_name_of_a_cluster_and_a_malformed_address_gets_a_message(page: Page) -> None:
    texts = {
        "cluster/%zz": "There is no page at #/cluster/%zz.",
        "preflight/shop": "Preflightshop",
        "constructor": "There is no page at #/constructor.",
        "recoveries/shop": "Recoveries of shop",
        "cluster": "This address names no cluster.",
        "recovery/shop": "Recoveries of shop",
        "audit/shop": "Audit log of shop",
        "preflight/mall": "There is no cluster mall.",
        "cluster/SHOP-2": "shop-1:3306",
        "cluster/shop/db9:3306": "shop has no server db9:3306.",
    }
    async with _serving(ScriptedNode(cluster_named("shop", 1)), page) as port:
        for view, text in texts.items():
            await page.goto(f"http://127.0.0.1:{port}/#/{view}")
            await expect(page.locator("main"), view).to_contain_text(text)
        await page.goto(f"http://127.0.0.1:{port}/#token=%zz%E2%80%8B&/")
        await expect(page.get_by_role("alert")).to_contain_text("this is no token")


async def test_viewer_sees_advice_without_buttons(browser: Browser, tmp_path: Path) -> None:
    certificate, fleet = Authority(tmp_path).issue("node1"), cluster_named("shop", 1)
    trust = trust_state({}, bearer_token("vic", "viewer", "of-vic"), bearer_token("olga", "operator", "of-olga"))
    files = {"tls_cert_file": certificate.cert, "tls_key_file": certificate.key, "tls_ca_file": certificate.ca}
    node, advice = ScriptedNode(fleet), Advice.of(advised.rejoin(_REPLICA), advised.rebuild(_REPLICA))
    async with node.behind_gateway(trust, **files) as port:
        for name, button_count in (("vic", 0), ("olga", 1)):
            page = await browser.new_page(ignore_https_errors=True)
            await page.goto(f"https://127.0.0.1:{port}/#token=of-{name}&/")
            await expect(page.locator(".cluster-row")).to_be_visible()
            await expect(page.get_by_role("button", name="Discover …")).to_have_count(button_count)
            node.find(fleet[0], "writes FAIL.", advice)
            await page.locator(".cluster-row").click()
            await expect(page.locator(".problems code")).to_have_count(2)
            await expect(page.locator(".problems button")).to_have_count(button_count)
            await page.close()


@pytest.mark.parametrize("width", [375, 1280])
async def test_cards_show_the_port_whatever_their_room(page: Page, width: int) -> None:
    fleet = cluster_named("shop-of-the-south", 1)
    fleet[0].alias = "main"
    await page.set_viewport_size({"width": width, "height": 800})
    async with _serving(ScriptedNode(fleet), page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/{fleet[0].endpoint}")
        await expect(page.locator(".card b")).to_have_text([server.endpoint for server in fleet])
        await expect(page.locator(".card .details").first).to_contain_text("main")
        ends_inside = """(names) => names.map((name) => {
            const port = new Range();
            port.selectNode(name.lastChild);
            const [end, edge] = [port, name.closest('b')].map((box) => box.getBoundingClientRect().right);
            return name.lastChild.data?.endsWith(':3306') && end <= edge + 1;
        })"""
        assert await page.locator(".card .long").evaluate_all(ends_inside) == [True, True]


async def test_unknown_recovery_is_not_asked_for_with_each_drawing(page: Page) -> None:
    node, asked = ScriptedNode(cluster_named("shop", 1)), []
    node.answers["GetRecovery"] = lambda request: asked.append(request) or recovery_pb2.GetRecoveryResponse()
    await page.clock.set_fixed_time(datetime.now(UTC))
    async with _serving(node, page) as port:
        async with page.expect_response("**/GetRecovery"):
            await page.goto(f"http://127.0.0.1:{port}/#/recovery/zzz")
        await page.evaluate(
            """async () => {
                const [{ update }, { call }] = [await import('/console/updates.js'), await import('/console/api.js')];
                for (let count = 0; count < 5; count += 1) {
                    update();
                    await new Promise(requestAnimationFrame);
                    await call('GroupService/GetStatus');
                }
            }"""
        )
        assert len(asked) == 1


@pytest.mark.parametrize(("is_confirmed", "words"), [(False, "was not sent"), (True, "may have started")])
async def test_page_that_moves_to_another_node_tells_what_became_of_its_dialog(
    page: Page, is_confirmed: bool, words: str
) -> None:
    nodes = [ScriptedNode(cluster_named("shop", 2)) for _ in range(2)]
    _with_downtime_action(nodes[0])
    here, other = (f"127.0.0.1:{ports_in_a_row(1)}" for _ in range(2))
    async with nodes[1].behind_gateway(listen=other):
        async with nodes[0].behind_gateway(listen=here, peers=(other,)):
            await page.goto(f"http://{here}/#/cluster/shop")
            await page.get_by_role("button", name="Downtime …").click()
            await page.get_by_label("Reason").fill("new disks")
            if is_confirmed:
                await page.route("**/BeginDowntime", lambda route: route.abort())
                await page.keyboard.press("Enter")
                await expect(page.get_by_role("alert")).to_be_visible()
        await expect(page.locator(".notices")).to_contain_text(f"has moved to another node. Your request {words}")
        assert page.url == f"http://{other}/#/cluster/shop"
        await page.get_by_role("button", name="Dismiss").click()
        await expect(page.locator(".notices")).not_to_contain_text("has moved")
        await page.goto("about:blank")


async def test_url_in_a_reason_fits_a_phone_on_every_page(page: Page) -> None:
    fleet = _, replica = cluster_named("shop", 1)
    reason = f"see https://tickets.example.net/browse/{'DBA1234' * 12}"
    written, now = {"owner": "ann", "reason": reason, "write_time": {"seconds": 1}}, time_to_proto(datetime.now(UTC))
    replica.downtime.MergeFrom(type(replica.downtime)(owner="ann", reason=reason))
    node, off = ScriptedNode(fleet), registry_pb2.Setting(name="recoveries", value="off", written=written)
    recovery = recovery_pb2.Recovery(
        state="STATE_CANCELLED", error=reason, description=reason, options={"reason": reason}, start_time=now
    )
    recovery.steps.add(number=1, state="STATE_FAILED", error=reason)
    attempt = recovery_pb2.Attempt(what="StartRebuild", by="ann", reason=reason, begin_time=now, end_time=now)
    attempt.instance = replica.endpoint
    node.answers["ListSettings"] = lambda _: registry_pb2.ListSettingsResponse(settings=[off])
    node.first["WatchRegistry"] = lambda: registry_pb2.WatchRegistryResponse(changed=[{"setting": off}], complete=True)
    node.answers["GetRecovery"] = lambda _: recovery_pb2.GetRecoveryResponse(recovery=recovery)
    node.answers["ListAttempts"] = lambda _: recovery_pb2.ListAttemptsResponse(attempts=[attempt])
    texts = {
        "group": "Automatic recoveries are off",
        "recovery/1": "Step by step",
        "recoveries": "Refused: rebuild of shop-2:3306",
        f"cluster/shop/{replica.endpoint}": "in downtime",
    }
    await page.set_viewport_size({"width": 375, "height": 700})
    async with _serving(node, page) as port:
        for view, text in texts.items():
            await page.goto(f"http://127.0.0.1:{port}/#/{view}")
            await expect(page.locator("main")).to_contain_text(text)
            await expect(page.locator("main")).to_contain_text(reason)
            await expect(page.locator(".notices")).to_contain_text(reason)
            await photograph(page, f"phone-{view.partition('/')[0]}")
            assert await page.evaluate("document.documentElement.scrollWidth") == 375, view


async def test_dead_server_is_not_shown_as_running_and_zero_as_never(page: Page) -> None:
    fleet = _, dead, alive = cluster_named("shop", 2)
    dead.uptime.seconds = alive.uptime.seconds = 540
    dead.reading.last_check_valid, dead.reading.error = False, "connection refused"
    node = ScriptedNode(fleet)
    node.answers["GetInstance"] = lambda request: discovery_pb2.GetInstanceResponse(
        instance=node.instances[key_from_proto(request.instance).host]
    )
    policy = {"fleet": True, "degrade_after": {}, "verify_interval": {}, "rescue_timeout": {}}
    node.answers["ListPolicies"] = lambda _: registry_pb2.ListPoliciesResponse(policies=[policy])
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop/{alive.endpoint}")
        await expect(page.locator(".panel")).to_contain_text("Running for9 min")
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop/{dead.endpoint}")
        await expect(page.locator(".panel")).to_contain_text("Problemconnection refused")
        await expect(page.locator(".panel dt")).to_have_text(
            ["Version", "Data centre", "Problem", "Source", "Server UUID"]
        )
        await page.goto(f"http://127.0.0.1:{port}/#/group")
        values = page.get_by_label("Policies").locator("td p")
        await expect(values).to_have_count(3)
        expected = {"degrade after: never", "verify interval: never", "rescue timeout: 0 s"}
        assert set(await values.all_text_contents()) == expected


async def test_search_selects_clusters_by_whole_labels(page: Page) -> None:
    labels = {"shop": {"team": "pay", "tier": "1"}, "mall": {"team": "payments"}, "blog": {}}
    primaries = {name: cluster_named(name, 0)[0] for name in labels}
    node = ScriptedNode(primaries.values())
    clusters = [{"cluster_id": primaries[name].cluster_id, "name": name, "labels": labels[name]} for name in labels]
    node.first["WatchHealth"] = lambda: health_pb2.WatchHealthResponse(changed=clusters)
    found = {"team=pay": ["shop"], "team=": ["mall", "shop"], "TEAM=Payments": ["mall"], "team= tier=1": ["shop"]}
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/")
        for text, names in {"": ["blog", "mall", "shop"], **found, "team=none": []}.items():
            await page.get_by_role("searchbox").fill(text)
            await expect(page.locator(".cluster-row .name"), text).to_have_text(names)


async def test_button_that_accepts_a_loss_is_in_sight_when_the_first_advice_is_work_by_hand(page: Page) -> None:
    fleet = cluster_named("shop", 1)
    node, accepting = ScriptedNode(fleet), advised.accepting_loss(advised.failover(_REPLICA))
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await expect(page.locator(".card.good")).to_have_count(2)
        node.find(fleet[0], "writes FAIL.", by_hand("start shop-1") | Advice.of(accepting))
        await expect(page.get_by_role("button", name="Fail over and accept the loss")).to_be_visible()


@pytest.mark.parametrize("width", [375, 1280])
async def test_incident_is_listed_and_shown_as_a_post_mortem_that_can_be_downloaded(page: Page, width: int) -> None:
    fleet = cluster_named("shop", 1)
    node, incident = ScriptedNode(fleet), offline_mode(_EVIL, fleet[0].cluster_id)
    node.answers["ListIncidents"] = lambda _: incident_pb2.ListIncidentsResponse(incidents=[incident])
    node.answers["GetIncident"] = lambda _: respond_with(incident)
    await page.set_viewport_size({"width": width, "height": 800})
    async with _serving(node, page) as port:
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await expect(page.get_by_role("region", name="Incidents").locator("b")).to_have_text("no writes for 36 s")
        await page.get_by_role("navigation").get_by_role("link", name="Incidents").click()
        await expect(page.locator(".line .what")).to_have_text("shop: no writes for 36 sdb1 has offline_mode on.")
        await photograph(page, f"incidents-{width}")
        await page.locator(".line a").click()

        await expect(page.locator("h1")).to_have_text("shop: no writes for 36 s")
        await expect(page.locator(".facts")).to_contain_text("Data lossNone")
        await expect(page.locator(".steps li").nth(2)).to_have_text(f"23:59:39ann: Begin downtime: {_EVIL}.")
        await expect(page.locator(".steps code")).to_have_text("SET GLOBAL offline_mode = OFF")
        await photograph(page, f"incident-{width}")
        assert await page.evaluate("document.documentElement.scrollWidth") == width
        async with page.expect_download() as started:
            await page.get_by_role("link", name="Download as Markdown").click()
        download = await started.value
        assert download.suggested_filename == f"{INCIDENT_ID}.md"
        assert (await download.path()).read_text() == respond_with(incident).post_mortem.markdown


def _succeeding(method: Method) -> Callable[[Any], Any]:
    """Return what answers a method with a plan, and with success when it is carried out."""

    def answer(request: Any) -> Any:
        response: Any = method.response()
        if "change" in response.DESCRIPTOR.fields_by_name:
            response.change.recovery_id = request.request_id
        if "plan" in response.DESCRIPTOR.fields_by_name:
            response.plan.successor = "shop-2:3306"
        return response

    return answer
