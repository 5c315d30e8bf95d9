"""Real servers that are reached under several endpoints, and two that have one server UUID by accident."""

import asyncio
import shutil

import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot
from tests.integration.discovery.conftest import StartDiscovery


@pytest.mark.mysql
@pytest.mark.mariadb
async def test_servers_are_told_apart_whatever_endpoints_and_uuids_they_have(
    lab: Lab, start_discovery: StartDiscovery
) -> None:
    fleet, other = await asyncio.gather(lab.deploy("p -> r1 r2; copy"), lab.deploy("a -> b c", flavor=Flavor.MARIADB))
    p, r1, r2, copy = fleet
    a, b, c = other
    await r2.execute("STOP REPLICA", "CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'localhost'", "START REPLICA")
    await c.execute("STOP SLAVE", "CHANGE MASTER TO MASTER_HOST = 'localhost'", "START SLAVE")
    await copy.shutdown()
    shutil.copy(p.data / "auto.cnf", copy.data / "auto.cnf")
    await copy.start()
    discovery = await start_discovery(fleet, seeds=[r2.endpoint, r1.endpoint, copy.endpoint, b.endpoint, c.endpoint])

    async def told_apart() -> TopologySnapshot:
        topology = await discovery.topology()
        assert {str(each) for each in topology.instances} == {*fleet.endpoints, *other.endpoints}
        for primary, replicas in ((p, [r1, r2]), (a, [b, c])):
            further = InstanceKey("localhost", primary.port)
            assert topology.instances[key(primary)].other_endpoints == (further,)
            assert {each.key for each in topology.direct_replicas(key(primary))} == {key(each) for each in replicas}
            assert topology.instances[key(replicas[1])].channels[0].configured_source == further
        twins = {each.key for each in topology.instances.values() if each.shares_uuid}
        assert twins == {key(p), key(copy)}
        return topology

    topology = await eventually(told_apart, within=20)
    clusters = {topology.instances[key(each)].cluster_id: each for each in (p, a)}
    assert {topology.clusters[each].instance_count for each in clusters} == {3, 4}, "the copy counts as one of p's"


def key(instance: LabInstance) -> InstanceKey:
    return InstanceKey(instance.host, instance.port)
