"""What goes along with a failover: hooks that end well, fail and hang; stores that take it, are down, and hang."""

import json
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import assert_failed_over, is_writable, protect, recovery_of
from lab.nodes.suite import Suite, SuiteNode
from lab.stores import KINDS, StoreServer
from lab.writer import Writer
from services.recovery.integrations.publish.key_value_entries import StoreAddress, Write
from services.recovery.integrations.publish.ports import KeyValueStore
from services.recovery.integrations.publish.stores import StoreAccess, open_store

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(240)]

ETCD = next(kind for kind in KINDS if kind.name == "etcd")
DOWN = "consul://127.0.0.1:1"
SCRIPT = """#!/bin/sh
failed="$ORC_FAILED_HOST:$ORC_FAILED_PORT"
echo "$PRIMACY_HOOK_POINT $failed ${ORC_SUCCESSOR_PORT:-nobody} $PRIMACY_FENCING_TOKEN $1" >> "$NOTES"
"""


@pytest.fixture
def hanging() -> Iterator[str]:
    """Let connections in and answer nothing; yield the address as one of a store."""
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listening:
        yield f"consul://127.0.0.1:{listening.getsockname()[1]}"


@asynccontextmanager
async def opened(address: str) -> AsyncIterator[KeyValueStore]:
    store = open_store(StoreAddress.parse(address), StoreAccess(timeout=timedelta(seconds=5)))
    try:
        yield store
    finally:
        await store.close()


def hooks_in(directory: Path, notes: Path) -> str:
    script = directory / "note.sh"
    script.write_text(SCRIPT)
    script.chmod(0o755)
    note = {"name": "note", "exec": {"argv": [str(script), "{failureType}"], "environment": {"NOTES": str(notes)}}}
    hangs = {"name": "hangs", "exec": {"argv": ["/bin/sh", "-c", "echo hanging; sleep 600"]}, "timeout": "2s"}
    fails = {"name": "fails", "exec": {"argv": ["/bin/sh", "-c", "echo no; exit 3"]}, "on_failure": "warn"}
    allows = {"name": "allows", "exec": {"argv": ["/bin/cat", str(directory / "allowed")]}}
    configuration = {
        "pre_graceful_takeover": [allows],
        "on_failure_detection": [note],
        "pre_failover": [note, fails],
        "post_take_primary": [note, hangs],
        "post_failover": [note],
        "post_unsuccessful_failover": [note],
    }
    return json.dumps(configuration)


def steps_of(recovery: pb.Recovery) -> dict[str, pb.Step]:
    return {step.subject: step for step in recovery.steps if step.subject}


def end_of(step: pb.Step) -> datetime:
    return step.start_time.ToDatetime() + step.elapsed.ToTimedelta()


async def closed_recovery(suite: Suite, failed: LabInstance) -> pb.Recovery:
    """Wait until every hook and store of a recovery has an outcome."""

    async def over() -> pb.Recovery | None:
        recovery = await recovery_of(await suite.leader(), failed)
        steps = [] if recovery is None else list(steps_of(recovery).values())
        ended = "post_failover/note" in {step.subject for step in steps}
        return recovery if ended and all(step.state != pb.Step.STATE_RUNNING for step in steps) else None

    found = await eventually(over, within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    assert found is not None
    return found


async def test_hooks_and_stores_go_along_with_a_failover_and_never_delay_it(
    lab: Lab, tmp_path: Path, hanging: str
) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    notes = tmp_path / "notes"
    async with StoreServer(ETCD, tmp_path) as etcd, opened(etcd.address) as store:
        settings = {
            "PRIMACY_RECOVERY_HOOKS": hooks_in(tmp_path, notes),
            "PRIMACY_RECOVERY_KEY_VALUE_STORES": json.dumps([etcd.address, DOWN, hanging]),
            "PRIMACY_RECOVERY_KEY_VALUE_INTERVAL": "500ms",
        }
        async with Suite(fleet, tmp_path / "suite", settings=settings) as suite:
            await protect(suite, fleet)
            (entry,) = (await suite.node(1).primaries()).values()
            key = f"mysql/master/{entry.alias}"
            await says(store, key, fleet.primary.endpoint, epoch="1")

            with Writer((fleet.primary, *fleet.replicas)) as writer:
                await eventually(lambda: writer.count > 100, within=20)
                fleet.primary.kill()
                await eventually(lambda: writer.outage(fleet.primary.endpoint), within=30, message=suite.logs)
            successor = await assert_failed_over(suite, fleet, fleet.primary)
            recovery = await closed_recovery(suite, fleet.primary)

            assert recovery.state == pb.Recovery.STATE_SUCCEEDED_WITH_LOSSES
            assert not recovery.lost_replicas
            assert f"primacy cannot update {DOWN}" in recovery.error
            steps = steps_of(recovery)
            done, failed = pb.Step.STATE_DONE, pb.Step.STATE_FAILED
            assert {subject: step.state for subject, step in steps.items()} == {
                "pre_failover/note": done,
                "pre_failover/fails": failed,
                "post_take_primary/note": done,
                "post_take_primary/hangs": failed,
                "post_failover/note": done,
                etcd.address: done,
                DOWN: failed,
                hanging: failed,
            }
            assert "exit code 3" in steps["pre_failover/fails"].error
            assert steps["pre_failover/fails"].error.endswith("no")
            assert steps["post_take_primary/hangs"].error == "killed after 2 s: hanging"
            assert steps[hanging].error.startswith(hanging)
            ends = {step.kind: end_of(step) for step in recovery.steps}
            begins = [step.start_time.ToDatetime() for step in recovery.steps if step.kind == pb.STEP_KIND_STORE]
            assert all(ends[pb.STEP_KIND_PUBLISH] <= each for each in begins), "the directory first, stores after"
            outage = writer.outage(fleet.primary.endpoint)
            assert outage is not None
            age = timedelta(microseconds=(time.monotonic_ns() - outage.first.time_ns) / 1000)
            hung, killed = end_of(steps[hanging]), end_of(steps["post_take_primary/hangs"])
            assert datetime.now(UTC).replace(tzinfo=None) - age < hung, "writes went on while a store was hanging"
            assert steps[hanging].elapsed.ToTimedelta() > timedelta(seconds=1)
            (verify,) = (step for step in recovery.steps if step.kind == pb.STEP_KIND_VERIFY)
            assert verify.start_time.ToDatetime() < min(hung, killed), "the last step did not wait for what hangs"

            await says(store, key, successor.endpoint, epoch="2")
            lines = [line.split() for line in notes.read_text().splitlines()]
            ports = {line[0]: line[2] for line in lines}
            assert ports == {
                "on_failure_detection": "nobody",
                "pre_failover": "nobody",
                "post_take_primary": str(successor.port),
                "post_failover": str(successor.port),
            }
            assert {line[1] for line in lines} == {fleet.primary.endpoint}
            tokens = [int(line[3]) for line in lines]
            assert (tokens, tokens[-1]) == (sorted(tokens), recovery.fencing_token)
            own = [line[0] for line in lines if tokens[-1] == int(line[3]) and line[0] != "on_failure_detection"]
            assert len(own) == len(set(own)), "under one lease each is called once"
            detected = [line[4] for line in lines if line[0] == "on_failure_detection" and tokens[-1] == int(line[3])]
            assert len(detected) <= 2, "once as suspect, once as dead"

            await difference_is_repaired(store, key, successor.endpoint)
            other = next(each for each in fleet.replicas if each is not successor)
            await hook_keeps_a_switchover_from_beginning(suite, successor, tmp_path / "allowed")
            await says(store, key, other.endpoint, epoch="3")
            await newer_answer_stays(store, key, suite)


async def says(store: KeyValueStore, key: str, endpoint: str, **more: str) -> None:
    async def right() -> bool:
        values = (await store.read(key)).values
        assert {name: values.get(name) for name in ("", *more)} == {"": endpoint, **more}
        host, _, port = endpoint.rpartition(":")
        assert (values["hostname"], values["port"], values["ipv4"]) == (host, port, "127.0.0.1")
        return True

    await eventually(right, within=30)


async def difference_is_repaired(store: KeyValueStore, key: str, endpoint: str) -> None:
    seen = await store.read(key)
    await store.write(key, Write({"": "elsewhere:1", "token": seen.values["token"]}, seen.version))
    await says(store, key, endpoint)


async def hook_keeps_a_switchover_from_beginning(suite: Suite, primary: LabInstance, allowed: Path) -> None:
    (entry,) = (await suite.node(1).primaries()).values()
    leader = await suite.leader()

    async def switch_over() -> pb.Recovery:
        request = pb.StartSwitchoverRequest(cluster=entry.cluster_id, owner="me", force=True)  # Two stores are down.
        started = (await leader.recovery.StartSwitchover(request, timeout=20)).recovery.recovery_id
        return await eventually(lambda: closed(leader, started), within=30, message=suite.logs)

    refused = await switch_over()
    assert refused.state == pb.Recovery.STATE_FAILED
    assert refused.error.startswith("PRE_HOOK_FAILED: hook pre_graceful_takeover/allows: exit code 1")
    assert [step.subject for step in refused.steps] == [
        "pre_graceful_takeover/allows",
        "post_unsuccessful_failover/note",
    ]
    assert await is_writable(primary)

    allowed.open("x").close()
    assert (await switch_over()).state == pb.Recovery.STATE_SUCCEEDED_WITH_LOSSES
    assert not await is_writable(primary)


async def closed(node: SuiteNode, recovery_id: str) -> pb.Recovery:
    recovery = (await node.recovery.GetRecovery(pb.GetRecoveryRequest(recovery_id=recovery_id), timeout=5)).recovery
    assert recovery.state != pb.Recovery.STATE_RUNNING
    assert all(step.state != pb.Step.STATE_RUNNING for step in recovery.steps)
    return recovery


async def newer_answer_stays(store: KeyValueStore, key: str, suite: Suite) -> None:
    async def written() -> bool:
        seen = await store.read(key)
        newer: dict[str, Any] = {"": "elsewhere:1", "token": "999999999"}
        return await store.write(key, Write(newer, seen.version))

    await eventually(written, within=10)

    def all_refuse() -> bool:
        return all("the store has elsewhere:1" in log for log in recovery_logs(suite))

    await eventually(all_refuse, within=20)
    assert (await store.read(key)).values[""] == "elsewhere:1"


def recovery_logs(suite: Suite) -> list[str]:
    return [
        process.log
        for node in suite.nodes
        for service, process in node.processes.items()
        if service.label == "recovery"
    ]
