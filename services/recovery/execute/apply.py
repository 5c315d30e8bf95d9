"""Waits until a replica has applied its relay log. Runs in a thread."""

from datetime import timedelta
from typing import Final

from services.recovery.core.model.servers.positions import get_received, has_applied_relay_log, may_have_backlog
from services.recovery.core.model.steps.apply import ApplyCommand
from services.recovery.core.model.steps.command import StepResult
from services.recovery.execute.applier import (
    ApplierWatch,
    at_promotion_position,
    await_applied,
    await_position,
    promotion_position_of,
)
from services.recovery.execute.commits import release_read_lock
from services.recovery.execute.work import Work
from services.shared.runtime.clock import utc_now
from services.shared.topology.gtid import is_abbreviated

_RECENT: Final = timedelta(milliseconds=100)


def apply(work: Work[ApplyCommand]) -> StepResult:
    """Wait until the candidate has applied its relay log, by GTID or by position."""
    if may_have_backlog(work.instance, work.command.source):
        release_read_lock(work)  # A backup that holds the read lock also keeps the applier from committing.
    return _apply_by_position(work) if work.instance.uses_file_position(work.command.source) else _apply_by_gtid(work)


def _apply_by_gtid(work: Work[ApplyCommand]) -> StepResult:
    """Wait until the candidate has applied its relay log, and watch its progress."""
    state = work.instance if _has_no_backlog(work) else work.read()
    source, has = work.command.source, get_received(state, work.command.source)
    if not has.is_known:
        return work.failed("its position could not be read")
    # The journal shortens a long set. The replica has received nothing since, so its current set is the target.
    target = has if is_abbreviated(work.command.target) else state.gtids_in(work.command.target)
    if not target.is_known:
        return work.failed(f"its target, {work.command.target!r}, is not a GTID set of its flavor")
    if not has.has_reached(target):
        return ApplierWatch(work).failed(f"it no longer has {target - has}, which it had received")
    is_applied = state.executed_gtids.has_reached(target) and has_applied_relay_log(state, source)
    channel = state.channel_from(source)
    is_stopped = work.session.dialect.mariadb and channel and channel.is_stopped
    if is_applied and (is_stopped or not may_have_backlog(state, source)):  # The stated loss covers a stopped one.
        return work.done("its relay log had already been applied")
    if is_stopped:
        return ApplierWatch(work).failed("both replication threads are stopped, and a start deletes the relay log")
    work.send_all(work.command.step.operations)
    return await_applied(work, state, target, source)


def _has_no_backlog(work: Work[ApplyCommand]) -> bool:
    """Return whether a reading that was made a moment ago shows a frozen replica without a backlog."""
    replica, source = work.instance, work.command.source
    channel, seen_time = replica.channel_from(source), replica.reading.last_seen_time
    is_recent = seen_time is not None and timedelta() <= utc_now() - seen_time < _RECENT
    is_frozen = channel is not None and channel.is_receiver_stopped
    return is_recent and is_frozen and not may_have_backlog(replica, source) and not work.session.has_ended


def _apply_by_position(work: Work[ApplyCommand]) -> StepResult:
    """Wait until a replica without GTID has applied its relay log: then both threads have one position."""
    source, state = work.command.source, work.read()
    if has_applied_relay_log(state, source):
        return at_promotion_position(work, "its relay log had already been applied", promotion_position_of(work, state))
    work.send_all(work.command.step.operations)
    watch = ApplierWatch(work)
    state, problem = await_position(
        work, lambda replica: bool(has_applied_relay_log(replica, source)), watch, exact=True
    )
    if problem:
        return watch.failed(f"{problem}; not all changes are applied")
    return at_promotion_position(work, "applied its relay log", promotion_position_of(work, state))
