"""A person at the web console of a suite."""

import os
from pathlib import Path

from playwright.async_api import Browser, Page, expect

from lab import LabInstance
from lab.nodes.suite import SuiteNode
from services.shared.runtime.config.nodes import Service

WITHIN_MS = 40_000
"""A busy machine needs seconds for what takes milliseconds."""


def address_of(node: SuiteNode, view: str = "", scheme: str = "http") -> str:
    return f"{scheme}://{node.node.endpoint(Service.GATEWAY)}/#/{view}"


async def open_page(browser: Browser, address: str, width: int = 1280, height: int = 900) -> Page:
    """Open a page, which accepts the certificates of a test's own authority."""
    expect.set_options(timeout=WITHIN_MS)
    page = await browser.new_page(viewport={"width": width, "height": height}, ignore_https_errors=True)
    page.set_default_timeout(WITHIN_MS)
    await page.goto(address)
    return page


async def select(page: Page, server: LabInstance) -> None:
    """Open the panel of a server, unless it is open."""
    if not await page.get_by_role("complementary", name=server.endpoint).count():
        await page.locator(f"[data-server='{server.endpoint}'] a").click()
    await expect(page.get_by_role("complementary", name=server.endpoint)).to_be_visible()


async def begin(page: Page, label: str, within: str = "main") -> None:
    """Open the dialog of an action."""
    await page.locator(within).get_by_role("button", name=f"{label} …", exact=True).click()


async def confirm(page: Page, reason: str = "test") -> None:
    """Confirm the open dialog once it has its plan; an empty `reason` is for requests that take none."""
    if reason:
        await page.get_by_label("Reason").fill(reason)
    await page.locator("dialog button.primary").click()


async def finish(page: Page, reason: str = "test", note: str = "") -> None:
    """Confirm the open dialog, and close it when it is done and shows the note."""
    await confirm(page, reason)
    await expect(page.locator("dialog .result")).to_have_text("Done.")
    await expect(page.locator("dialog")).to_contain_text(note)
    await close(page)


async def close(page: Page) -> None:
    await page.locator("dialog").get_by_role("button", name="Close").click()
    await expect(page.locator("dialog")).to_be_hidden()


async def photograph(page: Page, name: str) -> None:
    """Save a picture of the page if `PRIMACY_TEST_SCREENSHOTS` names a directory."""
    if directory := os.environ.get("PRIMACY_TEST_SCREENSHOTS"):
        await page.screenshot(path=Path(directory, f"{name}.png"), animations="disabled")
