"""The record and the tables of `docs/reference/roles.md`: scripted rounds, each with rows that it must reach."""

import asyncio
from collections.abc import Callable, Collection
from contextlib import ExitStack
from copy import replace
from dataclasses import dataclass
from typing import Any

import pytest
from primacy.recovery.v1 import health_pb2

from lab.sites import Layout, OptionFile
from lab.topology import InstanceSpec
from services.consensus.core.state.journal import MAX_CLOSED
from services.recovery.controller.recoveries import NO_BLOCK
from services.recovery.core.model.operations import SetOfflineMode, SetReadOnly
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.core.rules.decision.decision import Row
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.system import new_uuid
from services.shared.topology.drift import Cause
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from tests.faults.plan import Action, Fault
from tests.simulation.fleet import Fleet
from tests.simulation.model.server import Server
from tests.simulation.model.session import Account, Session, connect
from tests.simulation.node import Backup
from tests.simulation.promises import health_of
from tests.simulation.rounds import Script, play
from tests.simulation.scenario import Day, Event, Scenario
from tests.simulation.script_steps import (
    drift,
    follow_advice,
    inject,
    leader,
    recoveries,
    recovery_node,
    remove_channel,
    restart_nodes,
    roles,
    run,
    set_read_only,
    wait,
)
from tests.simulation.scripts import READ_ONLY, SEMI_SYNC, STRICT, THREE

WRITABLE = replace(READ_ONLY, name="starts writable", option_file=OptionFile.ALL_WRITABLE)
_AT_ONCE = 25


@dataclass(frozen=True)
class Case:
    """A script, and the rows that it must reach."""

    script: Script
    rows: tuple[Row, ...]
    scenario: Scenario


CASES: list[Case] = []


def case(layout: Layout, *rows: Row, **features: Any) -> Callable[[Script], None]:
    return lambda script: CASES.append(Case(script, rows, Scenario(1, layout, **features)))


async def evict_journal(fleet: Fleet) -> None:
    """Fill the journal with recoveries of other clusters, and restart the nodes, which would remember the old ones."""
    node, process = recovery_node(fleet), leader(fleet).processes[Service.RECOVERY]
    fleet.checker.most_records += 3 * MAX_CLOSED

    async def fill() -> None:
        cluster_id, server = str(new_uuid()), InstanceKey("elsewhere", 3306)
        for _ in range(MAX_CLOSED // _AT_ONCE + 1):
            recovery = Recovery(str(new_uuid()), RecoveryKind.REJOIN, cluster_id, server, started_by="ann")
            recovery = replace(recovery, fencing_token=node.token or 0, state=RecoveryState.FAILED)
            await node.consensus.register(recovery, (), NO_BLOCK, 0)
            await node.consensus.close(recovery)

    await asyncio.gather(*(process.spawn(fill()) for _ in range(_AT_ONCE)))
    await wait(fleet, 2)  # A member that has not stored the last entries would start with the old records.
    await restart_nodes(fleet)
    assert not recovery_node(fleet).state.journal.history_of(fleet.clusters[0].cluster_id)


def assert_whole(fleet: Fleet, primaries: Collection[Server]) -> None:
    cluster = fleet.clusters[0]
    assert cluster.published in primaries
    assert list(cluster.defects()) == []
    fleet.checker.check_whole(cluster)


@case(
    WRITABLE,
    Row.DEAD_PRIMARY,
    Row.FORMER_PRIMARY_IS_WRITABLE,
    Row.OTHER_WRITER_AT_ITS_ADDRESS,
    Row.REINSTALLED_PRIMARY,
    Row.REINSTALLED_FORMER_PRIMARY,
)
async def primary_returns_empty_in_the_hour_after_a_failover(fleet: Fleet) -> None:
    cluster = fleet.clusters[0]
    await inject(fleet, Action.KILL, cluster.members[0], 4)
    await wait(fleet, 6)
    emptied = cluster.rightful
    await inject(fleet, Action.RETURN_EMPTY, emptied, 0.1)
    await wait(fleet, 8)
    assert (emptied.variables.read_only, cluster.published) == (True, emptied)

    assert (await follow_advice(fleet)).startswith("acknowledge")
    await asyncio.sleep(10)
    assert await follow_advice(fleet) == f"server rebuild {emptied.key}"
    assert_whole(fleet, set(cluster.members) - {emptied})


@case(READ_ONLY, events=(Event(Fault(Action.MOVE_TO_OTHER_CLUSTER), 0, None, 1),))
async def former_primary_becomes_the_primary_of_another_cluster(fleet: Fleet) -> None:
    p, r1, _ = fleet.clusters[0].members
    await run(fleet, f"switchover {p.key} --to {r1.key}")
    await wait(fleet, 4)
    await inject(fleet, Action.MOVE_TO_OTHER_CLUSTER, p, 8)
    await wait(fleet, 10)

    assert (fleet.clusters[1].published, p.variables.read_only) == (p, False)
    assert (roles(fleet), recoveries(fleet, RecoveryKind.FENCE)) == ({"r1": "primary", "r2": "replica"}, [])


@case(WRITABLE, Row.PROMOTED_BY_SQL, Row.RESTART_IN_A_SPLIT_BRAIN, Row.FAILOVER_BY_SQL)
async def replica_is_promoted_while_all_nodes_are_down(fleet: Fleet) -> None:
    cluster = fleet.clusters[0]
    p, r1, _ = cluster.members
    await inject(fleet, Action.PROMOTE_WITHOUT_NODES, r1, 5)
    await wait(fleet, 10)
    assert (p.variables.read_only, r1.variables.read_only) == (True, False)

    # Applications have written to the restarted primary, too, so an operator must choose.
    assert await follow_advice(fleet) == f"adopt {r1.key} --accept-loss"
    assert (cluster.published, cluster.lacking_on(r1)) == (r1, set())
    assert roles(fleet) == {"p": "diverged", "r1": "primary", "r2": "replica"}


@case(READ_ONLY, Row.RESTARTED_PRIMARY)
async def downtime_ends_as_soon_as_the_restarted_primary_responds(fleet: Fleet) -> None:
    p = fleet.clusters[0].members[0]
    await run(fleet, f"server downtime begin {p.key}")
    await inject(fleet, Action.SHUT_DOWN, p, 8)
    await run(fleet, f"server downtime end {p.key}")
    await wait(fleet, 10)

    assert_whole(fleet, [p])
    assert not recoveries(fleet, RecoveryKind.DEAD_PRIMARY)


@case(READ_ONLY, Row.RESTARTED_PRIMARY)
async def promoted_server_restarts_and_a_replica_of_its_predecessor_returns_first(fleet: Fleet) -> None:
    p, r1, r2 = fleet.clusters[0].members
    r2.kill()
    await wait(fleet, 2)
    p.kill()
    await wait(fleet, 5)
    assert fleet.clusters[0].published is r1
    r1.kill()
    await wait(fleet, 1)
    r2.start()
    await wait(fleet, 3)
    r1.start()
    await wait(fleet, 10)

    assert not r1.variables.read_only
    assert roles(fleet) == {"p": "deposed", "r1": "primary", "r2": "replica"}


@case(SEMI_SYNC, Row.NEEDS_REBUILD)
async def record_outlasts_the_journal(fleet: Fleet) -> None:
    """A half-copied server does not rejoin, and the last commits of a dead primary are known to be unacknowledged."""
    p, r1, r2, *_ = fleet.clusters[0].members
    fleet.write_directly(p)
    with fleet.world.cut((p.host, r1.host)), fleet.world.cut((p.host, r2.host)):
        await asyncio.sleep(1)
        p.kill()
    await wait(fleet, 5)
    await inject(fleet, Action.ADD_REPLICA, fleet.clusters[0].rightful)
    await wait(fleet, 5)
    copied = fleet.clusters[0].members[-1]
    await run(fleet, f"server rebuild {copied.key} --no-wait")
    await asyncio.sleep(1)
    await inject(fleet, Action.KILL, copied, 1)
    await wait(fleet, 20)
    assert (copied.copies, roles(fleet)["n3"]) == ([False], "copying")

    await evict_journal(fleet)

    assert not await fleet.workstation.run(f"server rejoin {copied.key}")
    assert "was not completed" in fleet.workstation.refusal
    p.start()
    await wait(fleet, 10)
    assert (roles(fleet)["p"], roles(fleet)["n3"]) == ("diverged", "copying")
    errant = recoveries(fleet, RecoveryKind.FENCE)[-1].extra
    assert errant is not None
    assert errant.never_acknowledged, errant
    assert errant.harmless, errant


@case(replace(READ_ONLY, fleet_policy=STRICT), Row.RECONCILIATION)
async def replica_is_listed_before_it_acknowledges(fleet: Fleet) -> None:
    p = fleet.clusters[0].members[0]
    await inject(fleet, Action.ADD_REPLICA, p)
    new = fleet.clusters[0].members[-1]
    assert await fleet.world.until(lambda: new.variables.replica_enabled, 20)
    new.kill()
    p.kill()
    await restart_nodes(fleet)

    node = recovery_node(fleet)
    cluster = node.cluster(fleet.clusters[0].cluster_id, node.state.snapshot)
    assert (new.key in cluster.acknowledgers, str(new.key) in cluster.remembered.acknowledgers) == (True, False)
    assert fleet.clusters[0].published is p


@case(replace(READ_ONLY, topology=f"{THREE} r3@dc3", fleet_policy=STRICT))
async def replica_of_a_strict_cluster_is_forgotten_only_once_it_has_stopped(fleet: Fleet) -> None:
    cluster = fleet.clusters[0]
    p, r1, r2, r3 = cluster.members
    assert not await fleet.workstation.run(f"server forget {r3.key}")
    r3.kill()
    cluster.members.remove(r3)
    fleet.world.servers.remove(r3)
    await wait(fleet, 3)
    await run(fleet, f"server forget {r3.key}")
    await restart_nodes(fleet)
    await wait(fleet, 10)
    assert (list(roles(fleet)), health_of(fleet).verdict) == (["p", "r1", "r2"], health_pb2.VERDICT_HEALTHY)

    p.kill()
    await wait(fleet, 5)
    assert cluster.published in (r1, r2)


@case(READ_ONLY, Row.TWO_WRITERS, Row.SPLIT_BRAIN)
async def branch_that_was_cut_off_on_purpose_becomes_a_cluster(fleet: Fleet) -> None:
    p, _, r2 = fleet.clusters[0].members
    await inject(fleet, Action.SPLIT, r2)
    await wait(fleet, 10)
    assert any(f"primacy cluster split {r2.key} --name" in advice.text for advice in await fleet.workstation.advice())
    await run(fleet, f"cluster split {r2.key} --name archive")
    await wait(fleet, 8)

    assert (fleet.clusters[1].published, r2.variables.read_only, fleet.clusters[1].lacking_on(r2)) == (r2, False, set())
    assert_whole(fleet, [p])


@case(replace(READ_ONLY, co_primary="r1"))
async def active_and_passive_co_primary_exchange_their_roles(fleet: Fleet) -> None:
    p, r1, _ = fleet.clusters[0].members
    await run(fleet, f"cluster partner set {r1.key}")
    await run(fleet, f"switchover {p.key} --to {r1.key}")
    await wait(fleet, 8)

    assert_whole(fleet, [r1])
    assert (p.variables.read_only, r1.channel.replicates) == (True, True)


@case(replace(READ_ONLY, co_primary="r1"))
async def drained_co_primary_is_stopped_without_an_alarm(fleet: Fleet) -> None:
    p, r1, _ = fleet.clusters[0].members
    await run(fleet, f"drain {p.key}")
    await p.shut_down()
    await wait(fleet, 25)
    assert health_of(fleet).verdict == health_pb2.VERDICT_HEALTHY
    assert "Automatic recovery is blocked" not in str(health_of(fleet).story)

    p.start()
    await run(fleet, f"undrain {p.key}")
    assert await fleet.world.until(lambda: r1.channel.replicates, 70)
    await wait(fleet, 3)
    assert_whole(fleet, [r1])


@case(READ_ONLY)
async def blank_server_is_cloned_into_a_cluster_without_an_alarm(fleet: Fleet) -> None:
    cluster, blank = fleet.clusters[0], fleet.add_server(InstanceSpec("n", "dc1"))
    cluster.members.append(blank)
    adding = fleet.world.spawn(run(fleet, f"add {blank.key} --cluster {cluster.cluster_id}"))
    for _ in range(40):
        await asyncio.sleep(0.5)
        service = leader(fleet).recovery
        assert service is not None
        assert all(health.verdict != health_pb2.VERDICT_CRITICAL for health in service.health.clusters.values())
    await adding

    assert (roles(fleet)["n"], len(recovery_node(fleet).state.primaries)) == ("replica", 1)


@case(READ_ONLY, Row.PROMOTED_BY_SQL, Row.SPLIT_BRAIN_HAS_ENDED)
async def promotion_by_hand_is_taken_back_during_a_pause(fleet: Fleet) -> None:
    p, r1, _ = fleet.clusters[0].members
    await run(fleet, f"pause {p.key}")
    p.kill()
    await wait(fleet, 3)
    await remove_channel(r1)
    set_read_only(r1, "OFF")
    await wait(fleet, 6)
    assert roles(fleet) == {"p": "primary", "r1": "claimed", "r2": "replica"}
    set_read_only(r1, "ON")
    await wait(fleet, 6)

    assert roles(fleet) == {"p": "primary", "r1": "left", "r2": "replica"}


@case(READ_ONLY, has_failover_hook=True)
async def adoption_calls_the_hooks_of_a_failover(fleet: Fleet) -> None:
    p, r1, _ = fleet.clusters[0].members
    await remove_channel(r1)
    set_read_only(r1, "OFF")
    await wait(fleet, 2)
    await run(fleet, f"adopt {r1.key} --accept-loss")

    assert [text for _, text in fleet.world.timeline if "hook:" in text] == [f"  hook: {r1.key} replaces {p.key}"]
    assert not fleet.checker.open_recoveries


async def _let_primary_return_diverged(fleet: Fleet) -> None:
    p = fleet.clusters[0].members[0]
    fleet.write_directly(p)
    with fleet.world.cut((p.host, "r1.dc2")), fleet.world.cut((p.host, "r2.dc3")):
        await asyncio.sleep(1.5)
        p.kill()
    await inject(fleet, Action.KILL, p, 4)
    await wait(fleet, 6)
    assert roles(fleet)["p"] == "diverged"


@case(READ_ONLY, Row.FORMER_PRIMARY_IS_WRITABLE, Row.SOURCE_WAS_REPLACED)
async def diverged_server_is_made_writable_and_gets_a_replica(fleet: Fleet) -> None:
    cluster = fleet.clusters[0]
    p, *replicas = cluster.members
    await _let_primary_return_diverged(fleet)
    set_read_only(p, "OFF")
    await wait(fleet, 6)
    assert p.variables.read_only

    (replica,) = (server for server in replicas if server is not cluster.published)
    await remove_channel(replica)
    with fleet.world.cut((p.host, replica.host)):  # It must not receive the errant transactions.
        fleet.attach(replica, p)
        await wait(fleet, 10)
    assert (replica.channel.replicates, replica.channel.info.source) == (True, cluster.endpoint)


@case(READ_ONLY, Row.SOURCE_LACKS_LOGS, node_count=1)
async def former_primary_cannot_serve_a_restored_channel(fleet: Fleet) -> None:
    """Switch over to `r1`, give `r2` its channel from `p` again as a power cut can, and expect it below `r1`."""
    p, r1, r2 = fleet.clusters[0].members
    await run(fleet, f"switchover {p.key} --to {r1.key}")
    await wait(fleet, 2)
    await remove_channel(r2)
    await wait(fleet, 1)
    p.data.purge()
    fleet.attach(r2, p)
    await wait(fleet, 6)

    assert (r2.channel.replicates, r2.channel.info.source) == (True, r1.key)


@case(replace(SEMI_SYNC, fleet_policy="--fence"), Row.FENCE_IN_FLIGHT, node_count=1)
async def fence_is_retransmitted_long_after_its_rollback_has_failed(fleet: Fleet) -> None:
    p, world = fleet.clusters[0].members[0], fleet.world
    delayed = Session(p, leader(fleet).host, Account.PRIMACY, read_only=False, token=recovery_node(fleet).token or 0)
    with ExitStack() as cuts:

        def vanish(_: str, key: InstanceKey, __: int, statement: str) -> None:
            if (key, statement) == (p.key, SetOfflineMode.__name__):
                world.traps.remove(vanish)
                p.sessions.append(delayed)
                cuts.enter_context(world.cut(p.host))
                fleet.checker.on_fault()

        world.traps.append(vanish)
        assert not await fleet.workstation.run(f"failover {p.key}")
    await wait(fleet, 12)

    assert (delayed.is_killed, p.admits(Account.APPLICATION)) == (True, True)


@case(WRITABLE, Row.REPLICA_STARTS_WRITABLE)
async def replica_starts_writable(fleet: Fleet) -> None:
    p, r1, _ = fleet.clusters[0].members
    await inject(fleet, Action.KILL, r1, 2)
    await wait(fleet, 8)

    assert r1.variables.read_only
    assert_whole(fleet, [p])


@case(READ_ONLY, Row.PRIMARY_LOST_DATA)
async def primary_returns_from_a_snapshot_in_a_downtime(fleet: Fleet) -> None:
    p, *replicas = fleet.clusters[0].members
    snapshot = p.data.snapshot()
    await asyncio.sleep(3)
    await run(fleet, f"server downtime begin {p.key}")
    p.kill()
    p.data, p.has_lost_data = snapshot, True
    await inject(fleet, Action.KILL, p, 2)
    await wait(fleet, 3)
    await run(fleet, f"server downtime end {p.key}")
    await wait(fleet, 8)

    assert p.variables.read_only
    assert fleet.clusters[0].published in replicas


@case(
    WRITABLE,
    Row.SEVERE_DRIFT,
    Row.NEEDS_REBUILD,
)
async def primary_returns_writable_from_a_snapshot_and_stays(fleet: Fleet) -> None:
    p, r1, r2 = fleet.clusters[0].members
    await run(fleet, f"pause {p.key} --reason restore")
    snapshot = p.data.snapshot()
    await asyncio.sleep(2)
    for replica in (r1, r2):
        await replica.channel.stop(receiver=True, applier=False)
    p.kill()
    p.data, p.has_lost_data = snapshot, True
    await inject(fleet, Action.KILL, p, 1)
    await wait(fleet, 6)
    await run(fleet, f"server replication start {r1.key}")
    await wait(fleet, 6)
    assert roles(fleet) == {"p": "primary", "r1": "diverged", "r2": "replica"}

    await run(fleet, f"acknowledge --setback {p.key} --reason stays")
    await wait(fleet, 3)
    await run(fleet, f"resume {p.key}")
    await restart_nodes(fleet)
    assert roles(fleet) == {"p": "primary", "r1": "diverged", "r2": "diverged"}
    assert not await fleet.workstation.run(f"server rejoin {r2.key}")
    assert not await fleet.workstation.run(f"switchover {p.key} --to {r1.key}")

    for replica in (r2, r1):
        await run(fleet, f"server rebuild {replica.key}")
    await wait(fleet, 6)
    assert_whole(fleet, [p])


@case(replace(READ_ONLY, fleet_policy="--replica-wait 8s"), Row.REPLICA_MAY_HAVE_MORE, Row.MISSED_A_DATA_LOSS)
async def silent_replica_may_have_what_the_reopened_primary_has_lost(fleet: Fleet) -> None:
    p, r1, r2 = fleet.clusters[0].members
    await run(fleet, f"server replication stop {r1.key}")
    r2.kill()
    snapshot = p.data.snapshot()
    await run(fleet, f"server downtime begin {p.key}")
    await wait(fleet, 3)
    p.kill()
    p.data, p.has_lost_data = snapshot, True
    await inject(fleet, Action.KILL, p, 1)
    await run(fleet, f"server downtime end {p.key}")
    await wait(fleet, 3)
    has_waited = p.variables.read_only
    await wait(fleet, 8)
    assert (has_waited, p.variables.read_only) == (True, False)
    await run(fleet, f"server replication start {r1.key}")
    r2.start()
    await run(fleet, f"acknowledge --setback {p.key} --reason lost")
    await wait(fleet, 6)
    assert roles(fleet) == {"p": "primary", "r1": "replica", "r2": "diverged"}

    await run(fleet, f"acknowledge --same-data {r2.key} --reason compared")
    await wait(fleet, 6)
    assert_whole(fleet, [p])


UNFLUSHED = replace(READ_ONLY, topology="p@dc1 -> r1@dc2", flavor=Flavor.MARIADB, sync_binlog=0)


async def replica_that_has_missed_an_unflushed_restart_has_drift(fleet: Fleet) -> None:
    """Stop the replica, and restart the primary. No node reads the transactions that it loses."""
    p, r1 = fleet.clusters[0].members
    (node,) = fleet.nodes
    with fleet.world.cut((node.host, p.host)), fleet.world.cut((node.host, r1.host)):
        await asyncio.sleep(0.3)
        snapshot = p.data.snapshot()
        await asyncio.sleep(0.7)
        r1.kill()
        p.kill()
    # The checker lets the loss rule give up writes only at a promotion.
    fleet.clusters[0].accept(p.data.rows - snapshot.rows)
    p.data, p.has_lost_data = snapshot, True
    await inject(fleet, Action.KILL, p, 3)
    await wait(fleet, 5)
    (reopening,) = recoveries(fleet, RecoveryKind.RESTARTED_PRIMARY)
    assert reopening.loss is not None
    assert (p.variables.read_only, str(r1.key) in reopening.loss.doubt) == (False, True)
    r1.start()
    await wait(fleet, 12)
    assert r1.data.rows - p.data.rows
    assert drift(fleet) == {"r1": [Cause.MISSED_RESTART, Cause.DIFFERENT_ROWS]}
    assert health_of(fleet).verdict != health_pb2.VERDICT_HEALTHY


for flavor in Flavor:
    case(replace(UNFLUSHED, flavor=flavor), Row.MISSED_A_RESTART, node_count=1, day=Day.RARE)(
        replica_that_has_missed_an_unflushed_restart_has_drift
    )


@case(replace(WRITABLE, flavor=Flavor.MARIADB), Row.PRIMARY_LOST_DATA, node_count=1)
async def replicas_that_an_emptied_mariadb_primary_accepts_have_no_drift(fleet: Fleet) -> None:
    p, *replicas = fleet.clusters[0].members
    for replica in replicas:
        await run(fleet, f"server rule set {replica.key} must-not")
    await inject(fleet, Action.RETURN_EMPTY, p, 0.1)
    await wait(fleet, 8)
    assert all(replica.channel.receives_from(p) for replica in replicas)
    await run(fleet, f"server rule delete {replicas[0].key}")
    await wait(fleet, 8)

    assert fleet.clusters[0].published in replicas
    assert sorted(roles(fleet)[name] for name in ("r1", "r2")) == ["primary", "replica"]


@case(READ_ONLY, node_count=1)
async def switchover_passes_no_errant_transaction_on_to_other_replicas(fleet: Fleet) -> None:
    p, r1, _ = fleet.clusters[0].members
    set_read_only(r1, "OFF")
    await r1.write(await connect(fleet.world, r1.host, r1.key, Account.PRIMACY, 1), None)
    set_read_only(r1, "ON")
    assert not await fleet.workstation.run(f"switchover {p.key} --to {r1.key}")
    assert "it has errant transactions" in fleet.workstation.refusal

    await run(fleet, f"server rebuild {r1.key}")
    await wait(fleet, 7)
    assert_whole(fleet, [p])


UNVERIFIED = replace(READ_ONLY, flavor=Flavor.MARIADB, fleet_policy="--no-verify-drift")
"""Only the record shows drift: no comparison of rows ends it, or adds a cause."""


@case(UNVERIFIED, node_count=1)
async def write_on_a_mariadb_replica_is_remembered_across_its_promotion(fleet: Fleet) -> None:
    p, r1, r2 = fleet.clusters[0].members
    await r1.write(await connect(fleet.world, r1.host, r1.key, Account.PRIMACY, 1), None)
    await wait(fleet, 2)
    assert not await fleet.workstation.run(f"switchover {p.key} --to {r1.key}")
    assert "other servers skip such a write" in fleet.workstation.refusal

    await run(fleet, f"switchover {p.key} --to {r1.key} --force")
    await wait(fleet, 7)
    assert drift(fleet) == {"p": [Cause.PROMOTION], "r2": [Cause.PROMOTION]}
    assert health_of(fleet).verdict != health_pb2.VERDICT_HEALTHY

    await run(fleet, f"server rebuild {r2.key}")
    await wait(fleet, 2)
    assert drift(fleet) == {"p": [Cause.PROMOTION]}

    r1.kill()
    r2.kill()
    await wait(fleet, 8)
    assert fleet.clusters[0].published is p
    assert drift(fleet) == {"r1": [Cause.PROMOTION], "r2": [Cause.PROMOTION]}


@case(UNVERIFIED, node_count=1)
async def write_on_a_mariadb_replica_is_remembered_across_two_failovers(fleet: Fleet) -> None:
    p, r1, r2 = fleet.clusters[0].members
    await r2.write(await connect(fleet.world, r2.host, r2.key, Account.PRIMACY, 1), None)
    await wait(fleet, 7)
    for primary in (p, r1):
        assert fleet.clusters[0].published is primary
        primary.kill()
        await wait(fleet, 6)
        await run(fleet, "acknowledge --all --reason seen")
    p.start()
    await wait(fleet, 12)

    assert drift(fleet) == {"p": [Cause.PROMOTION], "r1": [Cause.PROMOTION]}
    assert health_of(fleet).verdict != health_pb2.VERDICT_HEALTHY


@case(UNVERIFIED, node_count=1)
async def drift_of_a_donor_reaches_all_through_the_replica_that_catches_up(fleet: Fleet) -> None:
    p, r1, r2 = fleet.clusters[0].members
    with fleet.world.cut((p.host, r2.host)):
        await r1.write(await connect(fleet.world, r1.host, r1.key, Account.PRIMACY, 1), None)
        await wait(fleet, 2)
        p.kill()
    await wait(fleet, 12)

    assert fleet.clusters[0].published is r2
    assert drift(fleet) == {"p": [Cause.PROMOTION], "r1": [Cause.WRITE_ON_REPLICA, Cause.PROMOTION]}


@case(READ_ONLY, Row.OTHER_FINDING)
async def primary_that_was_made_read_only_is_reopened_only_by_policy(fleet: Fleet) -> None:
    p = fleet.clusters[0].members[0]
    set_read_only(p, "ON")
    await wait(fleet, 12)
    assert (p.variables.read_only, fleet.clusters[0].published) == (True, p)
    await run(fleet, "policy set fleet --recover-read-only-primary")
    await wait(fleet, 6)

    assert_whole(fleet, [p])


async def assert_closed(fleet: Fleet, primaries: Collection[Server]) -> None:
    """Require a cluster that is whole but for its writes, which no router sends and no alarm misses."""
    cluster = fleet.clusters[0]
    await asyncio.sleep(2)
    await fleet.world.until(lambda: health_of(fleet).verdict == health_pb2.VERDICT_HEALTHY, 20)
    health = health_of(fleet)
    assert cluster.published in primaries
    assert list(cluster.defects()) == [f"{cluster.published} commits no writes"]
    assert (health.verdict, health.closure.reason) == (health_pb2.VERDICT_HEALTHY, "moved"), health.story
    assert health.story.now.startswith("writes are disabled by")
    assert not recovery_node(fleet).state.journal.open_records()


async def open_writes(fleet: Fleet) -> None:
    primary = fleet.clusters[0].rightful
    await run(fleet, f"server read-only {primary.key} off")
    await wait(fleet, 3)
    assert_whole(fleet, [primary])
    assert fleet.world.now_s - fleet.clusters[0].routed_s < 1


@case(WRITABLE, Row.WRITES_ARE_CLOSED, Row.RESTART_IS_ACCEPTED, node_count=1)
async def closed_primary_starts_writable(fleet: Fleet) -> None:
    cluster = fleet.clusters[0]
    p = cluster.members[0]
    await run(fleet, "policy set fleet --recover-read-only-primary")
    await run(fleet, f"server read-only {p.key} on --reason moved")
    await restart_nodes(fleet)
    await assert_closed(fleet, [p])
    routed_s = cluster.routed_s
    await run(fleet, f"pause {p.key}")
    await inject(fleet, Action.KILL, p, 2)
    await wait(fleet, 3)
    assert (p.variables.read_only, cluster.routed_s) == (False, routed_s)
    await run(fleet, f"resume {p.key}")
    await assert_closed(fleet, [p])
    await run(fleet, f"server downtime begin {p.key}")
    await inject(fleet, Action.KILL, p, 2)
    await run(fleet, f"server downtime end {p.key}")
    await wait(fleet, 6)
    await assert_closed(fleet, [p])
    await open_writes(fleet)


async def lose_leader_and_then_its_candidate(fleet: Fleet, lifetime_s: float) -> Server:
    """Kill the primary, cut the leader off from the other nodes at the promotion, and kill the promoted replica."""
    p, world, promoted = fleet.clusters[0].members[0], fleet.world, []
    with ExitStack() as cuts:

        def cut_off(host: str, key: InstanceKey, _: int, statement: str) -> None:
            if statement == SetReadOnly.__name__ and key != p.key and not promoted:
                promoted.append(world.server_at(key))
                for other in {node.host for node in fleet.nodes} - {host}:
                    cuts.enter_context(world.cut((host, other)))

        world.traps.append(cut_off)
        p.kill()
        fleet.checker.on_fault()
        await world.until(lambda: bool(promoted), 10)
        await asyncio.sleep(lifetime_s)
        assert fleet.clusters[0].published is p
        promoted[0].kill()
        await wait(fleet, 12)
    return promoted[0]


@case(replace(READ_ONLY, fleet_policy=STRICT), Row.DEAD_PRIMARY)
async def server_that_a_lost_leader_has_promoted_is_reopened_after_its_crash(fleet: Fleet) -> None:
    promoted = await lose_leader_and_then_its_candidate(fleet, 0.3)
    promoted.start()
    await wait(fleet, 5)
    assert (fleet.clusters[0].published, promoted.variables.read_only) == (promoted, False)
    fleet.clusters[0].members[0].start()
    await wait(fleet, 6)
    assert_whole(fleet, [promoted])


@case(replace(READ_ONLY, fleet_policy=STRICT), Row.DEAD_PRIMARY)
async def server_that_a_lost_leader_has_promoted_is_replaced_if_it_was_probed(fleet: Fleet) -> None:
    p, *replicas = fleet.clusters[0].members
    promoted = await lose_leader_and_then_its_candidate(fleet, 1.1)
    (last,) = (replica for replica in replicas if replica is not promoted)
    assert (fleet.clusters[0].published, last.variables.read_only) == (last, False)
    for server in (p, promoted):
        server.start()
    await wait(fleet, 10)
    assert_whole(fleet, [last])


async def restore_nodes(fleet: Fleet, backup: Backup) -> None:
    fleet.clusters[0].is_interrupted = fleet.clusters[0].is_restored = True
    for node in fleet.nodes:
        node.restore(backup)
        node.start()
    await wait(fleet, 10)
    await run(fleet, "setting set recoveries on")
    await wait(fleet, 6)


@case(READ_ONLY, Row.DEAD_PRIMARY, node_count=1)
async def closed_writes_outlast_a_restore_of_the_group(fleet: Fleet) -> None:
    p, *replicas = fleet.clusters[0].members
    await run(fleet, "policy set fleet --recover-read-only-primary")
    await run(fleet, f"server read-only {p.key} on --reason moved")
    await restore_nodes(fleet, leader(fleet).back_up())
    await assert_closed(fleet, [p])
    await inject(fleet, Action.KILL, p, 4)
    await wait(fleet, 8)
    await run(fleet, "acknowledge --all")
    await assert_closed(fleet, replicas)
    await open_writes(fleet)


@case(READ_ONLY, node_count=1)
async def restore_does_not_close_writes_that_were_opened_after_the_backup(fleet: Fleet) -> None:
    p = fleet.clusters[0].members[0]
    await run(fleet, f"server read-only {p.key} on --reason moved")
    backup = leader(fleet).back_up()
    await open_writes(fleet)
    await restore_nodes(fleet, backup)
    assert_whole(fleet, [p])
    assert not health_of(fleet).HasField("closure")


async def closed_cluster_changes_its_primary(fleet: Fleet) -> None:
    p, *replicas = fleet.clusters[0].members
    await run(fleet, f"server read-only {p.key} on --reason moved")
    await assert_closed(fleet, [p])
    await inject(fleet, Action.KILL, p, 4)
    await wait(fleet, 8)
    await run(fleet, "acknowledge --all")
    await assert_closed(fleet, replicas)
    await run(fleet, f"switchover {fleet.clusters[0].endpoint} --to {p.key}")
    await wait(fleet, 4)
    await assert_closed(fleet, [p])
    await open_writes(fleet)


for flavor in Flavor:
    case(replace(READ_ONLY, flavor=flavor, fleet_policy=STRICT), Row.DEAD_PRIMARY, node_count=1)(
        closed_cluster_changes_its_primary
    )


@case(READ_ONLY, Row.FAILOVER_BY_SQL, Row.WRITES_ARE_CLOSED, node_count=1)
async def closed_cluster_adopts_a_server_and_rebuilds_a_replica(fleet: Fleet) -> None:
    p, r1, r2 = fleet.clusters[0].members
    await run(fleet, f"server read-only {p.key} on --reason moved")
    await wait(fleet, 2)
    await remove_channel(r1)
    set_read_only(r1, "OFF")
    fleet.checker.on_promoted_by_hand(r1)
    await wait(fleet, 12)
    await run(fleet, "acknowledge --all")
    await run(fleet, f"server rebuild {r2.key}")
    await wait(fleet, 4)
    await assert_closed(fleet, [r1])
    await open_writes(fleet)


@case(replace(READ_ONLY, topology="p@dc1 -> r1@dc2(r2@dc3)"), Row.OTHER_FINDING)
async def replica_of_a_dead_replica_is_relocated(fleet: Fleet) -> None:
    p, r1, r2 = fleet.clusters[0].members
    r1.kill()
    await wait(fleet, 8)

    assert (r2.channel.replicates, r2.channel.info.source) == (True, p.key)


@pytest.mark.parametrize("scripted", CASES, ids=lambda scripted: scripted.script.__name__)
def test_script_ends_as_the_table_says(scripted: Case) -> None:
    async def settled(fleet: Fleet) -> None:
        await asyncio.sleep(3)
        await scripted.script(fleet)

    outcome = play(scripted.scenario, script=settled)

    assert not outcome.violations, outcome.report()
    assert [row for row in scripted.rows if not outcome.coverage.counts["rows", row.name.lower()]] == []
