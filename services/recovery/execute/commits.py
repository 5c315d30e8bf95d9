"""Checks that applications can commit on a primary, and removes what prevents it. Runs in a thread.

`read_only = OFF` is not enough. A server may reject all applications (`offline_mode`), allow no writing transactions
(`transaction_read_only`), or use data files that are read-only (`innodb_read_only`). A backup may hold the global read
lock: then every commit waits, and so does the applier. A dump may lock tables, and a report rows. No check writes to
the binary log, because it would then wait for semi-synchronous replicas that are not re-pointed yet.
"""

from datetime import timedelta

from services.recovery.core.model.operations import AllowWriteTransactions, KillSessions, Operations, SetOfflineMode
from services.recovery.execute.session import Session
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork, StepFailed, application_sessions, end_application_sessions
from services.shared.topology.instance import Instance


def why_no_commits(session: Session, within: timedelta) -> str:
    """Wait until applications can commit on a primary; return why they cannot, or nothing."""
    problem = ""
    for _ in polls(within):
        if not (problem := _refusal(session)):
            break
    return problem


def _refusal(session: Session) -> str:
    if variables := session.refusing_variables():
        return f"{variables[0]} is on"
    if session.is_locked():
        return "a session holds the global read lock"
    semi_sync = session.read_semi_sync(Instance(session.key)).semi_sync
    if semi_sync.may_block_commits:
        return f"acknowledging replicas: {semi_sync.clients}; commits wait for {semi_sync.wait_count}"
    return ""


def admit_writes(work: AnyWork, then: Operations = ()) -> None:
    """Remove what keeps applications from committing, or raise `StepFailed`; `then`: what the caller sends next."""
    variables = work.session.refusing_variables()
    for name in ("read_only", "innodb_read_only"):
        if name in variables:
            raise StepFailed(f"it is still read-only: {name} is on", then)
    if work.session.dialect.transaction_read_only_variable in variables:
        work.send_all((AllowWriteTransactions(), KillSessions()), then)  # Existing sessions keep the old value.
    if "offline_mode" in variables:
        work.send_all((SetOfflineMode(False),), then)
    if problem := release_read_lock(work):
        raise StepFailed(problem, then)


def release_locks(work: AnyWork) -> str:
    """Kill the sessions of a read-only server whose locks would make writes wait; return why one still does, if any.

    On a writable server, locks on tables and rows may be those of the application itself.
    """
    if lockers := work.session.row_lockers():
        for client in application_sessions(work):
            if client.id in lockers:
                work.session.kill(client.id, work.guard)
    return release_read_lock(work, tables=True)


def release_read_lock(work: AnyWork, *, tables: bool = False) -> str:
    """Kill the sessions that block all commits: a backup can be repeated. Return why one still does, if any.

    Args:
        tables: Also those that have locked tables.
    """
    held = "holds the global read lock" + (" or locks tables" if tables else "") + ", and no transaction can commit"
    if work.session.dialect.mariadb:
        return "" if _release_on_mariadb(work, tables) else f"a session {held}"
    holders: list[int] = []
    for _ in polls(work.limits.freeze):
        if not (holders := work.session.lock_holders(tables=tables)):
            is_hidden = work.session.dialect.may_hide_metadata_locks and work.session.is_locked()
            return f"a session {held}" if is_hidden and not _kill_possible_holders(work, tables=False) else ""
        for holder in holders:
            work.session.kill(holder, work.guard)
    return f"session {holders[0]} {held}: primacy's account needs SYSTEM_USER to end it"


def _release_on_mariadb(work: AnyWork, tables: bool) -> bool:
    """Kill the sessions that may hold a lock; return whether there is none any more.

    They get a moment before: `mariadb-backup` blocks commits only briefly, and `mariadb-dump` releases the lock when
    its transaction has begun.
    """
    if not work.session.is_locked(tables=tables):
        return True
    if (keeper := work.session.lock_keeper()) is not None:
        work.session.kill(keeper, work.guard)
    return _await_unlocked(work, tables) or _kill_possible_holders(work, tables)


def _kill_possible_holders(work: AnyWork, tables: bool) -> bool:
    """Kill the sessions of backup accounts, and all others if a lock remains; return whether none remains."""
    accounts = work.session.backup_users()
    for client in application_sessions(work):
        if client.user in accounts:
            work.session.kill(client.id, work.guard)
    if not _await_unlocked(work, tables):
        end_application_sessions(work)
    return _await_unlocked(work, tables)


def _await_unlocked(work: AnyWork, tables: bool) -> bool:
    return any(not work.session.is_locked(tables=tables) for _ in polls(work.limits.freeze))
