"""The coroutines that run steps for a `RecoveryRunner`. The class of each step names one as its `handler`.

The runner has checked the policy before it calls a handler. Those that need a host's agent are in `with_agents.py`.
"""

import asyncio
import uuid
from collections.abc import Sequence
from contextlib import suppress
from copy import replace
from typing import Final

from services.recovery.controller.agent_copy import AgentCopy
from services.recovery.controller.backlog import measure_backlog
from services.recovery.controller.rebuild_hook import why_hook_would_fail
from services.recovery.controller.with_agents import complete_fence, prepare_fence, write_option_file
from services.recovery.core.model.errors import GivenUp
from services.recovery.core.model.hooks import HookCall, RunProgram
from services.recovery.core.model.operations import WaitForClients, WriteOptionFile
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.servers.copies import BY_AGENTS
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.recovery.core.model.steps.command import Command, GuardResult, StepResult
from services.recovery.core.model.steps.fence import FenceCommand
from services.recovery.core.model.steps.preflight import BacklogCommand
from services.recovery.core.model.steps.publish import PublishResult
from services.recovery.core.model.steps.rebuild import (
    CopyByHookCommand,
    CopyCommand,
    ExportResult,
    build_skipped_copy_result,
)
from services.recovery.core.procedures.durability.earlier_settings import build_state_with_earlier
from services.recovery.core.procedures.durability.stored_state import build_state_before_step
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.core.rules.decision.notes import build_publication_notes
from services.recovery.ports import CallHook
from services.shared.registry.items import author
from services.shared.topology.key import InstanceKey
lazy from services.recovery.controller.runner import RecoveryRunner

_REPOINT_WAIT_S: Final = 3.0
"""A replica's IO thread may need 2 s to stop. A re-point that takes longer waits for a backlog, or will fail."""


async def run_on_server(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Check a step against the guards, and have the executor run it. This is the handler of most steps."""
    step, node = command.step, runner.node
    if step.get_operations(WriteOptionFile):
        return await runner.unless_cancelled(step, write_option_file(command, guard, node.agents))
    if runner.recovery.kind.reconciles and step.kind is not StepKind.UNDO:
        if runner.recovery.kind is RecoveryKind.RECONCILE and step.kind is StepKind.CONFIGURE:
            await _record_earlier_settings(runner)
        if (state := build_state_before_step(runner.machine.run.cluster, step)) is not None:
            await runner.repeat(lambda: node.consensus.set_durability_state(node.name, state))
        # A failover must not wait for a statement on a hung server. The end of this recovery aborts its sessions.
        if runner.cancelled:
            return GuardResult.of(step, PlanRefusal.NOT_ENABLED, f"not sent: {runner.cancelled}")
        call = _run_guarded(command, guard, runner) if command.is_guarded else node.executor.execute(command, guard)
        return await runner.unless_cancelled(step, call)
    return await _run_guarded(command, guard, runner)


async def _record_earlier_settings(runner: RecoveryRunner) -> None:
    node, run = runner.node, runner.machine.run
    if (state := build_state_with_earlier(run.situation().cluster)) is not None:
        await runner.repeat(lambda: node.consensus.set_durability_state(node.name, state))
        # Otherwise the next step would record changed values as the earlier ones.
        run.continue_with(replace(run.cluster, remembered=state))


async def _run_guarded(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    execute = runner.unless_needless if command.is_dispensable else runner.node.executor.execute
    return await runner.guard_refusal(command.step) or await execute(command, guard)


async def freeze(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Stop an IO thread at once. That deletes no relay log, so the guards need no readings first."""
    return await runner.unless_needless(command, guard)


async def block(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    recovery = runner.recovery
    if waits := command.step.get_operations(WaitForClients):
        # A pool would replace its closed sessions through a router that does not hold connections yet.
        await runner.node.side_effects.routers.await_drain(recovery.cluster_id, recovery.failed, waits[0].timeout)
    return await run_on_server(command, guard, runner)


async def fence(command: FenceCommand, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Fence a server by SQL, then through its agent, then by the fencing hooks, as far as each is needed."""
    if runner.recovery.kind.begins_with_freeze:
        await prepare_fence(command, guard, runner.node.agents)
    by_sql = await run_on_server(command, guard, runner)
    if runner.recovery.kind.reconciles:  # It must give way to a failover at once, so it waits for no agent.
        return by_sql
    result = await complete_fence(command, by_sql, guard, runner.node.agents)
    if command.hooks and not result.done:
        return await _fence_by_hooks(command.hooks, result, guard, runner.node.side_effects.call)
    return result


async def _fence_by_hooks(
    hooks: Sequence[HookCall], failed: StepResult, guard: LeaseGuard, call: CallHook
) -> StepResult:
    """Call fencing hooks in order until one succeeds, because a failed primary could not be made read-only.

    Return a successful step result if a hook has succeeded, and otherwise `failed`, the result of the earlier fencing
    attempt, with the hooks' errors added. A fencing hook is a program, a service or a URL that turns off the power,
    closes a port, or removes the server from a proxy, and reports success. Hooks are given only if policy requires that
    a former primary is fenced before another server is promoted.
    """
    refusals = [failed.error or failed.outcome]
    for hook in hooks:
        try:
            guard.check_wait()
        except GivenUp as given_up:
            refusals.append(f"fencing hook {hook.hook.name} was not called: {given_up}")
            break
        outcome = await call(hook)
        if outcome.succeeded:
            summary = f"fenced by {hook.hook.name} ({outcome.text}), after: {'; '.join(refusals)}"
            return StepResult(failed.number, StepState.DONE, summary)
        refusals.append(f"{hook.hook.name} could not fence it: {outcome.text}")
    return replace(failed, error="; ".join(refusals))


async def publish_after_repoint(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Publish a new primary after a replica has connected to it, so that clients cannot take its connection."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_REPOINT_WAIT_S):
            await runner.repointed.wait()
    return await publish(command, guard, runner)


async def publish(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    recovery, number = runner.recovery, command.step.number
    recovery_id, successor = recovery.recovery_id, recovery.successor
    assert successor is not None
    alias, server_uuid = recovery.cluster_alias, recovery.successor_server_uuid
    primary = ClusterRecord(recovery.cluster_id, alias, successor, server_uuid, epoch=0)
    # One request ID for all attempts of all leaders, so that the primary is published only once.
    request_id = str(uuid.uuid5(uuid.UUID(recovery_id), str(successor)))
    node, run = runner.node, runner.machine.run
    servers = run.situation().servers
    downtime = node.downtime_ended_by_promotion(recovery.cluster_id, successor)
    notes = build_publication_notes(
        runner.record_of_cluster, servers, run.successor, recovery, run.cluster, run.cluster.restored_members
    )
    published = await runner.repeat(lambda: node.publish(request_id, guard.token, primary, recovery_id, notes))
    if published.recovery_id != recovery_id:
        outcome = f"{published.endpoint} stays the primary of epoch {published.epoch}"
        return PublishResult(number, StepState.SKIPPED, outcome, epoch=published.epoch)
    outcome = f"{published.endpoint} is the primary of epoch {published.epoch}"
    if downtime is not None:
        outcome += f"; its downtime by {author(downtime.written)} has ended"
    return PublishResult(number, StepState.DONE, outcome, epoch=published.epoch)


async def call_hook(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    call = runner.node.side_effects.run_hook(command, guard)
    return await (call if command.background or runner.cancelled else runner.unless_cancelled(command.step, call))


async def update_store(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    return await runner.node.side_effects.update_store(command, guard)


async def await_routers(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    return await runner.node.side_effects.routers.execute(command, guard)


async def check_backlog(command: BacklogCommand, _: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    return await runner.unless_cancelled(command.step, measure_backlog(command, runner.node))


async def prepare(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Prepare a rebuild. If the `rebuild` hook is to make the copy, await its last call, and run its check."""
    step, prepared = command.step, await run_on_server(command, guard, runner)
    if step.subject in ("", BY_AGENTS) or not prepared.done or runner.cancelled:
        return prepared

    async def check_hook() -> StepResult:
        if (earlier_call := runner.node.state.rebuild_calls.get(runner.recovery.failed)) is not None:
            runner.node.executor.release([runner.recovery.failed])  # That call restarts the server.
            await _await_rebuild_call(earlier_call, runner)  # Two restores of one server would destroy each other.
        servers = filter(None, (step.instance, step.source))
        if reason := await why_hook_would_fail(runner.node, runner.recovery.cluster_id, servers):
            return StepResult(step.number, StepState.FAILED, error=f"{reason}; nothing was changed")
        return prepared

    return await runner.unless_cancelled(step, check_hook())


async def export(command: Command, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Export the errant transactions of a server to this node, and copy that export to the other nodes."""
    exported = await run_on_server(command, guard, runner)
    if not isinstance(exported, ExportResult) or runner.cancelled:
        return exported

    async def spread() -> StepResult:
        return exported.with_copies(await runner.node.side_effects.spread_export(runner.recovery.failed, exported.name))

    return await runner.unless_cancelled(command.step, spread())


async def copy(command: CopyCommand, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Replace the data of a server by a clone, or with a backup that the agents make."""
    step = command.step
    assert step.source is not None
    # A clone that a former leader has started may still be running, so only the first copy has a known start.
    is_first = sum(other.kind is StepKind.COPY for other in runner.recovery.steps) == 1
    runner.donor_gtids = runner.machine.run.server(step.source).executed_gtid_set if is_first else None
    if step.subject != BY_AGENTS:
        return await run_on_server(command, guard, runner)
    runner.agent_copy = agent_copy = AgentCopy(command, runner.node, guard, runner.require_lease)
    try:
        return agent_copy.with_state_of_data(await runner.unless_cancelled(step, agent_copy.run()))
    finally:
        runner.agent_copy = None


async def copy_by_hook(command: CopyByHookCommand, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Have the operator's `rebuild` hook replace the data of a server, and return the result of the step.

    If the hook fails and a fingerprint shows that the data is unchanged, the step counts as not begun.
    """
    node, server = runner.node, command.instance

    async def call_and_unpin(key: InstanceKey) -> StepResult:
        result = await node.side_effects.run_hook(command, guard)
        await node.unpin(key)  # MySQL generates new keys in a restored data directory.
        return result

    async def replace_data() -> StepResult:
        assert server is not None
        if runner.cancelled:
            return build_skipped_copy_result(command.step.number, runner.cancelled)
        node.executor.release([server.key])  # The hook restarts the server.
        before = await node.executor.data_fingerprint(server)
        call = call_and_unpin(server.key)
        if isinstance(command.call.hook.action, RunProgram):  # A cancellation kills it.
            result = await call
        else:
            task = node.state.rebuild_calls[server.key] = asyncio.ensure_future(call)
            await _await_rebuild_call(task, runner)
            del node.state.rebuild_calls[server.key]
            result = task.result()
        if not result.done and before is not None and before == await node.executor.data_fingerprint(server):
            return build_skipped_copy_result(result.number, result.error)
        return result

    return await runner.unless_cancelled(command.step, replace_data())


async def _await_rebuild_call(call: asyncio.Future[StepResult], runner: RecoveryRunner) -> None:
    """Wait for the end of a call of a remote `rebuild` hook. If the rebuild is preempted, leave the call open.

    The hook may go on with its restore in any case, and only its response shows the next rebuild when that has ended.
    """
    try:
        await asyncio.wait([call])
    except asyncio.CancelledError:
        if not runner.is_preempted:
            call.cancel()
            await asyncio.wait([call])
        raise
