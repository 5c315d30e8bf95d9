"""Runs single steps on a primary of the lab."""

from copy import replace

from lab import LabInstance
from services.recovery.core.model.step import Step
from services.recovery.core.model.steps.catalogue import get_command_class
from services.recovery.core.model.steps.command import StepResult
from services.shared.topology.instance import Instance
from tests.support.recovery.fakes import FakeLease
from tests.support.recovery.lab_world import LabWorld, key_of, new_recovery


def known(world: LabWorld, server: LabInstance) -> Instance:
    return world.snapshot.instances[key_of(server)]


async def run_on_primary(world: LabWorld, step: Step) -> StepResult:
    primary = known(world, world.fleet["p"])
    # As its own successor it always keeps up, which a block checks first.
    recovery = replace(new_recovery(primary.key, 7), successor=primary.key)
    return await world.executor.execute(get_command_class(step)(step, recovery, primary), FakeLease(7).guard())
