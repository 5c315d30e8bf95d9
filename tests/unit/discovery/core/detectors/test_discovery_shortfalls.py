"""Comparisons raise no alarm for what is on its way, and keep one after a promotion."""

from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from services.discovery.core.detectors.shortfalls import ClusterComparison
from services.discovery.core.detectors.standstill import StallDetector
from services.discovery.core.probes.profile import Account, Profile
from services.shared.replication.readiness import EFFECTS, FailedCheck
from services.shared.topology.channel import BinlogPosition, ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import CommitWait, Flavor, WaitCause
from services.shared.topology.shortfall import Lack, Shortfall

NOW, MINUTE = datetime(2026, 1, 1, tzinfo=UTC), timedelta(minutes=1)
OLD, NEW = BinlogPosition("b.1", 4), BinlogPosition("b.1", 900)
P = Instance(
    InstanceKey("p", 3306),
    flavor=Flavor.MARIADB,
    executed_gtid_set="0-1-9",
    binlog_position=NEW,
    reading=Reading(last_check_valid=True, last_seen_time=NOW),
)
CHANNEL = ReplicationChannel(
    P.key, io_state=ThreadState.ON, sql_state=ThreadState.ON, lag=timedelta(), read_position=OLD, executed_position=OLD
)
R = Instance(InstanceKey("r", 3306), flavor=Flavor.MARIADB, executed_gtid_set="0-1-5", channels=(CHANNEL,))
SERVING = Profile((10, 11), "0-1-9", {"web@%": Account()}, frozenset({"web"}), True, {"sql_mode": "ANSI"})


def compared(comparison: ClusterComparison, own: Profile) -> tuple[Shortfall, ...]:
    return comparison.compare(P, [P, R], {P.key: SERVING, R.key: own}, NOW)[R.key]


def test_every_reason_has_an_effect() -> None:
    assert set(EFFECTS) == {*FailedCheck, *Lack}


def test_account_is_missing_only_once_its_creation_would_have_been_applied() -> None:
    comparison, lacking = ClusterComparison(()), replace(SERVING, accounts={})
    assert not any(compared(comparison, replace(lacking, gtid_set="0-1-5")) for _ in range(3))
    assert not comparison.needs_confirmation
    assert [shortfall.subject for shortfall in compared(comparison, lacking)] == ["web@%"]


def test_defaults_of_another_series_are_no_shortfall() -> None:
    comparison, upgraded = ClusterComparison(()), replace(SERVING, series=(11, 8), settings={"sql_mode": ""})
    assert not any(compared(comparison, upgraded) for _ in range(2))


def test_promoted_replica_keeps_its_shortfalls_until_they_are_corrected() -> None:
    comparison, lacking = ClusterComparison(()), replace(SERVING, accounts={}, settings={"sql_mode": ""})
    assert not compared(comparison, lacking)
    account, setting = compared(comparison, lacking)
    promoted = replace(R, channels=(), shortfalls=(account, setting))
    assert comparison.compare(promoted, [P, promoted], {R.key: lacking}, NOW) == {R.key: (account, setting)}
    assert comparison.compare(promoted, [promoted], {R.key: lacking}, NOW) == {R.key: (account,)}
    assert comparison.compare(promoted, [promoted], {R.key: SERVING}, NOW) == {R.key: ()}


@pytest.mark.parametrize(
    ("of_channel", "of_source", "stands_still"),
    [
        pytest.param({}, {}, True, id="receives-nothing"),
        pytest.param({"lag": MINUTE}, {}, True, id="has-half-a-transaction"),
        pytest.param({"read_position": NEW}, {}, True, id="applies-nothing"),
        pytest.param({"read_position": NEW, "lag": MINUTE}, {}, False, id="long-transaction"),
        pytest.param({"sql_delay": MINUTE}, {}, False, id="delayed"),
        pytest.param({"sql_state": ThreadState.OFF}, {}, False, id="stopped"),
        pytest.param({}, {"executed_gtid_set": "0-1-5"}, False, id="idle-source"),
        pytest.param({}, {"commit_wait": CommitWait(NOW)}, False, id="stalled-source"),
    ],
)
def test_standstill(of_channel: dict[str, Any], of_source: dict[str, Any], stands_still: bool) -> None:
    standstills, source = StallDetector(), replace(P, **of_source)
    replica = replace(R, channels=(replace(CHANNEL, **of_channel),))
    assert not standstills.record_reading(replica, replica, source, NOW)
    assert standstills.record_reading(replica, replica, source, NOW + MINUTE) is stands_still
    standstills.record_reading(replica, replica, replace(source, reading=Reading()), NOW + MINUTE)
    assert bool(standstills.get_shortfalls(R.key)) is stands_still, "it outlasts the source"
    standstills.record_reading(replica, replace(replica, executed_gtid_set="0-1-6"), source, NOW + MINUTE)
    assert not standstills.get_shortfalls(R.key)


@pytest.mark.parametrize(
    ("cause", "applied", "stands_still"),
    [
        pytest.param(WaitCause.SEMI_SYNC, R.executed_gtid_set, True, id="the cluster is degraded"),
        pytest.param(WaitCause.SEMI_SYNC, "0-1-6", False, id="the link is back"),
        pytest.param(WaitCause.DISK_FULL, R.executed_gtid_set, False, id="the source could not send"),
    ],
)
def test_standstill_includes_the_time_in_which_commits_waited_for_a_replica(
    cause: WaitCause, applied: str, stands_still: bool
) -> None:
    standstills, later = StallDetector(), NOW + MINUTE
    for now in (NOW, later):
        assert not standstills.record_reading(R, R, replace(P, commit_wait=CommitWait(NOW, cause)), now)

    source = replace(P, reading=replace(P.reading, last_seen_time=later))

    assert standstills.record_reading(R, replace(R, executed_gtid_set=applied), source, later) is stands_still


def test_standstill_counts_from_the_first_reading_of_its_position() -> None:
    standstills, later = StallDetector(), NOW + MINUTE
    assert not standstills.record_reading(replace(R, executed_gtid_set="0-1-4"), R, P, NOW)
    assert standstills.record_reading(R, R, replace(P, reading=replace(P.reading, last_seen_time=later)), later)


@pytest.mark.parametrize(
    ("digests", "expected"),
    [
        pytest.param(["aa", "bb"], [], id="replicated"),
        pytest.param(["aa", "ba"], [Lack.PASSWORD], id="changed only on the primary"),
        pytest.param(["aa", "ab"], [Lack.PASSWORD], id="changed only on the replica"),
        pytest.param(["aa", "ba", "bb"], [], id="hash copied"),
        pytest.param(["ab"], [Lack.NOT_CHECKED], id="set on each server"),
        pytest.param(["aa", "ba", "bc"], [Lack.NOT_CHECKED], id="changed on each server"),
        pytest.param(["ab", "cb"], [Lack.PASSWORD], id="the replica was missed"),
        pytest.param(["ab", "ac"], [Lack.NOT_CHECKED], id="the replica was corrected"),
    ],
)
def test_salted_password(digests: list[str], expected: list[Lack]) -> None:
    comparison = ClusterComparison(())
    for pair in digests:
        profiles = [replace(SERVING, accounts={"web@%": Account(digest=digest, is_salted=True)}) for digest in pair]
        for _ in range(2):
            found = comparison.compare(P, [P, R], dict(zip((P.key, R.key), profiles, strict=True)), NOW)[R.key]
    assert [shortfall.lack for shortfall in found] == expected

    promoted = replace(R, channels=(), shortfalls=found)
    remaining = comparison.compare(promoted, [P, promoted], {R.key: profiles[1]}, NOW)[R.key]
    assert [shortfall.lack for shortfall in remaining] == [lack for lack in expected if lack is Lack.PASSWORD]
