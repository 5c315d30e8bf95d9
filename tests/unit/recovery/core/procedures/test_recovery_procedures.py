"""What holds for every procedure: its dry run equals its run, any leader completes it, and the guards apply."""

from copy import replace
from datetime import timedelta
from itertools import count
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from services.recovery.core.model.change import ChangeKind, ChangePlan
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import ResetReplica, SetReadOnly, StartReplica, StopReplica, Threads
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.servers.positions import has_applied_relay_log, with_relay_log_applied
from services.recovery.core.model.step import (
    RecoveryKind,
    RecoveryState,
    Step,
    StepKind,
    StepState,
    make_step,
    number_steps,
)
from services.recovery.core.model.steps.command import Command
from services.recovery.core.procedures.engine.machine import PROCEDURES, RecoveryMachine
from services.recovery.core.procedures.engine.planning import plan_recovery
from services.recovery.messages.convert import recovery_from_proto, recovery_to_proto, step_from_proto, step_to_proto
from services.shared.registry.policy import Durability, LossRule, Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.role import REPLACED, Role
from services.shared.topology.server import MariadbGtidState
from tests.support.recovery.driven import Crash, Journal, drive, resumed
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import (
    ACKER,
    ANY_SUCCESSOR,
    CLUSTER,
    NOW,
    READ,
    SEMI_SYNC,
    UNREADABLE,
    P,
    cluster_of,
    gtids,
    key,
    mariadb_primary,
    mariadb_replica,
    planned,
    primary,
    record_of,
    replica,
    snapshot,
    with_facts,
)


def cluster_for(recovery: Recovery) -> Cluster:
    if recovery.kind is RecoveryKind.DEGRADE:
        policy = Policy(durability=Durability.STRICT, degrade_after=timedelta(seconds=5))
        return cluster_of(policy=policy, record=record_of(primary()), stall_times={P: NOW - timedelta(minutes=1)})
    return cluster_of(policy=Policy(durability=Durability.STRICT if recovery.kind is RecoveryKind.RECONCILE else None))


def fleet_of(*servers: Instance) -> FakeFleet:
    fleet = FakeFleet(*servers)
    fleet.dead = {server.key for server in servers if not server.reading.last_check_valid}
    return fleet


def recovery_of(kind: RecoveryKind, **facts: Any) -> Recovery:
    return Recovery("r-1", kind, CLUSTER, facts.pop("failed", P), started_by="ada", start_time=NOW, **facts)


def run(fleet: FakeFleet, recovery: Recovery, policy: Policy | None = None, **options: Any) -> Recovery:
    machine = RecoveryMachine(recovery, cluster=cluster_of(policy=policy) if policy else cluster_for(recovery))
    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(recovery), fleet, **options)
    return machine.recovery


def live(name: str, **facts: Any) -> Instance:
    return replica(name, **{"io_state": ThreadState.ON, "lag": timedelta(), **facts})


REPLICA = st.fixed_dictionaries(
    {
        "received": st.sampled_from([100, 100, 90]),
        "executed": st.sampled_from([None, 80]),
        "read_only": st.sampled_from([True, True, False]),
        "promotion_rule": st.sampled_from([PromotionRule.NEUTRAL, PromotionRule.PREFER, PromotionRule.MUST_NOT]),
        "reading": st.sampled_from([READ, READ, READ, UNREADABLE]),
        "semi_sync": st.just(replace(ACKER, source_enabled=False)),
    }
)


@given(
    st.lists(REPLICA, min_size=1, max_size=4),
    st.sampled_from([RecoveryKind.DEAD_PRIMARY, RecoveryKind.FORCED_FAILOVER, RecoveryKind.SWITCHOVER]),
    st.sampled_from(LossRule),
)
def test_plan_and_run_have_the_same_statements_in_the_same_order(
    replicas: list[dict[str, Any]], kind: RecoveryKind, rule: LossRule
) -> None:
    old_primary = primary(semi_sync=replace(SEMI_SYNC, clients=len(replicas)))
    servers = [live(name, **facts) for name, facts in zip("abcd", replicas, strict=False)]
    servers.append(old_primary if kind is RecoveryKind.DEAD_PRIMARY else replace(old_primary, reading=READ))
    policy = Policy(loss_rule=rule)

    plan = planned(*servers, kind=kind, policy=policy, options=ANY_SUCCESSOR)
    recovery = run(fleet_of(*servers), recovery_of(kind, options=RecoveryOptions(choose_successor=True)), policy)

    assert recovery.state.succeeded is (plan.successor is not None), recovery.error
    if plan.successor is not None:
        executed = [step for step in recovery.steps if step.state is not StepState.SKIPPED]
        assert list(map(shown, plan.steps)) == list(map(shown, executed))
        assert recovery.loss is not None
        assert (plan.loss.state, plan.loss.gtid_set) == (recovery.loss.state, recovery.loss.gtid_set)


def shown(step: Step) -> tuple[object, ...]:
    return step.kind, step.instance, step.statements


def change_of(server: Instance, *operations: Any) -> Recovery:
    steps = number_steps([make_step(server, StepKind.CHANGE, operations, lane=1)])
    return recovery_of(
        RecoveryKind.TOPOLOGY_CHANGE,
        failed=server.key,
        change=ChangePlan(ChangeKind.SET_READ_ONLY, CLUSTER, server.key, steps=steps),
    )


PROMOTED = replica("a", read_only=False, super_read_only=False, channels=())
WITH_HEARTBEAT = replace(live("b").channels[0], heartbeat_period=timedelta(seconds=1))
SCENARIOS = [
    (recovery_of(RecoveryKind.DEAD_PRIMARY), [primary(), replica("a"), replica("b", 90, read_only=False)]),
    (recovery_of(RecoveryKind.DEAD_PRIMARY), [primary(), PROMOTED, replica("b")]),
    (
        recovery_of(RecoveryKind.FORCED_FAILOVER),
        [primary(reading=READ), live("a", received=95), live("b", received=90)],
    ),
    (recovery_of(RecoveryKind.SWITCHOVER), [primary(reading=READ), live("a")]),
    (recovery_of(RecoveryKind.UPSTREAM), [primary(reading=READ), live("a")]),
    (
        recovery_of(RecoveryKind.DEAD_INTERMEDIATE, failed=key("i")),
        [primary(reading=READ), replica("i", reading=UNREADABLE), replica("a", source=key("i"))],
    ),
    (recovery_of(RecoveryKind.FENCE, successor=key("a")), [primary(reading=READ), PROMOTED]),
    (
        recovery_of(RecoveryKind.REWIND, successor=key("a"), rewound=f"{primary().server_uuid}:101"),
        [primary(), PROMOTED],
    ),
    (recovery_of(RecoveryKind.REJOIN, successor=key("a")), [primary(reading=READ), PROMOTED]),
    (recovery_of(RecoveryKind.REBUILD, successor=key("a")), [primary(reading=READ), PROMOTED]),
    (recovery_of(RecoveryKind.RESTARTED_PRIMARY), [primary(reading=READ, read_only=True), live("a", read_only=False)]),
    (
        recovery_of(RecoveryKind.RECONCILE),
        [
            primary(reading=READ, semi_sync=replace(SEMI_SYNC, clients=0)),
            live("a", semi_sync=replace(ACKER, replica_enabled=False)),
        ],
    ),
    (
        recovery_of(RecoveryKind.STANDBY, failed=key("b"), successor=key("a")),
        [primary(reading=READ), live("a"), replace(live("b"), channels=(WITH_HEARTBEAT,))],
    ),
    (
        recovery_of(RecoveryKind.STOPPED_REPLICA, failed=key("a"), successor=P),
        [primary(reading=READ), live("a", sql_state=ThreadState.OFF, sql_errno=1205)],
    ),
    (
        recovery_of(RecoveryKind.DEGRADE),
        [primary(reading=READ, semi_sync=replace(SEMI_SYNC, clients=0)), replica("a", reading=UNREADABLE)],
    ),
    (recovery_of(RecoveryKind.RECONNECT), [primary(), live("a")]),
    (change_of(live("a"), StopReplica()), [primary(reading=READ), live("a")]),
]


def test_rebuild_for_unacknowledged_transactions_keeps_a_server_that_has_others() -> None:
    options = RecoveryOptions(only_unacknowledged=True)
    ended = run(
        fleet_of(primary(reading=READ), PROMOTED),
        recovery_of(RecoveryKind.REBUILD, successor=key("a"), options=options),
    )
    assert "clients may have seen" in ended.error
    assert ended.last_step(StepKind.COPY) is None


@pytest.mark.parametrize("drift", [(), (Drift(Cause.REUSED_GTIDS),)])
def test_export_of_a_rebuild_looks_for_reused_gtids_if_the_server_may_have_any(drift) -> None:
    former, commands = primary(reading=READ), []
    record = with_facts(record_of(PROMOTED, former), former, drift=drift)
    recovery, fleet = recovery_of(RecoveryKind.REBUILD, successor=key("a")), fleet_of(former, PROMOTED)
    machine = RecoveryMachine(recovery, cluster=cluster_of(record=record))
    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(recovery), fleet, before=commands.append)
    assert [command.is_comparable for command in commands if command.step.kind is StepKind.EXPORT] == [not drift]


def test_every_procedure_has_a_scenario() -> None:
    assert {PROCEDURES[recovery.kind] for recovery, _ in SCENARIOS} == set(PROCEDURES.values())


@pytest.mark.parametrize(("recovery", "servers"), SCENARIOS, ids=[recovery.kind.value for recovery, _ in SCENARIOS])
@pytest.mark.parametrize("after", ["write", "command"])
def test_next_leader_reaches_the_same_state_after_any_crash(
    recovery: Recovery, servers: list[Instance], after: str
) -> None:
    undisturbed = fleet_of(*servers)
    assert run(undisturbed, recovery).state is RecoveryState.SUCCEEDED
    for crash_at in count():
        fleet, journal = fleet_of(*servers), Journal(recovery, left=crash_at if after == "write" else 1000)
        machine = RecoveryMachine(recovery, cluster=cluster_for(recovery))
        try:
            drive(
                machine, machine.start(fleet.snapshot(), NOW), journal, fleet, crash_at if after == "command" else 1000
            )
            return
        except Crash:
            journal.left = 1000
        steps = tuple(step_from_proto(step_to_proto(step, journal=True)) for step in journal.recovery.steps)
        machine = RecoveryMachine(
            recovery_from_proto(recovery_to_proto(journal.recovery), steps),
            cluster=cluster_for(recovery),
        )
        drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
        assert journal.recovery.state is RecoveryState.SUCCEEDED, (crash_at, journal.recovery.error)
        assert fleet.servers == undisturbed.servers, crash_at


@pytest.mark.parametrize("moment", [StepKind.FREEZE, StepKind.APPLY, StepKind.PROMOTE])
@pytest.mark.parametrize("received", [100, 90])
def test_replica_that_is_promoted_by_hand_during_a_failover_stays_the_only_writer(
    moment: StepKind, received: int
) -> None:
    fleet = fleet_of(primary(), replica("a"), replica("b", received))

    def promote_by_hand(command: Command) -> None:
        if command.step.kind is moment:
            own = f"{gtids(received)},{replica('b').server_uuid}:1"
            fleet.servers[key("b")] = replica(
                "b", received, read_only=False, sql_state=ThreadState.OFF, executed_gtid_set=own
            )

    recovery = run(fleet, recovery_of(RecoveryKind.DEAD_PRIMARY), before=promote_by_hand)
    assert fleet.writable() == ["b"]
    assert fleet.published == ([key("b")] if received == 100 else []), recovery.error


def test_record_names_the_exceptions_that_it_used() -> None:
    (waiver,) = run(fleet_of(primary(), replica("a")), recovery_of(RecoveryKind.DEAD_PRIMARY)).waivers
    assert waiver.startswith("p:3306 may still be writable")


@pytest.mark.parametrize(
    ("change", "other", "refusal"),
    [
        (change_of(primary(), SetReadOnly(False)), PROMOTED, "a:3306 is writable"),
        (change_of(primary(), SetReadOnly(False)), replica("a", 110, executed=100), "which p:3306 lacks"),
        (change_of(replica("a"), ResetReplica()), replica("a", 110, executed=100), "in its relay log"),
    ],
)
def test_guards_apply_to_a_change_that_was_planned_before(change: Recovery, other: Instance, refusal: str) -> None:
    fleet = fleet_of(primary(reading=READ, read_only=True), other)
    assert refusal in run(fleet, change).error
    assert not fleet.statements


@pytest.mark.parametrize("rule", [PromotionRule.NEUTRAL, PromotionRule.PREFER])
def test_choice_counts_the_replicas_that_it_would_lose(rule: PromotionRule) -> None:
    errant = f"{replica('a').server_uuid}:1"
    nearest = replica("a", executed_gtid_set=f"{gtids(100)},{errant}", purged_gtid_set=errant, promotion_rule=rule)
    plan = planned(primary(), nearest, replica("b", data_center="west"), replica("c", data_center="west"))
    assert (plan.successor, plan.lost_replicas) == (key("b"), ())


def test_plan_for_a_busy_primary_allows_for_replicas_that_were_read_later() -> None:
    servers = primary(reading=READ), live("a", received=105), live("b", received=110)
    for kind in (RecoveryKind.SWITCHOVER, RecoveryKind.FORCED_TAKEOVER):
        plan = planned(*servers, kind=kind, target=key("a"), policy=Policy(loss_rule=LossRule.LOSSLESS))
        assert plan.successor == key("a"), plan.refusal_reason


def test_candidate_that_restarts_writable_and_without_its_last_transactions_is_not_published() -> None:
    fleet, journal = fleet_of(primary(), replica("a"), replica("b")), Journal(recovery_of(RecoveryKind.DEAD_PRIMARY))
    machine = RecoveryMachine(journal.recovery)
    with pytest.raises(Crash):
        drive(machine, machine.start(fleet.snapshot(), NOW), journal, fleet, commands=4)
    fleet.servers[key("a")] = replica("a", 90, read_only=False, uptime=timedelta())
    machine = RecoveryMachine(replace(journal.recovery, start_time=NOW - timedelta(minutes=1)))
    drive(machine, resumed(machine, fleet.snapshot()), journal, fleet)
    assert (fleet.writable(), fleet.published) == (["b"], [key("b")])


def test_preferred_replica_that_refuses_its_promotion_after_it_caught_up_is_not_chosen_again() -> None:
    fleet = fleet_of(primary(), replica("a", data_center="west"), replica("b", 90, promotion_rule=PromotionRule.PREFER))
    fleet.refuse_promotion.add(key("b"))
    assert run(fleet, recovery_of(RecoveryKind.DEAD_PRIMARY), commands=30).successor == key("a")


def test_transactions_that_only_the_replica_of_a_dead_replica_has_are_kept() -> None:
    fleet = fleet_of(primary(), replica("a"), replica("i", reading=UNREADABLE), replica("g", 110, source=key("i")))
    assert run(fleet, recovery_of(RecoveryKind.DEAD_PRIMARY)).successor == key("g")


def test_stale_former_primary_that_started_writable_is_not_adopted() -> None:
    former = replica("f", 10, read_only=False, channels=())
    assert planned(primary(), former, cluster=cluster_of(record=record_of(primary(), deposed=former))).successor is None


@pytest.mark.parametrize("role", REPLACED, ids=lambda role: str(role))
def test_failover_fences_a_replaced_member_that_is_writable_and_goes_on(role: Role) -> None:
    former = replica("f", 10, read_only=False, super_read_only=False, channels=())
    cluster = cluster_of(record=record_of(primary(), replica("a"), **{str(role): former}))
    plan = planned(primary(), replica("a"), former, cluster=cluster)

    assert plan.successor == key("a")
    (fence,) = (step for step in plan.steps if step.instance == former.key)
    assert (fence.kind, fence.undo) == (StepKind.FENCE, ()), "no rollback may make it writable again"


def test_replica_whose_promotion_was_refused_feeds_and_follows_the_next_candidate() -> None:
    topology = snapshot(primary(), replica("a", 110), replica("b", 100))
    plan = plan_recovery(Situation(Cluster(snapshot=topology), P, NOW, excluded={key("a"): "a privilege is missing"}))
    assert (plan.successor, plan.interim, plan.lost_replicas, plan.loss.gtid_set) == (key("b"), key("a"), (), "")


def with_local_writes(received: int, applied: int) -> Instance:
    state = MariadbGtidState(f"0-1-{applied}", f"0-1-{applied},0-99-105")
    return mariadb_replica("a", received, server_id=99, executed_gtid_set="0-99-105", mariadb_gtid_state=state)


def test_local_writes_on_mariadb_do_not_hide_a_relay_log() -> None:
    assert has_applied_relay_log(with_local_writes(103, 100), P) is False
    assert has_applied_relay_log(with_relay_log_applied(with_local_writes(103, 100)), P)


def test_local_writes_on_mariadb_are_neither_progress_nor_loss() -> None:
    plan = planned(mariadb_primary(), with_local_writes(98, 98), mariadb_replica("b", 100))
    assert (plan.successor, plan.loss.gtid_set) == (key("b"), "")


@pytest.mark.parametrize(("sql_state", "is_refused"), [(ThreadState.OFF, True), (ThreadState.ON, False)])
def test_start_that_would_delete_the_only_copy_on_mariadb_is_refused(sql_state: ThreadState, is_refused: bool) -> None:
    holder = StopReplica().apply(replace(mariadb_replica("a", 110), executed_gtid_set="0-1-100"))
    holder = replace(holder, channels=(replace(holder.channels[0], sql_state=sql_state),))
    machine = RecoveryMachine(recovery_of(RecoveryKind.DEAD_PRIMARY))
    machine.observe((), snapshot(mariadb_primary(), holder), NOW)
    restore = make_step(holder, StepKind.RESTORE, [StartReplica(Threads.IO)])
    assert machine.find_servers_to_read(restore) == [holder]
    refusal = machine.check_guards(restore)
    assert (refusal is not None and "RELAY_LOG_POS" in refusal.error) is is_refused


def test_privileged_writes_on_a_mariadb_replica_are_stopped_and_do_not_cost_the_failover() -> None:
    written = replace(with_local_writes(100, 100), read_only_write_time=NOW)
    assert planned(mariadb_primary(), written, mariadb_replica("b", 100)).successor == key("b")


def test_refused_adoption_names_what_the_promoted_replica_lacks() -> None:
    promoted = replica("a", 90, channels=(), read_only=False, super_read_only=False)
    plan = planned(primary(), promoted, replica("b"), target=promoted.key, automatic=True)
    assert plan.refusal_reason.startswith(f"b:3306 has {primary().server_uuid}:91-100, which a:3306 lacks")
