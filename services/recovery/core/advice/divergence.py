"""Advice for a server whose transactions or rows differ from those of the primary. Pure."""

from __future__ import annotations

from services.recovery.core.advice import dry_runs, rejoin
from services.recovery.core.advice.problem import Problem
from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.errant import ErrantContent, is_harmless, is_unread, takes_injection
from services.recovery.core.cluster.member import Member
from services.recovery.core.decision import verification
from services.recovery.core.decision.decision import DecisionInput
from services.recovery.core.decision.declarations import why_drift_returns
from services.recovery.core.model import advised
from services.recovery.core.servers.inventory import listed
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    ByHand,
    Cost,
    Request,
    WaitUntil,
)
from services.shared.topology.drift import drift_text
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role

_HOW_TO_REPAIR = "see docs/how-to/verify.md#repair-rows"


def of_errant(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    if is_unread(server, problem.errant):
        return Advice.of(WaitUntil("primacy has read its errant transactions"))
    if is_harmless(server, problem.errant) and not server.errant_gtid_set:
        return Advice.of(WaitUntil("the status shows the injected empty transactions"))
    injection = NO_ADVICE
    if problem.errant is ErrantContent.NO_DATA and takes_injection(known.cluster):
        request = advised.inject_errant(server.key).that("injects empty transactions for them on the primary")
        injection = dry_runs.allowed(known, known.primary.key, Advice.of(request))
    if is_harmless(server, problem.errant):
        return injection or Advice.of(WaitUntil("the primary completes commits, so that they can be injected"))
    export = advised.export_errant(server.key).that("shows its errant transactions")
    rebuild = rejoin.rebuild(known, server.key).after(export)
    return (
        injection.when("its errant transactions, which change no data, do not hide skipped ones")
        | rebuild
        | problem.manual
    )


def of_lost(problem: Problem, former: Instance, known: DecisionInput) -> Advice:
    acknowledge = advised.acknowledge(former.key)
    acceptance = Advice.of(acknowledge.that(gives_up="these transactions"))
    if not former.reading.last_check_valid:
        return problem.manual | acceptance
    if problem.manual:  # A rebuild has exported them.
        return problem.manual.then(acknowledge)
    export = advised.export_errant(former.key).that("shows the lost rows, so that you can re-apply them")
    return (rejoin.rebuild(known, former.key) or Advice.of(acknowledge)).after(export) | acceptance


def of_setback(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    acknowledge = advised.acknowledge_setback(server.key)
    if known.cluster.role_of(server.key) not in (None, Role.PRIMARY) and not server.allows_anonymous:
        return rejoin.rebuild(known, server.key)
    if problem.manual:
        return problem.manual.then(acknowledge)
    return dry_runs.failover(known, server.key) | Advice.of(
        acknowledge.that(gives_up="the transactions that it has lost")
    )


def of_rebuild(known: DecisionInput, server: Member) -> tuple[str, Advice]:
    advice = rejoin.rebuild(known, server.key)
    if server.other_server is not None:
        return f"{server.key} is a former primary, and has come back without its data", advice
    if server.role is Role.COPYING:
        return f"a copy to {server.key} was not completed", advice
    if server.record.has_unacknowledged_surplus:
        return f"{server.key} has transactions that no client saw committed", advice | _of_later_rebuilds(known, server)
    if server.record.drift:
        return drift_text(server.record.drift, server.key), advice
    if server.instance is not None and server.instance.allows_anonymous:
        return f"{server.key} may have transactions that the primary lacks", advice
    return f"the data of {server.key} differs from that of the primary", advice


def _of_later_rebuilds(known: DecisionInput, server: Member) -> Advice:
    policy = known.policy_of(server.key)
    if policy.rebuild_unacknowledged or not policy.rejoin_automatically:
        return NO_ADVICE
    return Advice.of(
        dry_runs.policy_change(known, rebuild_unacknowledged=True), when="such rebuilds should be automatic"
    )


def of_drift(_: Problem, replica: Instance, known: DecisionInput) -> Advice:
    """Return the ends of drift: a comparison of rows, a copy, and the word of an operator."""
    rebuild, cluster = rejoin.rebuild(known, replica.key), known.cluster
    member = cluster.member_at(replica.key)
    if cluster.record is None or member is None or why_drift_returns(cluster.record, cluster.servers, replica):
        return rebuild
    confirmation = Advice.of(advised.confirm_data(replica.key), when="its rows are known to equal the primary's")
    if way := end_of_drift(cluster, member):
        return way | rebuild
    last = verification.recorded(cluster).get(member.record.endpoint)
    if last is not None and last.differs and not verification.why_incomparable(cluster, member):
        return rebuild | Advice.of(_comparison(cluster, member), when="you have corrected the tables that differ")
    return rebuild | confirmation


def end_of_drift(cluster: Cluster, member: Member) -> Advice:
    """Return the comparison, or the repair of a few rows, that would end the drift of a replica; none if neither."""
    if cluster.record is None or member.instance is None or verification.why_incomparable(cluster, member):
        return NO_ADVICE
    if why_drift_returns(cluster.record, cluster.servers, member.instance):
        return NO_ADVICE
    last = verification.recorded(cluster).get(member.record.endpoint)
    if last is not None and last.is_running:
        return Advice.of(WaitUntil(f"primacy has compared the rows of {member.key} with those of the primary"))
    if last is not None and (different := [result for result in last.results if result.differs]):
        if not all(result.keys and verification.lists_all_keys(result) for result in different):
            return NO_ADVICE
        tables = ", ".join(result.table for result in different)
        repair = f"save the differing rows of {tables} on {member.key}, and overwrite them ({_HOW_TO_REPAIR})"
        return Advice.of(ByHand(repair, cost=Cost.TIME), _comparison(cluster, member))
    if last is None or last.problem or last.drift != member.record.drift or (last.tables and not last.results):
        return Advice.of(_comparison(cluster, member))
    return _of_uncompared(cluster, member)


def _of_uncompared(cluster: Cluster, member: Member) -> Advice:
    """Return how drift ends that remains only because some tables could not be compared; none if they are not known."""
    if not (tables := verification.drift_tables(cluster, member)):
        return NO_ADVICE
    check = f"compare {listed(tables)} on {member.key} with the primary by other means; all other tables are equal"
    again = Advice.of(_comparison(cluster, member), when="these tables can be compared now")
    return Advice.of(ByHand(check, cost=Cost.TIME), advised.confirm_data(member.key)) | again


def _comparison(cluster: Cluster, member: Member) -> Request:
    last = verification.recorded(cluster).get(member.record.endpoint)
    has_failed = last is not None and last.tables and last.problem  # One of them may be dropped or ignored by now.
    request = advised.verify(member.key, () if has_failed else verification.drift_tables(cluster, member) or ())
    return request.that("compares its rows with the primary, and clears the drift if they match")
