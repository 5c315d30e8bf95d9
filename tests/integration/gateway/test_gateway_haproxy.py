"""A real HAProxy asks a gateway. Its servers only return their names: databases are tested by the haproxy suite."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

from primacy.consensus.v1 import consensus_pb2
from primacy.recovery.v1 import recovery_pb2
from primacy.topology.v1 import topology_pb2

from services.ctl.views.haproxy import Gateways, RoutedCluster, configuration
from tests.support.eventually import eventually
from tests.support.lab.haproxy import HaProxy
from tests.support.lab.ports import ports_in_a_row
from tests.support.scripted_node import ScriptedNode

_HOST = "127.0.0.1"


def _endpoint(port: int) -> topology_pb2.Endpoint:
    return topology_pb2.Endpoint(host=_HOST, port=port)


def _published(port: int, epoch: int) -> consensus_pb2.WatchPrimariesResponse:
    primary = consensus_pb2.Primary(cluster_id="c1", alias="shop", endpoint=_endpoint(port), epoch=epoch)
    return consensus_pb2.WatchPrimariesResponse(revision=epoch, changed=[primary])


def _failover(failed: int, chosen: int | None = None) -> consensus_pb2.WatchRecordsResponse:
    successor = None if chosen is None else _endpoint(chosen)
    recovery = recovery_pb2.Recovery(kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, successor=successor)
    record = consensus_pb2.RecoveryRecord(
        recovery_id="1", failed_instance=f"{_HOST}:{failed}", open=True, data=recovery.SerializeToString()
    )
    return consensus_pb2.WatchRecordsResponse(changed=[record])


@asynccontextmanager
async def _server(port: int) -> AsyncIterator[None]:
    """Return the port to each line of a client."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.readline():
            writer.write(f"{port}\n".encode())
        writer.close()

    async with await asyncio.start_server(answer, _HOST, port):
        yield


class _Application:
    """Has one connection; opens another when that is closed."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def reaches(self) -> int | None:
        """Return the server of the connection; None if it was closed, or refused."""
        try:
            self._streams = self._streams or await asyncio.open_connection(_HOST, self._port)
            self._streams[1].write(b"?\n")
            if line := await self._streams[0].readline():
                return int(line)
        except OSError:
            pass
        await self.close()
        return None

    async def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


async def test_connections_leave_a_primary_only_when_a_failover_has_chosen_another_one() -> None:
    first = ports_in_a_row(5)
    old, new, entry = first, first + 1, first + 2
    node = ScriptedNode(())
    node.first["WatchPrimaries"] = lambda: _published(old, 1)
    application = _Application(entry)

    async def is_reached(server: int | None) -> bool:
        return await application.reaches() == server

    async with AsyncExitStack() as stack:
        for port in (old, new):
            await stack.enter_async_context(_server(port))
        gateway = await stack.enter_async_context(node.behind_gateway())
        gateways = Gateways((f"{_HOST}:{gateway}",), entry + 2)
        cluster = RoutedCluster("shop", ((_HOST, old), (_HOST, new)))
        text = configuration(gateways, [cluster], f"{_HOST}:{entry}", "10s")
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-lab-"))  # Sockets need short paths.
        await stack.enter_async_context(HaProxy(text, Path(directory)))
        stack.push_async_callback(application.close)
        await eventually(partial(is_reached, old), within=20)

        # The old primary may turn out to be alive: nothing is closed yet.
        node.send("WatchRecords", _failover(old))
        until = time.monotonic() + 0.3
        while time.monotonic() < until:
            assert await application.reaches() == old
        node.send("WatchRecords", _failover(old, new))
        await eventually(partial(is_reached, None), within=5)
        assert await application.reaches() is None
        node.send("WatchPrimaries", _published(new, 2))
        await eventually(partial(is_reached, new), within=5)
