"""What clients read from real nodes: each stream adds up to its list, and no outdated node answers a command."""

import asyncio
import copy
import shutil
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from primacy.consensus.v1 import primary_pb2, registry_pb2
from primacy.discovery.v1.discovery_pb2 import ListClustersRequest

from lab import Lab
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import protect
from lab.nodes.suite import Suite, SuiteNode
from services.consensus.core.state.registry import TRUST_KINDS
from services.ctl.client import PRIMARIES
from services.ctl.client import Suite as Client
from services.gateway.rpc import all_methods
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.security.roles import REQUIRED
from tests.support.http import fetch

pytestmark = [pytest.mark.timeout(300), pytest.mark.mysql]

_METHODS = {method.name: method for method in all_methods().values()}
_VOLATILE = {"age", "latency", "heartbeat_age", "applied_age", "uptime", "evidence_time", "observers"}
"""Fields that change with time alone, which no stream resends."""


def _call(node: SuiteNode, method_name: str, **fields: Any) -> Any:
    method = _METHODS[method_name]
    channel = node.channel(Service[method.service.upper()])
    make: Any = channel.unary_stream if method.streams else channel.unary_unary
    return make(method.path, method.request.SerializeToString, method.response.FromString)(method.request(**fields))


def _clear_volatile(message: Any) -> Any:
    for field, value in message.ListFields():
        if field.name in _VOLATILE:
            message.ClearField(field.name)
        elif field.message_type is not None:
            for child in value if field.is_repeated else (value,):
                _clear_volatile(child)
    return message


def _assert_same(streamed: Iterable[Any], listed: Iterable[Any]) -> None:
    first, second = (
        "\n".join(sorted(str(_clear_volatile(copy.deepcopy(item))) for item in items)).splitlines()
        for items in (streamed, listed)
    )
    assert first == second


async def _topology(node: SuiteNode, messages: list[Any]) -> None:
    instances: dict[str, Any] = {}
    clusters: dict[str, Any] = {}
    for message in messages:
        snapshot, delta = message.snapshot, message.delta
        instances |= {new.endpoint: new for new in (*snapshot.instances, *delta.changed_instances)}
        clusters |= {new.cluster_id: new for new in (*snapshot.clusters, *delta.changed_clusters)}
        for endpoint in delta.removed_instances:
            instances.pop(endpoint, None)
        for cluster_id in delta.removed_cluster_ids:
            clusters.pop(cluster_id, None)
    _assert_same(instances.values(), (await _call(node, "ListInstances", view="INSTANCE_VIEW_FULL")).instances)
    _assert_same(clusters.values(), (await node.discovery.ListClusters(ListClustersRequest())).clusters)


def _sum_by_instance(messages: list[Any]) -> list[Any]:
    items: list[Any] = []
    for message in messages:
        replaced = [*message.ended, *(item.instance for item in message.changed)]
        items = [*(item for item in items if item.instance not in replaced), *message.changed]
    return items


async def _first_message(node: SuiteNode, method_name: str) -> Any:
    """Return the snapshot of a new stream, for items that have no list."""
    call = _call(node, method_name)
    try:
        return await call.read()
    finally:
        call.cancel()


async def _findings(node: SuiteNode, messages: list[Any]) -> None:
    listed = await _call(node, "ListFindings", min_severity="SEVERITY_INFO", view="FINDING_VIEW_FULL")
    _assert_same(_sum_by_instance(messages), listed.findings)
    clusters = {cluster.cluster_id: cluster for message in messages for cluster in message.clusters}
    existing = (cluster for cluster in clusters.values() if cluster.conditions)
    _assert_same(existing, (await _first_message(node, "WatchFindings")).clusters)


async def _verdicts(node: SuiteNode, messages: list[Any]) -> None:
    streamed, listed = (
        {verdict.instance: verdict.kind for verdict in _sum_by_instance(stream)}
        for stream in (messages, [await _first_message(node, "WatchVerdicts")])
    )
    assert streamed == listed


async def _leader(node: SuiteNode, messages: list[Any]) -> None:
    last, status = messages[-1], await node.status()
    assert (last.leader, last.term, last.members) == (status.leader, status.term, status.members)


async def _primaries(node: SuiteNode, messages: list[Any]) -> None:
    primaries = {primary.cluster_id: primary for message in messages for primary in message.changed}
    _assert_same(primaries.values(), (await node.primaries()).values())


async def _clusters(node: SuiteNode, messages: list[Any]) -> None:
    records = {record.primary.cluster_id: record for message in messages for record in message.changed}
    _assert_same(records.values(), (await _first_message(node, "WatchClusters")).changed)


async def _records(node: SuiteNode, messages: list[Any]) -> None:
    records = {record.recovery_id: record for message in messages for record in message.changed}
    _assert_same(records.values(), (await _call(node, "ListRecords")).records)


async def _registry(node: SuiteNode, messages: list[Any]) -> None:
    items: list[Any] = []
    for message in messages:
        for changed in message.changed:  # The state of the only cluster is the only item that is replaced.
            is_state = changed.HasField("durability_state")
            items = [*(item for item in items if not (is_state and item.HasField("durability_state"))), changed]
        items = [item for item in items if item not in message.removed]
    for kind in sorted(
        {*registry_pb2.RegistryItem.DESCRIPTOR.fields_by_name} - TRUST_KINDS - {"cluster_labels"}
    ):  # These have no list.
        plural = f"{kind}s".replace("cys", "cies")
        listed = await _call(node, f"List{plural.removeprefix('instance_').title().replace('_', '')}")
        _assert_same((getattr(item, kind) for item in items if item.HasField(kind)), getattr(listed, plural))


_COMPARISONS = {
    "WatchTopology": _topology,
    "WatchFindings": _findings,
    "WatchVerdicts": _verdicts,
    "WatchLeader": _leader,
    "WatchPrimaries": _primaries,
    "WatchClusters": _clusters,
    "WatchRecords": _records,
    "WatchRegistry": _registry,
}


@asynccontextmanager
async def _recorded(node: SuiteNode) -> AsyncIterator[dict[str, list[Any]]]:
    """Yield the messages of all streams of a node so far, by method."""
    streams: dict[str, list[Any]] = {name: [] for name in _COMPARISONS}

    async def record(name: str) -> None:
        fields = {"view": "FINDING_VIEW_FULL"} if name == "WatchFindings" else {}
        async for message in _call(node, name, **fields):
            streams[name].append(message)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(record(name)) for name in streams]
        await eventually(lambda: all(streams.values()), within=30)
        yield streams
        for task in tasks:
            task.cancel()


def test_no_stream_is_left_out() -> None:
    names = {path.rpartition("/")[2] for path in REQUIRED if path.startswith("/primacy.") and "/Watch" in path}
    without_list = {"WatchEvents", "WatchHealth", "WatchPrimary", "WatchRecovery", "WatchReplicas", "WatchTrust"}
    assert names - without_list == set(_COMPARISONS)


async def test_every_stream_adds_up_to_its_list(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await protect(suite, fleet)
        node, primary, replica = suite.node(1), fleet.primary.endpoint, fleet["r1"].endpoint

        async def compare_after(*commands: str) -> None:
            for command in commands:
                done = await primacy(*command.split(), "--nodes", str(node.node))
                assert done.code == 0, done
            for name in streams:
                await eventually(partial(adds_up, name), within=15, message=f"{name} after {commands}")

        async def adds_up(name: str) -> bool:
            await _COMPARISONS[name](node, streams[name])
            return True

        async def outage_has_lasted() -> bool:
            findings = await node.findings()
            return any(finding.actionable for finding in findings) and not any(finding.pending for finding in findings)

        async with _recorded(node) as streams:
            await compare_after(
                f"cluster name set {primary} shop",
                f"server tag set {replica} role=backup",
                f"server downtime begin {replica} --for 2s --reason test",
                "setting set recoveries off --reason test",
            )
            fleet.primary.kill()
            await eventually(outage_has_lasted, within=60, message=suite.logs)
            await compare_after()
            await compare_after("cluster name delete shop", f"server tag delete {replica} role")

            recovery_id = (await _call(node, "StartFailover", cluster=primary)).recovery.recovery_id
            progress = [
                message.recovery
                async for message in _call(node, "WatchRecovery", recovery_id=recovery_id, view="RECOVERY_VIEW_FULL")
            ]
            assert progress[-1] == (await _call(node, "GetRecovery", recovery_id=recovery_id)).recovery
            await compare_after()
            await compare_after("acknowledge --all --reason test", f"server forget {primary}")


async def test_commands_pass_over_a_first_node_that_is_cut_off_or_wiped(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1")
    async with Suite(fleet, tmp_path, linked=True) as suite:
        await protect(suite, fleet)
        leader = await suite.leader()
        first, second = (node for node in suite.nodes if node is not leader)
        nodes, successor = f"{first.node},{second.node},{leader.node}", fleet["r1"].endpoint

        async def shows_successor(nodes: str) -> None:
            done = await primacy("cluster", "primaries", "--nodes", nodes)
            assert (done.code, done.err, successor in done.out) == (0, "", True), done

        async with Client([first.node], 10) as client:
            stream = client.watch(
                PRIMARIES.stream(lambda stub: stub.WatchPrimaries, primary_pb2.WatchPrimariesRequest())
            )
            await anext(stream)
            await suite.isolate(first)
            done = await primacy("switchover", fleet.primary.endpoint, "--nodes", str(leader.node))
            assert done.code == 0, done
            async with asyncio.timeout(30):
                while not any(primary.epoch > 1 for primary in (await anext(stream)).changed):
                    pass
        assert successor not in await first.primaries()
        await shows_successor(nodes)
        await shows_successor(str(first.node))
        for route in ("status", "health", "raft-health"):
            assert (await fetch(first.node.base_port + Service.GATEWAY.value, f"/api/{route}")).status == 500

        member = first.processes[Service.CONSENSUS]
        member.kill()
        shutil.rmtree(member.spec.directory / "consensus")
        for file in member.spec.directory.glob("consensus*"):
            file.unlink()
        member.start()
        await eventually(first.status, within=30, retry_on=grpc.aio.AioRpcError)
        assert not await first.primaries()
        await shows_successor(nodes)

        leader.kill()
        second.kill()
        done = await primacy("cluster", "primaries", "--nodes", nodes)
        assert (done.code, "may be outdated" in done.err) == (4, True)
