"""The steps of recoveries on the model. Each has the checks, the order and the waits of its twin in `execute/`."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

from services.recovery.core import commands as results
from services.recovery.core import operations as op
from services.recovery.core import sequences
from services.recovery.core.commands import ApplierCommand, AttachCommand, Command, StepResult
from services.recovery.core.model.errors import HoldOver
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.recovery.core.positions import applied_all, channel_from, executed, kept, missing, received, salvage
from services.recovery.core.replicate_from import configured_delay
from services.recovery.core.safety.no_avoidable_loss import why_not_reconnect
from services.recovery.execute.steps import StepFailed, thread_errors, why_not_applying
from services.recovery.execute.switchover import has_executed
from services.recovery.execute.waiting import ProgressDeadline
from services.shared.mysql.errors import ServerTimeout
from services.shared.mysql.extra_transactions import extra_of
from services.shared.topology.channel import ChannelSettings, ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.simulation.copies import copy_data
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account, Lock
from tests.simulation.work import LIMITS, StillStopping, Work, polls

AnyWork = Work[Command]

_FOREVER: Final = timedelta(days=1)
_TRIAL: Final = timedelta(seconds=5)
_LAST_CHECK: Final = timedelta(seconds=2)
_PENDING: Final = timedelta(seconds=2.6)


# Fences.


async def _fence(work: Work[results.FenceCommand]) -> StepResult:
    known, is_mariadb = work.command.instance, work.server.release.mariadb
    assert known is not None
    if known.stalled and await work.look(lambda server: bool(server.stalled and server.commit_count)):
        return await _lock_out_stalled(work, known)
    variables = await work.look(lambda server: replace(server.variables))
    had_privileged_clients = _has_privileged_clients(work)
    try:
        if is_mariadb:
            await work.send(*sequences.make_read_only(known), within=LIMITS.fence_statement)
        else:
            await work.send(*([op.SetOfflineMode(True)] if variables.source_enabled else []))
            await _force_read_only(work)
            await work.send(op.KillSessions(), op.SetSemiSync(source=False), within=LIMITS.semi_sync)
            await work.send(op.AllowWriteTransactions(), op.SetOfflineMode(False), within=LIMITS.fence_statement)
    except StepFailed as failed:
        return work.result(results.FenceResult, StepState.FAILED, error=failed.error, refused=True)
    state, wrote = await work.read(), work.server.has_written
    if is_mariadb and state.replicating and not work.command.urgent and not had_privileged_clients:
        await work.admit()
    return work.result(results.FenceResult, reading=state, wrote=wrote)


async def _lock_out_stalled(work: AnyWork, known: Instance) -> StepResult:
    for operation in sequences.lock_out_stalled(known):
        if not isinstance(operation, op.SetReadOnly):
            await work.send(operation, within=LIMITS.fence_statement)
    return work.result(results.FenceResult, StepState.FAILED, error="read_only waits for its disk", locked_out=True)


async def _force_read_only(work: AnyWork) -> None:
    """Make MySQL read-only; commits that wait for a replica lose their clients before they are released."""
    server = work.server
    server.blocker_count += 1
    try:
        if server.commit_count:
            await work.world.until(lambda: not server.commit_count, LIMITS.lock_out.total_seconds())
        if await work.look(lambda server: server.commit_count):
            await work.send(op.KillSessions(), op.SetSemiSync(source=False), within=LIMITS.semi_sync)
        await work.send(op.SetReadOnly(True), within=_PENDING)
    finally:
        server.blocker_count = max(server.blocker_count - 1, 0)
        work.world.changed()


def _has_privileged_clients(work: AnyWork) -> bool:
    successor = work.command.recovery.successor and work.world.server_at(work.command.recovery.successor)
    servers = filter(None, (work.server, successor))
    return any(session.account is Account.PRIVILEGED for server in servers for session in server.sessions)


# Replicas.


def _receives(state: Instance, source: InstanceKey) -> bool:
    channel = channel_from(state, source)
    return channel is not None and channel.io_state is not ThreadState.OFF


async def _freeze(work: Work[results.FreezeCommand]) -> StepResult:
    command, source = work.command, work.command.source
    state = await work.read()
    channel = channel_from(state, source)
    if channel is None and not command.current:
        return work.result(StepResult, StepState.SKIPPED, reading=state)
    is_early = work.server.release.mariadb and command.recovery.successor is None
    is_interrupted = channel is not None and _receives(state, source) and not channel.replicating
    if is_early and is_interrupted and not applied_all(state, source):
        return work.done(state, remaining=command.step.statements)
    with suppress(StillStopping):
        await work.send(*sequences.stop_receiving(state, source), within=LIMITS.stop)
    return work.done(await work.read())


async def _when_applied(work: AnyWork, source: InstanceKey) -> Instance:
    async for _ in polls(work.world, LIMITS.freeze):
        work.guard.wait_on()
        state = await work.read()
        channel = channel_from(state, source)
        if applied_all(state, source) or channel is None or channel.sql_state is not ThreadState.ON:
            break
    return state


def _is_executing(server: Server) -> bool:
    return server.channel.busy_until_s > server.world.now_s and bool(server.data.relay_log)


async def _await_applied(
    work: Work[ApplierCommand], target: str, source: InstanceKey, timeout: timedelta
) -> StepResult:
    command, world = work.command, work.world
    longest_s = math.inf if command.longest is None else command.longest.total_seconds()
    deadline = ProgressDeadline(timeout.total_seconds(), world.now_s, lasting=command.lasting, longest_s=longest_s)
    async for _ in polls(world, _FOREVER):
        work.guard.wait_on()
        state = await work.read()
        if has_executed(state, target) and (command.step.kind is StepKind.CATCH_UP or applied_all(state, source)):
            return work.result(results.ApplierResult, gtid_set=state.executed_gtid_set)
        deadline.note(state.executed_gtid_set, world.now_s, busy=_is_executing(work.server))
        if (command.step.kind is StepKind.DRAIN or source != command.source) and deadline.stalls(world.now_s):
            with suppress(HoldOver):
                await work.send(op.KillSessions())
        channel = channel_from(state, source) if command.step.source else None
        has_failed = channel is not None and channel.io_state is ThreadState.OFF and channel.io_errno
        problem = why_not_applying(state, source) or (thread_errors(channel) if has_failed else "")
        if problem or not deadline.left_s(world.now_s):
            break
    error = problem or deadline.over
    return work.result(results.ApplierResult, StepState.FAILED, error=error, remaining=command.step.statements)


async def _release_read_lock(work: AnyWork) -> None:
    for holder in await work.look(lambda server: server.holders(Lock.GLOBAL_READ)):
        if holder is not work.session:
            holder.kill()


async def _drain(work: Work[ApplierCommand]) -> StepResult:
    command, source = work.command, work.command.source
    assert command.instance is not None
    if not applied_all(command.instance, source):
        await _release_read_lock(work)
    state = await work.read()
    channel, has = channel_from(state, source), received(state, source)
    problem = "" if has_executed(replace(state, executed_gtid_set=str(has)), command.target) else "it has lost some"
    if not problem and has_executed(state, command.target) and applied_all(state, source):
        return work.done()
    if work.server.release.mariadb and channel and channel.io_state is channel.sql_state is ThreadState.OFF:
        problem = "both replication threads are stopped, and a start deletes the relay log"
    if problem:
        return work.result(results.ApplierResult, StepState.FAILED, error=problem)
    await work.send(*command.step.operations)
    return await _await_applied(work, command.target, source, command.timeout)


async def _catch_up(work: Work[ApplierCommand]) -> StepResult:
    command, donor = work.command, work.command.step.source
    assert donor is not None
    is_blocked, target = donor == command.source and not command.keeps_up, command.target
    timeout = min(command.timeout, LIMITS.write_block) if is_blocked else command.timeout
    async for _ in polls(work.world, LIMITS.write_block):
        state = await work.read()
        channel = channel_from(state, donor)
        if not has_executed(state, target) and (channel is None or not channel.replicating):
            await work.send(*sequences.catch_up(state, command.source, donor))
        result = await _await_applied(work, target, donor, timeout)
        if not isinstance(result, results.ApplierResult) or not result.done:
            return result
        if command.keeps_up and not await _keeps_up(work, donor, work.server.key, command.timeout):
            raise StepFailed(f"it does not keep up with {donor}")
        if not is_blocked or not (source := await work.read_other(donor)).reading.last_check_valid:
            return result
        if not source.read_only:
            raise StepFailed(f"{donor} is writable again")
        target = source.executed_gtid_set
        if has_executed(await work.read(), target):
            return replace(result, source_gtid_set=target)
    raise StepFailed(f"{donor} is read-only but still writes to its binary log")


async def _keeps_up(work: AnyWork, source: InstanceKey, replica: InstanceKey, timeout: timedelta) -> bool:
    async for _ in polls(work.world, timeout):
        work.guard.wait_on()
        if not (ahead := await work.read_other(source)).reading.last_check_valid:
            break
        async for _ in polls(work.world, LIMITS.lag_at_block):
            if has_executed(await work.read_other(replica), ahead.executed_gtid_set):
                return True
    return False


async def _set_replica_side(work: AnyWork) -> None:
    await work.send(*work.command.step.operations_of(op.SetSemiSync), within=LIMITS.semi_sync)


async def _await_replicating(work: AnyWork, source: InstanceKey, timeout: timedelta = LIMITS.connect_wait) -> None:
    async for _ in polls(work.world, timeout):
        state = await work.read()
        channel = channel_from(state, source)
        if channel is not None and channel.replicating:
            return
        if channel is None or why_not_applying(state, source):
            break
    raise StepFailed(f"it does not replicate from {source}: {thread_errors(channel)}")


async def _repoint(work: Work[ApplierCommand]) -> StepResult:
    command, source = work.command, work.command.source
    successor, state = command.step.source or command.successor, await work.read()
    channel = channel_from(state, successor)
    if channel is not None and channel.replicating:
        return work.done()
    await _set_replica_side(work)
    stop, change, start = sequences.repoint(state, source, successor)
    if channel is None and not _receives(state, source) and not applied_all(state, source):
        drained = await _when_applied(work, source)
        has_stalled = drained.executed_gtid_set == state.executed_gtid_set and not applied_all(drained, source)
        if has_stalled and not configured_delay(state):
            await _end_blockers(work, successor)
    try:
        await work.send(*((start,) if channel is not None else (stop, change, start)))
    except StillStopping as stopping:
        await _end_blockers(work, successor)
        return work.result(StepResult, StepState.SKIPPED, outcome=stopping.error)
    await _await_replicating(work, successor)
    return work.done()


async def _end_blockers(work: AnyWork, successor: InstanceKey) -> None:
    """Kill the sessions that hold up the applier of a replica for which the new primary waits."""
    if work.server.variables.replica_enabled and not _is_executing(work.server):
        semi_sync = (await work.read_other(successor, settings=True)).semi_sync
        if semi_sync.lacks_replicas and semi_sync.source_status:
            await work.send(op.KillSessions())


async def _reconnect(work: AnyWork) -> StepResult:
    for operation in work.command.step.operations:
        if risk := why_not_reconnect(await work.read(), work.command.source):
            raise StepFailed(risk)
        await work.send(operation)
    return work.done()


async def _detach(work: AnyWork) -> StepResult:
    recovery, source = work.command.recovery, work.command.source
    if recovery.kind.attaches or work.server.key == recovery.successor:
        try:
            await work.send(*work.command.step.operations)
        except StillStopping as stopping:
            return work.result(StepResult, StepState.SKIPPED, outcome=stopping.error)
        return work.done()
    state = await work.read()
    if channel_from(state, source) is None:
        return work.done()
    await work.send(*sequences.stop_receiving(state, source))
    state = await _when_applied(work, source)
    if kept(state, source):
        return work.done(remaining=salvage(state, source))
    await work.send(*sequences.detach(state, source))
    return work.done()


async def _rescue(work: Work[results.RescueCommand]) -> StepResult:
    """Apply what the agent offers. The temporary channel itself is not modelled."""
    command, server, world = work.command, work.server, work.world
    assert command.instance is not None
    if not server.release.mariadb:
        server.channel.kill_waiting_applier()
    await _release_read_lock(work)
    await work.send(*command.step.operations[:-1])
    state, primary = await work.read(), world.server_at(command.primary.key)
    if executed(state) != executed(command.instance) or primary is None:
        return work.result(StepResult, StepState.FAILED, error="it has applied further transactions", reading=state)
    work.guard.check(0)
    work.has_sent, tail = True, primary.offer

    async def fetch() -> None:
        for transaction in tail:
            await world.until(lambda: world.is_open(server.host, primary.host) and primary.offer is tail)
            await asyncio.sleep(transaction.transfer_s / 10)
            if await server.channel.execute(transaction):
                return

    fetching, began_s = server.spawn(fetch()), world.now_s
    try:
        async for _ in polls(world, command.timeout):
            work.guard.wait_on()
            if await work.look(lambda _: fetching.done()):
                break
            if server.holders() and world.now_s > began_s + 1:
                await work.send(op.KillSessions())
    finally:
        fetching.cancel()
    state = await work.read()
    assert command.offer is not None
    if has_executed(state, command.offer.gtid_set):
        return work.done(state)
    return work.result(StepResult, StepState.FAILED, error="rescue_timeout has ended", reading=state)


async def _send_and_read(work: AnyWork) -> StepResult:
    await work.send(*work.command.step.operations)
    return work.done(await work.read())


# Promotions.


async def _admit_writes(work: AnyWork) -> None:
    await work.admit()
    if work.server.variables.offline_mode:
        await work.send(op.SetOfflineMode(False))
    await _release_read_lock(work)


async def _promote(work: AnyWork) -> StepResult:
    step, state = work.command.step, await work.read()
    await work.send(*step.operations_of(op.SetSemiSync), within=LIMITS.semi_sync)
    is_settled = all(channel.source == step.source and _receives(state, step.source) for channel in state.channels)
    if is_settled and state.read_only is False:
        await _admit_writes(work)
        return work.result(results.PromoteResult)
    writable = step.operations_of(op.SetReadOnly)
    rest = sequences.remove_channels(state) if step.source is None else sequences.restore_pair(state, step.source)
    await _release_read_lock(work)
    await work.send(*writable)
    await _admit_writes(work)
    began_s, sent = work.world.now_s, list[op.Operation](writable)
    if step.source is not None or all(channel.io_state is not ThreadState.CONNECTING for channel in state.channels):
        with suppress(StepFailed):
            await work.send(*rest, within=LIMITS.stop if step.source is None else None)
            sent += rest if step.source is None else ()
    since = timedelta(seconds=work.world.now_s - began_s)
    return work.result(results.PromoteResult, reading=op.apply_all(sent, state), since=since)


async def _make_writable(work: AnyWork) -> StepResult:
    state = await work.read()
    if any(channel.source != work.command.step.source for channel in state.channels_in_use):
        raise StepFailed("it is no longer a primary")
    if state.read_only:
        is_restart = work.command.recovery.kind is RecoveryKind.RESTARTED_PRIMARY
        if is_restart and await work.look(lambda server: server.origin) is not Origin.START:
            raise StepFailed("it was made read-only after its start, and stays read-only")
        await work.send(*work.command.step.operations)
    await _admit_writes(work)
    return work.done()


async def _semi_sync(work: AnyWork) -> StepResult:
    await _set_replica_side(work)
    return work.done()


async def _configure(work: AnyWork) -> StepResult:
    step = work.command.step
    assert work.command.instance is not None
    for operation in step.operations:
        if isinstance(operation, op.StopReplica | op.StartReplica | op.SetChannelTimers):
            state, source = await work.read(), work.command.instance.sources[0]
            applies = all(channel.sql_state is ThreadState.ON for channel in state.channels)
            if operation == op.StopReplica() or (isinstance(operation, op.SetChannelTimers) and not applies):
                if not applied_all(await _when_applied(work, source), source):
                    raise StepFailed("it has not applied its relay log")
            elif risk := why_not_reconnect(state, source):
                raise StepFailed(risk)
        try:
            await work.send(operation)
        except ServerTimeout:
            if isinstance(operation, op.ReleaseCommits):
                raise StepFailed("commits still wait") from None
            raise
        is_strict = isinstance(operation, op.SetSemiSync) and operation.source and operation.waits_without_replicas
        if is_strict and not await work.look(lambda server: server.semi_sync_on):
            await work.send(op.SetSemiSync(source=False), op.SetSemiSync(source=True))
    if step.operations_of(op.StartReplica):
        with suppress(StepFailed):
            await _await_replicating(work, work.command.instance.sources[0])
    return work.done(await work.read(settings=True))


# Switchovers.


async def _preflight(work: AnyWork) -> StepResult:
    recovery = work.command.recovery
    state = await work.read(settings=recovery.kind is RecoveryKind.RECONCILE)
    if recovery.kind is RecoveryKind.RECONCILE or state.key == recovery.failed:
        return work.done(state)
    return work.result(results.PreflightResult, reading=state, has_account=recovery.failed in state.sources)


async def _demote(work: AnyWork) -> StepResult:
    successor, state = work.command.successor, await work.read()
    like = channel_from(await work.read_other(successor), state.key)
    if channel_from(state, successor) is None and like is not None:
        await work.send(*sequences.drop_left_over(state), sequences.demote(state, successor, like))
    return work.done()


async def _block(work: AnyWork) -> StepResult:
    state = await work.read()
    if state.super_read_only:
        return work.result(results.BlockResult, gtid_set=state.executed_gtid_set)
    if not state.read_only and not await _keeps_up(work, state.key, work.command.successor, _LAST_CHECK):
        return work.result(StepResult, StepState.SKIPPED, outcome=f"{work.command.successor} does not keep up")
    began_s = work.world.now_s
    if work.server.release.mariadb:
        await work.send(*work.command.step.operations_of(op.RefuseAllWrites), within=2 * LIMITS.block_wait)
    else:
        await _force_read_only(work)
    position, since = (await work.read()).executed_gtid_set, timedelta(seconds=work.world.now_s - began_s)
    return work.result(results.BlockResult, gtid_set=position, since=since)


async def _follow(work: Work[ApplierCommand]) -> StepResult:
    """Re-point a replica, or start the channel of the old primary of a switchover."""
    if work.server.key != work.command.source:
        return await _repoint(work)
    state, primary = await work.read(), await work.read_other(work.command.successor)
    keeps_out = _has_privileged_clients(work)
    await work.send(op.KillSessions())
    if primary.reading.last_check_valid and (extra := extra_of(state, primary)):
        return work.result(results.ErrantResult, StepState.FAILED, error=f"it has {extra}", errant=str(extra))
    try:
        return await _repoint(work) if work.command.step.operations_of(op.StartReplica) else work.done()
    finally:
        await _keep_out(work, keeps_out)


async def _keep_out(work: AnyWork, has_privileged_clients: bool) -> None:
    """Bind privileged clients of MariaDB again, which the start of the applier has admitted."""
    if has_privileged_clients and work.server.release.mariadb and work.session.is_open:
        await work.send(op.RefuseAllWrites(replicates=True), within=LIMITS.fence_statement)


async def _restore(work: AnyWork) -> StepResult:
    for operation in work.command.step.operations:
        if not (isinstance(operation, op.SetReadOnly) and operation.read_only and (await work.read()).read_only):
            await work.send(operation)
    return work.done()


# Rejoins, rebuilds and manual changes.


async def _attach(work: Work[AttachCommand]) -> StepResult:
    command, source, state = work.command, work.command.successor, await work.read()
    if not state.read_only:
        raise StepFailed("it is writable")
    await work.send(op.SetSemiSync(source=False), within=LIMITS.semi_sync)
    await _set_replica_side(work)
    keeps_out = _has_privileged_clients(work)
    if command.recovery.kind is RecoveryKind.REBUILD or not (source in state.sources and state.replicating):
        if state.channels:
            await work.send(*sequences.repoint(state, state.channels[0].source, source))
        else:
            change, start = sequences.attach(state, source, await _channel_to_copy(work, source))
            delay = configured_delay(state)
            await work.send(op.ChangeSource(replace(change.config, sql_delay=delay)) if delay else change, start)
        await _keep_out(work, keeps_out)
    await _await_replicating(work, source)
    target = (await work.read_other(source)).executed_gtid_set
    async for _ in polls(work.world, _TRIAL):
        work.guard.wait_on()
        later = await work.read()
        if not _receives(later, source) or later.channels[0].sql_state is ThreadState.OFF:
            raise StepFailed(f"its replication has stopped: {thread_errors(channel_from(later, source))}")
        if has_executed(later, target):
            return work.done()
    if later.executed_gtid_set == state.executed_gtid_set and not configured_delay(later):
        raise StepFailed(f"it has applied no transaction of {source}")
    return work.done()


async def _channel_to_copy(work: Work[AttachCommand], source: InstanceKey) -> ReplicationChannel:
    for replica in work.command.replicas:
        if (channel := channel_from(await work.read_other(replica.key), source)) is not None:
            return channel
    return work.command.remembered or ReplicationChannel(source, settings=ChannelSettings())


async def _prepare(work: Work[AttachCommand]) -> StepResult:
    state = await work.read()
    if work.command.step.source is not None and state.cluster_id != work.command.recovery.cluster_id:
        extra = extra_of(state, await work.read_other(work.command.successor))
        if work.server.data.rows and (extra is None or extra):
            raise StepFailed("it is neither a member of the cluster nor blank")
    return work.done()


async def _export(work: AnyWork) -> StepResult:
    await work.read()
    return work.done(outcome="exported")


async def _clone(work: AnyWork) -> StepResult:
    step, known, state = work.command.step, work.command.instance, await work.read()
    assert known is not None
    assert step.source is not None
    if not state.read_only or state.executed_gtid_set != known.executed_gtid_set:
        raise StepFailed("it has been writable since its export; its data is unchanged")
    await work.send(*(operation for operation in step.operations if not isinstance(operation, op.Clone)))
    copying = work.world.spawn(copy_data(work.server, step.source, work.witness))
    while not (await asyncio.wait([copying], timeout=0.5))[0]:
        work.guard.wait_on()
    if problem := copying.result():
        raise StepFailed(problem)
    return work.done(replace(await work.read_other(state.key), cluster_id=state.cluster_id))


async def _change(work: AnyWork) -> StepResult:
    step, before = work.command.step, await work.read()
    for operation in step.operations:
        match operation:
            case op.ExpectSource(source=source):
                if not {channel.source for channel in before.channels} & {source, step.source}:
                    raise StepFailed(f"it no longer replicates from {source}")
            case op.WaitForReplication(source=source, timeout=timeout):
                await _await_replicating(work, source, timeout)
            case op.Wait():
                await _await_goal(work, operation)
            case _:
                await work.send(operation)
    return work.done()


async def _await_goal(work: AnyWork, wait: op.Wait) -> None:
    target = await work.read_other(wait.of) if isinstance(wait, op.WaitForTransactions) else None
    async for _ in polls(work.world, wait.timeout):
        work.guard.wait_on()
        state = await work.read()
        left = (has := executed(state)) is None or (target and missing(executed(target) or has, has))
        if not left and (target or all(applied_all(state, source) for source in state.sources)):
            return
    raise StepFailed(f"the wait until it {wait.goal} failed")


STEPS: Final[Mapping[StepKind, Callable[[Any], Awaitable[StepResult]]]] = {
    StepKind.FENCE: _fence,
    StepKind.FREEZE: _freeze,
    StepKind.RESCUE: _rescue,
    StepKind.END_RESCUE: _send_and_read,
    StepKind.CATCH_UP: _catch_up,
    StepKind.DRAIN: _drain,
    StepKind.PROMOTE: _promote,
    StepKind.REPOINT: _follow,
    StepKind.SEMI_SYNC: _semi_sync,
    StepKind.CONFIGURE: _configure,
    StepKind.MAKE_READ_ONLY: _change,
    StepKind.MAKE_WRITABLE: _make_writable,
    StepKind.DETACH: _detach,
    StepKind.ATTACH: _attach,
    StepKind.PREPARE: _prepare,
    StepKind.EXPORT: _export,
    StepKind.COPY: _clone,
    StepKind.PREFLIGHT: _preflight,
    StepKind.BLOCK: _block,
    StepKind.DEMOTE: _demote,
    StepKind.RESTORE: _restore,
    StepKind.CHANGE: _change,
    StepKind.UNDO: _change,
    StepKind.RECONNECT: _reconnect,
}
