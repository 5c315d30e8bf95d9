"""Plans a purge of binary logs, for an operator or for the policy. Pure. The rules are in `safety/binary_logs.py`."""

from collections.abc import Iterator, Sequence
from copy import replace
from typing import Final

from services.recovery.core.model.binary_logs import LogFile
from services.recovery.core.model.change import ChangePlan, ChangeRefusal, Refused
from services.recovery.core.model.operations import PurgeBinaryLogs
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.purge_policy import Purge, choose_purge, count_old_logs, sum_sizes
from services.recovery.core.safety.binary_logs import Need, find_needs
from services.shared.runtime.config.values import size_text
from services.shared.topology.instance import Instance

ON_FULL_DISK: Final = (
    "a purge hangs on a full disk, so first extend the volume on that host, or delete other files than binary logs"
    " and relay logs"
)
_MAX_STATEMENT_BYTES: Final = 2 << 30
"""How much one statement may delete, unless a single file is larger. The server cannot rotate its binary log while the
statement runs."""


def plan_purge(context: ChangeContext) -> ChangePlan:
    """Plan to purge the oldest binary logs of a server."""
    server, logs, request = _require_listed_logs(context), context.details.binary_logs, context.request
    needs = find_needs(context.cluster, server, logs, context.copy)
    if request.retention is None:
        purge = Purge(_count_requested_logs(server, logs, needs, request.oldest_log))
    else:
        purge = choose_purge(request.retention, logs, needs, request.log_disk)
    if not purge.count:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{server.key} has no binary log to purge before {logs[0].name}")

    purged_logs = logs[: purge.count]
    names = purged_logs[0].name + (f" to {purged_logs[-1].name}" if len(purged_logs) > 1 else "")
    step = change_step(
        server, f"purge {names} ({size_text(sum_sizes(purged_logs))})", *_purge_operations(logs, purge.count)
    )
    notes = [f"this gives up {need}, and needs some of these logs" for need in needs if need.count < purge.count]
    if request.retention is None:
        notes += [f"{logs[need.count].name} and later logs are kept for {need}" for need in needs[:1]]
        notes.append("only replicas that primacy knows are checked: discover all others first")
    reason = request.reason + "".join(f"; {key} is given up" for key in purge.given_up)
    return replace(context.plan((step,), notes=notes), given_up=purge.given_up, reason=reason)


def _require_listed_logs(context: ChangeContext) -> Instance:
    """Return the server to change, which must have listed its binary logs."""
    try:
        server = context.instance
    except Refused as refused:
        raise Refused(refused.refusal, f"{refused.reason}; {ON_FULL_DISK}") from None
    if server.lacks_binary_log:
        raise Refused(ChangeRefusal.UNSUPPORTED, f"{server.key} has no binary logs")
    if not context.details.binary_logs:
        raise Refused(ChangeRefusal.UNSUPPORTED, f"{server.key} does not list its binary logs; {ON_FULL_DISK}")
    return server


def _count_requested_logs(server: Instance, logs: Sequence[LogFile], needs: Sequence[Need], oldest_kept: str) -> int:
    """Return how many files an operator's request purges.

    Naming a file overrides the minimum age, but a file that a member still needs is never purged.
    """
    names = [log.name for log in logs]
    if oldest_kept and oldest_kept not in names:
        problem = f"{server.key} has no binary log {oldest_kept}: {names[0]} to {names[-1]}"
        raise Refused(ChangeRefusal.UNKNOWN_LOG, problem)
    count = names.index(oldest_kept) if oldest_kept else count_old_logs(logs)
    # The first need allows the fewest files to be purged. Without a named file, the purge stops there.
    if needs and needs[0].count < count:
        if oldest_kept or not needs[0].count:
            raise Refused(ChangeRefusal.LOG_NEEDED, f"{names[needs[0].count]} of {server.key} is kept for {needs[0]}")
        return needs[0].count
    if not (count or oldest_kept) and len(logs) > 1:
        problem = f"{names[0]} of {server.key} is younger than purge-logs-older-than; name the oldest log to keep"
        raise Refused(ChangeRefusal.LOG_NEEDED, problem)
    return count


def _purge_operations(logs: Sequence[LogFile], count: int) -> Iterator[PurgeBinaryLogs]:
    """Yield the statements that delete the oldest `count` files, split by `_MAX_STATEMENT_BYTES`.

    Each statement names the first file to keep, so `count` must be less than the number of files.
    """
    first = 0
    for end in range(1, count + 1):
        if end == count or sum_sizes(logs[first : end + 1]) > _MAX_STATEMENT_BYTES:
            yield PurgeBinaryLogs(logs[end].name)
            first = end
