"""Why the decision waits, and what an operator can do; each function returns the reason and the remedy. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from services.recovery.core.cluster.decision import Action, Row
from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.members import Members
from services.recovery.core.cluster.registry_gates import Closed
from services.recovery.core.cluster.situation import instance_of
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.plan import Plan, PlanRefusal, Refusal
from services.recovery.core.model.step import RecoveryKind
from services.shared.mysql.gtid import GtidSet
from services.shared.registry.policy import LossRule, Policy
from services.shared.topology.key import InstanceKey
from services.shared.topology.remedy import durability_command, return_without_gtids
from services.shared.topology.role import Role


def of_two_writers(members: Members, primary: Member, rival: Member) -> tuple[str, str]:
    """Compare two writers. The first advice keeps the one with more replicas, then the one with more of its own."""
    of_rival, of_primary = rival.surplus(primary), primary.surplus(rival)
    reason = (
        f"{rival.key} was promoted by hand, and the primary {primary.key} takes writes too:"
        f" {rival.key} has {_amount(of_rival)} that {primary.key} lacks, and lacks {_amount(of_primary)}"
    )

    def weight(server: Member, own: GtidSet | None) -> tuple[int, int]:
        replicas = members.cluster.snapshot.direct_replicas(server.key)
        return sum(replica.reading.last_check_valid and replica.replicating for replica in replicas), _count(own)

    adopt = f"`primacy adopt {rival.key} --accept-loss` keeps it, and gives up what only {primary.key} has"
    demote = f"`primacy read-only {rival.key} on` keeps {primary.key}, and gives up what only {rival.key} has"
    first, second = (adopt, demote) if weight(rival, of_rival) > weight(primary, of_primary) else (demote, adopt)
    return reason, f"{first}; or {second}; or `primacy split {rival.key} --name NEW` keeps both, as two clusters"


def _count(transactions: GtidSet | None) -> int:
    return 0 if transactions is None else transactions.count()


def _amount(transactions: GtidSet | None) -> str:
    count = "an unknown number of" if transactions is None else str(transactions.count())
    return f"{count} {'transaction' if count == '1' else 'transactions'}"


def _most_complete(servers: Sequence[Member]) -> list[Member]:
    """Return servers in the order of how much they lack of each other; unknown counts as more than any number."""

    def lacking(server: Member) -> tuple[int, int, bool]:
        surpluses = [other.surplus(server) for other in servers if other is not server]
        return surpluses.count(None), sum(map(_count, surpluses)), bool(server.reading and server.reading.sources)

    return sorted(servers, key=lacking)


def of_missing_replica(primary: Member, candidates: Sequence[Member]) -> tuple[str, str]:
    best = _most_complete(candidates)[0]
    reset = f"`primacy replication reset {best.key}`, then " if best.reading and best.reading.sources else ""
    return (
        f"{primary.key} has failed, and no replica with all its data responds",
        f"start it with its data at this address, or one of its replicas; if they are permanently gone: {reset}"
        f"`primacy adopt {best.key} --accept-loss` gives up what {best.key} lacks, and"
        f" `primacy read-only {best.key} off` opens it",
    )


def of_doubtful_claims(primary: Member, claimed: Sequence[Member]) -> tuple[str, str]:
    names, first = " and ".join(str(server.key) for server in claimed), claimed[0].key
    if len(claimed) > 1:
        keys = [server.key for server in _most_complete([server for server in claimed if not server.is_silent])]
        adopt = (f"`primacy adopt {key} --accept-loss` keeps it, and gives up what it lacks" for key in keys)
        remedy = "; or ".join((*adopt, *map(_split, keys))) or "start them"
        return f"{names} may have been promoted", remedy
    without_it = f"`primacy failover {primary.key}` promotes another replica"
    if primary.reading is not None:
        without_it = f"if it is permanently gone: `primacy forget {first}`"
    return f"{first} may have been promoted, and does not respond", f"start it; or {without_it}"


def of_restarted_claim(primary: Member, claimed: Member) -> tuple[str, str]:
    return (
        f"{claimed.key} was promoted and has restarted read-only, with {_amount(claimed.surplus(primary))}"
        f" that {primary.key} lacks",
        f"`primacy adopt {claimed.key} --accept-loss` gives up what only {primary.key} has, and"
        f" `primacy read-only {claimed.key} off` opens it;"
        f" or `primacy forget {claimed.key}` gives up what only that server has",
    )


def of_unconfirmed_failure(primary: Member, claimed: Member) -> tuple[str, str]:
    return (
        f"{claimed.key} was promoted by hand, but the failure of {primary.key} is not confirmed",
        f"wait; or `primacy adopt {claimed.key} --accept-loss` gives up what only {primary.key} has",
    )


def of_unreachable_replicas(primary: Member, replicas: Sequence[Member]) -> tuple[str, str]:
    names = ", ".join(str(server.key) for server in replicas)
    return (
        f"{primary.key} has restarted without transactions that it had, and {names} may have them",
        f"start {names}; or `primacy forget {replicas[0].key}` gives up what only that server has",
    )


def of_demotion(primary: Member) -> tuple[str, str]:
    return (
        f"{primary.key} is read-only and has a stopped channel, but no server has replaced it",
        f"`primacy replication reset {primary.key}` removes that channel, and"
        f" `primacy read-only {primary.key} off` opens it",
    )


def of_rebuild(server: Member) -> tuple[str, str]:
    if server.role is Role.COPYING:
        return f"a copy to {server.key} was not completed", f"`primacy rebuild {server.key}` copies it again"
    if server.instance is not None and server.instance.allows_anonymous:
        return f"{server.key} may have transactions that the primary lacks", return_without_gtids(server.key)
    return f"the data of {server.key} differs from that of the primary", _rebuild(server)


def of_other_server(server: Member) -> tuple[str, str]:
    return f"{server.key} has returned without the data that it had as the primary", _rebuild(server)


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
    elif action.row is Row.FAILED and not action.is_reported:  # Another server has the address.
        accept = f"`primacy failover {action.server}`"
    else:
        start = f"start {action.server} or its silent replicas"
        accept = f"`primacy {'recover' if action.is_reported else 'failover'} {action.server}`"
    return f"{start}; or {accept} gives up what no replica has{warning}"


def _of_other_writer(members: Members, action: Action) -> str:
    for server in members.cluster.snapshot.members(members.cluster.cluster_id):
        if server.takes_writes and server.key != action.server and server.group is None:
            return f"`primacy read-only {server.key} on` gives up what only that server has; or {_split(server.key)}"
    return "decide which server is the primary, and make the others read-only"


def _of_attachment(members: Members, action: Action) -> str:
    situation, cure = members.state.situation(action.server), "remove the cause"
    wanted = instance_of(situation.snapshot, action.target).version_numbers if action.target is not None else ()
    if () < situation.primary.version_numbers < wanted and not situation.policy.lower_replica_version_allowed:
        cure = f"upgrade {action.server} to version {'.'.join(map(str, wanted))}, that of the primary"
    return f"{cure}; it then returns automatically"


def _of_standby(members: Members, action: Action, plan: Plan) -> str:
    """Return the remedy for a failover for which only a standby is left; empty for any other refusal."""
    banned = {candidate.instance for candidate in plan.candidates if candidate.refusal is Refusal.STANDBY}
    standby = next((server.record.subcluster for server in members.responding() if server.key in banned), "")
    if not standby or plan.refusal is not PlanRefusal.NO_PROMOTION_CANDIDATE:
        return ""
    return (
        f"start {action.server} with its data, or one of its replicas;"
        f" or `primacy failover {action.server} --to {standby}` promotes the standby, and states the loss"
    )


def of_refusal(members: Members, action: Action, plan: Plan) -> Closed:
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
        scope = members.cluster.snapshot.scope_argument(action.finding.cluster_id)
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, _of_loss(members.cluster.policy, action, scope))
    if action.kind is RecoveryKind.RESTARTED_PRIMARY and plan.refusal is PlanRefusal.NOT_ENABLED:
        return Closed(BlockerKind.POLICY, reason, f"`primacy read-only {action.server} off`")
    if remedy := _of_standby(members, action, plan):
        return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, remedy)
    if plan.refusal is PlanRefusal.NOT_ENABLED:
        return Closed(BlockerKind.POLICY, reason, "enable it in the policy (`primacy policy show`); or recover by hand")
    if action.kind is not None and action.kind.attaches:
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, _of_attachment(members, action))
    if plan.refusal is PlanRefusal.PRIMARY_NOT_UNIQUE:
        return Closed(BlockerKind.NOT_ACTIONABLE, reason, _of_other_writer(members, action))
    remedy = f"repair or add a replica, or change the policy; `primacy plan {action.server}` shows each replica"
    return Closed(BlockerKind.NO_PROMOTION_CANDIDATE, reason, remedy)


def advice(plan: Plan | None) -> str:
    """Return what the mode `advise` adds to a blocker; None: no recovery exists."""
    if plan is None:
        return "and no recovery exists for it"
    if plan.successor is None:
        return f"the recovery is also impossible at the moment: {plan.refusal_reason}"
    return f"planned: {plan.kind.value} to {plan.successor}, loss {plan.loss.state.value}"
