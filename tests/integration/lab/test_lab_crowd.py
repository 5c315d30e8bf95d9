"""A crowd commits in groups, waits for its answers, and knows what was acknowledged."""

import pytest

from lab import Crowd, Flavor, Lab
from lab.eventually import eventually


@pytest.mark.mariadb
async def test_crowd_commits_in_groups_and_moves_to_the_successor(lab: Lab) -> None:
    primary, replica = await lab.deploy("p -> r", flavor=Flavor.MARIADB, semi_sync=True)
    await primary.execute(
        "SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_SYNC, GLOBAL rpl_semi_sync_master_timeout = 3600000"
    )

    with Crowd([primary, replica], writers=20, idle=30) as crowd:
        await eventually(lambda: crowd.count >= 100, within=20)
        assert int(await primary.status("Threads_connected")) > 50
        assert int(await primary.status("Binlog_group_commits")) < int(await primary.status("Binlog_commits"))
        await replica.execute("STOP SLAVE", "SET GLOBAL read_only = 0")
        await eventually(lambda: crowd.waiting == 20, within=20)
        assert crowd.errors == 0

        primary.kill()
        await eventually(lambda: crowd.acknowledged[-1].endpoint == replica.endpoint, within=20)
        await replica.execute("DELETE FROM app.writes WHERE id = 1")

    assert crowd.errors > 0
    assert 1 in await crowd.lost_ids(replica)
