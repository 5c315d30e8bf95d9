"""The variables that strict durability sets, and what an undo gives back."""

from copy import replace
from datetime import timedelta

from primacy.consensus.v1.registry_pb2 import DurabilityState
from primacy.consensus.v1.registry_pb2 import Policy as StoredPolicy

from services.recovery.core.model.operations import SetSemiSync, SetVariables, TimeCommits, apply_all
from services.recovery.core.procedures.changes.release import plan_undo
from services.recovery.core.procedures.durability.default import trial_step
from services.recovery.core.procedures.durability.earlier_settings import build_released_state, build_state_with_earlier
from services.recovery.core.procedures.durability.semi_sync import FOREVER
from services.recovery.core.procedures.durability.variables import find_missing_values
from services.shared.registry.policy import Durability, Policy
from services.shared.topology.server import SemiSync, ServerSettings
from tests.support.recovery.topologies import (
    CLUSTER,
    READ,
    cluster_of,
    mariadb_primary,
    mariadb_replica,
    record_of,
    snapshot,
)

STOCK = ServerSettings(variables=("gtid_strict_mode=OFF", "innodb_flush_log_at_trx_commit=1", "sync_binlog=0"))
SAFE = ServerSettings(variables=("gtid_strict_mode=ON", "innodb_flush_log_at_trx_commit=1", "sync_binlog=1"))
OFF = SemiSync(False, False, 1, 0, timedelta(seconds=10), False, wait_point="AFTER_COMMIT", waits_without_replicas=True)
OWN = replace(OFF, source_enabled=True, source_status=True, clients=1, timeout=timedelta(seconds=3))
STRICT = replace(OWN, timeout=FOREVER, wait_point="AFTER_SYNC")


def cluster_with(primary, *replicas, remembered=None):
    cluster = cluster_of(record=record_of(primary, *replicas), policy=Policy(durability=Durability.STRICT))
    return replace(cluster, snapshot=snapshot(primary, *replicas), remembered=remembered or DurabilityState())


def test_replica_with_errant_transactions_does_not_get_strict_gtids():
    primary, replica = mariadb_primary(reading=READ, settings=STOCK), replace(mariadb_replica("a"), settings=STOCK)
    cluster = cluster_with(primary, replica)
    assert find_missing_values(cluster, replica) == {"sync_binlog": "1", "gtid_strict_mode": "ON"}
    assert find_missing_values(cluster, replace(replica, errant_gtid_set="0-2-101")) == {"sync_binlog": "1"}
    assert not find_missing_values(replace(cluster, group_version=4), replica)


def test_trial_times_only_the_flushes_where_commits_already_wait():
    primary = mariadb_primary(reading=READ, settings=STOCK, semi_sync=OWN)
    before, trial, after = trial_step(cluster_with(primary), primary).operations
    assert isinstance(trial, TimeCommits)
    assert (before, after) == (SetVariables({"sync_binlog": "1"}), SetVariables({"sync_binlog": "0"}))


def test_semi_sync_follows_the_role_after_a_promotion():
    first, second = (
        mariadb_primary(reading=READ, settings=STOCK, semi_sync=OWN),
        replace(mariadb_replica("a"), settings=SAFE, semi_sync=OFF),
    )
    state = build_state_with_earlier(cluster_with(first, second))
    promoted = replace(second, channels=(), read_only=False, semi_sync=STRICT)
    demoted = replace(first, read_only=True, settings=SAFE, semi_sync=OFF)
    cluster = cluster_with(promoted, demoted, remembered=state)

    restored = apply_all(plan_undo(cluster, promoted, stays_read_only=False).operations, promoted).semi_sync
    assert (restored.source_enabled, restored.timeout, restored.wait_point) == (True, OWN.timeout, "AFTER_COMMIT")
    own_values = SetVariables({"gtid_strict_mode": "OFF", "sync_binlog": "0"})
    assert plan_undo(cluster, demoted, stays_read_only=True).operations == [own_values]


def test_settings_of_an_older_release_are_not_recorded_as_the_earlier_ones():
    primary = mariadb_primary(reading=READ, settings=STOCK, semi_sync=STRICT)
    state = DurabilityState(cluster_id=CLUSTER, strict=True, replaced_durability=StoredPolicy.DURABILITY_ASYNC)
    state = build_state_with_earlier(cluster_with(primary, remembered=state))
    primary = replace(primary, settings=SAFE)
    undo = plan_undo(cluster_with(primary, remembered=state), primary, stays_read_only=False)
    assert undo.operations == [
        SetSemiSync(timeout=OFF.timeout),
        SetSemiSync(source=False),
        SetVariables({"gtid_strict_mode": "OFF", "sync_binlog": "0"}),
    ]
    assert "earlier values are unknown" in undo.kept[0]


def test_second_undo_leaves_later_settings_of_an_operator_alone():
    primary = mariadb_primary(reading=READ, settings=STOCK, semi_sync=OFF)
    cluster = cluster_with(primary, remembered=build_state_with_earlier(cluster_with(primary)))
    changed = replace(primary, settings=SAFE, semi_sync=OWN)
    cluster = cluster_with(changed, remembered=build_released_state(cluster, {primary.key}))
    assert not plan_undo(cluster, changed, stays_read_only=False).changes_server
    assert list(build_state_with_earlier(cluster).earlier_settings[0].variables) == list(SAFE.variables)
