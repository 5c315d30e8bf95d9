"""The lag from an operator's query reaches the API, and does not outlast a failure of the query."""

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.nodes.suite import Suite

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(300)]


async def test_lag_query_replaces_the_reported_lag_while_it_works(lab, tmp_path):
    fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    p, r = fleet
    await p.execute("CREATE TABLE lab.heartbeat (seconds INT PRIMARY KEY)")
    await p.execute("INSERT INTO lab.heartbeat VALUES (300)")
    settings = {"PRIMACY_DISCOVERY_LAG_QUERY": "SELECT seconds FROM lab.heartbeat"}
    async with Suite(fleet, tmp_path, nodes=1, settings=settings) as suite:

        async def has_lag(seconds):
            replica = (await suite.node(1).instances()).get(r.endpoint)
            lags = (
                [channel.known_lag.seconds for channel in replica.channels if channel.HasField("known_lag")]
                if replica
                else []
            )
            return lags == [seconds]

        await eventually(lambda: has_lag(300), within=60, message=suite.logs)
        await p.execute("DROP TABLE lab.heartbeat")
        await eventually(lambda: has_lag(0), within=60, message=suite.logs)
