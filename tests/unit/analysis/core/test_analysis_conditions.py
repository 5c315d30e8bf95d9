"""The conditions of a cluster, from readings over time."""

from collections.abc import Callable
from copy import replace
from datetime import timedelta
from typing import Any

import pytest
from primacy.analysis.v1.analysis_pb2 import SEVERITY_CRITICAL, Condition

from services.analysis.core.analyst import Analyst
from services.analysis.core.model import AnalysisLimits, TopologyDelta, TopologyProgress
from services.analysis.core.registry import Consequences, EndedRecovery, JournalChanges
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Downtime, Instance, Setback, UnreadEndpoint
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind
from services.shared.topology.reading_update import reading_update_of, with_age
from services.shared.topology.role import Role
from services.shared.topology.server import (
    CommitWait,
    Flavor,
    GreyState,
    MariadbGtidState,
    SemiSync,
    ServerSettings,
    WaitCause,
    WriteProbeState,
)
from tests.unit.analysis.builders import (
    CLUSTER,
    START,
    State,
    a_primary,
    a_replica,
    a_topology,
    at,
    failed_reading,
    with_channel,
)

UUID = "3e11fa47-71ca-11e1-9e33-c80aa9429562"
DOWNTIME = Downtime("ada", "new disk", at(1000))
FORMS = {"mysql": UUID + ":1-{}", "mariadb": "0-1-{}", "no-gtid": ""}


def written(seconds: float) -> int:
    """Return the number of transactions of a primary that commits 1,000 a second."""
    return 100_000 + round(1000 * seconds)


def having(server: Instance, count: int, form: str) -> Instance:
    flavor = Flavor.MARIADB if form == "mariadb" else Flavor.MYSQL
    position = BinlogPosition("binlog.000001", count)
    return replace(server, flavor=flavor, executed_gtid_set=FORMS[form].format(count), binlog_position=position)


def primary(seconds: float, count: int, form: str = "mysql") -> Instance:
    return having(replace(a_primary(seconds=seconds), server_uuid=UUID), count, form)


def replica(seconds: float, received: int, applied: int, form: str = "mysql", number: int = 1, **more: Any) -> Instance:
    return with_channel(
        having(a_replica(number, seconds=seconds, **more), applied, form),
        received_gtid_set=FORMS[form].format(received),
        read_position=BinlogPosition("binlog.000001", received),
        executed_position=BinlogPosition("binlog.000001", applied),
    )


@pytest.fixture
def analyst() -> Analyst:
    return Analyst(AnalysisLimits())


def untrue(analyst: Analyst, seconds: float, *servers: Instance) -> dict[str, str]:
    """Apply readings, and return the reasons of the conditions that are not true."""
    if servers:
        analyst.take(a_topology(*servers), at(seconds))
    analyst.note_time(at(seconds), connected=True)
    analyst.review(at(seconds))
    (cluster,) = analyst.everything().clusters
    return {
        Condition.Type.Name(condition.type).removeprefix("TYPE_").lower(): condition.reason
        + (" accepted" if condition.accepted else " pending" if condition.pending else "")
        for condition in cluster.conditions
        if condition.status != Condition.STATUS_TRUE
    }


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("period", [1, 5, 100])
@pytest.mark.parametrize("skew", [-0.9, 0.9])
def test_conditions_do_not_change_under_load(analyst: Analyst, form: str, period: int, skew: float) -> None:
    revisions = set()
    for turn in range(12):
        now = turn * period
        count, below = written(now + skew), written(now - skew)
        middle = replica(now + skew, count - 5, count - 50, form)
        leaf = replica(now - skew, below - 55, below - 90, form, 2, source=middle.key)
        delayed = replica(now + skew, count, 1, form, 3, delay=3600)
        reasons = untrue(analyst, now + 1, primary(now, written(now), form), middle, leaf, delayed)
        assert set(reasons.values()) <= ({"no-evidence pending"} if turn < 2 else set())
        revisions |= {analyst.revision} if turn >= 2 else set()
    assert len(revisions) == 1


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("receives", [False, True])
def test_replica_that_reports_no_lag_is_judged_by_positions(analyst: Analyst, form: str, *, receives: bool) -> None:
    for now in range(70):
        behind = replica(now, written(now if receives else now - 20), written(now - 20), form)
        reasons = untrue(analyst, now, primary(now, written(now), form), behind)
        assert now < 17 or reasons == {"replicating": "replica-lags"}
    count = written(70)
    assert not untrue(analyst, 70, primary(70, count, form), replica(70, count, count, form))


@pytest.mark.parametrize("form", ["mysql", "mariadb"])
@pytest.mark.parametrize("applied", [7, 10], ids=["received", "executed"])
def test_replica_with_more_of_the_primarys_own_gtids_is_inconsistent(analyst: Analyst, form: str, applied: int) -> None:
    reasons = [untrue(analyst, now, primary(now, 7, form), replica(now, 10, applied, form)) for now in (0, 3, 9)]
    wanted = ["no-evidence pending", "errant-transactions pending", "errant-transactions"]
    assert reasons == [{"consistent": reason} for reason in wanted]


def move(analyst: Analyst, seconds: float, *servers: Instance) -> dict[str, str]:
    """Like `untrue`, for readings in which only times and positions are new."""
    updates = tuple(reading_update_of(server, moved=True) for server in servers)
    analyst.take(TopologyProgress(updates=updates), at(seconds))
    analyst.note_doubts()
    return untrue(analyst, seconds)


def keeping_up(now: float, form: str) -> Instance:
    return replica(now, written(now) - 5, written(now) - 50, form)


@pytest.mark.parametrize("form", FORMS)
def test_minute_of_new_positions_stays_within_its_budget_of_checks(analyst: Analyst, form: str) -> None:
    for now in range(3):
        untrue(analyst, now, primary(now, written(now), form), keeping_up(now, form))
    before = analyst.check_count
    for now in range(3, 63):
        assert not move(analyst, now, primary(now, written(now), form), keeping_up(now, form))
    assert analyst.check_count - before == 1


@pytest.mark.parametrize("form", ["mysql", "mariadb"])
@pytest.mark.parametrize(
    "troubled",
    [
        pytest.param(lambda now, form: replica(now, written(5), written(5), form), id="receives-nothing"),
        pytest.param(lambda now, form: replica(now, written(now), written(5), form), id="applies-nothing"),
        pytest.param(lambda now, form: replica(now, written(900), written(900), form), id="is-ahead"),
        pytest.param(lambda _, form: with_age(keeping_up(5, form), outdated=True), id="outdated"),
    ],
)
def test_new_positions_show_a_problem_as_soon_as_whole_instances(
    analyst: Analyst, form: str, troubled: Callable[[float, str], Instance]
) -> None:
    reference = Analyst(AnalysisLimits())
    untrue(analyst, 0, primary(0, written(0), form), keeping_up(0, form))
    for now in range(25):
        servers = primary(now, written(now), form), (keeping_up if now < 6 else troubled)(now, form)
        reasons = untrue(reference, now, *servers)
        assert (move(analyst, now, *servers) if now else untrue(analyst, now)) == reasons
    assert reasons


def test_commit_that_waits_for_acknowledgements_is_not_errant(analyst: Analyst) -> None:
    waiting = SemiSync(source_enabled=True, source_status=True, wait_for_replica_count=2, clients=2)
    for now in (0, 9):
        assert not untrue(analyst, now, replace(primary(now, 7), semi_sync=waiting), replica(now, 8, 8))


@pytest.mark.parametrize(
    "changes",
    [
        {"grey": GreyState(WriteProbeState.BLOCKED)},
        {"grey": GreyState(saturated=True)},
        {"tx_read_only": True},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_read_only_off_does_not_prove_that_clients_can_write(analyst: Analyst, changes: dict[str, Any]) -> None:
    assert untrue(analyst, 0, replace(a_primary(), **changes)) == {"writable": "no-evidence pending"}


@pytest.mark.parametrize("refuses_probe", [False, True])
def test_offline_mode_is_an_outage_although_replicas_receive(analyst: Analyst, *, refuses_probe: bool) -> None:
    def read(seconds: float) -> Instance:
        primary = replace(a_primary(seconds=seconds), role=Role.PRIMARY, settings=ServerSettings(offline_mode=True))
        refused = replace(primary.reading, last_check_valid=False, failure_kind=FailureKind.REFUSED, error_number=3032)
        return replace(primary, settings=ServerSettings(), reading=refused) if refuses_probe else primary

    reasons = [untrue(analyst, now, read(now), a_replica(1, seconds=now))["writable"] for now in (0, 6)]
    assert reasons == ["no-writable-primary pending", "no-writable-primary"]


@pytest.mark.parametrize("cause", [WaitCause.SEMI_SYNC, WaitCause.LOCK, WaitCause.BUSY])
def test_commits_that_keep_waiting_are_an_outage_whatever_the_cause(analyst: Analyst, cause: WaitCause) -> None:
    readings = {now: replace(a_primary(seconds=now), commit_wait=CommitWait(at(0), cause)) for now in (2, 3, 8)}
    reasons = [untrue(analyst, now, server, a_replica(1, seconds=now))["writable"] for now, server in readings.items()]
    assert reasons == ["no-evidence pending", "no-writable-primary pending", "no-writable-primary"]


@pytest.mark.parametrize(("timeout_s", "reason"), [(10, "no-evidence pending"), (60, "no-writable-primary")])
def test_old_reading_of_a_wait_counts_until_its_timeout(analyst: Analyst, timeout_s: int, reason: str) -> None:
    semi_sync, wait = SemiSync(timeout=timedelta(seconds=timeout_s)), CommitWait(at(0), WaitCause.SEMI_SYNC)
    waiting = replace(a_primary(seconds=3), commit_wait=wait, semi_sync=semi_sync)
    untrue(analyst, 3, waiting, a_replica(1, seconds=3))
    analyst.matured(at(3), at(9))
    assert untrue(analyst, 9, waiting, a_replica(1, seconds=9))["writable"] == reason


def test_co_primaries_are_healthy(analyst: Analyst) -> None:
    second = replace(replica(0, 7, 7), co_primary=True)
    first = replace(primary(0, 7), co_primary=True, channels=replica(0, 7, 7, source=second.key).channels)
    assert not untrue(analyst, 0, first, second)


def test_writable_co_primary_does_not_stand_in_for_the_published_primary(analyst: Analyst) -> None:
    second = replace(replica(0, 7, 7), co_primary=True, read_only=False)
    first = replace(primary(0, 7), co_primary=True, channels=replica(0, 7, 7, source=second.key).channels)
    assert "writable" in untrue(analyst, 0, replace(first, read_only=True, role=Role.PRIMARY), second)


@pytest.mark.parametrize("beside_s", [0, 8, 20])
def test_dead_primary_beside_a_writer_that_is_no_member_is_critical(analyst: Analyst, beside_s: int) -> None:
    """An alarm about two writers goes on when the primary dies, although the new findings are younger than 5 s."""

    def writable(now: int, *servers: Instance) -> tuple[int, int, bool]:
        untrue(analyst, now, *servers, replace(a_replica(2, seconds=now), channels=(), read_only=False))
        condition = analyst.everything().clusters[0].conditions[1]
        return condition.status, condition.severity, condition.pending

    for now in (0, beside_s):
        writable(now, a_primary(seconds=now), a_replica(1, seconds=now))
    dead = replace(a_primary(), reading=failed_reading())
    conditions = [writable(now, dead, a_replica(1, State.STOPPED, seconds=now)) for now in (beside_s + 1, beside_s + 7)]
    assert conditions == [(Condition.STATUS_FALSE, SEVERITY_CRITICAL, pending) for pending in (not beside_s, False)]


def test_silent_discovery_proves_nothing(analyst: Analyst) -> None:
    assert not untrue(analyst, 0, a_primary(), a_replica(1))
    assert list(untrue(analyst, 16).values()) == ["no-evidence pending"] * 5
    assert list(untrue(analyst, 31).values()) == ["no-evidence"] * 5


def test_downtime_accepts_only_the_outage_of_its_server(analyst: Analyst) -> None:
    down = replace(a_replica(1, State.DEAD), downtime=DOWNTIME)
    assert untrue(analyst, 1, a_primary(), down, a_replica(2, State.STOPPED), a_replica(3)) == {
        "monitored": "server-down accepted",
        "replicating": "replica-not-receiving pending",
        "consistent": "no-evidence accepted",
    }
    set_back = replace(a_primary(), setback=Setback(START), downtime=DOWNTIME)
    assert untrue(analyst, 2, set_back, a_replica(3)) == {"consistent": "primary-set-back pending"}


@pytest.mark.parametrize(("is_harmless", "expected"), [(True, None), (False, "transactions-lost")])
def test_returned_primary_raises_no_alarm_while_its_fence_takes_a_few_seconds(
    analyst: Analyst, is_harmless: bool, expected: str | None
) -> None:
    former_uuid = "4" + UUID[1:]
    former = replace(a_primary(), key=InstanceKey("db9", 3306), server_uuid=former_uuid, read_only=True)
    failover = EndedRecovery("r1", CLUSTER.cluster_id, former.key, former_uuid, Consequences.REPLACED, START)
    fence = replace(failover, recovery_id="r2", consequences=Consequences.FENCED, close_time=at(5))

    def loss_at(now: int) -> str | None:
        returned = replace(having(former, 7, "mysql"), executed_gtid_set=f"{UUID}:1-7,{former_uuid}:1")
        untrue(analyst, now, primary(now, 7), replica(now, 7, 7), returned)
        (cluster,) = analyst.everything().clusters
        causes = (cause for condition in cluster.conditions for cause in (condition, *condition.further_causes))
        lost = (cause for cause in causes if cause.reason == "transactions-lost")
        return next((cause.reason + " pending" * cause.pending for cause in lost), None)

    analyst.take_recoveries(JournalChanges((failover,), ()))
    assert {loss_at(now) for now in range(6)} == {"transactions-lost pending"}
    analyst.take_recoveries(JournalChanges((replace(fence, harmless=f"{former_uuid}:1" if is_harmless else ""),), ()))
    assert loss_at(11) == expected


def test_forgotten_cluster_is_sent_without_conditions(analyst: Analyst) -> None:
    assert not untrue(analyst, 0, a_primary())
    analyst.take(TopologyDelta(removed_instances=(a_primary().key,), removed_cluster_ids=("c1",)), at(1))
    changes = analyst.review(at(1))
    assert changes is not None
    assert [(cluster.cluster_id, len(cluster.conditions)) for cluster in changes.clusters] == [("c1", 0)]
    assert not analyst.everything().clusters


@pytest.mark.parametrize(
    ("upstream", "is_errant"),
    [
        pytest.param(MariadbGtidState("", "0-1-90"), True, id="first-primary"),
        pytest.param(MariadbGtidState("0-3-40", "0-3-40,0-1-90"), True, id="written-after-the-promotion"),
        pytest.param(MariadbGtidState("", "0-7-50,0-1-90"), False, id="former-primary"),
        pytest.param(MariadbGtidState("0-7-50", "0-1-90"), False, id="successor-logs-no-replica-updates"),
        pytest.param(MariadbGtidState("0-3-70", "0-1-90"), False, id="primary-from-a-later-backup"),
    ],
)
def test_overtaken_write_to_a_mariadb_replica(analyst: Analyst, upstream: MariadbGtidState, *, is_errant: bool) -> None:
    own = MariadbGtidState("0-1-90", "0-7-50,0-1-90")
    writer = replace(replica(0, 90, 90, "mariadb"), server_id=7, mariadb_gtid_state=own)
    reasons = untrue(analyst, 0, replace(primary(0, 90, "mariadb"), mariadb_gtid_state=upstream), writer)
    assert reasons == ({"consistent": "errant-transactions pending"} if is_errant else {})


def test_excluded_second_source_is_accepted(analyst: Analyst) -> None:
    server, foreign = replica(0, 7, 7), a_replica(9).key
    channels = (*server.channels, replace(server.channels[0], name="foreign", source=foreign, source_uuid=""))
    server = replace(server, channels=channels, unread_endpoints=(UnreadEndpoint(foreign, excluded=True),))
    assert set(untrue(analyst, 0, primary(0, 7), server).values()) == {"no-evidence accepted"}


def test_second_cause_has_its_own_time(analyst: Analyst) -> None:
    for now, state in ((0, ()), (100, (State.STOPPED,)), (120, (State.STOPPED,))):
        stopped = (a_replica(1, State.STOPPED, seconds=now), a_replica(2, *state, seconds=now))
        untrue(analyst, now, a_primary(seconds=now), *stopped, a_replica(3, seconds=now))
    replicating = analyst.everything().clusters[0].conditions[2]
    (further,) = replicating.further_causes
    assert further.transition_time.seconds - replicating.transition_time.seconds == 100


def test_server_with_a_pending_cause_is_affected(analyst: Analyst) -> None:
    for now, state in ((0, ()), (100, (State.STOPPED,))):
        stopped = (a_replica(1, State.STOPPED, seconds=now), a_replica(2, *state, seconds=now))
        untrue(analyst, now, a_primary(seconds=now), *stopped, a_replica(3, seconds=now))
    replicating = analyst.everything().clusters[0].conditions[2]
    assert not replicating.further_causes
    assert replicating.affected_instances == [str(server.key) for server in stopped]
