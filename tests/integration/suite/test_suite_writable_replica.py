"""A replica that is writable when primacy finds it does not stay so."""

from pathlib import Path

import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.outcome import writable
from lab.nodes.suite import Suite
from lab.writer import Writer
from tests.support.lab_servers import FLAVORS
from tests.support.suite.managed import status_has

pytestmark = pytest.mark.timeout(200)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_replica_is_made_read_only_once_and_keeps_its_readers(flavor: Flavor, tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r", flavor=flavor, semi_sync=True)
        p, r = fleet
        await r.execute("SET GLOBAL read_only = OFF")

        async def has_one_writer() -> bool:
            return await writable([p, r]) == [p]

        with Writer([p]) as writer, r.connect(account=fleet.credentials.app) as reader:
            async with Suite(fleet, tmp_path, nodes=1) as suite:

                async def has_successor() -> bool:
                    return any(cluster.rehearsal.successor for cluster in (await suite.node(1).health()).clusters)

                await suite.settled(fleet)
                await eventually(has_one_writer, within=30, message=suite.logs)
                reader.query("SELECT 1")
                await eventually(has_successor, within=40)

                await r.execute("SET GLOBAL read_only = OFF")  # An operator's decision.
                await eventually(lambda: status_has(suite, "is a replica and not read-only"), within=40)
                assert await writable([p, r]) == [p, r]
        await fleet.caught_up()
        assert not await writer.lost_ids(r)
