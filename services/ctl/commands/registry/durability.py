"""`primacy policy set --durability`: the plan with its price, and the wait until it is in force."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import primary_pb2, registry_pb2
from primacy.recovery.v1 import health_pb2, policy_pb2, recovery_pb2

from services.ctl.client import HEALTH, PRIMARIES, RECOVERY, REGISTRY, get_cluster_names, leader_first
from services.ctl.failure import CtlError, Exit
from services.ctl.session import CommandSession
from services.ctl.text import Line, dim, endpoint_text, line, one_screen, strong, warn, wrapped
from services.ctl.views.plan import full_plan_hint, price_lines, steps_by_purpose, warning_lines
from services.shared.mysql.option_file import SECTION
from services.shared.registry.policy import Mode, value_text, values_of
from services.shared.runtime.clock import monotonic_s

_MAX_S: Final = 60.0
_POLL_S: Final = 0.5
_PLANS_AT_ONCE: Final = 8


async def plan_durability(session: CommandSession[Any], policy: registry_pb2.Policy) -> recovery_pb2.Plan:
    """Return the steps that the durability of a cluster's policy needs now."""
    lookup = primary_pb2.GetPrimaryRequest(cluster=policy.cluster_id, allow_stale=True)
    primary = (await session.suite.first(PRIMARIES.call(lambda stub: stub.GetPrimary, lookup))).primary
    return await _plan_at(session, primary, policy)


async def require_fleet_privileges(session: CommandSession[Any], policy: registry_pb2.Policy) -> None:
    """Raise `CtlError` if recovery's account could not establish the fleet's durability in a cluster that inherits it.

    Other obstacles are only shown, because some cluster of a large fleet is always down or being set up.
    """
    suite, turns = session.suite, asyncio.Semaphore(_PLANS_AT_ONCE)
    stored = await suite.all(REGISTRY, lambda stub: stub.ListPolicies, registry_pb2.ListPoliciesRequest())
    exempt_ids = {own.cluster_id for own in stored.policies if "durability" in values_of(own)}
    directory = await suite.all(PRIMARIES, lambda stub: stub.ListPrimaries, primary_pb2.ListPrimariesRequest())

    async def refusal_in(primary: primary_pb2.Primary) -> str:
        try:
            async with turns:
                plan = await _plan_at(session, primary, policy)
        except CtlError as error:
            session.show_progress(line(f"{primary.alias} was not checked: {error}"))
            return ""
        if plan.refusal == recovery_pb2.PLAN_REFUSAL_NOT_SUPPORTED:
            session.show_progress(line(f"{primary.alias} cannot meet this durability now: {plan.refusal_reason}"))
        is_refused = plan.refusal == recovery_pb2.PLAN_REFUSAL_PRIVILEGES_MISSING
        return f"in {primary.alias}, {plan.refusal_reason}" if is_refused else ""

    primaries = (primary for primary in directory.primaries if primary.cluster_id not in exempt_ids)
    if refusals := list(filter(None, await asyncio.gather(*map(refusal_in, primaries)))):
        durability = value_text(values_of(policy)["durability"])
        problem = f"durability {durability} is refused without --force: {'; '.join(refusals)}"
        raise CtlError(problem, Exit.REFUSED)


async def _plan_at(
    session: CommandSession[Any], primary: primary_pb2.Primary, policy: registry_pb2.Policy
) -> recovery_pb2.Plan:
    request = recovery_pb2.PlanRequest(
        instance=primary.endpoint, kind=recovery_pb2.RECOVERY_KIND_RECONCILE, durability=policy.durability
    )
    if policy.HasField("degrade_after"):
        request.degrade_after.CopyFrom(policy.degrade_after)
    return (await session.suite.first(RECOVERY.call(lambda stub: stub.Plan, request))).plan


def durability_lines(plan: recovery_pb2.Plan, *, full: bool = False) -> list[Line]:
    """Return the steps, and what a single failure would lead to; `full` adds the statements."""
    lines = [line(f"no server is changed now: {plan.refusal_reason}")] if plan.refusal else []
    price = warning_lines(plan)
    price += price_lines(text.partition(" ")[0] for step in plan.steps for text in option_file_lines(step))
    if not full:
        steps = [step for step in plan.steps if step.statements]
        by_hand = [content for step in plan.steps if not step.statements for content in _statement_lines(step)]
        lists = {"steps": steps_by_purpose(steps), "by hand": by_hand}
        return one_screen(lines, lists, [*price, *full_plan_hint(plan.steps)])
    return [*lines, *(content for step in plan.steps for content in _statement_lines(step)), *wrapped(price)]


def option_file_lines(step: recovery_pb2.Step) -> Sequence[str]:
    """Return the lines that a step writes to an option file, or that an operator must; empty for any other step."""
    lines = step.statements or step.remaining_statements
    return lines if SECTION in lines[:1] else ()


def _statement_lines(step: recovery_pb2.Step) -> list[Line]:
    statements = [line(dim(f"    {statement}")) for statement in step.statements or step.remaining_statements]
    head = line(strong(endpoint_text(step.instance)), f": {step.purpose or step.outcome}")
    return [head, *statements] if statements else []


async def await_durability(session: CommandSession[Any], policy: registry_pb2.Policy) -> None:
    """Return when the servers have their settings, and a strict durability is confirmed; or raise `CtlError`."""
    deadline_s = monotonic_s() + _MAX_S
    while problem := await _why_pending(session, policy, await _latest_recovery(session, policy)):
        if monotonic_s() > deadline_s:
            raise CtlError(
                f"the policy is stored, but not in force yet: {problem}; `primacy history --all` shows the attempts",
                Exit.REFUSED,
            )
        await asyncio.sleep(_POLL_S)


async def await_release(session: CommandSession[Any], policy: registry_pb2.Policy | None = None) -> None:
    """Return when the leader has released the clusters that have just left the mode `act`, or has failed to.

    Args:
        policy: Its scope has left that mode, which the leader may not know yet. None: the leader has made the change.
    """
    scope = policy or registry_pb2.Policy()
    request = policy_pb2.GetPolicyRequest(cluster=scope.cluster_id, instance=scope.instance)
    deadline_s = monotonic_s() + _MAX_S
    with suppress(CtlError):  # The policy is stored, also for a cluster that is not known yet.
        nodes = await leader_first(session.suite)
        while True:
            standing = await session.suite.first(RECOVERY.call(lambda stub: stub.GetPolicy, request), nodes)
            has_arrived = policy is None or values_of(standing.effective).get("mode") is not Mode.ACT
            if (has_arrived and all(standing.unreleased.values())) or monotonic_s() > deadline_s:
                break
            await asyncio.sleep(_POLL_S / 5)
        names = await get_cluster_names(session.suite) if standing.unreleased else {}
        for cluster_id, reason in sorted(standing.unreleased.items()):
            kept = f"{names.get(cluster_id, cluster_id)} keeps the settings of primacy, so its writes can stop"
            remedy = "To undo them, set the mode `act`, and then this mode again"
            session.show_progress(*wrapped([line(warn(kept), f": {reason or 'the release is late'}. {remedy}.")]))


async def _latest_recovery(session: CommandSession[Any], policy: registry_pb2.Policy) -> recovery_pb2.Recovery:
    """Return the newest recovery of the cluster of a policy; an empty one if there is none."""
    listing = recovery_pb2.ListRecoveriesRequest(
        cluster=policy.cluster_id, page_size=1, view=recovery_pb2.RECOVERY_VIEW_FULL
    )
    response = await session.suite.first(RECOVERY.call(lambda stub: stub.ListRecoveries, listing))
    return next(iter(response.recoveries), recovery_pb2.Recovery())


async def _why_pending(session: CommandSession[Any], policy: registry_pb2.Policy, latest: recovery_pb2.Recovery) -> str:
    if latest.state == recovery_pb2.Recovery.STATE_RUNNING:
        return f"recovery {latest.recovery_id} is running"
    plan, durability = await plan_durability(session, policy), values_of(policy)["durability"]
    for step in plan.steps:
        if step.statements and not plan.refusal:
            need = "its option file" if option_file_lines(step) else step.statements[0]
            return f"{endpoint_text(step.instance)} still needs {need}"
    if plan.refusal or not durability.is_strict:
        return plan.refusal_reason
    request = health_pb2.GetHealthRequest(cluster=policy.cluster_id)
    health = await session.suite.first(HEALTH.call(lambda stub: stub.GetHealth, request))
    if any(cluster.HasField("degrade_time") for cluster in health.clusters):  # Only a replica can end that.
        return ""
    conditions = (condition for cluster in health.clusters for condition in cluster.conditions)
    durable = next((condition for condition in conditions if condition.type == Condition.TYPE_DURABLE), Condition())
    is_confirmed = durable.status == Condition.STATUS_TRUE and value_text(durability) in durable.evidence.split()
    return "" if is_confirmed else durable.evidence or "the condition Durable is unknown"
