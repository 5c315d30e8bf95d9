"""Reads servers again, and compares them with the plan. Runs in the event loop, and reads all at the same time."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from datetime import timedelta
from typing import Final

from services.recovery.core.model.operations import Threads, find_started_threads
from services.recovery.core.model.servers.positions import get_received
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.verify import DifferenceResult, Transfer, VerifyCommand, VerifyResult
from services.recovery.execute.channels import thread_errors
from services.shared.mysql.extra_transactions import Has, compare
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.gtid import GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_ABOUT_ANOTHER_SERVER: Final = (RecoveryKind.FENCE, RecoveryKind.REJOIN, RecoveryKind.REBUILD)
"""Recoveries that only read the primary. It may have a channel, and its commits may wait for the server to rejoin."""
_POLL_S: Final = 0.02

Read = Callable[[Instance], Awaitable[Instance]]


async def verify(
    command: VerifyCommand, read: Read, why_no_commits: Callable[[Instance], Awaitable[str]], within: timedelta
) -> StepResult:
    """Return whether the primary takes writes, and whether the other servers replicate from their sources.

    Args:
        within: Longest wait for the command's transfer.
    """
    affected = (*((command.instance,) if command.instance is not None else ()), *command.followers)
    states = await asyncio.gather(*map(read, affected))
    differences = [
        _what_differs(state, command) if state.responds else f"{state.key}: {state.reading.error}" for state in states
    ]
    primary = command.instance
    must_commit = command.recovery.kind not in _ABOUT_ANOTHER_SERVER and not command.writes_closed
    can_commit = primary is not None and not differences[0]
    if primary is not None and must_commit and can_commit and (problem := await why_no_commits(primary)):
        can_commit = False
        differences.append(f"applications cannot commit on {primary.key}: {problem}")
    transfer_time: timedelta | None = timedelta()
    if primary is not None and can_commit and command.transfer is not None:
        transfer_time = await _await_transfer(command.transfer, primary.key, states, read, within)
    former = command.former
    errant = "" if former is None else _errant(await read(former), states[0])
    if former is not None and errant:
        differences.append(f"{former.key} has {errant}, which {states[0].key} lacks")
    number, differing = command.step.number, "; ".join(filter(None, differences))
    reading = states[0] if primary is not None and states[0].responds else None
    if differing:
        return DifferenceResult(
            number,
            StepState.FAILED,
            error=differing,
            reading=reading,
            can_commit=can_commit,
            errant=errant,
            transfer_time=transfer_time,
        )
    outcome = "every server is in the expected state"
    return VerifyResult(number, StepState.DONE, outcome, reading=reading, transfer_time=transfer_time)


async def _await_transfer(
    transfer: Transfer, primary: InstanceKey, readings: Sequence[Instance], read: Read, within: timedelta
) -> timedelta | None:
    """Return how long after these readings a transfer has stopped holding up commits; None: not within that time."""
    began_s, waited = monotonic_s(), timedelta()
    while True:
        replicas = [server for server in readings if server.key in transfer.replicas and server.responds]
        complete_count = sum(_has_received(replica, transfer.transactions, primary) for replica in replicas)
        if complete_count >= transfer.count or (transfer.timeout is not None and waited >= transfer.timeout):
            return waited
        if waited >= within:
            return None
        await asyncio.sleep(_POLL_S)
        readings = await asyncio.gather(*map(read, replicas))
        waited = timedelta(seconds=monotonic_s() - began_s)


def _has_received(replica: Instance, transactions: GtidSet, source: InstanceKey) -> bool:
    """Return whether a replica lacks none of these, except its own ones: its IO thread discards those."""
    return not transactions.without_writer(replica).without(get_received(replica, source))


def _errant(former: Instance, primary: Instance) -> str:
    """Return the errant transactions of an old primary that is read-only; empty if they are not known."""
    are_read = former.responds and primary.responds
    return str(extra.transactions) if are_read and isinstance(extra := compare(former, primary), Has) else ""


def _what_differs(state: Instance, command: VerifyCommand) -> str:
    """Return how a server differs from the expected state: a writable new primary, and replicas with their sources."""
    source = command.recovery.get_new_source(state.key)
    if command.instance is not None and state.key == command.instance.key:
        alone = all(channel.source == source for channel in state.channels)  # Only a co-primary has one.
        is_top = alone or command.recovery.kind in _ABOUT_ANOTHER_SERVER
        if command.writes_closed:
            return "" if is_top else f"{state.key} still has a source"
        return "" if is_top and state.read_only is False else f"{state.key} is not writable as a primary"
    channel = state.channel_from(source) if source is not None else None
    repoint = command.recovery.last_step(StepKind.REPOINT, state.key)
    stays_stopped = repoint is not None and find_started_threads(repoint.operations) != Threads.BOTH
    if channel is not None and (channel.replicating or stays_stopped):
        return ""
    return f"{state.key} does not replicate: {thread_errors(channel)}"
