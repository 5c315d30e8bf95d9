"""Asks everything that leads applications to a primary, before and after a promotion; see `health/routers.py`.

Each node asks the HAProxies at its own gateway, and tries its own key-value stores. The leader also tries ProxySQL,
and has the reports of the agents that move virtual IPs.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

import grpc
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import registry_pb2, registry_pb2_grpc
from primacy.recovery.v1 import node_report_pb2 as pb
from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.clients.gateway import Haproxies
from services.recovery.clients.node_files import hook_problems
from services.recovery.clients.nodes import GroupWatch
from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.errors import RouterUnknown, WorkRefused
from services.recovery.core.model.hooks import Hooks, list_hooks_after, list_parallel_hooks
from services.recovery.core.model.recovery import AUTOMATIC
from services.recovery.core.model.step import RecoveryKind, StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.publish import RouteResult
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.health.agents import find_address_problems, find_immovable_addresses
from services.recovery.health.routers import find_route_refusals, find_unreachable_routers, list_route_times
from services.recovery.ports import RouterPort
from services.shared.mapping import duration_to_proto
from services.shared.runtime.clock import monotonic_s, utc_now
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.grpc_client import end_if_cancelled
from services.shared.topology.key import InstanceKey
from services.shared.wording import and_more

_AFTER_REQUEST: Final = timedelta(seconds=5)
_AFTER_FAILURE: Final = timedelta(seconds=1)
"""Routers often fail together with a primary, and the last hooks of a failover wait for this step."""
_BEFORE_DRAIN: Final = timedelta(seconds=2)
"""Other routers hold their connections meanwhile."""
_TRANSPORT_S: Final = 1.0
"""What a call may take beyond the wait for routers."""
_PROMPT_S: Final = 0.25
"""A virtual IP that is reported within this time has moved with the publication."""
_FORGET_S: Final = 3.0
_POLL_S: Final = 0.02


class RouterChecks:
    """The `Routers` of this node."""

    def __init__(
        self,
        node: Callable[[], RecoveryNode],
        group: Callable[[], GroupWatch],
        routers: Sequence[RouterPort],
        haproxies: Haproxies,
        registry: registry_pb2_grpc.RegistryServiceAsyncStub,
    ) -> None:
        self._registry = registry
        self._node = node
        self._group = group
        self._routers = routers
        self._haproxies = haproxies
        self._answered: set[str] = set()
        """The clusters that had routers at their last check, which may be newer than the reports of the nodes."""

    def exist(self, cluster_id: str) -> bool:
        if cluster_id in self._answered or self._group().knows_routers:
            return True
        return any(report.virtual_ips for report in self._agents(cluster_id).values())

    async def refusals(
        self, cluster_id: str, primary: InstanceKey, successor: InstanceKey, hooks: Hooks, within: timedelta
    ) -> list[Condition]:
        node, kind = self._node(), RecoveryKind.SWITCHOVER
        record = node.state.primaries.get(cluster_id)
        answers = await self._ask_all(cluster_id, record.epoch, successor, within) if record else []
        after_promotion = Hooks((*list_parallel_hooks(hooks, kind), *list_hooks_after(hooks, kind, succeeded=True)))
        return [
            *find_route_refusals(answers, successor, is_promoted=False),
            *find_immovable_addresses(self._agents(cluster_id), primary, successor),
            *hook_problems(node.name, after_promotion),
        ]

    async def execute(self, command: Command, _: LeaseGuard) -> StepResult:
        """Wait until the routers have the primary that a recovery has published; see `ports.SideEffectHandler`."""
        recovery = command.recovery
        assert recovery.successor is not None
        within = _AFTER_FAILURE if recovery.started_by == AUTOMATIC else _AFTER_REQUEST
        answers, (addresses, move_time) = await asyncio.gather(
            self._ask_all(recovery.cluster_id, recovery.epoch, recovery.successor, within),
            self._await_addresses(recovery.cluster_id, recovery.successor, within),
        )
        # Routers fail together with the site of a primary. Health reports them until they follow.
        absent = find_unreachable_routers(answers) if recovery.kind is not RecoveryKind.SWITCHOVER else []
        answers = [answer for answer in answers if answer.name not in absent]
        if problems := [*find_route_refusals(answers, recovery.successor, is_promoted=True), *addresses]:
            more = and_more(len(problems) - 1, " ({})")
            error = f"{problems[0].evidence}{more}; {problems[0].advice.text}"
            return StepResult(command.step.number, StepState.FAILED, error=error)
        outcome = f"all known routers have {recovery.successor}"
        outcome += f", except for those that do not respond: {', '.join(absent)}" if absent else ""
        route_time = max(filter(None, (*list_route_times(answers), move_time)), default=None)
        return RouteResult(command.step.number, StepState.DONE, outcome, route_time=route_time)

    async def await_drain(self, cluster_id: str, primary: InstanceKey, transaction_wait: timedelta) -> None:
        record = self._node().state.primaries.get(cluster_id)
        if record is None or not self.exist(cluster_id):
            return
        request = _request(cluster_id, record.epoch, primary, _BEFORE_DRAIN, draining=True)
        request.transaction_wait.FromTimedelta(transaction_wait)
        here = (await self.check_here(request)).routers
        holding = {router.name for router in here if router.state == pb.RouterReport.STATE_FOLLOWING}
        if not holding.issuperset(self._group().haproxies):  # Usually each of them reads every gateway.
            await self._ask_peers(request)

    async def _await_addresses(
        self, cluster_id: str, primary: InstanceKey, within: timedelta
    ) -> tuple[list[Condition], datetime | None]:
        """Return the problems of the virtual IPs, and the end of the wait for them if they were late."""
        began_s = monotonic_s()
        while True:
            problems, waited_s = list(find_address_problems(self._agents(cluster_id), primary)), monotonic_s() - began_s
            if not problems or waited_s > within.total_seconds() + _TRANSPORT_S:  # Agents report once a second.
                return problems, utc_now() if waited_s > _PROMPT_S else None
            await asyncio.sleep(_POLL_S)

    def _agents(self, cluster_id: str) -> Mapping[InstanceKey, AgentReport]:
        node = self._node()
        servers = node.state.snapshot.instances
        return {key: report for key, report in node.agents.reports().items() if servers[key].cluster_id == cluster_id}

    async def _ask_all(
        self, cluster_id: str, epoch: int, server: InstanceKey, within: timedelta
    ) -> list[pb.RouterReport]:
        """Return the answers of all nodes. While none knows a router, only this one is asked."""
        group, request = self._group(), _request(cluster_id, epoch, server, within)
        here, of_peers = await asyncio.gather(self.check_here(request), self._ask_peers(request))
        responses = [here, *of_peers]
        answers = [router for response in responses for router in response.routers]
        if all(response.gateway_down for response in responses):
            answers += (pb.RouterReport(name=name, state=pb.RouterReport.STATE_SILENT) for name in group.haproxies)
        (self._answered.add if answers else self._answered.discard)(cluster_id)
        return answers

    async def _ask_peers(self, request: pb.CheckRoutersRequest) -> list[pb.CheckRoutersResponse]:
        group, timeout_s = self._group(), request.wait.ToTimedelta().total_seconds() + _TRANSPORT_S
        peers = group.responding_peers() if group.knows_routers else []
        calls = [asyncio.ensure_future(peer.CheckRouters(request, timeout=timeout_s)) for peer in peers]
        responses: list[pb.CheckRoutersResponse] = []
        for response in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(response, pb.CheckRoutersResponse):
                responses.append(response)
            elif not isinstance(response, grpc.aio.AioRpcError):
                raise response
        end_if_cancelled()
        return responses

    async def check_here(self, request: pb.CheckRoutersRequest) -> pb.CheckRoutersResponse:
        """Return what the routers of this node answer."""
        answers = await asyncio.gather(*(port.check(request) for port in self._routers))
        routers = [router for reports in answers for router in reports or ()]
        return pb.CheckRoutersResponse(routers=routers, gateway_down=None in answers)

    async def forget(self, name: str) -> None:
        """Make the group forget an HAProxy, or raise `RouterUnknown`, `WorkRefused` or `DependencyUnavailable`."""
        group, request = self._group(), pb.DropRouterRequest(name=name)
        was_known = await self.drop_here(name)
        try:
            for peer in group.responding_peers():
                was_known |= (await peer.DropRouter(request, timeout=_FORGET_S)).was_known
        except grpc.aio.AioRpcError as error:
            end_if_cancelled()
            raise DependencyUnavailable("recovery", f"another node still knows the router: {error.details()}") from None
        if was_known or name not in group.haproxies:
            was_known |= await self._delete_stored(name)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_FORGET_S):
                await group.read_reports()
        if not was_known and name in group.haproxies:
            raise WorkRefused(f"the router {name} follows the nodes: stop it first")
        if not was_known:
            raise RouterUnknown(name)

    async def _delete_stored(self, name: str) -> bool:
        """Delete a router from the registry; return whether it was there."""
        if name not in self._node().state.registry.routers:
            return False
        try:
            await self._registry.DeleteKnownRouter(
                registry_pb2.DeleteKnownRouterRequest(router=name), timeout=_FORGET_S
            )
        except grpc.aio.AioRpcError as error:
            end_if_cancelled()
            if error.code() is not grpc.StatusCode.NOT_FOUND:
                raise DependencyUnavailable("consensus", f"the router is still stored: {error.details()}") from None
        return True

    async def drop_here(self, name: str) -> bool:
        """Make the gateway of this node forget an HAProxy; return whether it did."""
        return await self._haproxies.forget(name)


def _request(
    cluster_id: str, epoch: int, server: InstanceKey, within: timedelta, *, draining: bool = False
) -> pb.CheckRoutersRequest:
    wait = duration_to_proto(within)
    return pb.CheckRoutersRequest(cluster_id=cluster_id, epoch=epoch, server=str(server), wait=wait, draining=draining)
