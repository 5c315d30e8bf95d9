"""Draws `docs/console.png`: the web console of the playground after a real failover. `make console-picture`."""

import asyncio
import re
import sys
from pathlib import Path
from typing import Final

from playwright.async_api import expect

from lab.browser import chromium

_PICTURE: Final = Path(__file__).with_name("console.png")
_WIDTH: Final = 1200
_WITHIN_S: Final = 150
_HISTORY_S: Final = 100
"""The charts have one value per minute, so the application writes for this long before and after the failover."""
_SETTLED_MS: Final = 2_000
"""The cards move to their places for half a second, and the timeline requests its data."""


async def _await_output(playground: asyncio.subprocess.Process, pattern: str) -> str:
    """Return the next text that the playground prints and that matches a pattern."""
    assert playground.stdout is not None
    async with asyncio.timeout(_WITHIN_S):
        async for line in playground.stdout:
            if match := re.search(pattern, line.decode()):
                return match[0]
    raise SystemExit("the playground has ended; `make playground` shows why")


async def _fail_over(playground: asyncio.subprocess.Process) -> None:
    assert playground.stdin is not None
    playground.stdin.write(b"kill db1\n")
    await _await_output(playground, "after an outage")
    playground.stdin.write(b"restart db1\n")


async def _photograph(console_url: str) -> None:
    expect.set_options(timeout=_WITHIN_S * 1000)
    async with chromium() as browser:
        page = await browser.new_page(viewport={"width": _WIDTH, "height": 1400}, device_scale_factor=1.5)
        await page.goto(f"{console_url}#/cluster/shop")
        await expect(page.get_by_text("A failover now would promote")).to_be_visible()
        await expect(page.locator(".timeline .term")).to_have_count(2)
        await page.wait_for_timeout(_SETTLED_MS)
        timeline = await page.locator(".timeline").bounding_box()
        assert timeline is not None
        height = timeline["y"] + timeline["height"] + 20
        await page.screenshot(path=_PICTURE, clip={"x": 0, "y": 0, "width": _WIDTH, "height": height})


async def draw() -> None:
    """Run the playground, kill and restart its primary, and draw the picture."""
    pipe = asyncio.subprocess.PIPE
    playground = await asyncio.create_subprocess_exec(
        sys.executable, "-u", "-m", "demo.playground", stdin=pipe, stdout=pipe
    )
    try:
        console_url = await _await_output(playground, r"http://[\d.:]+/")
        await asyncio.sleep(_HISTORY_S)
        await _fail_over(playground)
        await asyncio.sleep(_HISTORY_S)
        await _photograph(console_url)
    finally:
        if playground.returncode is None:
            playground.terminate()
        await playground.communicate()


if __name__ == "__main__":
    asyncio.run(draw())
