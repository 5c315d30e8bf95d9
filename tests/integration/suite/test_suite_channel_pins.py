"""A channel of primacy whose source returns with other keys."""

import pytest

from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of
from lab.nodes.outcome import await_protection
from lab.replication import is_replicating
from tests.support.server_certificates import delete_keys

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]
_TLS_ERROR = 2026


@pytest.mark.xfail(
    reason="a channel can check a key only against a file on the replica's host, which no statement can write",
    raises=pytest.fail.Exception,
    strict=True,
)
async def test_channel_does_not_log_in_to_a_source_with_other_keys(lab, tmp_path):
    p, r = fleet = await lab.deploy("p -> r")
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await await_protection(suite)
        await operator.run("switchover shop --to {r}")
        await eventually(lambda: is_replicating(p), within=30)
    await r.shutdown()
    delete_keys(r)
    await r.start()
    await p.execute("START REPLICA")  # Its retries may have ended during that start.

    async def get_state():
        (channel,) = await p.query("SHOW REPLICA STATUS")
        assert channel["Replica_IO_Running"] == "Yes" or channel["Last_IO_Errno"] == _TLS_ERROR, str(channel)
        return channel["Replica_IO_Running"]

    if await eventually(get_state, within=30) == "Yes":
        pytest.fail("the source has got the replication password")
