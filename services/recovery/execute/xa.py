"""Keeps a switchover from leaving a prepared XA transaction on the old primary. Runs in a thread.

A read-only server still commits such a transaction. Example:

1. A transaction manager prepares a transaction on db1, and db2 is promoted.
2. The manager sends `XA COMMIT` to db1, and gets an OK.
3. On db2 the transaction stays prepared. The manager has forgotten it, so its recovery rolls it back there.

So the promotion needs a blocked primary without any. Before a shutdown it does not: a refusal would only turn the
switchover into a failover.
"""

from datetime import timedelta

from services.recovery.core.model.recovery import NO_OPTIONS
from services.recovery.execute.fence import force_read_only
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork


def await_earlier_transactions(work: AnyWork, within: timedelta) -> str:
    """Wait for the end of the transactions that are prepared now, while writes go on; return why some remain, or ""."""
    if _precedes_shutdown(work) or not (remaining := _find_detached(work)):
        return ""
    for _ in work.polls(within):
        remaining &= _find_detached(work)
        if not remaining:
            return ""
        work.session.progress = "waiting, while other writes go on, for the end of prepared XA transactions"
    return f"{work.instance.key} has {_describe(len(remaining))}"


def is_in_use(work: AnyWork) -> bool:
    """Return whether clients have prepared an XA transaction since the preflight of this switchover."""
    earlier_count = work.session.earlier_xa_prepares
    return earlier_count is not None and work.session.count_xa_prepares() != earlier_count


def let_managers_finish(work: AnyWork) -> None:
    """MySQL: refuse new writes, and wait until the open transactions have ended.

    A drain would close the session of a manager between its two phases: since 8.0.29, that session looks idle.
    """
    force_read_only(work, work.limits.block_wait)
    for _ in polls(work.limits.block_wait):
        if not work.session.open_transactions():
            return


def why_still_prepared(work: AnyWork) -> str:
    """Return why a blocked primary could still commit a transaction, or "" if it cannot."""
    if _precedes_shutdown(work):
        return ""
    for _ in polls(work.limits.block_wait):
        prepared = [transaction for transaction in work.session.open_transactions() if transaction.is_prepared]
        if not prepared:
            return ""
    return f"it still has {_describe(len(prepared))}"


def _find_detached(work: AnyWork) -> set[int]:
    """Return the IDs of the prepared transactions without a session. One with a session may be an ordinary commit."""
    transactions = work.session.open_transactions()
    return {transaction.id for transaction in transactions if transaction.is_prepared and not transaction.has_session}


def _precedes_shutdown(work: AnyWork) -> bool:
    return (work.command.recovery.options or NO_OPTIONS).kill_long_writes


def _describe(count: int) -> str:
    return (
        f"prepared XA transactions ({count}), which a client could commit there after the switchover:"
        " let their transaction manager end them (`XA RECOVER` lists them), and repeat this"
    )
