"""A published primary that came back read-only from a restart: when it is made writable, and when it is left so."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from lab.eventually import eventually
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import LossState, PlanRefusal
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.recovery.core.procedures.repair.reopen import plan_writable
from services.shared.registry.policy import Policy
from services.shared.topology.channel import BinlogPosition, ChannelSettings, ThreadState
from services.shared.topology.instance import Downtime, Instance
from services.shared.topology.server import Flavor, SemiSync, ServerSettings
from tests.support.recovery.driven import Journal, drive
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node, quiet, running
from tests.support.recovery.topologies import (
    CLUSTER,
    NOW,
    PROCESS,
    READ,
    UNREADABLE,
    P,
    cluster_of,
    gtids,
    hosts,
    key,
    planned,
    primary,
    record_of,
    replica,
)

RESTARTED = replica("a", channels=(), reading=READ)
"""The published primary, read-only."""
FOLLOWS: dict[str, Any] = {"source": key("a"), "io_state": ThreadState.ON}
FOLLOWER = replica("b", **FOLLOWS)
FORMER = primary(reading=READ)
RECORD = record_of(replace(RESTARTED, process=PROCESS - 60), FOLLOWER, deposed=FORMER)


async def recovered(fleet: FakeFleet) -> list[RecoveryKind]:
    """Return what a node does until the primary is the only writer."""
    async with running(Node(fleet, planning=Policy(rejoin_automatically=False))) as node:
        node.publish(RECORD)

        async def settled() -> bool:
            node.echo()
            node.probe()
            await quiet(node)
            return fleet.writable() == ["a"]

        await eventually(settled, within=10)
        return [record.recovery.kind for record in node.consensus.records.values()][:2]


async def test_restarted_primary_takes_writes_again() -> None:
    assert await recovered(FakeFleet(RESTARTED, FOLLOWER)) == [RecoveryKind.RESTARTED_PRIMARY]


async def test_former_primary_that_was_started_writable_beside_it_is_fenced_first() -> None:
    fleet = FakeFleet(RESTARTED, FOLLOWER, FORMER)
    assert await recovered(fleet) == [RecoveryKind.FENCE, RecoveryKind.RESTARTED_PRIMARY]


async def test_channels_that_a_power_cut_has_restored_do_not_move_the_role() -> None:
    follower = replica("b", io_state=ThreadState.ON)
    ahead = f"{gtids(100)},{RESTARTED.server_uuid}:1"
    fleet = FakeFleet(replace(RESTARTED, channels=follower.channels, executed_gtid_set=ahead), follower, FORMER)
    assert await recovered(fleet) == [RecoveryKind.FENCE, RecoveryKind.RESTARTED_PRIMARY]
    assert ("a", StepKind.DETACH) in fleet.statements


def test_policy_keeps_a_restarted_primary_read_only() -> None:
    policy = Policy(reopen_restarted_primary=False)
    plan = planned(RESTARTED, kind=RecoveryKind.RESTARTED_PRIMARY, failed=key("a"), policy=policy)
    assert plan.refusal is PlanRefusal.NOT_ENABLED


def test_channel_from_outside_is_never_removed_and_that_of_a_co_primary_stays() -> None:
    importing = replica("a", source=key("elsewhere"))
    assert "replicates from elsewhere:3306" in why_not_reopened(importing)
    servers = (replica("a", source=key("b")), replace(FOLLOWER, server_uuid="partner"))
    for partner, detached in (("partner", []), ("", ["a"])):
        cluster = cluster_of(record=replace(record_of(*servers), partner=partner))
        plan = planned(*servers, kind=RecoveryKind.RESTARTED_PRIMARY, failed=key("a"), cluster=cluster)
        assert (plan.successor, hosts(plan, StepKind.DETACH)) == (key("a"), detached)


def why_not_reopened(*servers: Instance) -> str:
    return planned(*servers, kind=RecoveryKind.RESTARTED_PRIMARY, failed=key("a")).refusal_reason


OWN = replace(FORMER, read_only=True, executed_gtid_set=f"{gtids(105)}")
DOUBTS = [
    pytest.param((FOLLOWER,), None, id="its replica follows it"),
    pytest.param((), None, id="it is alone"),
    pytest.param((OWN,), None, id="a former primary has transactions of its own, which are recorded"),
    pytest.param((replace(FOLLOWER, reading=UNREADABLE, read_only=False),), None, id="a dead server says nothing"),
    pytest.param((replica("b", **FOLLOWS, read_only=False),), None, id="a replica lacks the setting"),
    pytest.param((replica("b", channels=(), read_only=False),), "b:3306 is writable", id="another one takes writes"),
    pytest.param((replica("b", 101, **FOLLOWS),), "which a:3306 lacks", id="a replica has what it lacks"),
    pytest.param((replica("b", source=P), OWN), None, id="where replicas point does not matter"),
]


@pytest.mark.parametrize(("others", "doubt"), DOUBTS)
def test_restarted_primary_is_the_primary_unless(others: tuple[Instance, ...], doubt: str | None) -> None:
    found = why_not_reopened(RESTARTED, *others) or None
    assert (found is None) if doubt is None else (found is not None and doubt in found)


def test_mariadb_positions_are_compared_by_who_wrote_them() -> None:
    facts: dict[str, Any] = {"flavor": Flavor.MARIADB, "version": "10.11.6-MariaDB"}
    present = replace(RESTARTED, executed_gtid_set="0-1-100", **facts)
    own = replace(OWN, server_id=7, executed_gtid_set="0-7-105", **facts)
    assert not why_not_reopened(present, own)
    assert why_not_reopened(present, replace(own, executed_gtid_set=f"0-{present.server_id}-105"))


def test_plan_says_what_a_restart_may_have_lost() -> None:
    durable = ServerSettings(sync_binlog=1, flush_log_at_commit=3)
    asked: dict[str, Any] = {"kind": RecoveryKind.RESTARTED_PRIMARY, "failed": key("a")}
    assert planned(replace(RESTARTED, settings=durable), **asked).loss.state is LossState.PROVEN_NONE
    assert planned(RESTARTED, **asked).loss.state is LossState.UNKNOWN
    refused = planned(replace(RESTARTED, read_only=False), **asked)
    assert refused.refusal is PlanRefusal.NOTHING_TO_DO


WAITING = replace(
    RESTARTED,
    uptime=timedelta(seconds=5),
    binlog_position=BinlogPosition("binlog.000002", 4),
    semi_sync=SemiSync(source_enabled=True),
)
PAUSING = replica(
    "b",
    source=key("a"),
    io_errno=2003,
    read_position=BinlogPosition("binlog.000001", 900),
    settings=ChannelSettings(connect_retry=timedelta(minutes=1)),
    semi_sync=SemiSync(replica_enabled=True),
)
STOPPED = replace(PAUSING, channels=(replace(PAUSING.channels[0], io_state=ThreadState.OFF),))
INTERRUPTED = Step(1, StepKind.RECONNECT, PAUSING.key, state=StepState.UNKNOWN)
PAUSES: dict[str, tuple[Instance, Instance, dict[str, Any], bool]] = {
    "commits would wait for it": (WAITING, PAUSING, {}, True),
    "commits do not wait": (replace(WAITING, semi_sync=SemiSync()), PAUSING, {}, False),
    "it does not acknowledge": (WAITING, replace(PAUSING, semi_sync=SemiSync()), {}, False),
    "it is in downtime": (WAITING, replace(PAUSING, downtime=Downtime("ann", "test", NOW)), {}, False),
    "the policy forbids it": (WAITING, PAUSING, {"policy": Policy(start_stopped_replication=False)}, False),
    "an operator has stopped it": (WAITING, STOPPED, {}, False),
    "a former leader has stopped it": (WAITING, STOPPED, {"steps": (INTERRUPTED,)}, True),
    "a former leader has reconnected it": (
        WAITING, PAUSING, {"steps": (replace(INTERRUPTED, state=StepState.DONE),)}, False,
    ),
}  # fmt: skip


@pytest.mark.parametrize(("source", "pausing", "facts", "reconnects"), PAUSES.values(), ids=PAUSES)
def test_reopening_ends_the_pause_of_a_replica(
    source: Instance, pausing: Instance, facts: dict[str, Any], reconnects: bool
) -> None:
    cluster = cluster_of(source, pausing, record=record_of(source, pausing), policy=facts.get("policy", Policy()))
    situation = Situation(cluster, source.key, NOW, RecoveryKind.RESTARTED_PRIMARY, steps=facts.get("steps", ()))
    plan = plan_writable(situation)
    assert (plan.successor, hosts(plan, StepKind.RECONNECT)) == (source.key, ["b"] if reconnects else [])


def test_failed_reconnection_does_not_keep_the_primary_read_only() -> None:
    fleet = FakeFleet(WAITING, PAUSING)
    fleet.dead.add(PAUSING.key)
    recovery = Recovery("r-1", RecoveryKind.RESTARTED_PRIMARY, CLUSTER, WAITING.key, start_time=NOW, fencing_token=7)
    machine = RecoveryMachine(recovery, cluster=cluster_of(record=record_of(WAITING, PAUSING)))
    drive(machine, machine.start(fleet.snapshot(), NOW), Journal(recovery), fleet)
    reconnection = machine.recovery.last_step(StepKind.RECONNECT)
    assert reconnection is not None
    assert (reconnection.state, machine.recovery.state) == (StepState.FAILED, RecoveryState.SUCCEEDED)
