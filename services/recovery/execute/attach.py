"""Makes an instance a replica of the current primary, and checks that it applies. Runs in a thread, under the lease."""

from contextlib import suppress
from copy import replace
from datetime import timedelta
from typing import Final

from services.recovery.core.model import sequences
from services.recovery.core.model.operations import (
    ChangeSource,
    ChangeSourceByCommitTimes,
    EndRescue,
    Operation,
    Operations,
    ResetReplica,
    SetSemiSync,
    StartReplica,
)
from services.recovery.core.model.servers.positions import get_received
from services.recovery.core.model.servers.replicate_from import with_tls_if_offered
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.model.steps.attach import AttachCommand, ChannelCommand, attach_operations
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.safety.relay_logs import why_only_copy
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.applier import disable_wait
from services.recovery.execute.channels import has_reached_gtids, rejoin_remedy, thread_errors
from services.recovery.execute.commit_times import matched
from services.recovery.execute.interpreter import await_replicating, copied_channel
from services.recovery.execute.privileged_clients import release_as_replica, resume_after_foreign_writes
from services.recovery.execute.relay_log import is_damaged
from services.recovery.execute.repoint import connection_result, set_replica_side
from services.recovery.execute.upstream import remove_upstreams
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork, StepFailed, Work, describe
from services.shared.mysql.errors import MysqlError
from services.shared.mysql.extra_transactions import Has, compare
from services.shared.topology.channel import ChannelSettings, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_MAX_LOGIN_OF_COPY: Final = timedelta(seconds=30)
_TRIAL: Final = timedelta(seconds=5)
"""How long an applier with a backlog is watched."""


def attach(work: Work[AttachCommand]) -> StepResult:
    """Start replication on a read-only instance, with its existing channel or a copy of another replica's."""
    source, state, kept_out = work.command.successor, work.read(), ""
    if state.read_only is not True:
        return work.failed("it is writable")
    work.send_all((EndRescue(),))  # It may have been lost during a rescue.
    as_found, state = state, remove_upstreams(work, state)
    disable_wait(work)
    set_replica_side(work)
    operations = planned = tuple(
        operation for operation in work.command.step.operations if not isinstance(operation, SetSemiSync)
    )
    # A clone may have started the channel of its donor, with the former semi-sync setting.
    if work.command.recovery.kind is RecoveryKind.REBUILD or not any(
        channel.source == source and channel.replicating for channel in state.channels
    ):
        matches = bool(work.command.step.get_operations(ChangeSourceByCommitTimes))
        operations = planned if _fits(planned, state) else attach_operations(state, source, needs_match=matches)
        *stop, change, start = operations
        assert isinstance(change, ChangeSource)
        try:
            if state.channels:
                work.send_all(stop, (change.with_current_heartbeat(state), start))
                _require_no_new_transactions(work, source)
                change = matched(work, change, start) if matches else change
                work.send_all((change.with_current_heartbeat(state),), (start,))
            else:
                _create_channel(work, state, matched(work, change, start) if matches else change, start)
            kept_out = _resume(work, as_found, start)
        except StepFailed as failed:
            if matches or not is_damaged(failed):
                raise
            # Not `renew_relay_log`: a clone or a damaged `master.info` may have left a channel without an account.
            reset = sequences.remove_channels(state) or (ResetReplica(),)
            change, start = sequences.create_channel(state, source), StartReplica(channel="")
            operations = (*reset, change, start)
            _create_channel(work, state, change, start, reset)
            kept_out = _resume(work, as_found, start)
    channel = _await_connection(work, source)
    result = connection_result(work, source, channel)
    if result.done and (problem := _why_not_applying(work, state, source)):
        result = work.failed(problem)
    if operations != planned:
        result = replace(result, operations=(*work.command.step.get_operations(SetSemiSync), *operations))
    if not result.done and work.command.recovery.kind is RecoveryKind.REJOIN:
        return replace(result, error=f"{result.error}; {rejoin_remedy(state.key, channel)}")
    return replace(result, outcome=f"{result.outcome}{kept_out}")


def _await_connection(work: Work[AttachCommand], source: InstanceKey) -> ReplicationChannel | None:
    """Return the started channel. A copy gets more time for a slow login, because a failure means a further copy."""
    channel = None
    for _ in polls(_MAX_LOGIN_OF_COPY):
        channel = await_replicating(work, source, work.limits.connect_wait, _start)
        has_result = channel is None or channel.io_errno or channel.is_receiving or channel.is_receiver_stopped
        if has_result or work.command.recovery.kind is not RecoveryKind.REBUILD:
            break
        work.guard.check_wait()
    return channel


def _fits(planned: Operations, state: Instance) -> bool:
    """Return whether a server has the channel that a plan expects; a copy replaces it by that of its donor."""
    *stop, change, _ = planned
    assert isinstance(change, ChangeSource)
    if not stop or not state.channels:
        return not stop and not state.channels
    return change.with_current_heartbeat(state) == ChangeSource.of(state.channels[0], change.config.source)


def _require_no_new_transactions(work: Work[AttachCommand], primary: InstanceKey) -> None:
    """Raise `StepFailed` if a stopped replica has received what the primary lacks since the two were compared.

    Its former source may have returned in between. The next rejoin compares it while its channel stands still.
    """
    compared = work.command.instance
    if compared is None or not compared.sources or (former := compared.sources[0]) == primary:
        return
    stopped = work.read()
    if get_received(stopped, former) == get_received(compared, former):
        return
    try:
        other = work.read_other(primary)
    except MysqlError as error:
        raise StepFailed(f"{primary} could not be read: {describe(error)}") from None
    if isinstance(compare(stopped, other), Has) or why_only_copy(stopped, former, [other]):
        raise StepFailed(f"it has just received transactions from {former} that {primary} lacks")


def _create_channel(
    work: Work[AttachCommand], state: Instance, change: ChangeSource, start: Operation, reset: Operations = ()
) -> None:
    like, account = channel_to_copy(work, state, work.command.successor)
    change = change.with_settings_from(with_tls_if_offered(like, work.members))
    if delay := state.configured_delay:
        change = ChangeSource(replace(change.config, sql_delay=delay))
    work.send_all(reset, (change, start))
    work.send_all((change,), (start,), account.password)


def _resume(work: Work[AttachCommand], server: Instance, start: Operation) -> str:
    """Start a channel after all that its server has; return an addition to the outcome."""
    # A copy has its own position, and a hook may have left the binary log of the old data.
    if work.command.was_primary and work.command.recovery.kind is not RecoveryKind.REBUILD:
        resume_after_foreign_writes(work, server)
    return _start(work, (start,))


def _start(work: AnyWork, start: Operations) -> str:
    """Start a channel; return an addition to the outcome."""
    if work.session.dialect.mariadb:  # Starting its applier lifts the fence for privileged clients.
        return release_as_replica(work, start)
    work.send_all(start)
    return ""


def channel_to_copy(
    work: Work[ChannelCommand], state: Instance, source: InstanceKey
) -> tuple[ReplicationChannel, ReplicationAccount]:
    """Return the channel of another replica, else the remembered one, and an account; or raise `StepFailed`."""
    for replica in work.command.replicas:
        with suppress(MysqlError):
            channel, account = copied_channel(work, replica.key, source)
            if channel is not None and account is not None:
                return channel, account
    for own in state.channels:
        work.remember_account(own.name)
    account = work.session.replication_account("") or work.credentials.promoted.get(work.command.recovery.cluster_id)
    if account is None:
        problem = (
            f"no replication account is known: create one with REPLICATION SLAVE on {source}, set"
            " mysql.replication_user and mysql.replication_password_file on every node, and restart the nodes"
        )
        raise StepFailed(problem, work.command.step.operations)
    like = work.command.remembered or ReplicationChannel(source)
    settings = like.settings or ChannelSettings(get_public_key=True)
    return replace(like, settings=replace(settings, user=account.user)), account


def _why_not_applying(work: AnyWork, before: Instance, source: InstanceKey) -> str:
    """Return why a new replica does not apply; empty once it has caught up, or has worked for a while without an error.

    Running threads prove nothing: both start before the first transaction arrives.
    """
    try:
        target = work.read_other(source).executed_gtid_set
    except MysqlError as error:
        return f"{source} could not be read: {describe(error)}"
    state = before
    for _ in work.polls(_TRIAL):
        state = work.read()
        channel = state.channel_from(source)
        if channel is None or channel.has_stopped_thread:
            return f"its replication has stopped: {thread_errors(channel)}"
        if has_reached_gtids(state, target):
            return ""
    if state.executed_gtid_set != before.executed_gtid_set or state.configured_delay or work.session.applier_activity():
        return ""
    return f"it has applied no transaction of {source} within {_TRIAL.total_seconds():g} s"
