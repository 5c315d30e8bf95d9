"""Draws `docs/console.png`: the web console while a failover runs. `make console-picture`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from playwright.async_api import expect
from primacy.consensus.v1 import journal_pb2
from primacy.recovery.v1 import recovery_pb2
from primacy.topology.v1 import topology_pb2

from tests.support.browser import chromium
from tests.support.scripted_node import ScriptedNode, cluster_named

_PICTURE: Final = Path(__file__).with_name("console.png")
_WITHIN_MS: Final = 30_000
_SETTLED_MS: Final = 800
"""The cards move to their places for half a second."""


def _running(failed: topology_pb2.Instance, chosen: topology_pb2.Instance) -> journal_pb2.RecoveryRecord:
    recovery = recovery_pb2.Recovery(
        kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY,
        cluster_alias="shop",
        successor=chosen.endpoint,
        started_by="automatic",
    )
    record = journal_pb2.RecoveryRecord(
        recovery_id="1",
        cluster_id=failed.cluster_id,
        failed_instance=failed.endpoint,
        open=True,
        data=recovery.SerializeToString(),
    )
    record.register_time.GetCurrentTime()
    return record


async def draw() -> None:
    """Draw the picture."""
    expect.set_options(timeout=_WITHIN_MS)
    shop = cluster_named("shop", 5)
    failed, chosen = shop[0], shop[1]
    for replica in shop[4:]:
        replica.channels[0].source = shop[3].endpoint
    node = ScriptedNode(shop)
    async with node.behind_gateway() as port, chromium() as browser:
        page = await browser.new_page(viewport={"width": 1200, "height": 680}, device_scale_factor=1.5)
        await page.goto(f"http://127.0.0.1:{port}/#/cluster/shop")
        await expect(page.locator(".card")).to_have_count(len(shop))
        failed.reading.last_check_valid = False
        failed.reading.error = "connection refused"
        for replica in shop[1:4]:
            replica.channels[0].io_state = topology_pb2.THREAD_STATE_CONNECTING
            replica.channels[0].io_error = "reconnecting to its source"
        node.change(*shop)
        node.find(failed, "writes fail: the primary shop-1 (site fra) is down.", "wait until the failover has ended")
        node.send("WatchRecords", journal_pb2.WatchRecordsResponse(changed=[_running(failed, chosen)]))
        await expect(page.locator(".card.critical")).to_have_count(1)
        await page.wait_for_timeout(_SETTLED_MS)
        await page.screenshot(path=_PICTURE)


if __name__ == "__main__":
    asyncio.run(draw())
