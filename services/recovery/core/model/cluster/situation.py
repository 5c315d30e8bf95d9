"""The input for planning a recovery: the cluster, the request, and the results of the steps so far. Pure.

The candidates for promotion are normally the direct replicas of the failed primary. The replicas of a dead intermediate
replica, called *descendants*, join them in two cases: a descendant is ahead of every direct replica that responds, or
none responds and an operator forces the failover. Only descendants with GTID auto-positioning qualify, because a
position in the binary log of one dead server means nothing to the replicas of another.

`Situation` has three views of these servers. Example, with A -> B -> C and A -> D, where A and B are dead, and C is
ahead of D:
- `direct_replicas` is B and D.
- `candidates` is B, D and C. The channel of C names its real source, B.
- `replicas` is also B, D and C, but the channel of C is rewritten to name A. Use it to compare positions.
"""

import errno
from collections.abc import Collection, Iterable, Mapping
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.stops import is_backup_stop
from services.recovery.core.model.operations import NO_THREADS, Threads, apply_all, find_started_threads
from services.recovery.core.model.plan import ExtraTransactions, Loss, Plan
from services.recovery.core.model.recovery import NO_OPTIONS, RecoveryOptions
from services.recovery.core.model.servers.positions import (
    classify_transactions,
    find_own_transactions,
    get_failover_source,
    get_received,
)
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, number_steps
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.fence import FenceResult
from services.recovery.core.model.steps.rescue import RescueResult
from services.shared.mysql.extra_transactions import Same
from services.shared.registry.policy import Policy
from services.shared.replication.upstreams import written_by
from services.shared.topology.gtid import GtidSet
from services.shared.topology.instance import Instance, responding
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot


def find_dead_intermediates(snapshot: TopologySnapshot, failed: InstanceKey) -> frozenset[InstanceKey]:
    """Return the dead intermediate replicas between a failed primary and the nearest servers below it that respond.

    For example, in the chain A -> B -> C with A and B dead, return B. The result is empty if a direct replica of the
    primary responds, or if no server below the primary does.
    """
    intermediates: set[InstanceKey] = set()
    level = {replica.key: replica for replica in snapshot.direct_replicas(failed)}
    while level and not any(replica.responds for replica in level.values()):
        intermediates |= level.keys()
        below = (replica for key in sorted(level) for replica in snapshot.direct_replicas(key))
        level = {
            replica.key: replica for replica in below if replica.key not in intermediates and replica.key != failed
        }
    return frozenset(intermediates) if level else frozenset()


def find_descendants(snapshot: TopologySnapshot, intermediates: Collection[InstanceKey]) -> tuple[Instance, ...]:
    """Return the replicas of the dead `intermediates` that have one channel and use GTIDs, sorted by address."""
    descendants = {
        replica.key: replica
        for key in intermediates
        for replica in snapshot.direct_replicas(key)
        if replica.key not in intermediates
    }
    by_endpoint = (descendants[key] for key in sorted(descendants))
    return tuple(
        replica for replica in by_endpoint if len(replica.channels) == 1 and replica.channels[0].gtid_positioning
    )


def list_sources_above(snapshot: TopologySnapshot, key: InstanceKey) -> tuple[InstanceKey, ...]:
    """Return the direct and indirect sources of an instance, nearest first."""
    sources: dict[InstanceKey, None] = {}
    queue = [key]
    while queue:
        server = snapshot.instances.get(queue.pop(0))
        for source in server.sources if server is not None else ():
            if source not in sources and source != key:
                sources[source] = None
                queue.append(source)
    return tuple(sources)


def as_read_bottom_up(cluster: Cluster, *replicas: InstanceKey) -> Cluster:
    """Return a cluster as if the sources of some replicas had been read after them; only for the dry run of a move.

    Discovery reads servers in any order, so under writes a replica may seem to be ahead of its source. Unless discovery
    has found errant transactions on the replica, its source has all of the replica's transactions. The move itself
    reads the servers in order.
    """
    for key in [key for replica in replicas for key in (replica, *list_sources_above(cluster.snapshot, replica))]:
        replica = instance_of(cluster.snapshot, key)
        if len(replica.sources) != 1 or replica.errant_gtid_set:
            continue
        source = instance_of(cluster.snapshot, replica.sources[0])
        if (gtids := source.executed_gtids | replica.executed_gtids).is_known:
            cluster = cluster.with_readings([replace(source, executed_gtid_set=str(gtids))])
    return cluster


def as_read_before_primary(cluster: Cluster, key: InstanceKey) -> Cluster:
    """Return a cluster without a replica's relay log if its sources have those events; only for dry runs of advice.

    For example, the applier of db2 has stopped, and its IO thread keeps receiving:
    1. Discovery reads the primary at GTID 100.
    2. A second later it reads db2, which has received GTID 120.
    3. The relay log of db2 seems to be the only copy of 101 to 120, until the primary is read again.

    A real rejoin or rebuild reads the primary last, and is not refused for this reason.
    """
    replica, primary = instance_of(cluster.snapshot, key), cluster.primary
    if primary is None or primary.has_restarted or len(replica.channels) != 1:
        return cluster
    receiver = replica
    for source in (instance_of(cluster.snapshot, above) for above in list_sources_above(cluster.snapshot, key)):
        is_intact = source.responds and source.setback is None and not source.errant_gtid_set
        if not (is_intact and receiver.receives_from(source.key)):
            break
        if source.key == primary.key:
            channel = replace(replica.channels[0], received_gtid_set="")
            return cluster.with_readings([replace(replica, channels=(channel,))])
        receiver = source
    return cluster


def as_direct_replica(descendant: Instance, failed: InstanceKey) -> Instance:
    """Return a copy of an indirect replica with the failed primary as its source, to compare it with direct ones."""
    return replace(descendant, channels=tuple(channel.from_source(failed) for channel in descendant.channels))


def as_unreachable(instance: Instance, error: str) -> Instance:
    reading = replace(instance.reading, last_check_valid=False, error=error)
    return replace(instance, reading=reading)


_ABSENT: Final = "another server has its address, or it has lost its data"


def as_absent_primary(other_server: Instance, server_uuid: str) -> Instance:
    """Return a placeholder for a primary whose address another server has taken: dead, with unknown GTIDs."""
    reading = Reading(error=_ABSENT, error_number=errno.ECONNREFUSED)
    return replace(
        other_server,
        server_uuid=server_uuid,
        reading=reading,
        read_only=None,
        executed_gtid_set="",
        mariadb_gtid_state=None,
    )


def is_absent(primary: Instance) -> bool:
    """Return whether `primary` is a placeholder from `as_absent_primary`."""
    return primary.reading.error == _ABSENT


def instance_of(snapshot: TopologySnapshot, key: InstanceKey) -> Instance:
    """Return the last probe result of a server, or an empty `Instance` if it was never probed."""
    return snapshot.instances.get(key) or Instance(key, reading=Reading(error="never seen"))


def describe_unreachable(instance: Instance) -> str:
    """Return the text "does not respond (REASON)" for an unreachable instance; empty if it responds."""
    return "" if instance.responds else f"does not respond ({instance.reading.error or 'its last probe failed'})"


_WAS_DEAD: Final = "it was dead when this recovery began"
_FORCED: Final = (RecoveryKind.FORCED_FAILOVER, RecoveryKind.FORCED_TAKEOVER)


@dataclass(frozen=True, slots=True)
class Situation:
    """The input for planning a recovery, such as a failover: the cluster, the request, and the results so far.

    Attributes:
        failed: The instance that failed, or, for a switchover, the primary.
        target: The server to promote, or to which `failed` is to be attached; None: the plan chooses.
        automatic: No operator has requested the recovery.
        fence: The result of the attempt to make the failed primary read-only; None: there was none.
        rescue: The result of fetching the failed primary's binary log through the agent on its host; None: there was
            none.
        ended: Servers whose port refused a connection during this recovery.
        maybe_promoted: Servers whose promotion by this recovery has no known result.
        made_writable: Running servers that others have made writable during this recovery.
        steps: The steps of this recovery so far.
        registered_uuid: Server UUID of `failed` in the journal; None: no recovery has begun, so the record has it.
        excluded: Replicas that died during this recovery, or could not be promoted, with the reason.
        stuck: Replicas that do not apply their relay log, with the reason.
        extra: In a running rejoin, the classification of the server's errant transactions; None if there is none.
        passed_over: Replicas that were chosen instead of the most advanced replica, and failed to catch up with it.
        dead_intermediates: Dead replicas whose own replicas are candidates. A running failover sets this to the sources
            of the descendants that it has frozen. If None, they are selected from the snapshot.
    """

    cluster: Cluster
    failed: InstanceKey
    now: datetime
    kind: RecoveryKind = RecoveryKind.DEAD_PRIMARY
    target: InstanceKey | None = None
    options: RecoveryOptions = NO_OPTIONS
    automatic: bool = False
    fence: StepResult | None = None
    rescue: RescueResult | None = None
    ended: frozenset[InstanceKey] = frozenset()
    maybe_promoted: frozenset[InstanceKey] = frozenset()
    made_writable: frozenset[InstanceKey] = frozenset()
    steps: tuple[Step, ...] = ()
    registered_uuid: str | None = None
    excluded: Mapping[InstanceKey, str] = field(default_factory=dict)
    stuck: Mapping[InstanceKey, str] = field(default_factory=dict)
    passed_over: frozenset[InstanceKey] = frozenset()
    extra: ExtraTransactions | None = None
    dead_intermediates: frozenset[InstanceKey] | None = None

    @property
    def snapshot(self) -> TopologySnapshot:
        return self.cluster.snapshot

    @property
    def policy(self) -> Policy:
        return self.cluster.policy

    @property
    def catch_up_timeout(self) -> timedelta:
        """The longest wait for a replica that has changes to apply."""
        return self.options.catch_up_timeout or self.cluster.means.apply_timeout

    def with_options(self, **changes: Any) -> Situation:
        return replace(self, options=replace(self.options, **changes))

    def with_readings(self, readings: Iterable[Instance]) -> Situation:
        return replace(self, cluster=self.cluster.with_readings(readings))

    def with_policy(self, policy: Policy) -> Situation:
        return replace(self, cluster=replace(self.cluster, policy=policy))

    @property
    def failed_uuid(self) -> str:
        """The UUID of the failed server, which may no longer be the one at its address; empty = not known."""
        if self.registered_uuid is not None:
            return self.registered_uuid
        record = self.cluster.record_at(self.failed)
        return "" if record is None else record.server_uuid

    @property
    def subject(self) -> Instance:
        """The server that the recovery is about, such as the one to fence, rejoin or rebuild."""
        return instance_of(self.snapshot, self.failed)

    @property
    def primary(self) -> Instance:
        """The old or failed primary: another name for `subject`, in a recovery that replaces or repairs a primary."""
        return self.subject

    @property
    def claimed(self) -> InstanceKey | None:
        """The server promoted outside this automatic failover, which only completes that promotion; otherwise None."""
        return self.target if self.automatic and self.kind.counts_as_promotion else None

    @property
    def is_forced(self) -> bool:
        """Whether an operator has declared the primary failed."""
        return self.kind in _FORCED

    def get_threads_to_keep_stopped(self, replica: Instance) -> Threads:
        """Return the threads of a replica that this recovery leaves stopped, because they were stopped by hand.

        A failover makes two exceptions. The failover may start the threads of the replica that an operator has named as
        the new primary. It may also start the IO threads if they were stopped on all replicas, because every manual
        failover begins with that.
        """
        channel = replica.channel_from(get_failover_source(replica, self.failed))
        is_failover = self.kind.begins_with_freeze
        if channel is None or (is_failover and replica.key == self.target):
            return NO_THREADS
        if not channel.has_stopped_thread and not channel.runs_until:
            return NO_THREADS
        stopped_threads = self._without_own_stops(replica, self.cluster.get_threads_stopped_by_hand(replica, channel))
        is_frozen_by_hand = (
            is_failover and stopped_threads == Threads.IO and not channel.sql_delay and not self._had_running_io_thread
        )
        return NO_THREADS if is_frozen_by_hand else stopped_threads

    def _without_own_stops(self, replica: Instance, stopped_threads: Threads) -> Threads:
        """Return which threads an operator has stopped, given the `stopped_threads` that a probe attributes to one.

        A probe cannot tell an operator's stop from a stop by this recovery, but the steps can. A thread is not the
        operator's if a step starts it, or if the undo of a step would start it: that thread ran before the step. A
        re-point stops both threads, and starts all that need not stay stopped, so it overrides the probe.

        Example:
        1. An operator has stopped the SQL thread of db2. The freeze then stops the IO thread, so a probe shows both
           threads stopped.
        2. The undo of the freeze would start the IO thread, so the result is only the SQL thread.
        3. The re-point of db2 starts only the IO thread, so the result stays the same.
        """
        for step in self.steps:
            if step.instance != replica.key:
                continue
            if step.kind is StepKind.REPOINT:
                stopped_threads = Threads.BOTH
            stopped_threads &= ~find_started_threads((*step.operations, *step.undo))
        return stopped_threads

    def is_stopped_for_backup(self, replica: Instance) -> bool:
        """Return whether a backup tool may have stopped a replica's SQL thread; a failover may then start it again."""
        record = self.cluster.record_at(replica.key)
        channel = replica.channel_from(get_failover_source(replica, self.failed))
        return (
            record is not None
            and channel is not None
            and is_backup_stop(record, channel, self.get_threads_to_keep_stopped(replica))
        )

    @property
    def _had_running_io_thread(self) -> bool:
        """Whether the IO thread of a replica that responds was running when this recovery began."""
        if freezes := [step for step in self.steps if step.kind is StepKind.FREEZE]:
            # A freeze has an undo only if it found the IO thread running. Later readings show the freeze itself.
            return any(step.undo for step in freezes)
        replicas = responding(self.direct_replicas)
        return any(replica.may_receive for replica in replicas)

    @property
    def is_fenced(self) -> bool:
        return self.fence is not None and self.fence.done

    @property
    def is_locked_out(self) -> bool:
        """Whether the fence has locked clients out of the primary; see `FenceResult.locked_out`."""
        return isinstance(self.fence, FenceResult) and self.fence.locked_out

    @property
    def refused_fence(self) -> bool:
        """Whether the primary answered the attempt to fence it with an error, which proves that it is alive."""
        return isinstance(self.fence, FenceResult) and self.fence.refused

    @property
    def fenced_gtids(self) -> GtidSet | None:
        """The final GTID set of the fenced primary; None: it was not read after a fence that blocks every account."""
        fence = self.fence
        reading = fence.reading if isinstance(fence, FenceResult) and not fence.still_written else None
        return reading.executed_gtids if reading and reading.executed_gtids.is_known else None

    @property
    def is_fenced_from_outside(self) -> bool:
        """Whether the primary was fenced by primacy's agent on its host or by a fencing hook, not through SQL."""
        return self.is_fenced and not isinstance(self.fence, FenceResult)

    @property
    def primary_has_ended(self) -> bool:
        """Whether the process of the primary is known to have ended, or a fencing hook has isolated it."""
        return self.is_fenced_from_outside or self.process_ended

    @property
    def process_ended(self) -> bool:
        """Whether the primary's mysqld process is known to have ended, because its port has refused a connection."""
        return self.failed in self.ended or self.primary.reading.error_number == errno.ECONNREFUSED

    @property
    def servers(self) -> tuple[Instance, ...]:
        """All servers of the cluster as last read, by endpoint, whatever has happened to their channels."""
        cluster_id = self.cluster_id
        members = self.snapshot.members(cluster_id) if cluster_id else self.snapshot.direct_replicas(self.failed)
        if self.primary.cluster_id:  # Then it is among them.
            return members
        by_key = {member.key: member for member in (*members, self.primary)}
        return tuple(by_key[key] for key in sorted(by_key))

    def without_imports(self, transactions: GtidSet) -> GtidSet:
        """Return a GTID set without transactions from outside the cluster, which a new primary can fetch again."""
        if not (self.cluster.upstreams or self.primary.upstreams):
            return transactions
        return written_by((*self.servers, replace(self.primary, server_uuid=self.failed_uuid)), transactions)

    def as_writer(self, server: Instance) -> Instance:
        """Return `server` with an executed GTID set that omits transactions replicated from outside the cluster."""
        if not (self.cluster.upstreams or self.primary.upstreams) or not server.executed_gtids.is_known:
            return server
        return replace(server, executed_gtid_set=str(self.without_imports(server.executed_gtids)))

    def with_waiting_commits(self, primary: Instance, replica: Instance) -> Instance:
        """Return a copy of `primary` whose executed GTID set includes its commits that `replica` has executed.

        A MySQL commit that waits for a semi-sync acknowledgement has been sent to the replicas, but is not yet in the
        primary's `gtid_executed`, so the replica would seem to have errant transactions. `primary` is returned
        unchanged if it has enough semi-sync replicas, or may have lost transactions in a restart.
        """
        member = self.cluster.primary
        if (
            member is None
            or member.has_restarted
            or primary.setback is not None
            or not self.cluster.is_comparable(primary)
        ):
            return primary
        if not (primary.semi_sync.lacks_replicas and self.cluster.role_of(replica.key) is Role.REPLICA):
            return primary
        gtids = primary.executed_gtids | replica.executed_gtids.only_uuids([primary.server_uuid])
        return replace(primary, executed_gtid_set=str(gtids)) if gtids.is_known else primary

    def steps_on(self, server: Instance, kind: StepKind) -> list[Step]:
        return [step for step in self.steps if step.kind is kind and step.instance == server.key]

    def acts_as_primary(self, server: Instance) -> bool:
        """Return whether a writable server was promoted, rather than being a replica that lacks `read_only`.

        True if the server has no channel or was made writable during this recovery. Also True if an operator has
        stopped its replication, and it may have transactions of its own.
        """
        if not server.channels_in_use or server.key in self.made_writable:
            return True
        before_freeze = apply_all(
            (undo for step in self.steps_on(server, StepKind.FREEZE) for undo in step.undo), server
        )
        is_stopped = all(channel.has_stopped_thread and not channel.sql_errno for channel in before_freeze.channels)
        return is_stopped and find_own_transactions(server, self.primary) != Same()

    def find_complete_alternatives(self, writer: Instance) -> list[InstanceKey]:
        """Return the servers that would be a better primary than `writer`, a writable replica that may lack rows.

        For example, `writer` has a replication filter, and the servers returned have none. The result is empty if
        `writer` has no replication channel left: an operator has then evidently chosen it.
        """
        if not (writer.channels_in_use and self.cluster.may_lack_rows(writer)):
            return []
        candidates = (replica for replica in self.direct_replicas if not self.cluster.why_banned(replica))
        return [
            server.key
            for server in (*candidates, self.primary)
            if server.responds and not server.stalled
            if self.cluster.may_lack_rows(server) is False
        ]

    @property
    def direct_replicas(self) -> tuple[Instance, ...]:
        """The replicas whose source is the failed server, reachable or not; unusable ones are marked as unreachable."""
        return tuple(map(self._as_unreachable_if_unusable, self.snapshot.direct_replicas(self.failed)))

    @property
    def candidates(self) -> tuple[Instance, ...]:
        """The servers that might be promoted: direct replicas and, where needed, the replicas of dead replicas."""
        intermediates = self._select_dead_intermediates()
        descendants = find_descendants(self.snapshot, intermediates) if intermediates else ()
        return (*self.direct_replicas, *map(self._as_unreachable_if_unusable, descendants))

    @property
    def replicas(self) -> tuple[Instance, ...]:
        """The same servers as `candidates`, with each descendant's channel rewritten to name the failed server."""
        return tuple(
            server if self.failed in server.sources else as_direct_replica(server, self.failed)
            for server in self.candidates
        )

    def _select_dead_intermediates(self) -> frozenset[InstanceKey]:
        """Return the dead replicas whose own replicas are candidates. The first case that applies decides.

        1. A running failover has fixed them in `dead_intermediates`.
        2. No direct replica responds. A forced failover skips all dead levels; any other recovery skips none.
        3. A direct replica responds. A failover skips a dead direct replica only if a responding replica below it has
           transactions that no responding direct replica has.
        """
        if self.dead_intermediates is not None:
            return self.dead_intermediates
        replicas = self.snapshot.direct_replicas(self.failed)
        alive = responding(replicas)
        if not alive:
            # No descendant has seen the failure: the primary and its replicas may be healthy, but isolated together.
            return find_dead_intermediates(self.snapshot, self.failed) if self.is_forced else frozenset()
        dead = [replica.key for replica in replicas if not replica.responds and self.kind.begins_with_freeze]
        descendants = responding(find_descendants(self.snapshot, dead))
        return frozenset(server.sources[0] for server in descendants if self._is_ahead(server, alive))

    def _is_ahead(self, descendant: Instance, replicas: Iterable[Instance]) -> bool:
        """Return whether `descendant` has transactions of the primary that none of `replicas` has."""
        extra_gtids = classify_transactions(
            as_direct_replica(descendant, self.failed),
            self.primary,
            (member.server_uuid for member in self.servers if member.key != self.failed),
        ).replicated
        extra_gtids = extra_gtids.without(*(get_received(replica, self.failed) for replica in replicas))
        return bool(extra_gtids.or_empty()) and descendant.key != self.failed

    def _as_unreachable_if_unusable(self, replica: Instance) -> Instance:
        """Return a replica, marked as unreachable if the plan must neither promote nor re-point it.

        There are two cases:
        - The replica is in `excluded`. If it responds and is certainly still read-only, it stays unmarked: it cannot be
          promoted, but can still be a donor and follow the new primary. The requested `target` gets no such exception:
          once it is excluded, the plan neither fetches from it nor re-points it.
        - The replica is in `dead_intermediates`, and has returned. It was not frozen, and its replicas have taken its
          place.
        """
        is_intact = replica.is_read_only and replica.key not in self.maybe_promoted
        if replica.key in self.excluded and (not is_intact or replica.key == self.target):
            return as_unreachable(replica, self.excluded[replica.key])
        has_returned = replica.responds and replica.key in (self.dead_intermediates or ())
        return as_unreachable(replica, _WAS_DEAD) if has_returned else replica

    def plan(self, successor: InstanceKey | None, steps: Iterable[Step], loss: Loss, **details: Any) -> Plan:
        """Return a plan for this situation, with numbered steps; `details` are further fields of the plan."""
        details = {"candidates": (), **details}
        return Plan(
            self.cluster_id, self.failed, successor, steps=number_steps(steps), loss=loss, kind=self.kind, **details
        )

    @property
    def cluster_id(self) -> str:
        """The cluster of the failed server, or of its replicas if that server has none; empty if unknown."""
        return self.primary.cluster_id or next(
            (replica.cluster_id for replica in self.replicas if replica.cluster_id), ""
        )
