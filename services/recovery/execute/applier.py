"""Waits for the applier of a replica: its exact progress, and half-received transactions. Runs in a thread.

- MySQL updates the progress of parallel appliers only every 0.3 s (`replica_checkpoint_period`). Stopping an applier
  updates it immediately, so an idle one is stopped if its progress is needed now.
- If the source died while it sent a transaction, the applier waits for the rest, and `STOP REPLICA` waits with it:
  for a minute on MySQL 9.7. The replica has committed nothing of this transaction, and it may not be committed on the
  source either. So the applier is killed, which rolls it back. Without GTID, the completely received part is
  determined first, because replicas are compared by position. An applier that was restarted and finds only the half
  transaction has nothing else to apply. Then the relay log is discarded, and the replica's position is the start of
  that transaction.
- After a crash, MySQL may report a read position that its applier has passed, so the two never meet. The relay log
  is discarded in the same way once all of it is applied.
"""

import math
from collections.abc import Callable, Hashable
from contextlib import suppress
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model import sequences
from services.recovery.core.model.errors import HoldOver
from services.recovery.core.model.operations import ChangeSource, SetSemiSync
from services.recovery.core.model.recovery import PromotionPosition
from services.recovery.core.model.servers.positions import (
    get_received_position,
    get_unapplied,
    has_applied_relay_log,
    has_received,
)
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.model.steps.applier import ApplierCommand, ApplierResult, SlowApplierResult
from services.recovery.core.model.steps.command import StepResult
from services.recovery.execute.channels import change_to_address, why_not_applying
from services.recovery.execute.waiting import ProgressDeadline, pauses
from services.recovery.execute.work import AnyWork, StepFailed, Work, end_application_sessions, kill_and_wait
from services.shared.mysql.errors import MysqlError
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.gtid import GtidSet, MariadbGtidSet, abbreviated
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_WAIT_SLICE: Final = timedelta(milliseconds=500)
_FIRST_SAMPLE: Final = timedelta(milliseconds=100)
_SAMPLE_PAUSE_S: Final = 0.2
"""InnoDB renews its list of transactions only after 100 ms in which no session has read it."""
_SLOW_S: Final = 1.0
"""A backlog that takes longer is worth the two steps that relax and restore the flushing."""
MIN_LONG_BACKLOG: Final = 50
"""Fewer transactions do not spend `_SLOW_S` on flushes, even on a disk that needs 10 ms for each."""


class ApplierWatch:
    """Decides how long a step waits for the applier of a replica."""

    def __init__(self, work: Work[ApplierCommand]) -> None:
        self._work = work
        self._began_s = self._next_sample_s = monotonic_s()
        self._changed_rows, self._activity = 0, ""
        command = work.command
        max_s = math.inf if command.max_wait is None else command.max_wait.total_seconds()
        self._deadline = ProgressDeadline(
            command.timeout.total_seconds(), monotonic_s(), resets_on_progress=command.resets_on_progress, max_s=max_s
        )

    @property
    def left(self) -> timedelta:
        return timedelta(seconds=max(self._deadline.left_s(monotonic_s()), 0.001))

    def failed(self, error: str) -> ApplierResult:
        """Return the result of a wait that has ended early."""
        step = self._work.command.step
        return ApplierResult(step.number, StepState.FAILED, error=error, remaining=step.statements)

    def why_stop(self, state: Instance, source: InstanceKey, position: Hashable) -> str:
        """Return why waiting longer is useless; empty while it is not.

        Args:
            position: Changes with each applied transaction. A large one may take longer than the timeout, so its
                transfer counts too, as do the rows that the applier has changed in it, and a running `ALTER TABLE`.
        """
        work, step, now_s = self._work, self._work.command.step, monotonic_s()
        if now_s >= self._next_sample_s:
            self._changed_rows = work.session.uncommitted_applier_rows() if work.command.resets_on_progress else 0
            self._activity = work.session.applier_activity()
            self._next_sample_s = monotonic_s() + _SAMPLE_PAUSE_S
        activity, channel = self._activity, state.channel_from(source)
        if work.command.resets_on_progress:
            position = position, channel and channel.read_position, self._changed_rows
        executes = self._deadline.note(position, now_s, busy=bool(activity)) and not why_not_applying(state, source)
        doing = f"is busy ({activity or 'applying changes'})" if executes else "is idle"
        backlog = abbreviated(str(get_unapplied(state, source).or_empty() or "an unknown amount"))
        work.session.progress = (
            f"after {now_s - self._began_s:.0f} s, its SQL thread {doing}; still to apply: {backlog}"
        )
        feeds = step.kind is StepKind.CATCH_UP and step.source != work.command.source
        if (feeds or step.kind is StepKind.APPLY) and self._deadline.stalls(now_s):
            unblock_applier(work, state)
        return why_not_applying(state, source) or ("" if self._deadline.left_s(now_s) else self._deadline.over)


def unblock_applier(work: AnyWork, replica: Instance) -> None:
    """End what an applier without progress may wait for, while no server is writable.

    A report, a backup or a forgotten transaction may hold a lock for hours. And a replica with the semi-sync settings
    of a primary waits for acknowledgements of what it applies; its promotion enables that wait again. The number of its
    connected replicas proves nothing, because a dead co-primary counts until its connection times out.
    """
    with suppress(HoldOver):
        end_application_sessions(work)
        if replica.read_only:
            disable_wait(work)


def disable_wait(work: AnyWork) -> None:
    """Disable the wait for acknowledgements on a replica, which may have started with the settings of a primary."""
    if work.session.read_semi_sync(work.instance).semi_sync.source_enabled:
        work.send_all((SetSemiSync(source=False),))


def await_applied(work: Work[ApplierCommand], state: Instance, target: GtidSet, source: InstanceKey) -> StepResult:
    """Wait until a set is applied; give up after the timeout or an error of the applier."""
    started, watch, awaited = monotonic_s(), ApplierWatch(work), _awaited(work, state, target)
    backlog = _count_missing(target, state) if work.command.reports_slowness else 0
    wait = _FIRST_SAMPLE if backlog >= MIN_LONG_BACKLOG else _WAIT_SLICE
    while True:
        work.guard.check_wait()
        if work.session.wait_for_gtids(awaited, min(wait, watch.left)):
            state = work.read()
            end = get_received_position(state, source) if work.command.step.kind is StepKind.APPLY else None
            state, problem = await_file_position(work, state, source, end, watch)
            if problem:
                return watch.failed(problem)
            return with_gtid_set(work, f"applied its relay log in {monotonic_s() - started:.3f} s", state)
        state = work.read()
        if work.command.step.kind is StepKind.CATCH_UP and (start := change_to_address(work, state, source)):
            work.send_all((start,))
        problem = watch.why_stop(state, source, state.executed_gtid_set) or _why_not_receiving(work, state)
        if problem:
            return watch.failed(f"{problem}; still to apply: {target.without(state.executed_gtids)}")
        if MIN_LONG_BACKLOG <= (left := _count_missing(target, state)) < backlog:
            left_s = (monotonic_s() - started) * left / (backlog - left)
            if left_s > _SLOW_S and state.process and (flushing := work.session.read_flushing(state)).syncs_commits:
                outcome = f"its applier would need about {left_s:.0f} s for the remaining {left} transactions"
                return SlowApplierResult(work.number, StepState.DONE, outcome, reading=state, flushing=flushing)
        wait = min(2 * wait, _WAIT_SLICE)


def await_file_position(
    work: AnyWork, state: Instance, source: InstanceKey, end: BinlogPosition | None, watch: ApplierWatch
) -> tuple[Instance, str]:
    """Wait until a MariaDB replica has applied its source's log up to `end`; return its state, and why it has not.

    Having the GTID position of `end` proves nothing: after a replay of a binary log, a sequence number occurs twice.
    An idle applier stays before `end` if the last transaction is incomplete. MySQL's GTIDs are unique, and suffice.
    """
    if end is None or not work.session.dialect.mariadb:
        return state, ""
    rest, was_idle = pauses(), False
    while (channel := state.channel_from(source)) is not None and not state.has_applied(source, end):
        is_idle = has_received(state, source, end) and work.session.is_applier_idle(channel.name)
        if is_idle and was_idle:  # A parallel worker also looks idle just before it wakes up.
            break
        problem = watch.why_stop(state, source, channel.executed_position) or _why_not_receiving(work, state)
        if problem:
            return state, f"{problem}; it has changes left to apply up to {end.file}:{end.position} of {source}"
        next(rest)
        work.guard.check_wait()
        state, was_idle = work.read(), is_idle
    return state, ""


def _count_missing(target: GtidSet, replica: Instance) -> int:
    """Return how many transactions of a set a replica has not executed; 0 if that is not known."""
    return (target - replica.executed_gtids).or_empty().count()


def with_gtid_set(work: AnyWork, outcome: str, state: Instance) -> StepResult:
    position = state.applied_position(work.command.step.source) if work.command.step.source else None
    return ApplierResult(work.number, StepState.DONE, outcome, gtid_set=state.executed_gtid_set, position=position)


def _awaited(work: Work[ApplierCommand], state: Instance, target: GtidSet) -> str:
    """Return the set to wait for: MariaDB can wait only for replicated transactions, not for those the server wrote."""
    channel = state.channel_from(work.command.source)
    if not isinstance(target, MariadbGtidSet) or channel is None or work.command.step.kind is StepKind.CATCH_UP:
        return str(target)
    return channel.received_gtid_set


def _why_not_receiving(work: AnyWork, state: Instance) -> str:
    """Return why a replica does not receive from its catch-up source; other replicas need not receive."""
    source = work.command.step.source
    channel = state.channel_from(source) if source is not None else None
    if channel is not None and channel.is_login_refused:
        return f"it cannot log in at {source}, with error {channel.io_errno}: {channel.io_error}"
    if channel is None or not channel.is_receiver_stopped or not channel.io_errno:
        return ""
    return f"its IO thread stopped with error {channel.io_errno}: {channel.io_error}"


def with_checkpoint(
    work: AnyWork, state: Instance, source: InstanceKey, is_there: Callable[[Instance], bool]
) -> Instance:
    """Return a replica after a checkpoint, if this may show that it has reached its goal.

    Its applier stays stopped if it has; otherwise it is started again.
    """
    channel = state.channel_from(source)
    if channel is None or not channel.is_applying or is_there(state):
        return state
    if not work.session.dialect.names_transactions or not is_there(as_if_applied(state, channel)):
        return state
    if not work.session.is_applier_idle(channel.name):
        return state
    work.send(sequences.stop_applying(state, source))
    stopped = work.read()
    if not is_there(stopped):
        with suppress(StepFailed):
            work.send_all(sequences.apply_received(state, source))
    return stopped


def as_if_applied(state: Instance, channel: ReplicationChannel) -> Instance:
    """Return a replica as if it had applied its whole relay log: the most advanced state it can have."""
    applied = replace(channel, executed_position=channel.read_position)
    return replace(state, channels=tuple(applied if other is channel else other for other in state.channels))


def may_have_partial_transaction(work: AnyWork, state: Instance, source: InstanceKey) -> bool:
    """Return whether a replica without GTID may have received half a transaction at the end."""
    if has_applied_relay_log(state, source):
        return False
    return not work.session.dialect.names_transactions or work.session.has_half_transaction()


def trim_relay_log(work: AnyWork, state: Instance, source: InstanceKey) -> Instance:
    """Let the relay log of a replica without GTID end where its applier is, if no complete transaction follows.

    Args:
        source: Its source, from which it no longer receives.

    Returns:
        The replica afterwards. A later call may be necessary, when its applier has made progress.
    """
    channel = state.channel_from(source)
    if channel is None or not state.uses_file_position(source) or has_applied_relay_log(state, source):
        return state
    if not channel.is_receiver_stopped or not channel.is_applying:
        return state
    alone = _stop_at_end(work, channel)
    if alone is None:
        return state
    work.send(sequences.stop_applying(state, source))
    stands = work.read().channel_from(source)
    if alone and stands is not None and stands.executed_position is not None:
        work.send(ChangeSource.of(stands, source, stands.executed_position))
    with suppress(StepFailed):
        work.send_all(sequences.apply_received(state, source))
    return work.read()


def _stop_at_end(work: AnyWork, channel: ReplicationChannel) -> bool | None:
    """Kill an applier that waits for the rest of a transaction; return whether no complete transaction is left.

    None: the applier has not reached the end of its relay log.
    """
    if not work.session.dialect.names_transactions or channel.has_stale_read_position:
        return work.session.has_read_all(channel.name) or None
    appliers = work.session.waiting_appliers()
    waiting = [applier for applier in appliers if applier.channel == channel.name and not applier.is_busy]
    return waiting[0].is_alone if waiting and kill_and_wait(work, [applier.id for applier in waiting]) else None


def at_promotion_position(work: AnyWork, outcome: str, promotion_position: PromotionPosition | None) -> StepResult:
    return ApplierResult(work.number, StepState.DONE, outcome, promotion_position=promotion_position)


def await_position(
    work: Work[ApplierCommand],
    is_there: Callable[[Instance], bool],
    watch: ApplierWatch | None = None,
    *,
    exact: bool = False,
) -> tuple[Instance, str]:
    """Wait until a replica without GTID reaches its goal; return its state, and why it did not.

    With `exact` its applier may be stopped for this: see `checkpoint`.
    """
    source, watch, rest = work.command.source, watch or ApplierWatch(work), pauses()
    while True:
        work.guard.check_wait()
        state = trim_relay_log(work, work.read(), source)
        state = with_checkpoint(work, state, source, is_there) if exact else state
        if is_there(state):
            return state, ""
        problem = watch.why_stop(state, source, state.applied_position(source))
        if problem:
            return state, problem
        next(rest)


def promotion_position_of(work: Work[ApplierCommand], state: Instance) -> PromotionPosition | None:
    """Return the position of a fully applied replica in its source's binary log and in its own.

    None if one of them is not known, or if the server is writable: then its log has changes that its source lacks.
    """
    channel = state.channel_from(work.command.source)
    if channel is None or channel.executed_position is None or state.read_only is not True:
        return None
    own = work.session.end_of_log()
    return None if own is None else PromotionPosition(channel.executed_position, own)


def is_exactly_at(work: AnyWork, replica: Instance, source: InstanceKey, place: BinlogPosition) -> bool:
    """Return whether a replica has received and applied its source's binary log exactly up to a position.

    Events after it that change no data are allowed; the source's log is checked for this.
    """
    stands = replica.applied_position(source)
    if stands is None or not has_applied_relay_log(replica, source) or place.follows(stands):
        return False
    if stands == place:
        return True
    try:
        with work.reader(source) as session:
            return not session.changes_data(place, stands)
    except MysqlError:
        return False
