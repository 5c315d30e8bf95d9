"""What a former primary has alone, and whether a client may miss it."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.plan import AcknowledgedState, AcknowledgedTransactions, ExtraTransactions
from services.recovery.core.model.servers.record import MemberRecord
from services.recovery.core.model.steps.fence import UnacknowledgedCount
from services.recovery.core.safety.unacknowledged import (
    FormerPrimaryHistory,
    classify_errant,
    is_same_classification,
    is_unacknowledged_surplus,
)
from services.shared.mysql.extra_transactions import (
    Comparison,
    Has,
    Same,
    Unknown,
    compare,
    lost_own,
    never_sent,
)
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.gtid import MariadbGtidSet, MysqlGtidSet
from services.shared.topology.role import Role
from services.shared.topology.server import MariadbGtidState
from tests.support.recovery.topologies import NOW, READ, gtids, mariadb_primary, primary, replica, uuid

U = uuid(1)
EXTRA = MysqlGtidSet.parse(f"{U}:96-105")
FAILED_OVER = NOW - timedelta(minutes=10)
SOON, LATE = FAILED_OVER + timedelta(seconds=5), NOW + timedelta(days=300)
LOG = BinlogPosition("binlog.000009", 4)
BOUND = AcknowledgedTransactions(
    AcknowledgedState.BOUNDED, gtids(100), LATE, FAILED_OVER, True, LOG, was_seen_to_end=True
)
SAME = FormerPrimaryHistory(NOW, NOW - timedelta(hours=5), wrote_since_start=True, was_waiting=True)
"""The process that was the primary: it hung and woke up."""


def anew(
    wrote: bool | None, *, was_shut_down: bool | None = False, between: bool | None = False
) -> FormerPrimaryHistory:
    return FormerPrimaryHistory(NOW, NOW - timedelta(minutes=1), wrote, was_shut_down, wrote_between_starts=between)


NEVER, POSSIBLY = f"{U}:101-105", f"{U}:96-100"
ALL = str(EXTRA)
CUT_OFF = replace(BOUND, process_ended=False, was_seen_to_end=False)

CASES = [
    pytest.param(CUT_OFF, anew(False, was_shut_down=True), ("", ALL, ""), id="cut off, then shut down"),
    pytest.param(CUT_OFF, anew(False, was_shut_down=None), ("", POSSIBLY, NEVER), id="cut off, end not known"),
    pytest.param(CUT_OFF, anew(False), ("", ALL, ""), id="power loss, or cut off before a crash"),
    pytest.param(replace(CUT_OFF, process_ended=True), anew(False), ("", ALL, ""), id="refused after a long silence"),
    pytest.param(replace(CUT_OFF, was_seen_to_end=True), anew(False), (NEVER, POSSIBLY, ""), id="killed by its agent"),
    pytest.param(BOUND, anew(False), (NEVER, POSSIBLY, ""), id="started anew, wrote nothing"),
    pytest.param(BOUND, anew(False, was_shut_down=True), ("", ALL, ""), id="shut down before the failover"),
    pytest.param(BOUND, anew(False, was_shut_down=None), ("", POSSIBLY, NEVER), id="not known to have crashed"),
    pytest.param(BOUND, anew(True), ("", ALL, ""), id="started anew and took writes"),
    pytest.param(BOUND, anew(None), ("", POSSIBLY, NEVER), id="started anew, writes not known"),
    pytest.param(replace(BOUND, process_ended=False), SAME, (NEVER, POSSIBLY, ""), id="fenced before its timeout"),
    pytest.param(BOUND, anew(False, between=True), ("", POSSIBLY, NEVER), id="wrote between two starts"),
    pytest.param(BOUND, anew(False, between=None), ("", POSSIBLY, NEVER), id="its logs were not read"),
    pytest.param(
        replace(BOUND, process_ended=False), replace(SAME, was_waiting=False), ("", POSSIBLY, NEVER), id="wait ended"
    ),
    pytest.param(BOUND, SAME, ("", ALL, ""), id="restarted before the failover found the bound"),
    pytest.param(
        AcknowledgedTransactions(AcknowledgedState.BOUNDED, gtids(100), SOON, FAILED_OVER),
        SAME,
        ("", ALL, ""),
        id="gave up waiting",
    ),
    pytest.param(
        AcknowledgedTransactions(AcknowledgedState.BOUNDED, gtids(100), SOON, FAILED_OVER, process_ended=True),
        anew(False),
        ("", ALL, ""),
        id="may have given up waiting before it ended",
    ),
    pytest.param(
        AcknowledgedTransactions(AcknowledgedState.BOUNDED, gtids(105), None, FAILED_OVER),
        anew(False),
        ("", ALL, ""),
        id="fenced in the failover: acknowledged, and lost",
    ),
    pytest.param(
        AcknowledgedTransactions(AcknowledgedState.BOUNDED, gtids(100), None, FAILED_OVER),
        SAME,
        ("", ALL, ""),
        id="written to after its fence",
    ),
    pytest.param(AcknowledgedTransactions(AcknowledgedState.AT_ONCE), anew(False), ("", ALL, ""), id="asynchronous"),
    pytest.param(AcknowledgedTransactions(), anew(False), ("", "", ALL), id="nothing known"),
    pytest.param(BOUND, FormerPrimaryHistory(NOW, None, False), ("", POSSIBLY, NEVER), id="uptime not read"),
]


@pytest.mark.parametrize(("told", "life", "expected"), CASES)
def test_extra_transactions_are_told_apart(
    told: AcknowledgedTransactions, life: FormerPrimaryHistory, expected: tuple[str, str, str]
) -> None:
    extra = classify_errant(EXTRA, told, life)
    assert (extra.never_acknowledged, extra.possibly_acknowledged, extra.unknown) == expected
    assert extra.reason


@pytest.mark.parametrize(
    ("before", "holds"),
    [
        (ExtraTransactions(NEVER, POSSIBLY), True),
        (ExtraTransactions(NEVER), False),
        (ExtraTransactions(NEVER, POSSIBLY, f"{U}:106"), False),
        (ExtraTransactions("no set"), False),
        (None, False),
    ],
)
def test_what_was_told_apart_holds_for_exactly_the_same_transactions(
    before: ExtraTransactions | None, holds: bool
) -> None:
    assert is_same_classification(before, EXTRA) is holds


@pytest.mark.parametrize(
    ("at_failover", "at_fence", "part"),
    [
        pytest.param(7, UnacknowledgedCount(7, NOW), "never_acknowledged", id="the commits still waited"),
        pytest.param(7, UnacknowledgedCount(8, NOW), "possibly_acknowledged", id="a wait was ended"),
        pytest.param(7, UnacknowledgedCount(0, NOW), "possibly_acknowledged", id="the count was reset"),
        pytest.param(7, UnacknowledgedCount(7, NOW - timedelta(days=1)), "unknown", id="read before the failover"),
        pytest.param(7, None, "unknown", id="not read"),
        pytest.param(None, UnacknowledgedCount(0, NOW), "unknown", id="recorded by an earlier release"),
    ],
)
def test_mariadb_commits_are_unacknowledged_only_with_an_unchanged_count(
    at_failover: int | None, at_fence: UnacknowledgedCount | None, part: str
) -> None:
    hour, lost = timedelta(hours=1), MariadbGtidSet.parse("0-1-101-105")
    bound = AcknowledgedTransactions(
        AcknowledgedState.BOUNDED, "0-1-100", NOW + hour, NOW - hour, unacknowledged_count=at_failover
    )
    history = FormerPrimaryHistory(NOW, NOW - 2 * hour, True, was_waiting=True, unacknowledged=at_fence)
    assert getattr(classify_errant(lost, bound, history), part) == str(lost)


@pytest.mark.parametrize(
    ("surplus", "rewound", "is_rebuilt"),
    [
        pytest.param("0-1-101-102", "", True, id="the classified ones"),
        pytest.param("0-3-101-103", "", False, id="a write of another server with the same numbers"),
        pytest.param("0-1-101-101", "0-1-101-105", False, id="a write after the rewind has reused a number"),
    ],
)
def test_mariadb_sequence_numbers_alone_permit_no_rebuild(surplus: str, rewound: str, is_rebuilt: bool) -> None:
    drift = (Drift(Cause.REWOUND, rewound),) if rewound else ()
    member = MemberRecord(U, primary().key, Role.DIVERGED, errant=ExtraTransactions("0-1-101-105"), drift=drift)
    assert is_unacknowledged_surplus(Has(MariadbGtidSet.parse(surplus)), member) is is_rebuilt


def test_classification_does_not_hold_for_the_same_numbers_of_another_writer() -> None:
    assert is_same_classification(ExtraTransactions("0-1-101-105"), MariadbGtidSet.parse("0-1-101-105"))
    assert not is_same_classification(ExtraTransactions("0-1-101-105"), MariadbGtidSet.parse("0-3-101-105"))


def test_nothing_extra_is_harmless() -> None:
    extra = classify_errant(MysqlGtidSet.parse(""), AcknowledgedTransactions(), SAME)
    assert extra.harmless
    assert not ExtraTransactions(unknown=ALL).harmless
    assert not ExtraTransactions(possibly_acknowledged=ALL).harmless


def test_what_only_the_former_one_has_is_extra() -> None:
    present = primary(executed_gtid_set=f"{gtids(100)},{gtids(7, of=2)}", reading=READ)
    assert compare(primary(executed_gtid_set=gtids(105), reading=READ), present) == Has(MysqlGtidSet.parse(NEVER))


def mariadb(executed: str, state: MariadbGtidState | None = None) -> Any:
    return mariadb_primary(executed_gtid_set=executed, mariadb_gtid_state=state, reading=READ)


MARIADB = [
    pytest.param(
        "0-1-105",
        MariadbGtidState("0-1-100", "0-1-100,0-2-120"),
        Has(MariadbGtidSet.parse("0-1-101-105")),
        id="the same numbers twice",
    ),
    pytest.param("0-1-100", MariadbGtidState("0-1-100", "0-1-100,0-2-120"), Same(), id="nothing extra"),
    pytest.param(
        "0-1-105",
        MariadbGtidState("", "0-2-120"),
        Unknown("p:3306 has no record of the writer of 0-1-105"),
        id="the server is not known there",
    ),
    pytest.param("0-1-105", None, Unknown("the state of the binary log of p:3306 was not read"), id="not read"),
]


@pytest.mark.parametrize(("former", "state", "expected"), MARIADB)
def test_mariadb_is_compared_by_who_wrote(former: str, state: MariadbGtidState | None, expected: Comparison) -> None:
    assert compare(mariadb(former), mariadb("0-2-120", state)) == expected


def test_own_transactions_that_a_server_has_lost_are_named() -> None:
    present = primary(executed_gtid_set=f"{gtids(100)},{gtids(7, of=2)}", reading=READ)
    assert lost_own(primary(executed_gtid_set=gtids(95), reading=READ), present) == POSSIBLY
    assert not lost_own(primary(reading=READ), present)

    state = MariadbGtidState("0-1-100", "0-1-100,0-2-120")
    assert lost_own(mariadb("0-1-95", MariadbGtidState("", "0-1-95")), mariadb("0-2-120", state)) == "0-1-96-100"
    assert not lost_own(mariadb("0-1-100", MariadbGtidState("", "0-1-100")), mariadb("0-2-120", state))


@pytest.mark.parametrize(
    ("purged", "received", "executed", "lacks"),
    [
        pytest.param(f"{uuid(9)}:1-3", 100, 100, f"{uuid(9)}:1-3", id="imported"),
        pytest.param(gtids(95), 90, 90, "", id="read before a purge"),
        pytest.param(gtids(95), 100, 90, "", id="in its relay log"),
    ],
)
def test_purged_transactions_are_missing_only_behind_the_receiver(
    purged: str, received: int, executed: int, lacks: str
) -> None:
    source = primary(purged_gtid_set=purged, executed_gtid_set=f"{gtids(100)},{purged}")
    assert never_sent(replica("a", received, executed=executed), source) == lacks
