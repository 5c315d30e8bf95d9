"""Tests the promise of a healthy verdict: any one server may be killed, with any replica ahead of the others."""

import asyncio
import random
from contextlib import ExitStack
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import health_pb2, recovery_pb2

from services.shared.registry.durability import NO_FALLBACK
from services.shared.runtime.config.nodes import Service
from tests.faults.claims import Violation
from tests.simulation.fleet import Fleet
from tests.simulation.model.server import Server

_AHEAD_S: Final = 1.0
"""Several writes, but less than the timeout of a channel."""
_FAILOVER_S: Final = 20.0


def health_of(fleet: Fleet) -> health_pb2.ClusterHealth:
    """Return the verdict on the first cluster, of the leader or else of a running node; an empty one if it has none."""
    node = max(fleet.nodes, key=lambda node: (node.leads, node.runs(Service.RECOVERY)))
    verdicts = node.recovery.health.clusters if node.recovery else {}
    return verdicts.get(fleet.clusters[0].cluster_id, health_pb2.ClusterHealth())


def condition_of(fleet: Fleet, kind: int) -> Condition:
    return next((condition for condition in health_of(fleet).conditions if condition.type == kind), Condition())


def is_promising(fleet: Fleet) -> bool:
    """Return whether all nodes call the first cluster healthy, and its readiness is proven, not merely accepted."""
    checker, cluster = fleet.checker, fleet.clusters[0]
    is_ready = condition_of(fleet, Condition.TYPE_FAILOVER_READY).status == Condition.STATUS_TRUE
    return (
        is_ready
        and not checker.orders.may_be_hands_off
        and all(checker.is_healthy(cluster, node) for node in fleet.nodes)
    )


async def kill_any_server(fleet: Fleet, chance: random.Random) -> None:
    """Kill one server of a cluster that is whole and healthy, most often the primary."""
    primary = fleet.clusters[0].rightful
    replicas = direct_replicas(fleet, primary)
    # The model's MariaDB never reaches its timeout while clients give up earlier.
    times_out = primary.variables.source_enabled and primary.variables.timeout_s < NO_FALLBACK.total_seconds()
    if replicas:
        victim = primary if times_out or chance.random() < 0.8 else chance.choice(replicas)
        await kill_as_announced(fleet, victim, chance.choice(replicas))


def direct_replicas(fleet: Fleet, primary: Server) -> list[Server]:
    members = (member for member in fleet.clusters[0].members if member.runs and member.channel.replicates)
    return [member for member in members if member.channel.info.source == primary.key]


async def kill_as_announced(fleet: Fleet, victim: Server, ahead: Server) -> None:
    """Kill a server while one replica has writes that the others lack, and check what the verdict has announced.

    Commits complete again, no write is lost if the rehearsal has proven that, and the replicas follow. Only the one
    that is ahead may be lost, with transactions that the failover could not use.
    """
    world, checker, cluster = fleet.world, fleet.checker, fleet.clusters[0]
    primary, announced = cluster.published, health_of(fleet).rehearsal.loss.state
    assert primary is not None
    others = [replica for replica in direct_replicas(fleet, primary) if replica not in (ahead, victim)]
    world.note(f"kill {victim} of the healthy cluster, with {ahead} ahead")
    checker.coverage.count("claims", "promise")
    cluster.owed -= cluster.destroyed  # The verdict is about this failure, not about an earlier power cut.
    checker.on_fault()
    with ExitStack() as cuts:
        for replica in others:
            cuts.enter_context(world.cut((primary.host, replica.host)))
        await asyncio.sleep(_AHEAD_S)
        victim.kill()
    owed = set(cluster.owed)
    checker.on_fault()
    world.changed()

    def commits() -> bool:
        newest = next(reversed(cluster.writes.values()), None)
        is_new = newest is not None and newest.time_s > checker.truth.last_fault_s + 0.1
        return is_new and cluster.published is not victim and not checker.open_recoveries

    await world.until(commits, _FAILOVER_S)
    successor = cluster.published
    if successor is None or successor is victim:
        checker.violate(Violation.FALSE_HEALTHY, f"{victim} was not replaced, although the cluster was healthy")
    elif not commits():
        checker.violate(Violation.FALSE_HEALTHY, f"no commit completes on {successor} after the failure of {victim}")
    elif announced == recovery_pb2.Loss.STATE_PROVEN_NONE and (lost := owed - successor.data.rows):
        checker.violate(Violation.UNANNOUNCED_LOSS, f"{len(lost)} acknowledged writes are lost, and none was announced")
    elif not await world.until(lambda: all(_follows(replica, successor) for replica in others), _FAILOVER_S):
        checker.violate(Violation.FALSE_HEALTHY, f"a replica has no source after the failure of {victim}")


def _follows(replica: Server, primary: Server) -> bool:
    return replica is primary or replica.channel.replicates
