"""Recovery's `Executor` for the model: sessions, fencing of older executors, repetitions, and readings.

The real one blocks in threads, so this module and `steps.py` stand in for `services/recovery/execute`.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from services.recovery.controller.state import NodeState
from services.recovery.core.change.change_context import ServerDetails
from services.recovery.core.commands import (
    ApplierCommand,
    Command,
    ErrantResult,
    FenceCommand,
    RescueCommand,
    StepResult,
    VerifyCommand,
)
from services.recovery.core.engine.lease import LeaseGuard
from services.recovery.core.model.change import ChangeRequest
from services.recovery.core.model.errors import GivenUp, HoldOver, LeaseLost
from services.recovery.core.model.step import RecoveryKind, StepKind, StepState
from services.recovery.core.situation import unreadable
from services.recovery.execute.steps import StepFailed, describe, what_differs
from services.recovery.ports import LockOut
from services.shared.mysql.errors import ConnectionLost, MysqlError, ServerTimeout
from services.shared.mysql.extra_transactions import extra_of
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.simulation.model.server import Server
from tests.simulation.model.session import Account, Lock, Session, connect
from tests.simulation.processes import Process
from tests.simulation.steps import STEPS
from tests.simulation.work import LIMITS, READ_S, Witness, Work, polls, read_at

_FENCE_CONNECT_S: Final = 0.1
_HUNG_S: Final = 15.0
_ABOUT_ANOTHER_SERVER: Final = (RecoveryKind.FORMER_PRIMARY, RecoveryKind.REJOIN, RecoveryKind.REBUILD)


class ModelExecutor:
    """The executor of one process of recovery."""

    def __init__(self, process: Process, state: NodeState, witness: Witness) -> None:
        self._process = process
        self._world = process.world
        self._state = state
        self._witness = witness
        self._sessions: dict[InstanceKey, Session] = {}

    def close(self) -> None:
        self.release(list(self._sessions))

    def release(self, keys: Sequence[InstanceKey]) -> None:
        for key in keys:
            if (session := self._sessions.pop(key, None)) is not None:
                session.close()

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        if isinstance(command, VerifyCommand):
            return await self._verify(command)
        assert command.instance is not None
        number, patience_s = command.step.number, _patience_s(command)
        deadline_s, has_sent = None, False
        while True:
            work = None
            try:
                work = Work(command, await self._session(command, guard), guard, self._state, self._witness)
                return await STEPS[command.step.kind](work)
            except GivenUp as given_up:
                return StepResult(number, StepState.FAILED, error=f"stopped waiting: {given_up}")
            except StepFailed as failed:
                return StepResult(number, StepState.FAILED, error=failed.error, remaining=command.step.statements)
            except HoldOver as over:
                if command.step.kind is not StepKind.FREEZE:
                    raise
                return _unreached(number, ServerTimeout("", 0, str(over)), has_sent or bool(work and work.has_sent))
            except MysqlError as error:
                has_sent |= work is not None and work.has_sent
                deadline_s = deadline_s or self._world.now_s + patience_s - READ_S
                if not isinstance(error, ServerTimeout | ConnectionLost) or self._world.now_s >= deadline_s:
                    return _unreached(number, error, has_sent)
            await asyncio.sleep(0.05)
            guard.check(0)

    async def _session(self, command: Command, guard: LeaseGuard) -> Session:
        assert command.instance is not None
        key, session = command.instance.key, self._sessions.get(command.instance.key)
        if session is None or not session.is_open or session.token != guard.token:
            self.release([key])
            is_urgent = isinstance(command, FenceCommand) and command.urgent and not command.instance.stalled
            session = self._sessions[key] = await self._connect(key, _FENCE_CONNECT_S if is_urgent else READ_S)
            session.token = guard.token
        return session

    async def _connect(self, key: InstanceKey, timeout_s: float = READ_S) -> Session:
        return await connect(self._world, self._process.host, key, Account.PRIMACY, timeout_s)

    async def _verify(self, command: VerifyCommand) -> StepResult:
        number, primary = command.step.number, command.instance
        states = await asyncio.gather(*map(self.read, (*filter(None, [primary]), *command.followers)))
        differences = [
            what_differs(state, command) if state.reading.last_check_valid else f"{state.key}: {state.reading.error}"
            for state in states
        ]
        reading = states[0] if primary is not None and states[0].reading.last_check_valid else None
        if reading is not None and not differences[0] and command.recovery.kind not in _ABOUT_ANOTHER_SERVER:
            differences.append(await self._why_no_commits(reading.key))
        former = None if command.former is None else await self.read(command.former)
        if former is not None and reading and former.reading.last_check_valid and (extra := extra_of(former, reading)):
            error = f"{former.key} has {extra}, which {reading.key} lacks"
            return ErrantResult(number, StepState.FAILED, error=error, reading=reading, errant=str(extra))
        error = "; ".join(filter(None, differences))
        return StepResult(number, StepState.FAILED if error else StepState.DONE, error=error, reading=reading)

    async def _why_no_commits(self, key: InstanceKey) -> str:
        def refuses(server: Server) -> bool:
            variables = server.variables
            waits = variables.source_enabled and server.semi_sync_on and server.client_count < variables.wait_count
            return not server.admits(Account.APPLICATION) or bool(server.holders(Lock.GLOBAL_READ)) or waits

        with suppress(MysqlError), await self._connect(key) as session:
            async for _ in polls(self._world, LIMITS.connect_wait):
                if not await session.read(lambda: refuses(session.server), READ_S):
                    return ""
        return f"applications cannot commit on {key}"

    async def read(self, instance: Instance, *, settings: bool = False) -> Instance:
        return await read_at(self._world, self._process.host, instance, self._state, settings=settings)

    async def await_answer(self, instance: Instance, token: int, lock_out: LockOut) -> Instance:
        try:
            with await self._connect(instance.key, _HUNG_S) as session:
                is_writable = await session.read(lambda: not session.server.variables.read_only, _HUNG_S)
                if is_writable and (planned := lock_out()) is not None:
                    step, guard = planned
                    session.token = token
                    work = Work(None, session, guard, self._state, self._witness)
                    with suppress(LeaseLost, MysqlError, StepFailed):
                        await work.send(*step.operations, within=LIMITS.lock_out)
        except MysqlError as error:
            return unreadable(instance, describe(error))
        state = await self.read(instance)
        return replace(state, read_only=False) if is_writable else state

    async def privileged_clients(self, instance: Instance) -> tuple[str, ...]:
        return ()

    async def details(self, request: ChangeRequest, instance: Instance) -> ServerDetails:
        return ServerDetails()

    def prepare(self, failed: Instance, replicas: Sequence[Instance], token: int) -> None:
        """Do nothing: each step connects when it begins."""

    def keep_sessions(self, instances: Sequence[Instance], token: int) -> None:
        """Do nothing: a server of the model that continues has no queue of connections."""

    def running(self, key: InstanceKey) -> str:
        return ""

    def progress(self, key: InstanceKey) -> str:
        return ""

    def interrupt(self, key: InstanceKey) -> None:
        """Do nothing: no statement of the model waits for longer than its timeout."""


def _patience_s(command: Command) -> float:
    """Return how long a step is repeated while its server does not answer."""
    assert command.instance is not None
    if isinstance(command, FenceCommand) or command.instance.reading.has_failed:
        return 0
    timeout = command.timeout if isinstance(command, ApplierCommand | RescueCommand) else LIMITS.replica
    return max(timeout, LIMITS.replica).total_seconds()


def _unreached(number: int, error: MysqlError, has_sent: bool) -> StepResult:
    is_gone = error.number == errno.ECONNREFUSED
    if has_sent:
        return StepResult(number, StepState.UNKNOWN, error=f"the connection ended: {describe(error)}", gone=is_gone)
    return StepResult(number, StepState.FAILED, error=f"not reached: {describe(error)}", dead=True, gone=is_gone)
