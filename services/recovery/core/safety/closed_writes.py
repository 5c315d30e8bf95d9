"""Enforces a write freeze: the primary stays read-only until an operator ends the freeze. Pure.

Failovers and other recoveries run as usual, but omit the statements that would make a server writable. See
`docs/reference/safety.md#closed-writes`.

The record calls a write freeze a `Closure`. Example:

1. An operator freezes writes, and the primary db1 then dies.
2. The failover promotes db2 and re-points db3, but leaves db2 read-only.
3. db2 becomes writable only when the operator ends the freeze.
"""

from copy import replace

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import Step
from services.shared.group.record import Closure, unix_ms_of


def get_requested_closure(recovery: Recovery) -> Closure | None:
    """Return the write freeze (owner, reason, time) that an operator requests with this recovery; otherwise None."""
    if recovery.change is None or not recovery.change.closes_writes:
        return None
    assert recovery.start_time is not None
    return Closure(recovery.started_by.strip(), recovery.change.reason.strip(), unix_ms_of(recovery.start_time))


def opens_writes(recovery: Recovery) -> bool:
    """Return whether a recovery is an operator's request to end a write freeze."""
    return recovery.change is not None and recovery.change.closes_writes is False


def why_closed(cluster: Cluster, recovery: Recovery) -> str:
    """Return a description of the write freeze that forbids a recovery to make a server writable; empty = none."""
    if cluster.closure is None or opens_writes(recovery):
        return ""
    return str(cluster.closure)


def without_enabling_writes(step: Step, cluster: Cluster) -> Step:
    """Return a step without its operations that enable writes, if the cluster has a write freeze."""
    if not cluster.is_closed:
        return step
    return replace(step, operations=tuple(operation for operation in step.operations if not operation.enables_writes))
