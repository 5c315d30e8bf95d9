"""Gates closed by earlier recoveries, until time has passed or an operator has acknowledged them. Pure.

They read the journal, so they apply on every node and survive a change of the leader.

Only completed promotions count as flapping, and only those after a dead primary. A requested failover, a re-pointed
replica or a failed attempt does not delay the next promotion. Acknowledged recoveries do not count.

After a failed recovery, the pause doubles with each consecutive failure, from 5 s to 10 min. A tenth of it is enough
after a change that may have removed the cause: of the finding, the policy, or the state of a replica. So a temporary
problem is followed by an attempt soon, and a lasting one does not fill the journal (at most 144 records a day). Fencing
a writable former primary is more urgent: it is retried after 1 to 30 s.

Two kinds of attempts are not repeated automatically: those cancelled by an operator, and those that may have promoted a
server. The latter are repeated only once that server is known to be a read-only replica: otherwise two servers could be
writable.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.cluster.registry_gates import BY_HAND, Closed, GateContext, moment
from services.recovery.core.model.finding import BlockerKind, Finding, PublishedPrimary
from services.recovery.core.model.recovery import Record, Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.shared.registry.policy import value_text
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot


def flapping(finding: Finding, context: GateContext) -> Closed | None:
    """Closed if a promotion in this cluster, or of this instance, was completed recently."""
    if not promotes(finding, context):
        return None
    return _too_recent(
        context,
        lambda recovery: (
            recovery.counts_as_promotion
            and (recovery.cluster_id == finding.cluster_id or recovery.successor == finding.instance)
        ),
        lambda recovery: f"promoted {recovery.successor}",
        "the next automatic promotion in this cluster is allowed",
    )


def repetition(finding: Finding, context: GateContext) -> Closed | None:
    """Closed if the same recovery ran recently without a promotion: something may keep making the primary read-only."""
    kind = finding.recovery
    if kind is RecoveryKind.RECONNECT:
        return None  # It has a separate limit.
    return _too_recent(
        context,
        lambda recovery: (
            not recovery.counts_as_promotion and recovery.failed == finding.instance and recovery.kind is kind
        ),
        lambda _: "of the same finding ended",
        "it may be repeated automatically",
    )


def _too_recent(
    context: GateContext, concerns: Callable[[Recovery], bool], action: Callable[[Recovery], str], allowed_next: str
) -> Closed | None:
    """Return the gate closed by a recovery within the block period, unless it was acknowledged.

    Args:
        concerns: Returns whether a recovery counts.
        action: Returns what it did, as the end of a sentence.
        allowed_next: What is allowed again afterwards, as the start of a sentence.
    """
    for record in context.records:
        recovery, closed = record.recovery, record.close_time
        if closed is None or not recovery.state.promoted or record.acknowledgement is not None:
            continue
        until = closed + context.policy.block_period
        if context.now < until and concerns(recovery):
            return Closed(
                BlockerKind.ANTI_FLAPPING,
                f"recovery {recovery.recovery_id} {action(recovery)} at {moment(closed)}; "
                f"{allowed_next} at {moment(until)} (block period: {context.policy.source_of('block_period')})",
                f"wait until then, or run `primacy acknowledge {recovery.recovery_id} --comment …`; {BY_HAND}",
                until,
            )
    return None


def brake(finding: Finding, context: GateContext) -> Closed | None:
    until = context.paused_until
    if until is None or not promotes(finding, context):
        return None
    return Closed(
        BlockerKind.BRAKE,
        f"{context.brake.count} automatic recoveries started within {value_text(context.brake.period)}: "
        f"further ones are paused until {moment(until)}, so that an operator can check first",
        f"wait until then, or run `primacy acknowledge --all --comment …`; {BY_HAND}",
        until,
    )


def promotes(finding: Finding, context: GateContext) -> bool:
    """Return whether a server is promoted because a primary was found dead."""
    kind = finding.recovery
    return kind is not None and kind.counts_as_promotion and not context.keeps_primary


PAUSE: Final = timedelta(seconds=30)
"""Pause between two restarts that involve one server, as source or as replica. It grows by this much with each restart
without effect, so that a finding that lasts for a day does not fill the journal.
"""


def throttle(finding: Finding, context: GateContext) -> Closed | None:
    """Closed if IO threads of this server or its replicas were restarted recently, during the same failure."""
    if finding.connection_test_time is None:
        return None
    times = [
        time
        for recovery, time in _restarts(context)
        if time >= finding.connection_test_time
        if finding.instance in (recovery.failed, *(step.instance for step in recovery.steps))
    ]
    if not times:
        return None
    until = max(times) + PAUSE * len(times)
    if context.now >= until:
        return None
    reason = (
        f"IO threads were restarted there at {moment(max(times))}, and are not restarted again before {moment(until)}"
    )
    return Closed(BlockerKind.ANTI_FLAPPING, reason, "wait until then: it continues automatically", until)


def _restarts(context: GateContext) -> Iterator[tuple[Recovery, datetime]]:
    for record in context.records:
        time = record.close_time or record.register_time or record.recovery.start_time
        if record.recovery.kind is RecoveryKind.RECONNECT and time is not None:
            yield record.recovery, time


FIRST_PAUSE: Final = timedelta(seconds=5)
"""Pause after the first failure."""
LONGEST_PAUSE: Final = timedelta(minutes=10)
"""Pause after eight or more consecutive failures."""
_IN_A_ROW: Final = 3 * LONGEST_PAUSE
"""Failures that are further apart than this belong to different incidents."""
_SETTLED: Final = timedelta(seconds=5)
"""After this time every replica has been read again, so its state is no longer an effect of the attempt itself."""

Conditions = tuple[object, ...]
"""All known conditions that may have caused a failure, compared as a whole."""


def pause_after(failures: int) -> timedelta:
    return min(LONGEST_PAUSE, FIRST_PAUSE * (1 << min(failures, 10) - 1))


def last_failure(finding: Finding, records: Iterable[Record]) -> Record | None:
    attempts = _attempts(finding, records)
    return attempts[0] if attempts and _failed(attempts[0]) else None


def _attempts(finding: Finding, records: Iterable[Record]) -> list[Record]:
    """Return the recoveries of a finding that have ended, newest first."""
    kind = finding.recovery
    ended = [
        record
        for record in records
        if record.close_time is not None and record.recovery.failed == finding.instance and record.recovery.kind is kind
    ]
    return sorted(ended, key=lambda record: (record.close_time, record.log_index), reverse=True)


def last_attempt(finding: Finding, context: GateContext) -> Closed | None:
    """Closed after a failed attempt, until the pause is over."""
    attempts = _attempts(finding, context.records)
    if not attempts or not _failed(attempts[0]):
        return None
    last = attempts[0]
    assert last.close_time is not None
    changed = _is_another(finding, last)
    outcome = f"recovery {last.recovery.recovery_id} {last.recovery.state.value}: {last.recovery.error}"
    acknowledge = f"`primacy acknowledge {last.recovery.recovery_id} --comment …`"
    cancelled = last.recovery.state is RecoveryState.CANCELLED and not changed
    if cancelled or context.promotion_in_doubt:
        reason = f"{outcome}; {context.promotion_in_doubt}" if context.promotion_in_doubt else outcome
        return Closed(BlockerKind.LAST_ATTEMPT_FAILED, reason, f"{acknowledge}; {BY_HAND}")
    failures = _in_a_row(attempts)
    pause = pause_after(failures)
    until = last.close_time + (pause / 10 if changed or context.conditions_changed else pause)
    if context.now >= until:
        return None
    return Closed(
        BlockerKind.LAST_ATTEMPT_FAILED,
        f"{outcome}; the next attempt is at {moment(until)} ({failures} failed in a row)",
        f"wait until then, or until the finding, a replica or the policy changes; {acknowledge}; {BY_HAND}",
        until,
    )


def _failed(record: Record) -> bool:
    ended_without = record.recovery.state in (RecoveryState.FAILED, RecoveryState.CANCELLED)
    return ended_without and record.acknowledgement is None


def _in_a_row(attempts: Sequence[Record]) -> int:
    """Return how many attempts have failed since the last success, or since an earlier incident."""
    failures, later = 0, attempts[0].close_time
    for record in attempts:
        assert record.close_time is not None
        assert later is not None
        if not _failed(record) or later - record.close_time > _IN_A_ROW:
            break
        failures, later = failures + 1, record.close_time
    return failures


def _is_another(finding: Finding, last: Record) -> bool:
    assert last.close_time is not None
    same = last.recovery.orchestrator_code == finding.orchestrator_code
    return not same or (finding.detect_time is not None and finding.detect_time > last.close_time)


def promotion_in_doubt(last: Record, snapshot: TopologySnapshot) -> str:
    """Return which server a failed recovery may have promoted, as text; empty if none.

    After the failed primary was seen alive again, its next failure is a new incident.
    """
    recovery, failed = last.recovery, snapshot.instances.get(last.recovery.failed)
    last_seen = failed.reading.last_seen_time if failed is not None else None
    if last_seen is not None and last.close_time is not None and last_seen > last.close_time:
        return ""
    chosen = recovery.last_step(StepKind.CHOOSE)
    promoted = [
        step.instance
        for step in recovery.steps
        if step.kind is StepKind.PROMOTE and step.state is StepState.UNKNOWN and step.instance is not None
        if chosen is None or step.number > chosen.number  # Earlier ones were passed over, as policy allows.
    ]
    in_doubt = [str(key) for key in promoted if not _is_still_replica(snapshot.instances.get(key), recovery.failed)]
    return f"{', '.join(in_doubt)} may have been promoted" if in_doubt else ""


def _is_still_replica(instance: Instance | None, failed: InstanceKey) -> bool:
    answers = instance is not None and instance.reading.last_check_valid
    return answers and instance is not None and instance.read_only is True and failed in instance.sources


class ConditionsWatch:
    """Remembers the conditions after each failed attempt. A new leader starts with the first conditions it sees."""

    def __init__(self) -> None:
        self._after: dict[InstanceKey, tuple[str, Conditions]] = {}

    def changed(self, last: Record, conditions: Conditions, now: datetime) -> bool:
        assert last.close_time is not None
        if now < last.close_time + _SETTLED:
            return False
        recovery = last.recovery
        known = self._after.get(recovery.failed)
        if known is None or known[0] != recovery.recovery_id:
            self._after[recovery.failed] = recovery.recovery_id, conditions
            return False
        return known[1] != conditions


def conditions_of(replicas: Iterable[Instance], policy: Sequence[str]) -> Conditions:
    return (*policy, *map(_condition_of, replicas))


def _condition_of(replica: Instance) -> Conditions:
    errors = tuple(channel.sql_errno for channel in replica.channels)
    problems = replica.fails_writes, bool(replica.grey and replica.grey.saturated)
    rule, downtimed = replica.promotion_rule, replica.downtime is not None
    return replica.key, replica.reading.last_check_valid, errors, problems, rule, downtimed, _applied(replica)


def _applied(replica: Instance) -> object:
    """Return the applied position of a replica; None while it receives, because it then always changes."""
    if len(replica.channels) != 1 or replica.channels[0].io_state is ThreadState.ON:
        return None
    return replica.executed_gtid_set or replica.channels[0].executed_position


LONGEST_FENCE_PAUSE: Final = timedelta(seconds=30)
"""Pause after a successful fence, unless the server was read again since; also the longest pause."""
_NEWER: Final = timedelta(seconds=2)
"""A reading must be this much newer than a fence: the clocks of nodes differ."""
_FIRST: Final = timedelta(seconds=1)
_RECORDING: Final = (RecoveryKind.FORMER_PRIMARY, RecoveryKind.REJOIN, RecoveryKind.REBUILD)
"""Recoveries that record the errant transactions of a former primary."""
_READ_ONLY: Final = (StepKind.FENCE, StepKind.BLOCK)
_WRITABLE: Final = (StepKind.PROMOTE, StepKind.MAKE_WRITABLE, StepKind.RESTORE)


def tried_again_at(
    records: Collection[Record],
    instance: InstanceKey,
    kind: RecoveryKind = RecoveryKind.FORMER_PRIMARY,
    read_time: datetime | None = None,
) -> datetime | None:
    """Return the earliest time of the next fence of a former primary; None = no attempt since it was the primary.

    A failed fence leaves a second writable server, so it is repeated soon, and then with growing pauses. The same
    applies to a restarted primary, without which the cluster has no writable server.

    Args:
        kind: Kinds of recoveries that count as attempts.
        read_time: Time of its last reading: a reading after a successful fence shows that the server changed since.
    """
    promoted = _last(_WRITABLE, instance, records)
    attempts = sorted(
        (record.close_time, record.recovery.state.promoted)
        for record in records
        if record.recovery.kind is kind and record.recovery.failed == instance and record.close_time is not None
        if promoted is None or kind is not RecoveryKind.FORMER_PRIMARY or record.close_time > promoted
    )
    if not attempts:
        return None
    last, succeeded = attempts[-1]
    if succeeded:
        return last + (_NEWER if read_time is not None and read_time > last + _NEWER else LONGEST_FENCE_PAUSE)
    failures = next((number for number, (_, succeeded) in enumerate(reversed(attempts)) if succeeded), len(attempts))
    return last + min(LONGEST_FENCE_PAUSE, _FIRST * (1 << min(failures, 10) - 1))


def both_are_meant_to_write(former: Instance, present: Instance, records: Collection[Record]) -> bool:
    """Return whether a former primary and the current one are both writable on purpose: co-primaries, or a group.

    Each must receive the writes of the other, so that nothing is lost. A failed primary that came back writable looks
    the same. Two facts distinguish them: the new primary was already writable when it was promoted; or a recovery made
    the former one read-only and it is writable now without a restart, so it was made writable on purpose.
    """
    if former.group is not None and former.group.both_may_write(present.group):
        return True
    if not (_receives_from(former, present.key) and _receives_from(present, former.key)):
        return False
    read_only, promoted = (_last(kinds, former.key, records) for kinds in (_READ_ONLY, _WRITABLE))
    fenced_last = read_only is not None and (promoted is None or promoted < read_only)
    if read_only is not None and fenced_last and former.started_before(read_only):
        return True
    replaced = [record for record in records if record.recovery.failed == former.key and record.recovery.state.promoted]
    newest = max(replaced, key=lambda record: record.log_index, default=None)
    return newest is not None and newest.recovery.successor_wrote_before


def _last(kinds: Collection[StepKind], instance: InstanceKey, records: Iterable[Record]) -> datetime | None:
    """Return when a recovery last ran one of these steps on a server; None = never."""
    times = (
        step.start_time
        for record in records
        for step in record.recovery.steps
        if step.instance == instance and step.kind in kinds and step.state is StepState.DONE
    )
    return max((time for time in times if time is not None), default=None)


def _receives_from(instance: Instance, source: InstanceKey) -> bool:
    return any(channel.source == source and channel.io_state is ThreadState.ON for channel in instance.channels)


def fenced_time(instance: InstanceKey, records: Iterable[Record]) -> datetime | None:
    """Return when a recovery last made a server read-only; None = never."""
    return _last(_READ_ONLY, instance, records)


def fenced_by_other_recoveries(records: Collection[Record]) -> set[tuple[str, InstanceKey]]:
    """Return former primaries, with their clusters, that were fenced by a recovery of another server.

    Their errant transactions are not recorded yet: this needs a separate recovery.
    """
    closed = [record.recovery for record in records if not record.open]
    recorded = [
        (recovery.failed, recovery.start_time)
        for recovery in closed
        if recovery.kind in _RECORDING and recovery.state.promoted
    ]
    fences = (
        (recovery.cluster_id, step.instance, step.start_time)
        for recovery in closed
        for step in recovery.steps
        if step.kind is StepKind.FENCE and step.state is StepState.DONE and step.instance != recovery.failed
    )
    return {
        (cluster_id, instance)
        for cluster_id, instance, fenced in fences
        if instance is not None
        and fenced is not None
        and not any(key == instance and time is not None and time > fenced for key, time in recorded)
    }


def planned_lock_out(
    records: Iterable[Record], present: PublishedPrimary, instance: InstanceKey, token: int
) -> Step | None:
    """Return the statements for a failed primary that responds again, as recorded by its last failover.

    Args:
        present: The new primary. While another recovery may promote a server, this may be the former primary again.
        token: This node's fencing token: an intent recorded under another token must not be used.
    """
    affected = [record for record in records if record.recovery.cluster_id == present.cluster_id]
    failover = next((record for record in affected if record.recovery.epoch == present.epoch), None)
    if failover is None or failover.recovery.failed != instance or failover.fencing_token != token:
        return None
    planned = failover.recovery.last_step(StepKind.LOCK_OUT)
    alone = not any(record.open for record in affected if record is not failover)
    return planned if alone and planned is not None and planned.state is StepState.PLANNED else None
