"""Three sites have an HAProxy each, and that of the primary is cut off."""

import pytest
from primacy.recovery.v1.recovery_pb2 import Recovery

from lab.eventually import eventually
from lab.sites import Layout, SemiSync, deploy, subnet
from lab.sites.node import NodeUnavailable


@pytest.mark.mysql
@pytest.mark.timeout(500)
async def test_router_of_a_site_that_is_cut_off_is_part_of_that_failure() -> None:
    async with deploy(Layout("cut", semi_sync=SemiSync.NO_TIMEOUT, fleet_policy="--durability strict")) as sites:
        await sites.require("switchover shop --choose --plan")
        with sites.network.cut_off(subnet("dc1")):
            sites.down.add(sites.nodes[0])

            async def failovers() -> list[Recovery]:
                recoveries = await sites.nodes[1].api.recoveries()
                return [recovery for recovery in recoveries if recovery.epoch > 1 and recovery.HasField("end_time")]

            failover = (await eventually(failovers, within=90, retry_on=NodeUnavailable))[-1]
            assert failover.state == Recovery.STATE_SUCCEEDED, failover.error
            assert failover.HasField("outage")

            async def has_status() -> bool:
                status = " ".join((await sites.command("status")).out.split())
                assert status.startswith("WARNING: shop: writes work"), status
                assert status.count("dc1 is cut off") == 1, status
                assert "HAProxy" not in status
                return True

            await eventually(has_status, within=60)
