"""The web console in a real Chromium, on real servers: it shows what happens, and does what a person asks for."""

from __future__ import annotations

import signal
from pathlib import Path

import grpc
import pytest
from playwright.async_api import Page, expect
from primacy.recovery.v1 import recovery_pb2

from lab import Lab, LabInstance
from lab.browser import chromium
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import source_of, writable
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service
from tests.support.http import fetch

pytestmark = [pytest.mark.timeout(240), pytest.mark.mysql]

_WITHIN_MS = 15_000


async def _drag(page: Page, instance: LabInstance, target: LabInstance) -> None:
    await page.locator(f"[data-server='{instance.endpoint}']").hover()
    await page.mouse.down()
    await page.locator(f"[data-server='{target.endpoint}']").hover()
    await page.mouse.up()


async def _confirm(page: Page, verb: str) -> None:
    """Give a reason for the plan that is shown, carry it out, and close the dialog."""
    await expect(page.locator("dialog .steps code").first).to_be_visible(timeout=_WITHIN_MS)
    await page.get_by_label("Reason").fill("test")
    await page.get_by_role("button", name=verb).click()
    await expect(page.locator("dialog .result")).to_have_text("Done.", timeout=_WITHIN_MS)
    await page.get_by_role("button", name="Close").click()


async def test_console_moves_a_replica_switches_over_and_shows_a_failover(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2 r3", semi_sync=True)
    async with Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite, chromium() as browser:
        await suite.settled(fleet)
        page = await browser.new_page()
        await page.goto(f"http://{suite.node(1).node.endpoint(Service.GATEWAY)}/")
        await page.locator(".cluster-row").click()

        await _drag(page, fleet["r3"], fleet["r2"])
        await _confirm(page, "Move it")
        assert await source_of(fleet["r3"]) == fleet["r2"].endpoint

        await page.get_by_role("button", name="Switchover").click()
        await _confirm(page, "Start the switchover")
        first = await eventually(lambda: _primary(page, fleet.primary), within=10)
        assert await source_of(fleet.primary) == first

        killed = next(each for each in fleet if each.endpoint == first)
        killed.kill()
        second = await eventually(lambda: _primary(page, killed), within=20, message=suite.logs)
        successor = next(each for each in fleet if each.endpoint == second)
        assert await successor.variable("read_only") == "OFF"
        await expect(page.locator(f"[data-server='{killed.endpoint}'] .details")).to_contain_text("refused")


async def _finish(page: Page, verb: str, note: str = "") -> None:
    """Confirm a dialog, and close it when it is done and shows the note."""
    await page.get_by_role("button", name=verb).click()
    await expect(page.locator("dialog .result")).to_have_text("Done.")
    await expect(page.locator("dialog")).to_contain_text(note)
    await page.get_by_role("button", name="Close").click()


async def test_console_discovers_checks_verifies_and_drains_a_cluster(lab: Lab, tmp_path: Path) -> None:
    expect.set_options(timeout=4 * _WITHIN_MS)
    fleet = await lab.deploy("p -> r1 r2", semi_sync=True)
    await fleet["r1"].execute("SET GLOBAL sync_binlog = 0")
    async with Suite(fleet, tmp_path, nodes=1, seeds=(), asynchronous=True) as suite, chromium() as browser:
        node, page = suite.node(1).node, await browser.new_page()

        async def set_strict() -> bool:
            policy = ("policy", "set", "fleet", "--durability", "strict", "--reason", "no loss")
            return (await primacy(*policy, "--nodes", str(node))).code == 0

        await eventually(set_strict, within=90, message=suite.logs)
        await page.goto(f"http://{node.endpoint(Service.GATEWAY)}/")
        await page.get_by_role("button", name="Discover …").click()
        await page.get_by_label("Any of its servers").fill(fleet.primary.endpoint)
        await _finish(page, "Discover it", "Found 3 servers")
        await suite.settled(fleet)
        await page.locator(".cluster-row").click()
        await expect(page.locator(".toolbar")).to_contain_text("durability: strict")

        await page.get_by_role("button", name="Verify …").click()
        await _finish(page, "Start the comparison")
        await expect(page.get_by_text(": equal")).to_have_count(2)

        await page.locator(f"[data-server='{fleet['r2'].endpoint}'] a").click()
        await page.get_by_role("button", name="Drain …", exact=True).click()
        await page.get_by_label("Reason").fill("new disks")
        await _finish(page, "Drain it")
        await page.get_by_role("button", name="Undrain …").click()
        await _finish(page, "Undrain it")
        await expect(page.get_by_role("button", name="Undrain …")).to_have_count(0)

        await page.get_by_role("link", name="Preflight").click()
        await expect(page.get_by_label("Failed checks")).to_contain_text("sync_binlog")

        await page.get_by_role("link", name="Audit").click()
        await page.get_by_role("searchbox").fill("new disks")
        await expect(page.locator("tbody tr").first).to_contain_text("Drain")

        await page.get_by_role("link", name="Group").click()
        await expect(page.get_by_label("Policies")).to_contain_text("durability: strict")
        await expect(page.get_by_text("No router follows the nodes.")).to_be_visible()


async def test_dialog_that_was_opened_before_a_failover_does_not_depose_the_new_primary(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    async with Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite, chromium() as browser:
        await suite.settled(fleet)
        node, page = suite.node(1), await browser.new_page()
        await page.goto(f"http://{node.node.endpoint(Service.GATEWAY)}/")
        await page.locator(".cluster-row").click()
        await page.get_by_role("button", name="Failover …").click()
        await page.get_by_label("Reason").fill("test")

        fleet.primary.kill()
        successor = await eventually(lambda: _primary(page, fleet.primary), within=30, message=suite.logs)
        await page.get_by_role("button", name="Force the failover").click()
        await expect(page.locator("dialog .result")).to_contain_text("the primary has changed", timeout=_WITHIN_MS)

        with pytest.raises(grpc.aio.AioRpcError, match="is not the primary of its cluster"):
            await node.recovery.StartFailover(recovery_pb2.StartFailoverRequest(cluster=fleet.primary.endpoint))
        assert [server.endpoint for server in await writable(fleet.replicas)] == [successor]
        assert len(await node.recoveries()) == 1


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
    async with Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite, chromium() as browser:
        await suite.settled(fleet)
        overview, phone = await browser.new_page(), await browser.new_page(viewport={"width": 375, "height": 600})
        for page in (overview, phone):
            await page.goto(f"http://{suite.node(1).node.endpoint(Service.GATEWAY)}/")
        await _all_screens_show("healthy", suite, overview)
        await phone.locator(".cluster-row").click()
        await expect(phone.locator(".if-died h2")).to_have_text("A failover now can lose data")
        await expect(phone.locator(".possible-loss")).not_to_contain_text("loss: none")

        await phone.get_by_role("button", name="Failover …").click()
        for selector in (".possible-loss b", "#reason", "button.primary"):
            await expect(phone.locator(f"dialog {selector}")).to_be_in_viewport(ratio=1)
        await phone.get_by_role("button", name="Cancel").click()

        fleet.primary.kill()
        await expect(phone.locator(".past .mark.good")).to_be_visible()
        await expect(phone.locator(".toolbar")).to_contain_text("1 replica, 1 down")
        (successor,) = await writable(fleet.replicas)
        successor.kill()  # Anti-flapping blocks its failover.
        await _all_screens_show("critical", suite, overview)
        await overview.reload()
        await expect(overview.locator(".cluster-row.critical .count")).to_have_text("1")

        await phone.get_by_role("button", name="Acknowledge the recovery").first.click()
        await phone.get_by_label("Reason").fill("test")
        await phone.get_by_role("button", name="Acknowledge", exact=True).click()
        await expect(phone.locator("dialog .result")).to_have_text("Done.")
        await phone.get_by_role("button", name="Close").click()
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
