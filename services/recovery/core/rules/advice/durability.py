"""Advice for commits that hang for lack of a semi-sync replica, or that are not protected by one. Pure."""

from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation, as_read_bottom_up, instance_of
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.outcome import why_no_acknowledger
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.procedure import plan_change
from services.recovery.core.procedures.durability.degradation import (
    are_received_commits_waiting,
    find_replicas_in_service,
)
from services.recovery.core.procedures.durability.semi_sync import find_awaited_servers, why_unattainable
from services.recovery.core.rules.advice import dry_runs, rejoin
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.core.rules.advice.replica import advise_refused_login, advise_stopped_channel
from services.recovery.core.rules.decision.decision import DecisionInput
from services.shared.advice.advice import NO_ADVICE, Advice, WaitUntil, by_hand
from services.shared.advice.login import account_remedy, may_have_old_password
from services.shared.advice.replication import advise_full_relay_log
from services.shared.mysql.extra_transactions import never_sent
from services.shared.registry.policy import Durability, Mode
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance, responding
from services.shared.topology.role import UNUSABLE, Role


def advise_waiting_commits(problem: Problem, primary: Instance, inputs: DecisionInput) -> Advice:
    """Advise restoring a semi-sync replica, or else letting commits continue without one."""
    lowering = Advice.of(
        dry_runs.build_async_request(inputs), *dry_runs.build_policy_restore_steps(inputs, "durability")
    )
    return _advise_semi_sync_replica(problem, primary, inputs) | (dry_runs.advise_degradation(inputs) or lowering)


def _advise_semi_sync_replica(problem: Problem, primary: Instance, inputs: DecisionInput) -> Advice:
    """Advise starting, attaching or repairing a replica, so that it can acknowledge commits.

    If the servers that commits wait for all have unusable data, or are all indirect replicas, the first of them is
    rejoined or rebuilt. Otherwise the advice of analysis applies.
    """
    if inputs.cluster.policy.durability and are_received_commits_waiting(inputs.situation(primary.key)):
        gate = dry_runs.advise_opening_gate(inputs, RecoveryKind.RECONCILE, primary.key)
        release = Advice.of(WaitUntil("primacy has completed the commits that a replica has received"))
        return gate or release | problem.manual.when("this persists")
    awaited = find_awaited_servers(inputs.situation(primary.key)) if inputs.open is None else []
    roles = {inputs.cluster.role_of(server.key) for server in awaited}
    is_unusable = awaited and all(
        inputs.cluster.role_of(server.key) in UNUSABLE or never_sent(server, primary) for server in awaited
    )
    is_indirect = roles == {Role.REPLICA} and not any(primary.key in server.sources for server in awaited)
    repair = rejoin.advise_rejoin_or_rebuild(inputs, awaited[0].key) if is_unusable or is_indirect else problem.manual
    if inputs.open is not None and inputs.open.kind is RecoveryKind.REBUILD:
        repair = Advice.of(WaitUntil(f"the rebuild of {inputs.open.failed} has ended"))
    if cause := _advise_full_relay_logs(primary, inputs):
        repair = cause
    return _advise_refused_replica(primary, inputs) | rejoin.advise_starting_members(inputs) | repair


def _advise_full_relay_logs(primary: Instance, inputs: DecisionInput) -> Advice:
    """Advise on the first replica whose relay log is full, unless another replica can receive."""
    replicas = responding(inputs.cluster.snapshot.direct_replicas(primary.key))
    channels = [(replica, channel) for replica in replicas if (channel := replica.channel_from(primary.key))]
    receiving = [(replica, channel) for replica, channel in channels if channel.is_receiving]
    if not receiving or not all(channel.is_relay_log_full for _, channel in receiving):
        return NO_ADVICE
    replica, channel = receiving[0]
    if channel.is_applying:
        return advise_full_relay_log(replica.key)
    kind = FindingKind.REPLICA_BROKEN if channel.has_applier_failed else FindingKind.REPLICA_NOT_APPLYING
    return advise_stopped_channel(Problem(kind, replica.key, channel.name), replica, inputs)


def _advise_refused_replica(primary: Instance, inputs: DecisionInput) -> Advice:
    """Advise on the first replica whose login the primary refuses. A server that is started may be refused too."""
    for replica in inputs.cluster.snapshot.direct_replicas(primary.key):
        channel = replica.channel_from(primary.key)
        if replica.responds and channel is not None and channel.has_account_error:
            if may_have_old_password(channel):
                return advise_refused_login(channel, replica, inputs)
            remedy = f"repair the login of {replica.key} (error {channel.io_errno}): {account_remedy(channel)}"
            remedy += (
                "; a logged change of the account would wait like every commit, so make it with `sql_log_bin = 0`,"
                " and repeat it with logging afterwards"
            )
            restart = advised.restart_replication(replica.key, dry_runs.get_channel_argument(channel.name, replica))
            return by_hand(remedy).then(restart)
    return NO_ADVICE


def advise_reduced_durability(problem: Problem, primary: Instance, inputs: DecisionInput) -> Advice:
    """Advise on a primary whose semi-sync protects less than it should.

    Without a durability in the policy, an operator may declare the present state as intended. With one, the advice is
    to restore a replica, or to let primacy restore the settings.
    """
    semi_sync = primary.semi_sync
    if inputs.cluster.policy.durability is None:
        if semi_sync.source_enabled and not semi_sync.acknowledgement_count:
            return problem.manual
        current_durability = Durability.SEMI_SYNC if semi_sync.acknowledgement_count else Durability.ASYNC
        return problem.manual | Advice.of(
            dry_runs.build_policy_request(inputs, durability=current_durability), when="that is intended"
        )
    if semi_sync.lacks_replicas:
        return advise_waiting_commits(problem, primary, inputs)
    if inputs.cluster.is_degraded and inputs.cluster.policy.is_strict:
        if not (replicas := find_replicas_in_service(inputs.situation(primary.key))):
            return _advise_semi_sync_replica(problem, primary, inputs) or by_hand(
                "bring a replica back into service, or add one"
            )
        gate = dry_runs.advise_opening_gate(inputs, RecoveryKind.RECONCILE, primary.key)
        catch_up = Advice.of(WaitUntil(f"{replicas[0].key} has caught up"))
        return gate or _advise_full_relay_logs(primary, inputs) or catch_up
    return problem.manual or _advise_waiting_for_settings(primary, inputs)


def _advise_waiting_for_settings(primary: Instance, inputs: DecisionInput) -> Advice:
    if why_unattainable(situation := inputs.situation(primary.key)):
        return advise_unattainable_durability(situation)
    if inputs.cluster.record is None:
        return Advice.of(WaitUntil("primacy has identified the primary"))
    gate = dry_runs.advise_opening_gate(inputs, RecoveryKind.RECONCILE, primary.key)
    return gate or Advice.of(WaitUntil("primacy has restored these settings"))


def advise_unattainable_durability(situation: Situation) -> Advice:
    """Advise the change that a cluster needs before it can have the durability of its policy."""
    primary = situation.primary
    if primary.group is not None:
        return by_hand("remove the durability setting from the cluster's policy")
    if primary.co_primary:
        return by_hand(
            f"make the co-primary of {primary.key} an ordinary replica (the two now replicate from each other)"
        )
    if any(replica.replicating and replica.uses_file_position(primary.key) for replica in situation.direct_replicas):
        return Advice.of(advised.enable_gtid(str(primary.key)))
    if situation.policy.durability is Durability.STRICT_CROSS_SITE:
        is_placed = bool(primary.data_center)
        return by_hand("start or add a replica in another site" if is_placed else "set the site of each server")
    return by_hand("start or add a semi-sync replica")


def advise_relocation_for_semi_sync(cluster: Cluster, failover: Plan) -> Advice:
    """Advise moving an indirect replica below the primary, if it could acknowledge before and after a failover."""
    if failover.successor is None or cluster.policy.mode is not Mode.ACT or not cluster.policy.is_strict:
        return NO_ADVICE
    primary, siblings = failover.failed, cluster.snapshot.direct_replicas(failover.failed)
    writers = [instance_of(cluster.snapshot, key) for key in (primary, failover.successor)]
    for member in cluster.with_role(Role.REPLICA):
        replica = member.reading
        if replica is None or not member.replicates or primary in member.sources:
            continue
        is_reserved = replica.downtime is not None or cluster.standby_of(replica.key)
        if is_reserved or any(why_no_acknowledger(replica, writer, siblings, cluster) for writer in writers):
            continue
        readings = as_read_bottom_up(cluster, replica.key)
        move = ChangeRequest(ChangeKind.RELOCATE, replica.key, primary)
        if not plan_change(ChangeContext(readings, move)).refusal_reason:
            return Advice.of(advised.relocate(replica.key, primary).that("lets it act as a semi-sync replica"))
    return NO_ADVICE
