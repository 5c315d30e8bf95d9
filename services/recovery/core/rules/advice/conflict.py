"""Advice for a replica whose applier has stopped because of a write on that replica. Pure.

For example, a client inserts a row on db2, and another client later inserts the same key on the primary. db2 then has
an errant transaction, stops with error 1062, lags, and is unfit for a promotion. Analysis reports each of these, but
they have one cause, so all get the same advice: a rebuild. Deleting the row would leave the errant transaction.
"""

from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.errant import ErrantContent, has_unread_errant
from services.recovery.core.model.servers.positions import find_own_transactions
from services.recovery.core.rules.advice import dry_runs, rejoin
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.core.rules.advice.replica import why_not_start
from services.recovery.core.rules.decision.decision import DecisionInput
from services.shared.advice.advice import NO_ADVICE, Advice, StopClients, WaitUntil, by_hand
from services.shared.advice.replication import DATA_CONFLICTS, GTID_OUT_OF_ORDER, stopped_thread_remedy
from services.shared.mysql.extra_transactions import Has, has_unreplicated_write
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role

_SYMPTOMS: Final = (
    FindingKind.ERRANT_TRANSACTIONS,
    FindingKind.DATA_DRIFT,
    FindingKind.REPLICA_BROKEN,
    FindingKind.REPLICA_NOT_APPLYING,
    FindingKind.REPLICA_LAGS,
    FindingKind.REPLICA_UNFIT,
)
_ERRORS: Final = DATA_CONFLICTS | {GTID_OUT_OF_ORDER}


def is_symptom(problem: Problem, replica: Instance, inputs: DecisionInput) -> bool:
    """Return whether a problem is caused by a direct write on a replica, which has stopped its applier."""
    # A server that takes writes although it is read-only has clients that bypass `read_only`.
    is_bypassed = problem.kind is FindingKind.UNPUBLISHED_WRITER and replica.read_only
    if not (problem.kind in _SYMPTOMS or is_bypassed) or inputs.cluster.role_of(replica.key) is not Role.REPLICA:
        return False
    primary = inputs.cluster.primary.instance if inputs.cluster.primary is not None else None
    if primary is None or not replica.responds or problem.errant is ErrantContent.NO_DATA:
        return False
    is_stopped = len(replica.channels) == 1 and replica.channels[0].sql_errno in _ERRORS
    if not is_stopped:
        return False
    return (
        bool(replica.errant_gtid_set)
        or has_unreplicated_write(replica, primary)
        or _has_unreported_errant(replica, inputs)
    )


def _has_unreported_errant(replica: Instance, inputs: DecisionInput) -> bool:
    """Return whether a MySQL replica has errant GTIDs that discovery reports only after it probes the source."""
    source = inputs.cluster.snapshot.at(replica.channels[0].source)
    if not replica.traits.has_gtid_sets or replica.errant_gtid_set or replica.co_primary:
        return False
    return source is not None and source.responds and isinstance(find_own_transactions(replica, source), Has)


def advise_conflict(problem: Problem, replica: Instance, inputs: DecisionInput) -> Advice:
    """Advise a rebuild for any problem for which `is_symptom` is true."""
    if has_unread_errant(replica, problem.errant) or _has_unreported_errant(replica, inputs):
        return Advice.of(WaitUntil("primacy has read its errant transactions"))
    rebuild = rejoin.advise_rebuild(inputs, replica.key).after(
        advised.export_errant(replica.key).that("shows and saves its errant transactions")
    )
    # `read_only` does not stop these clients, and a probe sees them only briefly.
    if replica.traits.lacks_super_read_only:
        rebuild = rebuild.after(StopClients(replica.key))
    (channel,) = replica.channels
    start = (
        NO_ADVICE
        if why_not_start(channel, replica, inputs)
        else dry_runs.advise_channel_start(channel.name, replica, inputs)
    )
    if not (rebuild and start):
        return rebuild
    stopgap = by_hand(stopped_thread_remedy(replica.key, channel)).then(*start.steps)
    return rebuild | stopgap.when("you need it to replicate again before you can rebuild it")
