from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRefusal, ChangeRequest
from services.recovery.core.model.operations import (
    ChangeSource,
    ExpectSource,
    PositionOf,
    SetSemiSync,
    WaitForPosition,
    WaitForTransactions,
)
from services.recovery.core.model.step import Step
from services.recovery.core.procedures.changes.context import ChangeContext, group_servers_to_read
from services.recovery.core.procedures.changes.procedure import plan_change
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import GroupMember, GroupMemberRole, GroupState
from tests.support.recovery.topologies import (
    READ,
    UNREADABLE,
    P,
    cluster_of,
    gtids,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
    snapshot,
    uuid,
)

PERIOD = timedelta(seconds=1)


def running(name: str, received: int = 100, **changes: Any) -> Instance:
    """Return a replica that replicates and whose channel was read in full."""
    return replica(name, received, **{"io_state": ThreadState.ON, "heartbeat_period": PERIOD, **changes})


def planned(*instances: Instance, kind: ChangeKind = ChangeKind.RELOCATE, of: str = "a", **facts: Any) -> ChangePlan:
    target = facts.pop("target", "b" if kind is ChangeKind.RELOCATE else None)
    request = ChangeRequest(kind, key(of), key(target) if target else None, **facts)
    return plan_change(ChangeContext(cluster_of(*instances, record=record_of(primary())), request))


ALIVE = primary(reading=READ)


def host_of(step: Step) -> str:
    assert step.instance is not None
    return step.instance.host


def positions_of(step: Step) -> list[PositionOf | None]:
    """Return where a re-point reads its position, and where its undo does."""
    return [change.position_of for change in (*step.operations, *step.undo) if isinstance(change, ChangeSource)]


def test_replica_moves_below_its_sibling_with_what_undoes_it() -> None:
    plan = planned(ALIVE, running("a"), running("b"))
    (step,) = plan.steps
    assert step.statements == (
        "STOP REPLICA",
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'b', SOURCE_PORT = 3306, SOURCE_AUTO_POSITION = 1,"
        " SOURCE_HEARTBEAT_PERIOD = 1.000 FOR CHANNEL ''",
        "START REPLICA",
    )
    assert step.undo_statements == (
        "STOP REPLICA",
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'p', SOURCE_PORT = 3306, SOURCE_AUTO_POSITION = 1,"
        " SOURCE_HEARTBEAT_PERIOD = 1.000 FOR CHANNEL ''",
        "START REPLICA",
    )
    assert (step.source, step.get_operations(ExpectSource)[0].source, plan.target) == (key("b"), P, key("b"))


def test_replica_of_mariadb_stands_still_until_its_new_source_has_what_it_has() -> None:
    facts: dict[str, Any] = {"io_state": ThreadState.ON, "heartbeat_period": PERIOD}
    plan = planned(mariadb_primary(reading=READ), mariadb_replica("a", 100, **facts), mariadb_replica("b", 90, **facts))
    assert [(host_of(step), step.statements[:1]) for step in plan.steps] == [
        ("a", ("STOP ALL SLAVES",)),
        ("b", ()),
        ("a", ("STOP ALL SLAVES",)),
    ]
    assert plan.steps[1].get_operations(WaitForTransactions)[0].of == key("a")


REFUSED = [
    pytest.param([running("a"), running("b", reading=UNREADABLE)], ChangeRefusal.UNREACHABLE, id="target is dead"),
    pytest.param([running("a", reading=UNREADABLE), running("b")], ChangeRefusal.UNREACHABLE, id="replica is dead"),
    pytest.param([running("a", channels=()), running("b")], ChangeRefusal.NOT_A_REPLICA, id="no replica"),
    pytest.param([running("a", source=key("b")), running("b")], ChangeRefusal.NOTHING_TO_DO, id="there already"),
    pytest.param([running("a"), running("b", source=key("a"))], ChangeRefusal.SOURCE_IS_DESCENDANT, id="a ring"),
    pytest.param([running("a"), running("b", log_bin=False)], ChangeRefusal.CANNOT_REPLICATE_FROM, id="no binlog"),
    pytest.param([running("a"), running("b", version="9.7.0")], ChangeRefusal.CANNOT_REPLICATE_FROM, id="version"),
    pytest.param(
        [running("a", gtid_positioning=False), running("b", source=key("c")), running("c")],
        ChangeRefusal.NO_GTID,
        id="positions mean nothing there",
    ),
    pytest.param(
        [running("a", gtid_positioning=False), running("b", read_only=False)],
        ChangeRefusal.WRITABLE,
        id="positions, and a sibling that takes writes",
    ),
    pytest.param(
        [running("a", gtid_positioning=False), running("b", io_state=ThreadState.OFF)],
        ChangeRefusal.NOT_A_REPLICA,
        id="positions, and a sibling that stands still",
    ),
    pytest.param([running("a"), running("b", gtid_mode="OFF")], ChangeRefusal.NO_GTID, id="target without GTID"),
    pytest.param([running("a", heartbeat_period=None), running("b")], ChangeRefusal.SETTING_LOST, id="setting"),
    pytest.param([running("a", 90), running("b", purged_gtid_set=gtids(95))], ChangeRefusal.PURGED, id="purged"),
    pytest.param(
        [running("a", executed_gtid_set=f"{gtids(100)},{uuid(99)}:1"), running("b")],
        ChangeRefusal.ERRANT_GTID,
        id="errant",
    ),
    pytest.param(
        [running("a", executed_gtid_set="no set"), running("b")], ChangeRefusal.POSITION_UNKNOWN, id="position unknown"
    ),
    pytest.param(
        [running("a", group=GroupState("g", role=GroupMemberRole.SECONDARY)), running("b")],
        ChangeRefusal.GROUP_MEMBER,
        id="group secondary",
    ),
    pytest.param(
        [
            running("a", group=GroupState("g", role=GroupMemberRole.PRIMARY, members=(GroupMember(key("b")),))),
            running("b"),
        ],
        ChangeRefusal.GROUP_MEMBER,
        id="group primary below its own group",
    ),
    pytest.param(
        [
            running("a", channels=(ReplicationChannel(P, "x"), ReplicationChannel(key("q"), "y"))),
            running("b"),
        ],
        ChangeRefusal.CHANNEL_NOT_NAMED,
        id="several channels",
    ),
]


@pytest.mark.parametrize(("instances", "refusal"), REFUSED)
def test_move_that_must_not_be_is_refused_by_name(instances: list[Instance], refusal: ChangeRefusal) -> None:
    plan = planned(ALIVE, *instances)
    assert (plan.refusal, plan.steps) == (refusal, ()), plan.refusal_reason
    assert plan.refusal_reason
    assert "{" not in plan.refusal_reason, "every name is filled in"


def test_replica_without_gtid_moves_below_its_sibling_where_both_stand_still_at_one_place() -> None:
    plan = planned(ALIVE, running("a", gtid_positioning=False), running("b", gtid_positioning=False))
    assert [(host_of(step), step.statements) for step in plan.steps] == [
        ("b", ("STOP REPLICA",)),
        ("a", ()),
        ("a", ("STOP REPLICA",)),
        ("b", ("START REPLICA UNTIL SOURCE_LOG_FILE = '<file>', SOURCE_LOG_POS = <position>",)),
        (
            "a",
            (
                "STOP REPLICA",
                "CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'b', SOURCE_PORT = 3306, SOURCE_LOG_FILE = '<file>',"
                " SOURCE_LOG_POS = <position>, SOURCE_AUTO_POSITION = 0, SOURCE_HEARTBEAT_PERIOD = 1.000"
                " FOR CHANNEL ''",
                "START REPLICA",
            ),
        ),
        ("b", ("START REPLICA",)),
    ]
    move = plan.steps[4]
    assert positions_of(move) == [PositionOf(key("b"), own_log=True), PositionOf(key("b"))]


def test_replica_without_gtid_moves_up_from_where_its_source_stands() -> None:
    lower = running("a", source=key("b"), gtid_positioning=False)
    plan = planned(ALIVE, lower, running("b", gtid_positioning=False), kind=ChangeKind.MOVE_UP)
    assert [host_of(step) for step in plan.steps] == ["b", "a", "a", "b"]
    wait, move = plan.steps[1:3]
    assert wait.get_operations(WaitForPosition)[0].position_of == PositionOf(key("b"), own_log=True)
    assert (move.source, positions_of(move)) == (P, [PositionOf(key("b")), PositionOf(key("b"), own_log=True)])


def test_replica_that_is_ahead_of_its_new_source_is_not_errant() -> None:
    """What the one above the new source has, that one will have."""
    ahead = planned(primary(reading=READ, executed_gtid_set=gtids(120)), running("a", 110), running("b", 90))
    assert ahead.refusal is None


def test_all_replicas_move_but_those_that_cannot() -> None:
    instances = [running("a"), running("b"), running("c", gtid_positioning=False), running("d", reading=UNREADABLE)]
    plan = planned(ALIVE, *instances, kind=ChangeKind.RELOCATE_REPLICAS, of="p", target="b")
    assert [(step.lane, host_of(step)) for step in plan.steps] == [(1, "a")]
    assert [(left.instance.host, left.refusal) for left in plan.left_out] == [
        ("c", ChangeRefusal.NO_GTID),
        ("d", ChangeRefusal.UNREACHABLE),
    ]
    only = planned(ALIVE, *instances, kind=ChangeKind.RELOCATE_REPLICAS, of="p", target="b", pattern="c:")
    assert (only.refusal, [left.instance.host for left in only.left_out]) == (ChangeRefusal.NO_GTID, ["c"])
    nobody = planned(ALIVE, *instances, kind=ChangeKind.RELOCATE_REPLICAS, of="p", target="b", pattern="zzz")
    assert nobody.refusal is ChangeRefusal.NO_REPLICAS


def test_replicas_of_a_dead_source_move_as_well() -> None:
    plan = planned(primary(), running("a"), running("b"), kind=ChangeKind.RELOCATE_REPLICAS, of="p", target="b")
    assert [host_of(step) for step in plan.steps] == ["a"]


LAST_COPY = [
    pytest.param(ChangeKind.RELOCATE, "b", id="relocate"),
    pytest.param(ChangeKind.REPOINT, None, id="repoint"),
    pytest.param(ChangeKind.DETACH, None, id="detach"),
]


@pytest.mark.parametrize(("kind", "target"), LAST_COPY)
def test_relay_log_with_the_last_copy_of_a_transaction_is_not_deleted(kind: ChangeKind, target: str | None) -> None:
    behind = running("a", 110, executed=100)
    refused = planned(primary(), behind, running("b"), kind=kind, target=target)
    assert refused.refusal is ChangeRefusal.RELAY_LOG_NEEDED
    assert f"{uuid(1)}:101-110" in refused.refusal_reason
    source = replace(ALIVE, executed_gtid_set=gtids(110))
    assert planned(source, behind, running("b"), kind=kind, target=target).refusal is None, "its source has it"
    assert planned(primary(), behind, running("b", 110), kind=kind, target=target).refusal is None, "a sibling has it"


def test_siblings_are_taken_each_in_a_lane_of_its_own() -> None:
    plan = planned(ALIVE, running("a"), running("b"), running("c"), kind=ChangeKind.TAKE_SIBLINGS)
    assert [(step.lane, host_of(step), step.source) for step in plan.steps] == [
        (1, "b", key("a")),
        (2, "c", key("a")),
    ]
    alone = planned(ALIVE, running("a"), kind=ChangeKind.TAKE_SIBLINGS)
    assert alone.refusal is ChangeRefusal.NO_REPLICAS


def moves(plan: ChangePlan) -> list[tuple[str, str]]:
    return [(host_of(step), step.source.host) for step in plan.steps if step.source]


def test_replica_and_its_source_are_swapped_in_one_lane() -> None:
    lower, kind = running("a", source=key("b")), ChangeKind.TAKE_SOURCE
    plan = planned(ALIVE, lower, running("b"), running("c", source=key("b")), kind=kind)
    assert (moves(plan), len(plan.lanes)) == ([("a", "p"), ("b", "a")], 1)
    assert "only a switchover" in planned(ALIVE, running("a"), kind=kind).refusal_reason
    unlogged = replace(lower, log_replica_updates=False)
    assert planned(ALIVE, unlogged, running("b"), kind=kind).refusal is ChangeRefusal.CANNOT_REPLICATE_FROM


def test_swap_keeps_the_last_semi_synchronous_replica() -> None:
    semi_sync = replace(ALIVE.semi_sync, source_enabled=True, replica_enabled=True)
    servers = replace(ALIVE, semi_sync=semi_sync, read_only=False), replace(running("b"), semi_sync=semi_sync)
    lower, kind = running("a", source=key("b")), ChangeKind.TAKE_SOURCE
    assert planned(*servers, lower, kind=kind).refusal is ChangeRefusal.TOO_FEW_ACKNOWLEDGE
    assert planned(*servers, replace(lower, semi_sync=semi_sync), kind=kind).refusal is None
    switched_off = replace(lower, semi_sync=replace(ALIVE.semi_sync, replica_enabled=False))
    first, *_ = planned(*servers, switched_off, kind=kind).steps
    assert (host_of(first), first.operations) == ("a", (SetSemiSync(replica=True),))


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"of": "b", "target": "a"}, id="relocate"),
        pytest.param({"kind": ChangeKind.TAKE_SIBLINGS}, id="take-siblings"),
        pytest.param({"kind": ChangeKind.RELOCATE_REPLICAS, "of": "p", "target": "a"}, id="relocate-replicas"),
        pytest.param({"kind": ChangeKind.REGROUP_REPLICAS, "of": "p"}, id="regroup"),
    ],
)
def test_last_semi_synchronous_replica_is_not_moved(change: dict[str, Any]) -> None:
    semi_sync = replace(ALIVE.semi_sync, source_enabled=True, replica_enabled=True)
    servers = replace(ALIVE, semi_sync=semi_sync, read_only=False), replace(running("b", 90), semi_sync=semi_sync)
    assert planned(*servers, running("a"), **change).refusal is ChangeRefusal.TOO_FEW_ACKNOWLEDGE
    assert planned(*servers, replace(running("a"), semi_sync=semi_sync), **change).refusal is None


@pytest.mark.parametrize(("kind", "name"), [(ChangeKind.TAKE_SOURCE, "a"), (ChangeKind.REGROUP_REPLICAS, "b")])
def test_sources_are_read_after_their_replicas(kind: ChangeKind, name: str) -> None:
    chain = snapshot(ALIVE, running("a", source=key("b")), running("b"))
    groups = group_servers_to_read(
        ChangeContext(
            cluster_of(*chain.instances.values(), record=record_of(primary())), ChangeRequest(kind, key(name))
        )
    )
    assert [[server.key.host for server in group] for group in groups] == [["a"], ["b"], ["p"]]


@pytest.mark.parametrize(
    ("source", "newest", "expected"),
    [
        pytest.param(primary(), running("c"), [("a", "c"), ("b", "c")], id="most-advanced"),
        pytest.param(primary(), running("c", promotion_rule=PromotionRule.MUST_NOT), [("a", "b")], id="ahead-stays"),
        pytest.param(ALIVE, running("c", io_state=ThreadState.OFF), [("a", "b"), ("c", "b")], id="stopped"),
        pytest.param(
            ALIVE,
            replace(running("c"), executed_gtid_set=f"{gtids(100)},{running('c').server_uuid}:1"),
            [("a", "b")],
            id="errant",
        ),
    ],
)
def test_replicas_are_regrouped(source: Instance, newest: Instance, expected: list[tuple[str, str]]) -> None:
    plan = planned(source, running("a", 80), running("b", 90), newest, kind=ChangeKind.REGROUP_REPLICAS, of="p")
    assert moves(plan) == expected


def test_moves_by_place_find_their_target() -> None:
    lower = running("a", source=key("b"))
    up = planned(ALIVE, lower, running("b"), kind=ChangeKind.MOVE_UP)
    assert (up.target, up.steps[0].source) == (P, P)
    assert planned(ALIVE, running("a"), kind=ChangeKind.MOVE_UP).refusal is ChangeRefusal.NO_SOURCE_ABOVE


def test_stopped_replica_is_moved_and_started_and_that_is_said() -> None:
    stopped = running("a", io_state=ThreadState.OFF, sql_state=ThreadState.OFF)
    plan = planned(ALIVE, stopped, running("b"))
    assert plan.steps[0].undo_statements[-1].startswith("CHANGE"), "undone it would stand still again"
    assert "will be started" in plan.notes[0]


def test_one_of_several_channels_is_moved_alone() -> None:
    channel = running("a").channels[0]
    two = running("a", channels=(replace(channel, name="x"), replace(channel, name="y", source=key("q"))))
    plan = planned(ALIVE, two, running("b"), channel="x")
    assert plan.steps[0].get_operations(ExpectSource)[0].channel == "x"
    assert all("FOR CHANNEL 'x'" in statement for statement in plan.steps[0].statements)


@pytest.mark.parametrize(
    ("kind", "of_channel"),
    [
        (ChangeKind.RELOCATE, {"source": key("c")}),
        (ChangeKind.REATTACH, {"source": InstanceKey("//b", 3306), "io_state": ThreadState.OFF}),
        (ChangeKind.START_REPLICATION, {"source": key("b"), "io_state": ThreadState.OFF}),
        (ChangeKind.RESTART_REPLICATION, {"source": key("b")}),
    ],
)
def test_replica_gets_no_source_below_a_server_with_its_id(kind: ChangeKind, of_channel: dict[str, Any]) -> None:
    others = ALIVE, running("b"), running("c")
    assert planned(*others, running("a", **of_channel), kind=kind).refusal is None
    plan = planned(*others, running("a", server_id=ALIVE.server_id, **of_channel), kind=kind)
    assert plan.refusal is ChangeRefusal.CANNOT_REPLICATE_FROM
    assert "would discard the transactions of p:3306" in plan.refusal_reason
