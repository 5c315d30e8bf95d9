"""Advice for a cluster whose primary has failed or takes no writes. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from services.recovery.core.advice import dry_runs, rejoin, split_brain
from services.recovery.core.advice.durability import of_waiting_commits
from services.recovery.core.advice.problem import Problem, is_primary
from services.recovery.core.advice.replica import of_group_member
from services.recovery.core.cluster.classify import State
from services.recovery.core.cluster.member import Member, is_receiving
from services.recovery.core.cluster.situation import instance_of
from services.recovery.core.decision.decision import DecisionInput
from services.recovery.core.model import advised
from services.recovery.core.model.step import RecoveryKind
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    ByHand,
    FreeDisk,
    StartServer,
    WaitUntil,
    by_hand,
)
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import WaitCause


def of_finding(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    """Return the advice for a problem without an author of its own: its recovery, if it has one."""
    if problem.manual:
        return problem.manual
    advice, recover = Advice.of(WaitUntil("primacy has started its recovery")), advised.recover(server.key)
    is_silent_primary = is_primary(server, known) and not server.reading.last_check_valid
    if is_silent_primary and known.dry_run(RecoveryKind.DEAD_PRIMARY, server.key).successor is None:
        return revival(known, server.key) | advice  # The failover would be refused.
    for finding in (finding for finding in known.findings if finding.instance == server.key):
        advice |= dry_runs.recovery(known, finding, recover.that("starts it now"))
    return advice


def of_no_writer(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    if server.group is not None:
        return of_group_member(problem, server, known)
    if any(finding.instance == server.key and finding.actionable for finding in known.findings):
        return of_finding(Problem(problem.kind, server.key), server, known)
    if not server.reading.last_check_valid:
        return dry_runs.failover(known, server.key) | problem.manual
    if server.leads:
        is_locked = server.commit_wait is not None and server.commit_wait.cause is not WaitCause.SEMI_SYNC
        is_explained = is_locked and not server.semi_sync.lacks_replicas
        return problem.manual if is_explained else of_waiting_commits(problem, server, known)
    primary = known.cluster.primary
    return dry_runs.writes(known, server.key if primary is None else primary.key)


def of_dead_tier(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    return problem.manual | (dry_runs.failover(known, server.key) if is_primary(server, known) else NO_ADVICE)


def of_missing_evidence(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    record = known.cluster.record_at(server.key)
    if known.cluster.is_closed and server.takes_writes:
        return split_brain.of_writable_replica(problem, server, known)
    if record is not None and record.failed_kind is RecoveryKind.REJOIN and server.reading.last_check_valid:
        return rejoin.attachment(known, server.key)
    if not (is_primary(server, known) and server.leads):
        return problem.manual
    if server.is_partly_fenced:
        return dry_runs.writes(known, server.key)
    replicas = known.cluster.snapshot.direct_replicas(server.key)
    is_received = any(is_receiving(replica) and not replica.reading.has_failed for replica in replicas)
    is_waiting = known.cluster.policy.is_strict and server.semi_sync.source_enabled and not is_received
    return of_waiting_commits(problem, server, known) if is_waiting else problem.manual


def of_grey_failure(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    if not is_primary(server, known):
        return problem.manual
    return dry_runs.switchover(known, server.key) | problem.manual


def of_missing_replica(known: DecisionInput, candidates: Sequence[Member]) -> tuple[str, Advice]:
    primary, adoption = known.primary.key, dry_runs.adoption(known, split_brain.most_complete(candidates)[0])
    failure = "has lost transactions in a restart" if known.primary.has_restarted else "has failed"
    reason = f"{primary} {failure}, and no reachable replica has all of its data"
    return reason, return_of_data(known, primary) | adoption.when("they are permanently gone")


def return_of_data(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return how a server with the data of a failed primary returns. If that one has lost it, replicas come first."""
    silent = [member for member in known.cluster.others if member.role is Role.REPLICA and member.state is State.SILENT]
    if silent and _runs_without_data(known, primary):
        return Advice.of(*map(dry_runs.start_with_data, silent)) | revival(known, primary)
    return revival(known, primary) | by_hand("start one of its replicas")


def revival(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return how a failed primary returns to service."""
    if _runs_without_data(known, primary):
        return by_hand(f"if the original data directory of {primary} still exists, restart mysqld with it")
    server = instance_of(known.cluster.snapshot, primary)
    is_stalled = server.stalled and server.reading.last_check_valid
    if server.reading.last_check_valid and server.read_only and not is_stalled:
        return NO_ADVICE  # It has been started.
    return Advice.of(FreeDisk(primary) if is_stalled else StartServer.of(server, with_data=True))


def _runs_without_data(known: DecisionInput, server: InstanceKey) -> bool:
    primary = known.cluster.primary
    return primary is not None and primary.key == server and primary.state in (State.LOST_DATA, State.OTHER_SERVER)


def of_unreachable_replicas(primary: Member, replicas: Sequence[Member]) -> tuple[str, Advice]:
    names = ", ".join(str(server.key) for server in replicas)
    start = Advice.of(*map(dry_runs.start_with_data, replicas))
    forget = Advice.of(advised.forget(replicas[0].key).that(gives_up="the writes that only that server has"))
    if primary.state is State.LOST_DATA:
        reason = f"{primary.key} has lost transactions in a restart, and {names} may have them"
    else:
        reason = (
            f"{primary.key} may have lost writes that {names} received: it restarted, and does not flush each commit"
        )
    return reason, start | forget


def of_foreign_source(primary: Member) -> tuple[str, Advice]:
    """No request reaches it as the primary of its cluster while it has that channel, so the advice is work by hand."""
    key, source = primary.key, primary.sources[0]
    reason = f"{key} has restarted as a replica of {source}, in another cluster, and may have applied its transactions"
    check = ByHand(f"check the data of {key}, which may be out of date or have rows of that cluster")
    return reason, Advice.of(check, ByHand(f"remove the channel of {key} by SQL", key))
