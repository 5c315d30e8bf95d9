"""A person without a shell ends an outage in the console, and then writes its report. Real servers and Chromium."""

import json
import re
from pathlib import Path

import pytest
from playwright.async_api import Locator, Page, expect

from lab import Lab
from lab.browser import chromium
from lab.eventually import eventually
from lab.nodes.operator import Operator
from lab.nodes.outcome import is_strict_in_force, writable
from lab.nodes.suite import Suite
from tests.support.console import address_of, close, confirm, open_page, photograph

pytestmark = [pytest.mark.timeout(400), pytest.mark.mysql]

REASON = 'rack 7 has "no" <b>power</b>'


async def test_loss_is_accepted_on_the_page_of_the_cluster_and_the_post_mortem_says_so(
    lab: Lab, tmp_path: Path
) -> None:
    p, a, b = fleet = await lab.deploy("p -> a b", semi_sync=True, options=["--read-only=ON"])
    await p.execute("SET GLOBAL read_only = OFF")
    async with Suite(fleet, tmp_path, nodes=1) as suite, chromium() as browser:
        await suite.settled(fleet)
        operator = Operator(suite, fleet)
        await operator.run("cluster name set {p} shop")
        await eventually(lambda: is_strict_in_force(suite.node(1)), within=150, message=suite.logs)
        page = await open_page(browser, address_of(suite.node(1), "cluster/shop"), width=375)
        await expect(page.locator(".if-died h2")).to_have_text("A failover now loses nothing")

        b.kill()  # It may have acknowledged the last commit, so the failover is refused.
        p.kill()
        accept = page.locator(".problems").get_by_role("button", name="Fail over and accept the loss")
        await expect(accept).to_be_visible()
        await expect(page.locator(".problems")).to_contain_text("Start mysqld")
        await photograph(page, "Refused failover")
        await accept.click()
        await expect(page.locator("dialog .consequence.critical")).to_contain_text("Gives up data")
        await confirm(page, REASON)
        await expect(page.get_by_role("link", name="The record")).to_be_visible()
        await eventually(lambda: writable([a]), within=60, message=suite.logs)
        await close(page)

        await page.get_by_role("region", name="Incidents").get_by_role("link", name="no writes for").click()
        await expect(_fact(page, "What people did")).to_contain_text(REASON)
        await expect(_fact(page, "Data loss")).to_contain_text("Not known")
        await expect(page.locator(".steps")).to_contain_text("Outage: It ends, after")
        await expect(_fact(page, "Cause")).to_contain_text(f"{p.endpoint} is down")
        await photograph(page, "Post-mortem")
        printed = await operator.run(f"history {page.url.rpartition('/')[2]}")
        assert re.match(r"# shop: no writes for [\d.]+ s", printed), printed
        assert 'rack 7 has "no" &lt;b>power&lt;/b>' in printed

        await page.get_by_role("link", name="Audit").click()
        for text in ("shop", '"no" <b>'):
            async with page.expect_response(
                lambda response, text=text: _searches(response.request.post_data, text)
            ) as got:
                await page.get_by_role("searchbox").fill(text)
            assert "StartFailover" in await (await got.value).text()


def _fact(page: Page, label: str) -> Locator:
    return page.locator(f".facts dt:text-is('{label}') + dd")


def _searches(body: str | None, text: str) -> bool:
    return json.loads(body or "{}").get("text") == text
