"""The leading node is paused in the middle of a failover."""

import asyncio
import signal
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import grpc
import pytest
from google.protobuf.json_format import MessageToJson
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.outcome import ended_recovery, protect, recovery_of, writable
from lab.nodes.suite import Suite, SuiteNode
from lab.replication import fail_receiver, has_unapplied, hold_rows
from services.shared.runtime.config.nodes import Service
from tests.support.recovery.lab_world import insert, rows

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(420)]


async def stuck(
    suite: Suite, primary: LabInstance, replicas: Sequence[LabInstance]
) -> tuple[SuiteNode, Callable[[], None]]:
    """Kill a primary and let its failover wait for the relay log of the first replica.

    Returns:
        The node that runs the failover, by its record: on a busy machine, the leader may change at any time before.
        And what ends the lock for which it waits.
    """
    first, second = replicas
    await fail_receiver(second, primary)
    release = await hold_rows(first)
    await insert(primary, 1)
    await eventually(partial(has_unapplied, first), within=20)
    leader = await suite.leader()
    primary.kill()
    waiting = (pb.STEP_KIND_APPLY, first.endpoint, pb.Step.STATE_RUNNING)

    async def waiting_node() -> SuiteNode | None:
        found = await recovery_of(leader, primary)
        if found is None or waiting not in [(step.kind, step.instance, step.state) for step in found.steps]:
            return None
        return next(node for node in suite.nodes if node.name == found.node)

    node = await eventually(waiting_node, within=30, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    assert node is not None
    return node, release


async def adopted(suite: Suite, primary: LabInstance, before: SuiteNode) -> None:
    """Wait until another node goes on with a failover."""
    others = [node for node in suite.nodes if node is not before]

    async def by_another() -> bool:
        found = await recovery_of(others[0], primary)
        return found is not None and found.node in [node.name for node in others]

    await eventually(by_another, within=40, retry_on=grpc.aio.AioRpcError, message=suite.logs)


async def assert_one_story(
    suite: Suite, primary: LabInstance, successor: LabInstance, others: Sequence[LabInstance]
) -> None:
    """Check that one failover was carried out once, by whoever went on, and that everybody knows the same of it."""
    recovery = await ended_recovery(suite, primary)
    assert recovery.state == pb.Recovery.STATE_SUCCEEDED, MessageToJson(recovery)
    assert recovery.successor == successor.endpoint
    promoted = [step for step in recovery.steps if step.kind == pb.STEP_KIND_PROMOTE]
    assert [step.state for step in promoted].count(pb.Step.STATE_DONE) == 1, MessageToJson(recovery)
    # The first leader said nothing more.
    assert any(step.state == pb.Step.STATE_UNKNOWN for step in recovery.steps), MessageToJson(recovery)
    assert await writable((successor, *others)) == [successor]
    for each in others:
        await eventually(partial(has, each, 1), within=20)


async def has(instance: LabInstance, number: int) -> bool:
    return number in await rows(instance)


async def test_leader_paused_in_the_middle_changes_nothing_more(lab: Lab, tmp_path: Path) -> None:
    """Its recovery process stands still for ten seconds: another node finishes, and it does nothing when it wakes."""
    p, a, b = fleet = await lab.deploy("p -> a b")
    async with Suite(fleet, tmp_path) as suite:
        await protect(suite, fleet)
        leader, release = await stuck(suite, p, (a, b))
        process = leader.processes[Service.RECOVERY]
        process.signal(signal.SIGSTOP)
        paused = time.monotonic()
        await adopted(suite, p, leader)
        release()
        others = [node for node in suite.nodes if node is not leader]

        async def over() -> bool:
            found = await recovery_of(others[0], p)
            return found is not None and found.HasField("end_time")

        await eventually(over, within=40, retry_on=grpc.aio.AioRpcError, message=suite.logs)
        await a.execute("SET GLOBAL log_output = 'TABLE'", "SET GLOBAL general_log = ON")
        await asyncio.sleep(max(0.0, 10 - (time.monotonic() - paused)))  # The length of the pause, not a wait.
        sessions = [session["Id"] for session in await a.query("SHOW PROCESSLIST")]
        process.signal(signal.SIGCONT)
        await assert_one_story(suite, p, a, [b])
        await eventually(lambda: "recovery.stopped" in process.log, within=20, message=suite.logs)
        logged = await a.query("SELECT CONVERT(argument USING utf8mb4) AS sent FROM mysql.general_log")
        sent = [str(each["sent"]) for each in logged]
        changing = ("STOP", "RESET", "SET GLOBAL read_only", "SET GLOBAL super_read_only", "CHANGE")
        # It may try to end its own waiting statement, whose session the next leader has closed.
        assert not [each for each in sent if each.startswith("KILL") and int(each.split()[-1]) in sessions]
        assert not [each for each in sent if each.startswith(changing)], sent
