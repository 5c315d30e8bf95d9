"""When a verification begins or starts again, and what its result does to drift."""

from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.planned_work import PlannedWork
from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.servers.record import ClusterRecord, StopCause
from services.recovery.core.model.verification import Chunk, TableCursor, TableResult, Verification, VerificationState
from services.recovery.core.rules.advice.divergence import advise_verification
from services.recovery.core.rules.decision import verification as rules
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ReplicationFilters, ThreadState
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot
from tests.support.recovery.topologies import CLUSTER, READ, P, primary, record_of, replica, with_facts

NOW, DAY = datetime(2027, 1, 1, tzinfo=UTC), timedelta(days=1)
UP, A, B = primary(reading=READ), replica("a", io_state=ThreadState.ON), replica("b", io_state=ThreadState.ON)
SKIPPED, DIFFERENT = Drift(Cause.SKIPPED), Drift(Cause.DIFFERENT_ROWS)
CLEAN = record_of(UP, A, B)
IN_DOUBT = with_facts(CLEAN, A, drift=(SKIPPED,))
UNCHECKED = with_facts(CLEAN, A, skip_trace="7-unchecked")
PROMOTED_UNCHECKED = with_facts(CLEAN, UP, skip_trace="7-unchecked")
DIFFERS, UNCOMPARED = TableResult("d.t", True, "rows differ", ("id=1",)), TableResult("d.t", False, "no key")
OTHER = replace(DIFFERS, table="d.u")
MEMORY = replace(UNCOMPARED, transient_rows=True)


def cluster_with(record: ClusterRecord, *servers: Instance, last: Verification | None = None) -> Cluster:
    record = replace(record, planned_work=PlannedWork(verifications=(last,) if last else ()))
    return Cluster(CLUSTER, record, TopologySnapshot().with_instances((UP, A, B)).with_instances(servers))


def running(record: ClusterRecord = IN_DOUBT, server: Instance = A, **fields: Any) -> Verification:
    member = (cluster := cluster_with(record)).member_at(server.key)
    assert member is not None
    return replace(
        rules.begin_verification(cluster, member, NOW), **{"cursor": TableCursor("d", "t", ("31",)), **fields}
    )


def drift_after(cluster: Cluster, *verifications: Verification) -> dict[str, tuple[Drift, ...]]:
    update = rules.build_record_update(cluster, {verification.replica: verification for verification in verifications})
    return {note.endpoint.host: note.drift for note in update.notes}


@pytest.mark.parametrize(
    ("verification", "expected"),
    [
        pytest.param(rules.end_verification(running(), NOW), {"a": ()}, id="equal"),
        pytest.param(rules.end_verification(running(tables=("t",)), NOW), {}, id="narrowed"),
        pytest.param(rules.end_verification(running(results=(UNCOMPARED,)), NOW), {}, id="a table is not compared"),
        pytest.param(
            rules.end_verification(running(results=(MEMORY,)), NOW), {"a": ()}, id="only a MEMORY table is not"
        ),
        pytest.param(rules.end_verification(running(), NOW, "cancelled"), {}, id="cancelled"),
        pytest.param(running(results=(DIFFERS,)), {"a": (SKIPPED, DIFFERENT)}, id="a difference counts at once"),
    ],
)
def test_only_equality_in_all_tables_ends_drift_that_is_not_located(
    verification: Verification, expected: object
) -> None:
    assert drift_after(cluster_with(IN_DOUBT), verification) == expected


@pytest.mark.parametrize(
    ("before", "steps", "ends"),
    [
        pytest.param(CLEAN, [((), [DIFFERS, OTHER]), (("t",), [])], False, id="one of two tables"),
        pytest.param(CLEAN, [((), [DIFFERS, OTHER]), (("t",), []), (("d.u",), [])], True, id="one after the other"),
        pytest.param(CLEAN, [((), [OTHER, UNCOMPARED]), (("u",), [])], True, id="another one is never compared"),
        pytest.param(CLEAN, [((), [DIFFERS]), (("t",), [UNCOMPARED])], False, id="it was not compared again"),
        pytest.param(IN_DOUBT, [((), [DIFFERS]), (("t",), [])], True, id="a skip that was located"),
        pytest.param(IN_DOUBT, [(("t",), [DIFFERS]), (("t",), [])], False, id="a skip may affect other tables"),
        pytest.param(IN_DOUBT, [((), [OTHER, UNCOMPARED]), (("u",), [])], False, id="or one that was not compared"),
    ],
)
def test_drift_ends_where_it_was_found(before: ClusterRecord, steps: Any, ends: bool) -> None:
    cluster = cluster_with(before)
    for tables, results in steps:
        begun = rules.begin_verification(cluster, cluster.others[0], NOW, tables=tables)
        update = rules.build_record_update(
            cluster, {A.key: rules.end_verification(replace(begun, results=tuple(results)), NOW)}
        )
        assert update.planned_work is not None
        drift = next(iter(update.notes), cluster.others[0].record).drift
        cluster = cluster_with(with_facts(CLEAN, A, drift=drift), last=update.planned_work.verifications[0])
    assert (not cluster.others[0].record.drift) is ends


def test_drift_in_a_table_that_cannot_be_compared_needs_no_rebuild() -> None:
    cluster = cluster_with(IN_DOUBT, last=rules.end_verification(running(results=(UNCOMPARED,)), NOW))
    check, confirmation = advise_verification(cluster, cluster.others[0]).steps
    assert check.text.startswith("compare d.t on a:3306")
    assert "--same-data" in confirmation.text


def test_all_tables_are_advised_once_the_different_one_is_dropped() -> None:
    narrowed = running(tables=("d.t",), drift_located=True, drift_tables=("d.t",))
    cluster = cluster_with(IN_DOUBT, last=rules.end_verification(narrowed, NOW, "no table matches d.t"))
    assert advise_verification(cluster, cluster.others[0]).text.startswith("`primacy verify a:3306`")


def test_long_keys_are_fewer_but_whole() -> None:
    chunk = Chunk(1, TableCursor("d", "t", ("32",)), replace(DIFFERS, keys=("x" * 1000,) * 5))
    assert rules.record_chunk(running(), chunk, None, NOW).results[0].keys == ("x" * 1000,) * 2


def test_earlier_result_does_not_end_later_drift() -> None:
    earlier = rules.end_verification(running(CLEAN), NOW)
    assert drift_after(cluster_with(IN_DOUBT, last=earlier), earlier) == {}


def test_replica_loses_its_drift_only_with_its_source() -> None:
    record = with_facts(IN_DOUBT, B, drift=(SKIPPED,))
    cluster = cluster_with(record, replica("a", source=B.key, io_state=ThreadState.ON))
    lower, upper = (rules.end_verification(running(record, server), NOW) for server in (A, B))
    assert drift_after(cluster, lower) == {}
    assert drift_after(cluster, lower, upper) == {"a": (), "b": ()}


@pytest.mark.parametrize(
    "facts",
    [
        {},
        {"process": 77},
        {"drift": (DIFFERENT,)},
        {"role": Role.COPYING},
        {"stop_cause": StopCause.CONFLICT},
        {"skip_trace": "8-unchecked"},
    ],
    ids=str,
)
def test_it_starts_again_if_the_rows_may_have_changed(facts: dict[str, Any]) -> None:
    valid = rules.revalidate_verifications(cluster_with(with_facts(IN_DOUBT, A, **facts)), {A.key: running()})
    assert (valid[A.key].cursor is None) is bool(facts)


@pytest.mark.parametrize(
    ("of_new_primary", "continues"),
    [({}, True), ({"results": (DIFFERS,)}, False), ({"cursor": TableCursor("d", "s")}, False), (None, False)],
)
def test_it_outlasts_a_promotion_only_of_a_replica_that_was_as_equal(of_new_primary: Any, continues: bool) -> None:
    known = {A.key: running(CLEAN, primary=B.key)}
    known |= {} if of_new_primary is None else {P: running(CLEAN, replica=P, primary=B.key, **of_new_primary)}
    valid = rules.revalidate_verifications(cluster_with(CLEAN), known)
    assert (valid[A.key].primary, valid[A.key].cursor is not None, P in valid) == (P, continues, False)


@pytest.mark.parametrize(
    ("record", "last", "policy", "expected"),
    [
        pytest.param(CLEAN, None, Policy(), False, id="no drift"),
        pytest.param(IN_DOUBT, None, Policy(), True, id="drift"),
        pytest.param(IN_DOUBT, None, Policy(verify_drift=False), False, id="switched off"),
        pytest.param(
            IN_DOUBT, rules.end_verification(running(CLEAN), NOW), Policy(), True, id="drift after the last one"
        ),
        pytest.param(
            IN_DOUBT, rules.end_verification(running(results=(UNCOMPARED,)), NOW + DAY / 2), Policy(), False, id="tried"
        ),
        pytest.param(
            IN_DOUBT, rules.end_verification(running(results=(UNCOMPARED,)), NOW), Policy(), True, id="tried a day ago"
        ),
        pytest.param(
            IN_DOUBT, rules.end_verification(running(), NOW + DAY, "cancelled"), Policy(), False, id="just cancelled"
        ),
        pytest.param(
            IN_DOUBT, rules.end_verification(running(), NOW, "cancelled"), Policy(), True, id="cancelled a day ago"
        ),
        pytest.param(with_facts(CLEAN, A, drift=(DIFFERENT,)), None, Policy(), False, id="known to differ"),
        pytest.param(UNCHECKED, rules.end_verification(running(CLEAN), NOW), Policy(), True, id="unchecked restart"),
        pytest.param(PROMOTED_UNCHECKED, None, Policy(), True, id="unchecked restart of the primary"),
        pytest.param(UNCHECKED, None, Policy(verify_drift=False), False, id="unchecked, but switched off"),
        pytest.param(
            UNCHECKED,
            rules.end_verification(running(CLEAN), NOW + DAY, "cancelled"),
            Policy(),
            False,
            id="unchecked, but just cancelled",
        ),
        pytest.param(
            CLEAN, rules.end_verification(running(CLEAN), NOW), Policy(verify_interval=DAY), True, id="scheduled"
        ),
        pytest.param(
            CLEAN, rules.end_verification(running(CLEAN), NOW), Policy(verify_interval=2 * DAY), False, id="not yet"
        ),
    ],
)
def test_when_it_is_due(record: ClusterRecord, last: Verification | None, policy: Policy, expected: bool) -> None:
    member = (cluster := cluster_with(record, last=last)).member_at(A.key)
    assert member is not None
    assert rules.is_verification_due(cluster, member, policy, NOW + DAY) is expected


@pytest.mark.parametrize(
    ("fields", "problem", "expected"),
    [
        pytest.param({}, "", ["7-compared"], id="equal"),
        pytest.param({"results": (UNCOMPARED,)}, "", ["7-compared"], id="a table can never be compared"),
        pytest.param({"tables": ("t",)}, "", [], id="narrowed"),
        pytest.param({}, "cancelled", [], id="cancelled"),
    ],
)
def test_comparison_of_all_tables_ends_an_unchecked_restart(
    fields: dict[str, Any], problem: str, expected: list[str]
) -> None:
    ended = rules.end_verification(running(UNCHECKED, **fields), NOW, problem)
    update = rules.build_record_update(cluster_with(UNCHECKED), {A.key: ended})
    assert [note.skip_trace for note in update.notes] == expected


def test_unchecked_restart_of_a_promoted_server_ends_with_the_last_replica() -> None:
    record = replace(PROMOTED_UNCHECKED, publish_time=NOW)
    of_a, of_b = (rules.end_verification(running(record, server), NOW) for server in (A, B))
    cluster = cluster_with(record, last=of_a)
    assert [rules.is_verification_due(cluster, member, Policy(), NOW) for member in cluster.others] == [False, True]

    for last_of_b, expected in (of_b, ["7-compared"]), (replace(of_b, end_time=NOW - DAY), []):
        update = rules.build_record_update(cluster, {A.key: of_a, B.key: last_of_b})
        assert [note.skip_trace for note in update.notes] == expected


def test_ignoring_every_table_proves_nothing() -> None:
    policy = Policy(verify_ignore_tables=("*",))
    verification, _ = rules.select_tables(running(cursor=None), {Table("d", "t"): 1}, policy, NOW)
    assert verification.state is VerificationState.INCOMPLETE


def test_result_stays_small_and_counts_every_table() -> None:
    verification = running(cursor=TableCursor("d", "0"))
    for number in range(100):
        chunk = Chunk(result=replace(DIFFERS if number >= 50 else UNCOMPARED, table=f"d.{number}"))
        verification = rules.record_chunk(
            verification, chunk, Table("d", str(number + 1)) if number < 99 else None, NOW
        )
    counts = verification.different_table_count, verification.uncompared_table_count, len(verification.results)
    assert (verification.state, counts) == (VerificationState.DIFFERENT, (50, 50, 40))


@pytest.mark.parametrize(
    ("filters", "excluded"),
    [
        (ReplicationFilters(), ""),
        (ReplicationFilters(do_databases=("a",), ignore_databases=("a",)), "b.t_1"),
        (ReplicationFilters(ignore_databases=("a",)), "a.t_1 a.tx1"),
        (ReplicationFilters(do_tables=("a.t_1",), wild_ignore_tables=("a.%",)), "a.tx1 b.t_1"),
        (ReplicationFilters(wild_ignore_tables=(r"%.t\_1",)), "a.t_1 b.t_1"),
        (ReplicationFilters(wild_do_tables=("a.t_1",)), "b.t_1"),
        (ReplicationFilters(rewrite_databases=("c->b",)), "b.t_1"),
    ],
)
def test_filters_exclude_tables(filters: ReplicationFilters, excluded: str) -> None:
    assert [name for name in ("a.t_1", "a.tx1", "b.t_1") if filters.exclude(*name.split("."))] == excluded.split()
