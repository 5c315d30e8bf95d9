"""A branch that an operator detaches and makes writable becomes a cluster, and no advice discards its writes."""

import asyncio
from copy import replace

import pytest
from primacy.recovery.v1 import health_pb2

from services.shared.topology.server import Flavor
from tests.simulation.cluster import Cluster
from tests.simulation.fleet import Fleet
from tests.simulation.operators import recommended
from tests.simulation.promises import health_of
from tests.simulation.rounds import play
from tests.simulation.scenario import Scenario
from tests.simulation.script_steps import leader, remove_channel, restart_nodes, roles, run, set_read_only, wait
from tests.simulation.scripts import READ_ONLY
from tests.support.advice import changes_of

SPLIT, RESET = "cluster split", "server replication reset"
CASES = [
    (Flavor.MYSQL, "former-primary followed forgotten", [SPLIT]),
    (Flavor.MARIADB, "former-primary followed forgotten restart", [SPLIT]),
    (Flavor.MYSQL, "former-primary followed forgotten read-only", [SPLIT]),
    (Flavor.MARIADB, "former-primary followed forgotten outage", [SPLIT]),
    (Flavor.MARIADB, "former-primary followed", [SPLIT]),
    (Flavor.MYSQL, "former-primary forgotten restart", []),
    (Flavor.MYSQL, "followed only-stopped restart", [RESET, SPLIT]),
    (Flavor.MARIADB, "forgotten only-stopped", [RESET]),
]


@pytest.mark.parametrize(("flavor", "features", "commands"), CASES, ids=[case[1] for case in CASES])
def test_advice_keeps_a_new_shard(flavor: Flavor, features: str, commands: list[str]) -> None:
    async def script(fleet: Fleet) -> None:
        await asyncio.sleep(3)
        cluster = fleet.clusters[0]
        primary, top, _, replica = cluster.members
        if "former-primary" in features:
            await run(fleet, f"switchover {primary.key} --to {top.key}")
            primary, top = top, primary
            await wait(fleet, 3)
        shard = [top]
        if "followed" in features:
            await run(fleet, f"server relocate {replica.key} --below {top.key}")
            shard.append(replica)
        await (top.channel.stop(receiver=True, applier=True) if "only-stopped" in features else remove_channel(top))
        cluster.members = [member for member in cluster.members if member not in shard]
        fleet.clusters.append(Cluster(fleet.world, "shard", shard, top, split_s=fleet.world.now_s))
        if "forgotten" in features:
            await run(fleet, f"server forget {top.key}")
        set_read_only(top, "OFF")
        fleet.write_directly(top)
        await wait(fleet, 2)
        await run(fleet, f"discover {top.key}")
        if "read-only" in features:
            await wait(fleet, 2)
            set_read_only(top, "ON")
        if "outage" in features:
            await wait(fleet, 2)
            primary.kill()
        if "restart" in features:
            await restart_nodes(fleet)
        await wait(fleet, 20)

        assert (health_of(fleet).verdict != health_pb2.VERDICT_HEALTHY) == bool(commands)
        assert ("rival" in roles(fleet).values()) == (SPLIT in commands)
        for advice in await fleet.workstation.advice():
            options = advice.options[:1] if "read-only" in features else advice.options
            assert not [step for option in options for step in changes_of(option) if "server rebuild" in step.command]
        for request, command in zip(changes_of(recommended(fleet)), commands, strict=True):
            assert request.command.startswith(f"{command} {top.key}")
            await run(fleet, request.command)
        if "read-only" in features:
            set_read_only(top, "OFF")
        if "outage" in features:
            assert await fleet.world.until(lambda: cluster.published is not primary, 20)
            assert cluster.published not in shard
            return
        await wait(fleet, 12)

        recovery = leader(fleet).recovery
        assert recovery is not None
        verdicts = {health.primary: health.verdict for health in recovery.health.clusters.values()}
        assert verdicts[str(primary.key)] == health_pb2.VERDICT_HEALTHY
        assert (verdicts.get(str(top.key)) == health_pb2.VERDICT_HEALTHY) == (replica in shard)
        assert (len(roles(fleet)), top.variables.read_only) == (len(cluster.members), False)

    layout = replace(READ_ONLY, topology="p@dc1 -> r1@dc1 r2@dc2 r3@dc3", flavor=flavor)
    outcome = play(Scenario(1, layout, node_count=1), script=script)

    assert not outcome.violations, outcome.report()
