"""Why the decision waits, and what an operator can do; each function returns the reason and the advice. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import or_

from services.recovery.core.advice import rehearsed
from services.recovery.core.candidates.outcome import why_no_acknowledger
from services.recovery.core.cluster.classify import State
from services.recovery.core.cluster.cluster import FORKED, Cluster
from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.situation import Situation, instance_of
from services.recovery.core.decision import evidence
from services.recovery.core.decision.decision import Action, DecisionInput, Row
from services.recovery.core.decision.earlier_recoveries import last_attempt
from services.recovery.core.decision.registry_gates import Closed
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.finding import BlockedFinding, BlockerKind
from services.recovery.core.model.plan import Plan, PlanRefusal, Refusal
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.changes.procedure import plan_change
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    AdviceStep,
    ByHand,
    FreeDisk,
    StartServer,
    WaitUntil,
    by_hand,
)
from services.shared.mysql.extra_transactions import Comparison, Has, Same, Unknown
from services.shared.registry.policy import Durability, LossRule, Mode
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


def of_rivals(known: DecisionInput) -> tuple[str, Advice]:
    """Compare the primary with the members that contest it. The first advice keeps the best one: see `_best_first`."""
    primary, contenders = known.primary, known.cluster.contenders
    if silent := [member for member in contenders if member.is_absent]:
        if primary.reading is not None or len(silent) < len(contenders):
            without_it = rehearsed.forgetting(silent[0].key)
        else:
            failover = rehearsed.failover(known, primary.key).when("it is permanently gone")
            without_it = failover or rehearsed.forgetting(silent[0].key)
        start = Advice.of(_start(silent[0]))
        return f"{silent[0].key} may have been promoted, and does not respond", start | without_it

    reason = "; ".join(_rivalry(rival, primary) for rival in contenders)
    if primary.takes_writes and not any(rival.takes_writes for rival in contenders):
        return reason, rehearsed.rebuild(known, contenders[0].key) | Advice.of(advised.split(contenders[0].key))
    responding = [member for member in (primary, *contenders) if not member.is_absent]
    writers = [member for member in responding if member.takes_writes]
    # A read-only rival cannot be adopted beside a writer.
    choices = [member for member in responding if member is primary or member in (writers or responding)]
    adoptions = (rehearsed.adoption(known, member) for member in _best_first(choices, known))
    return reason, reduce(or_, (*adoptions, *(Advice.of(advised.split(rival.key)) for rival in contenders)))


def _start(member: Member) -> StartServer:
    if member.instance is None:
        return StartServer(member.key, with_data=True)
    return StartServer.of(member.instance, with_data=True)


def _rivalry(rival: Member, primary: Member) -> str:
    how = "was promoted by hand" if rival.takes_writes else "may have been promoted"
    beside = f", and the primary {primary.key} takes writes too" if rival.takes_writes and primary.takes_writes else ""
    has, lacks = _amount(rival.compared_with(primary)), _amount(primary.compared_with(rival))
    return f"{rival.key} {how}{beside} ({rival.key} has {has} that {primary.key} lacks, and lacks {lacks})"


def _best_first(members: Sequence[Member], known: DecisionInput) -> list[Member]:
    """Return members in the order in which to keep them.

    Those that lack nothing of the others come first. Then come the writers, by the number of their replicas, and then
    the rest, by how little they lack.
    """

    def lacks_nothing(member: Member) -> bool:
        if any(other.is_forked for other in members):  # Equal GTIDs then prove nothing.
            return False
        return all(other.compared_with(member) == Same() for other in members if other is not member)

    def followers(member: Member) -> int:
        replicas = known.cluster.snapshot.direct_replicas(member.key) if member.takes_writes else ()
        return sum(replica.reading.last_check_valid and replica.replicating for replica in replicas)

    def rank(member: Member) -> tuple[bool, int, bool]:
        return lacks_nothing(member), followers(member), member.takes_writes

    return sorted(_most_complete(members), key=rank, reverse=True)


def _amount(comparison: Comparison) -> str:
    if isinstance(comparison, Unknown):
        return "an unknown number of transactions"
    count = comparison.transactions.count() if isinstance(comparison, Has) else 0
    return f"{count} {'transaction' if count == 1 else 'transactions'}"


def _most_complete(members: Sequence[Member]) -> list[Member]:
    """Return members in the order of how much they lack of each other; unknown counts as more than any number."""

    def lacking(member: Member) -> tuple[int, int, bool]:
        comparisons = [other.compared_with(member) for other in members if other is not member]
        unknown_count = sum(isinstance(comparison, Unknown) for comparison in comparisons)
        count = sum(comparison.transactions.count() for comparison in comparisons if isinstance(comparison, Has))
        return unknown_count, count, bool(member.sources)

    return sorted(members, key=lacking)


def of_undeclared_writer(known: DecisionInput, member: Member) -> tuple[str, Advice]:
    key = member.key
    reason = f"{key} is writable beside the primary {known.primary.key}, and is not its declared co-primary"
    checked = ChangeRequest(ChangeKind.SET_READ_ONLY, key, read_only=True)
    demotion = rehearsed.change(known, checked, advised.read_only(key, on=True))
    return reason, demotion | Advice.of(advised.set_partner(key), when="both are meant to take writes")


def of_missing_replica(known: DecisionInput, candidates: Sequence[Member]) -> tuple[str, Advice]:
    primary, adoption = known.primary.key, rehearsed.adoption(known, _most_complete(candidates)[0])
    failure = "has lost transactions in a restart" if known.primary.has_restarted else "has failed"
    reason = f"{primary} {failure}, and no replica with all its data responds"
    return reason, _return_of_data(known, primary) | adoption.when("they are permanently gone")


def _return_of_data(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return how a server with the data of a failed primary returns. If that one has lost it, replicas come first."""
    silent = [member for member in known.cluster.others if member.role is Role.REPLICA and member.state is State.SILENT]
    if silent and _runs_without_data(known, primary):
        return Advice.of(*map(_start, silent)) | _revival(known, primary)
    return _revival(known, primary) | by_hand("start one of its replicas")


def _runs_without_data(known: DecisionInput, server: InstanceKey) -> bool:
    primary = known.cluster.primary
    return primary is not None and primary.key == server and primary.state in (State.LOST_DATA, State.OTHER_SERVER)


def of_unreachable_replicas(primary: Member, replicas: Sequence[Member]) -> tuple[str, Advice]:
    names = ", ".join(str(server.key) for server in replicas)
    start = Advice.of(*map(_start, replicas))
    forget = Advice.of(advised.forget(replicas[0].key).that(gives_up="what only that server has"))
    if primary.state is State.LOST_DATA:
        reason = f"{primary.key} has restarted without transactions that it had, and {names} may have them"
    else:
        reason = f"{primary.key} has restarted and does not flush each commit, so it may lack what {names} received"
    return reason, start | forget


def of_foreign_source(primary: Member) -> tuple[str, Advice]:
    """No request reaches it as the primary of its cluster while it has that channel, so the advice is work by hand."""
    key, source = primary.key, primary.sources[0]
    reason = f"{key} has restarted as a replica of {source}, in another cluster, and may have applied its transactions"
    check = ByHand(f"check the data of {key}, which may be out of date or have rows of that cluster")
    return reason, Advice.of(check, ByHand(f"remove the channel of {key} by SQL", key))


def of_rebuild(known: DecisionInput, server: Member) -> tuple[str, Advice]:
    advice = rehearsed.rebuild(known, server.key)
    if server.other_server is not None:
        return f"{server.key} has returned without the data that it had as the primary", advice
    if server.role is Role.COPYING and not server.record.needs_new_copy:
        return f"the rebuild of {server.key} was interrupted after its copy", rehearsed.attachment(known, server.key)
    if server.role is Role.COPYING:
        return f"a copy to {server.key} was not completed", advice
    if server.record.has_unacknowledged_surplus:
        return f"{server.key} has transactions that no client saw committed", advice | _of_later_rebuilds(known, server)
    if skipped := server.record.skipped:
        confirmation = Advice.of(advised.confirm_data(server.key), when="that has changed no data")
        return f"{server.key} has skipped {skipped}, which a primary wrote before its promotion", advice | confirmation
    if server.instance is not None and server.instance.allows_anonymous:
        return f"{server.key} may have transactions that the primary lacks", advice
    return f"the data of {server.key} differs from that of the primary", advice


def _of_later_rebuilds(known: DecisionInput, server: Member) -> Advice:
    policy = known.policy_of(server.key)
    if policy.rebuild_unacknowledged or not policy.rejoin_automatically:
        return NO_ADVICE
    return Advice.of(rehearsed.policy_change(known, rebuild_unacknowledged=True).that("makes such rebuilds automatic"))


def of_fork(known: DecisionInput, server: Member) -> tuple[str, Advice]:
    return f"{server.key} cannot be compared: {FORKED}", rehearsed.rebuild(known, server.key)


def _acceptance_of_loss(known: DecisionInput, failed: InstanceKey) -> list[AdviceStep]:
    """Return the steps after which the policy allows any loss; none if it does already."""
    policy, values = known.cluster.policy, dict[str, object]()
    if policy.is_strict:
        values["durability"] = Durability.ASYNC
    if policy.loss_rule is not LossRule.AVAILABILITY_FIRST:
        values["loss_rule"] = LossRule.AVAILABILITY_FIRST
    if "loss_rule" in values and policy.fence_required:  # No policy may have both.
        values["fence_required"] = False
    if not values:
        return []
    check = [_fence_by_hand(failed)] if "fence_required" in values else []
    return [*check, rehearsed.policy_change(known, **values).that(gives_up="what no replica has")]


def _fence_by_hand(server: InstanceKey) -> ByHand:
    return ByHand(f"make sure that {server} takes no writes")


def _revival(known: DecisionInput, primary: InstanceKey) -> Advice:
    """Return how a failed primary returns to service."""
    if _runs_without_data(known, primary):
        return by_hand(f"if the lost data of {primary} still exists, restart its mysqld with that data")
    server = instance_of(known.cluster.snapshot, primary)
    is_stalled = server.stalled and server.reading.last_check_valid
    return Advice.of(FreeDisk(primary) if is_stalled else StartServer.of(server, with_data=True))


def of_failed_attempt(known: DecisionInput, action: Action, blocked: BlockedFinding) -> Advice:
    """Return the advice during a back-off; for a failover, by its failed fence or by a dry run of its next attempt."""
    attempt = last_attempt(action.finding, known.gate_context(action.finding))
    if attempt is None or blocked.until_time is None or not attempt.kind.counts_as_promotion:
        return blocked.advice
    fence, alternatives = attempt.last_step(StepKind.FENCE, attempt.failed), Advice(blocked.advice.options[1:])
    if fence is not None and fence.state is not StepState.DONE and known.cluster.policy.fence_required:
        unfenced = Advice.of(_fence_by_hand(action.server), rehearsed.policy_change(known, fence_required=False))
        retry = WaitUntil("the next attempt", blocked.until_time)
        return _revival(known, action.server) | unfenced.then(retry) | alternatives
    if not action.is_met_by(plan := known.plan(action)):
        return of_refusal(known, action, plan).advice
    if action.row is Row.ADOPT and attempt.requested_successor != action.target:  # That attempt met a second writer.
        return Advice.of(WaitUntil(f"the next attempt has adopted {action.target}", blocked.until_time)) | alternatives
    return _of_replaced_primaries(known, action) | blocked.advice  # The dry run assumes that a rescue succeeds.


def _of_replaced_primaries(known: DecisionInput, action: Action) -> Advice:
    """Return how to keep what only a replaced primary has of a failed one; nothing if there is no such server."""
    primary, is_failover = known.cluster.primary, action.kind is not None and action.kind.counts_as_promotion
    holders = evidence.ahead_of_replicas(known) if is_failover and primary and primary.key == action.server else []
    return of_missing_replica(known, holders)[1] if holders else NO_ADVICE


def _of_loss(known: DecisionInput, action: Action) -> Advice:
    """Return how an operator avoids or accepts the loss for which a failover is refused."""
    start = _revival(known, action.server)
    if acceptance := _acceptance_of_loss(known, action.server):
        return start | Advice.of(*acceptance)
    recover = advised.recover(action.server).that(gives_up="what no replica has")
    forced = (
        rehearsed.recovery(known, action.finding, recover)
        if action.is_reported
        else rehearsed.failover(known, action.server)
    )
    replicas = NO_ADVICE if action.row is Row.OTHER_SERVER else by_hand("start its silent replicas")
    return start | replicas | forced


def _demotion(server: InstanceKey) -> Advice:
    demote = advised.read_only(server, on=True).that(gives_up="what only that server has")
    return Advice.of(demote) | Advice.of(advised.split(server))


def _of_refused_adoption(known: DecisionInput, server: InstanceKey) -> Advice:
    """Return the choice between a promoted member and the others. Its demotion comes first if that loses nothing."""
    promoted = known.cluster.member_at(server)
    if promoted is None:
        return _demotion(server)
    adoption = rehearsed.adoption(known, promoted)
    if any(promoted.compared_with(member) == Same() for member in evidence.ahead_of(promoted, known)):
        demote = advised.read_only(server, on=True).that("undoes its promotion, which loses nothing")
        return Advice.of(demote) | adoption | Advice.of(advised.split(server))
    return adoption | _demotion(server)


def _of_refused_reopening(known: DecisionInput, holders: Sequence[Member]) -> Advice:
    """Return the choice between a read-only primary and the members that have what it lacks."""
    best = _most_complete(holders)[0]
    names = ", ".join(str(holder.key) for holder in holders)
    promotion = rehearsed.failover(known, known.primary.key) or rehearsed.adoption(known, best)
    return promotion | by_hand(f"back up and stop {names}, which gives up what {known.primary.key} lacks")


def _of_other_writer(known: DecisionInput, action: Action) -> Advice:
    for server in known.cluster.servers:
        if server.takes_writes and server.key != action.server and server.group is None:
            return _demotion(server.key)
    return by_hand("decide which server is the primary, and make the others read-only")


def _of_standby(known: DecisionInput, action: Action, plan: Plan) -> Advice:
    """Return the advice for a failover for which only a standby is left; none for any other refusal."""
    banned = {candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.STANDBY}
    successor = next((server for server in known.cluster.responding if server.key in banned), None)
    if successor is None or plan.refusal is not PlanRefusal.NO_PROMOTION_CANDIDATE:
        return NO_ADVICE
    request = advised.failover(action.server, successor.record.subcluster)
    promotion = Advice.of(request.that("promotes the standby, and states the loss"))
    requested = known.rehearse(RecoveryKind.FORCED_FAILOVER, action.server, successor.key)
    if requested.successor is None:
        promotion = promotion.after(
            *_acceptance_of_loss(known, action.server) or [rehearsed.obstacle(requested.refusal_reason)]
        )
    return _return_of_data(known, action.server) | promotion


def of_refusal(known: DecisionInput, action: Action, plan: Plan) -> Closed:
    """Return the blocker of a procedure whose dry run is a refusal."""
    reason = why_refused(plan)
    if action.row is Row.ADOPT and action.target is not None:
        advice = _of_refused_adoption(known, action.target)
        return Closed(BlockerKind.NOT_ACTIONABLE, f"{action.target} cannot be adopted ({reason})", advice)
    if _why_loss_refused(plan):
        reason = reason if action.is_reported else f"{action.finding.description}, but {reason}"
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, _of_loss(known, action))
    if advice := _of_standby(known, action, plan) or _of_replaced_primaries(known, action):
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, advice)
    reopens = action.kind in (RecoveryKind.RESTARTED_PRIMARY, RecoveryKind.READ_ONLY_PRIMARY)
    if plan.refusal is PlanRefusal.NOT_ENABLED:
        advice = (
            rehearsed.writes(known, action.server) if reopens else by_hand("enable it in the policy", "recover by hand")
        )
        return Closed(BlockerKind.POLICY, reason, advice)
    if action.kind is not None and action.kind.attaches:
        attach = rehearsed.rebuild if action.kind is RecoveryKind.REBUILD else rehearsed.attachment
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, attach(known, action.server))
    if plan.refusal is PlanRefusal.PRIMARY_NOT_UNIQUE:
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, _of_other_writer(known, action))
    if reopens and (holders := evidence.ahead_of_primary(known)):
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, _of_refused_reopening(known, holders))
    return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, _of_no_candidate(action.server))


def why_refused(plan: Plan) -> str:
    """Return the cause of a refusal for a blocker or a condition, which has its own advice and names no candidate."""
    if _has_only_standbys(plan):
        return "only a standby is left, which is promoted only by request"
    if {candidate.refusal for candidate in plan.candidates} == {Refusal.UNREACHABLE}:
        return f"no replica of {plan.failed} responds"
    return _why_loss_refused(plan) or plan.refusal_reason


def _why_loss_refused(plan: Plan) -> str:
    return next((candidate.reason for candidate in plan.candidates if candidate.refusal is Refusal.LOSS), "")


def _has_only_standbys(plan: Plan) -> bool:
    return {candidate.refusal for candidate in plan.candidates} - {Refusal.UNREACHABLE} == {Refusal.STANDBY}


def of_rehearsal(situation: Situation, plan: Plan) -> Advice:
    """Return the advice for a failover that would be refused, while the primary still works."""
    if _has_only_standbys(plan):
        return by_hand("start or add a replica outside the standby")
    if not _why_loss_refused(plan):
        return _of_no_candidate(situation.failed)
    if situation.policy.is_strict or situation.primary.semi_sync.source_enabled:
        if any(server.reading.has_failed for server in situation.servers):
            return by_hand("start the replicas that are down; one that has just started counts after a few seconds")
        return by_hand("wait a few seconds if a replica has just started; else check that each one is monitored")
    return by_hand("set a strict durability, or relax the loss rule")


def of_missing_acknowledger(cluster: Cluster, failover: Plan) -> Advice:
    """Return the move of an indirect replica that would acknowledge before and after a failover, if any."""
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
        if not plan_change(
            ChangeContext(cluster, ChangeRequest(ChangeKind.RELOCATE, replica.key, primary))
        ).refusal_reason:
            return Advice.of(advised.relocate(replica.key, primary).that("lets it acknowledge"))
    return NO_ADVICE


def _of_no_candidate(primary: InstanceKey) -> Advice:
    return by_hand(
        f"repair or add a replica, or change the policy;"
        f" `primacy failover {primary} --if-failed --plan` shows each replica"
    )


def planned(plan: Plan | None) -> str:
    """Return what the mode `advise` adds to a blocker; None: no recovery exists."""
    if plan is None:
        return "and no recovery exists for it"
    if plan.successor is None:
        return f"the recovery is also impossible at the moment: {plan.refusal_reason}"
    return f"planned: {plan.kind.value} to {plan.successor}, loss {plan.loss.state.value}"
