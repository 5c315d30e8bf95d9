"""Advice for a cluster whose primary has failed or takes no writes. Pure."""

from collections.abc import Sequence

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.advice import dry_runs, rejoin, split_brain
from services.recovery.core.rules.advice.durability import advise_waiting_commits
from services.recovery.core.rules.advice.problem import Problem, is_primary
from services.recovery.core.rules.advice.replica import advise_group_member
from services.recovery.core.rules.decision.decision import DecisionInput
from services.shared.advice.advice import NO_ADVICE, Advice, ByHand, FreeDisk, StartServer, WaitUntil, by_hand
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


def advise_default(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    """Advise on a problem that has no row in `ADVISERS`: wait for its recovery, or start that by hand."""
    if problem.manual:
        return problem.manual
    advice, recover = Advice.of(WaitUntil("primacy has started to recover it")), advised.recover(server.key)
    for finding in (finding for finding in inputs.findings if finding.instance == server.key):
        advice |= dry_runs.advise_recovery(inputs, finding, recover.that("starts the recovery now"))
    return advice


def advise_no_writer(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    """Advise on a cluster without a working writer. The server may be down, have blocked commits, or be read-only."""
    if server.group is not None:
        return advise_group_member(problem, server, inputs)
    if any(finding.instance == server.key and finding.actionable for finding in inputs.findings):
        return advise_default(Problem(problem.kind, server.key), server, inputs)
    if server.is_offline and not server.read_only:
        return dry_runs.advise_restoring_writes(inputs, server.key) if server.responds else problem.manual
    if not server.responds:
        return dry_runs.advise_failover(inputs, server.key) | problem.manual
    if server.leads:
        is_explained = server.has_local_commit_wait and not server.semi_sync.lacks_replicas
        return problem.manual if is_explained else advise_waiting_commits(problem, server, inputs)
    primary = inputs.cluster.primary
    return dry_runs.advise_restoring_writes(inputs, server.key if primary is None else primary.key)


def advise_dead_source_and_replicas(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    return problem.manual | (dry_runs.advise_failover(inputs, server.key) if is_primary(server, inputs) else NO_ADVICE)


def advise_missing_evidence(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    """Advise on a server whose state analysis cannot confirm, if recovery knows a likely cause.

    Such causes are a write freeze that the server ignores, a failed rejoin, a partly fenced primary, and a strict
    primary without a receiving replica. Otherwise the advice of analysis applies.
    """
    record = inputs.cluster.record_at(server.key)
    if inputs.cluster.is_closed and server.takes_writes:
        return split_brain.advise_writable_replica(problem, server, inputs)
    if record is not None and record.failed_kind is RecoveryKind.REJOIN and server.responds:
        return rejoin.advise_rejoin_or_rebuild(inputs, server.key)
    if not (is_primary(server, inputs) and server.leads):
        return problem.manual
    if server.is_partly_fenced:
        return dry_runs.advise_restoring_writes(inputs, server.key)
    replicas = inputs.cluster.snapshot.direct_replicas(server.key)
    is_received = any(replica.is_receiving and not replica.reading.has_failed for replica in replicas)
    is_waiting = inputs.cluster.policy.is_strict and server.semi_sync.source_enabled and not is_received
    return advise_waiting_commits(problem, server, inputs) if is_waiting else problem.manual


def advise_grey_failure(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    if not is_primary(server, inputs):
        return problem.manual
    return dry_runs.advise_switchover(inputs, server.key) | problem.manual


def explain_no_complete_replica(inputs: DecisionInput, candidates: Sequence[Member]) -> tuple[str, Advice]:
    """Return the reason and the advice if the primary has failed, and only `candidates` could be adopted.

    There must be at least one candidate.
    """
    primary = inputs.primary.key
    adoption = dry_runs.advise_adoption(inputs, split_brain.sort_by_completeness(candidates)[0])
    failure = "has lost transactions in a restart" if inputs.primary.has_restarted else "has failed"
    reason = f"{primary} {failure}, and no reachable replica has all of its data"
    return reason, advise_restarting_data_holder(inputs, primary) | adoption.when(
        "the servers with the missing data are permanently gone"
    )


def advise_restarting_data_holder(inputs: DecisionInput, primary: InstanceKey) -> Advice:
    """Advise starting a server that has the failed primary's data. Replicas come first if the primary has lost it."""
    silent = [
        member for member in inputs.cluster.others if member.role is Role.REPLICA and member.state is State.SILENT
    ]
    restart = advise_primary_restart(inputs, primary)
    if _runs_without_data(inputs, primary):
        return Advice.of(*map(dry_runs.build_start_step, silent)) | restart if silent else restart
    return restart | by_hand("start one of its replicas")


def advise_primary_restart(inputs: DecisionInput, primary: InstanceKey) -> Advice:
    """Advise how to bring a failed primary back into service."""
    if _runs_without_data(inputs, primary):
        restart = by_hand(f"restart mysqld at {primary} with that directory")
        return restart.when(f"the original data directory of {primary} still exists")
    server = instance_of(inputs.cluster.snapshot, primary)
    is_stalled = server.stalled and server.responds
    if server.is_read_only and not is_stalled:
        return NO_ADVICE  # It has been started.
    return Advice.of(FreeDisk(primary) if is_stalled else StartServer.of(server, with_data=True))


def _runs_without_data(inputs: DecisionInput, server: InstanceKey) -> bool:
    primary = inputs.cluster.primary
    return primary is not None and primary.key == server and primary.state in (State.LOST_DATA, State.OTHER_SERVER)


def explain_unreachable_replicas(primary: Member, replicas: Sequence[Member]) -> tuple[str, Advice]:
    """Return the reason and the advice if unreachable replicas may have writes that a restarted primary lost."""
    names = ", ".join(str(server.key) for server in replicas)
    start = Advice.of(*map(dry_runs.build_start_step, replicas))
    forget = Advice.of(
        advised.forget(replicas[0].key, accept_loss=True).that(gives_up="the writes that only that server has")
    )
    if primary.state is State.LOST_DATA:
        reason = f"{primary.key} has lost transactions in a restart, and {names} may have them"
    else:
        reason = (
            f"{primary.key} restarted and does not flush each commit to disk, "
            f"so it may have lost writes that {names} received"
        )
    return reason, start | forget


def explain_foreign_source(primary: Member) -> tuple[str, Advice]:
    """Return the reason and the advice for a primary that has restarted as a replica in another cluster.

    The advice is manual, because no command treats the server as this cluster's primary while it has that channel.
    """
    key, source = primary.key, primary.sources[0]
    reason = (
        f"{key} has restarted as a replica of {source}, in another cluster, "
        "and may have applied that cluster's transactions"
    )
    check = ByHand(f"check the data of {key}, which may be out of date or have rows of that cluster")
    return reason, Advice.of(check, ByHand(f"remove the replication channel of {key} by hand", key))
