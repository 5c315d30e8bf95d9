"""Gives the replicas of a dead intermediate primary or group member another source, without a promotion. Pure.

The replicas of an intermediate primary are re-pointed in this order: to a sibling of the dead server in its data
centre; to the best of the remaining replicas; to a sibling elsewhere; and finally, including that best replica, to the
nearest healthy server above the dead one. Unreachable replicas cannot be moved and do not affect the others.

A replication group elects its own primary. The asynchronous replicas of a dead member are re-pointed to another online
member: secondaries before the primary, which has more load, then by endpoint. A replica that cannot use one member
tries the next.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from services.recovery.core.candidates.choice import PREFERRED, choose_source, near, ranked
from services.recovery.core.candidates.eligibility import why_banned, why_no_source
from services.recovery.core.cluster.situation import Situation, instance_of, silence, unreadable
from services.recovery.core.model.plan import (
    CandidateVerdict,
    Loss,
    LossState,
    Plan,
    PlanRefusal,
    PromotionCandidate,
    Refusal,
)
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.core.procedures.refusals import refused
from services.recovery.core.procedures.repoint import can_match, why_orphan_cannot_move
from services.recovery.core.procedures.run import Procedure, Run, Together, execute
from services.recovery.core.servers.positions import executed, held, missing, received, received_position
from services.recovery.core.servers.replicate_from import why_not_replicate_from
from services.recovery.core.steps.repoint import repoint_step
from services.recovery.core.steps.verify import VerifyCommand, verify_step
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import GroupMemberRole, GroupMemberState

_ATTEMPTS: Final = {StepState.FAILED: 2, StepState.UNKNOWN: 4}
"""Re-points with this result after which a replica is lost. An unknown result may only mean a change of the leader."""
NO_LOSS = Loss(
    LossState.PROVEN_NONE, "", "no server is promoted; the new source has all transactions that its replicas lack"
)


def relocate(run: Run) -> Procedure[None]:
    """Re-point the replicas; one that does not replicate from its new source is planned once more without it."""
    candidates = {candidate.instance: candidate for candidate in run.recovery.candidates}
    while (plan := plan_relocation(_situation(run))).steps:
        run.plan = plan
        candidates |= {candidate.instance: candidate for candidate in plan.candidates}
        successor = run.recovery.successor if _moved(run) else plan.successor
        run.update(successor=successor, candidates=tuple(candidates.values()), loss=plan.loss)
        moves = [replace(step, number=0, source=step.source or plan.successor) for step in plan.steps]
        run.record_choice(plan.successor, "; ".join(f"{step.instance} replicates from {step.source}" for step in moves))
        yield Together(moves)

    moved, attempts = _moved(run), _newest_repoints(run)
    if not moved:
        errors = "; ".join(f"{key}: {step.error}" for key, step in sorted(attempts.items()) if step.error)
        run.accept(replace(plan, refusal_reason=errors or plan.refusal_reason))

    replicas = {*attempts, *(replica.key for replica in _orphans(run.situation()))}
    lost = sorted(replicas - moved.keys())
    for key in sorted(attempts.keys() - moved.keys()):
        reason = f"lost: could not be re-pointed: {attempts[key].error}"
        candidates[key] = PromotionCandidate(key, CandidateVerdict.REFUSED, reason=reason)
    run.update(candidates=tuple(candidates.values()), lost_replicas=tuple(lost))
    verified = yield from execute(VerifyCommand(verify_step(None), followers=run.servers(sorted(moved))))
    run.end(RecoveryState.SUCCEEDED if verified.done and not lost else RecoveryState.SUCCEEDED_WITH_LOSSES)


def _orphans(situation: Situation) -> list[Instance]:
    """Return the replicas that need another source. A primary keeps the channel from its dead co-primary."""
    return [replica for replica in situation.replicas if not (replica.co_primary and replica.leads)]


def _newest_repoints(run: Run) -> dict[InstanceKey, Step]:
    return {step.instance: step for step in run.recovery.steps if step.kind is StepKind.REPOINT and step.instance}


def _moved(run: Run) -> dict[InstanceKey, InstanceKey]:
    """Return the source of each moved replica, including those that a former leader moved and did not record."""
    return {
        key: step.source
        for key, step in _newest_repoints(run).items()
        if step.source is not None
        if step.state is StepState.DONE or (step.state is StepState.UNKNOWN and step.source in run.server(key).sources)
    }


def _situation(run: Run) -> Situation:
    """Return the input of the next plan: with the completed moves, and without the servers at which moves failed."""
    failed, moved, changed = run.recovery.failed, _moved(run), []
    for key, source in moved.items():
        channels = (
            channel.from_source(source) if channel.source == failed else channel for channel in run.server(key).channels
        )
        changed.append(replace(run.server(key), channels=tuple(channels)))
    for key, step in _newest_repoints(run).items():
        attempt_count = sum(other.instance == key and other.state is step.state for other in run.recovery.steps)
        if step.state in _ATTEMPTS and attempt_count >= _ATTEMPTS[step.state]:
            changed.append(unreadable(run.server(key), f"could not be re-pointed: {step.error}"))
        elif step.state is StepState.FAILED and step.source is not None:
            changed.append(unreadable(run.server(step.source), f"{key} did not replicate from it: {step.error}"))
    return replace(run.situation(), cluster=replace(run.cluster, snapshot=run.snapshot.with_instances(changed)))


def plan_relocation(situation: Situation) -> Plan:
    is_in_group = situation.kind is RecoveryKind.DEAD_GROUP_MEMBER
    return plan_group_member(situation) if is_in_group else plan_intermediate(situation)


@dataclass(slots=True)
class Moves:
    """The new source of each replica, filled step by step.

    Attributes:
        why_not: The last reason why a remaining replica could not be moved.
    """

    left: list[Instance]
    sources: dict[InstanceKey, InstanceKey] = field(default_factory=dict)
    why_not: dict[InstanceKey, str] = field(default_factory=dict)

    def all_to(self, situation: Situation, target: Instance) -> bool:
        """Assign a source to every remaining replica that can use it; return whether this completed the moves."""
        moved = False
        for replica in tuple(self.left):
            why = why_orphan_cannot_move(situation, replica, target)
            if why:
                self.why_not[replica.key] = why
                continue
            self.sources[replica.key] = target.key
            self.left.remove(replica)
            moved = True
        return moved and not self.left


def plan_moves(
    situation: Situation, moves: Moves, successor: InstanceKey, weighed: Mapping[InstanceKey, PromotionCandidate]
) -> Plan:
    """Return the plan for these moves.

    Args:
        moves: The new sources; a replica without one is lost.
    """
    listed = dict(weighed)
    lost = [replica for replica in _orphans(situation) if replica.key not in moves.sources]
    by_key = {replica.key: replica for replica in situation.replicas}
    targets = {successor, *moves.sources.values()}
    for key in sorted(targets):
        entry = listed.get(key, PromotionCandidate(key, CandidateVerdict.ELIGIBLE, reason="takes over replicas"))
        verdict = CandidateVerdict.CHOSEN if key == successor else entry.verdict
        listed[key] = replace(entry, verdict=verdict)
    for replica in lost:
        why = moves.why_not.get(replica.key, f"it {silence(replica)}")
        listed[replica.key] = PromotionCandidate(replica.key, CandidateVerdict.REFUSED, reason=f"lost: {why}")
    steps = [_move_step(situation, by_key[key], source, successor) for key, source in sorted(moves.sources.items())]
    return situation.plan(
        successor,
        steps,
        NO_LOSS,
        candidates=ranked(tuple(listed.values())),
        lost_replicas=tuple(sorted(replica.key for replica in lost)),
        followers=tuple(sorted(moves.sources)),
    )


def _move_step(situation: Situation, replica: Instance, source: InstanceKey, successor: InstanceKey) -> Step:
    target, kept = instance_of(situation.snapshot, source), situation.kept_stopped(replica)
    matches = any(can_match(situation.cluster, replica, channel, target) for channel in replica.channels)
    return repoint_step(replica, situation.failed, source, successor, kept, matches=matches)


def plan_intermediate(situation: Situation) -> Plan:
    """Plan new sources for the replicas of a dead intermediate primary, as if it were dead now."""
    situation = replace(situation, cluster=situation.cluster.within_subcluster_of(situation.failed))
    failed = situation.subject
    above = _healthy_above(situation)
    siblings = _siblings(situation)
    listed = {sibling.key: _entry(sibling, situation) for sibling in siblings}
    reachable = [replica for replica in _orphans(situation) if replica.reading.last_check_valid]
    if not reachable:
        reason = f"{failed.key} has no {'replica that responds' if situation.replicas else 'replicas'}"
        return refused(situation, tuple(listed.values()), PlanRefusal.NO_REPLICAS, reason)
    sibling = _best_sibling([sibling for sibling in siblings if listed[sibling.key].refusal is None], failed)
    moves = Moves(reachable)
    successor = _resolve(situation, moves, sibling, above)
    if successor is None:
        reasons = "; ".join(f"{key}: {why}" for key, why in sorted(moves.why_not.items()))
        reason = f"no healthy server can take over its replicas ({reasons or 'it has no source and no sibling'})"
        return refused(situation, tuple(listed.values()), PlanRefusal.NOWHERE_TO_RELOCATE, reason)
    return plan_moves(situation, moves, successor, listed)


def _resolve(
    situation: Situation, moves: Moves, sibling: Instance | None, above: Instance | None
) -> InstanceKey | None:
    """Assign a source to every replica; return the server that replaces the dead one, or None."""
    here = sibling is not None and sibling.data_center == situation.subject.data_center
    if sibling is not None and here and moves.all_to(situation, sibling):
        return sibling.key
    leader = _regroup(situation, moves)
    if sibling is not None and not here and moves.all_to(situation, sibling):
        return sibling.key
    before = len(moves.left)
    if above is not None:
        moves.all_to(situation, above)
    if above is not None and len(moves.left) < before:
        return leader if leader in moves.sources else above.key
    # The others cannot be moved; replicas that already have a source keep it.
    return sibling.key if sibling is not None and sibling.key in moves.sources.values() else None


def _regroup(situation: Situation, moves: Moves) -> InstanceKey | None:
    """Re-point the remaining replicas to the best of them; return it if no other server was chosen before."""
    if len(moves.left) < 2:
        return None  # Orchestrator counts a single replica as its own leader, but no replica would replicate from it.
    best = choose_source(situation.subject, moves.left, situation.cluster).best
    if best is None:
        return None
    leader = best.candidate
    moves.sources.update(best.sources)
    moves.left = [replica for replica in moves.left if replica.key not in moves.sources]
    moves.why_not.update(best.lost)
    ahead = any(
        not why_not_replicate_from(replica, leader, situation.policy) for replica in moves.left if replica is not leader
    )
    return None if ahead else leader.key


def _healthy_above(situation: Situation) -> Instance | None:
    """Return the nearest server above the dead one that responds; None = none is known."""
    seen = {situation.failed}
    here = situation.subject
    while here.sources and here.sources[0] not in seen:
        here = instance_of(situation.snapshot, here.sources[0])
        seen.add(here.key)
        if here.reading.last_check_valid:
            return here
    return None


def _siblings(situation: Situation) -> list[Instance]:
    """Return the other replicas of the dead server's source: those with most replicas first, then the most advanced."""
    failed = situation.subject
    if not failed.sources:
        return []
    beside = [sibling for sibling in situation.snapshot.direct_replicas(failed.sources[0]) if sibling.key != failed.key]
    return sorted(
        beside,
        key=lambda sibling: (
            -_replica_count(sibling, situation),
            sum(_has_more(other, sibling) for other in beside),
            sibling.key,
        ),
    )


def _replica_count(instance: Instance, situation: Situation) -> int:
    return len(situation.snapshot.direct_replicas(instance.key))


def _has_more(one: Instance, other: Instance) -> bool:
    source = one.sources[0]
    more, less = received(one, source), received(other, source)
    if more is not None and less is not None and type(more) is type(less) and (more or less):
        return bool(missing(more, less)) and more.count() > less.count()
    ahead, behind = received_position(one, source), received_position(other, source)
    return ahead is not None and behind is not None and ahead.follows(behind)


def _entry(sibling: Instance, situation: Situation) -> PromotionCandidate:
    count = _replica_count(sibling, situation)
    reason = f"a sibling with {count} {'replica' if count == 1 else 'replicas'}"
    return PromotionCandidate.of(sibling.key, _why_no_place(sibling, situation), reason)


def _why_no_place(sibling: Instance, situation: Situation) -> tuple[Refusal, str] | None:
    failed = situation.subject
    if silent := silence(sibling):
        return Refusal.UNREACHABLE, f"it {silent}"
    if not sibling.replicating:
        return Refusal.NOT_REPLICATING, "one of its replication threads is not running"
    if unfit := why_no_source(sibling) or why_banned(sibling, situation.cluster):
        return unfit
    lacking = situation.cluster.may_lack_rows(sibling), situation.cluster.may_lack_rows(failed)
    if None not in lacking and lacking[0] != lacking[1]:
        return Refusal.FILTERS_DIFFER, f"its replication filters or its data drift differ from those of {failed.key}"
    return _why_behind(sibling, failed)


def _why_behind(sibling: Instance, failed: Instance) -> tuple[Refusal, str] | None:
    source = failed.sources[0]
    theirs, mine = executed(failed), received(sibling, source)
    if theirs is not None and mine is not None and type(theirs) is type(mine) and (theirs or mine):
        errant = held(failed, Instance(source, flavor=failed.flavor), ()).errant
        lacks = missing(missing(theirs, errant) if errant is not None else theirs, mine)
        return (Refusal.CANNOT_CATCH_UP, f"it lacks {lacks}, which {failed.key} had") if lacks else None
    ahead, behind = received_position(failed, source), received_position(sibling, source)
    if ahead is not None and behind is not None and ahead.follows(behind):
        return Refusal.CANNOT_CATCH_UP, f"it is behind {failed.key}"
    return None


def _best_sibling(siblings: Sequence[Instance], failed: Instance) -> Instance | None:
    """Return the first sibling that is preferred and near; else preferred; else near; else any."""
    preferred = [sibling for sibling in siblings if sibling.promotion_rule in PREFERRED]
    by_wish = (
        *(sibling for sibling in preferred if near(sibling, failed)),
        *preferred,
        *(sibling for sibling in siblings if near(sibling, failed)),
        *siblings,
    )
    return by_wish[0] if by_wish else None


def is_group_member(instance: Instance) -> bool:
    """Return whether an instance belonged to a replication group when last read, in whatever state."""
    return instance.group is not None and bool(instance.group.name)


def plan_group_member(situation: Situation) -> Plan:
    """Plan new sources for the replicas of a dead group member, as if it were dead now."""
    failed = situation.subject
    members = _other_members(situation)
    weighed = {member.key: _group_entry(member) for member in members}
    listed = tuple(weighed.values())
    reachable = [replica for replica in situation.replicas if replica.reading.last_check_valid]
    if not reachable:
        return refused(situation, listed, PlanRefusal.NO_REPLICAS, f"{failed.key} has no replica that responds")
    moves = Moves(reachable)
    for member in members:
        if weighed[member.key].refusal is None:
            moves.all_to(situation, member)
    if not moves.sources:
        return refused(situation, listed, PlanRefusal.NOWHERE_TO_RELOCATE, _why_nowhere(situation, members, moves))
    taken = set(moves.sources.values())
    successor = next(member.key for member in members if member.key in taken)
    return plan_moves(situation, moves, successor, weighed)


def _why_nowhere(situation: Situation, members: list[Instance], moves: Moves) -> str:
    if not is_group_member(situation.subject):
        return f"{situation.failed} is not known to be a member of a replication group"
    if not members:
        return f"no other member of the group of {situation.failed} is known"
    reasons = "; ".join(f"{key}: {why}" for key, why in sorted(moves.why_not.items()))
    return f"no other member of the group can take over its replicas ({reasons or 'none of them is a working member'})"


def _other_members(situation: Situation) -> list[Instance]:
    """Return the other members of the dead server's group, in order of preference."""
    group = situation.subject.group
    if group is None or not group.name:
        return []
    others = [
        instance
        for instance in situation.snapshot.instances.values()
        if instance.key != situation.failed and instance.group is not None and instance.group.name == group.name
    ]
    return sorted(others, key=lambda member: (_takes_writes(member), member.key))


def _takes_writes(member: Instance) -> bool:
    return member.group is not None and member.group.role is GroupMemberRole.PRIMARY


def _group_entry(member: Instance) -> PromotionCandidate:
    role = "the primary" if _takes_writes(member) else "a secondary"
    return PromotionCandidate.of(member.key, _why_not_in_group(member), f"{role} of the group")


def _why_not_in_group(member: Instance) -> tuple[Refusal, str] | None:
    if silent := silence(member):
        return Refusal.UNREACHABLE, f"it {silent}"
    assert member.group is not None
    if member.group.state is not GroupMemberState.ONLINE:
        return Refusal.NOT_REPLICATING, f"its state in the group is {member.group.state.value}"
    if not member.log_bin:
        return Refusal.NO_BINLOG, "its binary log is off"
    return None
