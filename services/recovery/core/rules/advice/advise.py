"""Chooses the advice for a problem that analysis reports. Pure.

Analysis reports facts, and advises only manual work. `ADVISERS` maps each kind of problem to the function that adds
primacy's commands. If a blocked recovery would resolve the problem, the advice for that blocker is used instead.

Every `advise_*` function in this package returns `Advice`: the recommended option, followed by its alternatives. Empty
advice means that the function knows no remedy, so `a or b` falls back to `b`, and `a | b` offers both.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.advice import (
    conflict,
    divergence,
    dry_runs,
    durability,
    outage,
    own_gtids,
    refusal,
    rejoin,
    replica,
    server_keys,
    split_brain,
    upstream,
)
from services.recovery.core.rules.advice.problem import Problem, is_primary
from services.recovery.core.rules.decision.decision import Action, DecisionInput, Row, Wait
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    WaitUntil,
    manual_repair,
)
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance

ADVISERS: Final[Mapping[FindingKind, Callable[[Problem, Instance, DecisionInput], Advice]]] = {
    FindingKind.NO_WRITABLE_PRIMARY: outage.advise_no_writer,
    FindingKind.DEAD_PRIMARY_AND_REPLICAS: outage.advise_dead_source_and_replicas,
    FindingKind.LOCKED_SEMI_SYNC_PRIMARY: durability.advise_waiting_commits,
    FindingKind.SEVERAL_PRIMARIES: split_brain.advise_second_writer,
    FindingKind.UNPUBLISHED_WRITER: split_brain.advise_second_writer,
    FindingKind.SEVERAL_WRITABLE: split_brain.advise_writable_replica,
    FindingKind.NO_EVIDENCE: outage.advise_missing_evidence,
    FindingKind.GREY_FAILURE: outage.advise_grey_failure,
    FindingKind.DURABILITY_REDUCED: durability.advise_reduced_durability,
    FindingKind.PROBER_REFUSED: server_keys.advise_refused_probe,
    FindingKind.SERVER_DOWN: replica.advise_down_server,
    FindingKind.GROUP_MEMBER_NOT_ONLINE: replica.advise_group_member,
    FindingKind.REPLICA_BROKEN: replica.advise_stopped_channel,
    FindingKind.REPLICA_NOT_RECEIVING: replica.advise_stopped_channel,
    FindingKind.REPLICA_NOT_APPLYING: replica.advise_stopped_channel,
    FindingKind.PRIMARY_SINGLE_REPLICA_NOT_REPLICATING: replica.advise_stopped_replicas,
    FindingKind.ALL_PRIMARY_REPLICAS_NOT_REPLICATING: replica.advise_stopped_replicas,
    FindingKind.ALL_CO_PRIMARY_REPLICAS_NOT_REPLICATING: replica.advise_stopped_replicas,
    FindingKind.ALL_INTERMEDIATE_REPLICAS_NOT_REPLICATING: replica.advise_stopped_replicas,
    FindingKind.REPLICA_STRANDED: replica.advise_stranded_replica,
    FindingKind.CAN_REJOIN: replica.advise_stranded_replica,
    FindingKind.UNACKNOWLEDGED_TRANSACTIONS: replica.advise_stranded_replica,
    FindingKind.DETACHED: replica.advise_detached_replica,
    FindingKind.REPLICA_LAGS: replica.advise_lag,
    FindingKind.REPLICA_UNFIT: replica.advise_unfit_replica,
    FindingKind.GTID_INCOMPLETE: replica.advise_incomplete_gtids,
    FindingKind.DATA_DRIFT: divergence.advise_drift,
    FindingKind.ERRANT_TRANSACTIONS: divergence.advise_errant_transactions,
    FindingKind.TRANSACTIONS_LOST: divergence.advise_lost_transactions,
    FindingKind.PRIMARY_SET_BACK: divergence.advise_setback,
    FindingKind.UPSTREAM_NOT_ACCEPTED: upstream.advise_unaccepted_upstream,
    FindingKind.UPSTREAM_NOT_RUNNING: upstream.advise_stopped_upstream,
}
_DOWN_SERVER_KINDS: Final = (
    FindingKind.SERVER_DOWN,
    FindingKind.NO_EVIDENCE,
    *(kind for kind in FindingKind if kind.dead_primary),
)
"""The problems that a server has while it is down."""
_MONITORING_KINDS: Final = (FindingKind.SERVER_DOWN, FindingKind.PROBER_REFUSED, FindingKind.SERVER_UNMONITORED)
"""Problems that no procedure ends."""
_OWN_GTID_KINDS: Final = (FindingKind.ERRANT_TRANSACTIONS, FindingKind.DATA_DRIFT, FindingKind.REPLICA_BROKEN)
"""The problems of a MariaDB replica that has logged a statement of its own."""
_LOSS_KINDS: Final = (FindingKind.PRIMARY_SET_BACK, FindingKind.TRANSACTIONS_LOST)
_WRITER_KINDS: Final = (FindingKind.NO_WRITABLE_PRIMARY, FindingKind.SEVERAL_PRIMARIES, FindingKind.UNPUBLISHED_WRITER)
"""Problems of a whole cluster. Any blocked recovery that writes depend on is their cause."""


def advise_problem(problem: Problem, inputs: DecisionInput, waits: Sequence[Wait]) -> Advice:
    """Return the advice for a problem. `waits` are the blocked recoveries of its cluster."""
    return _find_advice(problem, inputs, waits) or problem.manual or manual_repair(problem.server)


def _find_advice(problem: Problem, inputs: DecisionInput, waits: Sequence[Wait]) -> Advice:
    """Return primacy's own advice for a problem, which may be empty. The first of these cases that applies decides.

    1. The server is a former primary that is down: start it, or forget it.
    2. The problem concerns monitoring, so recoveries do not matter: use its adviser.
    3. A running recovery deals with the server: wait for it, or help its commits to complete.
    4. The server may belong to a new cluster: offer a split.
    5. Otherwise, use the advice of a blocked recovery, of a write conflict, or of the adviser, in this order. For a
       MariaDB replica with its own GTIDs, a repair without a rebuild may be added.
    """
    server = instance_of(inputs.cluster.snapshot, problem.server)
    adviser = ADVISERS.get(problem.kind, outage.advise_default)
    if rejoin.is_replaced_and_down(server, inputs) and problem.kind in _DOWN_SERVER_KINDS:
        return rejoin.advise_former_primary_start(inputs, server) | dry_runs.advise_forget(server.key)
    if problem.kind in _MONITORING_KINDS:
        return adviser(problem, server, inputs)
    running = inputs.open
    if running is not None and running.failed == server.key and (running.kind.attaches or running.counts_as_promotion):
        return Advice.of(WaitUntil(f"the recovery of {server.key} has ended"))
    if running is not None and running.suspended == server.key and not server.reading.has_failed:
        return durability.advise_waiting_commits(problem, server, inputs)
    if branch := split_brain.advise_possible_new_cluster(server, inputs):
        return branch
    blocking_waits = (wait for wait in waits if wait.is_held and _is_resolved_with(wait, problem))
    advice = next((wait.on_leader.advice for wait in blocking_waits), NO_ADVICE)
    is_conflict = conflict.is_symptom(problem, server, inputs)
    if is_conflict and not advice:
        advice = conflict.advise_conflict(problem, server, inputs)
    advice = advice or _drop_vain_waits(adviser(problem, server, inputs), problem, server, inputs)
    without_copy = (
        own_gtids.advise_discarding_gtids(server, inputs)
        if is_conflict or problem.kind in _OWN_GTID_KINDS
        else NO_ADVICE
    )
    return without_copy | advice if without_copy else advice


def _drop_vain_waits(advice: Advice, problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    """Return the advice about a failing primary without the waits for its failover, if none would start.

    The advice then is to start the primary. Once its failure is certain, the alternative is to remove the obstacle or
    to accept the loss.
    """
    is_down = server.reading.has_failed and not server.reading.is_rejected  # Not merely unread, or refusing a login.
    is_failing = is_primary(server, inputs) and (is_down or bool(server.stalled))
    actions = Advice(tuple(option for option in advice.options if not isinstance(option.steps[0], WaitUntil)))
    if not is_failing or actions == advice or inputs.open is not None:
        return advice
    restart = outage.advise_primary_restart(inputs, server.key)
    for finding in inputs.findings:
        if finding.instance == server.key and finding.actionable and finding.recovery is not None:
            failover = Action(Row.OTHER_FINDING, finding, is_reported=True)
            if not failover.is_met_by(plan := inputs.plan(failover)):
                return refusal.explain_refusal(inputs, failover, plan).advice
    is_barred = dry_runs.advise_opening_gate(inputs, RecoveryKind.DEAD_PRIMARY, server.key)
    if is_barred or inputs.dry_run(RecoveryKind.DEAD_PRIMARY, server.key).successor is None:
        return restart | actions
    return advice


def _is_resolved_with(wait: Wait, problem: Problem) -> bool:
    """Return whether the advice for a blocked recovery also resolves a problem.

    A repair that is only barred from starting automatically does not count, because an operator can still request it.
    """
    if problem.kind in _WRITER_KINDS and wait.is_alarm:
        return True
    if wait.server != problem.server or (problem.kind in _LOSS_KINDS and not wait.is_alarm):
        return False  # A loss of transactions outlasts the repair of its server.
    is_same_problem = wait.blocked.orchestrator_code == problem.kind.orchestrator_code and problem.kind not in ADVISERS
    is_unreported = (
        wait.action is None or wait.row is Row.FAILOVER_BY_SQL or (wait.is_alarm and not wait.action.is_reported)
    )
    return is_same_problem or is_unreported
