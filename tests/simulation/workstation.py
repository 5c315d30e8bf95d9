"""An operator's `primacy` commands, as calls of the API, and the remedies that primacy prints."""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, suppress
from datetime import timedelta
from typing import Any, Final

import grpc
from google.protobuf.duration_pb2 import Duration
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import registry_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import cluster_pb2, health_pb2, planned_work_pb2, policy_pb2, recovery_pb2, topology_pb2

from services.ctl.client import ANALYSIS, CLUSTERS, DISCOVERY, HEALTH, PLANNED_WORK, RECOVERY, REGISTRY, TOPOLOGY, Api
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.grpc_client import follow
from services.shared.runtime.status import parse_error
from services.shared.runtime.system import new_uuid
from services.shared.topology.key import InstanceKey
from tests.simulation.coverage import Coverage
from tests.simulation.node import Installation, Node

HOST: Final = "workstation"
_TIMEOUT_S: Final = 15.0
_PATIENCE_S: Final = 60.0
_ALTERNATIVES: Final = re.compile(r"[;,] (?:or|otherwise|if) ")
_COMMAND: Final = re.compile(r"`primacy ([^`]+)`")
_GIVES_UP: Final = re.compile(r"gives (them )?up|acknowledge --rewind")
_BY: Final = {"owner": "ann", "reason": "simulation"}
_ENUMS: Final = {
    "--mode": "mode",
    "--loss": "loss_rule",
    "--without": "without_observers",
    "--durability": "durability",
}
_NUMBERS: Final = {"--max-lost": "max_lost_transactions", "--observers": "min_observers"}
_SWITCHES: Final = {
    "--fence": "fence_required",
    "--prevent-cross-data-center": "prevent_cross_data_center",
    "--recover-read-only-primary": "recover_read_only_primary",
    "--rebuild-automatically": "rebuild_automatically",
    "--rebuild-by-hook": "rebuild_by_hook",
}

Call = tuple[Api[Any], Any]


def call_of(line: str) -> Call | None:
    """Return the request of a command that changes something; None for any other command."""
    match shlex.split(line):
        case ["switchover", cluster, "--to", target]:
            return RECOVERY, recovery_pb2.StartSwitchoverRequest(
                cluster=cluster, start_replication=True, **_successor(target)
            )
        case ["failover", cluster]:
            return RECOVERY, recovery_pb2.StartFailoverRequest(cluster=cluster)
        case ["failover", cluster, "--to", target]:
            return RECOVERY, recovery_pb2.StartFailoverRequest(cluster=cluster, **_successor(target))
        case ["recover", instance]:
            return RECOVERY, recovery_pb2.StartRecoveryRequest(instance=instance)
        case ["rejoin", instance]:
            return RECOVERY, recovery_pb2.StartRejoinRequest(instance=instance)
        case ["rebuild", instance]:
            return RECOVERY, recovery_pb2.StartRebuildRequest(instance=instance)
        case ["rebuild", instance, "--from-primary"]:
            return RECOVERY, recovery_pb2.StartRebuildRequest(instance=instance, primary_donor=True)
        case ["acknowledge", "--rewind", instance, "--reason", _]:
            return DISCOVERY, discovery_pb2.AcknowledgeRewindRequest(instance=instance)
        case ["acknowledge", "--all", "--reason", reason]:
            return RECOVERY, policy_pb2.AcknowledgeRequest(all=True, reason=reason)
        case ["acknowledge", target, "--reason", reason]:
            which: dict[str, Any] = {"instance" if ":" in target else "recovery_id": target}
            return RECOVERY, policy_pb2.AcknowledgeRequest(reason=reason, **which)
        case ["semi-sync", instance, "--source", "off"]:
            return TOPOLOGY, topology_pb2.SetSemiSyncRequest(instance=instance, source_side=False)
        case ["read-only", instance, value]:
            return TOPOLOGY, topology_pb2.SetReadOnlyRequest(instance=instance, read_only=value == "on")
        case ["relocate", instance, "--below", source]:
            return TOPOLOGY, topology_pb2.RelocateRequest(instance=instance, source=source)
        case ["replication", "start" | "restart" as verb, instance]:
            return TOPOLOGY, getattr(topology_pb2, f"{verb.title()}ReplicationRequest")(instance=instance)
        case ["replication", "reset", instance]:
            return TOPOLOGY, topology_pb2.ResetReplicaRequest(instance=instance)
        case ["replication", "repoint" | "reattach" as verb, instance]:
            return TOPOLOGY, getattr(topology_pb2, f"{verb.title()}Request")(instance=instance)
        case ["discover", instance]:
            return DISCOVERY, discovery_pb2.DiscoverRequest(instance=instance)
        case ["forget", instance]:
            return CLUSTERS, cluster_pb2.ForgetMembersRequest(instance=instance)
        case ["pause", cluster, *_]:
            return CLUSTERS, cluster_pb2.PauseClusterRequest(cluster=cluster)
        case ["resume", cluster, *options]:
            return CLUSTERS, cluster_pb2.ResumeClusterRequest(cluster=cluster, accept_loss="--accept-loss" in options)
        case ["adopt", instance, *options]:
            return CLUSTERS, cluster_pb2.AdoptPrimaryRequest(instance=instance, accept_loss="--accept-loss" in options)
        case ["split", instance, "--name", name]:
            return CLUSTERS, cluster_pb2.SplitClusterRequest(instance=instance, alias=name)
        case ["partner", "set", instance]:
            return CLUSTERS, cluster_pb2.SetPartnerRequest(cluster=instance, instance=instance)
        case ["standby", "set", standby, "--of", cluster, *options]:
            name = options[-1] if options else ""
            return CLUSTERS, cluster_pb2.SetStandbyRequest(cluster=cluster, standby=standby, name=name)
        case ["standby", "unset", standby]:
            return CLUSTERS, cluster_pb2.UnsetStandbyRequest(standby=standby)
        case ["upstream", "accept" | "remove" as verb, cluster]:
            return CLUSTERS, getattr(cluster_pb2, f"{verb.title()}UpstreamRequest")(cluster=cluster)
        case ["upstream", "accept" | "remove" as verb, cluster, "--channel", name]:
            return CLUSTERS, getattr(cluster_pb2, f"{verb.title()}UpstreamRequest")(cluster=cluster, channel=name)
        case ["replication", "start", instance, "--channel", name]:
            return TOPOLOGY, topology_pb2.StartReplicationRequest(instance=instance, channel=name)
        case ["drain" | "undrain" as verb, instance]:
            return PLANNED_WORK, getattr(planned_work_pb2, f"{verb.title()}Request")(instance=instance)
        case ["undrain", instance, "--force"]:
            return PLANNED_WORK, planned_work_pb2.UndrainRequest(instance=instance, force=True)
        case ["retire", instance]:
            return PLANNED_WORK, planned_work_pb2.RetireServerRequest(instance=instance)
        case ["add", instance, "--cluster", cluster]:
            return PLANNED_WORK, planned_work_pb2.AddServerRequest(instance=instance, cluster=cluster)
        case ["downtime", "begin", instance]:
            return REGISTRY, registry_pb2.BeginDowntimeRequest(instance=instance, duration=Duration(seconds=3600))
        case ["downtime", "end", instance]:
            return REGISTRY, registry_pb2.EndDowntimeRequest(instance=instance)
        case ["name", "set", cluster, alias]:
            return REGISTRY, registry_pb2.SetClusterNameRequest(cluster=cluster, alias=alias)
        case ["setting", "set", name, value, *_]:
            return REGISTRY, registry_pb2.SetSettingRequest(name=name, value=value)
        case ["policy", "set", scope, *options] if "--plan" not in options:
            return REGISTRY, registry_pb2.SetPolicyRequest(policy=_policy(scope, iter(options)), force=True)
    return None


def _successor(target: str) -> dict[str, Any]:
    return {"successor" if ":" in target else "standby": target}


def _policy(scope: str, options: Iterator[str]) -> registry_pb2.Policy:
    policy = registry_pb2.Policy(fleet=True) if scope == "fleet" else registry_pb2.Policy(cluster_id=scope)
    for option in options:
        if option in _ENUMS:
            name = f"{_ENUMS[option]}_{next(options)}".upper().replace("-", "_")
            setattr(policy, _ENUMS[option], getattr(registry_pb2.Policy, name))
        elif option in _NUMBERS:
            setattr(policy, _NUMBERS[option], int(next(options)))
        elif option in _SWITCHES:
            setattr(policy, _SWITCHES[option], True)
        elif option == "--no-fence":
            policy.fence_required = False
        elif option in {"--block-period", "--failure-timeout"}:
            getattr(policy, option[2:].replace("-", "_")).FromJsonString(next(options))
    return policy


def alternatives(remedy: str) -> list[tuple[str, ...]]:
    """Return the commands of each alternative in a remedy, without those that only show something."""
    return [tuple(filter(call_of, _COMMAND.findall(text))) for text in _ALTERNATIVES.split(remedy)]


def gives_up_writes(remedies: Sequence[str], line: str) -> bool:
    """Return whether a command is advised with the statement that it gives up what the published primary lacks."""
    texts = (text for remedy in remedies for text in _ALTERNATIVES.split(remedy) if f"`primacy {line}`" in text)
    # A command with this option gives up what the next primary lacks.
    return "--accept-loss" not in line and any(_GIVES_UP.search(text) for text in texts)


class Workstation:
    """A host outside the sites, from which an operator calls the nodes; `refusal` is the last command's error."""

    def __init__(self, installation: Installation, nodes: Sequence[Node]) -> None:
        self._world = installation.world
        self._world.sites[HOST] = "office"
        self._process = installation.process_on(HOST)
        self._nodes = nodes
        self._named: dict[str, str] = {}
        self.refusal = ""

    async def run(self, line: str) -> bool:
        """Run `primacy LINE`, without waiting for a recovery that it starts; return whether it was accepted."""
        call = call_of(line)
        assert call is not None, line
        match request := call[1]:  # `primacy` looks up the id of the scope of a policy.
            case registry_pb2.SetClusterNameRequest():
                self._named[request.alias] = request.cluster
            case registry_pb2.SetPolicyRequest() if request.policy.cluster_id in self._named:
                request.policy.cluster_id = self._named[request.policy.cluster_id]
        problem = await self._process.spawn(self._send(*call))
        self._world.note(f"primacy {line}{problem and ' fails'}", problem[:200])
        self.refusal = problem
        return not problem

    async def insist(self, line: str) -> None:
        """Repeat a command until it is accepted."""
        for _ in range(60):
            if await self.run(line):
                return
            await asyncio.sleep(2)

    async def _send(self, api: Api[Any], request: Any) -> str:
        fields = request.DESCRIPTOR.fields_by_name
        for name, value in {**_BY, "request_id": str(new_uuid())}.items():
            if name in fields:
                setattr(request, name, value)
        try:
            if "expected_epoch" in fields:
                named = getattr(request, "cluster", "") or request.instance
                request.expected_epoch = (await self.call(RECOVERY, recovery_pb2.GetEpochRequest(cluster=named))).epoch
            if isinstance(request, discovery_pb2.AcknowledgeRewindRequest):  # Each node has its own record.
                await asyncio.gather(*(self._ask(node, api, request) for node in self._nodes))
                return ""
            response = await self.call(api, request)
            if api is PLANNED_WORK and not response.progress.done:
                response = await self.until_idle(request)
        except grpc.aio.AioRpcError as error:
            return parse_error(error).message
        if api is PLANNED_WORK:
            return str(response.progress.waits_for)
        change = getattr(response, "change", None)
        return "" if change is None or change.state == change.STATE_SUCCEEDED else change.refusal_reason or change.error

    async def until_idle(self, request: Any) -> Any:
        """Repeat a request of planned work for a minute, or until it waits for nothing; or raise `AioRpcError`."""
        deadline_s = self._world.now_s + _PATIENCE_S
        while True:
            try:
                response = await self.call(PLANNED_WORK, request)
            except grpc.aio.AioRpcError as error:
                is_lost = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
                if not is_lost or self._world.now_s > deadline_s:
                    raise
                await asyncio.sleep(1)
                continue
            for effect in response.progress.effects:
                self._world.note(f"  {effect}")
            if not response.progress.waits_for or self._world.now_s > deadline_s:
                return response

    async def roll(self, cluster: str, work: Callable[[InstanceKey], Awaitable[None]]) -> str:
        """Run `primacy roll` with work on each server; return why it has stopped, empty = it is complete."""
        request = planned_work_pb2.RollRequest(cluster=cluster, client_id=str(new_uuid()), begin=True, owner="ann")

        async def advance() -> tuple[str, str]:
            try:
                response = await self.until_idle(request)
            except grpc.aio.AioRpcError as error:
                return "", parse_error(error).message
            return response.ready, response.progress.waits_for

        ready, problem = await self._process.spawn(advance())
        while ready:
            await work(InstanceKey.parse(ready))
            request.begin, request.serviced = False, ready
            ready, problem = await self._process.spawn(advance())
        self._world.note(f"primacy roll {cluster}{problem and ' fails'}", problem[:200])
        return problem

    async def call(self, api: Api[Any], request: Any) -> Any:
        """Return the response of the first node that can give one, or raise `AioRpcError`."""
        *others, last = sorted(self._nodes, key=lambda node: not node.leads)
        for node in others:
            try:
                return await self._ask(node, api, request)
            except grpc.aio.AioRpcError as error:
                if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                    raise
        return await self._ask(last, api, request)

    def _ask(self, node: Node, api: Api[Any], request: Any, timeout_s: float | None = _TIMEOUT_S) -> Any:
        stub = api.stub(self._process.open_channel(node.address.endpoint(api.service)))
        method: Callable[..., Awaitable[Any]] = getattr(stub, request.DESCRIPTOR.name.removesuffix("Request"))
        return method(request, timeout=timeout_s)

    async def read(self, api: Api[Any], request: Any) -> Any:
        """Return the response to a request that changes nothing, or raise `AioRpcError`."""
        return await self._process.spawn(self.call(api, request))

    async def remedies(self) -> list[str]:
        """Return what `primacy findings` and `primacy status` advise now, the most severe first.

        The advice of `primacy blockers`, or that in a server's error, counts only if another remedy refers to it.
        """
        findings = (await self.call(ANALYSIS, analysis_pb2.ListFindingsRequest())).findings
        health = await self.call(HEALTH, health_pb2.GetHealthRequest())
        conditions = (condition for cluster in health.clusters for condition in cluster.conditions)
        problems = sorted((*findings, *conditions), key=lambda problem: -problem.severity)
        blocked = (await self.call(RECOVERY, recovery_pb2.ListBlockersRequest())).blocked
        remedies: list[str] = []
        for problem in problems:
            remedies += (blocker.unblocks for blocker in blocked if "`primacy blockers`" in problem.remedy)
            if isinstance(problem, analysis_pb2.Finding) and "that the error names" in problem.remedy:
                remedies.append(problem.description)
            remedies.append(problem.remedy)
        return list(dict.fromkeys(filter(None, remedies)))

    async def count_findings(self, coverage: Coverage) -> None:
        """Count the findings of one node, until cancelled."""
        kinds: dict[str, int] = {}
        while True:
            call = self._ask(self._nodes[-1], ANALYSIS, analysis_pb2.WatchFindingsRequest(), None)
            with suppress(DependencyUnavailable):
                async with aclosing(follow(call, "analysis", timedelta(seconds=5))) as messages:
                    async for message in messages:
                        for finding in message.changed:
                            if kinds.get(finding.instance) != finding.kind:
                                kinds[finding.instance] = finding.kind
                                name = analysis_pb2.FindingKind.Name(finding.kind)
                                coverage.count("rules", name.removeprefix("FINDING_KIND_").lower())
            await asyncio.sleep(1)
