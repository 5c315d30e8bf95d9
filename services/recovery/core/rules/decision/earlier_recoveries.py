"""Blocks an automatic recovery because of earlier ones: failover cooldown, circuit breaker and retry backoff. Pure.

Each block ends after some time, or when an operator acknowledges the earlier recoveries. All are computed from state
that Raft replicates, so they survive a change of the leader.

Only a completed automatic failover starts the cooldown (anti-flapping). A requested failover, a promotion by hand, a
re-pointed replica or a failed attempt does not.

The cooldown blocks only failovers that may lose an acknowledged write. Any other failover is at most delayed: each
recent one doubles the time for which a silent primary is waited for. Example, with a failure timeout of 2.5 s:

1. An overloaded network makes db1 silent for 3 s, and db2 is promoted.
2. The same then happens to db2, which stays the primary, because the timeout is now 5 s.
3. The host of db2 loses power, and db3 is promoted after 5 s. The next timeout is 10 s.

When a cooldown or a backoff expires, a failover still waits for the next probe, because the primary may have returned
since its last probe.
"""

import math
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.finding import BlockerKind, Finding
from services.recovery.core.model.operations import StopReplica, Threads, find_started_threads
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import STOP_PENDING, RecoveryKind, RecoveryState, StepState
from services.recovery.core.rules.decision.directory import keeps_primary
from services.recovery.core.rules.decision.healing import HEALED_REASON
from services.recovery.core.rules.decision.notes import UNTIL_ACKNOWLEDGED
from services.recovery.core.rules.decision.registry_gates import Closed, GateContext
from services.shared.advice.advice import Advice, WaitUntil, by_hand
from services.shared.group.preemption import PREEMPTED_BY
from services.shared.registry.durability import are_commits_waiting
from services.shared.registry.items import moment
from services.shared.registry.policy import LossRule, Policy, value_text
from services.shared.topology.key import InstanceKey

_MAX_FAILURE_TIMEOUT: Final = timedelta(minutes=1)
CIRCUIT_BREAKER_RESET: Final = by_hand("review the recent recoveries").then(
    advised.acknowledge_all().that("ends the pause")
)


def cooldown_of(policy: Policy) -> timedelta:
    """Return for how long a failover blocks those that may lose writes. A policy that allows no loss needs no block."""
    return timedelta() if policy.loss_rule is LossRule.LOSSLESS else policy.block_period


def check_cooldown(finding: Finding, context: GateContext) -> Closed | None:
    """Block a failover during the cooldown after an automatic failover in this cluster, or to this server.

    A failover whose dry run loses nothing skips this gate: see `Action.passes_cooldown`.
    """
    if not (would_promote(finding, context) and cooldown_of(context.cluster.policy_of(finding.instance))):
        return None
    return _check_block_period(
        finding,
        context,
        lambda recovery: (
            recovery.starts_cooldown
            and (recovery.cluster_id == finding.cluster_id or recovery.successor == finding.instance)
        ),
        "the failover cooldown blocks an automatic failover that may lose writes for {remaining}",
    )


def check_longer_timeout(finding: Finding, context: GateContext) -> Closed | None:
    """Delay the failover of a silent primary after recent failovers. One that refuses connections has surely ended."""
    failed = context.cluster.snapshot.instances.get(finding.instance)
    if failed is None or not failed.reading.has_failed or finding.conclusive or not would_promote(finding, context):
        return None
    policy = context.cluster.policy_of(finding.instance)
    count = _count_recent_failovers(finding.cluster_id, policy.block_period, context)
    alive_time = finding.last_contact_time or failed.reading.last_seen_time
    if not count or alive_time is None:
        return None
    timeout = min(policy.failure_timeout * 2 ** min(count, 6), _MAX_FAILURE_TIMEOUT)
    until = alive_time + timeout
    if timeout <= policy.failure_timeout or _get_evidence_time(finding, context) >= until:
        return None
    failovers = "a recent failover" if count == 1 else f"{count} recent failovers"
    reason = f"after {failovers}, primacy waits {value_text(timeout)} for a silent primary"
    return Closed(BlockerKind.ANTI_FLAPPING, reason, Advice.of(WaitUntil("the failover starts", until)), until)


def _count_recent_failovers(cluster_id: str, period: timedelta, context: GateContext) -> int:
    """Return the number of a cluster's automatic failovers within `period` that no operator has acknowledged."""
    count = 0
    for record in context.records:
        is_recent = record.close_time is not None and context.now - record.close_time < period
        is_failover = record.recovery.cluster_id == cluster_id and record.recovery.starts_cooldown
        is_reviewed = record.acknowledgement is not None and record.acknowledgement.reason != HEALED_REASON
        if is_failover and is_recent and not is_reviewed:
            count += 1
    return count


def check_repetition(finding: Finding, context: GateContext) -> Closed | None:
    """Block a recovery without a promotion during the cooldown after the same kind has succeeded on this server.

    For example, another tool may keep making the primary read-only.
    """
    kind = finding.recovery
    if kind is RecoveryKind.RECONNECT:
        return None  # It has a separate limit.
    if would_promote(finding, context):
        return None  # The server was not the primary yet when an earlier recovery moved its replicas.
    return _check_block_period(
        finding,
        context,
        lambda recovery: (
            recovery.state.succeeded
            and not recovery.counts_as_promotion
            and recovery.failed == finding.instance
            and recovery.kind is kind
        ),
        "a cooldown blocks its recovery for {remaining}, because the same recovery has just run",
    )


def _check_block_period(
    finding: Finding, context: GateContext, starts_cooldown: Callable[[Recovery], bool], reason: str
) -> Closed | None:
    """Return why a recovery is blocked by the cooldown (`block_period`) after an earlier one; None = it is not.

    `starts_cooldown` selects the earlier recoveries that start a cooldown. Acknowledged recoveries are ignored.
    `reason` is a message template with the field `remaining`.
    """
    for record in context.records:
        recovery, close_time = record.recovery, record.close_time
        if close_time is None or record.acknowledgement is not None:
            continue
        until = close_time + context.cluster.policy_of(finding.instance).block_period
        if starts_cooldown(recovery) and _get_evidence_time(finding, context) < until:
            return Closed(
                BlockerKind.ANTI_FLAPPING,
                reason.format(remaining=_describe_remaining(until - context.now)),
                Advice.of(
                    advised.acknowledge(recovery.recovery_id).that("ends the cooldown, so that primacy may act again")
                ),
                until,
            )
    return None


def _get_evidence_time(finding: Finding, context: GateContext) -> datetime:
    """Return when a finding was last known to be true: now, or at the last probe of an unreachable primary."""
    failed = context.cluster.snapshot.instances.get(finding.instance)
    if failed is None or not failed.reading.has_failed or not would_promote(finding, context):
        return context.now
    return min(context.now, failed.reading.last_probe_time or context.now)


def _describe_remaining(span: timedelta) -> str:
    """Return a remaining time as text such as "5 more minutes"; it is coarse because clients are sent each change."""
    minutes = math.ceil(span.total_seconds() / 60)
    if minutes <= 1:
        return "less than a minute"
    return f"{minutes} more minutes" if minutes < 120 else f"{minutes // 60} more hours"


def check_circuit_breaker(finding: Finding, context: GateContext) -> Closed | None:
    """Block a failover while the fleet-wide circuit breaker has tripped."""
    limit, until = context.circuit_breaker, context.paused_until
    if until is None or not would_promote(finding, context):
        return None
    return Closed(
        BlockerKind.BRAKE,
        f"{limit.count} automatic recoveries started within {value_text(limit.period)}: "
        f"further ones are paused until {moment(until)}, so that an operator can check first",
        CIRCUIT_BREAKER_RESET,
        until,
    )


def would_promote(finding: Finding, context: GateContext) -> bool:
    """Return whether the recovery of a finding would promote a server in place of a failed primary."""
    kind, cluster = finding.recovery, context.cluster
    return (
        kind is not None and kind.counts_as_promotion and not keeps_primary(finding, cluster.snapshot, cluster.record)
    )


PAUSE: Final = timedelta(seconds=30)
"""The delay between two restarts of IO threads that involve one server, as source or as replica.

It grows by this much with each ineffective restart, so that a finding that lasts for a day does not fill the journal.
"""


FIRST_START_PAUSE: Final = timedelta(seconds=5)
_FURTHER_START_PAUSE: Final = timedelta(seconds=2)
"""How much the delay before restarting a replica's stopped threads grows with each start in `START_PERIOD`.

primacy never gives up, because a network fault or a lock can end at any time. The rate levels off at one start in 90 s,
so that the starts do not fill the journal.
"""
START_PERIOD: Final = timedelta(hours=1)


_MAX_IO_STOP: Final = timedelta(minutes=5)
"""Far longer than the DNS lookups and connection attempts that can delay the stop of an IO thread."""


def has_pending_io_stop(replica: InstanceKey, context: GateContext) -> bool:
    """Return whether a recent recovery has sent a stop to an IO thread, and gave up before it could start it again.

    No probe shows such a stop until it has ended, and it then looks like an operator's. Topology changes do not count,
    because they may be meant to stop the thread: see `StopCause.STOPPING`.
    """
    recent = (record for record in context.records if context.now - (record.close_time or context.now) < _MAX_IO_STOP)
    is_pending = False
    for record in sorted(recent, key=lambda record: record.close_time or context.now):
        for step in (step for step in record.recovery.steps if step.instance == replica):
            stops, started_threads = step.get_operations(StopReplica), find_started_threads(step.operations)
            if step.outcome == STOP_PENDING and Threads.IO in started_threads:
                is_pending = record.recovery.change is None
            elif step.state is StepState.DONE and (stops or started_threads):
                is_pending = False
    return is_pending


def check_throttle(finding: Finding, context: GateContext) -> Closed | None:
    """Block a start of replication threads if the same threads were started recently."""
    is_start = finding.recovery is RecoveryKind.STOPPED_REPLICA
    return _throttle_starts(finding, context) if is_start else _throttle_connection_tests(finding, context)


def _throttle_starts(finding: Finding, context: GateContext) -> Closed | None:
    """Delay another start of a replica's stopped threads, the longer the more often primacy has started them.

    Each start within `START_PERIOD` adds to the delay until an operator acknowledges it. That includes successful
    starts, because replication has stopped again since.
    """
    starts = (
        record
        for record in context.records
        if (record.recovery.kind, record.recovery.failed) == (RecoveryKind.STOPPED_REPLICA, finding.instance)
        if record.acknowledgement is None
    )
    times = sorted(start.close_time for start in starts if start.close_time)
    if not (times := [time for time in times if context.now - time < START_PERIOD]):
        return None
    until = times[-1] + FIRST_START_PAUSE + _FURTHER_START_PAUSE * (len(times) - 1)
    if context.now >= until:
        return None
    count = "once" if len(times) == 1 else f"{len(times)} times"
    reason = f"its replication was started {count} within {value_text(START_PERIOD)}, and has stopped again"
    repair = by_hand(f"correct the replication error that the error log of {finding.instance} describes")
    start = repair.then(advised.start_replication(finding.instance))
    return Closed(BlockerKind.ANTI_FLAPPING, reason, start | Advice.of(WaitUntil("the next start", until)), until)


def _throttle_connection_tests(finding: Finding, context: GateContext) -> Closed | None:
    """Delay a restart of IO threads by `PAUSE` for each restart that involved this server during the same failure."""
    if finding.connection_test_time is None:
        return None
    times = [
        time
        for recovery, time in _list_io_thread_restarts(context)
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
    return Closed(BlockerKind.ANTI_FLAPPING, reason, Advice.of(WaitUntil("then", until)), until)


def _list_io_thread_restarts(context: GateContext) -> Iterator[tuple[Recovery, datetime]]:
    for record in context.records:
        time = record.close_time or record.register_time or record.recovery.start_time
        if record.recovery.kind is RecoveryKind.RECONNECT and time is not None:
            yield record.recovery, time


_OUTCOMES: Final = {RecoveryState.SUCCEEDED_WITH_LOSSES: "partly succeeded", RecoveryState.CANCELLED: "was cancelled"}


_MAX_PAUSE_WHILE_COMMITS_WAIT: Final = timedelta(seconds=30)
"""A rejoin or a rebuild may be the only way to a semi-sync replica, so its backoff must not grow to hours."""
_MAX_GIVING_WAY: Final = timedelta(seconds=15)
"""How long a preempted rebuild waits for the recovery that has preempted it, which may no longer be needed."""


def _give_way(finding: Finding, context: GateContext) -> Closed | None:
    """Block a rebuild that was just preempted, until another recovery has run.

    Otherwise it could start again before the end of a degradation, which would then cancel it again.
    """
    of_cluster = (record for record in context.records if record.recovery.cluster_id == finding.cluster_id)
    last = max(of_cluster, key=lambda record: record.close_time or context.now, default=None)
    if last is None or last.close_time is None or last.recovery.kind is not RecoveryKind.REBUILD:
        return None
    until = last.close_time + _MAX_GIVING_WAY
    if not last.recovery.cancelled_by.startswith(PREEMPTED_BY) or context.now >= until:
        return None
    reason = f"{last.recovery.cancelled_by} has interrupted a rebuild, and runs first"
    return Closed(BlockerKind.RECOVERY_OPEN, reason, Advice.of(WaitUntil("it has ended")), until)


def _are_commits_waiting(context: GateContext) -> bool:
    primary = context.cluster.primary
    return primary is not None and primary.reading is not None and are_commits_waiting(primary.reading)


def check_back_off(finding: Finding, context: GateContext) -> Closed | None:
    """Block a recovery after a failed attempt of the same kind, until the retry time recorded for the server."""
    if finding.recovery is RecoveryKind.REBUILD and (closed := _give_way(finding, context)):
        return closed
    member = context.cluster.record_at(finding.instance) or context.unrecorded
    until = member.next_try_time if member is not None and member.failed_kind is finding.recovery else None
    if until is not None and until != UNTIL_ACKNOWLEDGED and _are_commits_waiting(context):
        last_attempt = find_last_attempt(finding, context)
        if last_attempt is not None and last_attempt.end_time is not None:
            until = min(until, last_attempt.end_time + _MAX_PAUSE_WHILE_COMMITS_WAIT)
    if member is None or until is None or _get_evidence_time(finding, context) >= until:
        return None
    outcome, acknowledge = "the last attempt did not succeed", advised.acknowledge(finding.instance)
    if (last_recovery := find_last_attempt(finding, context)) is not None:
        acknowledge = advised.acknowledge(last_recovery.recovery_id)
        state = _OUTCOMES.get(last_recovery.state, last_recovery.state.value)
        outcome = f"recovery {last_recovery.recovery_id} {state} ({last_recovery.error or 'it has not lasted'})"
    if until == UNTIL_ACKNOWLEDGED:
        return Closed(BlockerKind.LAST_ATTEMPT_FAILED, outcome, Advice.of(acknowledge.that("allows the next attempt")))
    repair = by_hand("correct the error of the last attempt").then(WaitUntil("the next attempt", until))
    return Closed(
        BlockerKind.LAST_ATTEMPT_FAILED,
        f"{outcome}, and the next attempt is at {moment(until)} ({member.failures} failed in a row)",
        repair | Advice.of(acknowledge.that("allows it now")),
        until,
    )


def find_last_attempt(finding: Finding, context: GateContext) -> Recovery | None:
    """Return the last finished recovery of the same kind and server as `finding`; None: the journal has none."""
    ended = (record for record in context.records if not record.open and record.recovery.failed == finding.instance)
    attempts = (record for record in ended if record.recovery.kind is finding.recovery)
    last = max(attempts, key=lambda record: record.log_index, default=None)
    return None if last is None else last.recovery
