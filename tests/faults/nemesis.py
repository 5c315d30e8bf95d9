"""Carries out the faults of a round, each by itself, and notes what was done when."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import grpc
import pymysql
from google.protobuf import duration_pb2
from primacy.recovery.v1 import recovery_pb2, topology_pb2, topology_pb2_grpc
from primacy.topology.v1 import topology_pb2 as names_pb2

from services.ctl.nodes import Service
from services.shared.topology.server import Flavor
from tests.faults.plan import Action, Fault, Target
from tests.support.lab import LabInstance
from tests.support.lab.accounts import Account
from tests.support.small_disk import fill
from tests.support.suite import Suite, SuiteNode

_CALL_S: Final = 30.0
_LOCK_S: Final = 20.0
_FEW_CONNECTIONS: Final = 10
_LOCKS: Final = {
    (Action.READ_LOCK, Flavor.MYSQL): ("FLUSH TABLES WITH READ LOCK",),
    (Action.READ_LOCK, Flavor.MARIADB): ("FLUSH TABLES WITH READ LOCK",),
    (Action.BACKUP_LOCK, Flavor.MYSQL): ("LOCK INSTANCE FOR BACKUP",),
    (Action.BACKUP_LOCK, Flavor.MARIADB): ("BACKUP STAGE START", "BACKUP STAGE BLOCK_COMMIT"),
    (Action.LONG_TRANSACTION, Flavor.MYSQL): ("START TRANSACTION", "SELECT COUNT(*) FROM app.writes FOR UPDATE"),
    (Action.LONG_TRANSACTION, Flavor.MARIADB): ("START TRANSACTION", "SELECT COUNT(*) FROM app.writes FOR UPDATE"),
}
_WRITABLE: Final = {
    Flavor.MYSQL: ("--read-only=OFF", "--super-read-only=OFF"),
    Flavor.MARIADB: ("--read-only=OFF",),
}
_READ_ONLY: Final = {Flavor.MYSQL: ("--read-only=ON", "--super-read-only=ON"), Flavor.MARIADB: ("--read-only=ON",)}


class Nemesis:
    """Hits whoever has the role that a fault names."""

    def __init__(
        self,
        clusters: Sequence[Sequence[LabInstance]],
        suite: Suite,
        disks: Mapping[str, Path],
        primary_of: Callable[[int], LabInstance],
    ) -> None:
        """Prepare the faults of one round.

        Args:
            clusters: The servers, by cluster.
            suite: Its nodes.
            disks: Where the binary log of each server is, by name; only small file systems of their own.
            primary_of: Returns the current primary of a cluster.
        """
        self.away: set[LabInstance] = set()
        self.timeline: list[str] = []
        self.rested = asyncio.Event()
        """Set when servers that stay away until the fleet is at rest may come back."""
        self._clusters = clusters
        self._suite = suite
        self._disks = disks
        self._primary_of = primary_of
        self._waits_for_room: set[LabInstance] = set()
        self._first = [primary_of(number) for number in range(len(clusters))]
        self._begun = time.monotonic()

    def note(self, text: str) -> None:
        """Write a line into the timeline."""
        self.timeline.append(f"{time.monotonic() - self._begun:6.2f} s  {text}")

    async def carry_out(self, fault: Fault) -> None:
        """Do one thing at its time, and undo it."""
        await asyncio.sleep(fault.at_s)
        match fault.action:
            case Action.KILL | Action.STOP | Action.VANISH:
                await self._take_down(fault)
            case Action.SWITCHOVER | Action.RELOCATE | Action.FAILOVER | Action.REJOIN:
                await self._change(fault)
            case Action.READ_LOCK | Action.BACKUP_LOCK | Action.LONG_TRANSACTION:
                await self._lock(fault)
            case Action.FILL_CONNECTIONS:
                await self._fill_connections(fault)
            case Action.FILL_DISK:
                await self._fill_disk(fault)
            case _:
                await self._hit_node(fault)

    def _server(self, fault: Fault) -> LabInstance | None:
        """Return whom a fault hits; None = that server, or all of the role, are away already."""
        primary = self._primary_of(fault.cluster)
        if fault.target is not Target.REPLICA:
            server = primary if fault.target is Target.PRIMARY else self._first[fault.cluster]
            return None if server in self.away else server
        replicas = [each for each in self._clusters[fault.cluster] if each is not primary and each not in self.away]
        return replicas[int(fault.choice * len(replicas))] if replicas else None

    async def _take_down(self, fault: Fault) -> None:
        server = self._server(fault)
        if server is None:
            self.note(f"{fault}: is away already")
            return
        self.away.add(server)
        self.note(f"{fault.action.value} {server.name}")
        match fault.action:
            case Action.KILL:
                server.kill()
                await self._hold(fault)
                await server.shutdown()  # Reaps it.
                self.note(f"start {server.name}{', writable' if fault.writable else ''}")
                await server.start(*(_WRITABLE if fault.writable else _READ_ONLY)[server.flavor])
            case Action.STOP:
                server.stop()
                await self._hold(fault)
                server.resume()
            case _:
                server.vanish()
                await self._hold(fault)
                server.reappear()
        self.note(f"{server.name} is back")
        self.away.discard(server)
        if server in self._waits_for_room and fault.action is not Action.KILL:
            await self._start_anew(server, fault.cluster)

    async def _hold(self, fault: Fault) -> None:
        if fault.for_s is None:
            await self.rested.wait()
        else:
            await asyncio.sleep(fault.for_s)

    async def _lock(self, fault: Fault) -> None:
        server = self._server(fault)
        if server is None:
            return
        self.note(f"{fault.action.value} on {server.name}")
        try:
            async with _session(server) as session:
                for statement in _LOCKS[fault.action, server.flavor]:
                    await asyncio.to_thread(_run, session, statement)
                await self._hold(fault)
        except (pymysql.err.MySQLError, OSError) as error:
            self.note(f"{fault.action.value} on {server.name} ended: {error}")
        else:
            self.note(f"{fault.action.value} on {server.name} is over")

    async def _fill_connections(self, fault: Fault) -> None:
        """Leave applications no free connection; one is kept for administrators."""
        server = self._server(fault)
        if server is None:
            return
        self.note(f"{fault.action.value} of {server.name}")
        try:
            before = await server.variable("max_connections")
            async with _session(server) as administrator, contextlib.AsyncExitStack() as others:
                await asyncio.to_thread(_run, administrator, f"SET GLOBAL max_connections = {_FEW_CONNECTIONS}")
                with contextlib.suppress(pymysql.err.MySQLError, OSError):
                    for _ in range(_FEW_CONNECTIONS):
                        await others.enter_async_context(_session(server, server.credentials.app))
                await self._hold(fault)
                await asyncio.to_thread(_run, administrator, f"SET GLOBAL max_connections = {before}")
        except (pymysql.err.MySQLError, OSError) as error:
            self.note(f"{fault.action.value} of {server.name} ended: {error}")
        else:
            self.note(f"{fault.action.value} of {server.name} is over")

    async def _fill_disk(self, fault: Fault) -> None:
        """Leave a server no room for its binary log, then free it and start the server anew, as a person would.

        Servers look only once a minute whether there is room again.
        """
        server = self._server(fault)
        if server is None or server.name not in self._disks:
            return
        self.note(f"{fault.action.value} of {server.name}")
        ballast = self._disks[server.name] / "full"
        await asyncio.to_thread(fill, ballast)
        await self._hold(fault)
        ballast.unlink()
        if server in self.away:
            self._waits_for_room.add(server)
        else:
            await self._start_anew(server, fault.cluster)

    async def _start_anew(self, server: LabInstance, cluster: int) -> None:
        """Kill a server that still waits for space on its disk, and start it in its current role."""
        self.away.add(server)
        self.note(f"kill {server.name}, whose disk has room again")
        writable = server is self._primary_of(cluster)
        server.kill()
        await server.shutdown()
        await server.start(*(_WRITABLE if writable else _READ_ONLY)[server.flavor])
        self.note(f"{server.name} is back{', writable' if writable else ''}")
        self.away.discard(server)

    async def _hit_node(self, fault: Fault) -> None:
        node = await self._node(fault)
        if node is None:
            return
        what = f"{fault.action.value} {fault.service}".strip()
        self.note(f"{what} {node.name}")
        several = fault.action is Action.STOP_QUORUM
        nodes = [each for each in self._suite.nodes if each is not node] if several else [node]
        services = [Service[fault.service.upper()]] if fault.service else list(Service)
        processes = [each.processes[service] for each in nodes for service in services]
        match fault.action:
            case Action.KILL_NODE | Action.KILL_SERVICE:
                for process in processes:
                    process.signal(signal.SIGKILL)
                for process in processes:
                    await asyncio.to_thread(process.kill)
            case Action.STOP_NODE | Action.STOP_SERVICE | Action.STOP_QUORUM:
                for process in processes:
                    await asyncio.to_thread(process.signal, signal.SIGSTOP)
            case _:
                await self._suite.isolate(node)
        await self._hold(fault)
        await self._suite.heal()
        for process in processes:
            process.signal(signal.SIGCONT)
            process.start()
        self.note(f"{what} {node.name} is over")

    async def _node(self, fault: Fault) -> SuiteNode | None:
        try:
            leader = await self._suite.leader(within=5)
        except AssertionError:
            return None
        if fault.target is Target.LEADER:
            return leader
        others = [node for node in self._suite.nodes if node is not leader]
        return others[int(fault.choice * len(others))]

    async def _change(self, fault: Fault) -> None:
        """Ask for a switchover or a relocation, as a person would who does not know of the faults."""
        server = self._server(fault)
        node = self._suite.nodes[int(fault.choice * len(self._suite.nodes))]
        if server is None:
            return
        self.note(f"{fault.action.value}: {server.name}")
        try:
            text = await self._asked(node, server, fault)
        except grpc.aio.AioRpcError as error:
            text = f"refused: {error.details()}"
        self.note(f"{fault.action.value} {server.name}: {text}")

    async def _asked(self, node: SuiteNode, server: LabInstance, fault: Fault) -> str:
        where, who = endpoint_of(server), "faults"
        if fault.action is Action.RELOCATE:
            return await self._relocate(node, server, fault)
        if fault.action is Action.REJOIN:
            rejoin = recovery_pb2.StartRejoinRequest(instance=where, requested_by=who)
            return _begun((await node.recovery.StartRejoin(rejoin, timeout=_CALL_S)).recovery)
        entry = (await node.primaries()).get(self._primary_of(fault.cluster).endpoint)
        if entry is None:
            return "the directory knows no primary"
        if fault.action is Action.FAILOVER:
            failover = recovery_pb2.StartFailoverRequest(cluster=entry.cluster_id, requested_by=who)
            return _begun((await node.recovery.StartFailover(failover, timeout=_CALL_S)).recovery)
        switchover = recovery_pb2.StartSwitchoverRequest(cluster=entry.cluster_id, target=where, requested_by=who)
        return _begun((await node.recovery.StartSwitchover(switchover, timeout=_CALL_S)).recovery)

    async def _relocate(self, node: SuiteNode, server: LabInstance, fault: Fault) -> str:
        others = [each for each in self._clusters[fault.cluster] if each is not server]
        below = others[int(fault.choice * 997) % len(others)]
        request = topology_pb2.RelocateRequest(
            instance=endpoint_of(server),
            below=endpoint_of(below),
            requested_by="faults",
            reason="campaign",
            timeout=duration_pb2.Duration(seconds=5),
        )
        stub = topology_pb2_grpc.TopologyServiceStub(node.channel(Service.RECOVERY))
        answer = await stub.Relocate(request, timeout=_CALL_S)
        return f"below {below.name}: {recovery_pb2.TopologyChange.State.Name(answer.change.state)}"


def _begun(recovery: recovery_pb2.Recovery) -> str:
    return f"began {recovery.recovery_id}"


def endpoint_of(server: LabInstance) -> names_pb2.Endpoint:
    """Return a server's endpoint as a message."""
    return names_pb2.Endpoint(host=server.host, port=server.port)


def _run(session: pymysql.Connection[pymysql.cursors.DictCursor], statement: str) -> None:
    with session.cursor() as cursor:
        cursor.execute(statement)
        cursor.fetchall()


@contextlib.asynccontextmanager
async def _session(
    server: LabInstance, account: Account | None = None
) -> AsyncIterator[pymysql.Connection[pymysql.cursors.DictCursor]]:
    connection = await asyncio.to_thread(server.connect, account=account, timeout_s=_LOCK_S)
    try:
        yield connection
    finally:
        with contextlib.suppress(Exception):
            connection._force_close()  # type: ignore[attr-defined]
