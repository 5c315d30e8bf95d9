"""A topology that is made known at one node is looked after by the suite, whatever its servers name."""

import uuid
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from primacy.discovery.v1 import discovery_pb2

from lab import Lab
from lab.eventually import eventually
from lab.nodes.outcome import assert_failed_over, recovery_of
from lab.nodes.suite import Suite, SuiteNode
from services.shared.topology.convert import key_from_proto
from tests.support.hostile_server import hostile_replica, impostor, invented_replicas, reading_replicas


async def knows(node: SuiteNode, ports: Sequence[int]) -> bool:
    """Return whether a node has read the servers at these ports of loopback."""
    known = await node.instances()
    found = [known.get(f"127.0.0.1:{port}") for port in ports]
    return all(each is not None and each.reading.last_check_valid for each in found)


@pytest.mark.mysql
async def test_topology_that_a_follower_was_told_of_is_recovered_beside_hostile_servers(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        liar = {"server_uuid": str(uuid.uuid4()), "server_id": "666"}
        more = f"{fleet.primary.server_uuid}:1-1000000"
        with (
            hostile_replica(fleet.primary) as hostile,
            impostor(fleet.primary, fleet["r1"], **liar),  # Says for ever that it receives from the primary.
            invented_replicas(fleet.primary, fleet["r1"], 300) as invented,
            reading_replicas(fleet.primary, fleet["r1"], 10) as reading,  # The primary confirms these.
        ):
            invented.facts = dict.fromkeys(("executed", "Retrieved_Gtid_Set", "Executed_Gtid_Set"), more)
            # Not the default: false replicas could acknowledge commits, so it would refuse the failover.
            async with Suite(fleet, tmp_path, nodes=3, seeds=(), asynchronous=True) as suite:
                # Admitted replicas that claim more transactions and then fall silent are waited for.
                await suite.set_policy(replica_wait=timedelta(seconds=1))
                leader = await suite.leader()
                follower = next(node for node in suite.nodes if node is not leader)
                endpoint = fleet.primary.endpoint
                request = discovery_pb2.DiscoverRequest(instance=endpoint)

                async def discovered() -> discovery_pb2.DiscoverResponse:  # A first login may be too slow.
                    return await follower.discovery.Discover(request, timeout=30, wait_for_ready=True)

                found = await eventually(discovered, within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)
                assert len(found.found) >= len(fleet)
                await suite.settled(fleet)
                await eventually(lambda: knows(leader, reading.ports), within=20, message=suite.logs)
                reading.turn(more)
                fleet.primary.kill()

                async def recovered() -> bool:
                    return any(each.epoch == 2 for each in (await follower.primaries()).values())

                # Each server that responds and claims more is tried first, at its own pace: 5 s in all if the slow ones
                # miss their probes, and over 30 s if they do not.
                await eventually(recovered, within=150, message=suite.logs)
                await assert_failed_over(suite, fleet, fleet.primary)
                recovery = await recovery_of(leader, fleet.primary)
                assert recovery is not None
                compared = {key_from_proto(each.instance).port for each in recovery.candidates}
                assert compared == {each.port for each in fleet.replicas}.union(reading.ports)
            assert hostile.connections == 0, "it does not read the binary log"
            assert invented.statements == [], "nothing was changed there"
            assert fleet.credentials.reader.password.encode() not in hostile.received
