"""Both sides of each release at which primacy treats a server differently."""

import pytest

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.procedures.durability.default import find_obstacle
from services.recovery.core.procedures.repair.rebuild import uses_clone_plugin
from services.shared.advice.login import missing_tls_remedy
from services.shared.mysql.dialect import Dialect
from services.shared.registry.policy import DEFAULT_POLICY
from tests.support.recovery.topologies import NOW, P, cluster_of, primary, replica


@pytest.mark.parametrize(
    ("version", "is_refused"),
    [
        ("5.6.51", True),
        ("5.7.22-log", True),
        ("5.7.23-log", False),
        ("5.7.44-48", False),
        ("8.0.11", False),
        ("", False),
    ],
)
def test_only_releases_with_the_bug_in_semi_sync_are_refused_the_default(version, is_refused):
    cluster = cluster_of(primary(version=version), replica("r1", version=version))
    obstacle = find_obstacle(Situation(cluster, P, NOW))
    assert (obstacle is not None and "89370" in obstacle.cause) is is_refused


@pytest.mark.parametrize(("version", "needs_upgrade"), [("5.7.27-log", True), ("5.7.28-log", False), ("8.0.11", False)])
def test_only_releases_without_tls_1_2_are_told_to_upgrade(version, needs_upgrade):
    assert ("upgrade" in missing_tls_remedy(primary(version=version))) is needs_upgrade


def test_clone_plugin_is_used_from_its_first_release_on():
    assert not uses_clone_plugin(Dialect.of_session("8.0.16"), DEFAULT_POLICY)
    assert uses_clone_plugin(Dialect.of_session("8.0.17"), DEFAULT_POLICY)


@pytest.mark.parametrize(
    ("last_old", "first_new", "names"),
    [
        ("5.7.19", "5.7.20", "transaction_read_only_variable"),
        ("5.7.44", "8.0.0", "persists_variables names_transactions may_hide_metadata_locks may_refuse_gtid_mode"),
        ("5.7.44", "8.0.0", "logs_commit_times shows_filters divides_super deprecates_native_passwords"),
        ("8.0.15", "8.0.16", "has_check_constraints"),
        ("8.0.21", "8.0.22", "shows_error_log replica_word show_replicas processlist"),
        ("8.0.22", "8.0.23", "change_source source_word"),
        ("8.0.25", "8.0.26", "skip_counter_variable net_timeout_variable semi_sync_words log_replica_updates_variable"),
        ("8.1.9", "8.2.0", "definer_privilege show_binary_log_status"),
        ("8.2.9", "8.3.0", "tags_gtids"),
        ("10.10.7-MariaDB", "10.11.0-MariaDB", "guards_read_only"),
        ("10.11.14-MariaDB", "11.0.0-MariaDB", "super_covers_parts"),
        ("11.3.2-MariaDB", "11.4.0-MariaDB", "interrupts_connecting verifies_by_password remembers_refused_purge"),
    ],
)
def test_dialect_changes_with_the_release_that_has_changed_the_server(last_old, first_new, names):
    old, new = Dialect.of_session(last_old), Dialect.of_session(first_new)
    assert [name for name in names.split() if getattr(old, name) == getattr(new, name)] == []
