"""Plays one scenario, and returns its outcome."""

import hashlib
import logging
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from typing import Final

from services.shared.runtime.system import SYSTEM
from tests.faults.claims import Violation
from tests.simulation.checker.tally import Counted
from tests.simulation.coverage import Coverage
from tests.simulation.fleet import Fleet
from tests.simulation.model.loop import OWNER, START_S, run_virtually
from tests.simulation.model.world import World
from tests.simulation.months import run_month
from tests.simulation.phases import run_phases
from tests.simulation.processes import Process
from tests.simulation.scenario import Day, Scenario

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
        protection: That of the policy with which the round began.
        lost_count: The acknowledged writes that the first cluster lacks at the end.
        longest_outage_s: The longest time without a commit of its routed application.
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
    protection: str
    lost_count: int
    longest_outage_s: float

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
    return run_virtually(
        _play(scenario, verbose, script or (run_month if scenario.day is Day.ORDINARY else run_phases))
    )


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
        fleet.protection,
        checker.lost_count,
        checker.liveness.longest_outage_s,
    )


async def _start_and_run(fleet: Fleet, script: Script) -> None:
    await fleet.start()
    await script(fleet)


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
