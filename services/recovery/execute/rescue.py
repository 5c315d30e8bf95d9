"""Lets a replica fetch the last transactions of a dead primary from its agent. Runs in a thread, under the lease."""

import math
from contextlib import suppress
from datetime import timedelta
from typing import Final

from services.recovery.core.model.errors import HoldOver
from services.recovery.core.model.operations import StartReplica, StartRescue, StopReplica, Threads
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.rescue import RescueCommand
from services.recovery.execute.applier import unblock_applier
from services.recovery.execute.channels import thread_errors
from services.recovery.execute.commits import release_read_lock
from services.recovery.execute.waiting import ProgressDeadline
from services.recovery.execute.work import AnyWork, StepFailed, Work, end_application_sessions
from services.shared.mysql.replication_status import RESCUE_CHANNEL
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.gtid import GtidSet, abbreviated
from services.shared.topology.value import altered

_WAIT_SLICE: Final = timedelta(milliseconds=100)
_CONNECTION_BROKEN: Final = (1158, 1159, 1160, 1161, 2006, 2013)
_TLS_FAILED: Final = 2026
"""A connection that ends during the TLS handshake has the same error as a certificate that is not accepted."""


def rescue(work: Work[RescueCommand]) -> StepResult:
    """Start the temporary channel, and wait until the replica has executed the offer; only its GTIDs prove that."""
    command, offer, before, retry = work.command, work.command.offer, work.instance.executed_gtids, work.session.retry
    assert retry is not None
    assert offer is not None
    began_s, target = monotonic_s(), before | work.instance.gtids_in(offer.gtid_set)
    assert target.is_known
    *preparations, start = command.step.operations
    assert isinstance(start, StartRescue)
    channel = work.session.rescue_channel()  # It runs if this step is repeated after its start.
    if channel is None or channel.is_stopped:
        release_read_lock(work)
        work.send_all(preparations)
        state = work.read()
        if state.executed_gtids != before:  # MariaDB would apply a transaction a second time.
            return work.failed("it has applied further transactions meanwhile", reading=state)
        work.send_all((altered(start, port=offer.port),), password=offer.password)
    progress = ProgressDeadline(math.inf, monotonic_s(), resets_on_progress=True)
    deadline = ProgressDeadline(command.timeout.total_seconds(), monotonic_s(), resets_on_progress=True)
    while True:
        work.guard.check_wait()
        work.session.wait_for_gtids(str(target), _WAIT_SLICE)
        channel, state = work.session.rescue_channel(), work.read()
        left = target.without(state.executed_gtids)
        if not left:
            count, elapsed_s = (target - before).count(), monotonic_s() - began_s
            return work.done(f"applied {count} transactions in {elapsed_s:.3f} s: {abbreviated(offer.gtid_set)}", state)
        work.session.progress = f"still to apply: {abbreviated(str(left))}"
        is_busy = bool(work.session.applier_activity())
        progress.note(state.executed_gtid_set, monotonic_s(), busy=is_busy)
        if command.resets_on_progress:  # The transfer of one large transaction may take longer than the timeout.
            deadline.note((state.executed_gtid_set, channel and channel.read_position), monotonic_s(), busy=is_busy)
        if progress.stalls(monotonic_s()):
            unblock_applier(work, state)
        problem = _why_stuck(channel, left)
        is_over = not deadline.left_s(monotonic_s()) if command.resets_on_progress else monotonic_s() >= retry.end_s
        if problem and not is_over and _has_lost_agent(channel, start):
            with suppress(HoldOver):  # Safe on MariaDB too: the agent sends its transactions only once.
                work.send_all((StopReplica(Threads.IO, RESCUE_CHANNEL), StartReplica(Threads.IO, RESCUE_CHANNEL)))
                continue
        if problem or is_over:
            return work.failed(f"{problem or 'rescue_timeout has ended'}; {work.session.progress}", reading=state)


def _has_lost_agent(channel: ReplicationChannel | None, start: StartRescue) -> bool:
    """Return whether the only problem of a channel is a broken connection, as after a login that took too long."""
    if channel is None or channel.sql_errno or channel.is_applier_stopped:
        return False
    verifies_agent = start.settings.tls_profile is not None
    return channel.io_errno in _CONNECTION_BROKEN or (channel.io_errno == _TLS_FAILED and not verifies_agent)


def _why_stuck(channel: ReplicationChannel | None, left: GtidSet) -> str:
    """Return the error of a channel, unless it only has lost the agent after it had received everything."""
    if channel is None or channel.sql_errno or channel.is_applier_stopped:
        return thread_errors(channel)
    is_received = GtidSet.recorded(channel.received_gtid_set).has_reached(left)
    return thread_errors(channel) if channel.io_errno and not is_received else ""


def end_rescue(work: AnyWork) -> StepResult:
    """Remove the temporary channel, and read the replica: it keeps the transactions that it has applied."""
    try:
        if work.session.rescue_channel() is not None and not work.session.dialect.mariadb:
            work.send_all((StopReplica(Threads.IO, RESCUE_CHANNEL),))
        work.send_all(work.command.step.operations)
    except StepFailed as failed:
        if not work.session.applier_activity():
            end_application_sessions(work)
        return work.later(failed)
    return work.done("its temporary channel was removed", work.read())
