"""Purges binary logs, and checks that they are gone. Runs in a thread, under the lease."""

from datetime import timedelta
from typing import Final

from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.operations import PurgeBinaryLogs
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.procedures.changes.purge import ON_FULL_DISK
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork, describe
from services.shared.mysql.errors import ServerTimeout

_IN_USE_FOR: Final = timedelta(seconds=2)
"""MariaDB keeps a closed file until InnoDB has flushed its commits, which it does every second."""


def purge(work: AnyWork) -> StepResult:
    """Send the purges of a step, and return which files are gone."""
    try:
        return _purge(work)
    except ServerTimeout as timeout:
        work.session.close()
        return work.failed(f"{describe(timeout)}, so some logs may be gone; {ON_FULL_DISK}")


def _purge(work: AnyWork) -> StepResult:
    """A server keeps a file that is in use, and all later ones, without an error."""
    step = work.command.step
    last, before = step.get_operations(PurgeBinaryLogs)[-1], _names(work)
    work.send_all(step.operations)
    for _ in polls(_IN_USE_FOR):
        after = _names(work)
        if last.oldest_kept not in after[1:]:
            return work.done(step.purpose)
        work.send_all((last,))
    readers = f"; its clients are {', '.join(work.instance.log_readers)}" if work.instance.log_readers else ""
    kept = f"it has kept {after[0]} and later logs, because a client of its binary log or a commit uses them{readers}"
    if work.session.dialect.remembers_refused_purge:
        kept += "; after that client has left, this version needs FLUSH BINARY LOGS"
    if after[0] == before[0]:
        return work.failed(kept, step.operations)
    return work.done(f"purged the logs from {before[0]} on, but {kept}")


def _names(work: AnyWork) -> list[str]:
    request = ChangeRequest(ChangeKind.PURGE_BINARY_LOGS, work.instance.key, check_only=True)
    return [log.name for log in work.session.read_details(request, work.instance).binary_logs]
