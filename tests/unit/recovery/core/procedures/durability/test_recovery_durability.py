"""Durability on values: the desired settings, their order, the list of acknowledging replicas, and the loss proof."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import replace
from datetime import datetime, timedelta
from typing import Any

import pytest
from google.protobuf.message import Message
from primacy.consensus.v1.registry_pb2 import DurabilityState, Setting

from lab.eventually import eventually
from lab.nodes.registry_items import policy_item
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.means import Means
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import (
    Operations,
    PersistOptions,
    SetSemiSync,
    StartReplica,
    StopReplica,
    Threads,
)
from services.recovery.core.model.plan import AcknowledgedState, LossState, Plan
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind, StepState, make_step
from services.recovery.core.model.steps.catalogue import get_command_class
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.fence import fence_step
from services.recovery.core.model.steps.suspend import suspend_step
from services.recovery.core.procedures.changes.upstream import plan_upstreams, upstream_steps
from services.recovery.core.procedures.durability.semi_sync import FOREVER, find_awaited_servers, list_failover_warnings
from services.recovery.core.procedures.durability.startup_options import build_required_options
from services.recovery.core.procedures.durability.stored_state import build_durability_state
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.core.procedures.repair.rebuild import plan_rebuild
from services.recovery.core.safety.loss_bounds import is_retired
from services.shared.group.record import EffectKind, ServerEffect, unix_ms_of
from services.shared.registry.durability import why_not_in_force
from services.shared.registry.items import FLEET
from services.shared.registry.policy import Durability, LossRule, Mode, Policy
from services.shared.topology.channel import (
    BinlogPosition,
    ChannelSettings,
    ReplicationChannel,
    ReplicationFilters,
    ThreadState,
    Upstream,
    UpstreamState,
)
from services.shared.topology.convert import key_from_proto, key_to_proto
from services.shared.topology.instance import Instance, PromotionRule, ReportedReplica
from services.shared.topology.reading_update import with_age
from services.shared.topology.server import SemiSync, ServerSettings
from services.shared.topology.snapshot import TopologySnapshot
from tests.support.recovery.driven import Journal, drive
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, running
from tests.support.recovery.topologies import (
    ANY_SUCCESSOR,
    CLUSTER,
    NOW,
    READ,
    SEMI_SYNC,
    UNREADABLE,
    P,
    cluster_of,
    key,
    mariadb_primary,
    mariadb_replica,
    planned,
    primary,
    record_of,
    replica,
    snapshot,
    uuid,
)

MINUTE = timedelta(minutes=1)
OFF = SemiSync(source_enabled=False, replica_enabled=False)
ON = replace(OFF, replica_enabled=True, replica_status=True)
WAITS = replace(
    SEMI_SYNC, clients=1, replica_enabled=False, timeout=FOREVER, wait_point="AFTER_SYNC", waits_without_replicas=True
)
LONG_DEAD = replace(UNREADABLE, last_seen_time=NOW - 10 * MINUTE)
CROSS_SITE = Durability.STRICT_CROSS_SITE


def live(name: str, site: str = "west", semi_sync: SemiSync = ON, **facts: Any) -> Instance:
    return replica(name, data_center=site, semi_sync=semi_sync, io_state=ThreadState.ON, **facts)


def in_force(
    *listed: str, durability: Durability | None = Durability.STRICT, in_doubt: datetime | None = None
) -> Cluster:
    """Return a cluster with a remembered state, whose record lists the servers that acknowledge since then."""
    state = DurabilityState(cluster_id=CLUSTER, primary=key_to_proto(P), wait_count=1, strict=bool(durability))
    state.timeout.FromTimedelta(FOREVER)
    state.read_time.FromDatetime(NOW - MINUTE)
    effects = [ServerEffect(str(key(name)), EffectKind.ACKNOWLEDGES, 1, unix_ms_of(NOW)) for name in listed]
    effects += [ServerEffect(str(P), EffectKind.WAIT_IN_DOUBT, 1, unix_ms_of(in_doubt))] if in_doubt else []
    record = replace(record_of(primary()), effects=tuple(effects))
    return cluster_of(
        record=record, policy=Policy(durability=durability, loss_rule=LossRule.LOSSLESS), remembered=state
    )


def situation_in(cluster: Cluster, servers: TopologySnapshot) -> Situation:
    return Situation(replace(cluster, snapshot=servers), P, NOW)


def switches(plan: Plan) -> list[tuple[str, bool | None]]:
    """Return the side that each step switches: that of the replica if it has one, else that of the source."""
    return [
        (step.instance.host, switch.source if switch.replica is None else switch.replica)
        for step in plan.steps
        for switch in step.get_operations(SetSemiSync)
        if step.instance
    ]


def reconciled(cluster: Cluster, *servers: Instance) -> Plan:
    return planned(*servers, kind=RecoveryKind.RECONCILE, cluster=cluster)


@pytest.mark.parametrize(
    ("waits", "others", "is_held"), [(OFF, [live("a")], True), (WAITS, [live("a")], False), (OFF, [], False)]
)
def test_automatic_rebuild_does_not_begin_before_a_reconciliation_that_would_cancel_it(
    waits: SemiSync, others: list[Instance], is_held: bool
) -> None:
    servers = primary(reading=READ, semi_sync=waits), live("b", semi_sync=OFF), *others
    cluster = cluster_of(*servers, policy=Policy(durability=Durability.STRICT))
    situation = Situation(cluster, key("b"), NOW, RecoveryKind.REBUILD, target=P, automatic=True)

    assert plan_rebuild(situation).refusal_reason == (f"the durability of {P} is reconciled first" if is_held else "")


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (live("a"), [StepKind.COPY]),
        (live("a", reading=LONG_DEAD), [StepKind.CONFIGURE, StepKind.COPY]),
        (with_age(live("a"), outdated=True), []),
    ],
    ids=["acknowledges", "is down", "was not probed in time"],
)
def test_rebuild_does_not_degrade_for_a_replica_whose_probe_is_only_late(
    other: Instance, expected: list[StepKind]
) -> None:
    servers = primary(reading=READ, semi_sync=WAITS), live("b", semi_sync=OFF), other
    cluster = cluster_of(*servers, policy=Policy(durability=Durability.STRICT, degrade_after=MINUTE))

    plan = plan_rebuild(Situation(cluster, key("b"), NOW, RecoveryKind.REBUILD, target=P))

    assert [step.kind for step in plan.steps if step.kind is not StepKind.PREPARE] == expected
    assert bool(plan.refusal) is not bool(expected)


def test_commits_always_have_a_replica_while_the_settings_change() -> None:
    servers = primary(reading=READ, semi_sync=OFF), live("a", "east"), live("b", semi_sync=OFF)
    cluster = cluster_of(policy=Policy(durability=CROSS_SITE))
    assert switches(reconciled(cluster, *servers)) == [("b", True), ("p", True), ("a", False)]
    held = replace(cluster, hands_off={key("b"): "observed"})
    assert switches(reconciled(held, primary(reading=READ, semi_sync=WAITS), *servers[1:])) == []


@pytest.mark.parametrize(
    ("is_mariadb", "is_adopted", "expected"),
    [(True, True, [("p", True)]), (True, False, []), (False, True, [("p", True)]), (False, False, [("a", True)])],
)
def test_degradation_ends_only_if_the_io_thread_beside_a_stopped_applier_acknowledges(
    is_mariadb: bool, is_adopted: bool, expected: list[object]
) -> None:
    log_end = BinlogPosition("binlog.000001", 500)
    source = (mariadb_primary if is_mariadb else primary)(reading=READ, semi_sync=OFF, binlog_position=log_end)
    stopped = (mariadb_replica if is_mariadb else replica)(
        "a",
        semi_sync=replace(ON, replica_status=is_adopted),
        io_state=ThreadState.ON,
        sql_state=ThreadState.OFF,
        read_position=log_end,
    )
    cluster = in_force("a")
    assert cluster.record is not None
    policy, record = replace(cluster.policy, degrade_after=MINUTE), replace(cluster.record, degrade_time=NOW - MINUTE)
    assert switches(reconciled(replace(cluster, policy=policy, record=record), source, stopped)) == expected


@pytest.mark.parametrize(
    ("replicas", "reason"),
    [
        ([], "has no replica"),
        ([live("a", "east"), live("b", "")], "outside east"),
        ([live("a", sql_delay=MINUTE)], "that can acknowledge"),
        ([live("a", gtid_positioning=False)], "without GTIDs"),
    ],
)
def test_unattainable_durability_is_refused(replicas: list[Instance], reason: str) -> None:
    plan = reconciled(cluster_of(policy=Policy(durability=CROSS_SITE)), primary(reading=READ, semi_sync=OFF), *replicas)
    assert reason in plan.refusal_reason


@pytest.mark.parametrize(("uptime", "expected"), [(MINUTE / 2, [("p", True)]), (2 * MINUTE, [])])
def test_remembered_wait_is_restored_only_after_a_restart(uptime: timedelta, expected: list[object]) -> None:
    server = primary(reading=READ, semi_sync=OFF, uptime=uptime)
    assert switches(reconciled(in_force("a", durability=None), server, live("a"))) == expected


def test_key_value_store_does_not_wait_for_the_repoint_beside_the_publication() -> None:
    fleet = FakeFleet(primary(reading=READ, semi_sync=WAITS), live("a"), live("b"))
    recovery = Recovery("r", RecoveryKind.DEAD_PRIMARY, CLUSTER, P, start_time=NOW)
    machine = RecoveryMachine(recovery, replace(in_force("a", "b"), means=Means(stores=("consul",))))
    commands = list(machine.start(fleet.snapshot(), NOW).commands)

    while command := next((other for other in commands if other.kind not in (StepKind.REPOINT, StepKind.STORE)), None):
        commands.remove(command)
        actions = machine.handle_result(fleet.execute(command), fleet.snapshot(), NOW)
        commands += actions.commands if actions else ()

    assert [command.kind for command in commands] == [StepKind.REPOINT, StepKind.STORE]
    assert commands[-1].recovery.epoch == 2


@pytest.mark.parametrize("kind", [RecoveryKind.DEAD_PRIMARY, RecoveryKind.SWITCHOVER, RecoveryKind.RESTARTED_PRIMARY])
def test_no_server_becomes_writable_before_it_waits(kind: RecoveryKind) -> None:
    server = primary(reading=READ, semi_sync=WAITS, read_only=kind is RecoveryKind.RESTARTED_PRIMARY)
    plan = planned(server, live("a"), kind=kind, cluster=in_force("a"), options=ANY_SUCCESSOR)
    (step,) = (step for step in plan.steps if step.enables_writes)
    assert step.operations[0] == SetSemiSync(True, None, 1, FOREVER, "AFTER_SYNC", True)


def test_replicas_acknowledge_by_the_site_of_the_new_primary() -> None:
    servers = primary(semi_sync=WAITS), live("a"), live("b"), live("c", "east", OFF)
    plan = planned(*servers, target=key("a"), cluster=in_force("a", "b", durability=CROSS_SITE))
    assert switches(plan) == [("p", False), ("a", True), ("c", True), ("b", False)]


@pytest.mark.parametrize(
    ("other", "listed", "is_proven"),
    [
        pytest.param(live("b", "north"), "ab", True, id="three sites"),
        pytest.param(live("b", "east", OFF, reading=UNREADABLE), "a", True, id="cut off, does not acknowledge"),
        pytest.param(live("b", semi_sync=OFF, reading=UNREADABLE), "ab", False, id="listed, not yet seen enabled"),
        pytest.param(live("b", reading=UNREADABLE), "a", False, id="seen enabled, not yet listed"),
        pytest.param(live("b", uptime=timedelta()), "ab", False, id="restarted"),
        pytest.param(live("b", uptime=timedelta(), channels=()), "ab", False, id="restarted without its channel"),
        pytest.param(live("b", reading=LONG_DEAD), "a", True, id="long dead"),
        pytest.param(live("b", "east", reading=LONG_DEAD), "a", False, id="long dead, in the site that is cut off"),
    ],
)
def test_silent_primary_is_replaced_only_with_every_acknowledgement(
    other: Instance, listed: str, is_proven: bool
) -> None:
    plan = planned(primary(reading=UNREADABLE, semi_sync=WAITS), live("a"), other, cluster=in_force(*listed))
    assert (plan.successor is not None, plan.loss.state is LossState.PROVEN_NONE) == (is_proven, is_proven)


@pytest.mark.parametrize(
    ("connected", "clients", "is_in_force"),
    [
        pytest.param("abx", 2, True, id="it does not acknowledge"),
        pytest.param("abx", 3, False, id="it acknowledges"),
        pytest.param("ax", 2, False, id="it acknowledges in the place of a replica"),
    ],
)
def test_acknowledgements_from_outside_void_strict_durability(connected: str, clients: int, is_in_force: bool) -> None:
    servers = {name: live(name, server_id=number) for number, name in enumerate("abx", start=2)}
    reports = tuple(ReportedReplica(key(name), server_id=servers[name].server_id) for name in connected)
    members = primary(semi_sync=replace(WAITS, clients=clients), replica_reports=reports), servers["a"], servers["b"]
    assert (why_not_in_force(Durability.STRICT, members[0], members) == "") is is_in_force
    assert (planned(*members, cluster=in_force("a", "b")).loss.state is LossState.PROVEN_NONE) is is_in_force


IMPORT = ReplicationChannel(key("legacy"), "legacy", io_state=ThreadState.ON, sql_state=ThreadState.ON)
RESTART = SetSemiSync(replica=False), StopReplica(Threads.IO, "legacy"), StartReplica(Threads.IO, "legacy")
PERSISTED = RESTART[0], PersistOptions({"rpl_semi_sync_replica_enabled": "OFF"}), *RESTART[1:]


def importing(
    state: UpstreamState = UpstreamState.FOUND, durability: Durability | None = Durability.STRICT, partner: str = ""
) -> Cluster:
    cluster = in_force("a", durability=durability)
    assert cluster.record is not None
    return replace(cluster, record=replace(cluster.record, upstreams=(Upstream(IMPORT, state),), partner=partner))


@pytest.mark.parametrize(
    ("cluster", "semi_sync", "expected"),
    [
        pytest.param(importing(UpstreamState.ACCEPTED, None), ON, RESTART, id="accepted"),
        pytest.param(importing(), ON, PERSISTED, id="found"),
        pytest.param(importing(), replace(ON, replica_enabled=False), PERSISTED, id="its IO thread still has it"),
        pytest.param(importing(), replace(ON, replica_status=False), (), id="its IO thread does not have it"),
        pytest.param(importing(durability=None), ON, (), id="found, and no durability"),
        pytest.param(importing(UpstreamState.ACCEPTED, partner=uuid(2)), ON, (), id="co-primary"),
    ],
)
def test_running_import_stops_acknowledging(cluster: Cluster, semi_sync: SemiSync, expected: Operations) -> None:
    steps = upstream_steps(primary(semi_sync=semi_sync, upstreams=(IMPORT,)), cluster, is_primary=True)
    assert tuple(operation for step in steps for operation in step.operations) == expected


def test_next_leader_starts_an_import_that_was_stopped_to_end_its_acknowledgements() -> None:
    server = primary(reading=READ, semi_sync=OFF, upstreams=(replace(IMPORT, io_state=ThreadState.OFF),))
    interrupted = make_step(server, StepKind.UPSTREAM, RESTART, state=StepState.UNKNOWN)
    plan = plan_upstreams(replace(situation_in(importing(), snapshot(server)), steps=(interrupted,)))
    assert [step.operations for step in plan.steps] == [RESTART[-1:]]


def test_import_is_started_again_after_its_restart_has_failed() -> None:
    sent: list[Operations] = []

    class Failing(FakeFleet):
        def execute(self, command: Command) -> StepResult:
            sent.append(command.step.operations)
            return StepResult(command.step.number, StepState.FAILED if len(sent) == 1 else StepState.DONE)

    fleet = Failing(primary(reading=READ, semi_sync=ON, upstreams=(IMPORT,)))
    recovery = Recovery("r-1", RecoveryKind.UPSTREAM, CLUSTER, P, start_time=NOW, fencing_token=7)
    machine = RecoveryMachine(recovery, cluster=importing())
    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(machine.recovery), fleet)
    assert (sent, machine.recovery.state) == ([PERSISTED, RESTART[-1:]], RecoveryState.FAILED)


@pytest.mark.parametrize("kind", [RecoveryKind.DEAD_PRIMARY, RecoveryKind.SWITCHOVER])
def test_new_primary_stops_acknowledging_before_it_imports(kind: RecoveryKind) -> None:
    old = primary(reading=READ, semi_sync=WAITS, upstreams=(IMPORT,))
    plan = planned(old, live("a"), kind=kind, cluster=importing(UpstreamState.ACCEPTED), options=ANY_SUCCESSOR)
    (step,) = (step for step in plan.steps if (step.kind, step.instance) == (StepKind.UPSTREAM, key("a")))
    assert (step.operations[0], step.operations[-1]) == (SetSemiSync(replica=False), StartReplica(channel="legacy"))


def test_server_that_may_import_starts_without_acknowledging() -> None:
    plan = reconciled(importing(), primary(reading=READ, semi_sync=WAITS), live("a"))
    persisted = {step.instance: saved.options for step in plan.steps for saved in step.get_operations(PersistOptions)}
    assert [persisted[server]["rpl_semi_sync_replica_enabled"] for server in (P, key("a"))] == ["OFF", "ON"]

    servers = snapshot(mariadb_primary(reading=READ, semi_sync=WAITS), mariadb_replica("a", semi_sync=ON))
    files = [
        build_required_options(situation_in(importing(), servers), server) for server in servers.instances.values()
    ]
    assert [options["rpl_semi_sync_slave_enabled"] for options in files] == ["OFF", "OFF"]
    assert not any("gtid_strict_mode" in options for options in files)


@pytest.mark.parametrize(("uptime", "is_promoted"), [(2 * MINUTE, True), (MINUTE / 2, False)])
def test_waiting_commits_in_the_position_of_mariadb_are_no_loss(uptime: timedelta, is_promoted: bool) -> None:
    survivor = mariadb_replica("a", 99, semi_sync=ON, uptime=uptime, read_position=after(99))
    assert bool(planned(committed(99), survivor, cluster=starting_read_only(in_force("a"))).successor) is is_promoted


def starting_read_only(cluster: Cluster) -> Cluster:
    return cluster.with_members([replace(member.record, starts_read_only=True) for member in cluster.members])


def test_mariadb_primary_that_may_start_writable_is_not_replaced_once_the_upgrade_is_finished() -> None:
    survivor = mariadb_replica("a", 99, semi_sync=ON, uptime=2 * MINUTE, read_position=after(99))
    plan = planned(committed(99), survivor, cluster=in_force("a"))
    assert plan.successor is None
    assert "may start writable" in plan.refusal_reason
    assert planned(committed(99), survivor, cluster=replace(in_force("a"), group_version=4)).successor


@pytest.mark.parametrize(("version", "needs_evidence"), [("5.7.44-log", True), ("8.0.33", False)])
def test_mysql_without_set_persist_is_replaced_only_if_it_starts_read_only(version: str, needs_evidence: bool) -> None:
    servers = primary(semi_sync=WAITS, version=version), replica("a", 100, semi_sync=ON, version=version)
    plan = planned(*servers, cluster=in_force("a"))
    assert (plan.successor is None, "may start writable" in plan.refusal_reason) == (needs_evidence, needs_evidence)
    assert planned(*servers, cluster=starting_read_only(in_force("a"))).successor


def after(number: int) -> BinlogPosition:
    return BinlogPosition("binlog.000001", 10 * number)


def committed(number: int | None, **facts: Any) -> Instance:
    """Return a MariaDB primary that has logged 100 transactions, and has completed so many; None = not read."""
    return mariadb_primary(semi_sync=replace(WAITS, committed_position=after(number) if number else None), **facts)


MARIADB_BEHIND = mariadb_replica("a", 90, semi_sync=ON, read_position=after(90))


@pytest.mark.parametrize(
    "servers", [(committed(99), MARIADB_BEHIND), (primary(semi_sync=WAITS), replica("a", 90, semi_sync=ON))]
)
def test_completed_commit_that_no_replica_has_ends_the_proof(servers: tuple[Instance, ...]) -> None:
    assert planned(*servers, cluster=in_force("a")).successor is None

    loss = planned(*servers, cluster=in_force("a"), policy=Policy(durability=Durability.ASYNC)).loss
    assert (loss.state, loss.acknowledged.state) == (LossState.UNKNOWN, AcknowledgedState.AT_ONCE)


def test_unknown_committed_position_proves_nothing() -> None:
    assert planned(committed(None), MARIADB_BEHIND, cluster=in_force("a")).successor is None


@pytest.mark.parametrize(("degrade_time", "reason"), [(NOW, "is degraded"), (None, "restored from a backup")])
def test_reading_from_before_a_restore_proves_nothing(degrade_time: datetime | None, reason: str) -> None:
    servers, cluster = (primary(semi_sync=WAITS), replica("a", semi_sync=ON)), replace(in_force(), record=None)
    assert planned(*servers, cluster=cluster).successor

    restored = replace(record_of(primary()), members=(), degrade_time=degrade_time)
    assert reason in planned(*servers, cluster=replace(cluster, restored=restored)).refusal_reason


ALIVE = primary(reading=READ, semi_sync=WAITS)
INTERRUPTIONS: dict[str, tuple[list[Instance], bool]] = {
    "in sync": ([ALIVE, live("a")], False),
    "the wait is off": ([replace(ALIVE, semi_sync=OFF), live("a")], True),
    "it has fallen back": ([replace(ALIVE, semi_sync=replace(WAITS, source_status=False)), live("a")], True),
    "the replica lacks a commit": ([ALIVE, replica("a", 90, semi_sync=ON)], True),
    "another replica has it": ([ALIVE, replica("a", 90, semi_sync=ON), live("b")], False),
    "the replica is down": ([ALIVE, replica("a", 90, semi_sync=ON, reading=UNREADABLE)], False),
    "a crash has committed it": ([replace(ALIVE, uptime=MINUTE / 2), replica("a", 90, semi_sync=ON)], False),
    "MariaDB's commits wait": ([committed(90, reading=READ), MARIADB_BEHIND], False),
    "MariaDB's commits have completed": ([committed(99, reading=READ), MARIADB_BEHIND], True),
}


@pytest.mark.parametrize(("servers", "is_recorded"), INTERRUPTIONS.values(), ids=INTERRUPTIONS)
def test_interruption_is_recorded_before_any_repair(servers: list[Instance], is_recorded: bool) -> None:
    changes = [step for step in reconciled(in_force("a"), *servers).steps if step.operations]
    recorded = [
        step for step in changes if EffectKind.DEGRADED in Command.list_effects(replace(step, state=StepState.RUNNING))
    ]

    assert recorded == (changes[:1] if is_recorded else [])
    assert not any(step.statements for step in recorded)


@pytest.mark.parametrize("all_back", [True, False])
def test_power_cut_ends_with_a_primary_when_every_copy_was_read(all_back: bool) -> None:
    set_back = primary(reading=READ, read_only=True, semi_sync=OFF, settings=ServerSettings(sync_binlog=0))
    replicas = live("a", received=105), live("b", reading=READ if all_back else UNREADABLE)
    plan = planned(set_back, *replicas, cluster=in_force("a", "b"))
    assert any(step.kind is StepKind.PROMOTE for step in plan.steps) is all_back
    assert plan.loss.state is LossState.UNKNOWN


@pytest.mark.parametrize(
    ("clients", "received", "expected"),
    [
        pytest.param(1, 100, ["a"], id="disconnected"),
        pytest.param(2, 100, ["a", "b"], id="still connected"),
        pytest.param(1, 99, None, id="it may have the only copy"),
    ],
)
def test_dead_replica_leaves_the_list_only_with_evidence(
    clients: int, received: int, expected: list[str] | None
) -> None:
    server = primary(reading=READ, semi_sync=replace(WAITS, clients=clients))
    servers = snapshot(server, live("a", received=received), live("b", reading=LONG_DEAD))
    state = build_durability_state(situation_in(in_force("a", "b"), servers), NOW, 7)
    assert (state and [key_from_proto(endpoint).host for endpoint in state.acknowledgers]) == expected


def test_position_of_mariadb_counts_after_the_restart_of_any_listed_server() -> None:
    wiped = mariadb_replica("b", 99, channels=(), uptime=MINUTE / 2)
    servers = mariadb_primary(semi_sync=WAITS), mariadb_replica("a", 99, semi_sync=ON), wiped
    assert "possible data loss" in planned(*servers, cluster=in_force("a", "b")).refusal_reason


@pytest.mark.parametrize("kind", [RecoveryKind.DEAD_PRIMARY, RecoveryKind.SWITCHOVER, RecoveryKind.RESTARTED_PRIMARY])
@pytest.mark.parametrize("site", ["east", ""])
def test_durability_that_a_cluster_cannot_have_changes_no_recovery(kind: RecoveryKind, site: str) -> None:
    is_restarted = kind is RecoveryKind.RESTARTED_PRIMARY
    server = primary(reading=READ, semi_sync=SEMI_SYNC, data_center=site, read_only=is_restarted)
    strict, ordinary = (
        planned(server, live("a", site), live("b", site), kind=kind, policy=policy, options=ANY_SUCCESSOR)
        for policy in (Policy(durability=CROSS_SITE), Policy())
    )
    assert strict.successor
    assert strict.steps == ordinary.steps


FILTERED = ChannelSettings(filters=ReplicationFilters(do_databases=("shop",)))
UNFILTERED = ChannelSettings(filters=ReplicationFilters())


@pytest.mark.parametrize(
    ("facts", "acknowledges"),
    [
        ({"promotion_rule": PromotionRule.MUST_NOT}, True),
        ({"log_replica_updates": False}, True),
        ({"promotion_rule": PromotionRule.MUST_NOT, "log_replica_updates": False}, False),
        ({"settings": FILTERED}, False),
    ],
)
def test_replica_acknowledges_only_if_a_failover_could_use_it(facts: dict[str, Any], acknowledges: bool) -> None:
    servers = primary(reading=READ, semi_sync=WAITS), live("a", settings=UNFILTERED), live("b", **facts)
    assert (("b", False) not in switches(reconciled(in_force("a", "b"), *servers))) is acknowledges


@pytest.mark.parametrize(
    ("replicas", "warning"),
    [
        ([live("a"), live("b", version="9.7.0")], ""),
        ([live("a"), live("b"), live("c", sql_delay=MINUTE)], ""),
        ([live("a"), live("b", sql_delay=MINUTE)], "(b:3306: it is a delayed replica)"),
        ([live("a"), live("b", log_bin=False)], "writes would hang after a failover to b:3306"),
        (
            [live("a"), live("b"), live("c", promotion_rule=PromotionRule.MUST_NOT, errant_gtid_set=f"{uuid(9)}:1")],
            "a failover may be refused: c:3306 could then be the only replica with the latest commit",
        ),
    ],
)
def test_strict_durability_warns_of_its_worst_case(replicas: list[Instance], warning: str) -> None:
    servers = snapshot(primary(reading=READ, semi_sync=OFF), *replicas)
    warnings = list_failover_warnings(situation_in(cluster_of(policy=Policy(durability=Durability.STRICT)), servers))
    assert warning in warnings[0] if warning else not warnings


def test_semi_sync_warns_of_mysql_5_7_22() -> None:
    servers = snapshot(primary(reading=READ, semi_sync=OFF), live("a", version="5.7.22"), live("b", version="5.7.23"))
    (warning,) = list_failover_warnings(
        situation_in(cluster_of(policy=Policy(durability=Durability.SEMI_SYNC)), servers)
    )
    assert warning.startswith("a:3306 runs MySQL 5.7.22")


@pytest.mark.parametrize(("last_seen", "chosen"), [(100, key("a")), (110, None)])
def test_strict_failover_gives_up_only_what_was_never_acknowledged(last_seen: int, chosen: object) -> None:
    failed = primary(semi_sync=WAITS, executed_gtid_set=f"{uuid(1)}:1-{last_seen}")
    delayed = live(
        "d", semi_sync=OFF, received=110, executed=20, sql_delay=MINUTE, promotion_rule=PromotionRule.MUST_NOT
    )
    assert planned(failed, live("a"), delayed, cluster=in_force("a")).successor == chosen


def wait_counts(plan: Plan) -> list[int]:
    return [
        wait.replica_count for step in plan.steps for wait in step.get_operations(SetSemiSync) if wait.replica_count
    ]


def test_new_primary_does_not_wait_for_a_dead_replica() -> None:
    server = primary(semi_sync=replace(WAITS, wait_for_replica_count=2, clients=3))
    plan = planned(server, live("a"), live("b"), live("c", reading=UNREADABLE), cluster=in_force(*"abc"))
    assert wait_counts(plan) == [1]


@pytest.mark.parametrize(
    ("durability", "listed", "uptime", "is_restored"),
    [
        pytest.param(Durability.STRICT, "a", 2 * MINUTE, True, id="a replica is back"),
        pytest.param(Durability.STRICT, "ab", 2 * MINUTE, False, id="lowered by hand"),
        pytest.param(None, "ab", 2 * MINUTE, False, id="lowered by hand, without a durability"),
        pytest.param(None, "ab", MINUTE / 2, True, id="lowered by a restart"),
    ],
)
def test_wait_count_is_restored_unless_an_operator_lowered_it(
    durability: Durability | None, listed: str, uptime: timedelta, is_restored: bool
) -> None:
    cluster = in_force(*listed, durability=durability)
    cluster.remembered.wait_count = 2
    for name in listed:
        cluster.remembered.acknowledgers.append(f"{name}:3306")
    servers = primary(reading=READ, semi_sync=replace(WAITS, clients=2), uptime=uptime), live("a"), live("b")
    assert wait_counts(reconciled(cluster, *servers)) == ([2] if is_restored else [])
    state = build_durability_state(situation_in(cluster, snapshot(*servers)), NOW, 7) or cluster.remembered
    assert state.wait_count == (2 if is_restored else 1)


def test_state_is_not_renewed_while_a_restarted_primary_may_still_be_fenced() -> None:
    restarted = primary(reading=READ, semi_sync=WAITS, uptime=MINUTE / 2, process=primary().process + 60)
    situation = situation_in(in_force("a", durability=None), snapshot(restarted, live("a")))
    assert build_durability_state(situation, NOW, 7) is None


@pytest.mark.parametrize(("clients", "expected"), [(0, ["a"]), (1, [])])
def test_only_servers_that_would_release_commits_are_awaited(clients: int, expected: list[str]) -> None:
    server = primary(reading=READ, semi_sync=replace(WAITS, clients=clients))
    servers = snapshot(server, live("a", channels=()), live("b", "east", channels=()))
    awaited = find_awaited_servers(situation_in(in_force(durability=CROSS_SITE), servers))
    assert [member.key.host for member in awaited] == expected


@pytest.mark.parametrize(
    ("step_of", "state", "minutes_ago", "is_proven"),
    [
        (suspend_step, StepState.UNKNOWN, 0, False),
        (suspend_step, StepState.UNKNOWN, 1, True),
        (suspend_step, StepState.FAILED, 0, True),
        (fence_step, StepState.UNKNOWN, 0, True),
    ],
)
def test_interrupted_suspension_voids_the_proof_until_the_next_reading(
    step_of, state: StepState, minutes_ago: int, is_proven: bool
) -> None:
    server = primary(semi_sync=WAITS)
    step = replace(step_of(server), state=state, start_time=NOW - minutes_ago * MINUTE, elapsed=timedelta())
    in_doubt = step.start_time if EffectKind.WAIT_IN_DOUBT in get_command_class(step).list_effects(step) else None
    assert bool(planned(server, live("a"), cluster=in_force("a", in_doubt=in_doubt)).successor) is is_proven


@asynccontextmanager
async def keeping(*items: Message) -> AsyncIterator[Node]:
    """Run a node whose asynchronous cluster should be semi-synchronous; its changes wait for `executor.go_on`."""
    node = Node(FakeFleet(primary(reading=READ, semi_sync=OFF), live("a")))
    node.executor.hold_before = StepKind.CONFIGURE
    node.publish(record_of(*node.fleet.servers.values()))
    node.apply_registry(policy_item(FLEET, durability=Durability.SEMI_SYNC), *items)

    async def remember(state: DurabilityState) -> None:
        node.apply_registry(state)

    async with running(node):
        keeper = asyncio.create_task(node.app.durability_keeper(remember).run())
        try:
            yield node
        finally:
            keeper.cancel()
            await asyncio.wait([keeper])


async def test_primary_is_reconciled_while_discovery_lists_it_under_another_name() -> None:
    async with keeping() as node:
        renamed = replace(node.fleet.servers[P], other_endpoints=(key("alias"),))
        node.fleet.servers[P] = renamed
        node.node_state.replace_topology(node.fleet.snapshot())
        node.publish(record_of(replace(renamed, key=key("alias")), node.fleet.servers[key("a")]))
        await eventually(lambda: node.executor.holding, within=5)


async def test_failover_does_not_wait_for_a_reconciliation_that_hangs() -> None:
    async with keeping() as node:
        await eventually(lambda: node.executor.holding, within=10)
        node.fleet.dead.add(P)
        node.fleet.servers[P] = primary()
        node.node_state.replace_topology(node.fleet.snapshot())
        node.echo()
        node.find()
        await eventually(lambda: node.fleet.writable() == ["a"], within=10)
        assert next(iter(node.consensus.records.values())).recovery.state is RecoveryState.CANCELLED


@pytest.mark.parametrize(
    "item",
    [Setting(name="recoveries", value="off"), policy_item(FLEET, durability=Durability.SEMI_SYNC, mode=Mode.ADVISE)],
)
async def test_no_reconciliation_starts_while_changes_are_forbidden(item: Message) -> None:
    async with keeping(item) as node:
        await eventually(lambda: node.node_state.registry.durability, within=10)
        assert not node.consensus.records
        plan = await node.app.requests.durability.plan_durability(P, None)
        assert ("are disabled" if isinstance(item, Setting) else "not `act`") in plan.refusal_reason


@pytest.mark.parametrize(("lag", "is_refused"), [(timedelta(), False), (MINUTE, True)])
def test_only_a_long_backlog_is_predicted_to_refuse_a_failover(lag: timedelta, is_refused: bool) -> None:
    servers = snapshot(primary(reading=READ, semi_sync=OFF), *(live(name, executed=99, lag=lag) for name in "ab"))
    policy = Policy(durability=Durability.STRICT, fail_promotion_if_applier_behind=True)
    warnings = list_failover_warnings(situation_in(cluster_of(policy=policy), servers))
    assert any("would be refused" in warning for warning in warnings) is is_refused


@pytest.mark.parametrize(("site", "is_elsewhere"), [("west", True), ("east", False), ("East", False)])
def test_site_in_another_case_is_the_same_for_a_start_and_for_a_proof(site: str, is_elsewhere: bool) -> None:
    cluster = in_force(durability=CROSS_SITE)
    old = mariadb_primary(reading=UNREADABLE, semi_sync=WAITS, data_center="east")
    absent = mariadb_replica("a", semi_sync=ON, data_center=site, reading=LONG_DEAD)
    situation = situation_in(cluster, snapshot(old, absent))
    assert (build_required_options(situation, old)["rpl_semi_sync_slave_enabled"] == "ON") is is_elsewhere
    assert is_retired(situation, absent) is is_elsewhere
