"""The story: build, watch, kill, recover, count, heal, switch back."""

import asyncio
import time
from typing import Any, Final

from primacy.recovery.v1 import recovery_pb2

from demo.agreement import agreed, healthy, settled
from demo.failure import StoryFailed
from demo.narrator import Narrator
from demo.proof import Proof, prove
from demo.scene import RECOVER_WITHIN_S, Scene, published, show_recovery
from demo.servers import keep_running
from demo.suite import NODE_COUNT, run_command, running_suite, work_directory
from demo.views import NodeOpinion, opinions
from lab import Fleet, Lab, Writer
from lab.eventually import eventually
from lab.pooled_application import with_client
from services.ctl.client import Suite, leader_first
from services.ctl.commands.recoveries import list_recoveries
from services.ctl.text import Line, bad, columns, good, line, strong
from services.ctl.views.recoveries import recovery_cells
from services.ctl.views.status import nodes_lines
from services.ctl.views.topology import topology_lines
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.topology.snapshot import TopologySnapshot

TOPOLOGY: Final = "p -> r1 r2 r3"
_CALL_TIMEOUT_S: Final = 3.0
_WRITE_FOR_S: Final = 2.0
_WATCH_WITHIN_S: Final = 10.0


async def tell(narrator: Narrator) -> None:
    """Run the whole demo.

    Raises:
        StoryFailed: Writes did not resume, an acknowledged one is lost, a replica does not follow, or the
            cluster does not heal.
        LabError: The servers do not start.
        CtlError: The suite does not start or stopped to answer.
    """
    narrator.stage("Starting four MySQL servers: a primary and three replicas")
    async with Lab() as lab:
        fleet = await lab.deploy(TOPOLOGY)
        narrator.say(", ".join(f"{instance.name} {instance.endpoint}" for instance in fleet))
        narrator.stage(f"Starting {NODE_COUNT} nodes of primacy, each with five services")
        with work_directory(narrator) as directory:
            async with running_suite(fleet, directory, lambda event: _report(narrator, event)) as nodes:
                await _act(narrator, fleet, nodes)
                narrator.stage("Stopping everything")
    narrator.say("all processes ended, all files removed")
    narrator.say("to break servers yourself, with the web console: ", strong("make playground"))


def _report(narrator: Narrator, event: dict[str, Any]) -> None:
    """Tell of a node once its last service listens, and of every crash."""
    if event["event"] == "listening" and event["service"] == "recovery":
        narrator.say(
            strong(event["node"]), f" listens on {event['listen'].rpartition(':')[0]}: ", _ports(event["listen"])
        )
    elif event["event"] in {"crashed", "misconfigured"}:
        narrator.say(bad(f"{event['node']} {event['service']} ended"), f": {event['last_words']}")


def _ports(recovery: str) -> str:
    port = int(recovery.rpartition(":")[2])
    return f"{port - 2} to {port + 2}"


async def _act(narrator: Narrator, fleet: Fleet, nodes: tuple[NodeAddress, ...]) -> None:
    async with Suite(nodes, _CALL_TIMEOUT_S) as suite:
        narrator.stage("Waiting until the nodes have elected a leader and found all servers")
        before = await settled(suite, len(fleet))
        narrator.show(nodes_lines([opinion.status for opinion in before]))
        narrator.show(topology_lines(_snapshot(before)))
        narrator.stage("Without any policy, primacy lets each commit wait for a replica")
        narrator.say(await healthy(suite, fleet))
        narrator.stage(f"An application writes to {fleet.primary.endpoint} continuously")
        with Writer(list(fleet)) as writer:
            await _write(writer)
            narrator.say(f"{writer.count} writes acknowledged in {_WRITE_FOR_S:.0f} s")
            successor = await _kill(narrator, suite, fleet, writer)
            await _write(writer)
        proof = await prove(fleet, writer, successor)
        await _conclude(narrator, suite, fleet, proof)
        await _heal(narrator, suite, fleet, nodes)
        await _switch_back(narrator, fleet, nodes, next(iter(_snapshot(before).clusters)))


async def _write(writer: Writer) -> None:
    target = time.monotonic() + _WRITE_FOR_S
    await eventually(lambda: time.monotonic() > target, within=_WRITE_FOR_S + 1)
    if not writer.count:
        raise StoryFailed("the application could not write at all")


async def _kill(narrator: Narrator, suite: Suite, fleet: Fleet, writer: Writer) -> str:
    """Kill the primary, tell what happens, and return the endpoint of its successor."""
    scene = Scene(narrator, fleet.primary.endpoint)
    async with Suite(await leader_first(suite) or suite.nodes, _CALL_TIMEOUT_S) as leading:
        watching = [
            asyncio.create_task(scene.follow_findings(leading)),
            asyncio.create_task(scene.follow_directory(leading)),
            asyncio.create_task(scene.follow_writer(writer)),
        ]
        try:
            await asyncio.wait_for(scene.watched(), _WATCH_WITHIN_S)
            narrator.stage(f"Killing the primary: kill -9 {fleet.primary.pid}")
            scene.killed_at_ns = fleet.primary.kill()
            primary = await published(scene, suite)
            await asyncio.wait_for(scene.resumed.wait(), RECOVER_WITHIN_S)
            await show_recovery(scene, leading, primary.recovery_id)
        except TimeoutError:
            raise StoryFailed(scene.missing) from None
        finally:
            for task in watching:
                task.cancel()
            await asyncio.gather(*watching, return_exceptions=True)
    return primary.endpoint


async def _conclude(narrator: Narrator, suite: Suite, fleet: Fleet, proof: Proof) -> None:
    """Show the new tree, the view of each node and the figures; fail if one is not as expected."""
    narrator.stage("The topology now")
    after = await agreed(suite, proof.successor, fleet)
    narrator.show(topology_lines(_snapshot(after)))
    narrator.stage("The view of each node")
    narrator.show(columns([_opinion(opinion) for opinion in after]))
    narrator.stage("The result")
    narrator.show(proof.lines())
    if not proof.holds:
        raise StoryFailed(proof.failure)


async def _heal(narrator: Narrator, suite: Suite, fleet: Fleet, nodes: tuple[NodeAddress, ...]) -> None:
    """Start the former primary, and show the cluster when it is a replica."""
    narrator.stage("Starting the former primary: it rejoins, or is rebuilt if it has an unacknowledged write")
    await run_command(nodes, "acknowledge", "--all", "--reason", "demo")  # Else the cooldown lasts another minute.
    supervisor = asyncio.create_task(keep_running(fleet.primary))
    try:
        summary = await healthy(suite, fleet)
    finally:
        supervisor.cancel()
    recoveries = await list_recoveries(suite, recovery_pb2.ListRecoveriesRequest(view=recovery_pb2.RECOVERY_VIEW_FULL))
    narrator.show(columns([recovery_cells(recovery)[1:4] for recovery in reversed(recoveries)]))
    narrator.show(topology_lines(_snapshot(await opinions(suite))))
    narrator.say(good("healed"), f": {summary}")


async def _switch_back(narrator: Narrator, fleet: Fleet, nodes: tuple[NodeAddress, ...], cluster_id: str) -> None:
    """Return the primary role to the first server, under an application that uses primacy's client."""
    narrator.stage(f"Switching back under load: primacy switchover CLUSTER --to {fleet.primary.endpoint}")
    with with_client(fleet, cluster_id, [node.endpoint(Service.CONSENSUS) for node in nodes]) as application:
        await run_command(nodes, "switchover", cluster_id, "--to", fleet.primary.endpoint, "--reason", "demo")
        count = len(application.acknowledged)
        await eventually(lambda: len(application.acknowledged) > count + 30, within=RECOVER_WITHIN_S)
    error_count, lost_count = len(application.errors), len(await application.lost_rows(fleet.primary))
    narrator.say(
        f"{len(application.acknowledged)} transactions: ",
        (bad if error_count or lost_count else good)(f"{error_count} errors, {lost_count} lost"),
        f"; the longest pause was {application.longest_stall_ms:.0f} ms",
    )
    if lost_count:
        raise StoryFailed(f"{lost_count} acknowledged writes are lost")


def _snapshot(seen: list[NodeOpinion]) -> TopologySnapshot:
    return next((opinion.snapshot for opinion in seen if opinion.snapshot), TopologySnapshot())


def _opinion(opinion: NodeOpinion) -> tuple[Line, ...]:
    group = opinion.status.group
    name = group.member.name if group else opinion.status.node
    leader = group.leader.name if group and group.HasField("leader") else "none"
    entries = [f"{primary.endpoint} epoch {primary.epoch}" for primary in opinion.primaries]
    return (line(strong(name)), line(f"leader: {leader}"), line("primary: ", good(", ".join(entries) or "none")))
