"""Runs rounds one after another on the same cluster."""

import asyncio
import contextlib
import itertools
import random
import time
import traceback
from collections.abc import AsyncGenerator, Iterable
from typing import Final

from lab.eventually import eventually
from lab.sites import ASYNCHRONOUS, CLUSTER, Layout, Sites, deploy
from tests.faults.checker import Checker, History
from tests.faults.nemesis import Nemesis
from tests.faults.outcome import Outcome
from tests.faults.plan import Action, Agents, Plan, Policy
from tests.faults.register import Register
from tests.faults.repair import restore, run_remedies
from tests.faults.resources import measure

_BRIEF_S: Final = 2.0
_READY_S: Final = 60.0


async def run_rounds(
    layout: Layout, plans: Iterable[Plan], *, patience: float = 1, keep_logs: bool = False
) -> AsyncGenerator[Outcome]:
    """Yield the outcome of each round. The cluster is replaced only if it cannot be repaired.

    Args:
        patience: Factor for all time limits.
        keep_logs: Copy the logs of failed rounds to a temporary directory.
    """
    remaining = iter(plans)
    for first in remaining:
        async with deploy(layout) as sites:
            await sites.require("setting set brake.recoveries 0 --reason faults")
            await _set_policy(sites, Policy.DEFAULT)
            history = History()
            for plan in itertools.chain([first], remaining):
                outcome = Outcome(layout, plan)
                run = _run_round_with_register if plan.linearizable else _run_round
                try:
                    await run(sites, Checker(sites, history, outcome, await sites.primary(), patience))
                except Exception:  # noqa: BLE001  The round fails, and the campaign continues.
                    outcome.error, outcome.abandoned = traceback.format_exc(), True
                outcome.duration_s = time.time() - outcome.start_time
                outcome.acknowledged_count = len(sites.ledger.since(outcome.start_time))
                outcome.usage = measure(sites.nodes)
                if outcome.failed and keep_logs:
                    outcome.note(f"logs: {sites.copy_logs(f'faults-{outcome.plan.seed}')}")
                yield outcome
                if outcome.abandoned:
                    break


async def _run_round_with_register(sites: Sites, checker: Checker) -> None:
    register = Register(sites)

    async def await_write() -> None:
        since_ns = time.monotonic_ns()
        await eventually(lambda: register.was_written_since(since_ns), within=_READY_S, message="a register write")

    if sites.layout.fleet_policy != ASYNCHRONOUS:  # No write is protected until primacy has configured the servers.
        await checker.persists(checker.why_not_healthy, _READY_S, judged=False)
    async with register.clients():
        await await_write()
        await _run_round(sites, checker)
        if not checker.outcome.abandoned:
            await await_write()  # Only a later operation reveals a loss.
    await checker.check_linearizable(register.history)


async def _run_round(sites: Sites, checker: Checker) -> None:
    outcome, plan = checker.outcome, checker.outcome.plan
    sites.direct.address = checker.first_primary.host.address
    if plan.policy is not Policy.DEFAULT:
        await _set_policy(sites, plan.policy)

    hosts = random.Random(plan.seed)
    await sites.run_agents([server for server in sites.servers if hosts.random() < plan.agents.value])

    was_healthy = await _run_faults(sites, checker)

    await checker.check_settles()
    outcome.note("settled")
    checker.check_promotions(was_healthy=was_healthy)
    await checker.check_success(())
    await checker.check_loss()
    checker.check_rescue(was_healthy=was_healthy)
    await checker.check_health()
    await checker.check_verdicts_agree()
    if plan.policy is not Policy.DEFAULT:
        await _set_policy(sites, Policy.DEFAULT)

    since = time.time()
    if plan.repair or await checker.persists(lambda: checker.outage(since), _BRIEF_S, judged=False):
        await checker.await_verdict()  # Rejoins and reconciliations need no operator.
        await checker.check_settles()
        if await run_remedies(sites, checker):
            await checker.check_settles()
            await checker.check_health()
        outcome.abandoned = not await restore(sites, checker)
        await checker.check_loss()
        if not outcome.abandoned:
            await checker.check_alarms()


async def _run_faults(sites: Sites, checker: Checker) -> bool:
    """Inject the faults, check the claims made meanwhile, and end them; return whether the cluster was "healthy"."""
    outcome, plan = checker.outcome, checker.outcome.plan
    chance = random.Random(plan.seed)

    async with contextlib.AsyncExitStack() as undo:
        nemesis = Nemesis(sites, checker, chance, undo)
        await checker.await_verdict()
        await checker.check_health()
        for fault in plan.background:
            await nemesis.inject(fault)
        problem = await checker.persists(checker.why_not_healthy, 0, judged=False)
        outcome.note(problem or "healthy")
        healthy = not problem
        neighbours = [server for server in sites.servers if server.site == checker.first_primary.site]
        failover_required = healthy and plan.requires_failover and not plan.may_hide_loss(len(neighbours))
        if failover_required and plan.fault.action is Action.KILL:
            await checker.record_announcement()
        if plan.linearizable and plan.agents is Agents.ALL:
            await checker.await_self_fence()
        if plan.reaction is not None:
            await nemesis.cut_site_and_react(plan.reaction)
        elif not await nemesis.inject(plan.fault):
            return healthy
        if plan.in_rescue is not None:
            await nemesis.inject_in_rescue(plan.in_rescue)
        for fault in plan.overlaps:
            await asyncio.sleep(chance.random() ** 2)
            await nemesis.inject(fault)
        await asyncio.sleep(plan.hold_s)
        if plan.lasting:
            await checker.await_reaction(failover_required=failover_required and not sites.down >= set(sites.servers))
            await checker.check_success(sites.servers if healthy else ())
            await checker.check_health()
        outcome.note("the faults end")
        await nemesis.release_locks()
    return healthy


async def _set_policy(sites: Sites, policy: Policy) -> None:
    # With the default block period of an hour, only the first failover of a cluster would be automatic.
    times = "--block-period 1s --stall-timeout 6s"
    await sites.require(f"policy set {CLUSTER} --replace {policy.value} {times} --reason faults")
