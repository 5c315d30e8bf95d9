"""Plays one scenario: the faults, the time in which primacy repairs by itself, and an operator who follows remedies."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import random
import re
import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Final

import grpc

from services.shared.runtime.system import SYSTEM
from services.shared.topology.key import InstanceKey
from tests.faults.claims import Violation
from tests.simulation.coverage import Coverage
from tests.simulation.fleet import Fleet
from tests.simulation.model.differences import RELEASES
from tests.simulation.model.loop import OWNER, START_S, run_virtually
from tests.simulation.model.world import World
from tests.simulation.nemesis import Nemesis, remove_channel
from tests.simulation.processes import Process
from tests.simulation.promises import kill_any_server
from tests.simulation.scenario import Scenario
from tests.simulation.status import note_status
from tests.simulation.workstation import alternatives, gives_up_writes

_SETTLE_S: Final = 25.0
_QUIET_S: Final = 3.0
"""A cluster has settled when it has been whole for this long; a primary is probed every second."""
_REMEDY_S: Final = 6.0
_REOPEN_S: Final = 20.0
_MOST_REMEDIES: Final = 16
_NO_OUTPUT: Final = logging.NullHandler()
_PLAIN: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message"}
_UPGRADE: Final = re.compile(r"upgrade (\S+) to version")
_REMOVE_CHANNEL: Final = re.compile(r"make (\S+) read-only and remove its channel")
_REMOVE_DELAY: Final = re.compile(r"(\S+) has \S+ in its relay log .*_DELAY = 0")
_STOP_CLIENTS: Final = re.compile(r"privileged clients (?:that )?write to (\S+),")

Script = Callable[[Fleet], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a round.

    Attributes:
        violations: The first evidence of each kind.
        timeline: Seconds since the start, and what happened then.
        digest: Of the timeline, the ledger and the logs of the servers; equal for equal runs.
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

    def report(self, up_to: Violation | None = None) -> str:
        """Return the scenario and its timeline, which may end with the first violation of a kind."""
        lines = [f"seed {self.scenario.seed}: {self.scenario}"]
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
    )


async def _start_and_run(fleet: Fleet, script: Script) -> None:
    await fleet.start()
    await script(fleet)


async def _run_phases(fleet: Fleet) -> None:
    await _inject_faults(fleet)
    await _settle(fleet, _SETTLE_S)
    fleet.checker.check_reopened(fleet.clusters[0])
    note_status(fleet)
    await _follow_remedies(fleet)
    note_status(fleet)
    for cluster in fleet.clusters:
        if cluster.cluster_id:
            fleet.checker.check_whole(cluster)
    await kill_any_server(fleet)


async def _inject_faults(fleet: Fleet) -> None:
    """Begin the events at their times; then end those that last, in a random order."""
    scenario, world = fleet.scenario, fleet.world
    snapshots = {server: server.data.snapshot() for server in world.servers}
    await asyncio.sleep(1)
    running = []
    for event in scenario.events:
        await asyncio.sleep(event.pause_s)
        nemesis = Nemesis(fleet, event, snapshots)
        running.append((random.Random(-event.seed - 1).random(), nemesis, world.spawn(nemesis.run())))
    await asyncio.sleep(scenario.last_pause_s)
    for rank, nemesis, task in sorted(running, key=lambda entry: entry[0]):
        if not task.done():
            if nemesis.is_kill and all(other is task or other.done() for _, _, other in running):
                await _await_reopening(fleet)
            nemesis.release()
            await asyncio.sleep((0.05, 1.5, 6)[int(rank * 3000) % 3])
    await asyncio.wait([task for _, _, task in running] or [world.spawn(asyncio.sleep(0))])
    for server in world.servers:  # As a supervisor does after a kill by an agent.
        server.start()
    world.note("all faults have ended")


async def _await_reopening(fleet: Fleet) -> None:
    """Check that a restarted primary does not wait for a server that is down: that one might never return."""
    cluster = fleet.clusters[0]
    if cluster.published is not None and cluster.published.flushes:
        await fleet.world.until(lambda: not fleet.checker.is_left_closed(cluster), _REOPEN_S)
        if not fleet.checker.open_recoveries:
            fleet.checker.check_reopened(cluster)


def _is_whole(fleet: Fleet) -> bool:
    clusters = (cluster for cluster in fleet.clusters if cluster.cluster_id)
    return not any(next(cluster.defects(), "") for cluster in clusters)


async def _settle(fleet: Fleet, within_s: float) -> bool:
    """Wait until no recovery runs and the clusters stay whole, or until no time is left; return whether they are."""
    world = fleet.world
    deadline_s, disturbed_s = world.now_s + within_s, world.now_s
    while world.now_s < deadline_s or (fleet.checker.open_recoveries and world.now_s < deadline_s + 2 * _SETTLE_S):
        await asyncio.sleep(0.5)
        if fleet.checker.open_recoveries or not _is_whole(fleet) or not any(node.leads for node in fleet.nodes):
            disturbed_s = world.now_s
        elif world.now_s >= disturbed_s + _QUIET_S:
            return True
    if fleet.checker.open_recoveries:
        fleet.checker.violate(Violation.NOT_SETTLED, "a recovery does not end")
    return False


async def _follow_remedies(fleet: Fleet) -> None:
    """Do only what primacy prints: the first alternative of the most severe remedy that was not tried twice."""
    world, primacy, tried = fleet.world, fleet.workstation, list[tuple[str, ...]]()
    if not fleet.scenario.policy.acts and not _is_whole(fleet):
        fleet.checker.is_allowed_to_act = True
        await primacy.insist("policy set fleet --mode act")
        await _settle(fleet, _REMEDY_S)
    has_waited = True
    for _ in range(_MOST_REMEDIES):
        if _is_whole(fleet) and len(fleet.clusters) == 1 + fleet.scenario.has_other_cluster:
            return
        try:
            remedies = await primacy.remedies()
        except grpc.aio.AioRpcError:
            await asyncio.sleep(_REMEDY_S)
            continue
        _stop_clients(fleet, " ".join(remedies))
        if await _upgrade(fleet, remedies) or await _remove_channel(fleet, remedies):
            continue
        choices = [
            (commands in tried, place, commands)
            for remedy in remedies
            for place, commands in enumerate(alternatives(remedy))
            if commands and tried.count(commands) < 2 and _is_sensible(fleet, commands)
        ]
        if not choices and has_waited:
            break
        if has_waited := not choices:  # primacy has as much time after the last command as after the faults.
            await _settle(fleet, _SETTLE_S)
            continue
        # An operator who has cut off a branch declares it first.
        commands = min(choices, key=lambda choice: (choice[0], not choice[2][0].startswith("split"), choice[1]))[2]
        tried.append(commands)
        fleet.checker.coverage.count("claims", "remedy")
        for line in commands:
            fleet.checker.on_fault()
            fleet.checker.accepts_loss = "--accept-loss" in line
            is_accepted = await primacy.run(line) or await _follow_refusal(fleet, line)
            if is_accepted and line.startswith("upstream remove"):
                fleet.clusters[0].upstream = None
            if is_accepted and gives_up_writes(remedies, line):
                fleet.checker.on_loss_accepted()
            await _settle(fleet, _REMEDY_S if is_accepted else 1)
            fleet.checker.accepts_loss = False
            if _stop_clients(fleet, fleet.checker.last_error):
                tried = [earlier for earlier in tried if earlier != commands]
    if not _is_whole(fleet):
        world.note("remedies are left", " | ".join(await primacy.remedies()))


async def _follow_refusal(fleet: Fleet, line: str) -> bool:
    """Do what the refusal of a command advises; return whether that, or else the repeated command, was accepted."""
    primacy = fleet.workstation
    if await _apply_relay_log(fleet, primacy.refusal):
        return await primacy.run(line)
    advised = (command for commands in alternatives(primacy.refusal) for command in commands if command != line)
    advice = next(advised, "")
    if not (advice and _is_sensible(fleet, [advice]) and await primacy.run(advice)):
        return False
    await _settle(fleet, _REMEDY_S)
    return not advice.startswith("policy") or await primacy.run(line)


def _stop_clients(fleet: Fleet, advice: str) -> bool:
    """Stop an application that writes directly to a server if advice asks for that; return whether one was running."""
    servers = (fleet.world.server_at(InstanceKey.parse(endpoint)) for endpoint in _STOP_CLIENTS.findall(advice))
    return any(map(fleet.stop_direct_client, filter(None, servers)))


async def _upgrade(fleet: Fleet, remedies: Sequence[str]) -> bool:
    """Restart a server with the newer series if a remedy asks for that; return whether one was."""
    for endpoint in _UPGRADE.findall(" ".join(remedies)):
        server = fleet.world.server_at(InstanceKey.parse(endpoint))
        if server is not None and server.release is not (newest := RELEASES[server.release.flavor][-1]):
            fleet.world.note(f"upgrade {server}")
            fleet.checker.on_fault()
            await server.shut_down()
            server.kill()
            await asyncio.sleep(1)
            server.release = newest
            server.start()
            await _settle(fleet, _REMEDY_S)
            return True
    return False


async def _remove_channel(fleet: Fleet, remedies: Sequence[str]) -> bool:
    """Make a server read-only and remove its channel by SQL if a remedy asks for that; return whether one was."""
    for endpoint in _REMOVE_CHANNEL.findall(" ".join(remedies)):
        server = fleet.world.server_at(InstanceKey.parse(endpoint))
        if server is not None and server.data.channel is not None and await remove_channel(server):
            fleet.world.note(f"remove the channel of {server}")
            server.variables.assign("read_only", "ON")
            fleet.checker.on_fault()
            await _settle(fleet, _SETTLE_S)
            return True
    return False


async def _apply_relay_log(fleet: Fleet, refusal: str) -> bool:
    """Let a delayed replica apply its relay log now if a refusal has the statements; return whether it had."""
    named = _REMOVE_DELAY.search(refusal)
    if named is None or (server := fleet.world.server_at(InstanceKey.parse(named[1]))) is None:
        return False
    fleet.world.note(f"remove the delay of {server}")
    await server.channel.stop(receiver=True, applier=True)
    server.channel.configure(replace(server.channel.info, delay_s=0))
    server.channel.start(receiver=False, applier=True)
    await _settle(fleet, _REMEDY_S)
    return True


def _is_sensible(fleet: Fleet, commands: Sequence[str]) -> bool:
    """Return whether an operator would run commands: give up only what is gone, and keep a deliberate split."""
    if any(line.startswith("upstream remove") for line in commands):
        return fleet.clusters[0].has_lost_upstream
    branches = [cluster for cluster in fleet.clusters if not cluster.cluster_id]
    for verb, *arguments in map(str.split, commands):
        named = next((InstanceKey.parse(argument) for argument in arguments if ":" in argument), None)
        server = fleet.world.server_at(named) if named is not None else None
        is_branch = any(server in cluster.members for cluster in branches)
        if (verb == "forget" and server is not None) or (verb == "split") is not is_branch:
            return False
    return True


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
