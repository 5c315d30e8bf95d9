"""The web console: its pages, and the feed that all open pages share."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from primacy.consensus.v1 import journal_pb2, primary_pb2

from lab.eventually import eventually
from lab.nodes.scripted_node import ScriptedNode, cluster_named
from services.gateway.console.board import RESET, Board
from tests.support.http import fetch


def _read(board: Board, seen: int | None) -> dict[str, Any]:
    """Return what a page has after the lines that it gets."""
    state: dict[str, Any] = {}
    for line in board.lines(seen):
        state |= json.loads(line)
    return state


def test_page_gets_what_it_lacks_and_everything_when_it_is_too_far_behind() -> None:
    board = Board()
    board.replace("server", {"a": 1, "b": 2})
    board.publish()
    first = board.newest
    board.replace("server", {"b": 3})
    board.put("server/b", 3)
    board.publish()
    assert _read(board, first) == {"server/a": None, "server/b": 3}
    assert _read(board, None) == {"reset": True, "server/b": 3}
    for number in range(1_000):
        board.put("server/b", number)
        board.publish()
    assert next(board.lines(first)) == RESET
    assert list(board.lines(board.newest)) == []


@asynccontextmanager
async def _feed(port: int, state: dict[str, Any]) -> AsyncIterator[None]:
    """Keep `state` as a page has it."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /console/feed HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n")

    async def follow() -> None:
        while line := await reader.readline():
            if line.startswith(b"{"):
                state.update(json.loads(line))

    following = asyncio.create_task(follow())
    try:
        yield
    finally:
        following.cancel()
        writer.close()


async def test_pages_need_nothing_from_elsewhere_and_share_one_reader_of_the_fleet() -> None:
    shop = cluster_named("shop", 2)
    node = ScriptedNode(shop)
    pages: list[dict[str, Any]] = [{} for _ in range(3)]
    async with node.behind_gateway() as port:
        start = await fetch(port, "/")
        assert start.status == 200
        assert "default-src 'none'; script-src 'self'" in start.headers["content-security-policy"]
        assert b"//" not in start.body
        assert (await fetch(port, "/console/main.js")).headers["content-type"].startswith("text/javascript")
        assert (await fetch(port, "/console/../settings.py")).status == 404
        async with _feed(port, pages[0]), _feed(port, pages[1]), _feed(port, pages[2]):
            await eventually(lambda: all("server/shop-3:3306" in page for page in pages), within=10)
            assert pages[0]["caller"]["role"] == "node"
            assert pages[0][f"cluster/{shop[0].cluster_id}"]["primary"] == "shop-1:3306"
            shop[1].channels[0].lag.FromSeconds(7)
            node.change(shop[1])
            await eventually(
                lambda: all(page["server/shop-2:3306"]["sources"][0]["lag"] == 7 for page in pages), within=5
            )
            assert node.readers("WatchTopology") == 1


@pytest.mark.parametrize(
    ("stream", "kind", "row"),
    [
        ("WatchPrimaries", "primary", lambda name: primary_pb2.WatchPrimariesResponse(changed=[{"cluster_id": name}])),
        ("WatchRecords", "recovery", lambda name: journal_pb2.WatchRecordsResponse(changed=[{"recovery_id": name}])),
    ],
    ids=["primary", "recovery"],
)
async def test_row_that_was_removed_between_two_streams_leaves_the_page(stream: str, kind: str, row: Any) -> None:
    node = ScriptedNode(cluster_named("shop", 2))
    node.first[stream] = lambda: row("old")
    page: dict[str, Any] = {}
    async with node.behind_gateway() as port, _feed(port, page):
        await eventually(lambda: f"{kind}/old" in page, within=10)
        node.first[stream] = lambda: row("new")
        node.end(stream)
        await eventually(lambda: f"{kind}/new" in page, within=10)
        assert page[f"{kind}/old"] is None


async def test_pages_of_orchestrator_redirect_to_the_console() -> None:
    views = {
        "/web/audit-recovery": "recoveries",
        "/web/audit-recovery/alias/shop": "recoveries",
        "/web/audit-recovery/uid/6183bdea": "recovery/6183bdea",
        "/web/audit-failure-detection/": "recoveries",
        "/web/cluster/alias/shop": "cluster/shop",
        "/web/cluster/db1:3306": "cluster/db1%3A3306",
        "/web/cluster/instance/db2/3306": "cluster/db2%3A3306",
        "/web/cluster/a%0D%0Ab": "cluster/a%0D%0Ab",
        "/web/clusters": "",
    }
    async with ScriptedNode(cluster_named("shop", 2)).behind_gateway() as port:
        for path, view in views.items():
            response = await fetch(port, path)
            assert (response.status, response.headers["location"]) == (302, f"/#/{view}")
