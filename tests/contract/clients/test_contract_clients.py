"""Both client libraries, with real nodes and servers."""

from __future__ import annotations

import asyncio

import pytest

from lab import Flavor
from lab.nodes.outcome import assert_failed_over, ended_recovery
from lab.nodes.suite import Suite
from services.shared.runtime.config.nodes import Service

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(600)]
NAMED = {"PRIMACY_DISCOVERY_LABELS_QUERY": "SELECT 'shop' AS cluster_alias"}
REFUSING_S = 4


def ports_of(suite):
    return [node.node.endpoint(Service.RECOVERY) for node in suite.nodes]


async def rows_of(server):
    return {row["id"] for row in await server.query("SELECT id FROM app.writes")}


@pytest.mark.parametrize("flavor", Flavor)
async def test_failover_and_a_start_without_nodes_that_has_missed_it(lab, libraries, tmp_path, flavor):
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    old = fleet.primary
    async with Suite(fleet, tmp_path / "suite", nodes=1, asynchronous=True, settings=NAMED) as suite:
        await suite.settled(fleet)
        nodes = ports_of(suite)
        await libraries.remember(fleet, nodes, old)
        missed = {file: file.read_bytes() for file in libraries.cache_files()}

        async with libraries.started(fleet, nodes) as applications:
            await asyncio.gather(*(applications.reach(old) for _ in range(4)))  # These connections stay in the pools.
            await fleet.caught_up()
            await suite.caught_up()
            old.kill()
            await old.shutdown()
            replies = await asyncio.gather(*(applications.call("write") for _ in range(8)))
            await ended_recovery(suite, old)
            new = await assert_failed_over(suite, fleet, old)
            assert {reply.get("port") for both in replies for reply in both.values()} == {new.port}, replies
            assert [reply["epoch"] for reply in (await applications.call("primary")).values()] == [2, 2]

            suite.node(1).kill()
            await applications.lose_nodes()
            await asyncio.gather(*(applications.reach(new) for _ in range(8)))

    async with libraries.started(fleet, nodes) as applications:
        await applications.reach(new)

    def miss_the_failover():
        for file, content in missed.items():
            file.write_bytes(content)

    miss_the_failover()
    async with libraries.started(fleet, nodes, fallback=fleet) as applications:
        await applications.reach(new)

    await old.start("--read-only=OFF")
    before = await rows_of(old)
    async with libraries.started(fleet, nodes, fallback=fleet, wait_s=REFUSING_S) as applications:
        await applications.fail("several servers are writable")
    await old.execute("SET GLOBAL read_only = ON")
    async with libraries.started(fleet, nodes, fallback=fleet) as applications:
        await applications.reach(new)

    await old.restart()
    await new.shutdown()
    async with libraries.started(fleet, nodes, fallback=fleet, wait_s=REFUSING_S) as applications:
        await applications.fail("another server may have been promoted")
    assert await rows_of(old) == before

    await old.execute("SET GLOBAL read_only = OFF")  # How a person decides, although the value stays the same.
    async with libraries.started(fleet, nodes, fallback=fleet) as applications:
        await applications.reach(old)
