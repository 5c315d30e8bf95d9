"""The record of each cluster: its members with their roles, its pause, its co-primary. Pure.

Recovery decides about roles, and writes them as notes. The rules here are those that must hold whatever it writes: a
server belongs to one record, the role `PRIMARY` follows the directory, and a member keeps its subcluster until a note
names another one. A record is never deleted.
"""

from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Struct
from msgspec.structs import replace

from services.consensus.core.state.added_fields import without_unused_fields
from services.consensus.core.state.commands import ClusterMember, StepWrite, UpdateCluster
from services.consensus.core.state.rows import CLUSTERS, Change, ChangeIndex, Row, RowsOf, put
from services.shared.group.record import Closure, Drain, EffectKind, ForgottenMember, Pause, ServerEffect
from services.shared.group_version import GroupVersion
from services.shared.topology.role import REPLACED, Role

MAX_FORGOTTEN: Final = 100
MAX_OTHER_EFFECTS: Final = 100
"""Maximum number of effects on servers that are no members; a server may be changed before it becomes one."""

_AFTER_PUBLICATION: Final = {
    Role.PRIMARY: Role.DEPOSED,
    Role.CLAIMED: Role.DEPOSED,
    Role.RIVAL: Role.DEPOSED,
    Role.REPLICA: Role.LEFT,
}
_FIELDS_KEPT_BY_RESTORE: Final = (
    "subcluster",
    "drift",
    "stop_cause",
    "skip_trace",
    "has_privileged_clients",
    "discarded",
    "saved_flushing",
    "server_id",
)


class StoredCluster(Struct, frozen=True, array_like=True):
    """What is stored about a cluster beside its primary.

    Attributes:
        version: Increases with every change of the record or of the cluster's primary; 0 = there is no record.
        members: By endpoint. Empty: the cluster was forgotten.
        partner: Server UUID of the declared co-primary; empty = none.
        forgotten: Oldest first, at most `MAX_FORGOTTEN`.
        drain: Removed by a new primary and by the end of its recovery; it may have expired before.
        upstreams: Each a serialized `Upstream`, which only recovery and discovery interpret.
        planned_work: A serialized `PlannedWork`, which no rule of consensus reads.
        merged_into: The cluster that has taken its members as a standby, until it is published again; empty = none.
        closure: None = its writes are open. A new primary does not end it.
        degrade_ms: Since when the primary may have acknowledged writes that no replica has; None = it is not degraded.
            Only the effect `IN_SYNC` ends it, not a new primary, a restore or forgetting the cluster.
    """

    cluster_id: str
    version: int = 0
    members: tuple[ClusterMember, ...] = ()
    pause: Pause | None = None
    partner: str = ""
    forgotten: tuple[ForgottenMember, ...] = ()
    drain: Drain | None = None
    upstreams: tuple[bytes, ...] = ()
    planned_work: bytes = b""
    effects: tuple[ServerEffect, ...] = ()
    merged_into: str = ""
    closure: Closure | None = None
    degrade_ms: Annotated[int | None, GroupVersion.V0_2] = None

    @property
    def primary_uuid(self) -> str:
        return next((member.server_uuid for member in self.members if member.role is Role.PRIMARY), "")

    @property
    def subclusters(self) -> dict[str, list[ClusterMember]]:
        """The members of each subcluster, by name; empty: the cluster has no standby."""
        names = sorted({member.subcluster for member in self.members} - {""})
        return {name: [member for member in self.members if member.subcluster == name] for name in names}

    def to_row(self) -> Row:
        return self.cluster_id, msgspec.msgpack.encode(without_unused_fields(self))

    def degraded(self, now_ms: int) -> StoredCluster:
        """Return the record as degraded; an earlier start is kept."""
        return replace(self, degrade_ms=now_ms) if self.degrade_ms is None else self

    def restored(self) -> StoredCluster:
        """Return what remains of the record in an outdated copy of the state."""
        members = tuple(filter(None, map(_restored, self.members)))
        return replace(self, members=members, drain=None)


class ClusterRecords:
    """The records of all clusters. Each write takes the log index of its entry, and returns the changed rows."""

    def __init__(self, rows: Iterable[Any] = (), applied_index: int = 0) -> None:
        """Load the rows of the state after the entry `applied_index`."""
        self._records = {cluster_id: msgspec.msgpack.decode(data, type=StoredCluster) for cluster_id, data in rows}
        self._cluster_ids = {
            member.server_uuid: record.cluster_id for record in self._records.values() for member in record.members
        }
        self._changes: ChangeIndex[str] = ChangeIndex(known_from=applied_index)

    def get(self, cluster_id: str) -> StoredCluster:
        return self._records.get(cluster_id) or StoredCluster(cluster_id)

    def all(self) -> tuple[StoredCluster, ...]:
        return tuple(self._records.values())

    def with_member(self, server_uuid: str) -> StoredCluster:
        """Return the record that has a server; an empty one if there is none."""
        return self.get(self._cluster_ids.get(server_uuid, ""))

    def with_endpoint(self, endpoint: str) -> str:
        """Return the id of the cluster that has a member at `host:port`; empty = none."""
        records = (
            record for record in self._records.values() for member in record.members if member.endpoint == endpoint
        )
        return next((record.cluster_id for record in records), "")

    def with_subcluster(self, name: str) -> str:
        """Return the id of the cluster that has a subcluster with this name; empty = none."""
        records = (record for record in self._records.values() if name in record.subclusters)
        return next((record.cluster_id for record in records), "")

    def changed_since(self, log_index: int) -> Sequence[str]:
        """Return the ids of the clusters whose record changed after a log index; all, if that is not known."""
        touched = self._changes.since(log_index)
        return list(self._records) if touched is None else touched

    def rows(self) -> dict[str, Sequence[Row]]:
        return {CLUSTERS: RowsOf(self.all(), StoredCluster.to_row)}

    def note(self, index: int, cluster_id: str, notes: Sequence[ClusterMember]) -> tuple[Change, ...]:
        """Add or replace members of an existing record; see `_with_notes`."""
        if not notes or cluster_id not in self._records:
            return ()
        return self._store(index, self._with_notes(self._records[cluster_id], notes))

    def note_effects(self, index: int, now_ms: int, cluster_id: str, steps: Sequence[StepWrite]) -> tuple[Change, ...]:
        """Store the effects of steps in an existing record, in place of earlier ones of the same kind and server."""
        new = dict.fromkeys((step.instance, kind) for step in steps for kind in step.effects)
        if not new or (record := self._records.get(cluster_id)) is None:
            return ()
        for endpoint, kind in list(new):
            if kind in (EffectKind.DEGRADED, EffectKind.IN_SYNC):  # These describe the whole cluster.
                record = record.degraded(now_ms) if kind is EffectKind.DEGRADED else replace(record, degrade_ms=None)
                del new[endpoint, kind]
        effects = [effect for effect in record.effects if (effect.endpoint, effect.kind) not in new]
        endpoints = {member.endpoint for member in record.members}
        dropped = set([effect for effect in effects if effect.endpoint not in endpoints][:-MAX_OTHER_EFFECTS])
        effects = [effect for effect in effects if effect not in dropped]
        effects += (ServerEffect(endpoint, kind, record.version + 1, now_ms) for endpoint, kind in new)
        return self._store(index, replace(record, effects=tuple(effects)))

    def drain(self, index: int, now_ms: int, cluster_id: str, length_ms: int) -> tuple[Change, ...]:
        """Begin the drain of a cluster that has a record, or end it with a length of 0."""
        if cluster_id not in self._records:
            return ()
        drain = Drain(index, now_ms + length_ms, length_ms) if length_ms else None
        return self._store(index, replace(self._records[cluster_id], drain=drain))

    def set_closure(self, index: int, cluster_id: str, closure: Closure | None) -> tuple[Change, ...]:
        """Freeze writes in a cluster that has members; None ends the freeze, so its primary must be made writable."""
        record = self.get(cluster_id)
        members = tuple(
            replace(member, owes_writes=closure is None) if member.role is Role.PRIMARY else member
            for member in record.members
        )
        return self._store(index, replace(record, members=members, closure=closure)) if members else ()

    def drop_closure(self, index: int, cluster_id: str) -> tuple[Change, ...]:
        """Remove a write freeze that has already ended on the servers."""
        return self._store(index, replace(self.get(cluster_id), closure=None))

    def end_back_off(self, index: int, cluster_id: str, endpoint: str) -> tuple[Change, ...]:
        """Let automatic procedures for the member at an endpoint start again at once."""
        members = (member for member in self.get(cluster_id).members if member.endpoint == endpoint)
        return self.note(index, cluster_id, [_without_back_off(member) for member in members if member.failures])

    def update(self, index: int, now_ms: int, command: UpdateCluster) -> tuple[Change, ...]:
        """Change an existing record, if it has the expected version."""
        record = self._records.get(command.cluster_id)
        if record is None or record.version != command.expected_version:
            return ()
        ended = {*command.removed, *command.forgotten}
        if any(member.server_uuid not in ended for member in record.members):  # The primary leaves last.
            ended.discard(record.primary_uuid)
        forgotten = (
            ForgottenMember(member.server_uuid, member.endpoint, now_ms)
            for member in record.members
            if member.server_uuid in ended and member.server_uuid in command.forgotten
        )
        record = replace(
            record,
            forgotten=(*record.forgotten, *forgotten)[-MAX_FORGOTTEN:],
            pause=record.pause if command.pause is UNSET else command.pause,
            partner=record.partner if command.partner is UNSET else command.partner,
            upstreams=record.upstreams if command.upstreams is UNSET else command.upstreams,
            planned_work=record.planned_work if command.planned_work is UNSET else command.planned_work,
        )
        merged = self._merge(index, command.merged_cluster_id, record.cluster_id)
        return *merged, *self._store(index, self._with_notes(_without(record, ended), command.notes))

    def _merge(self, index: int, cluster_id: str, into: str) -> tuple[Change, ...]:
        """Empty the record of a cluster, so that even its primary can join another one."""
        if cluster_id == into or cluster_id not in self._records:
            return ()
        return (self._put(index, StoredCluster(cluster_id, self._records[cluster_id].version, merged_into=into)),)

    def publish(
        self, index: int, cluster_id: str, primary: ClusterMember, notes: Sequence[ClusterMember], *, new_epoch: bool
    ) -> tuple[Change, ...]:
        """Give the role `PRIMARY` to the server that the directory names, and apply notes after that."""
        record = self.get(cluster_id)
        members = {member.server_uuid: member for member in record.members}
        if record.primary_uuid == primary.server_uuid != "":
            members[primary.server_uuid] = replace(members[primary.server_uuid], endpoint=primary.endpoint)
        elif new_epoch or self._may_note(cluster_id, primary.server_uuid):
            members = {uuid: _after_publication(member) for uuid, member in members.items()}
            if primary.server_uuid:
                known = members.get(primary.server_uuid, primary)
                members[primary.server_uuid] = replace(
                    primary, position=known.position, subcluster=known.subcluster, drift=known.drift
                )
            if record.partner == primary.server_uuid:
                record = replace(record, partner=record.primary_uuid)
        record = self._with_notes(replace(record, members=tuple(members.values()), merged_into=""), notes)
        return self._store(index, replace(record, drain=None) if new_epoch else record, always=new_epoch)

    def _may_note(self, cluster_id: str, server_uuid: str) -> bool:
        """Return whether a server has an identity, and is not the primary of another cluster."""
        other = self._cluster_ids.get(server_uuid, cluster_id)
        return bool(server_uuid) and (other == cluster_id or self._records[other].primary_uuid != server_uuid)

    def _with_notes(self, record: StoredCluster, notes: Sequence[ClusterMember]) -> StoredCluster:
        """Return a record with notes, which neither give nor take the role `PRIMARY`, also in another cluster."""
        members, primary_uuid = {member.server_uuid: member for member in record.members}, record.primary_uuid
        for given in notes:
            note = replace(given, subcluster=given.subcluster or members.get(given.server_uuid, given).subcluster)
            if note.server_uuid == primary_uuid != "":
                members[primary_uuid] = replace(note, role=Role.PRIMARY, endpoint=members[primary_uuid].endpoint)
            elif note.role is not Role.PRIMARY and self._may_note(record.cluster_id, note.server_uuid):
                members[note.server_uuid] = note
        ordered = sorted(members.values(), key=lambda member: (member.endpoint, member.server_uuid))
        return replace(
            record,
            members=tuple(map(_without_outdated_fence, ordered)),
            forgotten=tuple(server for server in record.forgotten if server.server_uuid not in members),
        )

    def _store(self, index: int, record: StoredCluster, *, always: bool = False) -> tuple[Change, ...]:
        """Store a record that has changed, and take its members out of other records."""
        if record == self.get(record.cluster_id) and not always:
            return ()
        uuids = {member.server_uuid for member in record.members}
        others = {self._cluster_ids[uuid] for uuid in uuids if uuid in self._cluster_ids} - {record.cluster_id}
        changed = (*(_without(self._records[other], uuids) for other in sorted(others)), record)
        return tuple(self._put(index, record) for record in changed)

    def _put(self, index: int, record: StoredCluster) -> Change:
        if len(record.subclusters) == 1:  # Its last standby has left.
            record = replace(record, members=tuple(replace(member, subcluster="") for member in record.members))
        for member in self.get(record.cluster_id).members:
            del self._cluster_ids[member.server_uuid]
        self._cluster_ids.update((member.server_uuid, record.cluster_id) for member in record.members)
        stored = self._records[record.cluster_id] = replace(record, version=record.version + 1)
        self._changes.note(record.cluster_id, index)
        return put(CLUSTERS, stored.to_row())


def _without(record: StoredCluster, server_uuids: set[str]) -> StoredCluster:
    members = tuple(member for member in record.members if member.server_uuid not in server_uuids)
    partner = "" if record.partner in server_uuids else record.partner
    record = replace(record, members=members, partner=partner)
    return record if members else replace(record, upstreams=(), planned_work=b"", effects=(), closure=None)


def _after_publication(member: ClusterMember) -> ClusterMember:
    position = "" if member.role is Role.PRIMARY else member.position  # It is from the start of its epoch.
    role = _AFTER_PUBLICATION.get(member.role, member.role)
    return replace(_without_back_off(member), role=role, position=position, owes_writes=False)


def _restored(member: ClusterMember) -> ClusterMember | None:
    """Return what no reading can show of a member: a role that forbids writes, its standby, and its data's history."""
    if member.role in REPLACED:  # An outdated such role is harmless, and no reading could replace it.
        return replace(member, acknowledged=b"")  # It may have been the primary again, and have acknowledged more.
    bare = ClusterMember(member.server_uuid, member.endpoint, Role.LEFT if member.subcluster else Role.REPLICA)
    kept = replace(bare, **{name: getattr(member, name) for name in _FIELDS_KEPT_BY_RESTORE})
    if member.starts_read_only:  # Recovery trusts that only if the server has not restarted since.
        kept = replace(kept, starts_read_only=True, writable_process=member.writable_process, process=member.process)
    return None if kept == bare else kept


def _without_outdated_fence(member: ClusterMember) -> ClusterMember:
    """What is known of a former primary's fence and transactions does not describe it in a later role."""
    has_facts = member.acknowledged or member.errant or member.rewind_id or member.fenced_process
    if not has_facts or member.role not in (Role.PRIMARY, Role.REPLICA):
        return member
    return replace(member, acknowledged=b"", errant=b"", rewind_id="", fenced_process=0)


def _without_back_off(member: ClusterMember) -> ClusterMember:
    return replace(member, failed_kind="", failures=0, next_try_ms=None)
