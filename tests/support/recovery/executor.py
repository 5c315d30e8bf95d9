"""The executor as a fake: a `FakeFleet` behind the port, under the lease like the real one."""

import asyncio
from collections.abc import Sequence
from copy import replace

from services.recovery.core.model.change import ChangeRequest
from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.software import Software
from services.recovery.core.model.step import StepKind
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.fence import LockOutCommand
from services.recovery.core.procedures.changes.context import ServerDetails
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.ports import LockOut
from services.shared.mysql.privileges import Task
from services.shared.runtime.clock import utc_now
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import RECOVERY


class FakeExecutor:
    """Carries out commands on values.

    Attributes:
        hold_before: Steps of this kind wait until `go_on` is set.
        broken: Kinds of steps in which the executor itself has a mistake.
        holding: Whether a step waits for that.
        commands: Kinds of what was carried out, in order.
        under_way: Statements that were sent and have no answer yet, by instance.
        interrupted: Instances that were asked to end a statement.
        released: Instances whose sessions were closed.
        awaited: Servers that were waited for, by name, with the token.
        answers: While it is not set, nobody who is waited for answers.
        standing_by: Servers at which sessions stand open, by name.
        held_until_ns: For how long each command was told to wait for an older executor.
    """

    def __init__(self, fleet: FakeFleet) -> None:
        self.fleet = fleet
        self.hold_before: StepKind | None = None
        self.go_on = asyncio.Event()
        self.broken: set[StepKind] = set()
        self.holding = False
        self.commands: list[StepKind] = []
        self.under_way: dict[InstanceKey, str] = {}
        self.interrupted: list[InstanceKey] = []
        self.released: set[InstanceKey] = set()
        self.awaited: list[tuple[str, int]] = []
        self.answers = asyncio.Event()
        self.answers.set()
        self.standing_by: list[str] = []
        self.held_until_ns: dict[int, int | None] = {}

    def prepare(self, failed: Instance, replicas: Sequence[Instance], token: int) -> None:
        """Do nothing."""

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        """Do what a command says, if the lease allows it."""
        self.held_until_ns[command.step.number] = guard.older_until_ns
        if command.step.kind is self.hold_before:
            self.holding = True
            await self.go_on.wait()
        await asyncio.sleep(0)
        if command.step.kind in self.broken:
            raise RuntimeError("a row has no such column")
        if command.step.kind is not StepKind.VERIFY:
            guard.check(0)
        self.commands.append(command.step.kind)
        return self.fleet.execute(command)

    async def privileged_clients(self, instance: Instance) -> tuple[str, ...]:
        return ()

    async def software(self, instance: Instance) -> Software:
        return Software()

    async def missing_grants(self, instance: Instance, tasks: Sequence[Task]) -> tuple[str, ...]:
        return ()

    async def uncloned_tables(self, instance: Instance) -> dict[Table, str]:
        return {}

    async def gtid_position_at(self, instance: Instance, place: BinlogPosition) -> str | None:
        return None

    async def data_fingerprint(self, instance: Instance) -> object | None:
        return None

    def donor_login(self) -> tuple[str, str]:
        return "primacy", ""

    async def details(self, request: ChangeRequest, instance: Instance) -> ServerDetails:
        """Return nothing."""
        return ServerDetails()

    async def read(self, instance: Instance, *, settings: bool = False) -> Instance:
        """Return a server as it is."""
        return self.fleet.probe(instance)

    def keep_sessions(self, instances: Sequence[Instance], token: int) -> None:
        """Note at whom sessions stand open."""
        self.standing_by = [each.key.host for each in instances]

    async def await_answer(self, instance: Instance, token: int, lock_out: LockOut) -> Instance:
        """Return a server as it is, as soon as it lives, or a moment later if it does not."""
        self.awaited.append((instance.key.host, token))
        await asyncio.sleep(0)
        await self.answers.wait()
        found = await self.read(instance)
        if found.reading.last_check_valid:
            found = replace(found, reading=replace(found.reading, last_seen_time=utc_now()))
        writable = found.reading.last_check_valid and found.read_only is False
        planned = lock_out() if writable else None
        if planned is not None:
            step, guard = planned
            await self.execute(LockOutCommand(step, RECOVERY, instance), guard)
        return found

    def running(self, key: InstanceKey) -> str:
        """Return what was sent and has no answer yet."""
        return self.under_way.get(key, "")

    def progress(self, key: InstanceKey) -> str:
        """Return nothing: no step waits."""
        return ""

    def interrupt(self, key: InstanceKey) -> None:
        """Note who was asked."""
        self.interrupted.append(key)

    def release(self, keys: Sequence[InstanceKey]) -> None:
        """Note whose sessions were closed."""
        self.released.update(keys)
