"""The work for a cluster is in proportion to its servers, and its dry run does not block the event loop."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest
from primacy.consensus.v1.registry_pb2 import DurabilityState

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.procedures.candidates.choice import choose_candidate
from services.recovery.core.procedures.candidates.outcome import ReplicaSet
from services.recovery.core.procedures.engine.dry_run import plan
from services.recovery.health.budget import Budget
from services.recovery.health.readiness import NOT_CHECKED_YET
from services.shared.registry.policy import Durability, Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.server import MariadbGtidState
from tests.support.calls import counted_calls
from tests.support.recovery.health_scene import Scene
from tests.support.recovery.topologies import (
    ACKER,
    CLUSTER,
    NOW,
    READ,
    SEMI_SYNC,
    P,
    cluster_of,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
    snapshot,
    uuid,
)


def star(replica_count: int, *, mariadb: bool = False, **changes: Any) -> list[Instance]:
    """Return a working primary and its replicas, of which only the last has applied everything."""
    semi_sync = replace(SEMI_SYNC, clients=replica_count, timeout=timedelta(days=3650))
    servers = [(mariadb_primary if mariadb else primary)(reading=READ, semi_sync=semi_sync)]
    for number in range(2, replica_count + 2):
        executed = 100 if number > replica_count else 99
        facts = {"io_state": ThreadState.ON, "lag": timedelta(), "semi_sync": ACKER, **changes}
        if mariadb:
            position = f"0-1-{executed}"
            facts["mariadb_gtid_state"] = MariadbGtidState(binlog_state=position, replica_position=position)
        build = mariadb_replica if mariadb else replica
        servers.append(build(f"r{number:03}", executed=executed, server_uuid=uuid(number), server_id=number, **facts))
    return servers


def under_strict_durability(servers: list[Instance]) -> Situation:
    remembered = DurabilityState(cluster_id=CLUSTER, strict=True, acknowledgers=[str(one.key) for one in servers[1:]])
    policy = Policy(durability=Durability.STRICT)
    return Situation(cluster_of(*servers, record=record_of(*servers), policy=policy, remembered=remembered), P, NOW)


@pytest.mark.parametrize("mariadb", [False, True])
def test_plan_of_a_failover_does_not_compare_each_replica_with_each_other(mariadb: bool) -> None:
    situation = under_strict_durability(star(40, mariadb=mariadb))
    with counted_calls() as calls:
        assert plan(situation).successor == key("r041")
    assert calls["repoint_step"] < 5 * 40
    assert calls["_find_executed_of_same_history"] < 2 * 40
    assert calls["_newest_known"] < 10 * 40
    assert calls["known_as"] < 40 * 40


def test_replica_that_can_follow_nobody_does_not_make_the_choice_try_every_candidate() -> None:
    *servers, last = star(40)
    diverged = replace(last, executed_gtid_set="unreadable")
    with counted_calls() as calls:
        best = choose_candidate(ReplicaSet.of(under_strict_durability([*servers, diverged]))).best
    assert best is not None
    assert (best.candidate.key, list(best.lost)) == (key("r002"), [last.key])
    assert calls["_why_lost"] < 3 * 40


async def test_worst_cases_of_a_large_cluster_take_several_turns() -> None:
    servers, scene = star(60), Scene()
    servers[1:13] = [replace(server, log_replica_updates=False) for server in servers[1:13]]
    scene.state.replace_topology(snapshot(*servers))
    scene.state.change_primaries([record_of(*servers)], first=True)
    scene.monitor.dry_runs.budget = Budget(lambda: 0)
    choice_counts = []
    while not choice_counts or scene.ready.reason == NOT_CHECKED_YET.reason:
        with counted_calls() as calls:
            await scene.verdict()
        choice_counts.append(calls["choose_candidate"])
        assert len(choice_counts) < 5
    assert max(choice_counts) <= 10 < sum(choice_counts)
    assert scene.monitor.dry_runs.count == 1
    assert scene.monitor.clusters[CLUSTER].rehearsal.successor == "r061:3306"


async def test_dry_run_starts_again_if_its_cluster_changes_between_turns() -> None:
    servers, scene = star(120), Scene()
    scene.state.replace_topology(snapshot(*servers))
    scene.monitor.dry_runs.budget = Budget(lambda: 0)
    await scene.verdict()
    assert scene.ready.reason == NOT_CHECKED_YET.reason
    scene.state.replace_topology(snapshot(*star(2)))
    await scene.verdict()
    assert scene.monitor.clusters[CLUSTER].rehearsal.successor == "r003:3306"
