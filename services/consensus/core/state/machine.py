"""The replicated state machine: leases, journal, directory, cluster records, registry and the group version.

`apply` is a pure function of state and entry: no clock, no randomness, no process-dependent order (A1). It returns
exactly the row changes that the store writes and the digest covers (A4). A refusal is a result, the same on every
member (A2). The log's clock is `max(previous, timestamp of the entry)`; it is used only for the age of records (T4).

Leadership is transferred when the lease holders have finished. Recovery commits the intent of a step before it executes
it (F6), so it is idle once no intent is open, none is being written, and no new one is accepted. What the holders of
other leases do is not known.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from services.consensus.core.errors import Paused
from services.consensus.core.raft.model import NO_MEMBERS, Configuration, encode_configuration
from services.consensus.core.state.audit import AuditLog
from services.consensus.core.state.clusters import ClusterRecords
from services.consensus.core.state.commands import (
    AcknowledgeRecoveries,
    AddAuditRecords,
    AdoptRecovery,
    CloseRecovery,
    ClusterMember,
    Command,
    EndDue,
    ExpireLease,
    GrantLease,
    NoteStop,
    Phase,
    PublishPrimary,
    RaiseGroupVersion,
    RecordSteps,
    RegisterRecovery,
    RegistryCommand,
    ReleaseLease,
    StoreIncidents,
    UnknownCommand,
    UpdateCluster,
    WriteDeclarations,
)
from services.consensus.core.state.directory import PrimaryDirectory, PublishedPrimary, is_same_server
from services.consensus.core.state.group import GroupTable
from services.consensus.core.state.incidents import store_incidents
from services.consensus.core.state.journal import Journal
from services.consensus.core.state.lease_table import LeaseGrant, LeaseTable
from services.consensus.core.state.recovery_record import (
    Acknowledgement,
    RecoveryRecord,
    StepRecord,
    StopRecord,
    in_order,
)
from services.consensus.core.state.registry import Item, Registry
from services.consensus.core.state.requests import (
    RequestRecord,
    RequestTable,
    StoredAnswer,
    encode_answer,
    fingerprint_of,
)
from services.consensus.core.state.rows import (
    ACKNOWLEDGEMENTS,
    AUDIT,
    CLUSTERS,
    LEASES,
    RECOVERIES,
    REQUESTS,
    STEPS,
    STOPS,
    Change,
    Row,
    canonical,
)
from services.consensus.core.state.trust import revocations_of
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.runtime.errors import DomainError, EpochChanged, FleetChanged, RecordChanged, StaleFencingToken
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

RECOVERY_LEASE: Final = "recovery"
"""Name of the lease whose fencing token is required for all writes to the journal and the directory."""

Result = LeaseGrant | RecoveryRecord | PublishedPrimary | Configuration | Item | int | DomainError | None
"""Result of an entry: the written or deleted value, a log index, the group version, an error, or nothing."""


class Mark(Struct, frozen=True):
    """Position of a state machine, stored in the same transaction as its rows (S4).

    Attributes:
        applied_index: Last entry applied; 0 = none.
        applied_term: Term of that entry.
        time_ms: The log's clock, Unix milliseconds.
        digest: Chained hash of all changes so far, which members compare (A4).
        configuration: Newest applied, and therefore committed, configuration.
        configuration_index: Log index of the configuration; 0 = bootstrap.
    """

    applied_index: int = 0
    applied_term: int = 0
    time_ms: int = 0
    digest: bytes = bytes(16)
    configuration: Configuration = NO_MEMBERS
    configuration_index: int = 0


class EntryResult(Struct, frozen=True):
    """Changes and result of one entry."""

    changes: tuple[Change, ...]
    result: Result


_NOTHING: Final = Mark()


class Machine:
    """State after the entry `mark.applied_index`."""

    def __init__(
        self,
        mark: Mark = _NOTHING,
        tables: Mapping[str, Iterable[Row]] | None = None,
        *,
        max_group_version: int = MAX_GROUP_VERSION,
    ) -> None:
        """Start empty, or with the rows and the position from a store."""
        rows: Mapping[str, Iterable[Any]] = tables or {}
        self.mark = mark
        self.leases = LeaseTable(LeaseGrant.from_row(*row) for row in rows.get(LEASES, ()))
        self.journal = Journal(_recoveries(rows))
        self.directory = PrimaryDirectory(rows, mark.applied_index)
        self.clusters = ClusterRecords(rows.get(CLUSTERS, ()), mark.applied_index)
        self.registry = Registry(rows, lambda: self.group.logged_version)
        self.group = GroupTable(rows)
        self.audit = AuditLog(rows.get(AUDIT, ()))
        self._requests = RequestTable(RequestRecord(*row) for row in rows.get(REQUESTS, ()))
        self._max_group_version = max_group_version

    def tables(self) -> Mapping[str, Sequence[Row]]:
        """Return all rows by table as they are now; entries applied later do not change them (N2)."""
        parts = (
            self.leases,
            self.journal,
            self.directory,
            self.clusters,
            self.registry,
            self.group,
            self.audit,
            self._requests,
        )
        return {name: rows for part in parts for name, rows in part.rows().items()}

    def apply(self, index: int, term: int, stamp_ms: int, command: Command | Configuration | None) -> EntryResult:
        """Apply one committed entry.

        Args:
            index: Log index; must follow the last applied one.
            term: Term of the entry.
            stamp_ms: The leader's wall-clock time, Unix milliseconds; 0 for a NOOP.
            command: None for a NOOP, a configuration for a CONFIG entry.

        Raises:
            UnknownCommand: The entry activates a version that this member does not support, or needs one that is not
                active; nothing was applied (A3).
        """
        assert index == self.mark.applied_index + 1, "entries are applied in order, each once"
        now_ms = max(self.mark.time_ms, stamp_ms)
        if isinstance(command, Configuration):
            return self._configure(index, term, now_ms, command)
        if isinstance(command, RaiseGroupVersion) and command.group_version > self._max_group_version:
            raise UnknownCommand(f"the group now uses version {command.group_version}: upgrade this member")
        if command is not None and command.version > self.group.version:
            raise UnknownCommand(f"the command needs group version {command.version}, which is not active")
        begun = self._begin(index, term, now_ms)
        changes, result = self._execute(index, term, now_ms, command)
        if begun:
            changes = (*begun, *changes)
        digest = _chain(self.mark.digest, index, canonical(changes))
        self.mark = Mark(index, term, now_ms, digest, self.mark.configuration, self.mark.configuration_index)
        if isinstance(command, AddAuditRecords):  # Not in the digest: an older release passes over these entries.
            changes = (*changes, *self.audit.add(now_ms, command))
        return EntryResult(changes, result)

    def newest_token(self) -> int:
        """Return the newest token of the recovery lease; 0 = never granted."""
        lease = self.leases.newest(RECOVERY_LEASE)
        return 0 if lease is None else lease.fencing_token

    def find_primary(self, cluster: str) -> PublishedPrimary | None:
        """Return the primary of a cluster by id, registered alias, the alias it was published with, or a subcluster.

        A standby has no entry of its own: its name and its former id lead to the primary that it follows.
        """
        primary = self.directory.find(self.registry.cluster_named(cluster) or cluster)
        if primary is not None and not self.clusters.get(primary.cluster_id).merged_into:
            return primary
        merged_into = "" if primary is None else self.clusters.get(primary.cluster_id).merged_into
        primary = self.directory.get(self.clusters.with_subcluster(cluster) or merged_into)
        return None if primary is None or self.clusters.get(primary.cluster_id).merged_into else primary

    def _begin(self, index: int, term: int, now_ms: int) -> tuple[Change, ...]:
        # The leases of a former leader end before anything else happens in the new term (F1); so do expired items.
        ended, due = self.leases.begin_term(term), self.registry.end_due(index, now_ms)
        return (*ended, *due) if ended or due else ()

    def _configure(self, index: int, term: int, now_ms: int, configuration: Configuration) -> EntryResult:
        changes = self._begin(index, term, now_ms)
        removed = set(self.mark.configuration.ids) - set(configuration.ids)
        for revocation in revocations_of(self.registry, removed, "the node was removed"):
            changes += self.registry.write(index, now_ms, revocation)[0]
        content = canonical(changes) + encode_configuration(configuration)
        self.mark = Mark(index, term, now_ms, _chain(self.mark.digest, index, content), configuration, index)
        return EntryResult(changes, configuration)

    def _execute(
        self, index: int, term: int, now_ms: int, command: Command | None
    ) -> tuple[tuple[Change, ...], Result]:
        match command:  # Steps first, because most entries record steps.
            case RecordSteps() | RegisterRecovery() | AdoptRecovery() | CloseRecovery() | UpdateCluster():
                return self._write_under_lease(index, now_ms, command)
            case None | EndDue() | AddAuditRecords():
                return (), None
            case GrantLease():
                return self.leases.grant(index, term, command)
            case ReleaseLease():
                return self.leases.release(command), None
            case ExpireLease():
                return self.leases.expire(command), None
            case PublishPrimary():
                return self._publish(index, now_ms, command)
            case WriteDeclarations():
                return self._declare(index, now_ms, command)
            case NoteStop():
                return self.journal.note_stop(index, command)
            case AcknowledgeRecoveries():
                return self._acknowledge(index, now_ms, command)
            case StoreIncidents():
                return (store_incidents(self.registry, index, now_ms, command) if command.term == term else ()), term
            case RaiseGroupVersion():
                return self.group.raise_version(index, command.group_version)
            case _:
                return self._requests.execute(index, now_ms, command, lambda: self._effect(index, now_ms, command))

    def _acknowledge(
        self, index: int, now_ms: int, command: AcknowledgeRecoveries
    ) -> tuple[tuple[Change, ...], Result]:
        """Acknowledge recoveries, which also ends the back-off of their servers."""
        changes, result = self.journal.acknowledge(index, now_ms, command)
        for recovery in self.journal.all() if changes else ():
            if recovery.acknowledgement is not None and recovery.acknowledgement.log_index == index:
                changes += self.clusters.end_back_off(index, recovery.cluster_id, recovery.failed_instance)
        return changes, result

    def _effect(self, index: int, now_ms: int, command: RegistryCommand) -> tuple[tuple[Change, ...], StoredAnswer]:
        changes, answer = self.registry.write(index, now_ms, command)
        if changes and command.kind == "cluster_name":
            self.directory.note_change(command.key, index)
        return changes, answer

    def declarations_refusal(self, command: WriteDeclarations) -> DomainError | None:
        """Return what has changed since the declarations were checked; None = nothing."""
        if not self.leases.is_live(RECOVERY_LEASE, command.fencing_token):
            return self._stale(command.fencing_token)
        for update in command.updates:
            if (version := self.clusters.get(update.cluster_id).version) != update.expected_version:
                return RecordChanged(version, update.expected_version)
        return None if self.registry.declared_version == command.expected_version else FleetChanged()

    def _declare(self, index: int, now_ms: int, command: WriteDeclarations) -> tuple[tuple[Change, ...], Result]:
        if refusal := self.declarations_refusal(command):
            return (), refusal
        changes = [*self.registry.write_all(index, now_ms, command)]
        for write in command.items:
            if write.kind == "cluster_name":
                self.directory.note_change(write.key, index)
        for update in command.updates:
            changes += self._update_cluster(index, now_ms, update)[0]
        return tuple(changes), index

    def _write_under_lease(
        self,
        index: int,
        now_ms: int,
        command: RegisterRecovery | AdoptRecovery | RecordSteps | CloseRecovery | UpdateCluster,
    ) -> tuple[tuple[Change, ...], Result]:
        if not self.leases.is_live(RECOVERY_LEASE, command.fencing_token):
            return (), self._stale(command.fencing_token)
        result: Result
        match command:
            case RecordSteps():
                changes, result = self.journal.record_steps(index, now_ms, command)
            case RegisterRecovery():
                refusal = self._outdated(command) or self.registry.gate(now_ms, command)
                changes, result = self.journal.register(
                    index, now_ms, command, refusal or self._paused(now_ms, command)
                )
            case CloseRecovery():
                changes, result = self.journal.close(index, now_ms, command)
            case AdoptRecovery():
                return self.journal.adopt(index, command)
            case UpdateCluster():
                return self._update_cluster(index, now_ms, command)
        # A refused or repeated write changes no rows, and must not change a role either.
        if changes and (recovery := self.journal.get(command.recovery_id)) is not None:
            changes += self.clusters.note(index, recovery.cluster_id, command.notes)
            if not isinstance(command, CloseRecovery):
                changes += self.clusters.note_effects(index, now_ms, recovery.cluster_id, command.steps)
            if isinstance(command, RegisterRecovery) and command.closure is not UNSET:
                changes += self.clusters.set_closure(index, recovery.cluster_id, command.closure)
                self.directory.note_change(recovery.cluster_id, index)
            if command.notes and self.clusters.get(recovery.cluster_id).subclusters:  # It may have a new member.
                self.directory.note_change(recovery.cluster_id, index)
            if not recovery.is_open:
                changes += self._drain(index, now_ms, recovery.cluster_id, 0)
            elif isinstance(command, RecordSteps) and command.drain_ms is not None:
                changes += self._drain(index, now_ms, recovery.cluster_id, command.drain_ms)
        return changes, result

    def _update_cluster(self, index: int, now_ms: int, command: UpdateCluster) -> tuple[tuple[Change, ...], int]:
        """Change a record, and return its version before; 0 if the cluster to merge has an open recovery."""
        before, merged = self.clusters.get(command.cluster_id), command.merged_cluster_id
        if merged and any(recovery.is_open and recovery.cluster_id == merged for recovery in self.journal.all()):
            return (), 0
        changes = self.clusters.update(index, now_ms, command)
        if changes and merged:
            self.directory.note_change(merged, index)
            changes += self.directory.rewrite(command.cluster_id, index)
        elif changes and (before.subclusters or self.clusters.get(command.cluster_id).subclusters):
            self.directory.note_change(command.cluster_id, index)
        return changes, before.version

    def _drain(self, index: int, now_ms: int, cluster_id: str, length_ms: int) -> tuple[Change, ...]:
        changes = self.clusters.drain(index, now_ms, cluster_id, length_ms)
        if changes:
            self.directory.note_change(cluster_id, index)
        return changes

    def _outdated(self, command: RegisterRecovery) -> EpochChanged | RecordChanged | None:
        primary = self.directory.get(command.cluster_id)
        epoch, version = (0, 0) if primary is None else (primary.epoch, self.clusters.get(command.cluster_id).version)
        if command.expected_epoch is not None and command.expected_epoch != epoch:
            return EpochChanged(epoch, command.expected_epoch)
        if command.expected_version is not None and command.expected_version != version:
            return RecordChanged(version, command.expected_version)
        return None

    def _paused(self, now_ms: int, command: RegisterRecovery) -> Paused | None:
        pause = self.clusters.get(command.cluster_id).pause
        if not command.automatic or pause is None or not pause.is_active(now_ms):
            return None
        return Paused(command.cluster_id, pause.owner, pause.reason)

    def _publish(self, index: int, now_ms: int, command: PublishPrimary) -> tuple[tuple[Change, ...], Result]:
        fingerprint = _fingerprint(command)
        known = self._requests.known(command.request_id, fingerprint)
        if known is not None:
            return (), known
        if not self.leases.is_live(RECOVERY_LEASE, command.fencing_token):
            return (), self._stale(command.fencing_token)
        if not self.clusters.get(command.cluster_id).members and (forgotten := self.directory.get(command.cluster_id)):
            command = replace(command, replaced_epoch=forgotten.epoch)  # For recovery, the cluster is not published.
        changes, primary = self.directory.publish(index, now_ms, command)
        if not is_same_server(primary, command):
            return (), primary
        member = ClusterMember(command.server_uuid, str(InstanceKey(command.host, command.port)), Role.PRIMARY)
        affected = [self.clusters.with_member(member.server_uuid), self.clusters.get(command.cluster_id)]
        roles = self.clusters.publish(index, command.cluster_id, member, command.notes, new_epoch=bool(changes))
        if command.ends_closure and changes:
            roles += self.clusters.drop_closure(index, command.cluster_id)
        for before in affected if roles else ():
            if before.subclusters or before.merged_into:
                self.directory.note_change(before.cluster_id, index)
        if not changes:
            return roles, primary
        successor = self.journal.note_successor(index, command.recovery_id, f"{command.host}:{command.port}")
        record = RequestRecord(command.request_id, fingerprint, index, now_ms, encode_answer(primary))
        return (*changes, *roles, *successor, *self._requests.remember(record)), primary

    def _stale(self, offered: int) -> StaleFencingToken:
        return StaleFencingToken(newest=self.newest_token(), offered=offered)


def _recoveries(rows: Mapping[str, Iterable[Any]]) -> Iterable[RecoveryRecord]:
    steps: dict[str, list[StepRecord]] = defaultdict(list)
    for recovery_id, *columns in rows.get(STEPS, ()):
        steps[recovery_id].append(StepRecord.from_row(*columns))
    stops: dict[str, list[StopRecord]] = defaultdict(list)
    for recovery_id, *columns in rows.get(STOPS, ()):
        stops[recovery_id].append(StopRecord.from_row(*columns))
    noted = {recovery_id: Acknowledgement(*columns) for recovery_id, *columns in rows.get(ACKNOWLEDGEMENTS, ())}
    return (
        replace(
            RecoveryRecord.from_row(*row),
            steps=in_order(steps[row[0]]),
            stops=tuple(sorted(stops[row[0]], key=lambda stop: stop.log_index)),
            acknowledgement=noted.get(row[0]),
        )
        for row in rows.get(RECOVERIES, ())
    )


def _fingerprint(command: PublishPrimary) -> bytes:
    # A request that is repeated after a new grant, with notes from newer readings, is still the same request.
    return fingerprint_of(replace(command, request_id="", fencing_token=0, notes=()))


def _chain(digest: bytes, index: int, content: bytes) -> bytes:
    return hashlib.blake2b(digest + index.to_bytes(8, "big") + content, digest_size=16).digest()


def begins_work(command: Command) -> bool:
    """Return whether a command allows its sender to start work; refused during a leadership transfer."""
    if isinstance(command, RecordSteps):
        return any(step.phase == Phase.INTENT for step in command.steps)
    return isinstance(command, GrantLease | RegisterRecovery | AdoptRecovery)


def runs_step(machine: Machine) -> bool:
    """Return whether a step of the recovery lease's holder is open: its intent is committed, its outcome is not."""
    token = machine.newest_token()
    if not machine.leases.is_live(RECOVERY_LEASE, token):
        return False
    return any(_open_step(recovery, token) for recovery in machine.journal.all() if recovery.is_open)


def relies_on_time(machine: Machine) -> bool:
    """Return whether there are other leases, whose holders may act until the reported validity has expired."""
    return any(lease.name != RECOVERY_LEASE for lease in machine.leases.live())


def _open_step(recovery: RecoveryRecord, token: int) -> bool:
    return recovery.fencing_token == token and any(
        step.phase is Phase.INTENT and step.fencing_token == token for step in recovery.steps
    )
