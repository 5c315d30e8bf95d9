"""The systems that benchmarks compare: primacy, Group Replication and Galera, each with three servers."""

import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from lab import Flavor, Fleet, Lab, LabInstance
from lab.galera import form_galera
from lab.group import form_group
from lab.nodes.outcome import await_protection
from lab.nodes.suite import Suite

_DEFAULT_EXPEL_TIMEOUT_S: Final = 5


@dataclass(frozen=True, slots=True)
class System:
    """A way to run three servers.

    Attributes:
        nodes: Number of primacy's nodes; 0: the servers form a group by themselves.
        is_tuned: primacy has the durability `async`, and Group Replication its shortest timeout.
    """

    name: str
    flavor: Flavor
    nodes: int = 0
    is_tuned: bool = False


GROUP_REPLICATION: Final = System("Group Replication", Flavor.MYSQL)
TUNED_GROUP_REPLICATION: Final = System("Group Replication, shortest timeout", Flavor.MYSQL, is_tuned=True)
GALERA: Final = System("Galera", Flavor.MARIADB)


@dataclass(frozen=True, slots=True)
class Running:
    """The servers of a system, of which the first takes the writes, and primacy's nodes if it has any."""

    servers: tuple[LabInstance, ...]
    suite: Suite | None = None


@asynccontextmanager
async def running(system: System) -> AsyncIterator[Running]:
    """Start a system with its default settings, and yield once it protects its servers."""
    async with AsyncExitStack() as stack:
        lab = await stack.enter_async_context(Lab())
        if not system.nodes:
            yield Running(await _form_group(lab, system))
            return
        fleet = await lab.deploy("p -> r1 r2", flavor=system.flavor)
        yield Running(tuple(fleet), await _start_nodes(stack, fleet, system))


async def _form_group(lab: Lab, system: System) -> tuple[LabInstance, ...]:
    members = tuple(await lab.deploy("a; b; c", flavor=system.flavor))
    if system.flavor is Flavor.MARIADB:
        await form_galera(*members)
        return members
    await form_group(*members)
    for member in () if system.is_tuned else members:
        await member.execute(f"SET GLOBAL group_replication_member_expel_timeout = {_DEFAULT_EXPEL_TIMEOUT_S}")
    return members


async def _start_nodes(stack: AsyncExitStack, fleet: Fleet, system: System) -> Suite:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-bench-")))
    suite = await stack.enter_async_context(
        Suite(fleet, directory, nodes=system.nodes, asynchronous=system.is_tuned, default_timers=True)
    )
    await suite.settled(fleet)
    if not system.is_tuned:
        await await_protection(suite)
    return suite
