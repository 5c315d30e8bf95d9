"""Replicas of a source nobody reaches connect anew: who, how often, and what is waited for afterwards."""

from copy import replace
from datetime import timedelta
from typing import Any, Final

from lab.nodes.registry_items import setting_item
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.finding import BlockerKind, ConsensusLeader, Finding
from services.recovery.core.model.recovery import JournalRecord, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind
from services.recovery.core.procedures.engine.dry_run import plan
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.core.rules.decision.earlier_recoveries import PAUSE
from services.recovery.core.rules.decision.gates import find_first_blocker
from services.recovery.core.rules.decision.registry_gates import GateContext
from services.shared.registry.items import Registry
from services.shared.registry.policy import effective_policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from tests.support.recovery.driven import Journal, drive
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    UNREADABLE,
    P,
    cluster_of,
    hosts,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    replica,
)

RECONNECT: Final = RecoveryKind.RECONNECT
LAGS: Final = Finding(
    CLUSTER,
    "shop",
    P,
    FindingKind.UNREACHABLE_PRIMARY_WITH_LAGGING_REPLICAS,
    actionable=False,
    connection_test_time=NOW - timedelta(minutes=10),
)
DEAD: Final = replace(LAGS, kind=FindingKind.DEAD_PRIMARY, actionable=True, connection_test_time=None)


def receiving(name: str, **facts: Any) -> Instance:
    return replica(name, io_state=ThreadState.ON, **facts)


def test_all_replicas_that_claim_to_receive_connect_anew_at_once() -> None:
    stopped, unread = replica("c", io_state=ThreadState.OFF), receiving("d", reading=UNREADABLE)
    over = FakeFleet(primary(), receiving("a"), receiving("b"), stopped, unread)
    machine = RecoveryMachine(Recovery("r-1", RECONNECT, CLUSTER, P, start_time=NOW, fencing_token=7))
    journal = Journal(machine.recovery)
    actions = machine.start(over.snapshot(), NOW)
    assert [command.step.statements for command in actions.commands] == [
        ("STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD")
    ] * 2
    drive(machine, actions, journal, over)
    assert machine.recovery.state is RecoveryState.SUCCEEDED
    assert over.statements == [("a", StepKind.RECONNECT), ("b", StepKind.RECONNECT)]
    assert not machine.recovery.counts_as_promotion


def test_one_that_cannot_does_not_keep_the_others_from_it() -> None:
    over = FakeFleet(primary(), receiving("a"), receiving("b"))
    over.dead.add(key("a"))
    machine = RecoveryMachine(Recovery("r-1", RECONNECT, CLUSTER, P, start_time=NOW, fencing_token=7))
    drive(machine, machine.start(over.snapshot(), NOW), Journal(machine.recovery), over)
    assert machine.recovery.state is RecoveryState.SUCCEEDED
    over = FakeFleet(primary(), receiving("a"), receiving("b"))
    over.dead |= {key("a"), key("b")}
    machine = RecoveryMachine(Recovery("r-2", RECONNECT, CLUSTER, P, start_time=NOW, fencing_token=8))
    drive(machine, machine.start(over.snapshot(), NOW), Journal(machine.recovery), over)
    assert machine.recovery.state is RecoveryState.FAILED
    assert "b:3306: connection refused" in machine.recovery.error


def test_mariadb_replica_with_a_backlog_reconnects_only_while_its_applier_runs() -> None:
    applies = mariadb_replica("b", executed=90, io_state=ThreadState.ON)
    receives = mariadb_replica("a", executed=90, io_state=ThreadState.ON, sql_state=ThreadState.OFF)
    made = plan(Situation(cluster_of(mariadb_primary(), receives, applies), P, NOW, kind=RECONNECT))
    assert hosts(made, StepKind.RECONNECT) == ["b"]
    made = plan(Situation(cluster_of(mariadb_primary(), receives), P, NOW, kind=RECONNECT))
    assert made.successor is None
    assert "delete its relay log" in made.candidates[0].reason


def restarted(ago: timedelta, *, number: int = 1, failed: Any = P, replicas: tuple[str, ...] = ("a",)) -> JournalRecord:
    steps = tuple(Step(place, StepKind.RECONNECT, key(name)) for place, name in enumerate(replicas, start=1))
    recovery = Recovery(
        f"r-{number}", RECONNECT, CLUSTER, failed, state=RecoveryState.SUCCEEDED, steps=steps, successor=None
    )
    return JournalRecord(recovery, False, 7, number, close_time=NOW - ago)


def ask(finding: Finding, *records: JournalRecord, registry: Registry | None = None) -> BlockerKind | None:
    policy = effective_policy(Registry(), CLUSTER)
    leads = ConsensusLeader("node1", "n1:14053", local=True)
    seen = GateContext(cluster_of(policy=policy), leads, True, records, NOW, registry=registry or Registry())
    blocked = find_first_blocker(finding, seen)
    return blocked.blocker if blocked else None


SECOND: Final = timedelta(seconds=1)


def test_restarts_keep_their_distance_which_grows_while_they_change_nothing() -> None:
    assert ask(LAGS) is None
    assert ask(LAGS, restarted(PAUSE - SECOND)) is BlockerKind.ANTI_FLAPPING
    assert ask(LAGS, restarted(PAUSE)) is None
    twice = (restarted(PAUSE, number=2), restarted(3 * PAUSE, number=1))
    assert ask(LAGS, *twice) is BlockerKind.ANTI_FLAPPING
    assert ask(replace(LAGS, connection_test_time=NOW - SECOND), *twice) is None, "a new finding begins anew"


def test_a_replica_that_was_just_restarted_restarts_none_of_its_own() -> None:
    below = replace(LAGS, instance=key("a"), kind=FindingKind.UNREACHABLE_INTERMEDIATE_WITH_LAGGING_REPLICAS)
    assert ask(below, restarted(SECOND)) is BlockerKind.ANTI_FLAPPING
    assert ask(below, restarted(SECOND, replicas=("b",))) is None


def test_restart_does_not_delay_a_failover() -> None:
    assert ask(DEAD, restarted(SECOND)) is None


def test_the_off_switch_holds_for_restarts() -> None:
    off = Registry(settings={"recoveries": setting_item("recoveries", "off")})
    assert ask(LAGS, registry=off) is BlockerKind.RECOVERIES_DISABLED
