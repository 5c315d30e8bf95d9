"""The recovery steps that use primacy's agent on a database host.

The agent fences the server, serves its binary log to a replica (rescue), or cuts unacknowledged transactions from that
log (rewind). It also keeps the option file of a MariaDB server.
"""

from contextlib import suppress
from copy import replace
from datetime import timedelta

from services.recovery.controller.node import await_agent
from services.recovery.core.model.operations import WriteOptionFile
from services.recovery.core.model.recovery import AUTOMATIC, RecoveryOptions
from services.recovery.core.model.servers.agents import (
    AgentFailed,
    AgentRefused,
    find_search_start,
    format_tail_export_command,
)
from services.recovery.core.model.servers.positions import find_own_transactions
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.fence import FenceCommand, FenceResult
from services.recovery.core.model.steps.rescue import RescueCommand, RescueResult
from services.recovery.core.model.steps.rewind import CheckRowsCommand, KillCommand, RewindCommand, RowsResult
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.ports import Agents
from services.shared.mysql.extra_transactions import Same
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.gtid import GtidFormatError
lazy from services.recovery.controller.runner import RecoveryRunner


async def prepare_fence(command: FenceCommand, guard: LeaseGuard, agents: Agents) -> None:
    """Have the agent disconnect the clients of a failed primary, so that none sees the end of a commit's wait."""
    server = command.instance
    assert server is not None
    if command.by_agent and server.responds:  # The agent of a silent host would only delay the failover.
        with suppress(AgentFailed):
            await agents.disconnect_clients(server.key, guard)


async def complete_fence(command: FenceCommand, by_sql: StepResult, guard: LeaseGuard, agents: Agents) -> StepResult:
    """Have the host's agent fence a server if fencing by SQL was not enough; return the combined result."""
    server = command.instance
    assert server is not None
    responded = by_sql if isinstance(by_sql, FenceResult) else None
    if by_sql.done and not (responded and responded.still_written and command.kills):
        with suppress(AgentFailed):  # Replicas may need its transactions. The port also opens by itself.
            await agents.unblock_port(server.key, guard)
        return by_sql
    if not command.by_agent:
        return by_sql
    is_written = responded is not None and responded.still_written
    # A server that refuses a login may be serving applications, unless it is known not to.
    is_automatic = command.recovery.started_by == AUTOMATIC
    is_unrequested = is_automatic and command.recovery.options in (None, RecoveryOptions(only_unacknowledged=True))
    may_be_serving = responded and responded.refused and not server.stalled and is_unrequested
    is_replaced = command.recovery.successor is not None
    kills = (command.kills or is_replaced) if is_written else (command.kills and not may_be_serving)
    try:
        outcome, is_closed = await agents.fence(server.key, guard, kill=kills)
    except AgentFailed as failure:
        return replace(by_sql, error="; ".join(filter(None, (by_sql.error, f"its agent did not fence it: {failure}"))))
    if not is_closed:  # A supervisor may restart it writable.
        error = f"{by_sql.error or by_sql.outcome}; its agent did not fence it: {outcome}"
        return StepResult(by_sql.number, StepState.FAILED, error=error, dead=by_sql.dead, gone=True)
    summary = f"fenced by its agent: {outcome}; after: {by_sql.error or by_sql.outcome}"
    return StepResult(by_sql.number, StepState.DONE, summary, dead=by_sql.dead, gone=True)


async def rescue(command: RescueCommand, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Have a replica fetch the transactions it lacks from the failed primary's binary log, served by the agent."""
    assert command.instance is not None
    began_s, number, primary = monotonic_s(), command.step.number, command.primary
    replica = await runner.node.executor.read(command.instance)
    has, start = replica.executed_gtids, find_search_start(replica, primary)
    if not replica.responds or not has.is_known or start is None:
        error = replica.reading.error or "its position is not known"
        return RescueResult(number, StepState.FAILED, error=error, reading=replica)
    if replica.traits.has_gtid_positions and find_own_transactions(replica, primary) != Same():
        error = "its own transactions have sequence numbers that the primary may have used too"
        return RescueResult(number, StepState.FAILED, error=error, reading=replica)
    try:
        offer = await runner.node.agents.serve_log(primary.key, replica, start, command.timeout, guard)
        if why_unknown := (logged := has | replica.gtids_in(offer.gtid_set)).why_unknown:
            raise GtidFormatError(why_unknown)
    except (AgentFailed, GtidFormatError) as failure:
        return RescueResult(number, StepState.FAILED, error=f"the agent of {primary.key}: {failure}", reading=replica)
    result = StepResult(
        number, StepState.DONE, f"it has every transaction in the log of {primary.key}", reading=replica
    )
    if offer.gtid_set:
        left = command.timeout - timedelta(seconds=0 if command.resets_on_progress else monotonic_s() - began_s)
        result = await runner.node.executor.execute(
            replace(command, instance=replica, offer=offer, timeout=left), guard
        )
    if offer.doubt:
        state = StepState.FAILED if result.done else result.state
        outcome = result.outcome if offer.gtid_set else ""
        result = replace(
            result, state=state, outcome=outcome, error="; ".join(filter(None, (offer.doubt, result.error)))
        )
    return RescueResult.of(result, offer, logged)


async def kill(command: KillCommand, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Have the agent kill a server whose commits wait for a semi-synchronous acknowledgement.

    Such a server confirms no commit to clients, so there is time to wait for its agent to reconnect.
    """
    assert command.instance is not None
    server, waiting = command.instance.key, await runner.node.executor.execute(command, guard)
    if not waiting.done:
        return waiting
    await await_agent(server, runner.node.agents)
    try:
        outcome, _ = await runner.node.agents.fence(server, guard, kill=True)
    except AgentFailed as failure:
        return StepResult(waiting.number, StepState.FAILED, error=f"its agent did not kill it: {failure}")
    return replace(waiting, outcome=f"{waiting.outcome}, so its agent has ended it: {outcome}", gone=True)


async def rewind(command: RewindCommand, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    recovery = command.recovery
    try:
        file = await runner.node.agents.rewind(recovery.failed, recovery.recovery_id, recovery.rewound, guard)
    except AgentFailed as failure:
        return StepResult(command.step.number, StepState.FAILED, error=f"its agent has confirmed no rewind: {failure}")
    export = format_tail_export_command(recovery.failed, recovery.recovery_id)
    return command.done(f"cut {recovery.rewound} from its binary log; {export} fetches them from {file}")


async def check_rows(command: CheckRowsCommand, guard: LeaseGuard, runner: RecoveryRunner) -> StepResult:
    """Check that a server's tables lack the row changes of the transactions that were cut from its binary log."""
    assert command.instance is not None
    await await_agent(command.instance.key, runner.node.agents)
    try:
        tail = await runner.node.agents.read_tail(command.instance.key, command.rewind_id)
    except AgentFailed as failure:
        kind = RowsResult if isinstance(failure, AgentRefused) else StepResult
        return kind(command.step.number, StepState.FAILED, error=f"its agent has not sent them: {failure}")
    return await runner.node.executor.execute(replace(command, tail=tail), guard)


async def write_option_file(command: Command, guard: LeaseGuard, agents: Agents) -> StepResult:
    """Run a step whose only operation is `WriteOptionFile`."""
    step = command.step
    assert step.instance is not None
    (write,) = step.get_operations(WriteOptionFile)
    try:
        return command.done(await agents.write_option_file(step.instance, write.options, guard))
    except AgentFailed as failure:
        error = f"its agent has not confirmed the option file: {failure}"
        return StepResult(step.number, StepState.FAILED, error=error, remaining=step.statements)
