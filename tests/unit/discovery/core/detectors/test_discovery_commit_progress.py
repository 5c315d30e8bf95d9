from copy import replace

import pytest

from services.discovery.core.detectors.commit_progress import CommitProgress
from services.shared.mysql.commit_waits import BACKUP_LOCK, wait_cause
from services.shared.topology.instance import Instance
from services.shared.topology.server import Flavor, SemiSync, WaitCause
from tests.unit.discovery.fleets import at, key

STATES = {
    "storage_s": "waiting for handler commit",
    "disk_full_s": "Waiting for disk space",
    "semi_sync_s": "Waiting for semi-sync ACK from replica",
    "lock_s": "Waiting for commit lock",
    "update_s": "updating",
}


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        pytest.param({}, None, id="idle"),
        pytest.param({"storage_s": 1}, None, id="short_commit"),
        pytest.param({"storage_s": 9}, WaitCause.STORAGE, id="frozen"),
        pytest.param({"storage_s": 9, "lock_s": 5}, WaitCause.STORAGE, id="backup_behind_frozen_commit"),
        pytest.param({"storage_s": 9, "disk_full_s": 9, "bytes_per_s": 1}, WaitCause.DISK_FULL, id="full"),
        pytest.param({"disk_full_s": 9}, None, id="query_without_temporary_space"),
        pytest.param({"storage_s": 9, "commits_per_s": 1}, None, id="overload"),
        pytest.param({"storage_s": 9, "bytes_per_s": 1}, WaitCause.BUSY, id="slow_disk"),
        pytest.param({"storage_s": 9, "rows": 1_000_000}, WaitCause.BUSY, id="huge_commit"),
        pytest.param({"storage_s": 9, "semi_sync_s": 9}, WaitCause.SEMI_SYNC, id="behind_semi_sync"),
        pytest.param({"semi_sync_s": 9, "commits_per_s": 1}, WaitCause.SEMI_SYNC, id="clients_try_again"),
        pytest.param({"lock_s": 9}, WaitCause.LOCK, id="backup"),
        pytest.param({"update_s": 9, "row_locked": 1}, None, id="row_lock"),
        pytest.param({"update_s": 9, "row_locked": 1, "changes": 2}, WaitCause.LOCK, id="queue_for_a_row"),
        pytest.param({"update_s": 9, "row_locked": 1, "changes": 50, "commits_per_s": 1}, None, id="hot_row"),
        pytest.param({"update_s": 9, "changes": 2}, WaitCause.UNKNOWN, id="queue_without_a_cause"),
        pytest.param({"update_s": 9, "bytes_per_s": 1}, None, id="large_update"),
        pytest.param({"update_s": 9}, WaitCause.UNKNOWN, id="update_without_progress"),
        pytest.param({"update_s": 9, "pending": 1}, WaitCause.STORAGE, id="frozen_before_commit"),
    ],
)
def test_cause_after_a_minute(facts: dict[str, int], expected: WaitCause | None) -> None:
    progress, server = CommitProgress(), Instance(key("p"), read_only=False)
    sessions = [{"Command": "Query", "State": STATES[name], "Time": facts[name]} for name in STATES.keys() & facts]
    cause = wait_cause(Flavor.MYSQL, sessions, log_locked=False)
    for second in range(60):
        newer = replace(server, executed_gtid_set=f"0-1-{1 + second * facts.get('commits_per_s', 0)}")
        activity = [
            {
                "written": second * facts.get("bytes_per_s", 0),
                "pending": facts.get("pending"),
                "row_locked": facts.get("row_locked"),
                "row_count": facts.get("rows"),
                "change_count": facts.get("changes", 1),
            }
        ]
        server = progress.with_commit_wait(server, newer, cause, activity, (), at(second))
    assert (server.commit_wait.cause if server.commit_wait else None) is expected
    assert server.commit_wait is None or server.commit_wait.begin_time <= at(2)
    assert server.commit_wait is None or server.commit_wait.stops_writes is (facts != {"update_s": 9})
    assert progress.with_commit_wait(server, server, None, (), (), at(60)).commit_wait is None


@pytest.mark.parametrize(("acknowledged_per_s", "stands_still"), [(0, True), (1, False)])
def test_sessions_are_read_if_the_log_grows_without_acknowledgements(
    acknowledged_per_s: int, stands_still: bool
) -> None:
    progress, server = CommitProgress(), Instance(key("p"), read_only=False, semi_sync=SemiSync(True, True))
    for second in range(2):
        status = [{"Variable_name": "Rpl_semi_sync_master_yes_tx", "Value": second * acknowledged_per_s}]
        newer = replace(server, executed_gtid_set=f"0-1-{1 + second}")
        server = progress.with_commit_wait(server, newer, None, (), status, at(second))
    assert progress.stands_still is stands_still


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("insert into t values (1)", WaitCause.UNKNOWN),
        ("/* shop */ /* cart */\nDELETE FROM t", WaitCause.UNKNOWN),
        ("SELECT * FROM t FOR UPDATE", None),
        (None, None),
    ],
)
def test_only_a_write_counts_in_an_unlisted_state(statement: str | None, expected: WaitCause | None) -> None:
    session = {"Command": "Query", "State": "System lock", "Time": 9, "Info": statement}
    assert wait_cause(Flavor.MYSQL, [session], log_locked=False) is expected


@pytest.mark.parametrize(
    ("statement", "cause"),
    [("INSERT INTO t VALUES (1)", WaitCause.LOCK), ("FLUSH LOCAL TABLES", None), ("SELECT * FROM t", None)],
)
def test_pending_flush_is_a_lock_only_if_a_write_waits_for_it(statement: str, cause: WaitCause | None) -> None:
    session = {"Command": "Query", "Time": "20", "State": "Waiting for table flush", "Info": statement}
    assert wait_cause(Flavor.MYSQL, [session], log_locked=False) is cause


@pytest.mark.parametrize(
    ("statement", "cause"),
    [
        ("INSERT INTO t VALUES (1)", WaitCause.LOCK),
        ("/* cart */ select * from t for update", WaitCause.LOCK),
        ("ALTER TABLE t ADD c INT", None),
        ("LOCK TABLES t WRITE", None),
    ],
)
def test_table_lock_counts_only_if_a_use_of_rows_waits_for_it(statement: str, cause: WaitCause | None) -> None:
    session = {"Command": "Query", "Time": "20", "State": "Waiting for table metadata lock", "Info": statement}
    assert wait_cause(Flavor.MARIADB, [session], log_locked=False) is cause


def test_only_on_mariadb_does_the_backup_lock_stop_commits() -> None:
    session = {"Command": "Query", "Time": "20", "State": BACKUP_LOCK, "Info": "ALTER TABLE t ENGINE = InnoDB"}
    assert wait_cause(Flavor.MARIADB, [session], log_locked=False) is WaitCause.LOCK
    assert wait_cause(Flavor.MYSQL, [session], log_locked=False) is None
