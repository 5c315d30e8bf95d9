"""One MySQL cluster as an immutable value: its stored members and roles, their probe results, and its policy. Pure.

A *member* is identified by its server UUID. If a server with another UUID responds at its address, the member is
absent. A *reading* is the result of a probe. It is used only if the probe began after primacy last changed that member.

A *standby* is a named group of disaster-recovery replicas. A cluster with a standby is divided into *subclusters*: the
standbys, and the active subcluster, which contains the primary. Data drift is explained in `drift.py`.

A new `Cluster` is built for each decision and each plan, so derived properties are computed on first use.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property

from primacy.consensus.v1.registry_pb2 import DurabilityState

from services.recovery.core.model.cluster.classify import State, classify_member
from services.recovery.core.model.cluster.commit_stalls import CommitStalls
from services.recovery.core.model.cluster.drift import detect_local_write_drift, drift_of
from services.recovery.core.model.cluster.means import NO_MEANS, Means
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.skips import has_unchecked_restart, may_have_skipped, may_hide_skip
from services.recovery.core.model.cluster.starts import Start, with_agent_report, with_start
from services.recovery.core.model.cluster.stops import STOPPED, find_threads_stopped_by_operator, has_stop_order
from services.recovery.core.model.finding import Finding
from services.recovery.core.model.operations import NO_THREADS, Threads
from services.recovery.core.model.servers.option_files import OptionFile
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.shared.group.record import Closure, EffectKind, SavedFlushing
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.registry.policy import DEFAULT_POLICY, LossRule, Policy
from services.shared.replication.data_age import list_intermediates
from services.shared.replication.readiness import Peers, Readiness, readiness_of
from services.shared.topology.channel import ReplicationChannel, Upstream
from services.shared.topology.convert import channel_from_proto, key_from_proto
from services.shared.topology.drift import Cause, Drift, Drifts, Handling, Use, drift_text, handling_of, merged
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import ProcessMatch, match_process, may_have_started_after, start_time
from services.shared.topology.role import CONTENDERS, REPLACED, Role
from services.shared.topology.snapshot import TopologySnapshot


@dataclass(frozen=True)  # No slots: derived values are stored in `__dict__`.
class Cluster:
    """What a primacy node knows about one MySQL cluster: stored roles, probe results and policy.

    Attributes:
        record: The primary and the members, as stored through Raft; None: no primary has been recorded yet.
        snapshot: The probe results of the whole fleet, because a server may have a source in another cluster.
        hands_off: Servers that primacy must not change, and so never promotes, with the reason.
        remembered: The semi-sync state of the cluster, as primacy last stored it; empty = none.
        changed_times: When each server was last changed by primacy, began its promotion, or got another primary, by
            this node's clock. Earlier probes are outdated.
        previous_readings: For each semi-sync MariaDB source, the last probe result before its present GTID position, or
            before the commits that still await an acknowledgement.
        group_version: The feature level that is active on all primacy nodes; newer features must not be used.
        missed_ends: The replicas that did not receive until a failed MariaDB source ended, each with the time of the
            last successful probe of that source.
        stall_times: Since when each source that uses semi-sync without a timeout has lacked acknowledgements.
        commit_stalls: What the leader has seen of the commits of each strict primary, through its reserve session.
        restored: The record from a backup of primacy's state, without a primary; None once the cluster has a record.
        chosen_standby: The standby from which a plan may promote; empty = none.
        adopted: A member of a standby that an operator has promoted by hand, and that a plan may therefore choose.
        leaving: Servers that a plan treats as out of service, although the record does not.
        option_files: The option file that primacy may write on each server that has a connected agent.
        starts: The last start of each MariaDB server that this node has observed, which the record may still lack.
        writable_starts: Why the agent of a server expects its next start to be writable, or "".
        findings: The findings of analysis in the whole fleet, by server.
        means: The hooks, stores, routers and agents with which this node can recover the cluster.
    """

    cluster_id: str = ""
    record: ClusterRecord | None = None
    snapshot: TopologySnapshot = field(default_factory=TopologySnapshot)
    policy: Policy = DEFAULT_POLICY
    hands_off: Mapping[InstanceKey, str] = field(default_factory=dict)
    remembered: DurabilityState = field(default_factory=DurabilityState)
    changed_times: Mapping[InstanceKey, datetime] = field(default_factory=dict)
    previous_readings: Mapping[InstanceKey, Instance] = field(default_factory=dict)
    group_version: int = MAX_GROUP_VERSION
    stall_times: Mapping[InstanceKey, datetime] = field(default_factory=dict)
    missed_ends: Mapping[InstanceKey, datetime] = field(default_factory=dict)
    commit_stalls: Mapping[InstanceKey, CommitStalls] = field(default_factory=dict)
    restored: ClusterRecord | None = None
    chosen_standby: str = ""
    adopted: InstanceKey | None = None
    leaving: frozenset[InstanceKey] = frozenset()
    option_files: Mapping[InstanceKey, OptionFile] = field(default_factory=dict)
    starts: Mapping[InstanceKey, Start] = field(default_factory=dict)
    writable_starts: Mapping[InstanceKey, str] = field(default_factory=dict)
    findings: Mapping[InstanceKey, Finding] = field(default_factory=dict)
    means: Means = NO_MEANS

    def policy_of(self, key: InstanceKey) -> Policy:
        """Return the policy of a server, which may differ from the policy of its cluster."""
        return self.policy if self.means.server_policy is None else self.means.server_policy(self.cluster_id, key)

    # The members.

    @cached_property
    def members(self) -> tuple[Member, ...]:
        """The servers that are recorded as members of the cluster, each with its last probe result."""
        return tuple(map(self.member_of, self._records))

    @cached_property
    def primary(self) -> Member | None:
        """The member with the role of the primary; None: the cluster has no record."""
        return next((member for member in self.members if member.role is Role.PRIMARY), None)

    @cached_property
    def others(self) -> tuple[Member, ...]:
        """The members without the primary."""
        return tuple(member for member in self.members if member.role is not Role.PRIMARY)

    @property
    def responding(self) -> list[Member]:
        """The members other than the primary that respond, and were read after their last change."""
        return [member for member in self.others if member.reading is not None]

    @cached_property
    def contenders(self) -> list[Member]:
        """The members that compete with the primary: being promoted (`claimed`), or in a split brain (`rival`)."""
        return self.with_role(*CONTENDERS)

    @property
    def awaits_reading(self) -> bool:
        """Whether any member has not been probed since primacy last changed it."""
        return any(member.state is State.UNREAD for member in self.members)

    def with_role(self, *roles: Role) -> list[Member]:
        return [member for member in self.members if member.role in roles]

    @cached_property
    def servers(self) -> tuple[Instance, ...]:
        """The servers that discovery finds in the cluster, by endpoint, whether the record has them or not."""
        return self.snapshot.members(self.cluster_id)

    def member_at(self, key: InstanceKey) -> Member | None:
        """Return the member that responds at a host and port, else the member recorded there; None = neither exists.

        If the primary is recorded at that address, return the primary, whichever server responds.
        """
        record = self.record_at(key)
        return None if record is None else self.member_of(record)

    def record_at(self, key: InstanceKey) -> MemberRecord | None:
        """Return the record of the member that responds at an address, else of the member recorded there, or None."""
        return None if self.record is None else self.record.member_at(self.snapshot, key)

    def role_of(self, key: InstanceKey) -> Role | None:
        record = self.record_at(key)
        return None if record is None else record.role

    def saved_flushing(self, key: InstanceKey) -> SavedFlushing | None:
        """Return the log flush settings that a server had before primacy relaxed them; None = they are not relaxed."""
        record = self.record_at(key)
        return None if record is None else record.saved_flushing

    def _record_of(self, server: Instance) -> MemberRecord | None:
        """Return the record with the UUID of `server`. A cluster without members falls back to the restored backup."""
        return self._records_by_uuid.get(server.server_uuid)

    @cached_property
    def _records_by_uuid(self) -> Mapping[str, MemberRecord]:
        return {record.server_uuid: record for record in reversed(self._records or self.restored_members)}

    @cached_property
    def _records_by_address(self) -> Mapping[InstanceKey, Sequence[MemberRecord]]:
        records: dict[InstanceKey, list[MemberRecord]] = {}
        for record in self._records:
            records.setdefault(self.snapshot.known_as(record.endpoint), []).append(record)
        return records

    def member_of(self, record: MemberRecord) -> Member:
        """Return a member's record combined with its last probe result.

        The primary is looked up only at its recorded address. Any other member is also found elsewhere by its UUID.
        """
        at_address = self.snapshot.at(record.endpoint)
        key = at_address.key if at_address is not None else record.endpoint
        instance = at_address if at_address is not None and at_address.server_uuid in ("", record.server_uuid) else None
        if record.role is not Role.PRIMARY:
            instance = self._find_by_uuid(record, instance)
        if record.role is not Role.PRIMARY and instance is None and at_address is not None:
            # The member is down, and its DNS alias now points to another server. Discovery lists it under its own name.
            instance = next((server for server in self.servers if server.server_uuid == record.server_uuid), None)
        if record.role is not Role.PRIMARY and instance is not None and instance.sources:
            instance = instance if instance.cluster_id == self.cluster_id else None  # Moved to another cluster.
        reading = instance if instance is not None and self.is_current(instance) else None
        # The member was not found. A server at its address is another one only if its probe is current, and it is not
        # this MariaDB member under a different derived UUID.
        is_other = instance is None and at_address is not None and at_address.server_uuid != record.server_uuid
        other_server = at_address if at_address is not None and is_other and self.is_current(at_address) else None
        other_server = (
            None if other_server is None or record.has_other_uuid_in_discovery(other_server) else other_server
        )
        state = classify_member(record, instance, reading, other_server)
        return Member(record, key if instance is None else instance.key, state, instance, reading, other_server)

    def _find_by_uuid(self, record: MemberRecord, at_address: Instance | None) -> Instance | None:
        """Return the server that is the member `record`, which may have moved or been copied.

        `at_address` is the server with the member's UUID at the recorded address. A copied data directory has the same
        UUID, and primacy fences only members. So if several servers have the UUID, the first match is the member:

        1. A former primary that takes writes.
        2. If the recorded address does not respond: a server that may have started after that address last responded.
        3. If the member is a replica that takes no writes: a copy in this cluster that takes writes while it
           replicates. A copy that does not replicate may serve another purpose.
        4. The server at the recorded address.
        """
        server_uuid, responds = record.server_uuid, at_address is not None and at_address.responds
        if at_address is not None and responds and not at_address.shares_uuid:
            return at_address
        servers = (self.snapshot.instances[key] for key in sorted(self.snapshot.find_by_uuid(server_uuid)))
        responding = [server for server in servers if server.responds]
        writers = [server for server in responding if server.takes_writes]
        former = () if self.record is None else self.record.former
        former_keys = {
            self.snapshot.known_as(replaced.endpoint) for replaced in former if replaced.server_uuid == server_uuid
        }
        preferred = [server for server in writers if server.key in former_keys]
        if not responds:
            preferred += (server for server in responding if not _was_running_when_last_seen(server, at_address))
        elif record.role is Role.REPLICA and at_address not in writers:
            preferred += (server for server in writers if server.cluster_id == self.cluster_id and server.is_receiving)
        return next(iter(preferred), at_address)

    def is_current(self, instance: Instance) -> bool:
        """Return whether the last probe of a server succeeded, and began after primacy last changed that server."""
        return instance.responds and self.is_read_after_change(instance, instance.key)

    def is_read_after_change(self, instance: Instance, changed: InstanceKey) -> bool:
        """Return whether the last successful probe of `instance` began after the last change of server `changed`."""
        reading, changed_time = instance.reading, self.changed_times.get(changed)
        if changed_time is None or reading.last_seen_time is None:
            return True
        return reading.last_seen_time - (reading.latency or timedelta()) >= changed_time

    @property
    def _records(self) -> tuple[MemberRecord, ...]:
        return () if self.record is None else self.record.members

    @property
    def restored_members(self) -> tuple[MemberRecord, ...]:
        return () if self.restored is None else self.restored.members

    # The record, by address.

    def addresses_of(self, *roles: Role) -> list[InstanceKey]:
        """Return the recorded addresses of the members with these roles, even if other servers respond there now."""
        return [self.snapshot.known_as(record.endpoint) for record in self._records if record.role in roles]

    def role_and_state(self, server: Instance) -> tuple[Role | None, State]:
        """Return the role recorded for a server's address, and the server's state, such as restarted or unreachable.

        The address decides, not the UUID, because clients reach the server even if it is no member. An unrecorded
        address has the role `replica`. The role is None if the cluster has no record.
        """
        record = min(
            self._records_by_address.get(server.key, ()),
            # Several members can be recorded at one address. The roles that restrict a server most come first.
            key=lambda record: (record.role not in REPLACED, record.role not in CONTENDERS),
            default=MemberRecord(server.server_uuid, server.key, Role.REPLICA),
        )
        state = classify_member(record, server, server if server.responds else None, None)
        return None if self.record is None else record.role, state

    @cached_property
    def replaced(self) -> frozenset[InstanceKey]:
        """The servers that must not take writes: former primaries not yet rejoined, and those to be rebuilt."""
        return frozenset(self.addresses_of(*REPLACED))

    @cached_property
    def copying(self) -> frozenset[InstanceKey]:
        """The servers whose rebuild has not completed, or has produced data that differs from the donor's."""
        return frozenset(self.addresses_of(Role.COPYING))

    @cached_property
    def drained(self) -> frozenset[InstanceKey]:
        """The servers that are out of service."""
        drains = () if self.record is None else self.record.planned_work.drained
        return self.leaving.union(self.snapshot.known_as(drain.endpoint) for drain in drains)

    def drift_of(self, server: Instance) -> Drifts:
        """Return a server's data drift: the stored causes, plus the causes that the last probes show."""
        record = self._record_of(server)
        if self.record is not None and record is not None and server.has_filters:
            # A filter on a channel from outside the cluster excludes none of the cluster's own transactions.
            channels = (channel for channel in server.channels if self.record_at(channel.source) is not None)
            server = replace(server, channels=tuple(channels))
        drifts = drift_of(record, server)
        if record is not None and self._has_new_skip_trace(record, server):
            drifts = merged(*drifts, Drift(Cause.SKIPPED, server.executed_gtid_set))
        # A new server ID would end the evidence, but not bring back the rows in their order.
        if server.has_missed_transactions and (server.has_missed_under_former_id or self._peers.why_id_shared(server)):
            drifts = merged(*drifts, Drift(Cause.SKIPPED))
        # The rest detects local writes on a MariaDB replica, which needs current readings to compare.
        if server.mariadb_gtid_state is None or record is None or record.role is Role.PRIMARY:
            return drifts
        primary = None if self.primary is None else self.primary.instance
        if primary is None or not (self.is_current(server) and self.is_read_after_change(primary, primary.key)):
            return drifts
        return merged(*drifts, *detect_local_write_drift(server, record.role, primary))

    @property
    def records_starts(self) -> bool:
        """Whether the record keeps how members start. Only a policy that forbids a loss depends on that."""
        return self.policy.loss_rule is LossRule.LOSSLESS

    def with_next_start(self, member: Member) -> MemberRecord:
        """Return a member's record with all that this node knows about whether it starts read-only."""
        record, server = with_start(member.record, member.reading, self.starts.get(member.key)), member.instance
        if server is None or not server.traits.takes_agent_option_file:
            return record
        refutes = bool(self.writable_starts.get(member.key))
        return with_agent_report(record, server, self.option_files.get(member.key), refutes=refutes)

    def _has_new_skip_trace(self, record: MemberRecord, server: Instance) -> bool:
        """Return whether a replica may have skipped a transaction, and neither the record nor a row check covers that.

        A verification covers the skip if it began with the same trace, included all tables, and ran to its end.
        """
        if not may_have_skipped(record, server):
            return False
        verifications = () if self.record is None else self.record.planned_work.verifications
        completed = (verification for verification in verifications if verification.has_covered_all_tables)
        return not any(
            (verification.replica, verification.conflict) == (record.endpoint, server.skip_trace)
            for verification in completed
        )

    def handling_of(self, server: Instance) -> Handling:
        return handling_of(self.drift_of(server))

    def why_unchecked(self, *replicas: Instance | None) -> str:
        """Return why the GTIDs of these replicas may not stand for their rows after a restart, or "" if they do."""
        for replica in filter(None, replicas):
            if may_hide_skip(self._record_of(replica), replica):
                return f"{replica.key} may have skipped a transaction before a restart, and is not verified yet"
        return ""

    def is_comparable(self, server: Instance) -> bool:
        """Return whether a server's GTIDs reliably identify its transactions; not so if it has reused GTIDs."""
        return handling_of(drift_of(self._record_of(server), server)).is_comparable

    def may_lack_rows(self, server: Instance) -> bool | None:
        """Return whether a server may lack rows of GTIDs that it has executed; None = its filters were not read."""
        return self.handling_of(server).hides_loss or server.has_filters

    def get_threads_stopped_by_hand(self, replica: Instance, channel: ReplicationChannel) -> Threads:
        """Return the threads (IO, SQL) of a channel that an operator has stopped; none if the replica is no member."""
        record = self._record_of(replica)
        return NO_THREADS if record is None else find_threads_stopped_by_operator(record, replica, channel)

    @cached_property
    def _primary_positions(self) -> Mapping[InstanceKey, str]:
        primaries = (record for record in self._records if record.role is Role.PRIMARY)
        return {self.snapshot.known_as(record.endpoint): record.position for record in primaries}

    @property
    def remembered_time(self) -> datetime:
        """When the stored semi-sync state was observed; the epoch if it has no time."""
        return self.remembered.read_time.ToDatetime(UTC)

    def was_seen_strict(self, primary: InstanceKey) -> bool:
        """Return whether the stored semi-sync state shows strict durability in force on this primary."""
        return self.remembered.strict and key_from_proto(self.remembered.primary) == primary

    def recorded_position(self, key: InstanceKey) -> str:
        """Return the GTID set that the primary is known to have had; empty if unknown, or `key` is another server."""
        return self._primary_positions.get(key, "")

    @cached_property
    def inherited(self) -> Mapping[InstanceKey, str]:
        """For each former primary, the GTID set of its transactions that its successor had at the promotion."""
        return {} if self.record is None else self.record.inherited

    @property
    def upstreams(self) -> tuple[Upstream, ...]:
        return () if self.record is None else self.record.upstreams

    @property
    def partner(self) -> str:
        """The server UUID of the declared co-primary; empty = none."""
        return "" if self.record is None else self.record.partner

    def was_primary(self, server_uuid: str) -> bool:
        return self.record is not None and server_uuid in self.record.former_uuids

    def may_be_former_primary(self, key: InstanceKey | None) -> bool:
        return self.record is None or key in self.replaced

    def is_stray_source(self, source: InstanceKey) -> bool:
        """Return whether the primary must not replicate from `source`: any server of the cluster but the co-primary.

        A power cut can restore such a channel after a promotion has removed it.
        """
        record, server = self.record_at(source), self.snapshot.instances.get(source)
        if record is not None:
            return record.server_uuid != self.partner
        return server is not None and server.cluster_id == self.cluster_id

    def may_import(self, primary: Instance) -> bool:
        """Return whether a primary may start its replication channels from sources outside the cluster.

        A restart can restore an obsolete channel from a member of the cluster, which could deliver the same
        transactions a second time. A primary with such a channel must head the topology, and must not have restarted
        since primacy last checked it.
        """
        record = self._record_of(primary)
        is_confirmed = record is not None and match_process(primary, record.process) is ProcessMatch.SAME
        has_stray_channel = any(self.is_stray_source(channel.source) for channel in primary.channels)
        return not has_stray_channel or (is_confirmed and primary.is_top)

    def is_paused(self, now: datetime) -> bool:
        return self.record is not None and self.record.is_paused(now)

    # What is expected of the primary.

    @property
    def closure(self) -> Closure | None:
        """The write freeze. One in a backup of primacy's state holds too, until a writable primary is recorded."""
        record = self.record or self.restored
        return None if record is None else record.closure

    @property
    def is_closed(self) -> bool:
        """Whether an operator has set a write freeze, so that the primary is meant to be read-only."""
        return self.closure is not None

    def is_serving(self, server: Instance) -> bool:
        """Return whether a server is writable, or is the responding primary while an operator has frozen writes.

        In the second case, a restarted primary qualifies only once primacy has checked it for lost transactions.
        """
        primary = self.primary if self.is_closed else None
        is_confirmed = (
            primary is not None and primary.key == server.key and not (primary.has_restarted or primary.is_absent)
        )
        return server.writable or (is_confirmed and server.responds)

    def is_in_place(self, server: Instance) -> bool:
        """Return whether a server heads the topology as a primary, and is writable unless writes are frozen."""
        return self.is_serving(server) and server.is_top

    @property
    def is_led(self) -> bool:
        """Whether a current probe shows the recorded primary atop the topology, writable unless writes are frozen."""
        return self.primary is not None and self.primary.reading is not None and self.is_in_place(self.primary.reading)

    @property
    def is_repairable(self) -> bool:
        """Whether primacy may repair replicas now: the primary is in service, and no member is being promoted."""
        return self.is_led and not self.with_role(Role.CLAIMED)

    # Standbys, and servers that are never promoted.

    @cached_property
    def subclusters(self) -> Mapping[InstanceKey, str]:
        """The subcluster name of each server; empty if the cluster has no standby."""
        records = (record for record in self._records if record.subcluster)
        names = {self.snapshot.known_as(record.endpoint): record.subcluster for record in records}
        return names if self.adopted is None else {**names, self.adopted: self.active_subcluster}

    @cached_property
    def active_subcluster(self) -> str:
        """The name of the subcluster whose servers may be promoted."""
        return self.chosen_standby or ("" if self.record is None else self.record.active_subcluster)

    def standby_of(self, key: InstanceKey | None) -> str:
        """Return the name of the standby to which a server belongs, or "" if it belongs to none."""
        name = "" if key is None else self.subclusters.get(key, "")
        return "" if name == self.active_subcluster else name

    def why_banned(self, instance: Instance) -> str:
        """Return why a server must never be promoted, or "" if it may be."""
        if instance.key in self.hands_off:
            return self.hands_off[instance.key]
        if instance.key in self.copying:
            return "a copy to it was not completed"
        if (writer := self._find_primary_with_same_uuid(instance)) is not None:
            return f"it has the server UUID of {writer}"
        if handling_of(drifts := self.drift_of(instance)).promoted is Use.NEVER:
            return drift_text(drifts)
        if standby := self.standby_of(instance.key):
            return f"it belongs to {standby}, not to {self.active_subcluster}"
        if instance.promotion_rule is PromotionRule.MUST_NOT:
            return "its promotion rule is must-not"
        pattern = self.policy.ignores(instance.key)
        return f"promotion_ignore_hosts excludes it by {pattern!r}" if pattern else ""

    def _find_primary_with_same_uuid(self, replica: Instance) -> InstanceKey | None:
        """Return the present or replaced primary whose UUID a replica has copied; None if there is none.

        The promotion of the copy would take over the record of that server, which could then write without a fence.
        """
        record = self._record_of(replica) if replica.sources else None
        if record is None or record.role not in (Role.PRIMARY, *REPLACED):
            return None
        member = self.member_of(record)
        return member.key if member.instance is not None and member.key != replica.key else None

    def readiness_of(self, replica: Instance, primary: Instance, *, by_gtid: bool) -> Readiness:
        """Return whether a replica could replace `primary`, judged by its last probe, data drift and promotion bans."""
        drifts, ban = self.drift_of(replica), self.why_banned(replica)
        record = self._record_of(replica)
        if record is not None and has_stop_order(record, replica):
            ban = ban or STOPPED
        return readiness_of(
            replica,
            by_gtid=by_gtid,
            flavor=primary.flavor,
            drifts=drifts,
            ban=ban,
            peers=self._peers,
            primary=primary,
            intermediates=list_intermediates(replica, self.snapshot.instances, primary.key),
            has_unchecked_restart=record is not None and has_unchecked_restart(record),
        )

    @cached_property
    def _peers(self) -> Peers:
        return Peers(self.servers)

    # Durability: the stored semi-sync state, and the changes that recoveries have made since.

    @property
    def degrade_time(self) -> datetime | None:
        """Since when the primary may have committed without semi-sync acknowledgements; None = it is not degraded."""
        record = self.record or self.restored
        return None if record is None else record.degrade_time

    @property
    def is_degraded(self) -> bool:
        return self.degrade_time is not None

    @property
    def remembered_channel(self) -> ReplicationChannel | None:
        """The channel that the cluster's replicas had most recently."""
        return channel_from_proto(self.remembered.channel) if self.remembered.HasField("channel") else None

    @cached_property
    def acknowledgers(self) -> frozenset[InstanceKey]:
        """The servers that may send semi-sync acknowledgements.

        The record lists a server before the step that enables its acknowledgements runs, so none is missing.
        """
        listed = (*map(key_from_proto, self.remembered.acknowledgers), *self._get_effect_times(EffectKind.ACKNOWLEDGES))
        return frozenset(map(self.snapshot.known_as, listed))

    @cached_property
    def reassigned(self) -> frozenset[InstanceKey]:
        """The servers that were promoted or given a new source since primacy last stored the semi-sync state."""
        return frozenset(self._get_effect_times(EffectKind.REASSIGNED))

    @cached_property
    def waits_in_doubt(self) -> Mapping[InstanceKey, datetime]:
        """The servers on which an interrupted step may have disabled semi-sync, each with the time of that step.

        Steps from before primacy last stored the cluster's semi-sync state are left out.
        """
        return self._get_effect_times(EffectKind.WAIT_IN_DOUBT)

    def _get_effect_times(self, kind: EffectKind) -> dict[InstanceKey, datetime]:
        """Return when steps had an effect of this kind, by server, since primacy last stored the semi-sync state.

        The result is empty for a cluster with neither a stored state nor a durability policy.
        """
        if self.record is None or not (self.remembered.cluster_id or self.policy.durability):
            return {}
        new_effects = (effect for effect in self.record.effects if effect.version > self.remembered.record_version)
        return {effect.key: effect.write_time for effect in new_effects if effect.kind is kind}

    # The same cluster with newer readings, or as a plan assumes it.

    def with_readings(self, readings: Iterable[Instance]) -> Cluster:
        return replace(self, snapshot=self.snapshot.with_instances(readings))

    def with_members(self, records: Sequence[MemberRecord]) -> Cluster:
        """Return a copy of the cluster with `records` as its members; the cluster itself if nothing would change."""
        if self.record is None or tuple(records) == self.record.members:
            return self
        return replace(self, record=replace(self.record, members=tuple(records)))

    def with_drift(self, server: Instance, drifts: Drifts) -> Cluster:
        """Return a copy of the cluster in which `server` also has the data drift `drifts`."""
        if not drifts:
            return self
        member_record = self._record_of(server) or MemberRecord(server.server_uuid, server.key, Role.REPLICA)
        records = {record.server_uuid: record for record in (*self._records, member_record.with_drift(*drifts))}
        return self.with_members(list(records.values()))

    def with_drained(self, leaving: Collection[InstanceKey]) -> Cluster:
        """Return a copy of the cluster in which the servers `leaving` also count as drained (out of service)."""
        return replace(self, leaving=frozenset(leaving))

    def within_subcluster_of(self, key: InstanceKey) -> Cluster:
        """Return a copy of the cluster in which only the servers of the same subcluster as `key` may be promoted.

        The copy differs only if `key` is in a standby.
        """
        return replace(self, chosen_standby=standby) if (standby := self.standby_of(key)) else self

    def for_successor(self, successor: InstanceKey | None, *, automatic: bool) -> Cluster:
        """Return the cluster with the restrictions lifted that would forbid promoting an operator's chosen successor.

        This matters only for a successor in a standby, and also lifts the limits on data center and region. With
        `automatic`, primacy merely completes a manual promotion, so the other members of the standby stay excluded.
        """
        if successor is None or not self.standby_of(successor):
            return self
        policy = replace(self.policy, prevent_cross_data_center=False, prevent_cross_region=False)
        unrestricted = replace(self, policy=policy)
        return replace(unrestricted, adopted=successor) if automatic else unrestricted.within_subcluster_of(successor)


def _was_running_when_last_seen(server: Instance, other: Instance | None) -> bool:
    """Return whether the process of a server is known to have been running when `other` last responded."""
    seen_time = None if other is None else other.reading.last_seen_time
    return seen_time is not None and start_time(server) is not None and not may_have_started_after(server, seen_time)
