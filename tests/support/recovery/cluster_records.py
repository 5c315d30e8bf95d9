"""Applies the rules of consensus about members to the values of recovery, for fakes of consensus."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from services.consensus.core.state import commands
from services.consensus.core.state.clusters import ClusterRecord, ClusterRecords, ForgottenMember
from services.recovery.core.model.finding import PublishedPrimary
from services.recovery.core.model.member import Member, Role
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.key import InstanceKey

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def note(
    entries: dict[str, PublishedPrimary], cluster_id: str, notes: Sequence[Member], removed: Sequence[str] = ()
) -> None:
    """Add, replace or remove members of a cluster, if it has an entry."""
    with _records(entries, cluster_id, {note.server_uuid for note in notes}) as records:
        version = records.get(cluster_id).version
        records.update(1, 0, commands.UpdateCluster(1, cluster_id, version, tuple(map(_stored, notes)), tuple(removed)))


def publish(entries: dict[str, PublishedPrimary], primary: PublishedPrimary, notes: Sequence[Member] = ()) -> None:
    """Replace the entry of a cluster with that of a new primary."""
    before = entries.get(primary.cluster_id)
    with _records(entries, primary.cluster_id, {primary.server_uuid, *(note.server_uuid for note in notes)}) as records:
        member = _stored(Member(primary.server_uuid, primary.endpoint, Role.PRIMARY))
        records.publish(1, primary.cluster_id, member, tuple(map(_stored, notes)), new_epoch=True)
        entries[primary.cluster_id] = replace(primary, version=0, pause=before.pause if before else None)


@contextmanager
def _records(entries: dict[str, PublishedPrimary], own_id: str, server_uuids: set[str]) -> Iterator[ClusterRecords]:
    """Load the record of one cluster and those with any of these members; all would take long in a large fleet."""
    records = ClusterRecords(
        ClusterRecord(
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


def _stored(member: Member) -> commands.ClusterMember:
    next_try_ms = None if member.next_try_time is None else (member.next_try_time - _EPOCH) // _MILLISECOND
    role, kind = commands.Role[member.role.name], member.failed_kind.value if member.failed_kind else ""
    return commands.ClusterMember(
        member.server_uuid,
        str(member.endpoint),
        role,
        member.process,
        member.failures,
        next_try_ms,
        member.position,
        kind,
    )


def _member(stored: commands.ClusterMember) -> Member:
    next_try_time = None if stored.next_try_ms is None else _EPOCH + stored.next_try_ms * _MILLISECOND
    endpoint, role = InstanceKey.parse(stored.endpoint), Role[stored.role.name]
    kind = RecoveryKind(stored.failed_kind) if stored.failed_kind else None
    return Member(
        stored.server_uuid, endpoint, role, stored.process, stored.failures, next_try_time, stored.position, kind
    )
