"""The operator after the faults, who does only what primacy prints. Reading that advice excuses nothing."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import grpc

from services.ctl.failure import Exit
from services.shared.topology.key import InstanceKey
from tests.faults.claims import Violation
from tests.simulation.checker.tally import Check, Help
from tests.simulation.fleet import Fleet
from tests.simulation.model.differences import RELEASES
from tests.simulation.model.server import Server
from tests.simulation.nemesis import remove_channel
from tests.simulation.promises import health_of
from tests.simulation.remedies import alternatives

SETTLE_S: Final = 25.0
"""How long primacy has for its repairs before an operator begins."""
_QUIET_S: Final = 3.0
"""A cluster has settled when it has been whole for this long; a primary is probed every second."""
_ADVISED_S: Final = 7.0
"""Longer than a poll interval, so that the advice is about the present state."""
_REMEDY_S: Final = 6.0
_MOST_REMEDIES: Final = 16
_UPGRADE: Final = re.compile(r"upgrade (\S+) to version")
_REMOVE_CHANNEL: Final = re.compile(r"make (\S+) read-only and remove its channel")
_REMOVE_DELAY: Final = re.compile(r"(\S+) has \S+ in its relay log .*_DELAY = 0")
_STOP_CLIENTS: Final = re.compile(r"privileged clients (?:that )?write to (\S+),")


def is_whole(fleet: Fleet) -> bool:
    clusters = (cluster for cluster in fleet.clusters if cluster.cluster_id)
    return not any(next(cluster.defects(), "") for cluster in clusters)


async def settle(fleet: Fleet, within_s: float) -> None:
    """Wait until the clusters stay whole, primacy keeps asking for a command, or no time is left."""
    world = fleet.world
    checker, deadline_s = fleet.checker, world.now_s + within_s
    disturbed_s = busy_s = world.now_s
    while world.now_s < deadline_s or (checker.open_recoveries and world.now_s < deadline_s + 2 * SETTLE_S):
        await asyncio.sleep(0.5)
        is_busy = checker.open_recoveries or not any(node.leads for node in fleet.nodes)
        is_owed = checker.liveness.is_waiting or checker.liveness.owes_replica(fleet.clusters[0])
        if is_busy or not is_whole(fleet):
            disturbed_s = world.now_s
        if is_busy or is_owed or not any(alternatives(health_of(fleet).story.action)):
            busy_s = world.now_s
        if world.now_s >= min(disturbed_s + _QUIET_S, busy_s + _ADVISED_S):
            return
    if checker.open_recoveries:
        checker.violate(Violation.NOT_SETTLED, "a recovery does not end")


class Operator:
    """Follows the action that `primacy status` recommends, or else the most severe remedy; each at most twice."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world, self._checker, self._primacy = fleet.world, fleet.checker, fleet.workstation
        self._tried: list[tuple[str, ...]] = []

    async def repair(self) -> None:
        fleet, has_waited = self._fleet, True
        if not fleet.scenario.policy.acts and not is_whole(fleet):
            await self._primacy.insist("policy set fleet --mode act")
            await settle(fleet, _REMEDY_S)
        for attempt in range(_MOST_REMEDIES):
            if is_whole(fleet) and len(fleet.clusters) == 1 + fleet.scenario.has_other_cluster:
                return
            if attempt == 0:
                self._checker.tally.count(Help.ROUNDS_WITH_AN_OPERATOR)
            try:
                has_acted = await self._act(await self._primacy.remedies())
            except grpc.aio.AioRpcError:
                await asyncio.sleep(_REMEDY_S)
                continue
            if has_waited and not has_acted:
                break
            if has_waited := not has_acted:  # primacy has as much time after the last command as after the faults.
                await settle(fleet, SETTLE_S)
        if not is_whole(fleet):
            self._world.note("remedies are left", " | ".join(await self._primacy.remedies()))

    async def _act(self, remedies: Sequence[str]) -> bool:
        """Follow one remedy; return whether there was any."""
        action = health_of(self._fleet).story.action
        advice = " ".join((action, *remedies))
        self._stop_clients(advice)
        if await self._upgrade(advice) or await self._remove_channel(advice):
            return True
        choices = [
            # An operator who has cut off a branch declares it first.
            ((commands in self._tried, not commands[0].startswith("split"), place), commands)
            for remedy in (action, *remedies)
            for place, commands in enumerate(alternatives(remedy))
            if commands and self._tried.count(commands) < 2 and self._is_sensible(commands)
        ]
        if not choices:
            return False
        commands = min(choices, key=lambda choice: choice[0])[1]
        # An action may begin with manual work, such as "remove that cause; then ...".
        is_recommended = [commands] == alternatives(action)[:1] and "; then" not in action.partition("`")[0]
        self._tried.append(commands)
        for line in commands:
            is_recommended &= await self._run(line, is_recommended=is_recommended)
        return True

    async def _run(self, line: str, *, is_recommended: bool) -> bool:
        """Run a command, or what its refusal advises; return whether the command itself has done its work."""
        checker, primacy = self._checker, self._primacy
        is_judged = is_recommended and not checker.open_recoveries
        checker.on_fault()
        checker.tally.count(Help.ACTIONS)
        is_done = await primacy.run(line)
        refusal = primacy.refusal
        if is_judged and primacy.exit_code not in (Exit.UNAVAILABLE, Exit.INTERRUPTED):
            checker.tally.count(Check.RECOMMENDED_ACTION)
            if not is_done:
                checker.violate(
                    Violation.REFUSED_ADVICE, f"`primacy {line}` is recommended, and fails: {refusal[-300:]}"
                )
        if not is_done:
            checker.tally.count(Help.REFUSED_ACTIONS)
        if self._stop_clients(refusal):
            self._tried.pop()
        has_helped = is_done or await self._follow_refusal(line, refusal)
        if has_helped and line.startswith("upstream remove"):
            self._fleet.clusters[0].upstream = None
        await settle(self._fleet, _REMEDY_S if has_helped else 1)
        return is_done

    async def _follow_refusal(self, line: str, refusal: str) -> bool:
        """Do what a refusal advises; return whether that, or else the repeated command, has done its work."""
        if await self._apply_relay_log(refusal):
            return await self._primacy.run(line)
        advice = next((other for commands in alternatives(refusal) for other in commands if other != line), "")
        if not (advice and self._is_sensible([advice]) and await self._primacy.run(advice)):
            return False
        await settle(self._fleet, _REMEDY_S)
        return not advice.startswith("policy") or await self._primacy.run(line)

    def _is_sensible(self, commands: Sequence[str]) -> bool:
        """Return whether an operator would run commands: give up only what is gone, and keep a deliberate split."""
        if any(line.startswith("upstream remove") for line in commands):
            return self._fleet.clusters[0].has_lost_upstream
        branches = [cluster for cluster in self._fleet.clusters if not cluster.cluster_id]
        for verb, *arguments in map(str.split, commands):
            server = self._checker.truth.server_named(next((word for word in arguments if ":" in word), ""))
            is_branch = any(server in cluster.members for cluster in branches)
            if (verb == "forget" and server is not None and not server.is_gone) or (verb == "split") is not is_branch:
                return False
        return True

    # Manual work.

    def _named(self, pattern: re.Pattern[str], advice: str) -> list[Server]:
        servers = (self._world.server_at(InstanceKey.parse(endpoint)) for endpoint in pattern.findall(advice))
        return [server for server in servers if server is not None and not server.is_gone]

    def _begin(self, work: str) -> None:
        self._world.note(work)
        self._checker.tally.count(Help.ACTIONS)
        self._checker.on_fault()

    def _stop_clients(self, advice: str) -> bool:
        """Stop an application that writes directly to a server if advice asks for that; return whether one ran."""
        return any(map(self._fleet.stop_direct_client, self._named(_STOP_CLIENTS, advice)))

    async def _upgrade(self, advice: str) -> bool:
        """Restart a server with the newer series if advice asks for that; return whether one was."""
        for server in self._named(_UPGRADE, advice):
            if server.release is not (newest := RELEASES[server.release.flavor][-1]):
                self._begin(f"upgrade {server}")
                await server.shut_down()
                await asyncio.sleep(1)
                server.release = newest
                server.start()
                await settle(self._fleet, _REMEDY_S)
                return True
        return False

    async def _remove_channel(self, advice: str) -> bool:
        """Make a server read-only and remove its channel by SQL if advice asks for that; return whether one was."""
        for server in self._named(_REMOVE_CHANNEL, advice):
            if server.data.channel is not None and await remove_channel(server):
                server.variables.assign("read_only", "ON")
                self._checker.cluster_of(server).touched.add(server)
                self._begin(f"remove the channel of {server}")
                await settle(self._fleet, SETTLE_S)
                return True
        return False

    async def _apply_relay_log(self, refusal: str) -> bool:
        """Let a delayed replica apply its relay log now if a refusal has the statements; return whether it had."""
        for server in self._named(_REMOVE_DELAY, refusal):
            self._begin(f"remove the delay of {server}")
            await server.channel.stop(receiver=True, applier=True)
            server.channel.configure(replace(server.channel.info, delay_s=0))
            server.channel.start(receiver=False, applier=True)
            await settle(self._fleet, _REMEDY_S)
            return True
        return False
