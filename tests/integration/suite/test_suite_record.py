"""What operators declare about real clusters: pause and resume, adopt, split, forget, and a co-primary."""

from functools import partial
from pathlib import Path

import grpc
import pytest
from primacy.recovery.v1 import health_pb2

from lab import Lab
from lab.eventually import eventually
from lab.nodes.operator import is_read_only, named_shop, promote_by_hand, suite_of
from lab.nodes.outcome import assert_conditions
from lab.replication import is_replicating, replicate
from services.shared.topology.server import Flavor
from tests.support.lab_servers import FLAVORS

pytestmark = pytest.mark.timeout(300)


@pytest.mark.mariadb
async def test_resume_records_what_was_done_by_hand_during_a_pause(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("pause shop --reason upgrade")
        assert "paused by" in await operator.run("topology shop")

        async def reports_pause() -> bool:
            (cluster,) = (await suite.node(1).health()).clusters
            return any(condition.reason == "paused" and not condition.accepted for condition in cluster.conditions)

        await eventually(reports_pause, within=20, message=suite.logs)
        await promote_by_hand(fleet["a"])
        assert "take writes" in await operator.run("resume shop", code=1)
        await fleet["p"].execute("SET GLOBAL read_only = ON")
        assert not await suite.node(1).repairs()

        assert f"{fleet['a'].endpoint} replaces {fleet['p'].endpoint}" in await operator.run("resume shop")
        await operator.await_roles("shop", {"p": "replica", "a": "primary", "b": "replica"})
        await suite.settled(fleet, primary=fleet["a"])
        assert "paused" not in await operator.run("topology shop")


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_adoption_states_the_loss_and_fences_the_primary(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> a b", flavor=flavor)
    # Not the default: beside a rival, the primary would not acknowledge the write that is lost.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)
        await promote_by_hand(fleet["a"])
        await fleet["b"].execute("STOP REPLICA IO_THREAD")
        await fleet["p"].execute("CREATE DATABASE only_on_p")

        planned = await operator.run("adopt {a} --plan")
        assert "data: Gives up 1 transaction" in planned
        assert "nothing was changed; --accept-loss" in await operator.run("adopt {a}", code=1)
        assert not await is_read_only(fleet["p"])

        await operator.run("adopt {a} --accept-loss")
        assert await is_read_only(fleet["p"])
        (adopted,) = (recovery for recovery in await suite.node(1).recoveries() if recovery.epoch == 2)
        assert (adopted.successor, adopted.loss.state) == (fleet["a"].endpoint, adopted.loss.STATE_BOUNDED)
        assert adopted.loss.gtid_set in planned
        await operator.await_roles("shop", {"p": "diverged", "a": "primary", "b": "replica"})
        assert await fleet["p"].query("SHOW DATABASES LIKE 'only_on_p'")


@pytest.mark.mysql
async def test_split_keeps_both_branches_also_after_a_restart(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a(c) b")
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        assert "has the source" in await operator.run("cluster split {a} --name archive", code=1)
        await promote_by_hand(fleet["a"])
        await fleet["a"].execute("CREATE DATABASE archive")
        assert "another cluster has the name" in await operator.run("cluster split {a} --name shop", code=1)

        await operator.run("cluster split {a} --name archive")
        node.kill()
        node.start()
        await suite.leader()

        async def are_apart() -> bool:
            clusters = {cluster.name: cluster for cluster in (await node.health()).clusters}
            primaries = {name: cluster.primary for name, cluster in clusters.items()}
            is_healthy = all(cluster.verdict == health_pb2.VERDICT_HEALTHY for cluster in clusters.values())
            return is_healthy and primaries == {"shop": fleet["p"].endpoint, "archive": fleet["a"].endpoint}

        await eventually(are_apart, within=60, message=suite.logs, retry_on=grpc.aio.AioRpcError)
        await operator.await_roles("shop", {"p": "primary", "b": "replica"})
        await operator.await_roles("archive", {"a": "primary", "c": "replica"})
        assert not await is_read_only(fleet["a"])
        assert not await node.repairs()


@pytest.mark.mysql
async def test_forgotten_seed_stays_forgotten_and_a_cluster_can_return(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b c", semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        assert "still replicates from" in await operator.run("server forget {c}", code=1)
        assert "is the primary" in await operator.run("server forget {p}", code=1)

        fleet["c"].kill()
        await operator.run("server forget {c}")
        node.kill()
        node.start()
        await assert_conditions(node, set(), within=90)
        assert fleet["c"].endpoint not in await node.instances()
        await operator.await_roles("shop", {"p": "primary", "a": "replica", "b": "replica"})

        await operator.run("cluster forget shop")
        assert not await node.instances()
        await suite.discover(fleet["p"])
        await operator.await_roles("{p}", {"p": "primary", "a": "replica", "b": "replica"})


@pytest.mark.mariadb
async def test_co_primaries_exchange_their_roles_and_stay_a_pair(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        await operator.run("cluster partner set {a}")
        await replicate(fleet["p"], fleet["a"])

        async def is_pair() -> bool:
            instances = await node.instances()
            return all(instances[fleet[name].endpoint].co_primary for name in "pa")

        await eventually(partial(is_replicating, fleet["p"]), within=20)
        await suite.caught_up()
        assert "has the co-primary" in await operator.run("switchover shop --to {b}", code=1)
        for active, passive in (("a", "p"), ("p", "a")):
            await operator.run("switchover shop")
            assert (await is_read_only(fleet[active]), await is_read_only(fleet[passive])) == (False, True)
            await operator.await_roles("shop", {active: "primary", passive: "replica", "b": "replica"})
            await fleet[active].execute(f"CREATE DATABASE on_{active}")
            for replica in (fleet[passive], fleet["b"]):
                await eventually(partial(replica.query, f"SHOW DATABASES LIKE 'on_{active}'"), within=20)
            await assert_conditions(node, set())
            assert await is_pair()
            listed = (await operator.run("topology shop")).splitlines()
            assert [row.split()[0] for row in listed if "declared co-primary" in row] == [fleet[passive].endpoint]
