"""The advice for the problems that analysis reports. Pure.

Analysis states facts, and advises only work by hand. `AUTHORS` names for each problem the function that adds what
primacy can do. Where the decision waits because of a server, the advice of that wait comes first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from services.recovery.core.advice import (
    conflict,
    divergence,
    dry_runs,
    durability,
    outage,
    own_gtids,
    rejoin,
    replica,
    split_brain,
    upstream,
)
from services.recovery.core.advice.problem import Problem
from services.recovery.core.cluster.situation import instance_of
from services.recovery.core.decision.decision import DecisionInput, Row, Wait
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    WaitUntil,
    manual_repair,
)
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance

AUTHORS: Final[Mapping[FindingKind, Callable[[Problem, Instance, DecisionInput], Advice]]] = {
    FindingKind.NO_WRITABLE_PRIMARY: outage.of_no_writer,
    FindingKind.DEAD_PRIMARY_AND_REPLICAS: outage.of_dead_tier,
    FindingKind.LOCKED_SEMI_SYNC_PRIMARY: durability.of_waiting_commits,
    FindingKind.SEVERAL_PRIMARIES: split_brain.of_second_writer,
    FindingKind.UNPUBLISHED_WRITER: split_brain.of_second_writer,
    FindingKind.SEVERAL_WRITABLE: split_brain.of_writable_replica,
    FindingKind.NO_EVIDENCE: outage.of_missing_evidence,
    FindingKind.GREY_FAILURE: outage.of_grey_failure,
    FindingKind.DURABILITY_REDUCED: durability.of_durability,
    FindingKind.SERVER_DOWN: replica.of_down,
    FindingKind.GROUP_MEMBER_NOT_ONLINE: replica.of_group_member,
    FindingKind.REPLICA_BROKEN: replica.of_stopped_channel,
    FindingKind.REPLICA_NOT_RECEIVING: replica.of_stopped_channel,
    FindingKind.REPLICA_NOT_APPLYING: replica.of_stopped_channel,
    FindingKind.PRIMARY_SINGLE_REPLICA_NOT_REPLICATING: replica.of_stopped_replicas,
    FindingKind.ALL_PRIMARY_REPLICAS_NOT_REPLICATING: replica.of_stopped_replicas,
    FindingKind.ALL_CO_PRIMARY_REPLICAS_NOT_REPLICATING: replica.of_stopped_replicas,
    FindingKind.ALL_INTERMEDIATE_REPLICAS_NOT_REPLICATING: replica.of_stopped_replicas,
    FindingKind.REPLICA_STRANDED: replica.of_stranded,
    FindingKind.CAN_REJOIN: replica.of_stranded,
    FindingKind.UNACKNOWLEDGED_TRANSACTIONS: replica.of_stranded,
    FindingKind.DETACHED: replica.of_detached,
    FindingKind.REPLICA_LAGS: replica.of_lag,
    FindingKind.REPLICA_UNFIT: replica.of_unfit,
    FindingKind.GTID_INCOMPLETE: replica.of_incomplete_gtids,
    FindingKind.DATA_DRIFT: divergence.of_drift,
    FindingKind.ERRANT_TRANSACTIONS: divergence.of_errant,
    FindingKind.TRANSACTIONS_LOST: divergence.of_lost,
    FindingKind.PRIMARY_SET_BACK: divergence.of_setback,
    FindingKind.UPSTREAM_NOT_ACCEPTED: upstream.of_unaccepted_upstream,
    FindingKind.UPSTREAM_NOT_RUNNING: upstream.of_stopped_upstream,
}
_OF_SILENCE: Final = (
    FindingKind.SERVER_DOWN,
    FindingKind.NO_EVIDENCE,
    *(kind for kind in FindingKind if kind.dead_primary),
)
"""The problems of a server while it is down."""
_OF_MONITORING: Final = (FindingKind.SERVER_DOWN, FindingKind.PROBER_REFUSED, FindingKind.SERVER_UNMONITORED)
"""Problems that no procedure ends."""
_OF_OWN_GTIDS: Final = (FindingKind.ERRANT_TRANSACTIONS, FindingKind.DATA_DRIFT, FindingKind.REPLICA_BROKEN)
"""The problems of a MariaDB replica that has logged a statement of its own."""
_OF_WRITERS: Final = (FindingKind.NO_WRITABLE_PRIMARY, FindingKind.SEVERAL_PRIMARIES, FindingKind.UNPUBLISHED_WRITER)
"""Problems of a whole cluster, which end with any wait on which writes depend."""


def advise(problem: Problem, known: DecisionInput, waits: Sequence[Wait]) -> Advice:
    """Return the advice for a problem, given what the decision about its cluster waits for."""
    return _options(problem, known, waits) or problem.manual or manual_repair(problem.server)


def _options(problem: Problem, known: DecisionInput, waits: Sequence[Wait]) -> Advice:
    server, author = instance_of(known.cluster.snapshot, problem.server), AUTHORS.get(problem.kind, outage.of_finding)
    if rejoin.is_replaced_and_down(server, known) and problem.kind in _OF_SILENCE:
        return rejoin.restart(known, server) | dry_runs.forgetting(server.key)
    if problem.kind in _OF_MONITORING:
        return author(problem, server, known)
    running = known.open
    if running is not None and running.failed == server.key and (running.kind.attaches or running.counts_as_promotion):
        return Advice.of(WaitUntil("its recovery has ended"))
    if running is not None and running.suspended == server.key and not server.reading.has_failed:
        return durability.of_waiting_commits(problem, server, known)
    if branch := split_brain.of_branch(server, known):
        return branch
    decisive = (wait for wait in waits if wait.is_held and _decides(wait, problem))
    advice = next((wait.on_leader.advice for wait in decisive), NO_ADVICE)
    is_conflict = conflict.is_symptom(problem, server, known)
    if is_conflict and not advice:
        advice = conflict.of_conflict(problem, server, known)
    advice = advice or author(problem, server, known)
    without_copy = own_gtids.discard(server, known) if is_conflict or problem.kind in _OF_OWN_GTIDS else NO_ADVICE
    return without_copy | advice if without_copy else advice


def _decides(wait: Wait, problem: Problem) -> bool:
    """Return whether a problem ends with a wait. A request gets past the gates that hold back an automatic repair."""
    if problem.kind in _OF_WRITERS and wait.is_alarm:
        return True
    if wait.server != problem.server or (problem.kind is FindingKind.PRIMARY_SET_BACK and not wait.is_alarm):
        return False  # A loss of transactions outlasts the repair of its server.
    is_same_problem = wait.blocked.orchestrator_code == problem.kind.orchestrator_code and problem.kind not in AUTHORS
    is_unreported = (
        wait.action is None or wait.row is Row.FAILOVER_BY_SQL or (wait.is_alarm and not wait.action.is_reported)
    )
    return is_same_problem or is_unreported
