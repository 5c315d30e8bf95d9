"""Gives the old primary of a switchover its channel from the new one. Runs in a thread, under the lease."""

from services.recovery.core.model.operations import ChangeSource
from services.recovery.core.model.servers.replicate_from import with_tls_if_offered
from services.recovery.core.model.steps.command import StepResult
from services.recovery.execute.interpreter import copied_channel
from services.recovery.execute.work import AnyWork


def demote(work: AnyWork) -> StepResult:
    """Configure the old primary's channel from the new one, like the existing one in reverse, without starting it."""
    successor = work.command.successor
    state, outcome = work.read(), f"its channel from {successor} is configured"
    if state.channel_from(successor) is None:
        like, account = copied_channel(work, successor, work.instance.key)
        if like is None or account is None:
            outcome = f"no channel or replication account to copy is known: it has no channel from {successor}"
        else:
            *removal, change = work.command.step.operations
            assert isinstance(change, ChangeSource)
            work.send_all(removal if state.channels else (), (change,))
            like = with_tls_if_offered(like, work.members)
            work.send(change.with_settings_from(like, account.user), password=account.password)
    return work.done(outcome)
