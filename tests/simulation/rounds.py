"""Plays one scenario: the faults, the time in which primacy repairs by itself, and an operator who follows remedies."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import random
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from typing import Final

from services.shared.runtime.system import SYSTEM
from tests.faults.claims import Violation
from tests.faults.plan import Action, Fault, weighted
from tests.simulation.checker.tally import Counted
from tests.simulation.coverage import Coverage
from tests.simulation.fleet import Fleet
from tests.simulation.model.loop import OWNER, START_S, run_virtually
from tests.simulation.model.world import World
from tests.simulation.nemesis import Nemesis
from tests.simulation.operators import SETTLE_S, Operator, is_whole, settle
from tests.simulation.processes import Process
from tests.simulation.promises import is_promising, kill_any_server
from tests.simulation.scenario import Event, Scenario
from tests.simulation.status import note_status

_QUIET_S: Final = 4.0
_LONGEST_REPAIR_S: Final = 150.0
_LAST_FAULTS: Final = {Action.KILL: 7, Action.VANISH: 1, Action.HANG: 1}
_NO_OUTPUT: Final = logging.NullHandler()
_PLAIN: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message"}

Script = Callable[[Fleet], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a round.

    Attributes:
        violations: The first evidence of each kind.
        timeline: Seconds since the start, and what happened then.
        digest: Of the timeline, the ledger and the logs of the servers; equal for equal runs.
        counts: Those of the checker; see `Tally`.
        outline: The timeline without times and details.
        operations: The statements, orders and copies with which primacy has changed a server, by its host.
    """

    scenario: Scenario
    violations: dict[Violation, str]
    timeline: Sequence[tuple[float, str]]
    coverage: Coverage
    digest: str
    outline: Sequence[str]
    operations: Mapping[str, Sequence[str]]
    counts: Counter[Counted]

    def report(self, up_to: Violation | None = None) -> str:
        """Return the scenario and its timeline, which may end with the first violation of a kind."""
        lines = [f"seed {self.scenario.seed} ({self.scenario.layout.name}): {self.scenario}"]
        for time_s, text in self.timeline:
            lines.append(f"{time_s:8.3f} {text}")
            if text.startswith(f"VIOLATION {up_to}"):
                break
        return "\n".join(lines)


def play(scenario: Scenario, *, verbose: bool = False, script: Script | None = None) -> Outcome:
    """Return the outcome of a scenario; `verbose` adds the logs of the services to its timeline.

    Args:
        script: Runs on the started fleet in place of the faults and the remedies. If it raises, that is a crash.
    """
    logging.getLogger("services").addHandler(_NO_OUTPUT)  # For what processes log while they are cancelled.
    return run_virtually(_play(scenario, verbose, script or _run_phases))


def shrink(outcome: Outcome, violation: Violation) -> Outcome:
    """Return the round without the events that a violation does not need."""
    for index in reversed(range(len(outcome.scenario.events))):
        if violation in (shorter := play(outcome.scenario.without(index))).violations:
            outcome = shorter
    return outcome


async def _play(scenario: Scenario, verbose: bool, script: Script) -> Outcome:
    fleet = Fleet(scenario)
    world, checker = fleet.world, fleet.checker
    SYSTEM.set(Process(world, {}, "world"))  # Code that runs outside every process must not reach the real one either.
    with _logs_in(world, logging.INFO if verbose else logging.ERROR):
        phases = world.spawn(_start_and_run(fleet, script))
        phases.add_done_callback(lambda _: world.changed())
        await world.until(lambda: phases.done() or checker.is_runaway)
        checker.finish()
        for crash in world.crashes:
            checker.violate(Violation.CRASH, "".join(traceback.format_exception(crash, limit=-4)))
        for row in {row for node in fleet.nodes for counts in node.row_counts for row in counts}:
            checker.coverage.count("rows", row.name.lower())
        facts = world.timeline, [(server.data.history, server.data.logged_s) for server in world.servers]
        digest = hashlib.sha256(repr(facts).encode()).hexdigest()[:16]
    return Outcome(
        scenario,
        dict(checker.violations),
        list(world.timeline),
        deepcopy(checker.coverage),
        digest,
        list(world.outline),
        deepcopy(world.operations),
        checker.tally.counts.copy(),
    )


async def _start_and_run(fleet: Fleet, script: Script) -> None:
    await fleet.start()
    await script(fleet)


async def _run_phases(fleet: Fleet) -> None:
    checker, cluster = fleet.checker, fleet.clusters[0]
    await _inject_faults(fleet)
    await settle(fleet, SETTLE_S)
    await _await_repair(fleet)
    checker.statements.judge_promises(cluster)
    note_status(fleet)
    await Operator(fleet).repair()
    if any(map(checker.lacks_semi_sync, fleet.clusters)):  # The last remedy may have attached a replica just now.
        await settle(fleet, _QUIET_S)
    note_status(fleet)
    for published in (other for other in fleet.clusters if other.cluster_id):
        checker.check_whole(published)
    if is_whole(fleet) and not checker.open_recoveries:
        await checker.statements.judge_alarms(cluster)
        await _fail_again(fleet)
        note_status(fleet)


async def _inject_faults(fleet: Fleet) -> None:
    """Begin the events at their times; then end those that last, in a random order, unless they never end."""
    scenario, world = fleet.scenario, fleet.world
    snapshots = {server: server.data.snapshot() for server in world.servers}
    await asyncio.sleep(1)
    begun = []
    for event in scenario.events:
        await asyncio.sleep(event.pause_s)
        nemesis = Nemesis(fleet, event, snapshots)
        begun.append((random.Random(-event.seed - 1).random(), nemesis, world.spawn(nemesis.run())))
    await asyncio.sleep(scenario.last_pause_s)
    note_status(fleet)
    ending = sorted((entry for entry in begun if not entry[1].never_ends), key=lambda entry: entry[0])
    for rank, nemesis, task in ending:
        if not task.done():
            is_last_kill = nemesis.is_kill and all(other is task or other.done() for _, _, other in ending)
            if scenario.outlasts_repairs or is_last_kill:
                await _await_repair(fleet)
            nemesis.release()
            await asyncio.sleep((0.05, 1.5, 6)[int(rank * 3000) % 3])
    await asyncio.wait([task for _, _, task in ending] or [world.spawn(asyncio.sleep(0))])
    for server in world.servers:  # As a supervisor does after a kill by an agent.
        server.start()
    world.note("all faults have ended")


async def _await_repair(fleet: Fleet) -> None:
    """Change nothing while primacy owes writes. It cannot know whether a fault will ever end."""
    await fleet.world.until(lambda: not fleet.checker.liveness.is_waiting, _LONGEST_REPAIR_S)


async def _fail_again(fleet: Fleet) -> None:
    """Hit the repaired cluster with a fault that never ends."""
    checker, cluster, primacy = fleet.checker, fleet.clusters[0], fleet.workstation
    chance = random.Random(f"last fault {fleet.scenario.seed}")
    for server in (member for member in cluster.members if member.is_gone):
        await primacy.run(f"server forget {server.key}")
    if checker.orders.policies[-1].mode != "act":
        await primacy.insist("policy set fleet --mode act")
    if checker.liveness.may_be_on_hold:
        await primacy.insist("acknowledge --all")
    cluster.touched.clear()
    for member in cluster.members:
        member.has_lost_data = False
    await fleet.world.until(lambda: checker.liveness.knows_all(cluster), _QUIET_S)
    if is_promising(fleet) and chance.random() < (0.1 if fleet.scenario.has_bursts else 0.3):
        await kill_any_server(fleet, chance)
        return
    primary, action = cluster.published, weighted(chance, _LAST_FAULTS)
    event = Event(Fault(action), 0, math.inf, chance.getrandbits(32))
    fleet.world.spawn(Nemesis(fleet, event, {}).run())
    await asyncio.sleep(1)
    await fleet.world.until(lambda: cluster.routed[-1].server is not primary, 2 if action is Action.KILL else 9)
    await _await_repair(fleet)
    await fleet.world.until(lambda: not checker.open_recoveries, SETTLE_S)
    await asyncio.sleep(0.2)


@contextmanager
def _logs_in(world: World, level: int) -> Iterator[None]:
    """Add the services' log lines of a level to the timeline. One with a traceback counts as a crash."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            process = OWNER.get(None)
            if isinstance(process, Process) and not process.is_alive:
                return
            if record.exc_info and record.exc_info[1] is not None:
                world.crashes.append(record.exc_info[1])
            if level < logging.ERROR and isinstance(process, Process):
                fields = " ".join(f"{name}={value}" for name, value in vars(record).items() if name not in _PLAIN)
                world.timeline.append((world.now_s - START_S, f"    {process.host} {record.msg} {fields}"[:400]))

    logger, handler = logging.getLogger("services"), Handler()
    before = logger.level, logger.propagate
    logger.addHandler(handler)
    logger.setLevel(level)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(before[0])
        logger.propagate = before[1]
