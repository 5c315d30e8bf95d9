"""Replicas with several sources: what counts of what they have, and when they are promoted."""

from copy import replace
from datetime import timedelta

import pytest

from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.plan import Refusal
from services.recovery.core.model.servers.positions import find_gtids_from_other_sources
from services.recovery.core.model.step import RecoveryKind, StepKind
from services.recovery.core.model.steps.repoint import RepointCommand, repoint_step
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.execute.mysql.adapter import MysqlExecutor
from services.recovery.execute.settings import ExecutorSettings, StepLimits
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.gtid import MariadbGtidSet, MysqlGtidSet
from services.shared.topology.instance import Instance
from tests.support.mysql_stand_in import Answer, mysql_stand_in
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.topologies import (
    READ,
    RECOVERY,
    P,
    cluster_of,
    gtids,
    hosts,
    key,
    mariadb_replica,
    names,
    planned,
    primary,
    record_of,
    replica,
    uuid,
)

Q = 7
"""Server `q`, the other source, writes under the UUID of this number."""


PERIOD = timedelta(seconds=1)


def with_two(one: Instance, *, executed: str, received_from_q: str = "") -> Instance:
    """Return a replica of `p` that reads from `q` as well."""
    second = ReplicationChannel(
        key("q"), "other", source_uuid=uuid(Q), gtid_positioning=True, received_gtid_set=received_from_q
    )
    return replace(one, channels=(*one.channels, second), executed_gtid_set=executed)


@pytest.mark.parametrize(
    ("executed", "received_from_q", "known", "foreign"),
    [
        pytest.param([gtids(100), gtids(50, of=Q)], "", gtids(100), gtids(50, of=Q), id="written by the other source"),
        pytest.param([gtids(100), gtids(9, of=5)], "", gtids(100), gtids(9, of=5), id="by a former primary of that"),
        pytest.param([gtids(101)], "", gtids(100), "", id="newer than what the source was last seen with"),
        pytest.param(
            [gtids(100), gtids(50, of=Q)],
            gtids(50, of=Q),
            f"{gtids(100)},{gtids(20, of=Q)}",
            f"{uuid(Q)}:21-50",
            id="the source has some of it from a time when it followed the other one",
        ),
        pytest.param([gtids(101)], gtids(101), gtids(100), "", id="its own transactions may come by the other one"),
    ],
)
def test_what_came_from_other_sources(executed: list[str], received_from_q: str, known: str, foreign: str) -> None:
    both = with_two(replica("m", 100), executed=",".join(executed), received_from_q=received_from_q)
    assert find_gtids_from_other_sources(both, P, (MysqlGtidSet.parse(known),)) == MysqlGtidSet.parse(foreign)
    assert not find_gtids_from_other_sources(replica("a"), P, ()), "with one source there is nothing to tell apart"


def test_mariadb_sources_write_in_domains_of_their_own() -> None:
    both = with_two(mariadb_replica("m"), executed="0-1-100,7-7-50")
    foreign = find_gtids_from_other_sources(both, P, (MariadbGtidSet.parse("0-1-90"),))
    assert foreign == MariadbGtidSet.parse("7-7-50")


def test_replica_with_two_sources_follows_the_successor_by_one_channel() -> None:
    both = with_two(replica("m", 100), executed=f"{gtids(100)},{gtids(50, of=Q)}")
    made = planned(primary(), replica("a", 100), both)
    assert (made.successor, made.lost_replicas, made.loss.gtid_set) == (key("a"), (), "")
    (moved,) = [step for step in made.steps if step.kind is StepKind.REPOINT]
    assert all(statement.endswith("FOR CHANNEL ''") for statement in moved.statements)


def test_replica_with_two_sources_is_promoted_only_if_nothing_else_is_left_and_a_person_wants_it() -> None:
    both = with_two(replica("m", 100), executed=f"{gtids(100)},{gtids(50, of=Q)}")
    automatic = planned(primary(), both)
    assert (automatic.successor, automatic.candidates[0].refusal) == (None, Refusal.MULTI_SOURCE)
    assert "a forced failover promotes m:3306 anyway" in automatic.refusal_reason
    assert planned(primary(), both, kind=RecoveryKind.FORCED_FAILOVER).successor == key("m")
    other = replica("z", 90, log_bin=False)
    assert planned(primary(), both, other, kind=RecoveryKind.FORCED_FAILOVER).successor == key("z")


def test_replica_with_two_sources_leaves_a_dead_intermediate_by_one_channel() -> None:
    alive = primary(reading=READ)
    dead = replica("i", 100, reading=primary().reading)
    below = with_two(replica("m", 100, source=key("i")), executed=f"{gtids(100)},{gtids(50, of=Q)}")
    made = planned(alive, dead, replica("s", 100), below, failed=key("i"), kind=RecoveryKind.DEAD_INTERMEDIATE)
    assert names(made.lost_replicas) == []
    assert hosts(made, StepKind.REPOINT) in (["m"], ["m>s"], ["m>p"])


def test_one_channel_is_moved_by_hand_although_the_replica_has_more_than_its_new_source() -> None:
    both = with_two(
        replica("m", io_state=ThreadState.ON, heartbeat_period=PERIOD), executed=f"{gtids(100)},{gtids(50, of=Q)}"
    )
    both = replace(both, channels=(both.channels[0], replace(both.channels[1], heartbeat_period=PERIOD)))
    request = ChangeRequest(ChangeKind.RELOCATE, key("m"), key("a"), channel="")
    plan = plan_change(
        ChangeContext(
            cluster_of(primary(reading=READ), replica("a", io_state=ThreadState.ON), both, record=record_of(primary())),
            request,
        )
    )
    assert plan.refusal is None, plan.refusal_reason
    assert all("FOR CHANNEL ''" in statement for statement in plan.steps[0].statements)


def _replica_of_two(statement: str) -> Answer:
    """Return the answers of a MySQL 5.7 replica whose channel `a` has the failed primary as source."""
    if "GET_LOCK" in statement:
        return [{"got": 1, "holder": None, "mine": 1}]
    if statement.startswith("SELECT @@GLOBAL."):
        names = [each.rpartition(" AS ")[2] for each in statement.removeprefix("SELECT ").split(", ")]
        return [{**dict.fromkeys(names, ""), "server_id": "7", "read_only": "1", "super_read_only": "1"}]
    if statement.startswith("SHOW SLAVE STATUS"):
        channel = {"Slave_IO_Running": "Yes", "Slave_SQL_Running": "Yes", "Auto_Position": "1", "Master_Port": "3306"}
        return [
            {**channel, "Channel_Name": name, "Master_Host": host} for name, host in (("a", P.host), ("b", "other"))
        ]
    if "applier_status_by_coordinator" in statement:
        return [{"channel": "a", "id": 11}, {"channel": "b", "id": 12}]
    return [] if statement.startswith(("SELECT", "SHOW")) else None


async def test_repoint_leaves_the_applier_of_another_source_alone() -> None:
    with mysql_stand_in(_replica_of_two, "5.7.44") as server:
        known = replace(replica("r"), key=server.key, version="5.7.44")
        executor = MysqlExecutor(ExecutorSettings(ConnectionSettings("user", ""), StepLimits(connect_wait=timedelta())))
        known = await executor.read(known)
        recovery = replace(RECOVERY, successor=key("a"))
        command = RepointCommand(repoint_step(known, P, key("a"), key("a")), recovery, known)
        await executor.execute(command, FakeLease(7, renewed=timedelta(hours=1)).guard())
        executor.stop()
    assert [each for each in server.statements if each.startswith("KILL")] == ["KILL 11"]
