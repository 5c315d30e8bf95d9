"""How a former primary `p` follows the current primary `n` again, and when it does not."""

from __future__ import annotations

from typing import Any

import pytest

from services.recovery.core.model.plan import ExtraTransactions, Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.operations import MAX_INJECTED
from services.recovery.core.policy import PlanningPolicy
from services.shared.mysql.gtid import MysqlGtidSet
from services.shared.registry.policy import RejoinExtra
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor, MariadbGtidState
from tests.support.recovery.topologies import READ, UNREADABLE, P, gtids, key, planned, primary, replica, uuid

N = key("n")
ONLY_HERE = f"{uuid(1)}:101-103"
NEVER = ExtraTransactions(never_acknowledged=ONLY_HERE)


def former(last: int = 100, **facts: Any) -> Instance:
    return primary(**{"executed_gtid_set": gtids(last), "read_only": False, "reading": READ, **facts})


def present(**facts: Any) -> Instance:
    has = f"{gtids(100)},{gtids(9, of=9)}"
    return replica("n", **{"executed_gtid_set": has, "channels": (), "read_only": False, **facts})


def sibling(name: str = "r", **facts: Any) -> Instance:
    return replica(name, source=N, io_state=ThreadState.ON, **facts)


def plan(
    *instances: Instance,
    extra: RejoinExtra = RejoinExtra.QUARANTINE,
    known: ExtraTransactions | None = None,
    target: InstanceKey | None = N,
) -> Plan:
    policy = PlanningPolicy(rejoin_extra=extra)
    return planned(*instances, kind=RecoveryKind.REJOIN, target=target, policy=policy, extra=known)


def steps(made: Plan) -> list[str]:
    return [f"{step.kind.value} {step.instance.host if step.instance else ''}" for step in made.steps]


def test_subset_is_made_read_only_and_attached() -> None:
    made = plan(former(), present(), sibling())
    assert steps(made) == ["fence p", "verify n", "attach p", "verify n"]
    assert (made.chosen, made.refusal) == (N, None)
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


@pytest.mark.parametrize(
    ("known", "policy"),
    [
        pytest.param(None, RejoinExtra.CLONE, id="nothing known"),
        pytest.param(ExtraTransactions(possibly_acknowledged=ONLY_HERE), RejoinExtra.CLONE, id="possibly acknowledged"),
        pytest.param(
            ExtraTransactions(f"{uuid(1)}:101-102", reason="why"),
            RejoinExtra.INJECT_EMPTY,
            id="more than was told apart",
        ),
        pytest.param(NEVER, RejoinExtra.QUARANTINE, id="policy keeps it apart"),
    ],
)
def test_what_somebody_may_miss_is_never_given_up(known: ExtraTransactions | None, policy: RejoinExtra) -> None:
    made = plan(former(103), present(), sibling(), extra=policy, known=known)
    assert (made.steps, made.refusal) == ((), PlanRefusal.QUARANTINED)
    assert "101-103" in made.refusal_reason or ":103" in made.refusal_reason


def test_empty_transactions_take_the_place_of_what_nobody_was_told_of() -> None:
    made = plan(former(103), present(), sibling(), extra=RejoinExtra.INJECT_EMPTY, known=NEVER)
    assert steps(made) == ["fence p", "verify n", "inject n", "attach p", "verify n"]
    inject = made.steps[2].statements
    assert [each for each in inject if "gtid_next = '0" in each] == [
        f"SET gtid_next = '{uuid(1)}:{number}'" for number in (101, 102, 103)
    ]
    assert "keeps their changes" in made.loss.proof


def test_transactions_that_another_server_may_still_write_are_not_replaced() -> None:
    """A hostile server can claim them; the real ones would be skipped later."""
    future = f"{uuid(9)}:10-12"
    claims = former(executed_gtid_set=f"{gtids(100)},{gtids(9, of=9)},{future}")
    known = ExtraTransactions(never_acknowledged=future)
    made = plan(claims, present(), sibling(), extra=RejoinExtra.INJECT_EMPTY, known=known)
    assert (made.steps, made.refusal) == ((), PlanRefusal.QUARANTINED)


def test_too_many_are_not_injected() -> None:
    only_here = f"{uuid(1)}:101-{101 + MAX_INJECTED}"
    known = ExtraTransactions(never_acknowledged=only_here)
    made = plan(former(101 + MAX_INJECTED), present(), extra=RejoinExtra.INJECT_EMPTY, known=known)
    assert made.refusal is PlanRefusal.NOT_SUPPORTED


def clone(*instances: Instance) -> Plan:
    return plan(*instances, extra=RejoinExtra.CLONE, known=NEVER)


def test_copy_is_taken_of_a_replica_near_by_before_the_primary() -> None:
    far, near = sibling("a", data_center="west"), sibling("r")
    made = clone(former(103), present(), far, near)
    assert steps(made) == ["fence p", "verify n", "clone p", "fence p", "attach p", "verify n"]
    assert made.steps[2].source == near.key
    assert clone(former(103), present(), far).steps[2].source == far.key
    assert clone(former(103), present()).steps[2].source == N
    assert not any("IDENTIFIED BY" in sql and "'***'" not in sql for step in made.steps for sql in step.statements)


def test_no_copy_is_taken_of_who_is_not_healthy_or_of_another_version() -> None:
    others = (sibling("a", reading=UNREADABLE), sibling("b", version="8.4.2"), sibling("c", sql_state=ThreadState.OFF))
    made = clone(former(103, version="8.4.9"), present(version="8.4.3"), *others)
    assert (made.steps, made.refusal) == ((), PlanRefusal.NO_DONOR)


def test_mariadb_is_neither_cloned_nor_injected() -> None:
    facts: dict[str, Any] = {"flavor": Flavor.MARIADB, "version": "10.11.6-MariaDB"}
    state = MariadbGtidState("0-1-100", "0-1-100,0-2-120")
    now = present(**facts, executed_gtid_set="0-2-120", mariadb_gtid_state=state)
    before = former(executed_gtid_set="0-1-105", **facts)
    known = ExtraTransactions(never_acknowledged="0-1-101-105")
    for extra in (RejoinExtra.CLONE, RejoinExtra.INJECT_EMPTY):
        assert plan(before, now, extra=extra, known=known).refusal is PlanRefusal.NOT_SUPPORTED


REFUSED = [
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
    assert (made.chosen, made.refusal) == (None, refusal)
    assert made.refusal_reason


def test_nobody_rejoins_without_a_known_primary_or_itself() -> None:
    assert plan(former(), target=None).refusal is PlanRefusal.PRIMARY_NOT_FOUND
    assert plan(former(), target=P).refusal is PlanRefusal.NOTHING_TO_DO


def test_transactions_are_named_one_by_one_with_their_tags() -> None:
    gtid_set = MysqlGtidSet.parse(f"{uuid(1)}:3-4:7:shop:1-2")
    assert list(gtid_set.each()) == [f"{uuid(1)}:{tail}" for tail in ("3", "4", "7", "shop:1", "shop:2")]
