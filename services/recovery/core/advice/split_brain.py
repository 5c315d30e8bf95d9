"""Advice for a cluster in which a server besides the primary takes writes, or may have taken some. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import Final

from services.recovery.core.advice import dry_runs, rejoin
from services.recovery.core.advice.problem import Problem
from services.recovery.core.cluster.member import Member, is_receiving
from services.recovery.core.cluster.situation import instance_of, sources_above
from services.recovery.core.decision import evidence
from services.recovery.core.decision.decision import Action, DecisionInput
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    Cost,
    by_hand,
)
from services.shared.mysql.extra_transactions import Comparison, Has, Same, Unknown
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

_SPLIT_BRAIN: Final = "this is a split brain"


def of_rivals(known: DecisionInput) -> tuple[str, Advice]:
    """Compare the primary with the members that contest it. Of the adoptions, that of the best one comes first."""
    primary, contenders = known.primary, known.cluster.contenders
    if silent := [member for member in contenders if member.is_absent]:
        if primary.reading is not None or len(silent) < len(contenders):
            without_it = dry_runs.forgetting(silent[0].key)
        else:
            failover = dry_runs.failover(known, primary.key).when("it is permanently gone")
            without_it = failover or dry_runs.forgetting(silent[0].key)
        start = Advice.of(dry_runs.start_with_data(silent[0]))
        return f"{silent[0].key} may have been promoted, and does not respond", start | without_it

    reason = "; ".join(_rivalry(rival, primary) for rival in contenders)
    branches = [rival.reading for rival in contenders if rival.reading and _may_be_new_cluster(rival.reading, known)]
    splits = [_separation(top, known) for top in branches]
    if primary.takes_writes and not any(rival.takes_writes for rival in contenders):
        rebuild = rejoin.rebuild(known, contenders[0].key)
        if splits:
            return reason, reduce(or_, (*splits, rebuild.when(_SPLIT_BRAIN)))
        return reason, rebuild | Advice.of(advised.split(contenders[0].key))
    responding = [member for member in (primary, *contenders) if not member.is_absent]
    writers = [member for member in responding if member.takes_writes]
    # A read-only rival cannot be adopted beside a writer.
    choices = [member for member in responding if member is primary or member in (writers or responding)]
    adoptions = (dry_runs.adoption(known, member) for member in _best_first(choices, known))
    if splits:
        return reason, reduce(or_, (*splits, *(adoption.when(_SPLIT_BRAIN) for adoption in adoptions)))
    return reason, reduce(or_, (*adoptions, *(Advice.of(advised.split(rival.key)) for rival in contenders)))


def of_branch(server: Instance, known: DecisionInput) -> Advice:
    """Return the choice for a server that may be in use in a new cluster, as its primary or below it; else nothing."""
    cluster = known.cluster
    chain = (instance_of(cluster.snapshot, key) for key in (server.key, *sources_above(cluster.snapshot, server.key)))
    top = next((source for source in chain if _may_be_new_cluster(source, known)), None)
    if top is None:
        return NO_ADVICE
    if cluster.role_of(top.key) is not None:
        return of_rivals(known)[1]
    if not top.writable:
        return _separation(top, known) | rejoin.attachment(known, server.key).when(_SPLIT_BRAIN)
    demotion = dry_runs.allowed(known, top.key, Advice.of(advised.read_only(top.key, on=True)))
    return _separation(top, known) | demotion.when(_SPLIT_BRAIN)


def _may_be_new_cluster(server: Instance, known: DecisionInput) -> bool:
    """Return whether a rival, or a server outside the record, looks like the primary of a new cluster.

    It is writable while the primary has stayed in service, or each of the two has replicas of its own.
    """
    cluster, role = known.cluster, known.cluster.role_of(server.key)
    is_top = server.reading.last_check_valid and not (is_receiving(server) or server.group)
    if not is_top or cluster.primary is None or server.cluster_id != cluster.cluster_id:
        return False
    if server.writable and cluster.is_led and not known.primary.has_restarted:
        return role in (Role.CLAIMED, Role.RIVAL, None)
    is_followed = any(server.key in member.sources for member in cluster.others if member.replicates)
    return role in (Role.RIVAL, None) and not server.sources and is_followed and bool(evidence.witnesses(known))


def _separation(top: Instance, known: DecisionInput) -> Advice:
    """Return how a branch becomes a cluster. This comes first, because every other choice discards writes."""
    advice = Advice.of(advised.split(top.key))
    if top.sources:
        reset = advised.reset_replication(top.key).that("detaches it", gives_up=dry_runs.CHANNEL, cost=Cost.TIME)
        advice = dry_runs.change(known, ChangeRequest(ChangeKind.RESET_REPLICA, top.key), reset)
        advice = advice or by_hand(f"remove the channel from {top.sources[0]} on {top.key} by SQL")
        if known.cluster.role_of(top.key) is not None:  # A forgotten server may need no split once it is detached.
            advice = advice.then(advised.split(top.key))
    return advice.when(f"{top.key} was separated on purpose")


def _rivalry(rival: Member, primary: Member) -> str:
    how = "was promoted by hand" if rival.takes_writes else "may have been promoted"
    beside = f", and the primary {primary.key} takes writes too" if rival.takes_writes and primary.takes_writes else ""
    has, lacks = _amount(rival.compared_with(primary)), _amount(primary.compared_with(rival))
    return f"{rival.key} {how}{beside} ({rival.key} has {has} that {primary.key} lacks, and is itself missing {lacks})"


def _amount(comparison: Comparison) -> str:
    if isinstance(comparison, Unknown):
        return "an unknown number of transactions"
    count = comparison.transactions.count() if isinstance(comparison, Has) else 0
    return f"{count} {'transaction' if count == 1 else 'transactions'}"


def _best_first(members: Sequence[Member], known: DecisionInput) -> list[Member]:
    """Return members in the order in which to keep them.

    Those that lack nothing of the others come first. Then come the writers, by the number of their replicas, and then
    the rest, by how little they lack.
    """

    def lacks_nothing(member: Member) -> bool:
        if any(other.record.drift or not other.is_comparable for other in members):  # Equal GTIDs then prove nothing.
            return False
        return all(other.compared_with(member) == Same() for other in members if other is not member)

    def followers(member: Member) -> int:
        replicas = known.cluster.snapshot.direct_replicas(member.key) if member.takes_writes else ()
        return sum(replica.reading.last_check_valid and replica.replicating for replica in replicas)

    def rank(member: Member) -> tuple[bool, int, bool]:
        return lacks_nothing(member), followers(member), member.takes_writes

    return sorted(most_complete(members), key=rank, reverse=True)


def most_complete(members: Sequence[Member]) -> list[Member]:
    """Return members in the order of how much they lack of each other; unknown counts as more than any number."""

    def lacking(member: Member) -> tuple[int, int, bool]:
        comparisons = [other.compared_with(member) for other in members if other is not member]
        unknown_count = sum(isinstance(comparison, Unknown) for comparison in comparisons)
        count = sum(comparison.transactions.count() for comparison in comparisons if isinstance(comparison, Has))
        return unknown_count, count, bool(member.sources)

    return sorted(members, key=lacking)


def of_undeclared_writer(known: DecisionInput, member: Member) -> tuple[str, Advice]:
    key = member.key
    reason = f"{key} and the primary {known.primary.key} are both writable, and are not declared as co-primaries"
    checked = ChangeRequest(ChangeKind.SET_READ_ONLY, key, read_only=True)
    demotion = dry_runs.change(known, checked, advised.read_only(key, on=True))
    return reason, demotion | Advice.of(advised.set_partner(key), when="both are meant to take writes")


def of_second_writer(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    if problem.manual:
        return problem.manual
    primary, member = known.cluster.primary, known.cluster.member_at(server.key)
    may_be_only_writer = primary is not None and not known.cluster.is_led
    if may_be_only_writer and member is not None and (adoption := dry_runs.adoption(known, member)):
        return adoption
    demotion = Advice.of(advised.read_only(server.key, on=True))
    if known.cluster.is_led:
        demotion = demotion.then(*rejoin.attachment(known, server.key).steps)
    return dry_runs.allowed(known, server.key, demotion)


def of_writable_replica(_: Problem, server: Instance, known: DecisionInput) -> Advice:
    checked = ChangeRequest(ChangeKind.SET_READ_ONLY, server.key, read_only=True)
    return dry_runs.change(known, checked, advised.read_only(server.key, on=True))


def of_refused_adoption(known: DecisionInput, server: InstanceKey) -> Advice:
    """Return the choice between a promoted member and the others. Its demotion comes first if that loses nothing."""
    promoted = known.cluster.member_at(server)
    if promoted is None:
        return _demotion(server)
    adoption = dry_runs.adoption(known, promoted)
    if any(promoted.compared_with(member) == Same() for member in evidence.ahead_of(promoted, known)):
        demote = advised.read_only(server, on=True).that("undoes its promotion, which loses nothing")
        return Advice.of(demote) | adoption | Advice.of(advised.split(server))
    return adoption | _demotion(server)


def of_other_writer(known: DecisionInput, action: Action) -> Advice:
    for server in known.cluster.servers:
        if server.takes_writes and server.key != action.server and server.group is None:
            return of_branch(server, known) or _demotion(server.key)
    return by_hand("decide which server is the primary, and make the others read-only")


def _demotion(server: InstanceKey) -> Advice:
    demote = advised.read_only(server, on=True).that(gives_up="the writes that only that server has")
    return Advice.of(demote) | Advice.of(advised.split(server))
