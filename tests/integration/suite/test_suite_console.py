"""The web console in a real Chromium, on real servers: it shows what happens, and does what a person asks for."""

import re
import signal
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from playwright.async_api import Page, expect
from primacy.recovery.v1 import recovery_pb2

from lab import Lab, LabInstance
from lab.browser import chromium
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import protect, writable
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service
from tests.support.console import begin, close, confirm, finish, photograph, select
from tests.support.http import fetch

pytestmark = [pytest.mark.timeout(240), pytest.mark.mysql]

_WITHIN_MS = 15_000


async def test_console_discovers_checks_verifies_and_drains_a_cluster(lab: Lab, tmp_path: Path) -> None:
    expect.set_options(timeout=4 * _WITHIN_MS)
    fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
    await fleet["r1"].execute("SET GLOBAL sync_binlog = 0")
    async with Suite(fleet, tmp_path, nodes=1, seeds=()) as suite, chromium() as browser:
        node, page = suite.node(1).node, await browser.new_page()

        await suite.leader()
        await page.goto(f"http://{node.endpoint(Service.GATEWAY)}/")
        await page.get_by_role("button", name="Discover …").click()
        await page.get_by_label("Any of its servers").fill(fleet.primary.endpoint)
        await finish(page, reason="", note="Found 3 servers")
        await protect(suite, fleet)
        await page.locator(".cluster-row").click()
        await expect(page.locator(".toolbar")).to_contain_text("durability: strict")

        await page.get_by_role("button", name="Verify …").click()
        await finish(page, reason="")
        await expect(page.get_by_text(": equal")).to_have_count(2)

        await select(page, fleet["r2"])
        await begin(page, "Drain", "aside")
        await confirm(page, "DISK_FULL  since `Monday`")
        await expect(page.locator("dialog")).to_contain_text("is being drained")
        await close(page)
        await page.reload()  # The leader finishes the drain.
        drained_row = page.get_by_label("Servers").locator("tr", has_text=fleet["r2"].endpoint)
        await expect(drained_row.get_by_text("drained", exact=True)).to_be_visible()
        await expect(drained_row).to_contain_text(re.compile(r"drainedDISK_FULL  since `Monday` · by .+ until "))
        await expect(page.get_by_role("button", name="Undrain …")).to_be_visible()
        await expect(page.locator("aside").get_by_role("button", name="owntime")).to_have_count(0)
        await photograph(page, "Drained")
        await begin(page, "Undrain", "aside")
        await finish(page, reason="")
        await expect(drained_row).not_to_contain_text("drained")

        await begin(page, "Downtime", "aside")
        await finish(page, "new disks")
        await expect(drained_row).to_contain_text(re.compile(r"in downtimenew disks · by .+ · until "))
        await begin(page, "End downtime", "aside")
        await finish(page)
        await expect(drained_row).not_to_contain_text("downtime")

        await fleet["r1"].execute("STOP REPLICA")
        await expect(page.get_by_text("IO stopped, SQL stopped")).to_be_visible()
        switchover = ("switchover", fleet.primary.endpoint, "--to", fleet["r1"].endpoint, "--plan")
        refused = await primacy(*switchover, "--nodes", str(node))
        assert refused.code == 1, refused

        await page.get_by_role("link", name="Preflight").click()
        await expect(page.get_by_label("Failed checks")).to_contain_text("relay_log_recovery = OFF")

        await page.get_by_role("link", name="Audit").click()
        await expect(page.locator("tbody tr").first).to_contain_text(re.compile("Dry run: start switchover.* refused"))
        await photograph(page, "Audit")
        await page.get_by_role("searchbox").fill("disk_full")
        await expect(page.locator("tbody tr").first).to_contain_text(re.compile("Drain.*DISK_FULL  since `Monday`"))

        await suite.set_policy(block_period=timedelta(minutes=5))
        await page.get_by_role("link", name="Group").click()
        await expect(page.get_by_label("Policies")).to_contain_text("block period: 5 min")
        await expect(page.get_by_text("No router follows the nodes.")).to_be_visible()


async def test_dialog_that_was_opened_before_a_failover_does_not_depose_the_new_primary(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    async with Suite(fleet, tmp_path, nodes=1) as suite, chromium() as browser:
        await protect(suite, fleet)
        node, page = suite.node(1), await browser.new_page()
        await page.goto(f"http://{node.node.endpoint(Service.GATEWAY)}/")
        await page.locator(".cluster-row").click()
        await page.get_by_role("button", name="Failover …").click()
        await page.get_by_label("Reason").fill("test")

        fleet.primary.kill()
        successor = await eventually(lambda: _primary(page, fleet.primary), within=30, message=suite.logs)
        await page.locator("dialog button.primary").click()
        await expect(page.get_by_role("alert")).to_contain_text("Not possible", timeout=_WITHIN_MS)

        with pytest.raises(grpc.aio.AioRpcError, match="is not the primary of its cluster"):
            await node.recovery.StartFailover(recovery_pb2.StartFailoverRequest(cluster=fleet.primary.endpoint))
        assert [server.endpoint for server in await writable(fleet.replicas)] == [successor]
        assert len(await node.repairs()) == 1


async def _all_screens_show(verdict: str, suite: Suite, overview: Page, http_status: int = 200) -> None:
    node = suite.node(1).node

    async def agree() -> bool:
        await expect(overview.locator("h1")).to_contain_text(verdict, ignore_case=True, timeout=_WITHIN_MS)
        response = await fetch(node.base_port + Service.GATEWAY.value, "/api/status")
        assert (response.status, response.json["Details"]["Verdict"]) == (http_status, verdict)
        status = await primacy("status", "--nodes", str(node), "--timeout", "2s")
        assert (status.out.partition(":")[0].lower(), status.code == 0) == (verdict, verdict == "healthy")
        return True

    await eventually(agree, within=60, message=suite.logs)


async def test_blocked_failover_is_critical_on_every_screen_and_is_unblocked_on_a_phone(
    lab: Lab, tmp_path: Path
) -> None:
    expect.set_options(timeout=2 * _WITHIN_MS)
    fleet = await lab.deploy("p -> r1 r2")
    # Not the default: the cooldown blocks only a failover that may lose writes.
    async with Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite, chromium() as browser:
        await suite.settled(fleet)
        overview, phone = await browser.new_page(), await browser.new_page(viewport={"width": 375, "height": 600})
        for page in (overview, phone):
            await page.goto(f"http://{suite.node(1).node.endpoint(Service.GATEWAY)}/")
        await _all_screens_show("healthy", suite, overview)
        await phone.locator(".cluster-row").click()
        await expect(phone.locator(".if-died h2")).to_have_text("A failover now can lose data")
        await expect(phone.locator(".if-died .consequence")).not_to_contain_text("loss: none")

        await phone.get_by_role("button", name="Failover …").click()
        for selector in (".consequence.good", "#reason", "button.primary"):
            await expect(phone.locator(f"dialog {selector}")).to_be_in_viewport(ratio=1)
        await photograph(phone, "Failover on a phone")
        await close(phone)

        fleet.primary.kill()
        await expect(phone.locator(".past .mark.good")).to_be_visible()
        await expect(phone.locator(".toolbar")).to_contain_text("1 replica, 1 down")
        (successor,) = await writable(fleet.replicas)
        successor.kill()  # Anti-flapping blocks its failover.
        await _all_screens_show("critical", suite, overview)
        await overview.reload()
        await expect(overview.locator(".cluster-row.critical .count")).to_have_text("1")

        await phone.get_by_role("button", name="Acknowledge the recovery").first.click()
        await finish(phone)
        survivors = [replica for replica in fleet.replicas if replica is not successor]
        await eventually(lambda: writable(survivors), within=30, message=suite.logs)

        await phone.locator(".past a").last.click()
        await expect(phone.locator(".steps")).to_contain_text("as expected of a dead server")
        await expect(phone.locator(".steps .critical, .steps .error")).to_have_count(0)

        suite.node(1).processes[Service.RECOVERY].signal(signal.SIGSTOP)
        await _all_screens_show("unknown", suite, overview, http_status=500)
        await expect(overview.locator(".cluster-row.unknown")).to_have_count(1)


async def _primary(page: Page, former: LabInstance) -> str | None:
    """Return the primary that the tree shows; None while it is the former one."""
    shown = await page.locator(".is-primary").get_attribute("data-server")
    return None if shown == former.endpoint else shown
