"""The tests that run on MySQL 5.7, and a pytest plugin that selects them for `PRIMACY_LAB_MYSQL=5.7 pytest -m mysql`.

The other tests on real servers may assume MySQL 8.0. `docs/reference/mysql-57.md` describes this selection, so change
both together.
"""

from pathlib import Path
from typing import Final

import pytest

from lab import Flavor
from lab.distribution import default_version

ROOT: Final = Path(__file__).parent.parent / "integration"

SELECTION: Final = {
    # Accounts.
    "ctl/test_ctl_database_host.py": ("test_init_creates_the_accounts_and_each_mistake_changes_nothing",),
    "recovery/test_account_checks.py": ("test_one_script_creates_both_accounts_on_each_flavor[5.7]",),
    # Discovery, the dialect, and the detection of failures.
    "discovery/test_discovery_topologies.py": (
        "test_whole_tree_is_found_from_a_leaf",
        "test_replica_that_reports_no_host_is_found_by_its_dump_thread",
        "test_account_with_few_rights_reads_what_it_may",
        "test_errant_transaction_is_found",
    ),
    "discovery/test_mysql_on_servers.py": (
        "test_gtid_arithmetic_is_that_of_the_server",
        "test_connection_tells_errors_apart[plain]",
        "test_new_source_keeps_the_account_and_the_named_heartbeat",
    ),
    "recovery/test_reported_texts.py": ("test_literal_has_the_value_of_its_text",),
    "analysis/test_analysis_of_real_servers.py": (
        "test_a_primary_only_we_cannot_reach_is_not_dead",
        "test_a_hung_primary_is_dead_when_heartbeats_fail_to_come",
        "test_a_killed_primary_is_dead",
    ),
    # Failovers, switchovers, rejoins and moves with GTIDs.
    "recovery/test_versions.py": (
        "test_primary_hands_over_dies_and_rejoins[mysql-5.7]",
        "test_donor_is_promoted_if_the_older_candidate_cannot_log_in_there",
    ),
    "recovery/test_recovery_executor.py": (
        "test_killed_primary_is_replaced_and_its_lagging_successor_drained",
        "test_preferred_replica_catches_up_from_the_one_that_has_most",
        "test_living_primary_is_fenced_before_another_is_promoted",
        "test_backup_that_holds_the_read_lock_gives_way_to_a_promotion",
    ),
    "recovery/test_commits.py": ("test_promotion_ends_the_sessions_that_lock_tables_or_rows",),
    "recovery/test_topology_changes.py": ("test_replicas_move_by_gtid_and_only_where_they_may",),
    "agent/test_agent_failover.py": ("test_a_torn_transaction_is_left_out[1-Flavor.MYSQL]",),
    # Without GTIDs.
    "recovery/test_failover_positions.py": (
        "test_replicas_without_gtid_follow_from_where_the_successor_stood",
        "test_replica_that_crashed_with_its_primary_counts_with_what_it_has_applied",
    ),
    "recovery/test_failover_half_received.py": (
        "test_half_a_transaction_delays_no_promotion_and_keeps_no_replica_apart",
        "test_parallel_applier_without_gtids_is_promoted_after_half_a_transaction",
        "test_switchover_without_gtids_keeps_a_sibling_with_half_a_flush",
    ),
    "recovery/test_switchover_positions.py": (
        "test_primary_without_gtid_hands_over_and_back_and_nothing_is_lost",
        "test_old_primary_may_write_to_its_log_what_changes_no_data",
    ),
    "suite/test_suite_gtid.py": (
        "test_gtids_are_enabled_without_an_application_error_and_a_failover_keeps_every_replica",
    ),
    # What differs from MySQL 8.0, and the upgrade to it.
    "suite/test_suite_mysql_5_7.py": (
        "test_strict_failover_of_a_pair_loses_nothing",
        "test_replica_that_is_behind_without_gtids_is_left_as_it_is",
        "test_promotion_ends_a_backup_without_the_instrument_for_metadata_locks",
        "test_preflight_and_status_without_the_instrument_for_metadata_locks",
    ),
    "suite/test_suite_upgrades.py": ("test_upgrade_from_mysql_5_7_survives_a_crash_of_the_primary",),
}
"""Tests by their file below `ROOT`. A name without brackets stands for all its variants for MySQL."""

KNOWN_FAULTS: Final = {
    "test_a_torn_transaction_is_left_out": "the agent's rescue needs TLS 1.2, which MySQL 5.7.20 lacks",
    "test_parallel_applier_without_gtids_is_promoted_after_half_a_transaction": (
        "MySQL 5.7 does not show whether a parallel applier has applied all complete transactions"
    ),
}
"""The selected tests that pass on the default version, and must fail an assertion on 5.7.20, with the reason."""


def _is_active(config: pytest.Config) -> bool:
    return config.option.markexpr == "mysql" and default_version(Flavor.MYSQL).startswith("5.7")


def _names_in(file: Path) -> tuple[str, ...]:
    return SELECTION.get(file.relative_to(ROOT).as_posix(), ()) if file.is_relative_to(ROOT) else ()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_left_out = _is_active(config) and collection_path.match("test_*.py") and not _names_in(collection_path)
    return is_left_out or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not _is_active(config):
        return
    others = [item for item in items if {item.name, _function_name(item)}.isdisjoint(_names_in(item.path))]
    config.hook.pytest_deselected(items=others)
    items[:] = (item for item in items if item not in others)
    for item in items:
        if reason := KNOWN_FAULTS.get(_function_name(item)):
            item.add_marker(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=True))


def _function_name(item: pytest.Item) -> str:
    return item.name.partition("[")[0]
