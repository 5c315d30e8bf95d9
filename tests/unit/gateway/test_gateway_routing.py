"""Load balancers learn from the gateway which instance is the primary, as soon as that changes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from primacy.consensus.v1 import (
    journal_pb2,
    journal_pb2_grpc,
    primary_pb2,
    primary_pb2_grpc,
)
from primacy.recovery.v1 import recovery_pb2
from primacy.topology.v1 import topology_pb2

from lab.eventually import eventually
from lab.nodes.certificates import trust_of
from services.gateway.__main__ import serving
from services.gateway.settings import GatewaySettings
from services.shared.replication.data_age import DownPrimary, down_primary
from services.shared.replication.readiness import readiness_for_reads, readiness_of
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.topology.convert import instance_from_proto
from tests.support.http import fetch


def primary(host: str, epoch: int, cluster_id: str = "c1", alias: str = "shop") -> primary_pb2.Primary:
    endpoint = f"{host}:3306"
    return primary_pb2.Primary(cluster_id=cluster_id, alias=alias, endpoint=endpoint, epoch=epoch, log_index=epoch)


class Directory(primary_pb2_grpc.PrimaryServiceServicer):
    """Publishes what a test puts into the queue."""

    def __init__(self) -> None:
        self.news: asyncio.Queue[primary_pb2.WatchPrimariesResponse] = asyncio.Queue()

    def publish(self, host: str, epoch: int, *others: primary_pb2.Primary) -> None:
        self.news.put_nowait(primary_pb2.WatchPrimariesResponse(changed=[primary(host, epoch), *others]))

    async def WatchPrimaries(self, request: Any, context: Any) -> AsyncIterator[primary_pb2.WatchPrimariesResponse]:
        while True:
            yield await self.news.get()


class Journal(journal_pb2_grpc.JournalServiceServicer):
    """Has the recoveries that a test puts into the queue."""

    def __init__(self) -> None:
        self.news: asyncio.Queue[journal_pb2.WatchRecordsResponse] = asyncio.Queue()

    def record(self, failed: str, chosen: str = "", *, is_open: bool = True, epoch: int = 0, error: str = "") -> None:
        recovery = recovery_pb2.Recovery(kind=recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, epoch=epoch, error=error)
        if chosen:
            recovery.successor = f"{chosen}:3306"
        record = journal_pb2.RecoveryRecord(
            recovery_id="1", failed_instance=f"{failed}:3306", open=is_open, data=recovery.SerializeToString()
        )
        self.news.put_nowait(journal_pb2.WatchRecordsResponse(changed=[record]))

    async def WatchRecords(self, request: Any, context: Any) -> AsyncIterator[journal_pb2.WatchRecordsResponse]:
        while True:
            yield await self.news.get()


@asynccontextmanager
async def gateway(journal: Journal | None = None) -> AsyncIterator[tuple[int, Directory, GrpcServer]]:
    """Run a gateway that follows a directory."""
    directory = Directory()  # type: ignore[abstract]
    server = GrpcServer(ServiceSettings(), "consensus.primacy", {}, [])
    primary_pb2_grpc.add_PrimaryServiceServicer_to_server(directory, server.grpc)
    if journal is not None:
        journal_pb2_grpc.add_JournalServiceServicer_to_server(journal, server.grpc)
    behind = server.listen("127.0.0.1:0")
    await server.start()
    try:
        settings = GatewaySettings(listen="127.0.0.1:0", consensus_endpoint=f"127.0.0.1:{behind}")
        async with serving(settings, trust_of(settings)) as port:
            yield port, directory, server
    finally:
        await server.grpc.stop(0)
        await server.close_audit()


async def test_checks_follow_the_directory_and_the_last_primary_outlives_consensus() -> None:
    async with gateway() as (port, directory, server):

        async def status(host: str) -> int:
            return (await fetch(port, f"/primary/shop?instance={host}:3306")).status

        assert await status("db1") == 503
        directory.publish("db1", 1)
        await eventually(lambda: status("db1"), within=10)
        await eventually(lambda: _is(status("db1"), 200), within=10)
        assert (await status("db2"), (await fetch(port, "/primary/shop")).body) == (503, b"db1:3306\n")

        directory.publish("db2", 2)
        await eventually(lambda: _is(status("db2"), 200), within=10)

        await server.grpc.stop(0)
        await eventually(lambda: _is(_health(port), 503), within=10)
        assert (await status("db1"), await status("db2")) == (503, 200)


async def test_alias_stays_with_its_cluster_when_a_server_claims_it() -> None:
    async with gateway() as (port, directory, _):

        async def found(name: str) -> bytes:
            return (await fetch(port, f"/primary/{name}")).body

        directory.publish("db1", 1)
        await eventually(lambda: _is(found("shop"), b"db1:3306\n"), within=10)
        directory.publish("db2", 2, primary("evil", 9, "c2"), primary("evil", 10, "c3", "c1"))
        await eventually(lambda: _is(found("c2"), b"evil:3306\n"), within=10)
        assert (await found("shop"), await found("c1")) == (b"db2:3306\n", b"db2:3306\n")


async def test_closed_primary_gets_no_writes_until_it_is_opened() -> None:
    async with gateway() as (port, directory, _):

        async def answer() -> bytes:
            return (await fetch(port, "/primary/shop")).body

        closed = primary("db1", 1)
        closed.writes_closed = True
        directory.news.put_nowait(primary_pb2.WatchPrimariesResponse(changed=[closed]))
        await eventually(lambda: _is(answer(), b"writes to shop are closed\n"), within=10)
        assert (await fetch(port, "/primary/shop?instance=db1:3306")).status == 503
        directory.publish("db1", 1)
        await eventually(lambda: _is(answer(), b"db1:3306\n"), within=10)


async def test_the_name_of_a_standby_leads_to_the_primary_that_it_follows() -> None:
    async with gateway() as (port, directory, _):

        async def primary_of_dr() -> bytes:
            return (await fetch(port, "/primary/dr")).body

        directory.publish("db1", 1, primary("db7", 1, "c2", "dr"))
        await eventually(lambda: _is(primary_of_dr(), b"db7:3306\n"), within=10)
        shop = primary("db1", 1)
        shop.subclusters.add(name="dr", endpoints=["db7:3306"], standby=True)
        directory.news.put_nowait(primary_pb2.WatchPrimariesResponse(changed=[shop], removed_cluster_ids=["c2"]))
        await eventually(lambda: _is(primary_of_dr(), b"db1:3306\n"), within=10)


async def test_primary_takes_no_writes_while_a_failover_replaces_it() -> None:
    journal = Journal()  # type: ignore[abstract]
    async with gateway(journal) as (port, directory, _):

        async def statuses() -> list[int]:
            paths = ("/primary/shop?instance=db1:3306", "/primary/shop?instance=db2:3306", "/primary/shop")
            return [(await fetch(port, path)).status for path in paths]

        directory.publish("db1", 1)
        await eventually(lambda: _is(statuses(), [200, 503, 200]), within=10)
        journal.record("db1")
        await eventually(lambda: journal.news.empty(), within=10)
        assert await statuses() == [200, 503, 200]  # No replica may be fit to be promoted.
        journal.record("db1", "db2")
        await eventually(lambda: _is(statuses(), [503, 503, 503]), within=10)
        journal.record("db1", "db2", error="db2 did not apply its relay log")
        await eventually(lambda: _is(statuses(), [200, 503, 200]), within=10)
        journal.record("db1", "db2", epoch=2)
        await eventually(lambda: _is(statuses(), [503, 503, 503]), within=10)
        directory.publish("db2", 2)
        await eventually(lambda: _is(statuses(), [503, 200, 200]), within=10)
        # Hooks can keep the record open for long. Meanwhile an operator may make the old primary the primary again.
        directory.publish("db1", 3)
        await eventually(lambda: _is(statuses(), [200, 503, 200]), within=10)


async def _is(asked: Any, wanted: Any) -> bool:
    return bool(await asked == wanted)


async def _health(port: int) -> int:
    return (await fetch(port, "/health")).status


def replica(**channel: Any) -> topology_pb2.Instance:
    on = topology_pb2.THREAD_STATE_ON
    facts = {"source": "db1:3306", "io_state": on, "sql_state": on, **channel}
    return topology_pb2.Instance(
        reading=topology_pb2.Reading(last_check_valid=True), channels=[topology_pb2.ReplicationChannel(**facts)]
    )


@pytest.mark.parametrize(
    ("found", "fit"),
    [
        pytest.param(replica(lag=timedelta(seconds=5)), True, id="small-lag"),
        pytest.param(replica(lag=timedelta(seconds=11)), False, id="lag"),
        pytest.param(replica(lag=timedelta(), query_lag=timedelta(seconds=11)), False, id="lag-query"),
        pytest.param(replica(), False, id="unknown-lag"),
        pytest.param(replica(lag=timedelta(), sql_state=topology_pb2.THREAD_STATE_OFF), False, id="stopped"),
        pytest.param(
            replica(io_state=topology_pb2.THREAD_STATE_CONNECTING, heartbeat_age=timedelta(seconds=2)),
            True,
            id="during-a-failover",
        ),
    ],
)
def test_replicas_that_applications_may_read_from(found: topology_pb2.Instance, fit: bool) -> None:
    assert (readiness_of(instance_from_proto(found)).why_no_reads(timedelta(seconds=10)) == "") is fit


@pytest.mark.parametrize(
    ("second", "problem"),
    [
        pytest.param({"lag": timedelta(seconds=5)}, "", id="small-lag"),
        pytest.param({"lag": timedelta(hours=1)}, "it lags by 3600 s", id="lag"),
        pytest.param({"sql_state": topology_pb2.THREAD_STATE_OFF}, "it or its source does not replicate", id="stopped"),
    ],
)
def test_data_of_a_replica_is_as_old_as_that_of_its_sources(second: dict[str, Any], problem: str) -> None:
    """The chain is db1 -> db2 -> db3 -> db4. The primary db1 has a stopped channel of its own, which does not count."""
    channels = [
        {"source": "db2:3306", "sql_state": topology_pb2.THREAD_STATE_OFF},
        {"source": "db1:3306", **second},
        {"source": "db2:3306", "lag": timedelta()},
        {"source": "db3:3306", "lag": timedelta()},
    ]
    servers = []
    for number, channel in enumerate(channels, 1):
        server = replica(**channel)
        server.endpoint = f"db{number}:3306"
        servers.append(instance_from_proto(server))

    verdicts = readiness_for_reads({server.key: server for server in servers}, servers[0].key)

    assert [verdicts[server.key].why_no_reads(timedelta(seconds=10)) for server in servers[2:]] == [problem] * 2


CRASH_TIME = datetime(2026, 1, 1, tzinfo=UTC)


def down(primary: topology_pb2.Instance, members: list[topology_pb2.Instance]) -> DownPrimary | None:
    return down_primary(instance_from_proto(primary), map(instance_from_proto, members))


def orphan(**channel: Any) -> topology_pb2.Instance:
    """Return a replica an hour after the crash of its primary."""
    facts = {
        "io_state": topology_pb2.THREAD_STATE_CONNECTING,
        "last_heartbeat_time": CRASH_TIME,
        "heartbeat_age": timedelta(hours=1),
        "gtid_positioning": True,
        "received_gtid_set": "0-1-7",
    }
    instance = replica(**facts | channel)
    instance.flavor, instance.executed_gtid_set = topology_pb2.FLAVOR_MARIADB, "0-1-7"
    return instance


def failing_primary(
    kind: topology_pb2.FailureKind.ValueType = topology_pb2.FAILURE_KIND_TIMEOUT,
) -> topology_pb2.Instance:
    instance = topology_pb2.Instance(endpoint="db1:3306", reading=topology_pb2.Reading(failure_kind=kind))
    instance.reading.last_seen_time.FromDatetime(CRASH_TIME)
    return instance


@pytest.mark.parametrize(
    ("member", "fit"),
    [
        pytest.param(orphan(), True, id="applied-all"),
        pytest.param(orphan(io_state=topology_pb2.THREAD_STATE_OFF, io_errno=2003), True, id="attempts-used-up"),
        pytest.param(
            orphan(last_heartbeat_time=CRASH_TIME - timedelta(seconds=25), heartbeat_period=timedelta(seconds=30)),
            True,
            id="idle-between-heartbeats",
        ),
        pytest.param(orphan(received_gtid_set="0-1-8"), False, id="backlog"),
        pytest.param(orphan(last_heartbeat_time=CRASH_TIME - timedelta(minutes=1)), False, id="disconnected-earlier"),
        pytest.param(orphan(last_heartbeat_time=None), False, id="never-connected"),
        pytest.param(orphan(io_state=topology_pb2.THREAD_STATE_OFF), False, id="stopped-by-hand"),
        pytest.param(orphan(source="db2:3306"), False, id="other-source"),
    ],
)
def test_replicas_that_serve_reads_while_the_primary_is_down(member: topology_pb2.Instance, fit: bool) -> None:
    verdict = readiness_of(instance_from_proto(member))
    assert (verdict.why_no_reads(timedelta(seconds=10), down(failing_primary(), [member])) == "") is fit


def test_primary_that_returns_an_error_or_has_a_connected_replica_is_not_down() -> None:
    assert down(failing_primary(topology_pb2.FAILURE_KIND_SATURATED), [orphan()]) is None
    assert down(failing_primary(), [orphan(), orphan(io_state=topology_pb2.THREAD_STATE_ON)]) is None
