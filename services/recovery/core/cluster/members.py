"""The members of a cluster, each with its record and its reading: the facts that the rows of `decide` ask for. Pure.

Identity is the data, not the address. A member is found by its server UUID; a server with another UUID at its address
is a stranger, and the member is absent. A reading counts only if it began after the member was last changed.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final

from services.recovery.core.cluster.decision import Action, Row, Wait
from services.recovery.core.cluster.record import unread_identity
from services.recovery.core.cluster.registry_gates import GateContext
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding, PublishedPrimary
from services.recovery.core.model.member import Member, Role
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.positions import common, executed, received, without
from services.recovery.core.replicate_from import has_filters
from services.recovery.core.safety.no_avoidable_loss import abandoned, unfiltered_original
from services.recovery.core.situation import Situation, sources_above
from services.shared.mysql.extra_transactions import extra_of
from services.shared.mysql.gtid import GtidFormatError, GtidSet, parse_gtid_set
from services.shared.registry.policy import Policy
from services.shared.topology.channel import BINLOG_UNAVAILABLE, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

_SILENCE: Final = timedelta(seconds=10)
"""A primary without a replica that could confirm its failure counts as failed after this time."""
_JUST_STARTED: Final = timedelta(seconds=10)
"""Two default poll intervals: until then, a reading of another member may show what happened before the start."""
_CODES: Final = {
    RecoveryKind.DEAD_PRIMARY: "DeadMaster",
    RecoveryKind.FORMER_PRIMARY: "NeedsFence",
    RecoveryKind.RESTARTED_PRIMARY: "RestartedPrimary",
    RecoveryKind.REJOIN: "CanRejoin",
    RecoveryKind.REBUILD: "NeedsRebuild",
    RecoveryKind.RECONCILE: "DurabilityReduced",
    RecoveryKind.UPSTREAM: "UpstreamNotRunning",
    RecoveryKind.STANDBY: "StandbyMisplaced",
}
_CODES_OF_WAITS: Final = {
    Row.TWO_WRITERS: "SeveralPrimaries",
    Row.FAILED: _CODES[RecoveryKind.DEAD_PRIMARY],
    Row.LOST_DATA: _CODES[RecoveryKind.RESTARTED_PRIMARY],
    Row.READ_ONLY: "NoWriteableMasterStructureWarning",
    Row.REBUILD: _CODES[RecoveryKind.REBUILD],
}


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The input of the decision about one cluster. Its functions are pure, too.

    Attributes:
        record: None: the cluster is not published.
        findings: Those of its servers, the most urgent first.
        open: The procedure that is running.
        changed_times: When each server was last changed by a procedure, or got another role, by this node's clock.
        gate_time: When an operator last changed a gate of the cluster; evidence of a failure must be newer.
        is_drifting: The settings of its servers differ from its durability.
        other_record: Returns the member of another cluster that has a server UUID.
        policy_of: Returns the policy of a server.
        situation: Returns the input of a plan for a server.
        plan: Returns the dry run of a procedure.
    """

    cluster_id: str
    record: PublishedPrimary | None
    snapshot: TopologySnapshot
    findings: Sequence[Finding]
    policy: Policy
    open: Recovery | None
    now: datetime
    changed_times: Mapping[InstanceKey, datetime]
    gate_time: datetime | None
    is_drifting: bool
    other_record: Callable[[str], Member | None]
    policy_of: Callable[[InstanceKey], Policy]
    gate_context: Callable[[Finding], GateContext]
    situation: Callable[[InstanceKey], Situation]
    plan: Callable[[Action], Plan]

    @property
    def is_paused(self) -> bool:
        return self.record is not None and self.record.is_paused(self.now)

    def is_current(self, instance: Instance) -> bool:
        """Return whether a server responds, and was read after its last change."""
        reading, changed_time = instance.reading, self.changed_times.get(instance.key)
        if not reading.last_check_valid or changed_time is None or reading.last_seen_time is None:
            return reading.last_check_valid
        return reading.last_seen_time - (reading.latency or timedelta()) >= changed_time


@dataclass(slots=True)
class Server:
    """A member, with what is known of it.

    Attributes:
        member: Its record, with the notes of this decision.
        instance: As last read, at any time; None: it is absent.
        reading: The same, if it responds and the reading counts.
        stranger: Another server that responds at its address.
    """

    member: Member
    key: InstanceKey
    instance: Instance | None
    reading: Instance | None
    stranger: Instance | None = None

    @property
    def role(self) -> Role:
        return self.member.role

    @property
    def process(self) -> int:
        return self.reading.process if self.reading is not None else 0

    @property
    def position(self) -> str:
        return self.reading.executed_gtid_set if self.reading is not None else ""

    @property
    def is_recorded_process(self) -> bool:
        return self.process == self.member.process != 0

    @property
    def has_restarted(self) -> bool:
        """Whether it responds from another process than the recorded one."""
        return 0 != self.process != self.member.process != 0

    @property
    def is_silent(self) -> bool:
        return self.instance is None or self.instance.reading.has_failed

    @property
    def is_outdated(self) -> bool:
        """Whether its next reading must be awaited."""
        return self.reading is None and not self.is_silent

    @property
    def has_ended(self) -> bool:
        return self.instance is not None and self.instance.reading.error_number == errno.ECONNREFUSED

    @property
    def was_writable(self) -> bool:
        return self.instance is None or not self.instance.read_only

    @property
    def takes_writes(self) -> bool:
        return self.reading is not None and self.reading.takes_writes

    @property
    def is_read_only(self) -> bool:
        return self.reading is not None and self.reading.read_only is True

    @property
    def is_partly_fenced(self) -> bool:
        return self.reading is not None and self.reading.is_partly_fenced

    @property
    def leads(self) -> bool:
        return self.reading is not None and self.reading.leads

    @property
    def replicates(self) -> bool:
        return self.reading is not None and bool(self.reading.sources) and self.reading.replicating

    @property
    def has_started_writable(self) -> bool:
        """Whether it is a replica that was read-only, and that its option file has made writable."""
        is_replica = self.role in (Role.REPLICA, Role.LEFT) and self.reading is not None and bool(self.reading.channels)
        return is_replica and self.has_restarted and not self.is_read_only

    @property
    def is_promoted_by_hand(self) -> bool:
        """Whether it is writable, receives nothing, and is in a state that no restart can cause."""
        reading = self.reading
        if reading is None or not reading.writable or reading.group is not None or self.has_started_writable:
            return False
        return not _receives(reading) and (self.is_recorded_process or not reading.channels_in_use)

    def follows(self, source: Server) -> bool:
        """Return whether it is a read-only replica of a member that does not replicate from it in turn."""
        if self.reading is None or source.reading is None or not self.is_read_only:
            return False
        return self.replicates and source.key in self.reading.sources and not source.reading.sources

    def cannot_apply(self, source: Server) -> bool:
        """Return whether its channel from a member has stopped with an error that only a copy removes."""
        channels = self.reading.channels if self.reading is not None else ()
        return any(
            channel.source == source.key and (channel.sql_errno or channel.io_errno in BINLOG_UNAVAILABLE)
            for channel in channels
        )

    def is_in_group_of(self, other: Server) -> bool:
        groups = [server.instance.group if server.instance is not None else None for server in (self, other)]
        return groups[0] is not None and groups[1] is not None and groups[0].name == groups[1].name

    def surplus(self, other: Server) -> GtidSet | None:
        """Return what it had when it was last read, and another member lacks; None = unknown."""
        return extra_of(self.instance, other.instance) if self.instance and other.instance else None


def _receives(instance: Instance, source: InstanceKey | None = None) -> bool:
    return any(channel.io_state is ThreadState.ON and source in (None, channel.source) for channel in instance.channels)


def _is_read_before(first: Instance, second: Instance) -> bool:
    first_time, second_time = first.reading.last_seen_time, second.reading.last_seen_time
    return first_time is not None and second_time is not None and first_time < second_time


def _parsed(server: Instance, gtid_set: str) -> GtidSet | None:
    with suppress(GtidFormatError):
        return parse_gtid_set(server.flavor, gtid_set) if server.flavor is not None and gtid_set else None
    return None


def _common(first: GtidSet | None, second: GtidSet | None) -> GtidSet | None:
    return common(first, second) if first and second and type(first) is type(second) else None


class Members:
    """The members of a cluster during one decision.

    Attributes:
        primary: None: the cluster has no record.
        rows: The rows that have applied so far.
        removed: Server UUIDs of members that have left.
    """

    def __init__(self, state: ClusterState) -> None:
        self.state = state
        self.record = state.record
        self.rows: set[Row] = set()
        self.removed: list[str] = []
        self._stored = {member.server_uuid: member for member in (state.record.members if state.record else ())}
        self._servers = {uuid: self._server(member) for uuid, member in self._stored.items()}
        self.primary = next(iter(self.with_role(Role.PRIMARY)), None)

    def _server(self, member: Member) -> Server:
        state, snapshot = self.state, self.state.snapshot
        at_address = snapshot.at(member.endpoint)
        key = at_address.key if at_address is not None else member.endpoint
        instance = at_address if at_address is not None and at_address.server_uuid in ("", member.server_uuid) else None
        if member.role is not Role.PRIMARY and not (instance is not None and instance.reading.last_check_valid):
            elsewhere = (snapshot.instances[other] for other in sorted(snapshot.with_uuid(member.server_uuid)))
            instance = next((other for other in elsewhere if other.reading.last_check_valid), instance)
        if member.role is not Role.PRIMARY and instance is not None and instance.sources:
            instance = instance if instance.cluster_id == state.cluster_id else None  # It follows another cluster.
        if instance is not None:
            return Server(member, instance.key, instance, instance if state.is_current(instance) else None)
        is_stranger = at_address is not None and at_address.server_uuid != member.server_uuid
        stranger = at_address if at_address is not None and is_stranger and state.is_current(at_address) else None
        return Server(member, key, None, None, stranger)

    # The members.

    def by_uuid(self, server_uuid: str) -> Server | None:
        return self._servers.get(server_uuid)

    def with_role(self, *roles: Role) -> list[Server]:
        return [server for server in self._servers.values() if server.role in roles]

    def responding(self) -> list[Server]:
        """Return the members other than the primary whose readings count."""
        return [
            server for server in self._servers.values() if server.reading is not None and server is not self.primary
        ]

    def role_of_source(self, server: Server) -> Role | None:
        """Return the role of the member from which a server replicates; None: it has no such source."""
        sources = server.reading.sources if server.reading is not None else ()
        present = (source for source in self._servers.values() if source.key in sources)
        return next((source.role for source in sorted(present, key=lambda source: source.instance is None)), None)

    def was_primary(self, server: Server) -> bool:
        return self.record is not None and server.member.server_uuid in self.record.former_uuids

    def has_restarted_as_former_primary(self, server: Server) -> bool:
        """Return whether a replica may be in its old state as the primary: a power cut can remove a new channel."""
        return (
            server.role in (Role.REPLICA, Role.LEFT)
            and server.has_restarted
            and self.was_primary(server)
            and not self.is_declared_partner(server)
        )

    def is_declared_partner(self, server: Server) -> bool:
        return self.record is not None and self.record.partner == server.member.server_uuid

    def is_partner(self, server: Server) -> bool:
        """Return whether a member is the declared co-primary, and it and the primary receive from each other."""
        primary = self.primary.instance if self.primary is not None else None
        if not (self.is_declared_partner(server) and primary and server.reading):
            return False
        return _receives(server.reading, primary.key) and _receives(primary, server.key)

    @property
    def is_settled(self) -> bool:
        """Whether all members are in their roles, and no reading is awaited."""
        if self.primary is None or not self.primary.leads or self.primary.has_restarted or self.notes:
            return False
        others = (server for server in self._servers.values() if server is not self.primary)
        return all(server.role is Role.REPLICA and not server.is_outdated for server in others)

    # The primary.

    def failure_of(self, primary: Server) -> Finding | None:
        """Return the finding of analysis that calls for a failover of the primary."""
        for finding in self.state.findings:
            is_failure = finding.actionable and finding.recovery is not None and finding.recovery.counts_as_promotion
            if is_failure and finding.instance == primary.key and self.is_current(finding):
                return finding
        return None

    def takes_no_writes(self, primary: Server) -> bool:
        """Return whether the primary is read-only, absent or failed; that only this node misses it is not enough."""
        if primary.reading is not None or primary.stranger is not None:
            return not primary.takes_writes or self.failure_of(primary) is not None
        if primary.instance is None or self.failure_of(primary) is not None:
            return True
        if not primary.is_silent or self.receives_from(primary):
            return False
        seen_time = primary.instance.reading.last_seen_time
        return primary.has_ended or seen_time is None or self.state.now - seen_time > _SILENCE

    def receives_from(self, source: Server) -> bool:
        """Return whether any server that responds is connected to a member as its replica."""
        replicas = self.state.snapshot.direct_replicas(source.key)
        return any(replica.reading.last_check_valid and _receives(replica, source.key) for replica in replicas)

    def are_read_since_restart(self, primary: Server) -> bool:
        """Return whether each direct replica has been probed since the present process of the primary started."""
        start_time = primary.reading.start_time if primary.reading is not None else None
        replicas = self.state.snapshot.direct_replicas(primary.key)
        probe_times = [replica.reading.last_checked_time for replica in replicas]
        return start_time is None or all(time is not None and time > start_time for time in probe_times)

    def has_restored_channel(self, primary: Server) -> bool:
        """Return whether a restarted primary replicates from a former one: a power cut can undo a channel's removal."""
        channels = primary.reading.channels if primary.reading is not None and primary.has_restarted else ()
        sources = {channel.source for channel in channels}  # Also of a left-over channel, which the start has started.
        return any(
            server.key in sources and self.was_primary(server) and not self.is_declared_partner(server)
            for server in self._servers.values()
        )

    def is_demoted_without_successor(self, primary: Server) -> bool:
        """Return whether the primary is as a switchover leaves it that could neither promote nor roll back."""
        if primary.reading is None or not primary.is_read_only or primary.has_restarted or self.state.open is not None:
            return False
        has_stopped_channel = {channel.io_state for channel in primary.reading.channels} == {ThreadState.OFF}
        return has_stopped_channel and not any(server.takes_writes for server in self.responding())

    def has_just_started(self, server: Server) -> bool:
        start_time = server.reading.start_time if server.reading is not None else None
        return start_time is not None and self.state.now - start_time < _JUST_STARTED

    def is_deserted(self, primary: Server, successor: Server) -> bool:
        """Return whether the primary has become a replica, or no server that responds but one has it as source."""
        if primary.reading is not None and primary.reading.sources:
            return True
        replicas = self.state.snapshot.direct_replicas(primary.key)
        return not any(replica.reading.last_check_valid and replica.key != successor.key for replica in replicas)

    def heirs(self, primary: Server) -> list[Server]:
        """Return the members that only an operator can promote, if no replica responds that a failover could use."""
        responding = [server for server in self.responding() if not self._has_unfiltered_original(server, primary)]
        # A requested failover can also use the replicas of a dead replica.
        sources = {primary.key, *(server.key for server in self.with_role(Role.REPLICA) if server.is_silent)}
        if any(server.reading is not None and not sources.isdisjoint(server.reading.sources) for server in responding):
            return []
        if any(server.is_outdated for server in self._servers.values() if server is not primary):
            return []
        return [
            server
            for server in responding
            if server.role is not Role.COPYING and server.is_read_only
            if server.reading is not None and server.reading.group is None
        ]

    def _has_unfiltered_original(self, server: Server, primary: Server) -> bool:
        if server.reading is None or not has_filters(server.reading):
            return False
        return unfiltered_original(self.state.situation(primary.key), server.reading) is not None

    def lost_in_restart(self, primary: Server) -> str:
        """Return which transactions a restarted primary has lost and a member still has; empty if none are known."""
        reading = primary.reading
        if reading is None or not primary.has_restarted or reading.group is not None:
            return ""
        rewound = _parsed(reading, reading.rewind.gtid_set if reading.rewind else "")
        lacking = self._lacking(primary)
        behind = abandoned(self.state.situation(primary.key), reading)
        for holder in self.responding():
            assert holder.reading is not None
            has = received(holder.reading, primary.key)
            # A writable primary is ahead of its own reading, and uses the GTIDs that it has lost again.
            is_comparable = primary.is_read_only or _is_read_before(holder.reading, reading)
            is_cut_off = not _receives(holder.reading, primary.key)
            evidence = (
                behind.get(holder.key) if primary.is_read_only or (is_comparable and is_cut_off) else None,
                *(_common(lost, has) for lost in lacking),
                _common(rewound, has) if is_cut_off else None,
            )
            if lost := next(filter(None, evidence), None):
                return f"{holder.key} has {lost}, which {primary.key} lacks"
        return ""

    def _lacking(self, primary: Server) -> list[GtidSet]:
        """Return what the primary is known to have had, and lacks now."""
        reading = primary.reading
        assert reading is not None
        had = (primary.member.position, reading.rewind.gtid_set if reading.rewind else "")
        return [without(known, executed(reading)) for text in had if (known := _parsed(reading, text))]

    def has_kept_everything(self, primary: Server) -> bool:
        """Return whether the members that respond were read since a restart of the primary, and have nothing more."""
        reading = primary.reading
        assert reading is not None
        if not primary.has_restarted:
            return True
        others = [server.reading for server in self.responding() if server.reading is not None]
        if not self.are_read_since_restart(primary) or self.silent_holders(primary):
            return False
        if any(server.is_outdated for server in self._servers.values()):
            return False
        behind = abandoned(self.state.situation(primary.key), reading)
        is_in_doubt = any(other.key in behind and not _receives(other, primary.key) for other in others)
        return not is_in_doubt and not self.lost_in_restart(primary)

    def lacks_position(self, primary: Server) -> bool:
        """Return whether the primary lacks transactions that the record says it had."""
        reading = primary.reading
        had = _parsed(reading, primary.member.position) if reading is not None else None
        return reading is not None and had is not None and bool(without(had, executed(reading)))

    def silent_holders(self, primary: Server) -> list[Server]:
        """Return the replicas that do not respond, if the primary has lost transactions in a restart.

        These are recorded ones, or later ones while no replica at all can be compared with it.
        """
        if primary.reading is None or not primary.has_restarted:
            return []
        replicas = self.with_role(Role.REPLICA, Role.LEFT)
        silent = [server for server in replicas if server.is_silent]
        is_uncompared = primary.reading.rewind is not None and len(silent) == len(replicas)
        return silent if is_uncompared or self.lacks_position(primary) else []

    def is_current(self, finding: Finding) -> bool:
        """Return whether the readings behind a finding count."""
        state, kind, primary = self.state, finding.recovery, self.primary
        if kind is RecoveryKind.READ_ONLY_PRIMARY and primary is not None and finding.instance == primary.key:
            return primary.is_read_only
        if kind is None or not kind.counts_as_promotion:
            return True
        if primary is not None and finding.instance != primary.key:  # Its replicas may have been moved just now.
            return not any(server.is_outdated for server in self._servers.values())
        failed = state.snapshot.instances.get(finding.instance)
        if primary is not None and primary.has_restarted and failed is not None and not failed.stalled:
            return False  # The finding is about its former process.
        if failed is None or state.gate_time is None:
            return True
        probe_times = (failed.reading.last_attempted_check_time, failed.reading.last_checked_time)
        if max(filter(None, probe_times), default=state.gate_time) < state.gate_time:
            return False
        # Analysis may not have judged the newer reading yet.
        return failed.reading.has_failed or failed.stalled or (finding.detect_time or state.now) >= state.gate_time

    # Notes.

    @property
    def notes(self) -> list[Member]:
        return [server.member for uuid, server in self._servers.items() if server.member != self._stored.get(uuid)]

    def note(self, row: Row, server: Server, **facts: Any) -> None:
        """Change the record of a member; the following rows see the change."""
        member = replace(server.member, **facts)
        if member.role is not server.role or (row is not Row.REJOIN and member != server.member):
            self.rows.add(row)
        server.member = member

    def admit(self) -> None:
        """Add the replicas that the record lacks, and remove members whose address another member has taken."""
        state, record = self.state, self.record
        assert record is not None
        for instance in state.snapshot.members(state.cluster_id):
            uuid = instance.server_uuid
            if uuid and uuid not in self._servers and (role := self._role_of_new(instance, record)) is not None:
                self._servers[uuid] = self._server(Member(uuid, instance.key, role))
        for server in self._servers.values() if record.subclusters else ():
            if not server.member.subcluster:
                server.member = replace(server.member, subcluster=self._subcluster_of_new(server, record))
        present = {server.key for server in self._servers.values() if server.instance is not None}
        for uuid, server in list(self._servers.items()):
            if server is not self.primary and server.instance is None and server.key in present:
                del self._servers[uuid]
                self.removed.append(uuid)
            elif server is not self.primary and server.reading is not None:
                server.member = replace(server.member, endpoint=server.key)

    def _subcluster_of_new(self, server: Server, record: PublishedPrimary) -> str:
        """Return the subcluster of its predecessor at its address, else of its source, else of its site."""
        known = [other for other in self._servers.values() if other.member.subcluster]
        above = sources_above(self.state.snapshot, server.key)
        site = server.instance.data_center if server.instance is not None else ""
        for neighbours in (
            [other for other in known if other.key == server.key],
            [other for other in known if other.key in above and other is not self.primary],
            [other for other in known if other.instance is not None and site and other.instance.data_center == site],
        ):
            if len(names := {other.member.subcluster for other in neighbours}) == 1:
                return names.pop()
        return record.active_subcluster

    def _role_of_new(self, instance: Instance, record: PublishedPrimary) -> Role | None:
        if (unread := self._servers.get(unread_identity(instance.key))) is not None:
            return unread.role
        other = self.state.other_record(instance.server_uuid)
        if other is not None and other.role is Role.PRIMARY:
            return None
        if other is not None or instance.server_uuid in record.forgotten:
            return Role.REPLICA if self.state.is_current(instance) and instance.replicating else None
        return Role.REPLICA if instance.sources or instance.group is not None else None

    def end_back_offs(self, called_for: Iterable[Finding]) -> None:
        """End the back-off of each member that responds, and no longer needs the procedure that has failed."""
        needed = {(finding.instance, finding.recovery) for finding in called_for}
        is_judged = self.primary is not None and self.primary.leads  # Otherwise most rows call for nothing.
        for server in self._servers.values():
            kind = server.member.failed_kind
            if kind is not None and is_judged and server.reading is not None and (server.key, kind) not in needed:
                server.member = server.member.without_back_off()

    # Calls.

    def action(
        self, row: Row, kind: RecoveryKind, server: InstanceKey, reason: str, target: InstanceKey | None = None
    ) -> Action:
        """Return the call for a procedure that follows from the record."""
        record, uuid = self.record, self.state.snapshot.uuid_of(server)
        assert record is not None
        finding = Finding(record.cluster_id, record.alias, server, kind.name, _CODES[kind], True, uuid, reason)
        return Action(row, replace(finding, procedure=kind), target)

    def wait(self, row: Row, server: InstanceKey, reason: str, remedy: str) -> Wait:
        """Return a wait for an operator."""
        code = _CODES_OF_WAITS[row]
        blocked = BlockedFinding(self.state.cluster_id, server, code, BlockerKind.NOT_ACTIONABLE, reason, remedy)
        return Wait(row, blocked, blocked)
