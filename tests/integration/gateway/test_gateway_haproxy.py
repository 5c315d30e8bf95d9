"""A real HAProxy follows two gateways. Its servers only return their ports: the haproxy suite has real databases."""

import asyncio
import json
import os
import re
import signal
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import psutil
import pytest

from lab.eventually import eventually
from lab.haproxy import OLDEST, SOURCE, Crowd, HaProxy
from lab.nodes.scripted_routes import CLUSTER, HOST, RoutingNode
from lab.packages import PackageSource
from lab.ports import ports_in_a_row
from services.ctl.commands.routing import relay_process, reload_haproxy
from services.ctl.failure import CtlError
from services.ctl.views.haproxy import PROCESS_PATH, Gateways, RoutedCluster, configuration
from tests.support.http import fetch

_FAILURE_TIMEOUT_S = 4
_CROWD = 400
"""Two sockets each, within the usual limit of 1,024 files."""


@asynccontextmanager
async def _server(port: int) -> AsyncIterator[None]:
    """Return the port to each line of a client."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while await reader.readline():
                writer.write(f"{port}\n".encode())

    async with await asyncio.start_server(answer, HOST, port, backlog=_CROWD):
        yield


class _Application:
    """Has one connection; opens another when that is closed."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def reaches(self) -> int | None:
        """Return the server of the connection; None if it was closed, or refused."""
        try:
            self._streams = self._streams or await asyncio.open_connection(HOST, self._port)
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

    async def moves_to(self, server: int | None) -> None:
        async def is_reached() -> bool:
            return await self.reaches() == server

        await eventually(is_reached, within=20)

    async def stays_on(self, server: int | None, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            assert await self.reaches() == server
            await asyncio.sleep(0.02)


@dataclass
class _Site:
    """An HAProxy whose configuration lists the first two of three servers.

    Closing a `listening` stops that server, and closing a `running` that node.
    """

    servers: tuple[int, ...]
    listening: list[AsyncExitStack]
    nodes: list[RoutingNode]
    running: list[AsyncExitStack]
    gateways: list[int]
    proxy: HaProxy
    relay_port: int
    state_file: Path
    writer: _Application
    reader: _Application


@asynccontextmanager
async def _site(host: str = HOST, source: PackageSource = SOURCE) -> AsyncIterator[_Site]:
    entry = ports_in_a_row(6)
    servers = tuple(range(entry + 3, entry + 6))
    nodes = [RoutingNode(servers[:2], _FAILURE_TIMEOUT_S, host) for _ in range(2)]
    for node in nodes:
        node.progress_s = 0.1  # A gateway has no leader after 1.2 s of silence, which a late turn must not cause.
    async with AsyncExitStack() as stack:
        listening = [await stack.enter_async_context(AsyncExitStack()) for _ in servers]
        for listener, port in zip(listening, servers, strict=True):
            await listener.enter_async_context(_server(port))
        running = [await stack.enter_async_context(AsyncExitStack()) for _ in nodes]
        ports = [await run.enter_async_context(node.behind_gateway()) for run, node in zip(running, nodes, strict=True)]
        # Sockets need short paths.
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-lab-")))
        gateways = Gateways(tuple(f"{HOST}:{port}" for port in ports), entry + 2)
        cluster = RoutedCluster(CLUSTER, tuple((host, port) for port in servers[:2]))
        text = configuration(gateways, [cluster], f"{HOST}:{entry}", "10s", directory / "routes")
        proxy = await stack.enter_async_context(HaProxy(text, directory, source))
        stack.callback(lambda: print(proxy.log))
        writer, reader = _Application(entry), _Application(entry + 1)
        stack.push_async_callback(writer.close)
        stack.push_async_callback(reader.close)
        await writer.moves_to(servers[0])
        yield _Site(servers, listening, nodes, running, ports, proxy, entry + 2, directory / "routes", writer, reader)


async def test_connections_leave_a_primary_only_when_a_failover_has_chosen_another_one_or_writes_are_closed() -> None:
    async with _site() as site:
        (old, new, _), node = site.servers, site.nodes[1]
        await site.reader.moves_to(new)
        node.fail_over()  # The old primary may turn out to be alive.
        await site.writer.stays_on(old, 0.3)
        node.fail_over(new)
        await site.writer.moves_to(None)
        attempt = await _held_connection(site)
        assert len(re.findall(rf"{CLUSTER}_primary/\S+:{old} is going DOWN", site.proxy.log)) == 1
        node.publish(new, 2)
        assert await attempt == new

        # One gateway that reports closed writes outranks the other. Reads continue.
        site.nodes[0].publish(new, 2)
        node.publish(new, 2, writes_closed=True)
        await site.writer.moves_to(None)
        await site.writer.stays_on(None, 0.3)
        await eventually(lambda: f"{CLUSTER}_primary/<NOSRV>" in site.proxy.log, within=20)
        await site.reader.close()
        await eventually(site.reader.reaches, within=20)
        await eventually(lambda: " c1 2 doubtful " in site.state_file.read_text(), within=20, retry_on=OSError)
        node.publish(new, 2)
        await site.writer.moves_to(new)


async def _held_connection(site: _Site) -> asyncio.Task[int | None]:
    """Return a new connection of the writer, once HAProxy holds one."""

    async def attempt() -> asyncio.Task[int | None] | None:
        await site.writer.close()
        reaching = asyncio.create_task(site.writer.reaches())
        if not (await asyncio.wait([reaching], timeout=0.25))[0]:
            await fetch(site.relay_port, PROCESS_PATH)  # An HAProxy that stands still only seems to hold it.
        return None if (await asyncio.wait([reaching], timeout=0.25))[0] else reaching

    held = await eventually(attempt, within=20)
    assert held is not None
    return held


async def _crash_primary(site: _Site) -> None:
    await site.writer.close()
    await site.listening[0].aclose()


@pytest.mark.parametrize("source", [OLDEST, SOURCE], ids=["2.6", "3"])
async def test_connections_that_a_dead_primary_refuses_wait_for_its_successor(source: PackageSource) -> None:
    async with _site(source=source) as site:
        new = site.servers[1]
        await _crash_primary(site)
        crowd = await asyncio.to_thread(Crowd, site.relay_port - 2, 48, b"?\n")
        attempt = await _held_connection(site)
        site.nodes[0].fail_over(new)
        await eventually(lambda: not site.proxy.servers_up(f"{CLUSTER}_primary"), within=20)
        site.nodes[0].publish(new, 2)
        assert len(await asyncio.to_thread(crowd.waits_ms, 20)) == 48
        assert await attempt == new


async def test_dead_primary_without_successor_fails_logins_and_is_used_again_without_any_node() -> None:
    async with _site() as site:
        for running in site.running:
            await running.aclose()
        await _crash_primary(site)
        assert await (await _held_connection(site)) is None
        await site.listening[0].enter_async_context(_server(site.servers[0]))
        await site.writer.moves_to(site.servers[0])


async def test_new_connections_wait_during_a_drain_until_a_rollback_or_a_new_primary() -> None:
    async with _site() as site:
        old, new, _ = site.servers

        for node in site.nodes:
            node.drain(5, timedelta())  # The switchover has outlasted its deadline.
        attempt = await _held_connection(site)
        for node in site.nodes:
            node.publish(old, 1)
        assert await attempt == old

        for node in site.nodes:
            node.drain(6, timedelta(seconds=10))
        attempt = await _held_connection(site)
        site.nodes[0].publish(new, 2)
        assert await attempt == new


@pytest.mark.parametrize("source", [OLDEST, SOURCE], ids=lambda source: source.server)
async def test_every_held_connection_is_released_although_haproxy_is_often_not_scheduled(source: PackageSource) -> None:
    async with _site(source=source) as site:
        for node in site.nodes:
            node.drain(5, timedelta(seconds=15))
        attempt = await _held_connection(site)
        crowd = await asyncio.to_thread(Crowd, site.relay_port - 2, _CROWD, b"?\n")
        for _ in range(100):
            site.proxy.process.signal(signal.SIGSTOP)
            await asyncio.sleep(0.008)  # A time slice of another process.
            site.proxy.process.signal(signal.SIGCONT)
            await asyncio.sleep(0.005)
        site.nodes[0].publish(site.servers[1], 2)

        assert len(await asyncio.to_thread(crowd.waits_ms, 10)) == _CROWD
        assert await attempt == site.servers[1]


async def test_held_connections_fail_when_the_gateways_fall_silent_during_a_drain() -> None:
    async with _site() as site:
        for node in site.nodes:
            node.drain(5, timedelta(seconds=10))
        attempt = await _held_connection(site)
        for running in site.running:
            await running.aclose()

        assert not (await asyncio.wait([attempt], timeout=_FAILURE_TIMEOUT_S * 0.75))[0]
        assert await attempt is None
        assert await site.writer.reaches() is None


async def test_gateway_that_has_missed_a_drain_does_not_end_it() -> None:
    async with _site() as site:
        site.nodes[0].drain(5, timedelta(seconds=15))
        attempt = await _held_connection(site)
        await site.running[0].aclose()

        assert not (await asyncio.wait([attempt], timeout=_FAILURE_TIMEOUT_S))[0]
        site.nodes[1].publish(site.servers[1], 2)
        assert await attempt == site.servers[1]


async def test_without_a_leader_a_drain_ends_only_if_the_primary_is_writable() -> None:
    async with _site() as site:
        for node in site.nodes:
            node.read_only.add(site.servers[0])
            node.drain(5, timedelta(seconds=4))
        attempt = await _held_connection(site)
        for node in site.nodes:
            node.leader_lost_at = time.monotonic()
        assert await attempt is None

        for node in site.nodes:
            node.read_only.clear()
        await site.writer.moves_to(site.servers[0])


async def test_readers_leave_a_replica_whose_data_has_become_too_old_for_the_primary() -> None:
    async with _site() as site:
        primary, replica, _ = site.servers
        await site.reader.moves_to(replica)
        for node in site.nodes:
            node.unreachable.add(replica)
        await site.reader.stays_on(replica, 2)
        await site.reader.moves_to(primary)


async def test_node_that_reaches_no_server_takes_none_from_readers() -> None:
    async with _site() as site:
        primary, replica, _ = site.servers
        await site.reader.moves_to(replica)
        site.nodes[0].unreachable.update((primary, replica))
        await site.reader.stays_on(replica, 15)


async def test_added_replica_is_promoted_and_stays_the_primary_through_restarts_and_older_epochs() -> None:
    async with _site("localhost") as site:
        _, replica, added = site.servers
        for node in site.nodes:
            node.ports.append(added)
            node.unreachable.add(replica)
        await eventually(lambda: f":{added}={HOST}" in site.state_file.read_text(), within=20, retry_on=OSError)
        assert await site.reader.reaches() == added
        site.nodes[1].publish(added, 2)
        await site.writer.moves_to(added)
        await eventually(lambda: " c1 2 " in site.state_file.read_text(), within=20)

        # First only the gateway with the older epoch is left, then none.
        for running in reversed(site.running):
            await running.aclose()
            await site.writer.stays_on(added, _FAILURE_TIMEOUT_S * 0.75)
            site.proxy.kill()
            site.proxy.start()
            assert await eventually(site.writer.reaches, within=20) == added


@pytest.mark.parametrize("source", [OLDEST, SOURCE], ids=["2.6", "3"])
async def test_sessions_are_closed_only_when_their_server_has_another_address(source: PackageSource) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while await reader.readline():
                writer.write(b"1\n")

    async with _site("localhost", source) as site, await asyncio.start_server(answer, "127.0.0.2", site.servers[0]):
        primary = site.servers[0]
        for node in site.nodes:
            node.unreachable.add(primary)
        await site.writer.stays_on(primary, 2.5)
        for node in site.nodes:
            node.addresses[primary] = "127.0.0.2"
            node.unreachable.clear()
        await site.writer.moves_to(1)
        await site.writer.close()


async def test_writes_leave_an_address_at_which_a_replica_responds() -> None:
    async with _site() as site:
        primary, replica, _ = site.servers
        node = site.nodes[0]  # The other one has not seen it yet.
        node.unreachable.add(primary)
        node.displaced[replica] = primary
        await site.writer.moves_to(None)
        await site.reader.moves_to(replica)
        node.unreachable.clear()
        node.displaced.clear()
        await site.writer.moves_to(primary)


async def test_older_epoch_is_accepted_from_a_group_that_was_created_anew() -> None:
    async with _site() as site:
        for server, epoch in ((site.servers[1], 7), (site.servers[0], 2)):
            for node in site.nodes:
                node.publish(server, epoch)
            await site.writer.moves_to(server)


async def test_cut_off_site_stops_before_the_failure_timeout_and_lost_quorum_stops_nothing() -> None:
    async with _site() as site:
        (primary, replica, _), local = site.servers, site.nodes[0]

        async def status() -> int:
            return (await fetch(site.gateways[0], f"/primary/{CLUSTER}")).status

        # Only the node is isolated: HAProxy still reaches a gateway that has a leader.
        local.leader_lost_at, local.unreachable = time.monotonic(), {replica}
        await site.writer.stays_on(primary, _FAILURE_TIMEOUT_S)
        assert await status() == 503

        # The quorum is lost, but the replica follows the primary.
        local.unreachable = set()
        await site.writer.stays_on(primary, 1)
        await site.running[1].aclose()
        await site.writer.stays_on(primary, _FAILURE_TIMEOUT_S)
        assert await status() == 200

        cut_at, local.unreachable = time.monotonic(), {replica}
        await site.writer.moves_to(None)
        assert time.monotonic() - cut_at < _FAILURE_TIMEOUT_S
        local.unreachable = set()
        await site.writer.moves_to(primary)

        # A node that returns has contact with the leader before it has applied the failover.
        local.unreachable = {replica}
        await site.writer.moves_to(None)
        local.leader_lost_at = None
        local.publish(primary, 1)
        await site.writer.stays_on(None, 0.3)
        local.publish(replica, 2)
        await site.writer.moves_to(replica)


@asynccontextmanager
async def _stream_through_relay(site: _Site) -> AsyncIterator[None]:
    """Open a stream of routes, as the script of a new process does if it reaches the relay of the old one."""
    reader, writer = await asyncio.open_connection(HOST, site.relay_port)
    with closing(writer):
        gateway = site.proxy.servers_up("primacy_gateways")[0]
        writer.write(
            f"GET /routes/{CLUSTER} HTTP/1.0\r\nHost: localhost\r\nPrimacy-Gateway: {gateway}\r\n\r\n".encode()
        )
        assert b" 200 " in await reader.readline()
        yield


async def test_process_before_a_reload_closes_its_sessions_on_a_former_primary_and_ends() -> None:
    async with _site() as site, _stream_through_relay(site):
        old_process = site.proxy.reload()
        await eventually(lambda: "stopped" in site.proxy.log, within=20)
        await site.writer.stays_on(site.servers[0], 1.5)
        site.nodes[0].publish(site.servers[1], 2)
        await site.writer.moves_to(site.servers[1])
        await eventually(lambda: not old_process.running, within=20)


async def test_token_is_read_from_its_file_without_root_and_a_refused_router_is_known() -> None:
    entry = ports_in_a_row(4)
    async with RoutingNode([entry + 3]).behind_gateway() as port, AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="primacy-lab-")))
        (directory / "token").write_text("primacy_unknown\n")
        gateways = Gateways((f"{HOST}:{port}",), entry + 2, token_file=directory / "token")
        cluster = RoutedCluster(CLUSTER, ((HOST, entry + 3),))
        user = "daemon" if os.geteuid() == 0 else ""  # Only root can change to another user.
        await asyncio.to_thread(directory.chmod, 0o755)
        text = configuration(gateways, [cluster], f"{HOST}:{entry}", "10s", directory / "routes", user=user)
        proxy = await stack.enter_async_context(HaProxy(text, directory))
        await eventually(lambda: " 401 " in proxy.log, within=20, retry_on=OSError, message=lambda: proxy.log)
        router, *_ = json.loads((await fetch(port, "/routers")).body)["routers"]
        assert (router["name"].partition("@")[2], router["state"]) == (HOST, "STATE_REFUSED")
        process = psutil.Process(proxy.process.pid)
        assert 0 not in (*process.uids(), *process.gids())


@pytest.mark.parametrize("source", [OLDEST, SOURCE], ids=["2.6", "3"])
async def test_reload_counts_only_if_a_new_process_serves(source: PackageSource) -> None:
    port = ports_in_a_row(4)
    gateways = Gateways((f"{HOST}:{port + 3}",), port + 2)
    text = configuration(gateways, [RoutedCluster(CLUSTER, ())], f"{HOST}:{port}", "10s", Path("routes"))
    async with HaProxy(text, Path(tempfile.gettempdir()), source) as proxy:
        await eventually(lambda: relay_process(gateways.relay_port), within=15)
        with pytest.raises(CtlError, match="has not started"):
            await reload_haproxy(lambda: None, gateways.relay_port, within_s=0)
        await reload_haproxy(proxy.reload, gateways.relay_port, within_s=15)
