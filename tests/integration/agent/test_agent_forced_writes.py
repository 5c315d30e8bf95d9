"""An operator forces the writes of a primary that has fenced itself, although the other sites are only cut off."""

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.sites import SQL_ERRORS, Layout, OptionFile
from lab.sites.node import Api, NodeUnavailable
from lab.sites.world import Environment, install_world
from tests.support.site_clients import SiteClients

pytestmark = [pytest.mark.timeout(400), pytest.mark.mariadb]
PAIR = Layout("forced", "p@dc1 -> r1@dc2", Flavor.MARIADB, option_file=OptionFile.ALL_READ_ONLY)


async def test_self_fence_is_lifted_and_both_histories_are_kept():
    async with install_world(PAIR, Environment(shared_hosts=True), applications=False) as world:
        await world.run_agents(world.servers)
        old, new = world.servers
        node = next(node for node in world.nodes if node.site == old.site)

        async def is_armed():
            return (await world.call(Api.agents))[old.endpoint].self_fence_armed

        async def is_promoted():
            return not (await new.sql("SELECT @@read_only AS value"))[0]["value"]

        async def reports(text, on):
            result = await world.command_on(on, f"status {old}")
            assert text in " ".join(result.out.split()), result
            return True

        await eventually(is_armed, within=60, retry_on=(NodeUnavailable, KeyError))
        with SiteClients(world, old.host, old.host.address) as clients:
            await eventually(lambda: clients.acknowledged, within=30)
            with world.network.cut_off(old.host.address):
                await eventually(lambda: '"hold": "keep"' in old.agent.log, within=20)
                await eventually(is_promoted, within=40, retry_on=SQL_ERRORS)
                await eventually(lambda: reports("primacy cluster force-writes", node), within=60)
                count = len(clients.acknowledged)
                result = await world.command_on(node, f"cluster force-writes {old} --reason test")
                assert result.code == 0, result
                await eventually(lambda: len(clients.acknowledged) > count + 50, within=20)

            await eventually(lambda: reports("Split brain", world.nodes[-1]), within=90)
        assert (await old.sql("SELECT @@read_only AS value"))[0]["value"]
        assert clients.acknowledged - await new.rows()
        assert clients.acknowledged <= await old.rows()
