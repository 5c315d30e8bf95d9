"""Restarts the IO thread of a replica. Runs in a thread, under the lease."""

from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model import sequences
from services.recovery.core.model.errors import GivenUp
from services.recovery.core.model.operations import ChangeSource, StopReplica, Threads, find_started_threads
from services.recovery.core.model.servers.positions import has_applied_relay_log
from services.recovery.core.model.step import STOP_PENDING, StepKind
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.safety.relay_logs import why_not_reconnect
from services.recovery.execute.channels import (
    change_to_address,
    do_commits_wait_for_login,
    temporary_net_timeout,
    thread_errors,
)
from services.recovery.execute.interpreter import await_replicating
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork
from services.shared.runtime.clock import sleep
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.key import InstanceKey

_MAX_NET_TIMEOUT: Final = timedelta(seconds=5)
_USUAL_STOP: Final = timedelta(seconds=5.5)
"""A semi-synchronous IO thread of MariaDB logs in to its source before it ends, and by default waits 5 s for that. It
takes longer only if its DNS lookup hangs."""
_THREAD_START_S: Final = 0.25
"""`START REPLICA` returns just before the new thread reads the net timeout, and nothing shows when it has."""


def reconnect(work: AnyWork) -> StepResult:
    """Restart the IO thread of a replica, unless that would delete its relay log.

    Since MariaDB 11.4, a thread that connects to a hung source cannot be stopped until its net timeout, by default a
    minute. So it starts with a short one. If the source works, the thread reconnects with the usual timeout after its
    first five seconds without an event.
    """
    if work.session.dialect.interrupts_connecting:
        return _restart(work)
    with temporary_net_timeout(work, lambda usual: min(usual, _MAX_NET_TIMEOUT)) as has_changed:
        result = _restart(work)
        if has_changed:
            sleep(_THREAD_START_S)
    return result


def _restart(work: AnyWork) -> StepResult:
    step = work.command.step
    assert step.source is not None
    stop, start = step.operations
    assert isinstance(stop, StopReplica)
    if risk := why_not_reconnect(work.read(), step.source):
        return work.failed(risk)
    if not _stop(work, stop, step.source):
        return replace(work.failed("its IO thread has not stopped yet", step.operations), outcome=STOP_PENDING)
    if risk := why_not_reconnect(state := work.read(), step.source):
        return work.failed(risk)
    has_address = Threads.SQL in find_started_threads((start,)) and change_to_address(work, state, step.source)
    work.send_all((start,))
    if has_address and (before := state.channel_from(step.source)):
        return _await_connection_by_address(work, before)
    return work.done("its IO thread was restarted")


def _await_connection_by_address(work: AnyWork, before: ReplicationChannel) -> StepResult:
    """Wait for a channel that has got the address of its source, and restore its host if that does not help.

    The replica may reach its source over another network than the nodes do. It must then work again when DNS is back.
    """
    source = before.source
    channel = await_replicating(work, source, work.limits.connect_wait)
    if channel is None:
        return work.failed(thread_errors(None))
    if channel.is_receiving or do_commits_wait_for_login(work, source, channel):
        failure = "resolve" if before.cannot_resolve_source else "reach"
        return work.done(f"it now connects to {channel.endpoint}, because it cannot {failure} {before.endpoint.host}")
    stop, start = sequences.stop_and_start(work.instance, channel)
    work.send_all((StopReplica(Threads.IO, stop.channel),), (start,))
    state = work.session.read_settings(work.read())
    stopped = state.channel_from(source)
    if stopped is not None and has_applied_relay_log(state, source):  # It may have connected before the stop.
        work.send_all((stop,), (start,))
        position = None if stopped.gtid_positioning else stopped.executed_position
        restore = ChangeSource.of(stopped, source, position).with_endpoint(before.endpoint)
        with work.attempt(restore, start):  # `work.send` would choose the endpoint itself.
            work.session.send(restore, work.guard, work.limits.statement)
    work.send_all((start,))
    return work.failed(f"it cannot connect to {channel.endpoint} either: {thread_errors(channel)}")


def _stop(work: AnyWork, stop: StopReplica, source: InstanceKey) -> bool:
    """Stop an IO thread; return whether it has stopped in time.

    A cancellation ends the wait only after the usual duration of a stop, because the thread then stops later.
    """
    earlier_steps = (step for step in work.command.recovery.steps if step.number < work.number)
    is_repeated = any((step.kind, step.instance) == (StepKind.RECONNECT, work.instance.key) for step in earlier_steps)
    sender, first_wait = work.session.connection_id, work.limits.stop if is_repeated else _USUAL_STOP
    with work.attempt(*work.command.step.operations):
        if work.send_or_leave(stop, first_wait):
            return True
    for _ in polls(work.limits.stopping - first_wait):
        # MariaDB ignores a start until the statement has ended.
        if not work.read().may_receive_from(source) and all(client.id != sender for client in work.clients()):
            return True
        try:
            work.guard.check_wait()
        except GivenUp:
            break
    return False
