"""A whole suite as real processes: nodes of five services each, that can be killed, stopped, restarted and isolated.

async with Suite(fleet, directory, nodes=3) as suite:
    await suite.settled()
    suite.node(1).kill()
"""

import asyncio
import contextlib
import os
import signal
import time
import uuid
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import grpc
from primacy.analysis.v1 import analysis_pb2, analysis_pb2_grpc
from primacy.consensus.v1 import (
    audit_pb2,
    audit_pb2_grpc,
    consensus_pb2,
    consensus_pb2_grpc,
    journal_pb2,
    journal_pb2_grpc,
    primary_pb2,
    primary_pb2_grpc,
    registry_pb2,
    registry_pb2_grpc,
    state_pb2_grpc,
)
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.recovery.v1 import health_pb2, health_pb2_grpc, recovery_pb2, recovery_pb2_grpc
from primacy.topology.v1 import topology_pb2

from lab import Fleet, LabInstance
from lab.eventually import eventually
from lab.nodes.forked import REPOSITORY, ForkedProcess
from lab.nodes.registry_items import policy_item
from lab.nodes.starts import record_read_only_starts
from lab.ports import ports_in_a_row
from lab.process import ServerProcess
from lab.proxy import TcpProxy
from lab.uplink import Uplink
from services.ctl.up.layout import PORT_STEP, ServiceSpec, SuiteOptions, nodes_of, suite_services
from services.discovery.publisher import GATHER_S
from services.shared.registry.items import FLEET
from services.shared.registry.policy import LossRule
from services.shared.runtime.config.nodes import LAST_OFFSET, RAFT_OFFSET, NodeAddress, Service
from services.shared.runtime.config.values import ALL_SERVICES, CONFIG_VARIABLE
from services.shared.runtime.interpreter import PYTHON
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.topology.convert import instance_from_proto

_CALL_TIMEOUT_S: Final = 5.0
_KILL_TIMEOUT_S: Final = 10.0
_PREFIX: Final = "PRIMACY_"
_LONG_TIMERS: Final = {
    "PRIMACY_CONSENSUS_HEARTBEAT": "120ms",
    "PRIMACY_CONSENSUS_ELECTION_MIN": "900ms",
    "PRIMACY_CONSENSUS_ELECTION_MAX": "1400ms",
}
"""With two suites and their servers on two cores, a process can wait longer for the CPU than the default lease."""
_ALLOW_ALL: Final = {"PRIMACY_DISCOVERY_ALLOW_INSTANCES": '["*"]'}
"""Replicas behind proxies, and scripted ones, are not database processes of this host."""


class ServiceProcess:
    """One service of one node."""

    def __init__(
        self, spec: ServiceSpec, environment: Mapping[str, str], *, forked: bool = True, checkout: Path = REPOSITORY
    ) -> None:
        self.spec = spec
        self.checkout = checkout
        self._forked = forked
        self._environment = {**spec.environment, **environment}
        self._process: ForkedProcess | ServerProcess | None = None

    @property
    def log(self) -> str:
        """Everything it wrote, in all its lives."""
        file = self.spec.directory / self.spec.service.label / "output.log"
        return file.read_text(encoding="utf-8", errors="replace") if file.exists() else ""

    @property
    def pid(self) -> int:
        """Process id of its current run, or of the last one."""
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether its process exists."""
        return self._process is not None and self._process.running

    def start(self) -> None:
        """Start it; a no-op while it runs."""
        if self.running:
            return
        directory, module = self.spec.directory / self.spec.service.label, f"services.{self.spec.service.label}"
        directory.mkdir(parents=True, exist_ok=True)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(_PREFIX)}
        if self._forked:
            self._process = ForkedProcess(module, {**inherited, **self._environment}, directory, checkout=self.checkout)
        else:
            variables = (f"{name}={value}" for name, value in {**inherited, **self._environment}.items())
            self._process = ServerProcess(("env", "-i", *variables, *PYTHON, "-m", module), directory=directory)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal; a no-op when it does not run."""
        if self._process is not None and self._process.running:
            self._process.signal(number)

    def kill(self) -> None:
        """End it as a power cut would, and reap it."""
        if self._process is not None:
            self._process.signal(signal.SIGKILL)
            self._process.wait(_KILL_TIMEOUT_S)


class SuiteNode:
    """One of each service, and channels to them."""

    def __init__(self, name: str, node: NodeAddress, processes: Mapping[Service, ServiceProcess]) -> None:
        self.name = name
        self.node = node
        self.processes = processes
        self._channels: dict[Service, grpc.aio.Channel] = {}

    def __repr__(self) -> str:
        return f"<{self.name} at {self.node}>"

    @property
    def running(self) -> bool:
        """Whether all of its services run."""
        return all(process.running for process in self.processes.values())

    def channel(self, service: Service) -> grpc.aio.Channel:
        """Return the channel to one of its services; the suite closes it."""
        if service not in self._channels:
            self._channels[service] = open_channel(self.node.endpoint(service))
        return self._channels[service]

    @property
    def discovery(self) -> discovery_pb2_grpc.DiscoveryServiceAsyncStub:
        """Its DiscoveryService."""
        return discovery_pb2_grpc.DiscoveryServiceStub(self.channel(Service.DISCOVERY))

    @property
    def analysis(self) -> analysis_pb2_grpc.AnalysisServiceAsyncStub:
        """Its AnalysisService."""
        return analysis_pb2_grpc.AnalysisServiceStub(self.channel(Service.ANALYSIS))

    @property
    def recovery(self) -> recovery_pb2_grpc.RecoveryServiceAsyncStub:
        """Its RecoveryService."""
        return recovery_pb2_grpc.RecoveryServiceStub(self.channel(Service.RECOVERY))

    @property
    def group(self) -> consensus_pb2_grpc.GroupServiceAsyncStub:
        """Its GroupService."""
        return consensus_pb2_grpc.GroupServiceStub(self.channel(Service.CONSENSUS))

    @property
    def primary_service(self) -> primary_pb2_grpc.PrimaryServiceAsyncStub:
        """Its PrimaryService."""
        return primary_pb2_grpc.PrimaryServiceStub(self.channel(Service.CONSENSUS))

    @property
    def state(self) -> state_pb2_grpc.StateServiceAsyncStub:
        """Its StateService."""
        return state_pb2_grpc.StateServiceStub(self.channel(Service.CONSENSUS))

    @property
    def registry(self) -> registry_pb2_grpc.RegistryServiceAsyncStub:
        """Its RegistryService."""
        return registry_pb2_grpc.RegistryServiceStub(self.channel(Service.CONSENSUS))

    def start(self) -> None:
        """Start what does not run."""
        for process in self.processes.values():
            process.start()

    def kill(self) -> None:
        """End all five at once, as a power cut would."""
        self.signal(signal.SIGKILL)
        for process in self.processes.values():
            process.kill()

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to all five."""
        for process in self.processes.values():
            process.signal(number)

    def _waiting_for(self, service: Service) -> dict[str, Any]:
        """Return the options of a call that waits for a service that has started, but may not listen yet."""
        is_running = service in self.processes and self.processes[service].running
        return {"timeout": _CALL_TIMEOUT_S, "wait_for_ready": is_running}

    async def status(self) -> consensus_pb2.GetStatusResponse:
        """Return its member's view of the group."""
        return await self.group.GetStatus(consensus_pb2.GetStatusRequest(), **self._waiting_for(Service.CONSENSUS))

    async def instances(self) -> dict[str, topology_pb2.Instance]:
        """Return what it knows of every instance, by `host:port`."""
        request = discovery_pb2.GetTopologyRequest()
        answer = await self.discovery.GetTopology(request, **self._waiting_for(Service.DISCOVERY))
        return {each.endpoint: each for each in answer.snapshot.instances}

    async def findings(self) -> list[analysis_pb2.Finding]:
        """Return its findings."""
        request = analysis_pb2.ListFindingsRequest(view=analysis_pb2.FINDING_VIEW_FULL)
        answer = await self.analysis.ListFindings(request, **self._waiting_for(Service.ANALYSIS))
        return list(answer.findings)

    async def conditions(self) -> dict[str, list[analysis_pb2.Condition]]:
        """Return the conditions that analysis derives, by cluster id."""
        call = self.analysis.WatchFindings(
            analysis_pb2.WatchFindingsRequest(view=analysis_pb2.FINDING_VIEW_FULL), timeout=10
        )
        first = await anext(aiter(call))
        call.cancel()
        return {cluster.cluster_id: list(cluster.conditions) for cluster in first.clusters}

    async def health(self, cluster: str = "") -> health_pb2.GetHealthResponse:
        """Return its verdict on all clusters, or on the one with this name or member."""
        stub = health_pb2_grpc.HealthServiceStub(self.channel(Service.RECOVERY))
        return await stub.GetHealth(health_pb2.GetHealthRequest(cluster=cluster), **self._waiting_for(Service.RECOVERY))

    async def audit_records(self) -> list[audit_pb2.AuditRecord]:
        """Return who changed what, the newest last."""
        stub = audit_pb2_grpc.AuditServiceStub(self.channel(Service.CONSENSUS))
        request = audit_pb2.ListAuditRecordsRequest()
        return list((await stub.ListAuditRecords(request, **self._waiting_for(Service.CONSENSUS))).records)[::-1]

    async def recoveries(self) -> list[recovery_pb2.Recovery]:
        """Return the recoveries it knows, newest first."""
        request = recovery_pb2.ListRecoveriesRequest(view=recovery_pb2.RECOVERY_VIEW_FULL)
        answer = await self.recovery.ListRecoveries(request, **self._waiting_for(Service.RECOVERY))
        return list(answer.recoveries)

    async def repairs(self) -> list[recovery_pb2.Recovery]:
        """Return its recoveries, newest first, without those that only keep the durability."""
        routine = (recovery_pb2.RECOVERY_KIND_RECONCILE, recovery_pb2.RECOVERY_KIND_DEGRADE)
        return [recovery for recovery in await self.recoveries() if recovery.kind not in routine]

    async def primaries(self) -> dict[str, primary_pb2.Primary]:
        """Return its copy of the directory, by `host:port` of the primary."""
        request = primary_pb2.ListPrimariesRequest()
        answer = await self.primary_service.ListPrimaries(request, **self._waiting_for(Service.CONSENSUS))
        return {each.endpoint: each for each in answer.primaries}

    async def knows(self, fleet: Fleet, primary: LabInstance | None = None) -> bool:
        """Return whether it has read the whole fleet, without problems, and has its primary in the directory.

        Args:
            fleet: The fleet.
            primary: Its primary by now; None: as it was deployed.
        """
        known = await self.instances()
        seen = [known.get(instance.endpoint) for instance in fleet]
        complete = all(
            each is not None and each.reading.last_check_valid and instance_from_proto(each).steady for each in seen
        )
        return complete and (primary or fleet.primary).endpoint in await self.primaries()

    async def caught_up(self, commit_index: int, *, within: float) -> None:
        """Wait until its services have the log up to an index, and a new reading of each known server."""
        soon = partial(eventually, within=within, retry_on=grpc.aio.AioRpcError, message=f"{self.name} catches up")

        async def has_log() -> bool:
            return (await self.status()).applied_index >= commit_index

        async def has_probed() -> bool:
            requests = [discovery_pb2.RefreshRequest(instance=endpoint) for endpoint in await self.instances()]
            await asyncio.gather(*(self.discovery.Refresh(request) for request in requests))
            return True

        await soon(has_log)
        await soon(has_probed)
        # Discovery may hold a reading back for one batch, and then sends it with the next.
        await soon(partial(self._has_readings_after, time.monotonic() + 2 * GATHER_S))
        await soon(self._has_journal)

    async def _has_readings_after(self, time_s: float) -> bool:
        """Analysis and recovery do not report the revision of their topology, but the age of its newest reading."""
        age_s = time.monotonic() - time_s
        views = await self.analysis.ListFindings(analysis_pb2.ListFindingsRequest()), (await self.health()).fleet
        return all(view.HasField("staleness") and view.staleness.ToNanoseconds() < age_s * 1e9 for view in views)

    async def _has_journal(self) -> bool:
        journal = journal_pb2_grpc.JournalServiceStub(self.channel(Service.CONSENSUS))
        records = (await journal.ListRecords(journal_pb2.ListRecordsRequest())).records
        is_open = {recovery.recovery_id: not recovery.HasField("end_time") for recovery in await self.recoveries()}
        return all(is_open.get(record.recovery_id) == record.open for record in records)

    async def close(self) -> None:
        """Close its channels and end its processes."""
        for channel in self._channels.values():
            await channel.close()
        self.signal(signal.SIGCONT)
        self.kill()


class Suite:
    """Nodes on loopback, all with the settings of `primacy up`; entering starts them, leaving ends them."""

    def __init__(
        self,
        fleet: Fleet,
        directory: Path,
        *,
        nodes: int = 3,
        linked: bool = False,
        seeds: Sequence[str] | None = None,
        policy: str = "act",
        asynchronous: bool = False,
        records_starts: bool = True,
        settings: Mapping[str, str] | None = None,
        settings_for: Mapping[int, Mapping[str, str]] | None = None,
        default_timers: bool = False,
        forked: bool = True,
        checkout: Path = REPOSITORY,
    ) -> None:
        """Prepare a suite that watches a fleet.

        Args:
            fleet: Whose accounts the suite uses; its primary is the seed unless `seeds` says otherwise.
            directory: For stores, logs and the password.
            nodes: How many.
            linked: Put a proxy between each two members of the Raft group, for `isolate`.
            seeds: Servers to discover from the start.
            policy: `act` or `observe`.
            asynchronous: Decline the default durability, with the loss rule `availability-first`. A test says why.
            records_starts: `settled` and `caught_up` record that MariaDB primaries start read-only; see `starts.py`.
            settings: Further settings of every service, with their full names.
            settings_for: More of them for single nodes, by their number.
            default_timers: Elections and leases are as short as in production.
            forked: False = each service starts its own interpreter, which is slow, but needs the memory of production.
            checkout: As of `ForkedProcess`.
        """
        self._asynchronous = asynchronous
        self._records_starts = records_starts
        self._forked = forked
        self._checkout = checkout
        self._linked = linked
        self._settings_for = settings_for or {}
        self._settings = {**_ALLOW_ALL, **({} if default_timers else _LONG_TIMERS), **(settings or {})}
        directory.mkdir(parents=True, exist_ok=True)
        self._options = SuiteOptions(
            data=directory / "nodes",
            node_count=nodes,
            base_port=free_base_port(nodes),
            mysql_user=fleet.credentials.management.user,
            mysql_password_file=fleet.credentials.management.password_file(directory),
            reader_user=fleet.credentials.reader.user,
            reader_password_file=fleet.credentials.reader.password_file(directory),
            seeds=tuple(seeds if seeds is not None else (fleet.primary.endpoint,)),
            policy=policy,
        )
        self._links: dict[tuple[int, int], TcpProxy] = {}
        self._uplinks: dict[int, Uplink] = {}
        self._stack = contextlib.AsyncExitStack()
        self.nodes: tuple[SuiteNode, ...] = ()

    async def __aenter__(self) -> Self:
        try:
            if self._linked:
                await self._link()
            self.nodes = self._make_nodes()
            for node in self.nodes:
                self._stack.push_async_callback(node.close)
                node.start()
            if self._asynchronous:
                await self._decline_default()
        except BaseException:
            await self._stack.aclose()  # Else the warnings about open sockets fail a later test.
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    def node(self, number: int) -> SuiteNode:
        """Return a node, 1-based."""
        return self.nodes[number - 1]

    @property
    def protects(self) -> bool:
        """Whether it starts with the default durability, and may apply it."""
        return self._options.policy == "act" and not self._asynchronous

    @property
    def running(self) -> tuple[SuiteNode, ...]:
        """The nodes all of whose services run."""
        return tuple(node for node in self.nodes if node.running)

    async def leader(self, *, among: Sequence[SuiteNode] = (), within: float = 30.0) -> SuiteNode:
        """Wait until a node leads with a valid lease, and return it."""

        async def leading() -> SuiteNode | None:
            for node in among or self.running:
                status = await node.status()
                if status.role == consensus_pb2.ROLE_LEADER and status.HasField("leader_lease_valid_for"):
                    return node
            return None

        found = await eventually(leading, within=within, retry_on=grpc.aio.AioRpcError, message=self.logs)
        assert found is not None
        return found

    async def settled(self, fleet: Fleet, *, primary: LabInstance | None = None, within: float = 60.0) -> None:
        """Wait until every running node knows the fleet, also in its recovery service, and one holds the lease."""
        endpoint = (primary or fleet.primary).endpoint

        async def knows(node: SuiteNode) -> bool:
            if not await node.knows(fleet, primary):
                return False
            return any(cluster.primary == endpoint for cluster in (await node.health(endpoint)).clusters)

        async def all_know() -> bool:
            known = await asyncio.gather(*map(knows, self.running))
            leases = (await self.running[0].status()).leases
            return all(known) and any(lease.name == "recovery" for lease in leases)

        await eventually(all_know, within=within, retry_on=grpc.aio.AioRpcError, message=self.logs)
        await self._record_starts(within)

    async def _record_starts(self, within: float) -> None:
        async def is_recorded() -> bool:
            leader = await self.leader(within=within)
            return await record_read_only_starts(leader)

        if self._records_starts:
            await eventually(is_recorded, within=within, retry_on=grpc.aio.AioRpcError, message=self.logs)

    async def caught_up(self, *, within: float = 60.0) -> None:
        """Wait until consensus, discovery, analysis and recovery of each running node know what has happened so far.

        It does not wait for what follows from that: a recovery, a dry run, or the review of conditions.
        """
        await self._record_starts(within)
        commit_index = (await (await self.leader(within=within)).status()).commit_index
        await asyncio.gather(*(node.caught_up(commit_index, within=within) for node in self.running))

    async def await_group_version(self) -> None:
        """Wait until a new group has activated its newest features, up to half a second after its first election."""

        async def is_raised() -> bool:
            status = await (await self.leader(within=60)).status()
            return status.group_version == status.max_group_version

        await eventually(is_raised, within=60, message=self.logs)

    async def set_policy(self, **values: Any) -> None:
        """Replace the policy of the fleet. An asynchronous suite stays so, unless the values say otherwise."""
        if "fence_required" in values:  # Version 3 refuses it beside `availability-first`.
            await self.await_group_version()
        if self._asynchronous and not values.keys() & {"durability", "loss_rule"}:
            values["loss_rule"] = LossRule.AVAILABILITY_FIRST
        request = registry_pb2.SetPolicyRequest(
            request_id=str(uuid.uuid4()), owner="test", reason="setup", policy=policy_item(FLEET, **values)
        )
        request.update_mask.paths.append("*")
        await (await self.leader(within=60)).registry.SetPolicy(request, timeout=10)

    async def _decline_default(self) -> None:
        """Store the loss rule as soon as there is a leader, which is before it has found a primary."""

        async def is_stored() -> bool:
            await self.set_policy()
            return True

        await eventually(is_stored, within=60, retry_on=grpc.aio.AioRpcError, message=self.logs)

    async def discover(self, instance: LabInstance) -> None:
        """Let every running node discover a topology from one of its servers."""
        endpoint = instance.endpoint
        request = discovery_pb2.DiscoverRequest(instance=endpoint)

        async def on_every_node() -> bool:
            await asyncio.gather(*(node.discovery.Discover(request, timeout=30) for node in self.running))
            return True

        await eventually(on_every_node, within=30, retry_on=grpc.aio.AioRpcError)  # A first login may be too slow.

    async def forget(self, fleet: Fleet) -> None:
        """Let every running node forget the servers of a fleet."""
        for instance in fleet:
            request = discovery_pb2.ForgetRequest(instance=instance.endpoint)
            for node in self.running:
                with contextlib.suppress(grpc.aio.AioRpcError):
                    await node.discovery.Forget(request, timeout=_CALL_TIMEOUT_S)

    async def isolate(self, node: SuiteNode) -> None:
        """Let nothing through between a member of the Raft group and its peers; its connections stay open."""
        assert self._linked, "make the suite with linked=True"
        number = self.nodes.index(node) + 1
        for ends, link in self._links.items():
            if number in ends:
                await link.hang()

    async def heal(self) -> None:
        """Let everything through again."""
        for link in self._links.values():
            await link.heal()

    def logs(self) -> str:
        """Return the last lines of every service, for the message of a failed wait."""
        return "".join(
            f"\n--- {process.spec.name}\n{process.log[-1500:]}"
            for node in self.nodes
            for process in node.processes.values()
        )

    async def _link(self) -> None:
        numbers = range(1, self._options.node_count + 1)
        raft_ports = [node.base_port + RAFT_OFFSET for node in nodes_of(self._options)]
        for sender in numbers:
            reached = {}
            for receiver in numbers:
                if sender != receiver:
                    proxy = TcpProxy("127.0.0.1", raft_ports[receiver - 1])
                    self._links[sender, receiver] = await self._stack.enter_async_context(proxy)
                    reached[f"127.0.0.1:{raft_ports[receiver - 1]}"] = proxy
            self._uplinks[sender] = await self._stack.enter_async_context(Uplink(reached))

    def _make_nodes(self) -> tuple[SuiteNode, ...]:
        specs = suite_services(self._options)
        return tuple(
            SuiteNode(
                f"node{number}",
                node,
                {spec.service: self._process(number, spec) for spec in specs if spec.node == f"node{number}"},
            )
            for number, node in enumerate(nodes_of(self._options), start=1)
        )

    def _process(self, number: int, spec: ServiceSpec) -> ServiceProcess:
        prefix = f"{_PREFIX}{spec.service.name}_"
        environment = {
            name: value
            for name, value in {**self._settings, **self._settings_for.get(number, {})}.items()
            if name.startswith((prefix, ALL_SERVICES, CONFIG_VARIABLE)) or not name.startswith(_PREFIX)
        }
        if spec.service is Service.CONSENSUS:
            uplink = self._uplinks.get(number)
            environment |= {
                **({} if uplink is None else uplink.environment),
                f"{prefix}ALLOW_VOLATILE_STORE": "true",  # Test directories may be on tmpfs.
            }
        return ServiceProcess(spec, environment, forked=self._forked, checkout=self._checkout)


def free_base_port(nodes: int) -> int:
    """Return the first of enough free ports in a row for so many nodes."""
    return ports_in_a_row(PORT_STEP * (nodes - 1) + LAST_OFFSET + 1)
