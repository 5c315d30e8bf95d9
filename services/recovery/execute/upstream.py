"""Changes the channels from outside the cluster. Runs in a thread, under the lease."""

from contextlib import suppress
from typing import NamedTuple

from services.recovery.core.model.operations import (
    ConnectUpstream,
    ExpectPassword,
    Operations,
    PersistOptions,
    ResetReplica,
    SetFilters,
    StopReplica,
)
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.procedures.changes.upstream import find_spent_channels
from services.recovery.execute.accounts import Credentials, PasswordMissing
from services.recovery.execute.session import Session
from services.recovery.execute.work import AnyWork, StepFailed
from services.shared.replication.upstreams import channel_option
from services.shared.topology.instance import Instance


def change_upstreams(work: AnyWork) -> StepResult:
    """Send those operations of a step that the server still needs. It does not wait for a connection."""
    step = work.command.step
    _send(work, work.read(), step.operations)
    return work.done(step.purpose, reading=work.read() if step.get_operations(ResetReplica) else None)


def remove_upstreams(work: AnyWork, state: Instance) -> Instance:
    """Remove the upstreams of a server that becomes a replica, and return it. A copy brings those of its donor."""
    for channel in state.upstreams:
        _send(work, state, (StopReplica(channel=channel.name), ResetReplica(channel.name)))
    return work.read() if state.upstreams else state


def _send(work: AnyWork, state: Instance, operations: Operations) -> None:
    present, in_use = ({channel.name for channel in channels} for channels in (state.upstreams, state.channels))
    applying = {channel.name for channel in state.upstreams if channel.is_applying}
    removable = {*present, *find_spent_channels(state)}
    for index, operation in enumerate(operations):
        remaining, password = operations[index:], None
        match operation:
            case ExpectPassword():
                expect_password(work, operation)
                continue
            case PersistOptions():
                with suppress(StepFailed):  # An import needs no such privilege; a reconciliation reports it.
                    work.send_all((operation,))
                continue
            case StopReplica() | ResetReplica() if operation.channel not in removable:
                continue
            case ResetReplica(channel=name):
                present, in_use, applying = present - {name}, in_use - {name}, applying - {name}
            case SetFilters() if operation.channel in applying:
                continue
            case ConnectUpstream(config=config) if config.name in present:
                continue
            case ConnectUpstream(config=config, password_name=name):
                if config.name in in_use:
                    raise StepFailed(f"its channel {config.name!r} is still in use within the cluster", remaining)
                password = upstream_password(work, name, remaining)
        try:
            work.send_all(remaining[:1], remaining[1:], password)
        except StepFailed:
            if isinstance(operation, SetFilters):  # Without them, a start would import everything.
                work.send_all((ResetReplica(operation.channel),))
            raise


class PasswordProblem(NamedTuple):
    evidence: str
    remedy: str


def password_problem(check: ExpectPassword, session: Session, credentials: Credentials) -> PasswordProblem | None:
    """Return why this node's password is not known to work. The comparison comes first: it cannot lock the account."""
    file = f"the file upstream-{check.password_name}"
    store = "store the password of the upstream's account in that file"
    try:
        password = credentials.upstream_password(check.password_name)
        stored = None if check.stored_in is None else session.stored_account(check.stored_in)
        if stored is not None and stored.password != password:
            restart = f"`primacy server replication restart {session.key}{channel_option(check.stored_in or '')}`"
            evidence = f"{file} has another password than the channel"
            return PasswordProblem(evidence, f"{store}; if the file has the newer one: {restart}")
        if check.login and (error := credentials.upstream_login(check.login, check.password_name, session.dialect)):
            skip = f"`primacy cluster upstream accept {session.key}{channel_option(check.login.name)} --no-login-check`"
            evidence = f"a login to {check.login.source} with {file} failed: {error}"
            return PasswordProblem(evidence, f"{store}; if only the members can log in there: {skip}")
    except PasswordMissing as missing:
        return PasswordProblem(str(missing), store)
    return None


def expect_password(work: AnyWork, check: ExpectPassword) -> None:
    """Raise `StepFailed` without remaining statements: sent by hand, those would end the import."""
    if problem := password_problem(check, work.session, work.credentials):
        raise StepFailed(f"on the leader, {problem.evidence}; {problem.remedy}")


def upstream_password(work: AnyWork, name: str, remaining: Operations = ()) -> str:
    try:
        return work.credentials.upstream_password(name)
    except PasswordMissing as missing:
        raise StepFailed(str(missing), remaining) from None
