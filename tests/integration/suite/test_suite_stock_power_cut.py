"""A MariaDB pair with the distribution's options, under the default policy, on disks that lose what is not synced."""

import asyncio
import signal

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.sites import SQL_ERRORS, Layout, OptionFile, deploy
from lab.sites.application import Application
from lab.sites.node import Api, NodeUnavailable

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(400)]
LAYOUT = Layout(
    "stock",
    "p@dc1 -> r1@dc2",
    Flavor.MARIADB,
    option_file=OptionFile.ALL_READ_ONLY,  # The one line without which there is no failover.
    stock_channels=True,
    sync_binlog=0,
    options=("--binlog-format=MIXED",),
    node_sites=("dc3",),
)


async def test_both_hosts_lose_power_under_load_and_keep_every_acknowledged_row():
    async with deploy(LAYOUT, applications=False) as sites:
        primary, ledger = sites.servers[0], sites.ledger

        async def is_protected():
            health = await sites.call(Api.cluster_health)
            assert "lose nothing" in str(health.story), health.story
            return True

        await eventually(is_protected, within=90, retry_on=NodeUnavailable)
        host, account = sites.nodes[0].host, sites.credentials.app
        applications = [Application(host, primary.host.address, account, ledger) for _ in range(10)]
        try:
            await eventually(lambda: len(ledger.writes) > 500, within=60, message=lambda: ledger.errors[-3:])
            for server in sites.servers:
                server.signal(signal.SIGKILL)
            for server in sites.servers:
                await server.kill()
                server.disk.lose_power()
        finally:
            await asyncio.gather(*(asyncio.to_thread(application.close) for application in applications))
        acknowledged = {write.row for write in ledger.writes}
        await asyncio.gather(*(server.start() for server in sites.servers))

        async def all_have_all():
            missing = {str(server): len(acknowledged - await server.rows()) for server in sites.servers}
            assert not any(missing.values()), f"of {len(acknowledged)} acknowledged rows, missing: {missing}"
            return True

        await eventually(all_have_all, within=30, retry_on=SQL_ERRORS)
