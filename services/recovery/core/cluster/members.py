"""The members of a cluster during one decision: the facts that the rows of `decide` ask for, and its notes. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final

from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.decision import Action, Row, Wait
from services.recovery.core.cluster.member import Member, is_receiving
from services.recovery.core.cluster.notes import unread_identity
from services.recovery.core.cluster.record import ClusterRecord, MemberRecord
from services.recovery.core.cluster.registry_gates import GateContext
from services.recovery.core.cluster.situation import Situation, sources_above
from services.recovery.core.model.finding import BlockedFinding, BlockerKind, Finding
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.safety.no_avoidable_loss import abandoned, unfiltered_original
from services.recovery.core.servers.positions import common, executed, received, without
from services.recovery.core.servers.replicate_from import has_filters
from services.shared.mysql.gtid import GtidFormatError, GtidSet, parse_gtid_set
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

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
class DecisionInput:
    """The input of the decision about one cluster. Its functions are pure, too.

    Attributes:
        findings: Those of its servers, the most urgent first.
        open: The procedure that is running.
        gate_time: When an operator last changed a gate of the cluster; evidence of a failure must be newer.
        is_drifting: The settings of its servers differ from its durability.
        other_record: Returns the member of another cluster that has a server UUID.
        policy_of: Returns the policy of a server.
        situation: Returns the input of a plan for a server.
        plan: Returns the dry run of a procedure.
    """

    cluster: Cluster
    findings: Sequence[Finding]
    open: Recovery | None
    now: datetime
    gate_time: datetime | None
    is_drifting: bool
    other_record: Callable[[str], MemberRecord | None]
    policy_of: Callable[[InstanceKey], Policy]
    gate_context: Callable[[Finding], GateContext]
    situation: Callable[[InstanceKey], Situation]
    plan: Callable[[Action], Plan]

    @property
    def is_paused(self) -> bool:
        return self.cluster.is_paused(self.now)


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
        record, primary: None: the cluster has no record, or one without members.
        rows: The rows that have applied so far.
        removed: Server UUIDs of members that have left.
    """

    def __init__(self, state: DecisionInput) -> None:
        self.state = state
        self.cluster = cluster = state.cluster
        self.record = cluster.record if cluster.record is not None and cluster.record.members else None
        self.rows: set[Row] = set()
        self.removed: list[str] = []
        self._stored = {member.server_uuid: member for member in (self.record.members if self.record else ())}
        self._servers = {uuid: self.cluster.member_of(member) for uuid, member in self._stored.items()}
        self.primary = next(iter(self.with_role(Role.PRIMARY)), None)

    # The members.

    def by_uuid(self, server_uuid: str) -> Member | None:
        return self._servers.get(server_uuid)

    def with_role(self, *roles: Role) -> list[Member]:
        return [server for server in self._servers.values() if server.role in roles]

    def responding(self) -> list[Member]:
        """Return the members other than the primary whose readings count."""
        return [
            server for server in self._servers.values() if server.reading is not None and server is not self.primary
        ]

    def role_of_source(self, server: Member) -> Role | None:
        """Return the role of the member from which a server replicates; None: it has no such source."""
        sources = server.reading.sources if server.reading is not None else ()
        present = (source for source in self._servers.values() if source.key in sources)
        return next((source.role for source in sorted(present, key=lambda source: source.instance is None)), None)

    def was_primary(self, server: Member) -> bool:
        return self.record is not None and server.record.server_uuid in self.record.former_uuids

    def has_restarted_as_former_primary(self, server: Member) -> bool:
        """Return whether a replica may be in its old state as the primary: a power cut can remove a new channel."""
        return (
            server.role in (Role.REPLICA, Role.LEFT)
            and server.has_restarted
            and self.was_primary(server)
            and not self.is_declared_partner(server)
        )

    def is_declared_partner(self, server: Member) -> bool:
        return self.record is not None and self.record.partner == server.record.server_uuid

    def is_partner(self, server: Member) -> bool:
        """Return whether a member is the declared co-primary, and it and the primary receive from each other."""
        primary = self.primary.instance if self.primary is not None else None
        if not (self.is_declared_partner(server) and primary and server.reading):
            return False
        return is_receiving(server.reading, primary.key) and is_receiving(primary, server.key)

    @property
    def is_settled(self) -> bool:
        """Whether all members are in their roles, and no reading is awaited."""
        if self.primary is None or not self.primary.leads or self.primary.has_restarted or self.notes:
            return False
        others = (server for server in self._servers.values() if server is not self.primary)
        return all(server.role is Role.REPLICA and not server.is_outdated for server in others)

    # The primary.

    def failure_of(self, primary: Member) -> Finding | None:
        """Return the finding of analysis that calls for a failover of the primary."""
        for finding in self.state.findings:
            is_failure = finding.actionable and finding.recovery is not None and finding.recovery.counts_as_promotion
            if is_failure and finding.instance == primary.key and self.is_current(finding):
                return finding
        return None

    def takes_no_writes(self, primary: Member) -> bool:
        """Return whether the primary is read-only, absent or failed; that only this node misses it is not enough."""
        if primary.reading is not None or primary.other_server is not None:
            return not primary.takes_writes or self.failure_of(primary) is not None
        if primary.instance is None or self.failure_of(primary) is not None:
            return True
        if not primary.is_silent or self.receives_from(primary):
            return False
        seen_time = primary.instance.reading.last_seen_time
        return primary.has_ended or seen_time is None or self.state.now - seen_time > _SILENCE

    def receives_from(self, source: Member) -> bool:
        """Return whether any server that responds is connected to a member as its replica."""
        replicas = self.cluster.snapshot.direct_replicas(source.key)
        return any(replica.reading.last_check_valid and is_receiving(replica, source.key) for replica in replicas)

    def are_read_since_restart(self, primary: Member) -> bool:
        """Return whether each direct replica has been probed since the present process of the primary started."""
        start_time = primary.reading.start_time if primary.reading is not None else None
        replicas = self.cluster.snapshot.direct_replicas(primary.key)
        probe_times = [replica.reading.last_checked_time for replica in replicas]
        return start_time is None or all(time is not None and time > start_time for time in probe_times)

    def has_restored_channel(self, primary: Member) -> bool:
        """Return whether a restarted primary replicates from a former one: a power cut can undo a channel's removal."""
        channels = primary.reading.channels if primary.reading is not None and primary.has_restarted else ()
        sources = {channel.source for channel in channels}  # Also of a left-over channel, which the start has started.
        return any(
            server.key in sources and self.was_primary(server) and not self.is_declared_partner(server)
            for server in self._servers.values()
        )

    def is_demoted_without_successor(self, primary: Member) -> bool:
        """Return whether the primary is as a switchover leaves it that could neither promote nor roll back."""
        if primary.reading is None or not primary.is_read_only or primary.has_restarted or self.state.open is not None:
            return False
        has_stopped_channel = {channel.io_state for channel in primary.reading.channels} == {ThreadState.OFF}
        return has_stopped_channel and not any(server.takes_writes for server in self.responding())

    def has_just_started(self, server: Member) -> bool:
        start_time = server.reading.start_time if server.reading is not None else None
        return start_time is not None and self.state.now - start_time < _JUST_STARTED

    def is_deserted(self, primary: Member, successor: Member) -> bool:
        """Return whether the primary has become a replica, or no server that responds but one has it as source."""
        if primary.reading is not None and primary.reading.sources:
            return True
        replicas = self.cluster.snapshot.direct_replicas(primary.key)
        return not any(replica.reading.last_check_valid and replica.key != successor.key for replica in replicas)

    def manual_candidates(self, primary: Member) -> list[Member]:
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

    def _has_unfiltered_original(self, server: Member, primary: Member) -> bool:
        if server.reading is None or not has_filters(server.reading):
            return False
        return unfiltered_original(self.state.situation(primary.key), server.reading) is not None

    def lost_in_restart(self, primary: Member) -> str:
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
            is_cut_off = not is_receiving(holder.reading, primary.key)
            evidence = (
                behind.get(holder.key) if primary.is_read_only or (is_comparable and is_cut_off) else None,
                *(_common(lost, has) for lost in lacking),
                _common(rewound, has) if is_cut_off else None,
            )
            if lost := next(filter(None, evidence), None):
                return f"{holder.key} has {lost}, which {primary.key} lacks"
        return ""

    def _lacking(self, primary: Member) -> list[GtidSet]:
        """Return what the primary is known to have had, and lacks now."""
        reading = primary.reading
        assert reading is not None
        had = (primary.record.position, reading.rewind.gtid_set if reading.rewind else "")
        return [without(known, executed(reading)) for text in had if (known := _parsed(reading, text))]

    def has_kept_everything(self, primary: Member) -> bool:
        """Return whether the members that respond were read since a restart of the primary, and have nothing more."""
        reading = primary.reading
        assert reading is not None
        if not primary.has_restarted:
            return True
        others = [server.reading for server in self.responding() if server.reading is not None]
        if not self.are_read_since_restart(primary) or self.unreachable_replicas(primary):
            return False
        if any(server.is_outdated for server in self._servers.values()):
            return False
        behind = abandoned(self.state.situation(primary.key), reading)
        is_in_doubt = any(other.key in behind and not is_receiving(other, primary.key) for other in others)
        return not is_in_doubt and not self.lost_in_restart(primary)

    def lacks_position(self, primary: Member) -> bool:
        """Return whether the primary lacks transactions that the record says it had."""
        reading = primary.reading
        had = _parsed(reading, primary.record.position) if reading is not None else None
        return reading is not None and had is not None and bool(without(had, executed(reading)))

    def unreachable_replicas(self, primary: Member) -> list[Member]:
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
        failed = state.cluster.snapshot.instances.get(finding.instance)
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
    def notes(self) -> list[MemberRecord]:
        return [server.record for uuid, server in self._servers.items() if server.record != self._stored.get(uuid)]

    def note(self, row: Row, server: Member, **facts: Any) -> None:
        """Change the record of a member; the following rows see the change."""
        member = replace(server.record, **facts)
        if member.role is not server.role or (row is not Row.REJOIN and member != server.record):
            self.rows.add(row)
        server.record = member

    def admit(self) -> None:
        """Add the replicas that the record lacks, and remove members whose address another member has taken."""
        state, record = self.state, self.record
        assert record is not None
        for instance in state.cluster.snapshot.members(state.cluster.cluster_id):
            uuid = instance.server_uuid
            if uuid and uuid not in self._servers and (role := self._role_of_new(instance, record)) is not None:
                self._servers[uuid] = self.cluster.member_of(MemberRecord(uuid, instance.key, role))
        for server in self._servers.values() if record.subclusters else ():
            if not server.record.subcluster:
                server.record = replace(server.record, subcluster=self._subcluster_of_new(server, record))
        present = {server.key for server in self._servers.values() if server.instance is not None}
        for uuid, server in list(self._servers.items()):
            if server is not self.primary and server.instance is None and server.key in present:
                del self._servers[uuid]
                self.removed.append(uuid)
            elif server is not self.primary and server.reading is not None:
                server.record = replace(server.record, endpoint=server.key)

    def _subcluster_of_new(self, server: Member, record: ClusterRecord) -> str:
        """Return the subcluster of its predecessor at its address, else of its source, else of its site."""
        known = [other for other in self._servers.values() if other.record.subcluster]
        above = sources_above(self.cluster.snapshot, server.key)
        site = server.instance.data_center if server.instance is not None else ""
        for neighbours in (
            [other for other in known if other.key == server.key],
            [other for other in known if other.key in above and other is not self.primary],
            [other for other in known if other.instance is not None and site and other.instance.data_center == site],
        ):
            if len(names := {other.record.subcluster for other in neighbours}) == 1:
                return names.pop()
        return record.active_subcluster

    def _role_of_new(self, instance: Instance, record: ClusterRecord) -> Role | None:
        if (unread := self._servers.get(unread_identity(instance.key))) is not None:
            return unread.role
        other = self.state.other_record(instance.server_uuid)
        if other is not None and other.role is Role.PRIMARY:
            return None
        if other is not None or instance.server_uuid in record.forgotten:
            return Role.REPLICA if self.cluster.is_current(instance) and instance.replicating else None
        return Role.REPLICA if instance.sources or instance.group is not None else None

    def end_back_offs(self, called_for: Iterable[Finding]) -> None:
        """End the back-off of each member that responds, and no longer needs the procedure that has failed."""
        needed = {(finding.instance, finding.recovery) for finding in called_for}
        is_judged = self.primary is not None and self.primary.leads  # Otherwise most rows call for nothing.
        for server in self._servers.values():
            kind = server.record.failed_kind
            if kind is not None and is_judged and server.reading is not None and (server.key, kind) not in needed:
                server.record = server.record.without_back_off()

    # Calls.

    def action(
        self, row: Row, kind: RecoveryKind, server: InstanceKey, reason: str, target: InstanceKey | None = None
    ) -> Action:
        """Return the call for a procedure that follows from the record."""
        record, uuid = self.record, self.cluster.snapshot.uuid_of(server)
        assert record is not None
        finding = Finding(record.cluster_id, record.alias, server, kind.name, _CODES[kind], True, uuid, reason)
        return Action(row, replace(finding, procedure=kind), target)

    def wait(self, row: Row, server: InstanceKey, reason: str, remedy: str) -> Wait:
        """Return a wait for an operator."""
        code = _CODES_OF_WAITS[row]
        blocked = BlockedFinding(self.cluster.cluster_id, server, code, BlockerKind.NOT_ACTIONABLE, reason, remedy)
        return Wait(row, blocked, blocked)
