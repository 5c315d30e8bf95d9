"""The state with which a new group begins, made from an outdated copy of the state of a lost group. Pure.

The lost group may have done anything after the copy was made: changed primaries, finished recoveries, granted leases.
Applications, load balancers and key-value stores remember its epochs and log indexes, and ignore lower ones. They are
not known here, so both continue from the clock, which exceeds them even if an older copy is restored later. This
assumes that a group averages less than one entry per millisecond, and a cluster less than one epoch per second.

See `docs/reference/group.md#what-a-restore-changes`.
"""

from typing import Final

from msgspec.structs import replace
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import recovery_pb2

from services.consensus.core.state.clusters import StoredCluster
from services.consensus.core.state.commands import CloseRecovery, Origin, PutItem, RemoveItem
from services.consensus.core.state.directory import Restore
from services.consensus.core.state.machine import Machine
from services.consensus.core.state.recovery_record import RecoveryRecord
from services.consensus.core.state.rows import CLUSTERS, REQUESTS, RESTORES
from services.shared.group_version import GroupVersion

_RECOVERIES_OFF: Final = PutItem(
    Origin(owner="primacy node force-new-group", reason="the group was restored; check topologies and policies first"),
    kind="setting",
    key="recoveries",
    data=registry_pb2.Setting(name="recoveries", value="off").SerializeToString(),
)
"""Downtimes and policies that were set after the copy are lost, so only an operator can tell that acting is safe."""


def restored(copy: Machine, term: int, now_ms: int) -> Machine:
    """Return the first state of a new group.

    Args:
        copy: Has applied all entries that survived; it must not be used afterwards.
        term: First term of the new group, above every term of the copy.
        now_ms: Unix milliseconds.
    """
    index, copy_ms = max(copy.mark.applied_index + 1, now_ms), copy.mark.time_ms
    copy.mark = replace(copy.mark, applied_index=index - 1)
    copy.apply(index, term, now_ms, _RECOVERIES_OFF)
    for record in copy.journal.all():
        if record.is_open:  # Continuing it could undo what later recoveries have done.
            copy.journal.close(index, now_ms, _abandonment(record, now_ms))
    for token in copy.registry.all("join_token"):  # It may have been redeemed or cancelled since.
        copy.registry.write(index, now_ms, RemoveItem(Origin(), token.kind, token.key))
    tables = {
        **copy.tables(),
        RESTORES: (Restore(index, first_epoch=max(copy.directory.next_epoch(), now_ms // 1000)).to_row(1),),
        CLUSTERS: [_restored_record(record, copy, copy_ms).to_row() for record in copy.clusters.all()],
        REQUESTS: (),  # A primary is published under a derived request id, which would return the entry of the copy.
    }
    return Machine(copy.mark, tables)


def _restored_record(record: StoredCluster, copy: Machine, copy_ms: int) -> StoredCluster:
    """Return what remains of a record. A strict cluster may have been degraded at any time after the copy was made."""
    record = record.restored()
    # Before that version, no publication can end an outdated write freeze, which would then stop applications.
    if copy.group.version < GroupVersion.V0_5:
        record = replace(record, closure=None)
    return record.degraded(copy_ms) if copy.registry.policy_of(record.cluster_id).is_strict else record


def _abandonment(record: RecoveryRecord, now_ms: int) -> CloseRecovery:
    recovery = recovery_pb2.Recovery.FromString(record.data)
    recovery.state = recovery_pb2.Recovery.STATE_FAILED
    recovery.error = "the group was restored from a copy in which this recovery had not ended; its outcome is unknown"
    recovery.end_time.FromMilliseconds(now_ms)
    return CloseRecovery(record.recovery_id, record.fencing_token, recovery.SerializeToString(), successful=False)
