"""Makes an instance a replica of the current primary, with its own data or as a clone. Runs under the lease."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Final

from services.recovery.core import sequences
from services.recovery.core.commands import AttachCommand, StepResult
from services.recovery.core.model.step import StepState
from services.recovery.core.operations import Clone, Operations, PersistReadOnly, SetReadOnly
from services.recovery.core.positions import executed, missing, purged
from services.recovery.execute.promotion import disable_wait
from services.recovery.execute.queries import ReplicationAccount, read_server
from services.recovery.execute.replicas import await_connected, set_replica_side
from services.recovery.execute.session import FencedSession
from services.recovery.execute.steps import AnyWork, StepFailed, Work, describe
from services.recovery.execute.switchover import copied_channel, release_as_replica
from services.recovery.execute.waiting import polls
from services.shared.mysql.dialect import Statement
from services.shared.mysql.errors import ConnectionLost, MysqlError, ServerTimeout, StatementFailed
from services.shared.mysql.extra_transactions import extra_of
from services.shared.topology.channel import ChannelSettings, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_PLUGIN: Final = "SELECT PLUGIN_STATUS AS status FROM information_schema.plugins WHERE PLUGIN_NAME = 'clone'"
_NOT_RESTARTED: Final = 3707
"""The clone is complete, but the server has no supervisor to restart it, so it has stopped."""
_LONGEST_CLONE: Final = timedelta(hours=12)
_LONGEST_RESTART: Final = timedelta(minutes=2)


def attach(work: Work[AttachCommand]) -> StepResult:
    """Start replication on a read-only instance, with its existing channel or a copy of another replica's."""
    source = work.command.step.source
    assert source is not None
    state = work.read()
    if state.read_only is not True:
        return work.failed("it is writable")
    disable_wait(work)
    set_replica_side(work)
    after, kept_out = work.command.step.operations_of(PersistReadOnly), ""
    if not any(channel.source == source and channel.replicating for channel in state.channels):
        start = _set_source(work, state, source, after)
        if work.session.dialect.mariadb:  # Starting its applier lifts the fence for privileged clients.
            kept_out = release_as_replica(work, start)
        else:
            work.send_all(start, after)
    work.send_all(after)
    result = await_connected(work, source, None)
    return replace(result, outcome=f"{result.outcome}{kept_out}")


def _set_source(work: Work[AttachCommand], state: Instance, source: InstanceKey, after: Operations) -> Operations:
    """Configure the channel of an instance, and return its start; `after`: the operations that follow that."""
    if state.channels:
        by_gtid = replace(state, channels=tuple(replace(channel, gtid_positioning=True) for channel in state.channels))
        stop, change, start = sequences.repoint(by_gtid, state.channels[0].source, source)
        work.send_all((stop, change), (start, *after))
        return (start,)
    like, account = _channel_like(work, source)
    if like is None or account is None:
        problem = "no channel or replication account to copy is known: set replication_user or credentials_query"
        raise StepFailed(problem, work.command.step.operations)
    change, start = sequences.attach(state, source, like)
    work.send_all((change,), (start, *after), account.password)
    return (start,)


def _channel_like(
    work: Work[AttachCommand], source: InstanceKey
) -> tuple[ReplicationChannel | None, ReplicationAccount | None]:
    """Return the channel of another replica, with an account; without another replica, the remembered one."""
    for replica in work.command.replicas:
        try:
            channel, account = copied_channel(work, replica.key, source)
        except MysqlError:
            continue
        if channel is not None and account is not None:
            return channel, account
    account = work.credentials.account or work.credentials.promoted.get(work.command.recovery.cluster_id)
    if account is None:
        return None, None
    like = work.command.remembered or ReplicationChannel(source)
    settings = like.settings or ChannelSettings(get_public_key=True)
    return replace(like, settings=replace(settings, user=account.user)), account


def clone(work: AnyWork) -> StepResult:
    """Replace all data of an instance with a clone of a donor, which is checked first.

    This is the only statement that may outlast its hold: it affects only the instance whose data is discarded, and a
    new leader kills it first.
    """
    donor_key = work.command.step.source
    assert donor_key is not None
    state = work.read()
    try:
        with work.settings.session(donor_key) as session:
            donor = read_server(session, Instance(donor_key))
            problem = _why_no_copy(work, session, state, donor)
    except MysqlError as error:
        return work.failed(f"{donor_key}, the donor, cannot be read: {describe(error)}; nothing was changed")
    if _is_copy(state, donor):
        return work.done(f"it is already a copy of {donor_key}")
    if problem:
        return work.failed(f"{problem}; nothing was changed")
    return _clone(work, donor_key)


def _why_no_copy(work: AnyWork, donor_session: FencedSession, state: Instance, donor: Instance) -> str:
    if donor.version != state.version:
        return f"{donor.key} has version {donor.version}, not {state.version}"
    if donor.channels_in_use and not donor.replicating:
        return f"{donor.key} does not replicate"
    for key, session in ((donor.key, donor_session), (state.key, work.session)):
        rows = session.query(_PLUGIN)[0]
        if not rows or str(rows[0]["status"]) != "ACTIVE":
            return f"the clone plugin is not active at {key}: INSTALL PLUGIN clone SONAME 'mysql_clone.so'"
    return ""


def _is_copy(state: Instance, donor: Instance) -> bool:
    """Return whether an instance has no errant transactions, and everything that the donor has purged."""
    extra, has, gone = extra_of(state, donor), executed(state), purged(donor)
    return extra is not None and not extra and has is not None and gone is not None and not missing(gone, has)


def _clone(work: AnyWork, donor: InstanceKey) -> StepResult:
    own = work.settings.connection
    account = work.credentials.cloning or ReplicationAccount(own.user, own.current_password())
    allow_donor, text = work.sql(Clone(donor, account.user))
    work.session.change(allow_donor, work.guard, work.limits.statement)
    work.send_all([operation for operation in work.command.step.operations if not isinstance(operation, Clone)])
    statement = Statement(text, account.password)
    try:
        work.session.change(statement, work.guard, work.limits.statement, progress_deadline=_LONGEST_CLONE)
    except StatementFailed as refused:
        if refused.number != _NOT_RESTARTED:
            work.send_all((PersistReadOnly(False), SetReadOnly(True)))
            return work.failed(f"{text}: {describe(refused)}", work.command.step.operations)
    except (ConnectionLost, ServerTimeout):
        work.guard.wait_on()  # Lost because the server restarts, or because the step was stopped.
    finally:
        work.session.close()
    return _await_restart(work, donor)


def _await_restart(work: AnyWork, donor: InstanceKey) -> StepResult:
    """Wait until the clone responds; it restarts automatically if it has a supervisor."""
    key, problem = work.instance.key, ""
    for _ in polls(_LONGEST_RESTART):
        work.guard.wait_on()
        try:
            with work.settings.session(key) as session, work.settings.session(donor) as other:
                state = read_server(session, work.instance)
                if _is_copy(state, read_server(other, Instance(donor))):
                    return work.done(f"it is a copy of {donor}", reading=state)
                problem = f"it is not a copy of {donor}"
        except MysqlError as error:
            problem = describe(error)
    by_hand = (f"start mysqld at {key}", f"primacy rejoin {key}")
    problem = f"it was cloned but did not restart within {_LONGEST_RESTART}: {problem}"
    return StepResult(work.number, StepState.FAILED, error=problem, remaining=by_hand)
