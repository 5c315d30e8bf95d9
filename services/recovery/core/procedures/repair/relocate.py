"""Gives the replicas of a dead intermediate primary or group member another source, without a promotion. Pure.

An orphan is a replica of the dead server. Unreachable orphans cannot be moved, and do not affect the others. The
orphans of an intermediate primary are re-pointed to the first of these servers that they can use:

1. a sibling of the dead server in the same data centre;
2. the best of the remaining orphans, which itself still needs a source;
3. a sibling in another data centre;
4. the nearest healthy server above the dead server.

A replication group elects its own primary. The asynchronous replicas of a dead member are re-pointed to another online
member: secondaries before the primary, which has more load, then by endpoint. A replica that cannot use one member
tries the next.
"""

from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from typing import Final

from services.recovery.core.model.cluster.situation import Situation, as_unreachable, describe_unreachable, instance_of
from services.recovery.core.model.plan import (
    CandidateVerdict,
    Loss,
    LossState,
    Plan,
    PlanRefusal,
    PromotionCandidate,
    Refusal,
)
from services.recovery.core.model.servers.positions import classify_transactions, get_received, get_received_position
from services.recovery.core.model.servers.replicate_from import why_not_replicate_from
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.model.steps.repoint import repoint_step
from services.recovery.core.model.steps.verify import VerifyCommand, verify_step
from services.recovery.core.procedures.candidates.choice import PREFERRED, choose_source, is_near, rank_candidates
from services.recovery.core.procedures.candidates.eligibility import why_banned, why_no_source
from services.recovery.core.procedures.candidates.refusals import refuse_plan
from services.recovery.core.procedures.changes.repoint import can_match_commit_times, why_orphan_cannot_move
from services.recovery.core.procedures.run import Procedure, Run, Together, execute
from services.shared.topology.instance import Instance, responding
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import GroupMemberState

_MAX_ATTEMPTS: Final = {StepState.FAILED: 2, StepState.UNKNOWN: 4}
"""After this many re-points with the same result, a replica is lost. UNKNOWN gets more attempts, because it may only
mean that the leader changed."""
NO_LOSS = Loss(
    LossState.PROVEN_NONE, "", "no server is promoted; the new source has all transactions that its replicas lack"
)


def relocate_orphans(run: Run) -> Procedure[None]:
    """Re-point the orphans. If an orphan cannot replicate from its new source, plan again without that source."""
    candidates = {candidate.instance: candidate for candidate in run.recovery.candidates}
    while (plan := plan_relocation(_build_situation(run))).steps:
        run.plan = plan
        candidates |= {candidate.instance: candidate for candidate in plan.candidates}
        successor = run.recovery.successor if _find_completed_moves(run) else plan.successor
        run.update(successor=successor, candidates=tuple(candidates.values()), loss=plan.loss)
        moves = [replace(step, number=0, source=step.source or plan.successor) for step in plan.steps]
        run.record_choice(plan.successor, "; ".join(f"{step.instance} replicates from {step.source}" for step in moves))
        yield Together(moves)

    new_sources, attempts = _find_completed_moves(run), _find_newest_repoints(run)
    # The last plan has no steps, so it is a refusal, and `accept` raises `Abort`.
    if not new_sources:
        errors = "; ".join(f"{key}: {step.error}" for key, step in sorted(attempts.items()) if step.error)
        run.accept(replace(plan, refusal_reason=errors or plan.refusal_reason))

    replicas = {*attempts, *(replica.key for replica in _list_orphans(run.situation()))}
    lost_keys = sorted(replicas - new_sources.keys())
    for key in sorted(attempts.keys() - new_sources.keys()):
        reason = f"lost: could not be re-pointed: {attempts[key].error}"
        candidates[key] = PromotionCandidate(key, CandidateVerdict.REFUSED, reason=reason)
    run.update(candidates=tuple(candidates.values()), lost_replicas=tuple(lost_keys))
    verify_result = yield from execute(VerifyCommand(verify_step(None), followers=run.servers(sorted(new_sources))))
    run.end(RecoveryState.SUCCEEDED if verify_result.done and not lost_keys else RecoveryState.SUCCEEDED_WITH_LOSSES)


def _list_orphans(situation: Situation) -> list[Instance]:
    """Return the replicas that need another source. A primary keeps the channel from its dead co-primary."""
    return [replica for replica in situation.replicas if not (replica.co_primary and replica.leads)]


def _find_newest_repoints(run: Run) -> dict[InstanceKey, Step]:
    return {step.instance: step for step in run.recovery.steps if step.kind is StepKind.REPOINT and step.instance}


def _find_completed_moves(run: Run) -> dict[InstanceKey, InstanceKey]:
    """Return the new source of each moved replica, including moves whose result a former leader did not record."""
    return {
        key: step.source
        for key, step in _find_newest_repoints(run).items()
        if step.source is not None
        if step.state is StepState.DONE or (step.state is StepState.UNKNOWN and step.source in run.server(key).sources)
    }


def _build_situation(run: Run) -> Situation:
    """Return the input of the next plan. It shows the completed moves, and servers with failed moves as unreadable."""
    failed, new_sources, changed_servers = run.recovery.failed, _find_completed_moves(run), []
    for key, source in new_sources.items():
        channels = (
            channel.from_source(source) if channel.source == failed else channel for channel in run.server(key).channels
        )
        changed_servers.append(replace(run.server(key), channels=tuple(channels)))
    for key, step in _find_newest_repoints(run).items():
        # After a failed re-point, the next plan avoids the new source. After too many, it leaves out the replica.
        attempt_count = sum(
            other_step.instance == key and other_step.state is step.state for other_step in run.recovery.steps
        )
        if step.state in _MAX_ATTEMPTS and attempt_count >= _MAX_ATTEMPTS[step.state]:
            changed_servers.append(as_unreachable(run.server(key), f"could not be re-pointed: {step.error}"))
        elif step.state is StepState.FAILED and step.source is not None:
            changed_servers.append(
                as_unreachable(run.server(step.source), f"{key} did not replicate from it: {step.error}")
            )
    return replace(run.situation(), cluster=replace(run.cluster, snapshot=run.snapshot.with_instances(changed_servers)))


def plan_relocation(situation: Situation) -> Plan:
    is_in_group = situation.kind is RecoveryKind.DEAD_GROUP_MEMBER
    return plan_group_member(situation) if is_in_group else plan_intermediate(situation)


@dataclass(slots=True)
class Moves:
    """The new source of each replica, filled step by step.

    Attributes:
        why_not: The last reason why a remaining replica could not be moved.
        left: The replicas that have no new source yet.
    """

    left: list[Instance]
    sources: dict[InstanceKey, InstanceKey] = field(default_factory=dict)
    why_not: dict[InstanceKey, str] = field(default_factory=dict)

    def assign_source(self, situation: Situation, target: Instance) -> bool:
        """Assign a source to every remaining replica that can use it. Return whether this completed the moves."""
        has_moved_any = False
        for replica in tuple(self.left):
            move_refusal = why_orphan_cannot_move(situation, replica, target)
            if move_refusal:
                self.why_not[replica.key] = move_refusal
                continue
            self.sources[replica.key] = target.key
            self.left.remove(replica)
            has_moved_any = True
        return has_moved_any and not self.left


def plan_moves(
    situation: Situation, moves: Moves, successor: InstanceKey, candidates: Mapping[InstanceKey, PromotionCandidate]
) -> Plan:
    """Return the plan for these moves.

    Args:
        moves: The new sources. A replica without a new source is lost.
    """
    candidates_by_key = dict(candidates)
    lost_replicas = [replica for replica in _list_orphans(situation) if replica.key not in moves.sources]
    replicas_by_key = {replica.key: replica for replica in situation.replicas}
    targets = {successor, *moves.sources.values()}
    for key in sorted(targets):
        candidate = candidates_by_key.get(
            key, PromotionCandidate(key, CandidateVerdict.ELIGIBLE, reason="takes over replicas")
        )
        verdict = CandidateVerdict.CHOSEN if key == successor else candidate.verdict
        candidates_by_key[key] = replace(candidate, verdict=verdict)
    for replica in lost_replicas:
        move_refusal = moves.why_not.get(replica.key, f"it {describe_unreachable(replica)}")
        candidates_by_key[replica.key] = PromotionCandidate(
            replica.key, CandidateVerdict.REFUSED, reason=f"lost: {move_refusal}"
        )
    steps = [
        _move_step(situation, replicas_by_key[key], source, successor) for key, source in sorted(moves.sources.items())
    ]
    return situation.plan(
        successor,
        steps,
        NO_LOSS,
        candidates=rank_candidates(tuple(candidates_by_key.values())),
        lost_replicas=tuple(sorted(replica.key for replica in lost_replicas)),
        followers=tuple(sorted(moves.sources)),
    )


def _move_step(situation: Situation, replica: Instance, source: InstanceKey, successor: InstanceKey) -> Step:
    target, kept_stopped = instance_of(situation.snapshot, source), situation.get_threads_to_keep_stopped(replica)
    needs_match = any(can_match_commit_times(replica, channel, target) for channel in replica.channels)
    return repoint_step(replica, situation.failed, source, successor, kept_stopped, needs_match=needs_match)


def plan_intermediate(situation: Situation) -> Plan:
    """Plan new sources for the replicas of a dead intermediate primary, as if it were dead now."""
    situation = replace(situation, cluster=situation.cluster.within_subcluster_of(situation.failed))
    failed = situation.subject
    ancestor = _find_healthy_ancestor(situation)
    siblings = _list_siblings(situation)
    candidates = {sibling.key: _assess_sibling(sibling, situation) for sibling in siblings}
    reachable_orphans = responding(_list_orphans(situation))
    if not reachable_orphans:
        reason = f"{failed.key} has no {'replica that responds' if situation.replicas else 'replicas'}"
        return refuse_plan(situation, tuple(candidates.values()), PlanRefusal.NO_REPLICAS, reason)
    sibling = _choose_sibling([sibling for sibling in siblings if candidates[sibling.key].refusal is None], failed)
    moves = Moves(reachable_orphans)
    successor = _assign_sources(situation, moves, sibling, ancestor)
    if successor is None:
        reasons = "; ".join(f"{key}: {move_refusal}" for key, move_refusal in sorted(moves.why_not.items()))
        reason = f"no healthy server can take over its replicas ({reasons or 'it has no source and no sibling'})"
        return refuse_plan(situation, tuple(candidates.values()), PlanRefusal.NOWHERE_TO_RELOCATE, reason)
    return plan_moves(situation, moves, successor, candidates)


def _assign_sources(
    situation: Situation, moves: Moves, sibling: Instance | None, ancestor: Instance | None
) -> InstanceKey | None:
    """Assign sources in the module's order. Return the server that replaces the dead server, or None."""
    is_sibling_local = sibling is not None and sibling.data_center == situation.subject.data_center
    if sibling is not None and is_sibling_local and moves.assign_source(situation, sibling):
        return sibling.key
    best_orphan = _regroup_orphans(situation, moves)
    if sibling is not None and not is_sibling_local and moves.assign_source(situation, sibling):
        return sibling.key
    left_count = len(moves.left)
    if ancestor is not None:
        moves.assign_source(situation, ancestor)
    if ancestor is not None and len(moves.left) < left_count:
        # The best orphan replaces the dead server only if it has got a source itself.
        return best_orphan if best_orphan in moves.sources else ancestor.key
    # The others cannot be moved; replicas that already have a source keep it.
    return sibling.key if sibling is not None and sibling.key in moves.sources.values() else None


def _regroup_orphans(situation: Situation, moves: Moves) -> InstanceKey | None:
    """Assign the best remaining orphan as the source of the others.

    Return that orphan, or None if there is none or if another orphan is ahead of it.
    """
    if len(moves.left) < 2:
        return None  # A single orphan has no others to serve.
    best_outcome = choose_source(situation.subject, moves.left, situation.cluster).best
    if best_outcome is None:
        return None
    best_orphan = best_outcome.candidate
    moves.sources.update(best_outcome.sources)
    moves.left = [replica for replica in moves.left if replica.key not in moves.sources]
    moves.why_not.update(best_outcome.lost)
    # If an orphan is left although its settings would let it follow the best orphan, its position is the cause.
    is_another_ahead = any(
        not why_not_replicate_from(replica, best_orphan, situation.policy)
        for replica in moves.left
        if replica is not best_orphan
    )
    return None if is_another_ahead else best_orphan.key


def _find_healthy_ancestor(situation: Situation) -> Instance | None:
    """Return the nearest responding server above the dead server, or None if none is known."""
    visited_keys = {situation.failed}
    server = situation.subject
    while server.sources and server.sources[0] not in visited_keys:
        server = instance_of(situation.snapshot, server.sources[0])
        visited_keys.add(server.key)
        if server.responds:
            return server
    return None


def _list_siblings(situation: Situation) -> list[Instance]:
    """Return the dead server's siblings, sorted by number of replicas and then by position, highest first."""
    failed = situation.subject
    if not failed.sources:
        return []
    siblings = [
        sibling for sibling in situation.snapshot.direct_replicas(failed.sources[0]) if sibling.key != failed.key
    ]
    return sorted(
        siblings,
        key=lambda sibling: (
            -_count_replicas(sibling, situation),
            sum(_has_received_more(other, sibling) for other in siblings),
            sibling.key,
        ),
    )


def _count_replicas(instance: Instance, situation: Situation) -> int:
    return len(situation.snapshot.direct_replicas(instance.key))


def _has_received_more(replica: Instance, other: Instance) -> bool:
    """Return whether a replica is ahead of its sibling, by GTIDs if these are comparable, else by file position.

    Return False if neither is known.
    """
    source = replica.sources[0]
    own_gtids, other_gtids = get_received(replica, source), get_received(other, source)
    if (own_gtids | other_gtids).or_empty():
        return own_gtids.count() > other_gtids.count()
    own_position, other_position = get_received_position(replica, source), get_received_position(other, source)
    return own_position is not None and other_position is not None and own_position.follows(other_position)


def _assess_sibling(sibling: Instance, situation: Situation) -> PromotionCandidate:
    count = _count_replicas(sibling, situation)
    reason = f"a sibling with {count} {'replica' if count == 1 else 'replicas'}"
    return PromotionCandidate.of(sibling.key, _why_sibling_is_unfit(sibling, situation), reason)


def _why_sibling_is_unfit(sibling: Instance, situation: Situation) -> tuple[Refusal, str] | None:
    failed = situation.subject
    if silence_reason := describe_unreachable(sibling):
        return Refusal.UNREACHABLE, f"it {silence_reason}"
    if not sibling.replicating:
        return Refusal.NOT_REPLICATING, "one of its replication threads is not running"
    if refusal := why_no_source(sibling) or why_banned(sibling, situation.cluster):
        return refusal
    may_lack_rows = situation.cluster.may_lack_rows(sibling), situation.cluster.may_lack_rows(failed)
    if None not in may_lack_rows and may_lack_rows[0] != may_lack_rows[1]:
        return Refusal.FILTERS_DIFFER, f"its replication filters or its data drift differ from those of {failed.key}"
    return _why_sibling_is_behind(sibling, failed)


def _why_sibling_is_behind(sibling: Instance, failed: Instance) -> tuple[Refusal, str] | None:
    """Return why a sibling lacks transactions that the dead server had, apart from errant ones.

    GTID sets are compared if possible, and file positions otherwise. If neither is known, the result is None too:
    `why_orphan_cannot_move` still checks each move. The dead server must have a source.
    """
    source = failed.sources[0]
    failed_gtids, sibling_gtids = failed.executed_gtids, get_received(sibling, source)
    if (failed_gtids | sibling_gtids).or_empty():
        errant = classify_transactions(failed, Instance(source, flavor=failed.flavor), ()).errant
        missing_gtids = failed_gtids - errant - sibling_gtids
        return (Refusal.CANNOT_CATCH_UP, f"it lacks {missing_gtids}, which {failed.key} had") if missing_gtids else None
    failed_position, sibling_position = get_received_position(failed, source), get_received_position(sibling, source)
    if failed_position is not None and sibling_position is not None and failed_position.follows(sibling_position):
        return Refusal.CANNOT_CATCH_UP, f"it is behind {failed.key}"
    return None


def _choose_sibling(siblings: Sequence[Instance], failed: Instance) -> Instance | None:
    """Return the best sibling. A preferred promotion rule counts first, and nearness to the dead server second."""
    preferred = [sibling for sibling in siblings if sibling.promotion_rule in PREFERRED]
    ordered_siblings = (
        *(sibling for sibling in preferred if is_near(sibling, failed)),
        *preferred,
        *(sibling for sibling in siblings if is_near(sibling, failed)),
        *siblings,
    )
    return ordered_siblings[0] if ordered_siblings else None


def plan_group_member(situation: Situation) -> Plan:
    """Plan new sources for the replicas of a dead group member, as if it were dead now."""
    failed = situation.subject
    members = _list_other_members(situation)
    candidates_by_key = {member.key: _assess_group_member(member) for member in members}
    candidates = tuple(candidates_by_key.values())
    reachable_orphans = responding(situation.replicas)
    if not reachable_orphans:
        return refuse_plan(situation, candidates, PlanRefusal.NO_REPLICAS, f"{failed.key} has no replica that responds")
    moves = Moves(reachable_orphans)
    for member in members:
        if candidates_by_key[member.key].refusal is None:
            moves.assign_source(situation, member)
    if not moves.sources:
        return refuse_plan(
            situation, candidates, PlanRefusal.NOWHERE_TO_RELOCATE, _why_no_member_fits(situation, members, moves)
        )
    used_sources = set(moves.sources.values())
    successor = next(member.key for member in members if member.key in used_sources)
    return plan_moves(situation, moves, successor, candidates_by_key)


def _why_no_member_fits(situation: Situation, members: list[Instance], moves: Moves) -> str:
    if not situation.subject.is_group_member:
        return f"{situation.failed} is not known to be a member of a replication group"
    if not members:
        return f"no other member of the group of {situation.failed} is known"
    reasons = "; ".join(f"{key}: {move_refusal}" for key, move_refusal in sorted(moves.why_not.items()))
    return f"no other member of the group can take over its replicas ({reasons or 'none of them is a working member'})"


def _list_other_members(situation: Situation) -> list[Instance]:
    """Return the other members of the dead server's group, in order of preference."""
    group = situation.subject.group
    if group is None or not group.name:
        return []
    others = [
        instance
        for instance in situation.snapshot.instances.values()
        if instance.key != situation.failed and instance.group is not None and instance.group.name == group.name
    ]
    return sorted(others, key=lambda member: (member.is_group_primary, member.key))


def _assess_group_member(member: Instance) -> PromotionCandidate:
    role = "the primary" if member.is_group_primary else "a secondary"
    return PromotionCandidate.of(member.key, _why_member_is_unfit(member), f"{role} of the group")


def _why_member_is_unfit(member: Instance) -> tuple[Refusal, str] | None:
    if silence_reason := describe_unreachable(member):
        return Refusal.UNREACHABLE, f"it {silence_reason}"
    assert member.group is not None
    if member.group.state is not GroupMemberState.ONLINE:
        return Refusal.NOT_REPLICATING, f"its state in the group is {member.group.state.value}"
    if not member.has_binary_log:
        return Refusal.NO_BINLOG, "its binary log is off"
    return None
