"""How a former primary `p` follows the current primary `n` again, and when it does not."""

from copy import replace
from typing import Any

import pytest

from services.recovery.core.model.plan import ExtraTransactions, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState, number_steps
from services.recovery.core.procedures.durability.semi_sync import FOREVER
from services.recovery.core.procedures.run import Run
from services.recovery.core.rules.decision.notes import build_final_notes
from services.shared.topology.channel import (
    ChannelSettings,
    ReplicationChannel,
    ReplicationFilters,
    ThreadState,
    Upstream,
)
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance, Setback
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor, MariadbGtidState, SemiSync
from tests.support.recovery.topologies import (
    NOW,
    READ,
    RECOVERY,
    UNREADABLE,
    P,
    cluster_of,
    gtids,
    key,
    planned,
    primary,
    record_of,
    replica,
    uuid,
    with_facts,
)

N = key("n")
ONLY_HERE = f"{uuid(1)}:101-103"
NEVER = ExtraTransactions(never_acknowledged=ONLY_HERE)


def former(last: int = 100, **facts: Any) -> Instance:
    return primary(**{"executed_gtid_set": gtids(last), "read_only": False, "reading": READ, **facts})


def present(**facts: Any) -> Instance:
    has = f"{gtids(100)},{gtids(9, of=9)}"
    return replica("n", **{"executed_gtid_set": has, "channels": (), "read_only": False, **facts})


def sibling(name: str = "r", **facts: Any) -> Instance:
    facts.setdefault("settings", ChannelSettings(filters=ReplicationFilters()))
    return replica(name, source=N, io_state=ThreadState.ON, **facts)


def plan(
    *instances: Instance,
    known: ExtraTransactions | None = None,
    target: InstanceKey | None = N,
) -> Plan:
    record = None if known is None else with_facts(record_of(present(), diverged=former()), former(), errant=known)
    return planned(*instances, kind=RecoveryKind.REJOIN, target=target, cluster=cluster_of(record=record))


def steps(made: Plan) -> list[str]:
    return [f"{step.kind.value} {step.instance.host if step.instance else ''}" for step in made.steps]


def test_subset_is_made_read_only_and_attached() -> None:
    made = plan(former(), present(), sibling())
    assert steps(made) == ["fence p", "verify n", "attach p", "verify n"]
    assert (made.successor, made.refusal) == (N, None)
    assert "SOURCE_HOST = 'n'" in made.steps[2].statements[0]


def test_lost_replica_that_points_elsewhere_is_attached() -> None:
    lost = replica("p", source=key("gone"))
    assert steps(plan(lost, present()))[:3] == ["fence p", "verify n", "attach p"]


def test_relay_log_with_what_nobody_else_has_is_not_deleted_by_a_new_source() -> None:
    made = plan(replica("p", 103, executed=95, source=key("gone")), present(), sibling())
    assert (made.steps, made.refusal) == ((), PlanRefusal.QUARANTINED)
    assert f"has {ONLY_HERE} in its relay log" in made.refusal_reason
    assert "START REPLICA SQL_THREAD" in made.refusal_reason
    assert steps(plan(replica("p", 100, executed=95, source=key("gone")), present()))[2] == "attach p", "n has these"


@pytest.mark.parametrize("known", [None, NEVER, ExtraTransactions(possibly_acknowledged=ONLY_HERE)])
def test_errant_transactions_need_a_rebuild(known: ExtraTransactions | None) -> None:
    refusal = plan(former(103), present(), sibling(), known=known)
    assert (refusal.steps, refusal.refusal) == ((), PlanRefusal.QUARANTINED)
    assert ONLY_HERE in refusal.refusal_reason
    assert "needs a rebuild" in refusal.refusal_reason
    assert ("never acknowledged" in refusal.refusal_reason) is (known is NEVER)


WAITS = SemiSync(source_enabled=True, source_status=True, timeout=FOREVER, clients=0)
IMPORT = ReplicationChannel(key("legacy"), "legacy", io_state=ThreadState.ON, sql_state=ThreadState.ON)


@pytest.mark.parametrize(
    ("semi_sync", "channel", "refusal"),
    [
        pytest.param(WAITS, IMPORT, None, id="the import waits for a replica"),
        pytest.param(replace(WAITS, clients=1), IMPORT, PlanRefusal.SUCCESSOR_LAGGING, id="another one acknowledges"),
        pytest.param(SemiSync(), IMPORT, PlanRefusal.SUCCESSOR_LAGGING, id="nothing waits"),
        pytest.param(WAITS, replace(IMPORT, io_state=ThreadState.OFF), PlanRefusal.SUCCESSOR_LAGGING, id="no import"),
    ],
)
def test_server_that_has_imported_more_waits_unless_the_import_waits_for_it(
    semi_sync: SemiSync, channel: ReplicationChannel, refusal: PlanRefusal | None
) -> None:
    ahead = former(executed_gtid_set=f"{gtids(100)},{gtids(12, of=9)}", read_only=True)
    cluster = cluster_of(record=replace(record_of(present(), fenced=ahead), upstreams=(Upstream(IMPORT),)))
    importing = present(semi_sync=semi_sync, upstreams=(channel,))
    assert planned(ahead, importing, kind=RecoveryKind.REJOIN, target=N, cluster=cluster).refusal is refusal


@pytest.mark.parametrize(
    ("history", "is_rollback_pending"),
    [
        ("suspend failed", True),
        ("suspend done, make_writable unknown", True),
        ("suspend done, make_writable done, attach failed", False),
        ("suspend done, make_writable done, suspend unknown", True),
    ],
)
def test_primary_is_owed_its_writes_unless_it_was_reopened_after_its_import(
    history: str, is_rollback_pending: bool
) -> None:
    record, pairs = record_of(present(), fenced=former()), map(str.split, history.split(", "))
    taken = number_steps(Step(0, StepKind(kind), N, state=StepState(state)) for kind, state in pairs)
    rejoin = replace(RECOVERY, kind=RecoveryKind.REJOIN, successor=N, steps=taken)
    run = Run(rejoin, cluster_of(record=record))
    run.snapshot, run.now = cluster_of(former(), present()).snapshot, NOW
    assert any(note.owes_writes for note in build_final_notes(record, run)) is is_rollback_pending


def clone(*instances: Instance) -> Plan:
    return planned(*instances, kind=RecoveryKind.REBUILD, target=N)


def test_server_that_the_cluster_needs_is_not_rebuilt() -> None:
    assert "is a primary" in clone(former(), present(), replica("r", io_state=ThreadState.ON)).refusal_reason
    acknowledging, waiting = SemiSync(replica_status=True), present(semi_sync=SemiSync(source_enabled=True))
    assert "would wait" in clone(sibling("p", semi_sync=acknowledging), waiting, sibling()).refusal_reason
    assert clone(sibling("p", semi_sync=acknowledging), waiting, sibling(semi_sync=acknowledging)).refusal is None


def test_only_replica_is_rebuilt_after_the_command_that_the_refusal_names() -> None:
    broken = sibling("p", semi_sync=SemiSync(replica_status=True), sql_state=ThreadState.OFF, sql_errno=1062)
    assert "lower the durability" in clone(broken, present(semi_sync=SemiSync(source_enabled=True))).refusal_reason
    assert clone(broken, present(semi_sync=SemiSync(source_enabled=False))).refusal is None


def test_replica_that_cannot_connect_does_not_release_the_commits_of_a_donor() -> None:
    refused = replica("r", source=N, semi_sync=SemiSync(replica_status=True), io_state=ThreadState.CONNECTING)
    waiting = present(semi_sync=SemiSync(source_enabled=True, source_status=True))
    assert "no copy completes" in clone(former(), waiting, refused).refusal_reason


def test_no_rebuild_while_equal_gtids_may_hide_other_rows() -> None:
    set_back = present(setback=Setback(NOW, gtids(9, of=9), reused=True))
    assert "a second time" in clone(former(), set_back).refusal_reason


def test_forked_replica_is_no_donor() -> None:
    forked = sibling(setback=Setback(NOW, gtids(9, of=9), reused=True))
    assert steps(clone(former(103), present(), forked))[0] == "inventory n"


@pytest.mark.parametrize("setting", ["log_bin", "log_replica_updates"])
def test_replica_that_does_not_log_what_it_replicates_is_no_donor(setting: str) -> None:
    assert clone(former(103), present(), replace(sibling(), **{setting: False})).steps[0].instance == N


def test_copy_is_taken_of_a_replica_near_by_before_the_primary() -> None:
    far, near = sibling("a", data_center="west"), sibling("r")
    made = clone(former(103), present(), far, near)
    assert [step for step in steps(made) if step != "verify n"] == [
        "inventory r",
        "prepare p",
        "prepare r",
        "fence p",
        "export p",
        "fence p",
        "copy p",
        "fence p",
        "compare p",
        "attach p",
    ]
    assert made.steps[0].instance == near.key
    assert clone(former(103), present(), far).steps[0].instance == far.key
    assert clone(former(103), present()).steps[0].instance == N
    assert not any("IDENTIFIED BY" in sql and "'***'" not in sql for step in made.steps for sql in step.statements)


def test_no_copy_is_taken_of_a_replica_with_unread_filters() -> None:
    assert clone(former(103), present(), sibling(settings=None)).steps[0].instance == N


def test_no_copy_is_taken_of_who_is_not_healthy_or_of_another_version() -> None:
    others = (sibling("a", reading=UNREADABLE), sibling("b", version="8.0.40"), sibling("c", sql_state=ThreadState.OFF))
    made = clone(former(103, version="8.4.9"), present(version="8.0.41"), *others)
    assert (made.steps, made.refusal) == ((), PlanRefusal.NO_DONOR)


def test_donor_that_is_known_only_by_an_ipv6_address_is_not_cloned() -> None:
    address = InstanceKey("fd00::9", 3306)
    assert clone(former(103), present(), replace(sibling(), key=address)).steps[0].instance == N

    made = planned(former(103), replace(present(), key=address), kind=RecoveryKind.REBUILD, target=address)
    assert (made.steps, made.refusal) == ((), PlanRefusal.NO_DONOR)
    assert "IPv6" in made.refusal_reason


def test_mariadb_needs_a_hook() -> None:
    facts: dict[str, Any] = {"flavor": Flavor.MARIADB, "version": "10.11.6-MariaDB"}
    state = MariadbGtidState("0-1-100", "0-1-100,0-2-120")
    now = present(**facts, executed_gtid_set="0-2-120", mariadb_gtid_state=state)
    before = former(executed_gtid_set="0-1-105", **facts)
    assert "needs a `rebuild` hook" in clone(before, now).refusal_reason


REFUSED = [
    pytest.param([former(gtid_mode="OFF"), present()], PlanRefusal.NOT_SUPPORTED, id="no GTIDs"),
    pytest.param([former(reading=UNREADABLE), present()], PlanRefusal.PRIMARY_NOT_HEALTHY, id="does not respond"),
    pytest.param(
        [former(), present(reading=UNREADABLE)], PlanRefusal.PRIMARY_NOT_HEALTHY, id="primary does not respond"
    ),
    pytest.param([former(), present(read_only=True)], PlanRefusal.PRIMARY_NOT_HEALTHY, id="primary takes no writes"),
    pytest.param([former(), present(version="9.7.0")], PlanRefusal.NOWHERE_TO_RELOCATE, id="older than the primary"),
    pytest.param([replica("p", source=N, io_state=ThreadState.ON), present()], PlanRefusal.NOTHING_TO_DO, id="follows"),
    pytest.param(
        [former(90), present(purged_gtid_set=gtids(95))], PlanRefusal.NOWHERE_TO_RELOCATE, id="lacks what was purged"
    ),
]


@pytest.mark.parametrize(("instances", "refusal"), REFUSED)
def test_what_cannot_be_done_is_refused(instances: list[Instance], refusal: PlanRefusal) -> None:
    made = plan(*instances)
    assert (made.successor, made.refusal) == (None, refusal)
    assert made.refusal_reason


def test_nobody_rejoins_without_a_known_primary_or_itself() -> None:
    assert plan(former(), target=None).refusal is PlanRefusal.PRIMARY_NOT_FOUND
    assert plan(former(), target=P).refusal is PlanRefusal.NOTHING_TO_DO


def test_transactions_are_named_one_by_one_with_their_tags() -> None:
    gtid_set = MysqlGtidSet.parse(f"{uuid(1)}:3-4:7:shop:1-2")
    assert list(gtid_set.each()) == [f"{uuid(1)}:{tail}" for tail in ("3", "4", "7", "shop:1", "shop:2")]
