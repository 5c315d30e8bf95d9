"""Handles the applier of a replica: its exact progress, and half-received transactions. Runs in a thread.

- MySQL updates the progress of parallel appliers only every 0.3 s (`replica_checkpoint_period`). Stopping an applier
  updates it immediately, so an idle one is stopped if its progress is needed now.
- If the source died while it sent a transaction, the applier waits for the rest, and `STOP REPLICA` waits with it:
  for a minute on MySQL 9.7. The replica has committed nothing of this transaction, and it may not be committed on the
  source either. So the applier is killed, which rolls it back. Without GTID, the completely received part is
  determined first, because replicas are compared by position. An applier that was restarted and finds only the half
  transaction has nothing else to apply. Then the relay log is discarded, and the replica's position is the start of
  that transaction.
- After a crash, MySQL 8.0 may report a read position that its applier has passed, so the two never meet. The relay log
  is discarded in the same way once all of it is applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta

from services.recovery.core import sequences
from services.recovery.core.commands import ApplierCommand, ApplierResult, StepResult
from services.recovery.core.model.recovery import PromotionPosition
from services.recovery.core.model.step import StepState
from services.recovery.core.operations import (
    ChangeSource,
)
from services.recovery.core.positions import applied_all, by_position, channel_from
from services.recovery.execute.commits import release_read_lock
from services.recovery.execute.session import Applier, Session
from services.recovery.execute.steps import (
    AnyWork,
    ApplierWatch,
    StepFailed,
    Work,
    describe,
    drain,
    while_writes_wait,
)
from services.recovery.execute.waiting import pauses, polls
from services.shared.mysql.errors import MysqlError
from services.shared.topology.channel import BinlogPosition, ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


def with_checkpoint(
    work: AnyWork, state: Instance, source: InstanceKey, is_there: Callable[[Instance], bool]
) -> Instance:
    """Return a replica after a checkpoint, if this may show that it has reached its goal.

    Its applier stays stopped if it has; otherwise it is started again.
    """
    channel = channel_from(state, source)
    if channel is None or channel.sql_state is not ThreadState.ON or is_there(state):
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


def end_waiting_appliers(work: AnyWork, channel: str | None = None) -> None:
    """Kill the appliers of a MySQL replica that wait for the rest of a transaction and are about to be stopped.

    Other unapplied changes will be received again from the new source, or there are none.

    Args:
        channel: The only channel that is stopped, and so the only one that is started again; None: all are stopped.
    """
    _end(work, (applier for applier in work.session.waiting_appliers() if channel in (None, applier.channel)))


def _end(work: AnyWork, appliers: Iterable[Applier]) -> bool:
    """Return whether appliers were killed: this may require the privilege `SYSTEM_USER`."""
    ended = [applier.id for applier in appliers]
    killed = [work.session.kill(applier, work.guard) for applier in ended]
    return not ended or (all(killed) and _are_gone(work, ended))


def _are_gone(work: AnyWork, appliers: list[int]) -> bool:
    """Return whether killed appliers end soon.

    If an applier gets a stop request first, it waits for the rest of the transaction after all, because it checks for a
    stop before it checks for a kill.
    """
    return any(not work.session.has_threads(appliers) for _ in polls(work.limits.freeze))


def may_have_partial_transaction(work: AnyWork, state: Instance, source: InstanceKey) -> bool:
    """Return whether a replica without GTID may have received half a transaction at the end."""
    if applied_all(state, source):
        return False
    return not work.session.dialect.names_transactions or work.session.has_half_transaction()


def trim_relay_log(work: AnyWork, state: Instance, source: InstanceKey) -> Instance:
    """Let the relay log of a replica without GTID end where its applier is, if no complete transaction follows.

    Args:
        source: Its source, from which it no longer receives.

    Returns:
        The replica afterwards. A later call may be necessary, when its applier has made progress.
    """
    channel = channel_from(state, source)
    if channel is None or not by_position(state, source) or applied_all(state, source):
        return state
    if channel.io_state is not ThreadState.OFF or channel.sql_state is not ThreadState.ON:
        return state
    alone = _stop_at_end(work, channel)
    if alone is None:
        return state
    work.send(sequences.stop_applying(state, source))
    stands = channel_from(work.read(), source)
    if alone and stands is not None and stands.executed_position is not None:
        work.send(ChangeSource.of(stands, source, stands.executed_position))
    with suppress(StepFailed):
        work.send_all(sequences.apply_received(state, source))
    return work.read()


def _stop_at_end(work: AnyWork, channel: ReplicationChannel) -> bool | None:
    """Kill an applier that waits for the rest of a transaction; return whether no complete transaction is left.

    None: the applier has not reached the end of its relay log.
    """
    dialect = work.session.dialect
    if not (dialect.mariadb or dialect.names_transactions):
        return None
    if dialect.mariadb or channel.has_stale_read_position:
        return work.session.has_read_all(channel.name) or None
    appliers = work.session.waiting_appliers()
    waiting = [applier for applier in appliers if applier.channel == channel.name and not applier.is_busy]
    return waiting[0].is_alone if waiting and _end(work, waiting) else None


def drain_relay_log(work: Work[ApplierCommand]) -> StepResult:
    """Wait until the candidate has applied its relay log, by GTID or by position."""
    if not applied_all(work.instance, work.command.source):
        release_read_lock(work)  # A backup that holds the read lock also keeps the applier from committing.
    return _drain(work) if by_position(work.instance, work.command.source) else drain(work)


def _drain(work: Work[ApplierCommand]) -> StepResult:
    """Wait until a replica without GTID has applied its relay log: then both threads have one position."""
    source, state = work.command.source, work.read()
    if applied_all(state, source):
        return _at_promotion_position(
            work, "its relay log had already been applied", promotion_position_of(work, state)
        )
    work.send_all(work.command.step.operations)
    watch = ApplierWatch(work)
    state, problem = await_position(work, lambda replica: bool(applied_all(replica, source)), watch, exact=True)
    if problem:
        return watch.failed(f"{problem}; not all changes are applied")
    return _at_promotion_position(work, "applied its relay log", promotion_position_of(work, state))


def _at_promotion_position(work: AnyWork, outcome: str, promotion_position: PromotionPosition | None) -> StepResult:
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
        work.guard.wait_on()
        state = trim_relay_log(work, work.read(), source)
        state = with_checkpoint(work, state, source, is_there) if exact else state
        if is_there(state):
            return state, ""
        channel = channel_from(state, source)
        problem = watch.why_stop(state, source, channel and channel.executed_position)
        if problem:
            return state, problem
        next(rest)


def promotion_position_of(work: Work[ApplierCommand], state: Instance) -> PromotionPosition | None:
    """Return the position of a fully applied replica in its source's binary log and in its own.

    None if one of them is not known, or if the server is writable: then its log has changes that its source lacks.
    """
    channel = channel_from(state, work.command.source)
    if channel is None or channel.executed_position is None or state.read_only is not True:
        return None
    own = work.session.end_of_log()
    return None if own is None else PromotionPosition(channel.executed_position, own)


def catch_up_by_position(work: Work[ApplierCommand]) -> StepResult:
    """Wait until a replica reaches the current position of its source.

    While the source is writable, the replica may already be past that position. Once it is read-only, both must be at
    the same position, and the result has this position in both binary logs.
    """
    source, blocked = work.command.source, not work.command.keeps_up
    work = while_writes_wait(work) if blocked else work
    place, problem = _source_position(work, source, blocked=blocked)
    if place is None:
        return work.failed(problem)
    state, problem = await_position(
        work, lambda replica: _is_there(replica, source, place, blocked=blocked), exact=blocked
    )
    at = f"{place.file}:{place.position}"
    if problem:
        return work.failed(f"{problem}; it has changes left to apply up to {at} of {source}")
    if not blocked:
        return work.done(f"it has all transactions of {source}")
    if not is_exactly_at(work, state, source, place):
        beyond = f"it received changes beyond {at}, where {source} became read-only"
        return work.failed(f"{beyond}: a privileged account may still write there")
    promotion_position = promotion_position_of(work, state)
    if promotion_position is None:
        return work.failed("the end of its binary log is not known, or it is writable")
    return _at_promotion_position(work, f"has reached {at}, where {source} became read-only", promotion_position)


def _is_there(replica: Instance, source: InstanceKey, place: BinlogPosition, *, blocked: bool) -> bool:
    return has_reached(replica, source, place) and (not blocked or applied_all(replica, source) is True)


def _source_position(work: AnyWork, source: InstanceKey, *, blocked: bool) -> tuple[BinlogPosition | None, str]:
    """Return the end position of a source's binary log, or why it cannot be used."""
    try:
        with work.reader(source) as session:
            state = session.read_server(Instance(source))
            place = session.end_of_log()
    except MysqlError as error:
        return None, f"{source} could not be read: {describe(error)}"
    if blocked and state.read_only is not True:
        return None, f"{source} is writable again"
    return place, f"the end of the binary log of {source} is not known"


def has_reached(replica: Instance, source: InstanceKey, place: BinlogPosition) -> bool:
    channel = channel_from(replica, source)
    stands = channel.executed_position if channel is not None else None
    return stands is not None and not place.follows(stands)


def reaches(work: AnyWork, replica: Session, source: Session, within: timedelta) -> bool:
    """Return whether a replica soon has all changes that its source has now."""
    place = source.end_of_log()
    if place is None:
        return False
    return any(has_reached(replica.read_server(Instance(replica.key)), source.key, place) for _ in polls(within))


def is_exactly_at(work: AnyWork, replica: Instance, source: InstanceKey, place: BinlogPosition) -> bool:
    """Return whether a replica has received and applied its source's binary log exactly up to a position.

    Events after it that change no data are allowed; the source's log is checked for this.
    """
    channel = channel_from(replica, source)
    stands = channel.executed_position if channel is not None else None
    if stands is None or not applied_all(replica, source) or place.follows(stands):
        return False
    if stands == place:
        return True
    try:
        with work.reader(source) as session:
            return not session.changes_data(place, stands)
    except MysqlError:
        return False
