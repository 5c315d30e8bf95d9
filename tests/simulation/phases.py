"""The course of a round: the faults, primacy's own repairs, an operator who follows advice, and a last failure."""

import asyncio
import math
import random
from collections.abc import Sequence
from typing import Final

from tests.faults.plan import Action, Fault, weighted
from tests.simulation.fleet import Fleet
from tests.simulation.model.data import Data
from tests.simulation.model.server import Server
from tests.simulation.nemesis import Nemesis
from tests.simulation.operators import SETTLE_S, Operator, is_whole, settle
from tests.simulation.promises import is_promising, kill_any_server
from tests.simulation.scenario import Day, Event
from tests.simulation.status import note_status

_QUIET_S: Final = 4.0
_MAX_REPAIR_S: Final = 150.0
_LAST_FAULTS: Final = {Action.KILL: 7, Action.VANISH: 1, Action.HANG: 1}


async def run_phases(fleet: Fleet) -> None:
    checker, cluster = fleet.checker, fleet.clusters[0]
    await inject_faults(fleet, fleet.scenario.events, fleet.scenario.last_pause_s, take_snapshots(fleet))
    await settle(fleet, SETTLE_S)
    await await_repair(fleet)
    checker.statements.judge_promises(cluster)
    note_status(fleet)
    await Operator(fleet).repair()
    await await_semi_sync(fleet)
    note_status(fleet)
    for published in (other for other in fleet.clusters if other.cluster_id):
        checker.check_whole(published)
    if is_whole(fleet) and not checker.open_recoveries:
        await checker.statements.judge_alarms(cluster)
        await fail_again(fleet)
        note_status(fleet)


async def await_semi_sync(fleet: Fleet) -> None:
    """Give primacy a few seconds to restore the durability: the last repair may have attached a replica just now."""
    if any(map(fleet.checker.lacks_semi_sync, fleet.clusters)):
        await settle(fleet, _QUIET_S)


def take_snapshots(fleet: Fleet) -> dict[Server, Data]:
    return {server: server.data.snapshot() for server in fleet.world.servers}


async def inject_faults(
    fleet: Fleet, events: Sequence[Event], last_pause_s: float, snapshots: dict[Server, Data]
) -> None:
    """Begin the events at their times; then end those that last, in a random order, unless they never end."""
    scenario, world = fleet.scenario, fleet.world
    await asyncio.sleep(1)
    begun = []
    for event in events:
        await asyncio.sleep(event.pause_s)
        nemesis = Nemesis(fleet, event, snapshots)
        begun.append((random.Random(-event.seed - 1).random(), nemesis, world.spawn(nemesis.run())))
    await asyncio.sleep(last_pause_s)
    note_status(fleet)
    ending = sorted((entry for entry in begun if not entry[1].never_ends), key=lambda entry: entry[0])
    for rank, nemesis, task in ending:
        if not task.done():
            is_last_kill = nemesis.is_kill and all(other is task or other.done() for _, _, other in ending)
            if scenario.outlasts_repairs or is_last_kill:
                await await_repair(fleet)
            nemesis.release()
            await asyncio.sleep(0.05 if scenario.day is Day.ORDINARY else (0.05, 1.5, 6)[int(rank * 3000) % 3])
    await asyncio.wait([task for _, _, task in ending] or [world.spawn(asyncio.sleep(0))])
    for server in world.servers:  # As a supervisor does after a kill by an agent.
        server.start()
    world.note("all faults have ended")


async def await_repair(fleet: Fleet) -> None:
    """Change nothing while primacy owes writes. It cannot know whether a fault will ever end."""
    await fleet.world.until(lambda: not fleet.checker.liveness.is_waiting, _MAX_REPAIR_S)


async def fail_again(fleet: Fleet) -> None:
    """Hit the repaired cluster with a fault that never ends."""
    checker, cluster, primacy = fleet.checker, fleet.clusters[0], fleet.workstation
    chance = random.Random(f"last fault {fleet.scenario.seed}")
    for server in (member for member in cluster.members if member.is_gone):
        await primacy.run(f"server forget {server.key}")
    if checker.orders.policies[-1].mode != "act":
        await primacy.insist("policy set fleet --mode act")
    if checker.liveness.may_be_on_hold:
        await primacy.insist("acknowledge --all")
    cluster.start_afresh()
    await fleet.world.until(lambda: checker.liveness.knows_all(cluster), _QUIET_S)
    if is_promising(fleet) and chance.random() < (0.1 if fleet.scenario.has_bursts else 0.3):
        await kill_any_server(fleet, chance)
        return
    primary, action = cluster.published, weighted(chance, _LAST_FAULTS)
    event = Event(Fault(action), 0, math.inf, chance.getrandbits(32))
    fleet.world.spawn(Nemesis(fleet, event, {}).run())
    await asyncio.sleep(1)
    await fleet.world.until(lambda: cluster.routed[-1].server is not primary, 2 if action is Action.KILL else 9)
    await await_repair(fleet)
    await fleet.world.until(lambda: not checker.open_recoveries, SETTLE_S)
    await asyncio.sleep(0.2)
