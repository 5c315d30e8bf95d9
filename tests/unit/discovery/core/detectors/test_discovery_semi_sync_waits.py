from datetime import datetime

import pytest

from services.discovery.core.detectors.semi_sync_waits import MAX_PENDING, SemiSyncWaits
from services.discovery.core.probes.replica_reports import Rows
from services.shared.mysql.dialect import flavor_of
from services.shared.topology.instance import Instance
from services.shared.topology.server import SemiSync
from tests.unit.discovery.fleets import at, key


def probe(
    waits: SemiSyncWaits,
    second: int,
    acknowledged: int,
    waiting: int | None,
    *,
    is_on: bool = True,
    uuid: str = "a",
    version: str = "10.11.18-MariaDB-log",
    wait_point: str = "AFTER_COMMIT",
) -> datetime | None:
    status: Rows = [
        {"Variable_name": "Rpl_semi_sync_master_yes_tx", "Value": acknowledged},
        {"Variable_name": "Rpl_semi_sync_master_wait_sessions", "Value": waiting},
    ]
    semi_sync = SemiSync(True, is_on, wait_point=wait_point)
    server = Instance(key("p"), server_uuid=uuid, version=version, flavor=flavor_of(version, ""), semi_sync=semi_sync)
    return waits.with_wait_start_time(server, status, at(second)).semi_sync.wait_start_time


@pytest.mark.parametrize(
    ("counters", "expected_s"),
    [
        pytest.param({0: (5, 0), 60: (9, 0)}, 60, id="no commit waits"),
        pytest.param({0: (5, 1), 1: (90, 1), 2: (170, 1)}, 1, id="busy"),
        pytest.param({0: (5, 0), 8: (90, 1)}, 0, id="late probe"),
        pytest.param({0: (5, 0), 1: (5, 1), 2: (5, 2), 3: (5, 3)}, 0, id="no acknowledgement"),
        pytest.param({0: (5, 0), 1: (5, 9), 2: (7, 9), 3: (9, 9)}, 0, id="earlier commits are still acknowledged"),
        pytest.param({0: (5, 0), 1: (5, 9), 2: (7, 9), 3: (14, 9)}, 1, id="all of one probe are acknowledged"),
        pytest.param({0: (5, 1), 1: (5, 1)}, None, id="waiting since before the first probe"),
        pytest.param({0: (90, 0), 1: (95, 1), 2: (0, 1), 3: (1, 1)}, 2, id="counter was reset"),
        pytest.param({0: (5, 0), 1: (9, None)}, 0, id="sessions are not reported"),
    ],
)
def test_waits_began_after(counters: dict[int, tuple[int, int | None]], expected_s: int | None) -> None:
    waits = SemiSyncWaits()
    start_times = [probe(waits, second, *counts) for second, counts in counters.items()]
    assert start_times[-1] == (None if expected_s is None else at(expected_s))


@pytest.mark.parametrize(
    ("version", "wait_point", "expected_s"),
    [
        ("10.11.6-MariaDB-log", "AFTER_COMMIT", 0),
        ("10.11.6-MariaDB-log", "AFTER_SYNC", 1),
        ("10.11.7-MariaDB-log", "AFTER_COMMIT", 1),
        ("8.0.33", "AFTER_COMMIT", 1),
    ],
)
def test_counter_proves_nothing_if_a_killed_commit_may_have_raised_it(
    version: str, wait_point: str, expected_s: int
) -> None:
    waits = SemiSyncWaits()
    counters = enumerate([(5, 0), (5, 1), (6, 1)])
    start_times = [probe(waits, second, *counts, version=version, wait_point=wait_point) for second, counts in counters]
    assert start_times[-1] == at(expected_s)


def test_no_commit_waits_after_a_fallback() -> None:
    waits = SemiSyncWaits()
    probe(waits, 0, 5, 1)
    probe(waits, 1, 5, 0, is_on=False)
    assert probe(waits, 2, 5, 1) == at(1)


def test_only_recent_probes_are_kept_while_their_commits_wait() -> None:
    waits = SemiSyncWaits()
    probe(waits, 0, 0, 0)
    for second in range(1, MAX_PENDING + 2):
        probe(waits, second, 0, second)
    assert probe(waits, 500, 1, 500) == at(0)
    assert probe(waits, 501, MAX_PENDING, 500) == at(MAX_PENDING)


def test_nothing_is_known_of_another_server_at_the_same_address() -> None:
    waits = SemiSyncWaits()
    probe(waits, 0, 5, 0)
    assert probe(waits, 1, 9, 1, uuid="b") is None
