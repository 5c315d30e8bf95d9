"""The steps of scripted rounds: faults, commands, waits, and what the leader has recorded."""

import asyncio

from primacy.recovery.v1 import health_pb2

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.drift import Cause
from services.shared.topology.key import InstanceKey
from tests.faults.plan import Action, Fault
from tests.simulation.fleet import Fleet
from tests.simulation.model.differences import RELEASES
from tests.simulation.model.server import Origin, Server
from tests.simulation.nemesis import Nemesis
from tests.simulation.node import Node
from tests.simulation.operators import recommended
from tests.simulation.promises import health_of
from tests.simulation.scenario import Event
from tests.support.advice import changes_of


def leader(fleet: Fleet) -> Node:
    return max(fleet.nodes, key=lambda node: bool(node.leads))


def recovery_node(fleet: Fleet) -> RecoveryNode:
    service = leader(fleet).recovery
    assert service is not None
    return service.app.node


def roles(fleet: Fleet) -> dict[str, str]:
    """Return the roles in the record of the first cluster, by the first part of the host name."""
    record = recovery_node(fleet).state.primaries[fleet.clusters[0].cluster_id]
    return {member.endpoint.host.partition(".")[0]: str(member.role) for member in record.members}


def drift(fleet: Fleet) -> dict[str, list[Cause]]:
    """Return the causes of each member with drift, as `roles` returns the roles."""
    members = recovery_node(fleet).state.primaries[fleet.clusters[0].cluster_id].members
    causes = {member.endpoint.host.partition(".")[0]: [one.cause for one in member.drift] for member in members}
    return {name: own for name, own in causes.items() if own}


def recoveries(fleet: Fleet, kind: RecoveryKind) -> list[Recovery]:
    return [
        record.recovery
        for record in recovery_node(fleet).state.journal.records.values()
        if record.recovery.kind is kind
    ]


async def wait(fleet: Fleet, length_s: float) -> None:
    """Let time pass after a fault."""
    fleet.checker.on_fault()
    fleet.world.changed()
    await asyncio.sleep(length_s)


async def inject(fleet: Fleet, action: Action, server: Server, hold_s: float = 0.0) -> None:
    """Let an action of the random rounds hit a certain server."""
    fleet.world.note(f"{action} {server}")
    await getattr(Nemesis(fleet, Event(Fault(action), 0, hold_s, 1), {}), action)(server)
    fleet.checker.on_fault()


async def run(fleet: Fleet, line: str) -> None:
    assert await fleet.workstation.run(line), fleet.workstation.refusal


async def remove_channel(server: Server) -> None:
    await server.channel.stop(receiver=True, applier=True)
    server.channel.forget_source()
    server.channel.configure(None)


def set_read_only(server: Server, value: str) -> None:
    server.variables.assign("read_only", value)
    server.origin = Origin.PERSON


async def restart_nodes(fleet: Fleet) -> None:
    for node in fleet.nodes:
        node.kill()
    for node in fleet.nodes:
        node.start()
    await wait(fleet, 12)


async def next_write_s(fleet: Fleet) -> float:
    """Return how long the routed application needs for its next commit; call it when a fault has begun."""
    cluster, start_s = fleet.clusters[0], fleet.world.now_s
    fleet.checker.on_fault()
    assert await fleet.world.until(lambda: cluster.routed_s > start_s + 0.01, 30)
    return cluster.routed_s - start_s


async def writes_resume(fleet: Fleet, within_s: float) -> bool:
    cluster, start_s = fleet.clusters[0], fleet.world.now_s
    fleet.checker.on_fault()
    return await fleet.world.until(lambda: cluster.routed_s > start_s + 0.01, within_s)


def watch_alarms(fleet: Fleet) -> list[str]:
    """Return a list that receives the problems of every verdict that is an alarm."""
    alarms: list[str] = []

    async def watch() -> None:
        while True:
            await asyncio.sleep(0.5)
            if (health := health_of(fleet)).verdict > health_pb2.VERDICT_PENDING:
                alarms.extend(cause.evidence for cause in health.conditions if cause.type == health.cause)

    fleet.world.spawn(watch())
    return alarms


async def upgrade(fleet: Fleet, serviced: list[str], key: InstanceKey) -> None:
    server = fleet.world.server_at(key)
    assert server is not None
    assert server is not fleet.clusters[0].published
    serviced.append(server.host)
    fleet.checker.on_fault()
    await server.shut_down()
    await asyncio.sleep(8)
    server.release = RELEASES[server.release.flavor][-1]
    server.start()
    fleet.checker.on_fault()


async def takes_writes(fleet: Fleet, server: Server) -> bool:
    """Return whether the application commits on a server within 20 s."""
    cluster, since_s = fleet.clusters[0], fleet.world.now_s
    return await fleet.world.until(lambda: cluster.routed_s > since_s and cluster.routed[-1].server is server, 20)


async def fail(fleet: Fleet, server: Server, wait_s: float = 25) -> None:
    server.kill()
    fleet.checker.on_fault()
    await asyncio.sleep(wait_s)


async def follow_advice(fleet: Fleet) -> str:
    """Send the requests of the recommended option, which must be accepted; return the command of the first."""
    requests = changes_of(recommended(fleet))
    for request in requests:
        fleet.checker.on_fault()
        assert await fleet.workstation.send(request), request.command
    await asyncio.sleep(10)
    return requests[0].command
