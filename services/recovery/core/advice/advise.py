"""The advice for the problems that analysis reports. Pure.

Analysis states facts, and advises only work by hand. `AUTHORS` names for each problem the function that adds what
primacy can do. Where the decision waits because of a server, the advice of that wait comes first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from services.recovery.core.advice import (
    divergence,
    durability,
    outage,
    rehearsed,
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
)
from services.shared.topology.codes import code_for
from services.shared.topology.instance import Instance

AUTHORS: Final[Mapping[str, Callable[[Problem, Instance, DecisionInput], Advice]]] = {
    "no-writable-primary": outage.of_no_writer,
    "dead-primary-and-replicas": outage.of_dead_tier,
    "locked-semi-sync-primary": durability.of_waiting_commits,
    "several-primaries": split_brain.of_second_writer,
    "unpublished-writer": split_brain.of_second_writer,
    "several-writable": split_brain.of_writable_replica,
    "no-evidence": outage.of_missing_evidence,
    "grey-failure": outage.of_grey_failure,
    "durability-reduced": durability.of_durability,
    "server-down": replica.of_down,
    "group-member-not-online": replica.of_group_member,
    "replica-broken": replica.of_stopped_channel,
    "replica-not-receiving": replica.of_stopped_channel,
    "replica-not-applying": replica.of_stopped_channel,
    "primary-single-replica-not-replicating": replica.of_stopped_replicas,
    "all-primary-replicas-not-replicating": replica.of_stopped_replicas,
    "all-co-primary-replicas-not-replicating": replica.of_stopped_replicas,
    "all-intermediate-replicas-not-replicating": replica.of_stopped_replicas,
    "replica-stranded": replica.of_stranded,
    "can-rejoin": replica.of_stranded,
    "unacknowledged-transactions": replica.of_stranded,
    "detached": replica.of_detached,
    "replica-lags": replica.of_lag,
    "replica-unfit": replica.of_unfit,
    "gtid-incomplete": replica.of_incomplete_gtids,
    "errant-transactions": divergence.of_errant,
    "transactions-lost": divergence.of_lost,
    "primary-set-back": divergence.of_setback,
    "upstream-not-accepted": upstream.of_unaccepted_upstream,
    "upstream-not-running": upstream.of_stopped_upstream,
}
_OF_SILENCE: Final = ("server-down", "no-evidence", "dead-primary")
"""How the codes begin that a server gets while it is down."""
_OF_MONITORING: Final = ("server-down", "prober-refused", "server-unmonitored")
"""Problems that no procedure ends."""
_OF_WRITERS: Final = ("no-writable-primary", "several-primaries", "unpublished-writer")
"""Problems of a whole cluster, which end with any wait on which writes depend."""


def advise(problem: Problem, known: DecisionInput, waits: Sequence[Wait]) -> Advice:
    """Return the advice for a problem, given what the decision about its cluster waits for."""
    server, author = instance_of(known.cluster.snapshot, problem.server), AUTHORS.get(problem.code, outage.of_finding)
    if rejoin.is_replaced_and_down(server, known) and problem.code.startswith(_OF_SILENCE):
        return rejoin.restart(known, server) | rehearsed.forgetting(server.key)
    if problem.code in _OF_MONITORING:
        return author(problem, server, known)
    running = known.open
    if running is not None and running.failed == server.key and (running.kind.attaches or running.counts_as_promotion):
        return Advice.of(WaitUntil("its recovery has ended"))
    decisive = (wait for wait in waits if wait.is_held and _decides(wait, problem))
    return next((wait.on_leader.advice for wait in decisive), NO_ADVICE) or author(problem, server, known)


def _decides(wait: Wait, problem: Problem) -> bool:
    """Return whether a problem ends with a wait. A request gets past the gates that hold back an automatic repair."""
    if problem.code in _OF_WRITERS and wait.is_alarm:
        return True
    if wait.server != problem.server or (problem.code == "primary-set-back" and not wait.is_alarm):
        return False  # A setback outlasts the repair of its server.
    is_same_problem = code_for(wait.blocked.orchestrator_code) == problem.code and problem.code not in AUTHORS
    is_unreported = wait.action is None or wait.row is Row.ADOPT or (wait.is_alarm and not wait.action.is_reported)
    return is_same_problem or is_unreported
