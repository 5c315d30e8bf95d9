"""The bad days of the smallest layout: a pair whose hosts also run nodes, and a third host with only a node."""

import asyncio
import configparser
import contextlib
import os
import shutil
import time
from collections.abc import Iterator

import pytest

from lab import Flavor
from lab.busy import one_core_host
from lab.eventually import eventually
from lab.nodes.forked import REPOSITORY
from lab.sites import ASYNCHRONOUS, CLUSTER, Environment, Layout, OptionFile, Server, World, install_world
from lab.sites.node import Node, NodeUnavailable
from tests.support.suite.installed import await_health, await_writes_on

pytestmark = [pytest.mark.timeout(900), pytest.mark.mariadb]

_LAYOUT = Layout(
    "shared", "p@dc1 -> r1@dc2", Flavor.MARIADB, option_file=OptionFile.ALL_READ_ONLY, fleet_policy=ASYNCHRONOUS
)
_BUSY_SESSIONS, _BUSY_S = 16, 12
"""The load lasts for four failure timeouts of a strict cluster."""
_SYSTEM_WEIGHT = 100


def weight_of_node() -> int:
    unit = configparser.ConfigParser()
    unit.read(REPOSITORY / "deploy/systemd/primacy.slice")
    return unit.getint("Slice", "CPUWeight")


async def await_lead(node: Node, *, leads: bool) -> None:
    async def is_so() -> bool:
        return await node.api.leads() is leads

    await eventually(is_so, within=90, retry_on=NodeUnavailable, message=f"{node} leads: {leads}")


async def take_all_processor_time(server: Server) -> None:
    spin = f"SET STATEMENT max_statement_time = {_BUSY_S} FOR DO BENCHMARK(1e12, MD5('busy'))"
    await asyncio.gather(*(server.sql(spin, timeout_s=120) for _ in range(_BUSY_SESSIONS)), return_exceptions=True)


@contextlib.contextmanager
def nearly_full(server: Server) -> Iterator[None]:
    file = server.disk.path / "large-table"
    with file.open("wb") as stream:
        os.posix_fallocate(stream.fileno(), 0, shutil.disk_usage(server.disk.path).free - (100 << 20))
    try:
        yield
    finally:
        file.unlink()


async def assert_no_write_is_lost(world: World, primary: Server) -> None:
    acknowledged = {write.row for write in world.ledger.writes}
    assert acknowledged <= await primary.rows()


async def test_database_of_the_leaders_host_takes_all_processor_time_and_then_fills_the_disk() -> None:
    async with install_world(_LAYOUT, Environment(shared_hosts=True, shared_disks=True), applications=False) as world:
        (primary, replica), leader = world.servers, world.nodes[0]
        await world.run_agents(world.servers)
        for server in (replica, primary):  # The lab's agents keep no option file, so the nodes must see each start.
            await await_health(world)
            await server.kill()
            await server.start()
            await await_health(world)
            await world.require(f"switchover {CLUSTER} --to {server} --reason test")
        await world.require(f"policy set {CLUSTER} --durability strict --degrade-after 5s --reason test")
        await await_health(world)
        assert "--router" in await world.require("status"), "the next step"
        await world.start_applications(["dc3"])

        async def is_complete() -> bool:
            return "Next step" not in await world.require("status")

        await eventually(is_complete, within=30)
        if not await leader.api.leads():
            await world.require(f"node transfer {leader.site}")
        await await_lead(leader, leads=True)

        with one_core_host((_SYSTEM_WEIGHT, [primary.pid]), (weight_of_node(), leader.pids.values())):
            begin_time = time.time()
            await take_all_processor_time(primary)
            assert time.time() - begin_time >= _BUSY_S
            assert world.ledger.since(begin_time), "a busy primary still commits"
        assert await world.primary() is primary, "a busy primary is not replaced"
        await await_health(world)
        if not await leader.api.leads():
            await world.require(f"node transfer {leader.site}")
        await await_lead(leader, leads=True)

        with nearly_full(primary):
            await await_lead(leader, leads=False)
            assert await world.primary() is primary
            with primary.disk.full():
                await await_writes_on(world, replica, within_s=180)
                await assert_no_write_is_lost(world, replica)

        await primary.kill()  # Its agent has killed it, and the lab has no supervisor.
        await primary.agent.before_start(3306)
        await primary.start()
        await world.require("acknowledge --all --reason test")
        await await_health(world)
        await assert_no_write_is_lost(world, replica)
