"""The facts that rules test, computed from probe results.

A fact that was not read is None: a condition on it is false, and no rule treats it as zero.

Any account with `REPLICATION SLAVE` can register a server that is not a replica and reports that it still replicates. A
primary that does not respond is not replaced while a replica receives from it, so one such report would block the
failover permanently. It is disproved if the process of the source has ended.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

from services.analysis.core.failure_timeout import NOT_WAITING, FailureTimeout, failure_timeout_of
from services.analysis.core.memory import Memory
from services.analysis.core.model import AnalysisLimits
from services.analysis.core.replica import (
    InstanceType,
    ReplicaCounts,
    ReplicaGtids,
    ReplicaView,
    cannot_reach_source,
    count,
    gtids_of,
    in_downtime,
    is_binlog_server,
    is_primary,
    served_to_end,
    view_replica,
)
from services.shared.advice.login import explain_failed_probe
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import SemiSync, WaitCause

LATEST: Final = timedelta(milliseconds=500)
"""An IO thread reports the end of its source 5 to 10 ms after the kernel has closed the connection, or later if it
still reads buffered events. A replica that has lost the source has read all of them."""


def disproved_claims(
    subject: Instance, replicas: Sequence[Instance], views: Sequence[ReplicaView]
) -> frozenset[InstanceKey]:
    """Return the replicas that report a connection to, or a rejection by, an instance whose process has ended.

    The process has ended if the connection to its port is refused here and at a replica. If the port does not respond,
    or only this node is refused, the instance may be alive, and every report counts. An error that the instance itself
    returned to a replica, such as a wrong password, does not count as refused.

    A report from before that moment is disproved as well, once any replica was read later than `LATEST`: a server that
    responds slowly or not at all would otherwise delay the failover until its probe fails.
    """
    since = _refused_since(subject)
    if since is None or not any(view.unanswered for view in views):
        return frozenset()
    if all((replica.reading.last_seen_time or since) - since < LATEST for replica in replicas):
        return frozenset()
    return frozenset(view.key for view in views if view.claims_to_replicate or view.rejected)


def _refused_since(subject: Instance) -> datetime | None:
    """Return since when connections to an instance have been refused; None = not known, or not refused."""
    suspicion = subject.suspicion
    if suspicion is None or not suspicion.nothing_listens:
        return None
    return max(suspicion.begin_time, subject.reading.last_seen_time or suspicion.begin_time)


"""Probe failures in which the server itself has returned an error."""


@dataclass(frozen=True, slots=True)
class InstanceFacts:
    """The facts about one instance that rules can test.

    Attributes:
        primary: It has no source, and is not a secondary of a replication group.
        co_primary: It is one of two primaries that replicate from each other, according to itself or to a replica.
        group_member: It is a member of a replication group.
        depth: 0 for a primary, else the depth of its source + 1; None = unknown.
        sources: Its sources without detached ones; empty for a primary.
        answers: Its last probe succeeded, regardless of its age, and no probe has been hanging for too long.
        read_before: At least one probe succeeded; otherwise its role is a guess.
        partial: The last finished probe failed after it had read some values.
        may_still_run: It does not respond, but its host has not refused the connection either.
        rejection: The cause and the remedy if it rejects probes, for example with too many connections.
        cannot_reach_source: Its last report, regardless of age, shows a running SQL thread and an IO thread that cannot
            connect.
        silent: Replicas that report running threads but no longer receive anything, or whose report is disproved. They
            do not count as replicating: until its timeout, an IO thread reports a connection to a dead source.
            Determined only while the instance does not respond.
        rejected: Replicas whose logins it currently rejects, which proves that it is alive.
        standstill: How long its binary log position is known to be unchanged while a lock is suspected.
        stalled_for: How long probes have shown that its commits wait for a frozen or full disk; None = they do not.
        replaced: It has no source or is a co-primary, but the record of its cluster has another primary.
        role: Its role in that record; None = it has none.
        writes_closed: By that record, an operator has closed the writes of its cluster.
    """

    instance: InstanceKey
    primary: bool
    answers: bool
    co_primary: bool = False
    group_member: bool = False
    binlog_server: bool = False
    depth: int | None = None
    sources: tuple[InstanceKey, ...] = ()
    read_before: bool = True
    partial: bool = False
    may_still_run: bool = False
    rejection: tuple[str, str] | None = None
    error: str = ""
    cannot_reach_source: bool = False
    read_only: bool | None = None
    counts: ReplicaCounts = field(default_factory=ReplicaCounts)
    gtids: ReplicaGtids = field(default_factory=ReplicaGtids)
    gtid_mode: str = ""
    pseudo_gtid: bool = False
    silent: tuple[InstanceKey, ...] = ()
    rejected: tuple[InstanceKey, ...] = ()
    semi_sync: SemiSync = field(default_factory=SemiSync)
    standstill: timedelta | None = None
    wait_cause: WaitCause | None = None
    stalled_for: timedelta | None = None
    downtimed: bool = False
    timeout: FailureTimeout = NOT_WAITING
    replaced: bool = False
    role: Role | None = None
    writes_closed: bool = False
    limits: AnalysisLimits = field(default_factory=AnalysisLimits)

    @property
    def may_be_alive(self) -> bool:
        """Whether a replica receives from it, it rejects a replica or a probe, or it is still waited for."""
        return self.counts.replicating > 0 or bool(self.rejected or self.rejection or self.timeout.waits_for)

    @property
    def stale_position(self) -> bool:
        """Whether the binary log position has been unchanged for longer than the limit."""
        return self.standstill is not None and self.standstill > self.limits.standstill

    @property
    def instance_type(self) -> InstanceType:
        """The instance type that findings show; the first match applies."""
        if self.co_primary:
            return InstanceType.CO_PRIMARY
        if self.group_member:
            return InstanceType.GROUP_MEMBER
        return InstanceType.PRIMARY if self.primary else InstanceType.INTERMEDIATE


def is_analysed(instance: Instance, replica_count: int, limits: AnalysisLimits) -> bool:
    """Return whether an instance is analysed; healthy instances without replicas are not.

    Args:
        limits: Contains the setting that turns this filter off.
    """
    if replica_count > 0 or not limits.reduce:
        return True
    if instance.reading.last_seen_time is None:
        return False
    return instance.reading.has_failed or instance.stalled or cannot_reach_source(instance)


def circumstances_of(
    subject: Instance,
    replicas: Sequence[Instance],
    memory: Memory,
    limits: AnalysisLimits,
    now: datetime,
    *,
    replaced: bool = False,
    writes_closed: bool = False,
) -> InstanceFacts:
    """Return the facts about `subject` that rules test.

    Args:
        replicas: Its direct replicas, regardless of the state of their threads.
        now: Used only to determine which downtimes and timeouts have ended.
        replaced: Another server is the published primary of its cluster.
    """
    # If this node has not probed the server for a long time, that is not a failure of the server.
    answers = not subject.reading.has_failed
    names = frozenset((subject.key, *subject.other_endpoints))
    heard = None if answers else memory
    views = [view_replica(replica, names, heard, limits.lag, now, stalled=subject.stalled) for replica in replicas]
    disproved = frozenset() if answers else disproved_claims(subject, replicas, views)
    if subject.reading.shutting_down:
        disproved |= served_to_end(subject, replicas, memory)
    silent = tuple(
        sorted(view.key for view in views if view.silent or (view.claims_to_replicate and view.key in disproved))
    )
    co_primary = subject.co_primary or any(view.co_primary for view in views)
    wait, seen_time = subject.commit_wait if answers else None, subject.reading.last_seen_time
    return InstanceFacts(
        instance=subject.key,
        primary=is_primary(subject),
        co_primary=co_primary,
        group_member=subject.is_group_member,
        binlog_server=is_binlog_server(subject),
        depth=subject.depth,
        sources=subject.sources,
        answers=answers,
        read_before=subject.reading.last_seen_time is not None,
        partial=subject.reading.partial_success,
        may_still_run=subject.reading.may_still_run,
        rejection=explain_failed_probe(subject) if subject.reading.is_rejected else None,
        error=subject.reading.error,
        cannot_reach_source=cannot_reach_source(subject),
        read_only=subject.read_only,
        counts=count(views, silent),
        gtids=gtids_of(views),
        gtid_mode=subject.gtid_mode,
        pseudo_gtid=memory.has_pseudo_gtid(subject.key),
        silent=silent,
        rejected=tuple(sorted(view.key for view in views if view.rejected and view.key not in disproved)),
        semi_sync=subject.semi_sync,
        standstill=memory.standstill(subject),
        wait_cause=wait.cause if wait else None,
        stalled_for=seen_time - wait.begin_time if wait and seen_time and subject.stalled else None,
        downtimed=in_downtime(subject, now),
        timeout=NOT_WAITING if answers else failure_timeout_of(subject, replicas, memory, limits, now),
        replaced=replaced and (is_primary(subject) or co_primary),  # A replica has another primary, but no successor.
        role=subject.role,
        writes_closed=writes_closed,
        limits=limits,
    )


def newest_evidence(subject: Instance, replicas: Sequence[Instance]) -> datetime | None:
    """Return the end of the newest probe of an instance and its replicas; None if none has ended."""
    readings = [subject.reading, *(replica.reading for replica in replicas)]
    times = (time for reading in readings for time in (reading.last_checked_time, reading.last_attempted_check_time))
    return max((time for time in times if time is not None), default=None)
