"""Decides which servers may rejoin, or be rebuilt, without a request. Pure.

Only a server that a recovery has left behind qualifies: the primary that a failover replaced, a replica that could not
be moved, or the target of an interrupted rebuild. That ends when it is attached again, or an operator changes its
replication. So a server that was detached or stopped on purpose stays as it is.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.change import ChangeKind
from services.recovery.core.model.recovery import PREEMPTED_BY, Record, Recovery
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import DETACHED, InstanceKey

_FIRST_PAUSE: Final = timedelta(seconds=1)
_MOST_DOUBLINGS: Final = 14
"""Each attempt ends the sessions on the server, so the pause grows to four and a half hours."""
_BINLOG_UNAVAILABLE: Final = (1236, 13114)
"""The source has purged what the replica needs, or does not know its position."""


def absence_of(server: InstanceKey, records: Iterable[Record]) -> list[Record]:
    """Return the recoveries that left a server behind, and the failed attempts since; empty if there are none."""
    absence: list[Record] = []
    closed = [(record.close_time, record) for record in records if record.close_time is not None]
    for _, record in sorted(closed, key=lambda entry: entry[0]):
        recovery = record.recovery
        if recovery.kind.attaches and recovery.failed == server:
            if recovery.state.promoted:
                absence = []
            elif absence or recovery.last_step(StepKind.DETACH) or recovery.last_step(StepKind.COPY):
                absence.append(record)
        elif recovery.change is not None:
            if recovery.change.kind is not ChangeKind.SET_READ_ONLY and recovery.last_step(StepKind.CHANGE, server):
                absence = []
        elif recovery.epoch and _takes_part(server, recovery):
            freeze = recovery.last_step(StepKind.FREEZE, server)
            was_back = server == recovery.failed or (freeze is not None and freeze.state is StepState.DONE)
            absence = [*([] if was_back else absence), record] if _leaves_behind(server, recovery) else []
    return absence


def _takes_part(server: InstanceKey, promotion: Recovery) -> bool:
    candidates = (candidate.instance for candidate in promotion.candidates)
    return server in (promotion.failed, promotion.successor, *promotion.lost_replicas, *candidates)


def _leaves_behind(server: InstanceKey, promotion: Recovery) -> bool:
    if server == promotion.failed and promotion.source_after(promotion.successor or server) == server:
        return False  # A co-primary still has its channel.
    if server == promotion.failed and promotion.terms is not None and not promotion.terms.start_replication:
        return promotion.kind is not RecoveryKind.SWITCHOVER
    repoint = promotion.last_step(StepKind.REPOINT, server)
    is_placed = server == promotion.successor or (repoint is not None and repoint.state is StepState.DONE)
    return server in promotion.lost_replicas or not is_placed


def unfinished_copy(absence: Sequence[Record]) -> Record | None:
    """Return the rebuild that may have deleted the data of a server. Its GTIDs then prove nothing about its tables."""
    for record in reversed(absence):
        if (copy := record.recovery.begun_copy) is not None:
            return None if copy.state is StepState.DONE else record
    return None


def ways_back(
    server: Instance, primary: InstanceKey, absence: Sequence[Record], now: datetime
) -> tuple[RecoveryKind, ...]:
    """Return the kinds of recovery that may be tried on a server now, the least invasive first."""
    if not absence or not _is_due(server, absence, now) or _is_changed_by_hand(server, primary, absence):
        return ()
    if not server.read_only:  # A replica whose option file lacks `read_only`; a former primary is fenced first.
        is_intact = server.channels and _has_restarted(server, absence) and not unfinished_copy(absence)
        return (RecoveryKind.REJOIN,) if is_intact else ()
    cannot_follow = any(
        channel.source == primary and (channel.sql_errno or channel.io_errno in _BINLOG_UNAVAILABLE)
        for channel in server.channels
    )
    if unfinished_copy(absence) or (cannot_follow and absence[-1].recovery.kind.attaches and len(absence) > 1):
        return (RecoveryKind.REBUILD,)
    return RecoveryKind.REJOIN, RecoveryKind.REBUILD


def _is_due(server: Instance, absence: Sequence[Record], now: datetime) -> bool:
    last, seen_time = absence[-1], server.reading.last_seen_time
    assert last.close_time is not None
    cancelled_by = last.recovery.cancelled_by
    if cancelled_by and not cancelled_by.startswith(PREEMPTED_BY):
        return False
    failures = sum(record.recovery.kind.attaches and not record.recovery.cancelled_by for record in absence[:-1])
    pause = _FIRST_PAUSE * (1 << min(failures, _MOST_DOUBLINGS)) if last.recovery.kind.attaches else timedelta()
    return seen_time is not None and seen_time > last.close_time and now >= last.close_time + pause


def _has_restarted(server: Instance, absence: Sequence[Record]) -> bool:
    """Return whether a server has started since it was left behind."""
    left_time = absence[0].recovery.start_time or absence[0].close_time
    return left_time is not None and server.started_after(left_time)


def _is_changed_by_hand(server: Instance, primary: InstanceKey, absence: Sequence[Record]) -> bool:
    """Return whether the channel of a server is in a state that neither a recovery nor a failure explains."""
    cause = absence[0].recovery
    if server.key == cause.failed and cause.failed_server_uuid not in ("", server.server_uuid):
        return True  # Another installation has its address.
    steps = [step for record in absence for step in record.recovery.steps if step.instance == server.key]
    reconfigured = any(step.kind in (StepKind.ATTACH, StepKind.COPY, StepKind.PROMOTE) for step in steps)
    if not server.channels:
        rebuilt = any(record.recovery.kind is RecoveryKind.REBUILD for record in absence)
        return not (server.key == cause.failed or reconfigured or rebuilt)
    channel = server.channels[0]
    source = InstanceKey(channel.source.host.removeprefix(DETACHED), channel.source.port)
    if source != primary and not any(
        source in (record.recovery.failed, record.recovery.successor) for record in absence
    ):
        return True
    is_stopped = ThreadState.OFF in (channel.io_state, channel.sql_state) and not (
        channel.io_errno or channel.sql_errno
    )
    frozen = any(step.kind is StepKind.FREEZE and step.undo for step in steps)
    # With `skip_replica_start`, both threads are off after a start.
    is_unstarted = source != primary and channel.io_state is channel.sql_state and _has_restarted(server, absence)
    return is_stopped and not (reconfigured or frozen or is_unstarted)
