"""The operator after the faults, who does only what primacy advises. Reading that advice excuses nothing."""

import asyncio
from collections.abc import Sequence
from copy import replace
from typing import Final

import grpc

from lab.sites import SemiSync
from services.ctl.failure import Exit
from services.recovery.core.rules.advice.rejoin import WORKING_PRIMARY
from services.shared.advice.advice import (
    Advice,
    AdviceStep,
    ByHand,
    Option,
    Request,
    RunSql,
    StartServer,
    StopClients,
    Upgrade,
    back_up,
    fence_by_hand,
)
from services.shared.advice.convert import advice_from_proto
from services.shared.topology.convert import drift_from_proto
from services.shared.topology.drift import handling_of
from services.shared.topology.key import InstanceKey
from tests.faults.claims import Violation
from tests.simulation.checker.tally import Check, Help
from tests.simulation.commands import parse
from tests.simulation.fleet import Fleet
from tests.simulation.model.differences import RELEASES
from tests.simulation.model.server import Server
from tests.simulation.nemesis import remove_channel
from tests.simulation.promises import health_of
from tests.support.advice import changes_of

SETTLE_S: Final = 25.0
"""How long primacy has for its repairs before an operator begins."""
_DURABILITY_BY_HAND: Final = {SemiSync.DEFAULT_TIMEOUT: "semi-sync", SemiSync.NO_TIMEOUT: "strict"}
"""The policy that gives the protection which an operator had configured on the servers."""
_QUIET_S: Final = 3.0
"""A cluster has settled when it has been whole for this long; a primary is probed every second."""
_ADVISED_S: Final = 7.0
"""Longer than a poll interval, so that the advice is about the present state."""
_REMEDY_S: Final = 6.0
_MAX_REMEDIES: Final = 16
_RESET: Final = "RESET MASTER"


def is_whole(fleet: Fleet) -> bool:
    clusters = (cluster for cluster in fleet.clusters if cluster.cluster_id)
    return not any(next(cluster.defects(), "") for cluster in clusters)


def _has_drift(fleet: Fleet) -> bool:
    """Return whether drift is an alarm. Only the model knows if the rows are equal, so that needs a person."""
    return any(handling_of(map(drift_from_proto, member.drift)).is_alarm for member in health_of(fleet).members)


def recommended(fleet: Fleet) -> Option:
    """Return what `primacy status` recommends; an option without steps if there is nothing to do."""
    story = health_of(fleet).story
    return _modelled(fleet, advice_from_proto(story.advice)).options[0] if story.action else Option(())


def _modelled(fleet: Fleet, advice: Advice) -> Advice:
    """Return the options that this operator can follow now.

    A reset of the binary log is only for a server that has run nothing but `FLUSH`. The steps after the wait for a
    working primary are not due yet.
    """

    def until_wait(option: Option) -> Option:
        steps = option.steps
        is_early = WORKING_PRIMARY in steps and not changes_of(Option(steps[: steps.index(WORKING_PRIMARY)]))
        return replace(option, steps=steps[: steps.index(WORKING_PRIMARY) + 1]) if is_early else option

    def applies(option: Option) -> bool:
        resets = (step for step in option.steps if isinstance(step, RunSql) and _RESET in step.statements)
        servers = (fleet.world.server_at(step.instance) for step in resets)
        return all(server and fleet.checker.cluster_of(server).has_only_flushed(server) for server in servers)

    return Advice(tuple(until_wait(option) for option in advice.options if applies(option)))


async def settle(fleet: Fleet, within_s: float) -> None:
    """Wait until the clusters stay whole, primacy keeps asking for a command, or no time is left."""
    world = fleet.world
    checker, deadline_s = fleet.checker, world.now_s + within_s
    disturbed_s = busy_s = world.now_s
    while world.now_s < deadline_s or (
        checker.open_recoveries and world.now_s < deadline_s + 2 * max(SETTLE_S, 2 * world.copy_s)
    ):
        await asyncio.sleep(0.5)
        is_busy = checker.open_recoveries or not any(node.leads for node in fleet.nodes)
        is_rollback_pending = checker.liveness.is_waiting or checker.liveness.owes_replica(fleet.clusters[0])
        if is_busy or not is_whole(fleet):
            disturbed_s = world.now_s
        if is_busy or is_rollback_pending or not changes_of(recommended(fleet)):
            busy_s = world.now_s
        if world.now_s >= min(disturbed_s + _QUIET_S, busy_s + _ADVISED_S):
            return
    if checker.open_recoveries:
        checker.violate(Violation.NOT_SETTLED, "a recovery does not end")


class Operator:
    """Follows the option that `primacy status` recommends, or else the most severe advice; each at most twice."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world, self._checker, self._primacy = fleet.world, fleet.checker, fleet.workstation
        self._tried: list[object] = []
        self._deferred: list[Request] = []
        """Changes of the policy that advice has put after a wait for the repair."""

    async def repair(self, first: Option | None = None) -> None:
        """Make the clusters whole. Advice may lower the protection for that, but must then restore it."""
        orders = self._checker.orders
        policy = orders.policies[-1]
        durability = policy.durability or _DURABILITY_BY_HAND.get(self._fleet.scenario.layout.semi_sync, "")
        chosen = policy.protection
        equivalents = (chosen, replace(policy, durability=durability).protection)
        if first is not None:
            await self._follow(first)
        await self._follow_advice()
        while self._deferred:
            await self._send(self._deferred.pop(), is_prepared=is_whole(self._fleet))
        option = recommended(self._fleet)
        if orders.policies[-1].protection not in equivalents and any(
            "policy set" in line for line in _commands(option)
        ):
            await self._follow(option)
        if (left := orders.policies[-1].protection) not in equivalents:
            self._checker.violate(Violation.POLICY_LOWERED, f"the operator chose {chosen}; the advice leaves {left}")

    async def _follow_advice(self) -> None:
        fleet, has_waited = self._fleet, True
        if not fleet.scenario.policy.acts and not is_whole(fleet):
            await self._primacy.insist("policy set fleet --mode act")
            await settle(fleet, _REMEDY_S)
            has_waited = False
        for attempt in range(_MAX_REMEDIES):
            if (
                is_whole(fleet)
                and len(fleet.clusters) == 1 + fleet.scenario.has_other_cluster
                and not _has_drift(fleet)
            ):
                return
            if attempt == 0:
                self._checker.tally.count(Help.ROUNDS_WITH_AN_OPERATOR)
            try:
                has_acted = await self._act(await self._primacy.advice())
            except grpc.aio.AioRpcError:
                await asyncio.sleep(_REMEDY_S)
                continue
            if has_waited and not has_acted:
                break
            if has_waited := not has_acted:  # primacy has as much time after the last command as after the faults.
                await settle(fleet, SETTLE_S)
        if not is_whole(fleet):
            self._world.note("remedies are left", " | ".join(advice.text for advice in await self._primacy.advice()))

    async def _act(self, advised: Sequence[Advice]) -> bool:
        """Follow one option; return whether there was any."""
        if recommended(self._fleet).steps:
            advised = [advice_from_proto(health_of(self._fleet).story.advice), *advised]
        advised = [_modelled(self._fleet, advice) for advice in advised]
        for step in (step for advice in advised for option in advice.options for step in option.steps):
            if await self._work(step):
                return True
        choices = [
            # An operator who has cut off a branch declares it first.
            ((commands in self._tried, not commands[0].startswith("cluster split"), place), option)
            for advice in advised
            for place, option in enumerate(advice.options)
            if (commands := _commands(option)) and self._tried.count(commands) < 2 and self._is_sensible(option)
        ]
        if not choices:
            return False
        option = min(choices, key=lambda choice: choice[0])[1]
        self._tried.append(_commands(option))
        await self._follow(option)
        return True

    async def _follow(self, option: Option) -> None:
        is_prepared = True
        for step in option.steps:
            if step in changes_of(option):
                assert isinstance(step, Request)
                is_prepared &= await self._send(step, is_prepared=is_prepared)
            elif step is option.steps[-1] and isinstance(step, Request) and step.method.endswith("/SetPolicy"):
                self._deferred.append(step)
            else:  # A request may fail after work that this operator cannot do.
                is_prepared &= self._is_precaution(step) or isinstance(step, Request | StopClients)

    def _is_precaution(self, step: AdviceStep) -> bool:
        """Return whether a step is work by hand that changes no server, so that no later request depends on it."""
        keys = (server.key for server in self._world.servers)
        return any(step in (back_up(key), fence_by_hand(key)) for key in keys)

    async def _send(self, request: Request, *, is_prepared: bool) -> bool:
        """Send a request, which must succeed if the steps before it are done; return whether it has."""
        checker, primacy = self._checker, self._primacy
        is_judged = is_prepared and not checker.open_recoveries
        checker.on_fault()
        checker.tally.count(Help.ACTIONS)
        is_done = await primacy.send(request)
        if is_judged and primacy.exit_code not in (Exit.UNAVAILABLE, Exit.INTERRUPTED):
            checker.tally.count(Check.OFFERED_COMMAND)
            if not is_done:
                evidence = f"`primacy {request.command}` is offered, and fails: {primacy.refusal[-300:]}"
                checker.violate(Violation.REFUSED_ADVICE, evidence)
        if not is_done:
            checker.tally.count(Help.REFUSED_ACTIONS)
        elif request.method.endswith("/RemoveUpstream"):
            self._fleet.clusters[0].upstream = None
        await settle(self._fleet, _REMEDY_S if is_done else 1)
        return is_done

    def _is_sensible(self, option: Option) -> bool:
        """Return whether an operator would follow an option: give up only what is gone, and keep a deliberate split."""
        commands = [parse(request.command) for request in changes_of(option)]
        if any(command.name == "cluster upstream remove" for command in commands):
            return self._fleet.clusters[0].has_lost_upstream
        if any(isinstance(step, StartServer) for step in option.steps):  # What can be started runs already.
            return False
        branches = [cluster for cluster in self._fleet.clusters if not cluster.cluster_id]
        for command in commands:
            server = self._checker.truth.server_named(command.target if ":" in command.target else "")
            is_branch = any(server in cluster.members for cluster in branches)
            is_kept = command.name == "server forget" and server is not None and not self._is_gone(server)
            if is_kept or (command.name == "cluster split") is not is_branch:
                return False
        return True

    def _is_gone(self, server: Server) -> bool:
        """Return whether a member cannot be started with its data: it never returns, or has returned empty."""
        return server.is_gone or (server.has_lost_data and server in self._checker.cluster_of(server).strays)

    # Work by hand.

    async def _work(self, step: AdviceStep) -> bool:
        """Do a step on a server, if this operator can; return whether the advice has to be read again."""
        match step:
            case StopClients(key) if server := self._server(key):
                self._fleet.stop_direct_client(server)
            case Upgrade(key) if server := self._server(key):
                return await self._upgrade(server)
            case RunSql(key) if (server := self._server(key)) and step not in self._tried:
                self._tried.append(step)
                return await (self._reset_log if _RESET in step.statements else self._apply_relay_log)(server)
            case ByHand(_, InstanceKey() as key) if server := self._server(key):
                return await self._remove_foreign_channel(server)
        return False

    def _server(self, key: InstanceKey) -> Server | None:
        server = self._world.server_at(key)
        return None if server is None or server.is_gone else server

    def _begin(self, work: str) -> None:
        self._world.note(work)
        self._checker.tally.count(Help.ACTIONS)
        self._checker.on_fault()

    async def _upgrade(self, server: Server) -> bool:
        """Restart a server with the newer series; return False if it has that."""
        if server.release is (newest := RELEASES[server.release.flavor][-1]):
            return False
        self._begin(f"upgrade {server}")
        await server.shut_down()
        await asyncio.sleep(1)
        server.release = newest
        server.start()
        await settle(self._fleet, _REMEDY_S)
        return True

    async def _remove_foreign_channel(self, server: Server) -> bool:
        """Remove the only cause of a probe's error that the model has: a channel that leads out of the cluster."""
        channel, cluster = server.data.channel, self._checker.cluster_of(server)
        if channel is None or self._world.server_at(channel.source) in cluster.members:
            return False
        if not await remove_channel(server):
            return False
        server.variables.assign("read_only", "ON")
        cluster.touched.add(server)
        self._begin(f"remove the channel of {server}")
        await settle(self._fleet, SETTLE_S)
        return True

    async def _reset_log(self, server: Server) -> bool:
        """Remove the GTIDs of `FLUSH` from a MariaDB replica, and start its applier."""
        if server.data.channel is None or not server.runs:
            return False
        self._begin(f"reset the binary log of {server}")
        await server.channel.stop(receiver=False, applier=True)
        cluster = self._checker.cluster_of(server)
        server.data.reset_log(cluster.flushes.difference(cluster.rightful.data.history))
        server.channel.start(receiver=False, applier=True)
        await asyncio.sleep(2 * _ADVISED_S)  # For a probe, and the comparison of its rows that primacy then starts.
        return True

    async def _apply_relay_log(self, server: Server) -> bool:
        """Apply the relay log, without a delay."""
        if server.data.channel is None or not server.runs:
            return False
        self._begin(f"apply the relay log of {server}")
        await server.channel.stop(receiver=True, applier=True)
        server.channel.configure(replace(server.channel.info, delay_s=0))
        server.channel.start(receiver=False, applier=True, at_relay_position=True)
        await settle(self._fleet, _REMEDY_S)
        return True


def _commands(option: Option) -> tuple[str, ...]:
    return tuple(request.command for request in changes_of(option))
