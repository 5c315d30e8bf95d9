"""Rebuilds a MariaDB server from a backup of another server (the donor), through primacy's agents on both hosts.

    check both hosts -> stream and prepare a backup -> give it its position -> swap -> wait for the restart

The server keeps its data until the swap. Agents abandon a copy that is no longer polled, so a new leader starts the
copy again.
"""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any, Final

from primacy.recovery.v1.agent_pb2 import CopyOrder, CopyStatus

from services.recovery.controller.node import RecoveryNode, await_agent
from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.servers.agents import AgentFailed, AgentRefused
from services.recovery.core.model.servers.copies import (
    BY_AGENTS,
    format_copy_progress,
    list_earlier_primaries_gtids,
    split_gtid_list,
    why_agents_cannot_copy,
)
from services.recovery.core.model.servers.replicate_from import choose_source_endpoint
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.rebuild import MAX_RESTART_S, CopyCommand, build_skipped_copy_result
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.ports import Agents
from services.shared.mapping import duration_to_proto
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.config.values import size_text
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.process import has_restarted

_PRIMARY_STALL, _REPLICA_STALL = timedelta(seconds=5), timedelta(seconds=30)
"""How long a backup waits for a stalled recipient, if it is taken from a primary or from a replica.

The limits are short because the last stage of a backup blocks commits on the donor.
"""
_MAX_SILENCE_S: Final = 15.0
"""Longest wait for a disconnected agent. An agent whose stream was interrupted reconnects within this time."""
_PAUSE_S: Final = 0.1


class _CopyFailed(Exception):
    """The copy has failed. The message becomes the error of the copy step."""


async def await_copy_agents(recovery: Recovery, agents: Agents) -> None:
    """Wait for the agents of an unfinished copy. A node that has just started would plan as if there were none."""
    step = recovery.last_step(StepKind.COPY) or recovery.last_step(StepKind.PREPARE)
    if step is not None and step.subject == BY_AGENTS and (step.kind, step.state) != (StepKind.COPY, StepState.DONE):
        # An agent that is known to be silent is not awaited: its host may have failed, and a failover would wait too.
        unknown = [server for server in (step.instance, step.source) if server and agents.copy_host(server) is None]
        await asyncio.gather(*(await_agent(server, agents) for server in unknown))


class AgentCopy:
    """One attempt to replace the data of a MariaDB server with a backup of a donor.

    Attributes:
        progress: The progress of the copy as text, for the record of the step.
    """

    def __init__(
        self, command: CopyCommand, node: RecoveryNode, guard: LeaseGuard, await_lease: Callable[[], Awaitable[None]]
    ) -> None:
        """Prepare the copy that `command` describes.

        Args:
            guard: Checks that this node still holds the leader lease.
            await_lease: Waits for a late extension of the leader lease, or raises `LeaseLost`.
        """
        assert command.instance is not None
        assert command.step.source is not None
        self.progress = ""
        self._command = command
        self._node = node
        self._guard = guard
        self._await_lease = await_lease
        self._server = command.instance
        self._donor = instance_of(node.state.snapshot, command.step.source)
        self._copy_id = f"{command.recovery.recovery_id}/{command.step.number}"
        self._may_have_swapped = False

    async def run(self) -> StepResult:
        """Replace the server's data with the donor's backup, and return the step's result.

        Raise `LeaseLost` if this node loses its leader lease. In every case, end the copy on the agents of both hosts.
        """
        try:
            outcome = await self._stage()
            return self._command.done(outcome, await self._swap())
        except _CopyFailed as failure:
            return StepResult(self._command.step.number, StepState.FAILED, error=str(failure))
        finally:
            for server in (self._donor, self._server):
                self._node.agents.end_copy(server.key, self._copy_id)

    def with_state_of_data(self, result: StepResult) -> StepResult:
        """Return the result of a copy, changed to "not begun" unless the server's data may have been replaced."""
        return result if self._may_have_swapped else build_skipped_copy_result(result.number, result.error)

    async def _stage(self) -> str:
        """Store a prepared backup beside the current data of the server; return the outcome text of the step."""
        began_s, executor, server = monotonic_s(), self._node.executor, self._server
        donor = await executor.read(self._donor)
        if not donor.responds or donor.mariadb_gtid_state is None:
            raise _CopyFailed(f"{donor.key} could not be read: {donor.reading.error}")
        copy = await self._transfer()
        position = await executor.gtid_position_at(donor, BinlogPosition(copy.log_file, copy.log_position))
        if position is None:
            raise _CopyFailed(f"{donor.key} does not respond, or has purged {copy.log_file} during the copy")
        history = list_earlier_primaries_gtids(position, donor.mariadb_gtid_state.binlog_state)
        await self._order(server, finish=CopyOrder.Finish(position=split_gtid_list(position), history=history))
        while (await self._poll(server)).busy:
            pass
        return f"it is a copy of {donor.key}: {size_text(copy.received_bytes)} in {monotonic_s() - began_s:.1f} s"

    async def _transfer(self) -> CopyStatus:
        """Stream the donor's backup to the server being rebuilt; return the copy's status once it is prepared there."""
        server, donor = self._server, self._donor
        receiving, sending = await _both(*(self._order(side, check=CopyOrder.Check()) for side in (server, donor)))
        if reason := why_agents_cannot_copy(server, donor, self._node.agents.copy_host):
            raise _CopyFailed(reason)

        user, password = self._node.executor.donor_login()
        stall = duration_to_proto(_PRIMARY_STALL if donor.key == self._command.successor else _REPLICA_STALL)
        send = CopyOrder.Send(
            recipient_certificate=receiving.certificate, user=user, password=password, stall_timeout=stall
        )
        sending, began_s = await self._order(donor, send=send), monotonic_s()
        host = choose_source_endpoint(server, donor.key, self._node.state.snapshot).host
        receive = CopyOrder.Receive(host=host, port=sending.port, donor_certificate=sending.certificate)
        receiving = await self._order(server, receive=receive)
        while sending.busy:
            self.progress = format_copy_progress(
                receiving.received_bytes, sending.report.data_bytes, monotonic_s() - began_s
            )
            sending, receiving = await _both(self._poll(donor), self._poll(server))
        while receiving.busy:
            self.progress = f"copied {size_text(receiving.received_bytes)}; applying the redo log"
            receiving = await self._poll(server)
        return receiving

    async def _swap(self) -> Instance:
        """Have the host's agent restart the server on the copied data; return a reading of the restarted server.

        Like `CLONE`, this swap may outlast the time limit of its step. That is safe, because it affects only a server
        that the cluster record marks as being rebuilt (role `copying`).
        """
        executor, server = self._node.executor, self._server
        executor.release([server.key])
        old = await executor.read(server)
        if not old.responds:
            raise _CopyFailed(f"it could not be read: {old.reading.error}")
        if not old.read_only or old.executed_gtid_set != server.executed_gtid_set:
            raise _CopyFailed("it has been writable since its export")
        self._may_have_swapped, self.progress = True, "waiting for its restart"
        await self._order(server, swap=CopyOrder.Swap())

        deadline_s, copy = monotonic_s() + MAX_RESTART_S, old
        while not (copy.responds and has_restarted(old, copy)):
            if monotonic_s() > deadline_s:
                raise _CopyFailed(f"it has not started with the copy: see its log on {server.key.host}, and start it")
            await asyncio.sleep(_PAUSE_S)
            await self._poll(server)
            copy = await executor.read(copy)
        if not (await self._poll(server)).swapped:
            self._may_have_swapped = False
            raise _CopyFailed("it has restarted without the copy: its unit must run the swap, see docs/how-to/agent.md")
        return copy

    async def _order(self, server: Instance, **kind: Any) -> CopyStatus:
        await await_agent(server.key, self._node.agents, _MAX_SILENCE_S)
        await self._await_lease()
        try:
            return await self._node.agents.copy(server.key, CopyOrder(copy_id=self._copy_id, **kind), self._guard)
        except AgentFailed as failure:
            raise _CopyFailed(f"the agent of {server.key}: {failure}") from None

    async def _poll(self, server: Instance) -> CopyStatus:
        """Return the copy status from the agent of the donor or recipient. A busy agent responds after 0.5 s."""
        deadline_s = monotonic_s() + _MAX_SILENCE_S
        while True:
            try:
                return await self._node.agents.copy(server.key, CopyOrder(copy_id=self._copy_id), None)
            except AgentFailed as failure:
                if isinstance(failure, AgentRefused) or monotonic_s() > deadline_s:
                    raise _CopyFailed(f"the agent of {server.key}: {failure}") from None
            await asyncio.sleep(_PAUSE_S)


async def _both(*requests: Awaitable[CopyStatus]) -> list[CopyStatus]:
    """Await the requests to the donor and the recipient, and return both results.

    A failure on one host makes the other host fail too, so the error includes both messages.
    """
    results = await asyncio.gather(*requests, return_exceptions=True)
    errors = [result for result in results if isinstance(result, BaseException)]
    for error in errors:
        if not isinstance(error, _CopyFailed):
            raise error
    if errors:
        raise _CopyFailed("; ".join(map(str, errors)))
    return [result for result in results if isinstance(result, CopyStatus)]
