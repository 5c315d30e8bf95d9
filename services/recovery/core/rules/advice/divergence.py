"""Advice for a server whose transactions or rows differ from those of the primary. Pure."""

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.errant import (
    ErrantContent,
    can_inject_on_primary,
    has_only_harmless_errant,
    has_unread_errant,
)
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.servers.inventory import format_table_names
from services.recovery.core.rules.advice import dry_runs, rejoin
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.core.rules.decision import verification
from services.recovery.core.rules.decision.decision import DecisionInput
from services.recovery.core.rules.decision.declarations import why_drift_returns
from services.shared.advice.advice import NO_ADVICE, Advice, ByHand, Cost, Request, StartServer, WaitUntil
from services.shared.topology.drift import drift_text
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role

_HOW_TO_REPAIR = "see docs/how-to/repair.md#repair-rows"


def advise_errant_transactions(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    """Advise empty transactions on the primary if the errant ones change no data, and otherwise a rebuild."""
    if has_unread_errant(server, problem.errant):
        return Advice.of(WaitUntil("primacy has read its errant transactions"))
    if has_only_harmless_errant(server, problem.errant) and not server.errant_gtid_set:
        return Advice.of(WaitUntil("the status shows the injected empty transactions"))
    injection = NO_ADVICE
    if problem.errant is ErrantContent.NO_DATA and can_inject_on_primary(inputs.cluster):
        request = advised.inject_errant(server.key).that(
            "injects empty transactions for the errant GTIDs on the primary"
        )
        injection = dry_runs.prepend_mode_change(inputs, inputs.primary.key, Advice.of(request))
    if has_only_harmless_errant(server, problem.errant):
        return injection or Advice.of(
            WaitUntil("the primary can commit again, so that empty transactions can be injected")
        )
    export = advised.export_errant(server.key).that("shows its errant transactions")
    rebuild = rejoin.advise_rebuild(inputs, server.key).after(export)
    return (
        injection.when("it has not skipped any of the primary's transactions (its errant transactions change no data)")
        | rebuild
        | problem.manual
    )


def advise_lost_transactions(problem: Problem, former_primary: Instance, inputs: DecisionInput) -> Advice:
    """Advise how to recover or give up the transactions that only a former primary has."""
    acknowledge = advised.acknowledge(former_primary.key)
    acceptance = Advice.of(acknowledge.that(gives_up="these transactions"))
    is_reported_down = any(isinstance(step, StartServer) for step in problem.manual.steps)
    if is_reported_down or not former_primary.responds:
        return problem.manual | acceptance
    if problem.manual:  # A rebuild has exported them.
        return problem.manual.then(acknowledge.that("clears the alarm"))
    export = advised.export_errant(former_primary.key).that(
        "shows the lost rows, so that you can re-apply them on the primary"
    )
    return (rejoin.advise_rebuild(inputs, former_primary.key) or Advice.of(acknowledge)).after(export) | acceptance


def advise_setback(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    """Advise on a server whose binary log position went backwards, as after a restore from a backup.

    A member with GTIDs that is not the primary is rebuilt. For any other server, the loss must be acknowledged, unless
    a failover can replace the server.
    """
    acknowledge = advised.acknowledge_setback(server.key)
    if inputs.cluster.role_of(server.key) not in (None, Role.PRIMARY) and not server.allows_anonymous:
        return rejoin.advise_rebuild(inputs, server.key)
    if problem.manual:
        return problem.manual.then(
            acknowledge.that(f"accepts the data of {server.key} as it then is, and clears the alarm")
        )
    return dry_runs.advise_failover(inputs, server.key) | Advice.of(
        acknowledge.that(gives_up="the transactions that it has lost")
    )


def explain_needed_rebuild(inputs: DecisionInput, member: Member) -> tuple[str, Advice]:
    """Return why a member needs a rebuild, and the advice."""
    advice = rejoin.advise_rebuild(inputs, member.key)
    if member.other_server is not None:
        return f"{member.key} is a former primary, and has come back without its data", advice
    if member.role is Role.COPYING:
        return f"copying data to {member.key} did not finish", advice
    if member.record.has_unacknowledged_surplus:
        return (
            f"{member.key} has extra transactions whose commit was never confirmed to a client"
        ), advice | _advise_automatic_rebuilds(inputs, member)
    if member.record.drift:
        return drift_text(member.record.drift, member.key), advice
    if member.instance is not None and member.instance.allows_anonymous:
        return f"{member.key} may have transactions that the primary lacks", advice
    return f"the data of {member.key} differs from that of the primary", advice


def _advise_automatic_rebuilds(inputs: DecisionInput, member: Member) -> Advice:
    policy = inputs.cluster.policy_of(member.key)
    if policy.rebuild_unacknowledged or not policy.rejoin_automatically:
        return NO_ADVICE
    return Advice.of(
        dry_runs.build_policy_request(inputs, rebuild_unacknowledged=True), when="such rebuilds should be automatic"
    )


def advise_drift(_: Problem, replica: Instance, inputs: DecisionInput) -> Advice:
    """Advise how to clear a replica's drift: by a row comparison, a rebuild, or an operator's confirmation."""
    rebuild, cluster = rejoin.advise_rebuild(inputs, replica.key), inputs.cluster
    member = cluster.member_at(replica.key)
    if cluster.record is None or member is None or why_drift_returns(cluster.record, cluster.servers, replica):
        return rebuild
    confirmation = Advice.of(advised.confirm_data(replica.key), when="its rows are known to equal the primary's")
    if not replica.responds:  # A comparison may still show that it needs no rebuild.
        return Advice.of(WaitUntil(f"{replica.key} responds, so that its rows can be compared")) | rebuild
    if check := advise_verification(cluster, member):
        return check | rebuild
    last_verification = verification.get_recorded_verifications(cluster).get(member.record.endpoint)
    if (
        last_verification is not None
        and last_verification.differs
        and not verification.why_incomparable(cluster, member)
    ):
        return rebuild | Advice.of(
            _build_verify_request(cluster, member), when="you have corrected the tables that differ"
        )
    return rebuild | confirmation


def advise_verification(cluster: Cluster, member: Member) -> Advice:
    """Advise the row comparison that would clear a replica's drift, after a repair if only a few rows differ.

    The advice depends on the last comparison:

    - It is still running: wait.
    - It has found differing rows: repair them, and compare again. There is no advice unless it lists all of them.
    - There is none, it has failed or has no results, or the drift has changed since: compare.
    - It has found no difference: check the tables that it could not compare by hand.
    """
    if cluster.record is None or member.instance is None or verification.why_incomparable(cluster, member):
        return NO_ADVICE
    if why_drift_returns(cluster.record, cluster.servers, member.instance):
        return NO_ADVICE
    last = verification.get_recorded_verifications(cluster).get(member.record.endpoint)
    if last is not None and last.is_running:
        return Advice.of(WaitUntil(f"primacy has compared the rows of {member.key} with those of the primary"))
    if last is not None and (different := [result for result in last.results if result.differs]):
        if not all(result.keys and verification.lists_all_keys(result) for result in different):
            return NO_ADVICE
        tables = ", ".join(result.table for result in different)
        repair = (
            f"save the differing rows of {tables} on {member.key},"
            f" and overwrite them with the primary's rows ({_HOW_TO_REPAIR})"
        )
        return Advice.of(ByHand(repair, cost=Cost.TIME), _build_verify_request(cluster, member))
    if last is None or last.problem or last.drift != member.record.drift or (last.tables and not last.results):
        return Advice.of(_build_verify_request(cluster, member))
    return _advise_uncompared_tables(cluster, member)


def _advise_uncompared_tables(cluster: Cluster, member: Member) -> Advice:
    """Advise a manual check if drift remains only because some tables could not be compared."""
    if not (tables := verification.find_drift_tables(cluster, member)):
        return NO_ADVICE
    check = (
        f"compare {format_table_names(tables)} on {member.key} with the primary yourself, because primacy could not;"
        " all other tables are equal"
    )
    again = Advice.of(_build_verify_request(cluster, member), when="these tables can be compared now")
    return Advice.of(ByHand(check, cost=Cost.TIME), advised.confirm_data(member.key)) | again


def _build_verify_request(cluster: Cluster, member: Member) -> Request:
    """Return the request to compare the tables that may have drifted; all tables if unknown, or if that has failed."""
    last = verification.get_recorded_verifications(cluster).get(member.record.endpoint)
    has_failed = last is not None and last.tables and last.problem  # One of them may be dropped or ignored by now.
    request = advised.verify(member.key, () if has_failed else verification.find_drift_tables(cluster, member) or ())
    return request.that("compares its rows with the primary's, and clears the warning about its data if they match")
