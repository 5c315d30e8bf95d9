"""Changes the settings on which durability depends. Runs in a thread, under the lease."""

from collections.abc import Sequence
from copy import replace
from datetime import timedelta
from itertools import islice
from typing import Final

from services.recovery.core.model.operations import (
    EndDegradation,
    InjectEmpty,
    InstallSemiSync,
    Operation,
    RelaxFlushing,
    ReleaseCommits,
    SetBinlogFormat,
    SetChannelTimers,
    SetSemiSync,
    SetVariables,
    StartReplica,
    StopReplica,
    Threads,
    TimeCommits,
    find_started_threads,
)
from services.recovery.core.model.servers.positions import has_applied_relay_log, has_received
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.procedures.durability.default import DISTANT_REPLICAS, SLOW_DISK
from services.recovery.core.safety.relay_logs import why_not_reconnect
from services.recovery.execute.channels import when_applied
from services.recovery.execute.interpreter import await_replicating
from services.recovery.execute.received_commits import end_waits_of_received_commits
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork, StepFailed, describe
from services.shared.mysql.errors import ServerTimeout
from services.shared.mysql.privileges import INSERT_PLUGIN
from services.shared.registry.durability import never_falls_back
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey, is_address

_TRIAL_COMMITS: Final = 20
_USUAL_COMMITS: Final = 3
_MAX_TRIAL_TIME: Final = timedelta(seconds=10)


def configure(work: AnyWork) -> StepResult:
    """Send the operations of a step without deleting a relay log; return the server as it is afterwards.

    A commit runs in a second session. While it waits for a replica, no kill ends its session. If that session had the
    lock, it would block the degradation or the fence that ends the wait.
    """
    if not any(isinstance(operation, ReleaseCommits | InjectEmpty) for operation in work.command.step.operations):
        return _send_operations(work)
    work.session.take(work.guard)
    with work.companion() as session:
        return _send_operations(replace(work, session=session))


def _send_operations(work: AnyWork) -> StepResult:
    step = work.command.step
    if risk := _risk_to_connection(work):
        raise StepFailed(risk, step.operations)
    for ending in step.get_operations(EndDegradation):  # Commits must not wait while a replica catches up.
        _await_receipt(work, ending.replicas)
    usual_s = None
    if {TimeCommits, SetVariables} <= set(map(type, step.operations)):
        usual_s = min(_time_commit(work) for _ in range(_USUAL_COMMITS))
    for index, operation in enumerate(step.operations):
        if risk := _risk_to_relay_log(work, operation) or _risk_to_released_commits(work, operation):
            raise StepFailed(risk, step.operations[index:])
        try:
            if isinstance(operation, ReleaseCommits) and not work.session.dialect.mariadb:
                _commit_empty_transaction(work)
            elif isinstance(operation, TimeCommits):
                _time_commits(work, operation, usual_s)
            elif isinstance(operation, ReleaseCommits):
                end_waits_of_received_commits(work)
                work.send_all((operation,), step.operations[index + 1 :])
            elif isinstance(operation, InjectEmpty):
                _commit_with_gtid(work, operation)
            elif isinstance(operation, EndDegradation):
                _confirm_in_sync(work, operation)
            else:
                work.send_all((operation,), step.operations[index + 1 :])
        except StepFailed as failed:
            if isinstance(operation, InstallSemiSync):
                failed.error += f"; grant recovery's account {INSERT_PLUGIN}, or install the plugins by hand"
            raise
        except ServerTimeout as silent:
            if isinstance(operation, ReleaseCommits | InjectEmpty):  # A repetition would only add a waiting commit.
                raise StepFailed(f"commits still wait: {describe(silent)}") from None
            raise
    if step.get_operations(RelaxFlushing):  # A failed reading would be mistaken for a refusal.
        return work.done(step.purpose)
    if Threads.IO in find_started_threads(step.operations):
        await_replicating(work, work.instance.sources[0], work.limits.connect_wait)
    return work.done(step.purpose, work.session.read_configuration(work.read()))


def _risk_to_connection(work: AnyWork) -> str:
    """Return why routine work must not restart an IO thread now; empty if it may, or the step does not.

    A connected replica needs no DNS. After a restart it could not connect until DNS is back, and under strict
    durability no commit would complete. This node's resolver is only evidence for that of the replica, so the restart
    goes ahead if commits already lack a replica, or the replica is drained. Nor does a connected replica need a valid
    password.
    """
    command, replica = work.command, work.instance
    is_routine = command.recovery.kind in (RecoveryKind.RECONCILE, RecoveryKind.TOPOLOGY_CHANGE)
    is_drained = replica.downtime is not None and replica.downtime.is_drain
    if not is_routine or is_drained or not command.step.get_operations(StopReplica):
        return ""
    for channel in replica.channels:
        source = work.session.servers().at(channel.source)
        is_awaited = source is not None and source.semi_sync.blocks_commits
        may_lose = channel.is_receiving and not (is_awaited or is_address(channel.endpoint.host))
        if may_lose and work.adapter.is_unresolvable(channel.endpoint, work.guard.check_wait):
            return f"not now: it could not connect again, because DNS does not resolve {channel.endpoint.host}"
        user = channel.settings.user if channel.settings and channel.is_receiving else ""
        if user and work.adapter.has_expired_password(channel.source, user):
            return f"not now: it could not connect again, because the password of {user} has expired"
    return ""


def _confirm_in_sync(work: AnyWork, ending: EndDegradation) -> None:
    """Return when replicas have every write that did not wait for them, or raise `StepFailed`.

    This session has enabled the wait, and has killed older sessions before, so no delayed statement can end it.
    """
    _await_receipt(work, ending.replicas)
    if ending.replicas and not never_falls_back(work.session.read_semi_sync(work.instance).semi_sync):
        raise StepFailed("its commits do not wait for replicas")


def _await_receipt(work: AnyWork, replicas: Sequence[InstanceKey]) -> None:
    """Wait until replicas have received the binary log of this server up to its present end, or raise `StepFailed`.

    `gtid_executed` would not do: it lacks the commits that have passed the wait, and are not complete yet.
    """
    primary, log_end = work.instance.key, work.session.end_of_log()
    for replica in replicas:
        with work.reader(replica) as session:
            readings = (session.read_server(Instance(replica)) for _ in polls(work.limits.semi_sync))
            if not any(has_received(reading, primary, log_end) for reading in readings):
                raise StepFailed(f"{replica} has not received the whole binary log yet")


def _time_commits(work: AnyWork, trial: TimeCommits, usual_s: float | None) -> None:
    """Return when the settings of a step have added no more than the limit to a commit, or raise `StepFailed`.

    The server's counters have the wait for a replica. They leave out the way from this node, and include the commits of
    applications. One fast sample is enough: load delays some acknowledgements, and distance delays all. So the trial
    counts commits, not time: on an overloaded host, a single sample can take a second.

    Args:
        usual_s: How long a commit took before the step enabled flushes, which no counter shows; None if it has not.
    """
    enables_wait, is_replica_near = bool(work.command.step.get_operations(SetSemiSync)), False
    for _ in islice(polls(_MAX_TRIAL_TIME), _TRIAL_COMMITS):
        before = work.session.count_commit_waits()
        commit_s = _time_commit(work)
        wait = work.session.count_commit_waits().average_since(before)
        if enables_wait and (wait is None or wait > trial.max_wait):
            continue
        is_replica_near = True
        if usual_s is None or commit_s - usual_s <= trial.max_wait.total_seconds():
            return
    limit = f"each commit would wait more than {trial.max_wait.total_seconds() * 1000:g} ms"
    if is_replica_near:
        raise StepFailed(f"{limit} for the disk", outcome=SLOW_DISK)
    raise StepFailed(f"{limit} for a replica", outcome=DISTANT_REPLICAS)


def _time_commit(work: AnyWork) -> float:
    """Log an event that changes nothing; return how many seconds that took, with the way from this node."""
    begin_s = monotonic_s()
    if work.session.dialect.mariadb:
        work.send_all((ReleaseCommits(),))
    else:
        _commit_empty_transaction(work)
    return monotonic_s() - begin_s


def _commit_empty_transaction(work: AnyWork) -> None:
    """Release the waiting commits of a MySQL server, with the GTID that it would assign next.

    If another transaction takes that GTID first, the server skips this one, and the other has the same effect.
    """
    gtid = work.session.next_gtid()
    if gtid is None:  # A replica that connects with a file position acknowledges everything before it.
        return
    _commit_with_gtid(work, ReleaseCommits(gtid))


def _commit_with_gtid(work: AnyWork, commit: Operation) -> None:
    try:
        work.send_all((commit,))
    except BaseException:
        work.session.close()  # It may still own the GTID.
        raise


def _risk_to_relay_log(work: AnyWork, operation: Operation) -> str:
    """Return why an operation could delete received transactions; they may be the only acknowledged copy."""
    if not isinstance(operation, StopReplica | StartReplica | SetChannelTimers):
        return ""
    if work.command.step.get_operations(SetBinlogFormat):  # MySQL keeps its relay log when the applier restarts.
        return ""
    state, source = work.read(), work.instance.sources[0]
    applies = all(channel.is_applying for channel in state.channels)
    if operation == StopReplica() or (isinstance(operation, SetChannelTimers) and not applies):
        return "" if has_applied_relay_log(when_applied(work, source), source) else "it has not applied its relay log"
    return why_not_reconnect(state, source)


def _risk_to_released_commits(work: AnyWork, operation: Operation) -> str:
    """Let the commits that a step has released end before it enables the wait again; return why they have not.

    Disabling the wait only wakes their threads. On MySQL, a thread that finds it enabled again when it runs continues
    to wait with its first timeout, which is years under strict durability. Every later commit queues behind it.
    """
    enables_wait = isinstance(operation, SetSemiSync) and operation.source
    if not enables_wait or SetSemiSync(source=False) not in work.command.step.operations:
        return ""
    have_ended = any(not work.session.has_waiting_commits() for _ in polls(work.limits.semi_sync))
    return "" if have_ended else "the released commits have not ended yet, so the wait for replicas stays off"


def semi_sync(work: AnyWork) -> StepResult:
    """Set the variables on a new primary, or on an old one that does not replicate yet."""
    switches = work.command.step.get_operations(SetSemiSync)
    work.send_all(switches)
    return work.done(
        "waits for acknowledgements of replicas" if switches[-1].source else "does not wait for acknowledgements"
    )
