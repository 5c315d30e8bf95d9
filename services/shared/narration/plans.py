"""Says what a planned recovery or change would do and give up, and what acknowledging or cancelling one would."""

from collections.abc import Mapping, Sequence
from typing import Final

from primacy.advice.v1.impact_pb2 import Impact
from primacy.recovery.v1 import change_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.shared.narration.impact import (
    DATA,
    PROTECTION,
    WRITES,
    as_sentence,
    give_up,
    give_up_acknowledgers,
    gives_up_data,
)
from services.shared.narration.loss import count_transactions, describe_transactions
from services.shared.narration.recoveries import (
    CHANGES,
    FAILOVERS,
    name_procedure,
    narrate,
    summarize_change,
    summarize_plan,
)
from services.shared.topology.gtid import GtidSet
from services.shared.wording import first_few

_MAX_NAMES: Final = 5
_UNTIL_PROMOTION: Final = "It can be cancelled until the promotion begins; its changes are then rolled back."
_ROLLED_BACK: Final = "It can be cancelled; its changes are then rolled back."
_CANCELLATIONS: Final[Mapping[int, str]] = {
    **dict.fromkeys((*FAILOVERS, pb.RECOVERY_KIND_SWITCHOVER), _UNTIL_PROMOTION),
    pb.RECOVERY_KIND_REJOIN: "It can be cancelled until replication starts; the server then stays read-only.",
    pb.RECOVERY_KIND_REBUILD: "It can be cancelled, but once the copy has begun, the old data is gone:"
    " the server then stays detached, and needs another rebuild.",
}
_HEADLINES: Final[Mapping[int, str]] = {
    **dict.fromkeys(FAILOVERS, "Fail over from {server} to {successor}"),
    pb.RECOVERY_KIND_SWITCHOVER: "Switch over from {server} to {successor}",
    pb.RECOVERY_KIND_REJOIN: "Let {server} replicate from {successor} again",
    pb.RECOVERY_KIND_REBUILD: "Replace all data of {server} with a copy of {donor}",
}


def describe_goal_reached(state: str) -> Impact:
    """Return the plan of a request whose goal is reached already, as the clause `state` says."""
    return Impact(headline=f"Nothing to change: {state}", changes_nothing=True)


def describe_plan(plan: pb.Plan, *, is_cancellable: bool, loses_only_unacknowledged: bool) -> Impact:
    """Return the impact of a recovery.

    Args:
        loses_only_unacknowledged: It is proven that no client saw a transaction of the plan's loss committed.
    """
    if plan.refusal or not plan.successor:
        return Impact(headline=f"The {name_procedure(plan.kind)} of {plan.instance} is not possible")
    donor = next((step.source for step in plan.steps if step.kind == pb.STEP_KIND_COPY), plan.successor)
    headline = _HEADLINES.get(plan.kind, "").format(server=plan.instance, successor=plan.successor, donor=donor)
    impact = Impact(
        headline=headline or _capitalize(summarize_plan(plan)),
        warnings=[as_sentence(plan.warning)] if plan.warning else [],
        cancellable=is_cancellable,
        cancellation=_CANCELLATIONS.get(plan.kind, _ROLLED_BACK) if is_cancellable else "It cannot be cancelled.",
    )
    if plan.kind in FAILOVERS and plan.successor == plan.instance:
        impact.headline = f"Keep {plan.instance} as the primary"
    elif plan.kind in FAILOVERS or plan.kind == pb.RECOVERY_KIND_SWITCHOVER:
        _add_promotion(impact, plan, loses_only_unacknowledged=loses_only_unacknowledged)
    elif plan.kind == pb.RECOVERY_KIND_REBUILD:
        _add_erasure(impact, plan)
    elif plan.kind == pb.RECOVERY_KIND_RESTARTED_PRIMARY and plan.loss.state != pb.Loss.STATE_PROVEN_NONE:
        _add_loss(impact, plan)
    elif plan.kind == pb.RECOVERY_KIND_REJOIN and plan.loss.state == pb.Loss.STATE_UNKNOWN:
        impact.warnings.append(f"Its data may differ: {as_sentence(plan.loss.proof)}")
    if plan.closes_writes:
        give_up(
            impact, WRITES, "writer", f"{plan.instance} is writable now: it is made read-only, and its sessions end"
        )
    for replica in plan.lost_replicas:
        give_up(impact, PROTECTION, f"replica {replica}", f"{replica} is left behind, and does not replicate")
    give_up_acknowledgers(impact, plan.lost_protection)
    if plan.kind not in FAILOVERS and any(step.kind == pb.STEP_KIND_SUSPEND for step in plan.steps):
        give_up(impact, WRITES, "suspension", f"{plan.successor} is read-only until {plan.instance} can acknowledge")
    return impact


def add_switchover(impact: Impact, primary: str, successor: str) -> None:
    """Add a switchover to a plan; an empty `successor` is the replica that is best at that time."""
    impact.primary_changes.add(instance=primary, successor=successor)
    pause = f"Writes pause while {successor or 'the best replica'} takes over, and clients of {primary} must reconnect"
    give_up(impact, WRITES, f"switchover {primary}", pause)


def _add_promotion(impact: Impact, plan: pb.Plan, *, loses_only_unacknowledged: bool) -> None:
    if plan.kind == pb.RECOVERY_KIND_SWITCHOVER:
        add_switchover(impact, plan.instance, plan.successor)
    else:
        impact.primary_changes.add(instance=plan.instance, successor=plan.successor)
        give_up(impact, WRITES, "failover", f"Applications cannot write until {plan.successor} is promoted")
        others = {candidate.instance for candidate in plan.candidates} - {plan.successor}
        if not others:
            give_up(impact, PROTECTION, "replica", f"{plan.successor} has no replica until {plan.instance} rejoins")
    if plan.loss.state != pb.Loss.STATE_PROVEN_NONE and not loses_only_unacknowledged:
        _add_loss(impact, plan)
    elif plan.loss.provisional:
        impact.assurance = f"No data loss so far: {plan.instance} may still run, and is checked when it responds."
    else:
        impact.assurance = f"No data loss: {plan.successor} would have every acknowledged transaction."


def _add_loss(impact: Impact, plan: pb.Plan) -> None:
    loss, is_bounded = plan.loss, plan.loss.state == pb.Loss.STATE_BOUNDED
    if loss.gtid_set or is_bounded:
        count = count_transactions(loss.gtid_set)
        amount = f"{'up to ' if is_bounded and count else ''}{describe_transactions(loss.gtid_set)}"
        give_up(impact, DATA, "loss", f"Loses {amount} of {plan.instance}", count)
    if not is_bounded:
        which = "further" if loss.gtid_set else "the last"
        text = f"May lose {which} transactions of {plan.instance}: {loss.proof or 'the loss is unknown'}"
        give_up(impact, DATA, "unknown loss", text)


def _add_erasure(impact: Impact, plan: pb.Plan) -> None:
    give_up(impact, DATA, "data", f"Erases all data of {plan.instance}")
    if not any(step.kind == pb.STEP_KIND_EXPORT for step in plan.steps):
        return
    if errant := plan.loss.gtid_set:
        text = f"Exports {describe_transactions(errant)} that {plan.successor} lacks, and then erases them"
        give_up(impact, DATA, "errant", text, count_transactions(errant))
    if plan.loss.state == pb.Loss.STATE_UNKNOWN and plan.loss.doubt:
        give_up(impact, DATA, "rows", f"Rows that no export finds may be erased, so back it up: {plan.loss.doubt}")


def describe_change(change: pb.TopologyChange) -> Impact:
    """Return the impact of a topology change."""
    if change.refusal or not change.steps:
        return Impact(headline=_capitalize(summarize_change(change)))
    server, last_step = change.instance, change.steps[-1]
    is_reversible = all(step.undo_statements or not step.statements for step in change.steps)
    impact = Impact(
        headline=_capitalize(summarize_change(change))
        if change.kind in CHANGES
        else f"On {server}: {last_step.purpose}",
        cancellable=True,
        cancellation=_ROLLED_BACK if is_reversible else "It can be cancelled, but some steps are not rolled back.",
    )
    match change.kind:
        case change_pb2.CHANGE_KIND_SKIP_TRANSACTION:
            skip = change.steps[1].purpose  # It names the GTID, so a later conflict is another plan.
            give_up(impact, DATA, skip, f"{server} never applies that transaction, so its data may differ", 1)
        case change_pb2.CHANGE_KIND_RESET_REPLICA:
            text = f"Deletes the replication channel of {server}, with its password and its relay logs"
            give_up(impact, DATA, "channel", text)
        case change_pb2.CHANGE_KIND_PURGE_BINARY_LOGS:
            text = (
                f"Deletes binary logs of {server}, which a point-in-time recovery or a disconnected reader may need:"
                f" {last_step.purpose.partition(' ')[2]}"
            )
            give_up(impact, DATA, last_step.purpose, text)
        case change_pb2.CHANGE_KIND_INJECT_EMPTY if last_step.source:
            give_up(impact, DATA, last_step.purpose, f"The rows of these transactions stay on {server} alone")
    if gives_up_data(impact):
        impact.cancellation = "Once it has run, it cannot be undone."
    if change.closes_writes:
        give_up(impact, WRITES, "writes", f"Applications cannot write until you make {server} writable again")
    give_up_acknowledgers(impact, change.lost_protection)
    return impact


def describe_acknowledgement(count: int, recoveries: Sequence[pb.Recovery]) -> Impact:
    """Return the impact of acknowledging `count` recoveries, given one of them, and all that may have a loss."""
    if not count:
        return describe_goal_reached("no recovery is left to acknowledge")
    subject = f"{count} recoveries" if count > 1 else f"the {narrate(recoveries[0]).summary}"
    impact = Impact(
        headline=f"Acknowledge {subject}",
        warnings=["A recovery that is blocked by a cooldown or by the circuit breaker may then start at once."],
        cancellation="An acknowledgement cannot be withdrawn.",
    )
    losses: dict[str, list[pb.Recovery]] = {}  # A failover and the later fence of its server report the same loss.
    for recovery in recoveries:
        if (narrative := narrate(recovery)).may_have_lost or narrative.found_loss:
            losses.setdefault(recovery.instance, []).append(recovery)
    for server, reports in losses.items():
        harmless = GtidSet.recorded(*(report.extra.never_acknowledged for report in reports)).or_empty()
        listed = [report.loss.gtid_set for report in reports if report.loss.gtid_set]
        if not listed:
            give_up(impact, DATA, server, f"Accepts that the last transactions of {server} may be lost")
        elif (lost := GtidSet.recorded(*listed) - harmless) or not lost.is_known:
            gtids = str(lost) if lost.is_known else listed[0]
            text = f"Gives up {describe_transactions(gtids)} of {server}: primacy stops reporting them as lost"
            give_up(impact, DATA, server, text, count_transactions(gtids))
    return impact


def describe_cancellation(recovery: pb.Recovery, *, has_begun_copy: bool) -> Impact:
    """Return the impact of cancelling a running recovery."""
    server = recovery.instance
    impact = Impact(headline=f"Cancel the {name_procedure(recovery.kind)} of {server}")
    if has_begun_copy:
        text = f"The copy has begun, so the old data of {server} is not restored: it needs another rebuild"
        give_up(impact, DATA, "copy", text)
    if recovery.kind in (pb.RECOVERY_KIND_REBUILD, pb.RECOVERY_KIND_REJOIN):
        give_up(impact, PROTECTION, "replica", f"{server} may stay detached and read-only")
    elif recovery.kind in FAILOVERS:
        give_up(impact, WRITES, "failover", f"No replica is promoted, so writes depend on {server}")
    elif not recovery.HasField("change") or describe_change(recovery.change).cancellation == _ROLLED_BACK:
        impact.cancellation = "Its changes are rolled back."
    else:
        steps = [step.purpose for step in recovery.change.steps if step.statements and not step.undo_statements]
        impact.cancellation = f"Steps that have run may stay in effect: {first_few(steps, _MAX_NAMES)}."
    return impact


def _capitalize(summary: str) -> str:
    return summary[:1].upper() + summary[1:]
