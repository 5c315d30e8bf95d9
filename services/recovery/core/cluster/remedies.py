"""Why the decision waits, and what an operator can do; each function returns the reason and the remedy. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from services.recovery.core.cluster.cluster import FORKED
from services.recovery.core.cluster.decision import Action, DecisionInput, Row
from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.registry_gates import Closed
from services.recovery.core.cluster.situation import instance_of
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.plan import Plan, PlanRefusal, Refusal
from services.recovery.core.model.step import RecoveryKind
from services.shared.mysql.extra_transactions import Comparison, Has, Unknown
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.key import InstanceKey
from services.shared.topology.remedy import durability_command, return_without_gtids
from services.shared.topology.role import Role


def of_rivals(known: DecisionInput) -> tuple[str, str]:
    """Compare the primary with the members that contest it. The first advice keeps the best one: see `_best_first`."""
    primary, contenders = known.primary, known.cluster.contenders
    if silent := [member for member in contenders if member.is_absent]:
        without_it = f"`primacy failover {primary.key}` promotes another replica"
        if primary.reading is not None or len(silent) < len(contenders):
            without_it = f"if it is permanently gone: `primacy forget {silent[0].key}`"
        return f"{silent[0].key} may have been promoted, and does not respond", f"start it; or {without_it}"

    reason = "; ".join(_rivalry(rival, primary) for rival in contenders)
    if primary.takes_writes and not any(rival.takes_writes for rival in contenders):
        return reason, f"{_rebuild(contenders[0])}; or {_split(contenders[0].key)}"
    responding = [member for member in (primary, *contenders) if not member.is_absent]
    writers = [member for member in responding if member.takes_writes]
    # A read-only rival cannot be adopted beside a writer.
    choices = [member for member in responding if member is primary or member in (writers or responding)]
    adoptions = (_adoption(member, primary) for member in _best_first(choices, known))
    return reason, "; or ".join((*adoptions, *(_split(rival.key) for rival in contenders)))


def _rivalry(rival: Member, primary: Member) -> str:
    how = "was promoted by hand" if rival.takes_writes else "may have been promoted"
    beside = f", and the primary {primary.key} takes writes too" if rival.takes_writes and primary.takes_writes else ""
    has, lacks = _amount(rival.compared_with(primary)), _amount(primary.compared_with(rival))
    return f"{rival.key} {how}{beside} ({rival.key} has {has} that {primary.key} lacks, and lacks {lacks})"


def _adoption(member: Member, primary: Member) -> str:
    opening = f", and `primacy read-only {member.key} off` opens it"
    is_closed = member.is_read_only and not (member is primary and primary.has_restarted)  # That one is reopened.
    return (
        f"`primacy adopt {member.key} --accept-loss` keeps it, and gives up what it lacks{opening if is_closed else ''}"
    )


def _best_first(members: Sequence[Member], known: DecisionInput) -> list[Member]:
    """Return members by the number of replicas that follow a writer, and then by how little they lack."""

    def followers(member: Member) -> int:
        replicas = known.cluster.snapshot.direct_replicas(member.key) if member.takes_writes else ()
        return sum(replica.reading.last_check_valid and replica.replicating for replica in replicas)

    return sorted(_most_complete(members), key=followers, reverse=True)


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


def of_missing_replica(primary: Member, candidates: Sequence[Member]) -> tuple[str, str]:
    best = _most_complete(candidates)[0]
    reset = f"`primacy replication reset {best.key}`, then " if best.reading and best.reading.sources else ""
    return (
        f"{primary.key} has failed, and no replica with all its data responds",
        f"start it with its data at this address, or one of its replicas; if they are permanently gone: {reset}"
        f"`primacy adopt {best.key} --accept-loss` gives up what {best.key} lacks, and"
        f" `primacy read-only {best.key} off` opens it",
    )


def of_unreachable_replicas(primary: Member, replicas: Sequence[Member]) -> tuple[str, str]:
    names = ", ".join(str(server.key) for server in replicas)
    return (
        f"{primary.key} has restarted without transactions that it had, and {names} may have them",
        f"start {names}; or `primacy forget {replicas[0].key}` gives up what only that server has",
    )


def of_rebuild(server: Member) -> tuple[str, str]:
    if server.other_server is not None:
        return f"{server.key} has returned without the data that it had as the primary", _rebuild(server)
    if server.role is Role.COPYING:
        return f"a copy to {server.key} was not completed", f"`primacy rebuild {server.key}` copies it again"
    if server.instance is not None and server.instance.allows_anonymous:
        return f"{server.key} may have transactions that the primary lacks", return_without_gtids(server.key)
    return f"the data of {server.key} differs from that of the primary", _rebuild(server)


def of_fork(server: Member, primary: Member) -> tuple[str, str]:
    is_noted = primary.instance is None or primary.instance.rewind is None
    noted = "" if is_noted else f"`primacy acknowledge --rewind {primary.key} --reason WHY`, and "
    return (
        f"{server.key} cannot be compared: {FORKED}",
        f"back it up; then {noted}`primacy rebuild {server.key}` replaces its data, and gives up the rows that differ",
    )


def _rebuild(server: Member) -> str:
    return f"`primacy rebuild {server.key}` exports what the primary lacks, and replaces its data"


def _split(server: InstanceKey) -> str:
    return f"`primacy split {server} --name NEW` keeps it as a cluster of its own"


def _of_loss(policy: Policy, action: Action, scope: str) -> str:
    """Return how an operator accepts the loss for which a failover is refused."""
    start, is_strict = f"start {action.server} with its data", policy.durability and policy.durability.is_strict
    warning = ""
    if is_strict:
        accept = durability_command(scope, "async")
    elif policy.loss_rule is not LossRule.AVAILABILITY_FIRST:
        accept = f"`primacy policy set {scope} --loss availability-first --reason WHY`"
        if policy.fence_required:  # No policy may have both.
            accept = f"`primacy policy set {scope} --loss availability-first --no-fence --reason WHY`"
            warning = f", and promotes without a fence: first make sure that {action.server} takes no writes"
    elif action.row is Row.OTHER_SERVER:
        accept = f"`primacy failover {action.server}`"
    else:
        start = f"start {action.server} or its silent replicas"
        accept = f"`primacy {'recover' if action.is_reported else 'failover'} {action.server}`"
    return f"{start}; or {accept} gives up what no replica has{warning}"


def _of_other_writer(known: DecisionInput, action: Action) -> str:
    for server in known.cluster.servers:
        if server.takes_writes and server.key != action.server and server.group is None:
            return f"`primacy read-only {server.key} on` gives up what only that server has; or {_split(server.key)}"
    return "decide which server is the primary, and make the others read-only"


def _of_attachment(known: DecisionInput, action: Action) -> str:
    situation, cure = known.situation(action.server), "remove the cause"
    wanted = instance_of(situation.snapshot, action.target).version_numbers if action.target is not None else ()
    if () < situation.primary.version_numbers < wanted and not situation.policy.lower_replica_version_allowed:
        cure = f"upgrade {action.server} to version {'.'.join(map(str, wanted))}, that of the primary"
    return f"{cure}; it then returns automatically"


def _of_standby(known: DecisionInput, action: Action, plan: Plan) -> str:
    """Return the remedy for a failover for which only a standby is left; empty for any other refusal."""
    banned = {candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.STANDBY}
    standby = next((server.record.subcluster for server in known.cluster.responding if server.key in banned), "")
    if not standby or plan.refusal is not PlanRefusal.NO_PROMOTION_CANDIDATE:
        return ""
    return (
        f"start {action.server} with its data, or one of its replicas;"
        f" or `primacy failover {action.server} --to {standby}` promotes the standby, and states the loss"
    )


def of_refusal(known: DecisionInput, action: Action, plan: Plan) -> Closed:
    """Return the blocker of a procedure whose dry run is a refusal."""
    reason = plan.refusal_reason
    if action.row is Row.ADOPT and action.target is not None:
        remedy = (
            f"`primacy adopt {action.target} --accept-loss` keeps it, and gives up what it lacks; or"
            f" `primacy read-only {action.target} on` gives up what only it has; or {_split(action.target)}"
        )
        return Closed(BlockerKind.NOT_ACTIONABLE, f"{action.target} cannot be adopted: {reason}", remedy)
    if any(candidate.refusal is Refusal.LOSS for candidate in plan.candidates):
        reason = reason if action.is_reported else f"{action.finding.description}; {reason}"
        scope = known.cluster.snapshot.scope_argument(action.finding.cluster_id)
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, _of_loss(known.cluster.policy, action, scope))
    if action.kind is RecoveryKind.RESTARTED_PRIMARY and plan.refusal is PlanRefusal.NOT_ENABLED:
        return Closed(BlockerKind.POLICY, reason, f"`primacy read-only {action.server} off`")
    if remedy := _of_standby(known, action, plan):
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, remedy)
    if plan.refusal is PlanRefusal.NOT_ENABLED:
        return Closed(BlockerKind.POLICY, reason, "enable it in the policy (`primacy policy show`); or recover by hand")
    if action.kind is not None and action.kind.attaches:
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, _of_attachment(known, action))
    if plan.refusal is PlanRefusal.PRIMARY_NOT_UNIQUE:
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, _of_other_writer(known, action))
    remedy = f"repair or add a replica, or change the policy; `primacy plan {action.server}` shows each replica"
    return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, remedy)


def advice(plan: Plan | None) -> str:
    """Return what the mode `advise` adds to a blocker; None: no recovery exists."""
    if plan is None:
        return "and no recovery exists for it"
    if plan.successor is None:
        return f"the recovery is also impossible at the moment: {plan.refusal_reason}"
    return f"planned: {plan.kind.value} to {plan.successor}, loss {plan.loss.state.value}"
