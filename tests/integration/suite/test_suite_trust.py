"""Which servers get passwords, and which replicas belong to a primary that has several addresses."""

import asyncio
import uuid
from pathlib import Path

import grpc
import pytest
from primacy.consensus.v1 import registry_pb2, state_pb2

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import assert_failed_over, await_proof, protect, source_of
from lab.nodes.suite import Suite
from lab.proxy import TcpProxy
from tests.support.hostile_server import reading_replicas
from tests.support.server_certificates import certificate_of, delete_keys, rsa_key_of


@pytest.mark.mysql
async def test_only_accepted_servers_get_logins_and_their_keys_stay_pinned(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1 r2")
        with reading_replicas(fleet.primary, fleet["r1"], 1) as hostile:
            # Not the default: a false replica could acknowledge commits, so it would refuse the failover.
            async with Suite(
                fleet, tmp_path, nodes=1, settings={"PRIMACY_DISCOVERY_ALLOW_INSTANCES": "[]"}, asynchronous=True
            ) as suite:
                node = suite.node(1)

                async def is_pinned(server: LabInstance) -> bool:
                    request = registry_pb2.ListServerKeysRequest(instance=server.endpoint)
                    pins = (await node.registry.ListServerKeys(request, timeout=5)).server_keys
                    return [pin.fingerprint for pin in pins] == [f"{certificate_of(server)} {rsa_key_of(server)}"]

                await suite.settled(fleet)
                await eventually(lambda: is_pinned(fleet.primary), within=30, message=suite.logs)
                rebuilt = fleet["r2"]
                await eventually(lambda: is_pinned(rebuilt), within=30, message=suite.logs)
                node.kill()
                await rebuilt.shutdown()
                delete_keys(rebuilt)
                await rebuilt.start()
                await rebuilt.execute("START REPLICA")
                node.start()

                async def status_advises(command: str) -> bool:
                    return f"`primacy {command}`" in str(await node.health())

                accept_key = f"server key delete {rebuilt.endpoint}"
                await eventually(lambda: status_advises(accept_key), within=30, retry_on=grpc.aio.AioRpcError)
                await primacy(*accept_key.split(), "--nodes", str(node.node))
                await suite.settled(fleet)
                await eventually(lambda: status_advises(f"discover 127.0.0.1:{hostile.ports[0]}"), within=30)
                await eventually(lambda: is_pinned(rebuilt), within=30, message=suite.logs)
                endpoint = fleet.primary.endpoint
                other = state_pb2.PinServerKeyRequest(
                    request_id=str(uuid.uuid4()), owner="node2", instance=endpoint, fingerprint="rsa:0"
                )
                with pytest.raises(grpc.aio.AioRpcError, match="is not the one that is pinned"):
                    await node.state.PinServerKey(other, timeout=10)
                fleet.primary.kill()
                successor = await assert_failed_over(suite, fleet, fleet.primary)
                await eventually(lambda: is_pinned(successor), within=20, message=suite.logs)
                assert hostile.accepted_count == 0, "it reads the binary log of a seed, which proves nothing"


@pytest.mark.mariadb
async def test_replicas_at_all_addresses_of_a_mariadb_primary_take_part_in_its_failover(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> early late alias", flavor=Flavor.MARIADB)
        primary, early, late, alias = fleet

        async def connect(replica: LabInstance, host: str, port: int) -> None:
            change = f"CHANGE MASTER TO MASTER_HOST = '{host}', MASTER_PORT = {port}"
            await replica.execute("STOP SLAVE", change, "START SLAVE")

        # A replication network, which the node does not reach.
        async with TcpProxy(primary.host, primary.port) as network:
            await connect(early, network.host, network.port)
            settings = {"PRIMACY_DISCOVERY_IGNORE_INSTANCES": f'[":{network.port}$"]'}
            async with Suite(fleet, tmp_path, nodes=1, seeds=fleet.endpoints, settings=settings) as suite:

                async def is_one_cluster(*redirected: LabInstance) -> bool:
                    known = await suite.node(1).instances()
                    assert known.keys() == set(fleet.endpoints)
                    assert len({server.cluster_id for server in known.values()}) == 1
                    assert bool(known[primary.endpoint].other_endpoints) == (alias in redirected)
                    return all(bool(known[replica.endpoint].channels[0].configured_source) for replica in redirected)

                await protect(suite, fleet)
                await eventually(lambda: is_one_cluster(early), within=20)
                await asyncio.gather(
                    connect(late, network.host, network.port), connect(alias, "localhost", primary.port)
                )
                await eventually(lambda: is_one_cluster(early, late, alias), within=30)
                suite.node(1).kill()
                await primary.restart()
                await primary.execute("SET GLOBAL read_only = OFF")
                suite.node(1).start()
                await suite.settled(fleet)
                await eventually(lambda: is_one_cluster(early, late, alias), within=30)
                await await_proof(suite)
                primary.kill()
                await network.cut()
                successor = await assert_failed_over(suite, fleet, primary)
                for replica in set(fleet.replicas) - {successor}:
                    assert await source_of(replica) == successor.endpoint
