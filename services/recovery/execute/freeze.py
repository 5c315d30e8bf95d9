"""Stops a replica from receiving. Runs in a thread, under the lease.

If the source has vanished, the IO thread is connecting. It then stops after 2 s (MySQL 9.7, MariaDB 10.11) or 5 s
(MariaDB 11.8 with semi-synchronous replication). It receives nothing after the stop request, so a freeze does not wait
for its end. A replica that already has another source than the failed primary needs no freeze.
"""

from contextlib import suppress
from copy import replace
from typing import Final

from services.recovery.core.model.operations import Operation
from services.recovery.core.model.sequences import stop_receiving
from services.recovery.core.model.servers.positions import get_received, get_received_position, has_applied_relay_log
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.freeze import FreezeCommand
from services.recovery.execute.applier import may_have_partial_transaction, trim_relay_log
from services.recovery.execute.channels import why_not_applying
from services.recovery.execute.session import Ahead
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork, StepFailed, Work
from services.shared.mysql.errors import PrivilegeMissing, StatementFailed
from services.shared.runtime.clock import monotonic_s, sleep
from services.shared.topology.gtid import abbreviated
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_STOPS: Final = 2
"""Attempts to stop an IO thread: an operator or a script may start it at the same moment, or rename it."""
_QUIET_S: Final = 0.1
"""A stopping IO thread that has received nothing for this long will receive nothing more: it checks for the stop
request after each event.
"""
_UNTIL_LAST_LOGIN_S: Final = 0.01
"""In this time, a killed IO thread begins its last login."""


def freeze(work: Work[FreezeCommand]) -> StepResult:
    """Stop a replica from receiving, and read its GTID set or position."""
    source, before = work.command.source, None if work.command.current else work.read()
    if before is not None and before.channel_from(source) is None:
        # It was re-pointed since discovery read it. Frozen, it would stay behind, because no later step includes it.
        outcome = f"left unchanged: it now replicates from {', '.join(map(str, before.sources)) or 'no server'}"
        return StepResult(work.number, StepState.SKIPPED, outcome, reading=before)
    if work.instance.uses_file_position(source):
        return _freeze_by_position(work, source, before)
    # MariaDB keeps its relay log only while a thread runs, and an applier with a backlog may still fail. So the IO
    # thread of a replica that does not replicate is stopped only when the promotion is next.
    if work.session.dialect.mariadb and work.command.recovery.successor is None:
        state = before or work.read()
        channel = state.channel_from(source)
        if (
            channel
            and state.may_receive_from(source)
            and not channel.replicating
            and not has_applied_relay_log(state, source)
        ):
            return work.done("still applying: its IO thread is stopped later", state, work.command.step.statements)
    state = _stopped(work, before)
    return _frozen(work, f"received {abbreviated(str(get_received(state, source))) or 'nothing'}", state)


def _freeze_by_position(work: Work[FreezeCommand], source: InstanceKey, before: Instance | None) -> StepResult:
    state = _without_partial_transaction(work, _stopped(work, before), source)
    place = get_received_position(state, source)
    shown = "an unknown position" if place is None else f"{place.file}:{place.position}"
    return _frozen(work, f"received up to {shown}", state)


def _frozen(work: Work[FreezeCommand], outcome: str, state: Instance) -> StepResult:
    stopping = "; its IO thread is stopping" if state.may_receive_from(work.command.source) else ""
    sent = (_stop_of(work, state),)
    amended = None if sent == work.command.step.operations else sent
    return replace(work.done(f"{outcome}{stopping}", reading=state), operations=amended)


def _stop_of(work: Work[FreezeCommand], state: Instance | None) -> Operation:
    """Return the stop of the channel as a reading shows it, which may be with another name than in the plan."""
    source = work.command.source
    if state is None or state.channel_from(source) is None:
        return work.command.step.operations[0]
    return stop_receiving(state, source)[0]


def _stopped(work: Work[FreezeCommand], state: Instance | None) -> Instance:
    """Stop the IO thread of a replica, which was just read unless `state` is None; return the replica at rest.

    A server that completes the statement and still reports a running thread is no working replica: its position means
    nothing, and it would not obey a promotion either.
    """
    source = work.command.source
    _shorten_last_login(work, state or work.instance)
    for _ in range(_STOPS):
        sender, stop = work.session.connection_id, _stop_of(work, state)
        try:
            with work.attempt(stop):
                ended = work.send_or_leave(stop, then_read=(Ahead.SERVER,))
        except StepFailed:
            if _stop_of(work, state := work.read()) == stop:
                raise
            continue
        state = _at_rest(work, source)
        # A statement without an answer may never have reached the server.
        if not state.may_receive_from(source) or (not ended and any(client.id == sender for client in work.clients())):
            return state
    raise StepFailed(f"it completed {work.sql(stop)[0]}, and reports that it still receives", (stop,))


def _shorten_last_login(work: Work[FreezeCommand], replica: Instance) -> None:
    """Kill the IO thread of MariaDB if its source is silent, so that the stop which follows takes no time.

    A semi-synchronous thread logs in to its source once more before it ends, and waits at least a second for that. The
    signal of `STOP SLAVE` interrupts this login, but only if it has already begun. MariaDB 11.4 sends no signal.
    """
    dialect, source = work.session.dialect, work.session.servers().instances.get(work.command.source)
    is_silent = source is not None and source.reading.may_still_run
    if not (dialect.mariadb and dialect.interrupts_connecting and is_silent and len(replica.channels) == 1):
        return
    with suppress(StatementFailed, PrivilegeMissing):  # The stop works without this.
        receivers = [client.id for client in work.clients() if client.is_receiver]
        if len(receivers) == 1 and work.session.kill(receivers[0], work.guard):
            sleep(_UNTIL_LAST_LOGIN_S)


def _at_rest(work: AnyWork, source: InstanceKey) -> Instance:
    """Return a stopping replica once its received position no longer changes."""
    state = work.read()
    deadline = monotonic_s() + work.limits.freeze.total_seconds()
    while state.may_receive_from(source) and monotonic_s() < deadline:
        sleep(_QUIET_S)
        before, state = state, work.read()
        if _place(before, source) == _place(state, source):
            break
    return state


def _place(state: Instance, source: InstanceKey) -> tuple[object, ...]:
    channel = state.channel_from(source)
    return () if channel is None else (channel.received_gtid_set, channel.read_position)


def _without_partial_transaction(work: AnyWork, state: Instance, source: InstanceKey) -> Instance:
    """Return a replica without its half-received transaction, if this can be determined soon.

    Other replicas received another part of it; compared by position, they would seem to be ahead or behind. It can be
    determined only after the IO thread has stopped.
    """
    within = work.limits.stopping if state.may_receive_from(source) else work.limits.freeze
    for _ in polls(within):
        state = trim_relay_log(work, state, source)
        if not may_have_partial_transaction(work, state, source) or why_not_applying(state, source):
            break
        state = work.read()
    return state
