"""Advice for a cluster in which a server besides the primary takes writes, or may have taken some. Pure."""

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.situation import instance_of, list_sources_above
from services.recovery.core.rules.advice import dry_runs, rejoin
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.core.rules.decision import evidence
from services.recovery.core.rules.decision.decision import Action, DecisionInput
from services.shared.advice.advice import NO_ADVICE, Advice, Cost, by_hand
from services.shared.mysql.extra_transactions import Comparison, Has, Same, Unknown
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

_SPLIT_BRAIN: Final = "this is a split brain"


def explain_rivals(inputs: DecisionInput) -> tuple[str, Advice]:
    """Return the reason and the advice if other members compete with the primary. There must be at least one.

    - A rival does not respond: start it, or go on without it.
    - Only the primary takes writes: rebuild the first rival.
    - Otherwise: adopt one of the servers as the primary. The best choice comes first among adoptions of equal cost.

    In the last two cases, a split is offered too. It comes first if a rival looks like the primary of a new cluster.
    """
    primary, contenders = inputs.primary, inputs.cluster.contenders
    if silent := [member for member in contenders if member.is_absent]:
        if primary.reading is not None or len(silent) < len(contenders):
            without_it = dry_runs.advise_forget(silent[0].key)
        else:
            failover = dry_runs.advise_failover(inputs, primary.key).when("it is permanently gone")
            without_it = failover or dry_runs.advise_forget(silent[0].key)
        start = Advice.of(dry_runs.build_start_step(silent[0]))
        return (
            f"{silent[0].key} may have been promoted earlier and have newer writes, but it does not respond",
            start | without_it,
        )

    reason = "; ".join(_describe_rival(rival, primary) for rival in contenders)
    branches = [rival.reading for rival in contenders if rival.reading and _may_be_new_cluster(rival.reading, inputs)]
    splits = [_advise_split(top, inputs) for top in branches]
    if primary.takes_writes and not any(rival.takes_writes for rival in contenders):
        rebuild = rejoin.advise_rebuild(inputs, contenders[0].key)
        if splits:
            return reason, reduce(or_, (*splits, rebuild.when(_SPLIT_BRAIN)))
        return reason, rebuild | Advice.of(advised.split(contenders[0].key))
    responding = [member for member in (primary, *contenders) if not member.is_absent]
    writers = [member for member in responding if member.takes_writes]
    # A read-only rival cannot be adopted beside a writer.
    choices = [member for member in responding if member is primary or member in (writers or responding)]
    adoptions = {member.key: dry_runs.advise_adoption(inputs, member) for member in _rank_for_adoption(choices, inputs)}
    if splits:
        chosen = (advice.when(f"{_SPLIT_BRAIN}, and you keep the data of {key}") for key, advice in adoptions.items())
        return reason, reduce(or_, (*splits, *chosen))
    return reason, reduce(or_, (*adoptions.values(), *(Advice.of(advised.split(rival.key)) for rival in contenders)))


def advise_possible_new_cluster(server: Instance, inputs: DecisionInput) -> Advice:
    """Advise on a server whose branch may have been separated on purpose, to serve as a new cluster."""
    cluster = inputs.cluster
    chain = (
        instance_of(cluster.snapshot, key) for key in (server.key, *list_sources_above(cluster.snapshot, server.key))
    )
    top = next((source for source in chain if _may_be_new_cluster(source, inputs)), None)
    if top is None:
        return NO_ADVICE
    if cluster.role_of(top.key) is not None:
        return explain_rivals(inputs)[1]
    if not top.writable:
        return _advise_split(top, inputs) | rejoin.advise_rejoin_or_rebuild(inputs, server.key).when(_SPLIT_BRAIN)
    demotion = dry_runs.prepend_mode_change(inputs, top.key, Advice.of(advised.read_only(top.key, on=True)))
    return _advise_split(top, inputs) | demotion.when(_SPLIT_BRAIN)


def _may_be_new_cluster(server: Instance, inputs: DecisionInput) -> bool:
    """Return whether a rival, or a server that is not a member, looks like the primary of a new cluster.

    That is so if it is writable while the primary has stayed in service, or if both have their own replicas.
    """
    cluster, role = inputs.cluster, inputs.cluster.role_of(server.key)
    is_top = server.responds and not (server.is_receiving or server.group)
    if not is_top or cluster.primary is None or server.cluster_id != cluster.cluster_id:
        return False
    if server.writable and cluster.is_led and not inputs.primary.has_restarted:
        return role in (Role.CLAIMED, Role.RIVAL, None)
    is_followed = any(server.key in member.sources for member in cluster.others if member.replicates)
    return role in (Role.RIVAL, None) and not server.sources and is_followed and bool(evidence.find_witnesses(inputs))


def _advise_split(top: Instance, inputs: DecisionInput) -> Advice:
    """Advise splitting a branch off as a cluster. This is recommended first, because all other choices lose writes."""
    advice = Advice.of(advised.split(top.key))
    if top.sources:
        reset = advised.reset_replication(top.key).that(
            "detaches it", gives_up=dry_runs.CHANNEL_AND_CREDENTIALS, cost=Cost.TIME
        )
        advice = dry_runs.advise_change(inputs, ChangeRequest(ChangeKind.RESET_REPLICA, top.key), reset)
        advice = advice or by_hand(f"on {top.key}, remove the replication channel whose source is {top.sources[0]}")
        if inputs.cluster.role_of(top.key) is not None:  # A forgotten server may need no split once it is detached.
            advice = advice.then(advised.split(top.key))
    return advice.when(f"{top.key} was separated on purpose")


def _describe_rival(rival: Member, primary: Member) -> str:
    how = "was promoted by hand" if rival.takes_writes else "may have taken writes as a primary"
    both = "both take writes; " if rival.takes_writes and primary.takes_writes else ""
    extra = _describe_transaction_count(rival.compare_with(primary))
    missing = _describe_transaction_count(primary.compare_with(rival))
    return (
        f"{rival.key} {how}, so an operator must choose between it and the primary {primary.key} "
        f"({both}only on {rival.key}: {extra}; only on {primary.key}: {missing})"
    )


def _describe_transaction_count(comparison: Comparison) -> str:
    if isinstance(comparison, Unknown):
        return "an unknown number of transactions"
    count = comparison.transactions.count() if isinstance(comparison, Has) else 0
    return f"{count} {'transaction' if count == 1 else 'transactions'}"


def _rank_for_adoption(members: Sequence[Member], inputs: DecisionInput) -> list[Member]:
    """Return the members from the best to the worst choice as the primary.

    A member that has every transaction of the others comes first. Writable members follow, ordered by their number of
    replicas. The rest are ordered by how few transactions they are missing.
    """

    def followers(member: Member) -> int:
        replicas = inputs.cluster.snapshot.direct_replicas(member.key) if member.takes_writes else ()
        return sum(replica.is_replicating for replica in replicas)

    def rank(member: Member) -> tuple[bool, int, bool]:
        return dry_runs.lacks_nothing(member, members), followers(member), member.takes_writes

    return sorted(sort_by_completeness(members), key=rank, reverse=True)


def sort_by_completeness(members: Sequence[Member]) -> list[Member]:
    """Return the members by how many of the others' transactions they are missing, fewest first and unknown last."""

    def lacking(member: Member) -> tuple[int, int, bool]:
        comparisons = [other.compare_with(member) for other in members if other is not member]
        unknown_count = sum(isinstance(comparison, Unknown) for comparison in comparisons)
        count = sum(comparison.transactions.count() for comparison in comparisons if isinstance(comparison, Has))
        return unknown_count, count, bool(member.sources)

    return sorted(members, key=lacking)


def explain_undeclared_writer(inputs: DecisionInput, member: Member) -> tuple[str, Advice]:
    key = member.key
    reason = f"{key} and the primary {inputs.primary.key} are both writable, and are not declared as co-primaries"
    change_request = ChangeRequest(ChangeKind.SET_READ_ONLY, key, read_only=True)
    demotion = dry_runs.advise_change(inputs, change_request, advised.read_only(key, on=True))
    return reason, demotion | Advice.of(advised.set_partner(key), when="both are meant to take writes")


def advise_second_writer(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    """Advise making a second writer read-only, or adopting it if it can replace a primary that does not work.

    The advice of analysis takes precedence.
    """
    if problem.manual:
        return problem.manual
    primary, member = inputs.cluster.primary, inputs.cluster.member_at(server.key)
    may_be_only_writer = primary is not None and not inputs.cluster.is_led
    if may_be_only_writer and member is not None and (adoption := dry_runs.advise_adoption(inputs, member)):
        return adoption
    demotion = Advice.of(advised.read_only(server.key, on=True).that(f"stops the writes on {server.key}"))
    if inputs.cluster.is_led:
        demotion = demotion.then(*rejoin.advise_rejoin_or_rebuild(inputs, server.key).steps)
    return dry_runs.prepend_mode_change(inputs, server.key, demotion)


def advise_writable_replica(_: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    change_request = ChangeRequest(ChangeKind.SET_READ_ONLY, server.key, read_only=True)
    return dry_runs.advise_change(inputs, change_request, advised.read_only(server.key, on=True))


def advise_refused_adoption(inputs: DecisionInput, server: InstanceKey) -> Advice:
    """Advise keeping or demoting a member that was promoted by hand. A demotion that loses nothing comes first."""
    promoted = inputs.cluster.member_at(server)
    if promoted is None:
        return _advise_demotion(server)
    adoption = dry_runs.advise_adoption(inputs, promoted)
    if any(promoted.compare_with(member) == Same() for member in evidence.find_members_ahead_of(promoted, inputs)):
        demote = advised.read_only(server, on=True).that(
            f"undoes the promotion of {server} without loss, so that primacy can restore writes as usual"
        )
        return Advice.of(demote) | adoption | Advice.of(advised.split(server))
    return adoption | _advise_demotion(server)


def advise_other_writer(inputs: DecisionInput, action: Action) -> Advice:
    for server in inputs.cluster.servers:
        if server.takes_writes and server.key != action.server and server.group is None:
            return advise_possible_new_cluster(server, inputs) or _advise_demotion(server.key)
    return by_hand("decide which server is the primary, and make the others read-only")


def _advise_demotion(server: InstanceKey) -> Advice:
    demote = advised.read_only(server, on=True).that(gives_up="the writes that only that server has")
    return Advice.of(demote) | Advice.of(advised.split(server))
