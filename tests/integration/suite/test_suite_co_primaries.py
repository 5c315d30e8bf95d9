"""A declared pair of co-primaries stays a pair when the host of the writer loses its power."""

import signal

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.sites import ASYNCHRONOUS, SITES, Layout, OptionFile, SemiSync, install_world
from lab.sites.node import Api
from tests.support.suite.installed import await_health

pytestmark = pytest.mark.timeout(600)


@pytest.mark.parametrize(
    ("flavor", "leader_dies"),
    [
        pytest.param(Flavor.MYSQL, False, id="one-node-mysql", marks=pytest.mark.mysql),
        pytest.param(Flavor.MARIADB, False, id="one-node-mariadb", marks=pytest.mark.mariadb),
        pytest.param(Flavor.MARIADB, True, id="leader-dies-mariadb", marks=pytest.mark.mariadb),
    ],
)
async def test_new_primary_keeps_its_channel_from_a_vanished_partner(flavor: Flavor, leader_dies: bool) -> None:
    # Not the default: a promoted co-primary would lose its channel.
    layout = Layout(
        "pair",
        "p@dc1 -> r1@dc2",
        flavor,
        semi_sync=SemiSync.DEFAULT_TIMEOUT,
        option_file=OptionFile.ALL_READ_ONLY,
        stock_channels=True,
        co_primary="r1",
        partner_domain=2,
        node_sites=SITES if leader_dies else ("dc3",),
        fleet_policy=ASYNCHRONOUS,
    )
    # Without writes, the promotion need not wait for the applier, and finds the IO thread still stopping.
    async with install_world(layout, applications=False) as world:
        primary, partner = world.servers
        await world.require(f"cluster partner set {partner} --reason test")
        await await_health(world)
        (leader,) = [node for node in world.nodes if await node.api.leads()]

        async def is_promoted() -> bool:
            return not (await partner.sql("SELECT @@read_only + 0 AS value"))[0]["value"]

        async def has_failover_ended() -> bool:
            recoveries = await world.call(Api.recoveries)
            return any(recovery.epoch and recovery.HasField("end_time") for recovery in recoveries)

        async def have_statements_ended() -> bool:
            statements = (session["Info"] or "" for session in await partner.sql("SHOW PROCESSLIST"))
            return not any("STOP " in statement or "START " in statement for statement in statements)

        with world.silenced(primary.host):
            await primary.kill()
            if leader_dies:
                await eventually(is_promoted, within=90)
                world.down.add(leader)
                leader.signal(signal.SIGKILL)
            await eventually(has_failover_ended, within=90)
            await eventually(have_statements_ended, within=90)
            channels = await partner.sql("SHOW REPLICA STATUS")

    states = [value for channel in channels for column, value in channel.items() if column.endswith("_IO_Running")]
    assert states == ["Connecting"]
