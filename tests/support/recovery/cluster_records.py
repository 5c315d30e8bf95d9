"""Applies the rules of consensus about members to the values of recovery, for fakes of consensus."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import replace

from primacy.consensus.v1 import cluster_pb2

from services.consensus.core.state import commands
from services.consensus.core.state.clusters import ClusterRecords, StoredCluster
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.messages.convert import member_from_proto, members_to_proto
from services.shared.group.record import ForgottenMember
from services.shared.mapping import mapping
from services.shared.topology.role import Role

_to_proto, _from_proto = mapping(
    commands.ClusterMember, cluster_pb2.ClusterMember, names={"next_try_ms": "next_try_time"}
)


def note(
    entries: dict[str, ClusterRecord], cluster_id: str, notes: Sequence[MemberRecord], removed: Sequence[str] = ()
) -> None:
    """Add, replace or remove members of a cluster, if it has an entry."""
    with _records(entries, cluster_id, {note.server_uuid for note in notes}) as records:
        version = records.get(cluster_id).version
        records.update(1, 0, commands.UpdateCluster(1, cluster_id, version, tuple(map(_stored, notes)), tuple(removed)))


def publish(entries: dict[str, ClusterRecord], primary: ClusterRecord, notes: Sequence[MemberRecord] = ()) -> None:
    """Replace the entry of a cluster with that of a new primary."""
    before = entries.get(primary.cluster_id)
    with _records(entries, primary.cluster_id, {primary.server_uuid, *(note.server_uuid for note in notes)}) as records:
        member = _stored(MemberRecord(primary.server_uuid, primary.endpoint, Role.PRIMARY))
        records.publish(1, primary.cluster_id, member, tuple(map(_stored, notes)), new_epoch=True)
        entries[primary.cluster_id] = replace(primary, version=0, pause=before.pause if before else None)


@contextmanager
def _records(entries: dict[str, ClusterRecord], own_id: str, server_uuids: set[str]) -> Iterator[ClusterRecords]:
    """Load the record of one cluster and those with any of these members; all would take long in a large fleet."""
    records = ClusterRecords(
        StoredCluster(
            cluster_id,
            entry.version,
            tuple(map(_stored, entry.members)),
            None,
            entry.partner,
            tuple(ForgottenMember(uuid, "", 0) for uuid in sorted(entry.forgotten)),
        ).to_row()
        for cluster_id, entry in entries.items()
        if cluster_id == own_id or any(member.server_uuid in server_uuids for member in entry.members)
    )
    yield records
    for cluster_id in records.changed_since(0):
        record = records.get(cluster_id)
        entries[cluster_id] = replace(
            entries[cluster_id],
            version=record.version,
            members=tuple(map(_member, record.members)),
            partner=record.partner,
            forgotten=frozenset(server.server_uuid for server in record.forgotten),
        )


def _stored(member: MemberRecord) -> commands.ClusterMember:
    return _from_proto(*members_to_proto([member]))


def _member(stored: commands.ClusterMember) -> MemberRecord:
    return member_from_proto(_to_proto(stored))
