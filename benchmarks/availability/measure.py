"""Takes a healthy cluster through one cell, and records what the application and the status show."""

import asyncio
import contextlib
import itertools
import random
import subprocess
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final, NoReturn

from primacy.recovery.v1.health_pb2 import VERDICT_CRITICAL

from benchmarks.availability.activities import ACTIVITIES
from benchmarks.availability.cells import Cell
from benchmarks.availability.cluster import ActivityFailed, Cluster, await_health, await_requirement
from benchmarks.availability.expectations import Record, allowed_outage_s, may_need_rebuild, must_await_servers
from benchmarks.availability.faults import FAULTS
from lab import ServerFailed
from lab.eventually import eventually
from lab.sites import CLUSTER, SQL_ERRORS, Server, World
from lab.sites.node import Api, NodeUnavailable, verdict_word
from lab.sites.server import PORT
from services.recovery.core.safety.unacknowledged import UNSEEN_END
from services.shared.runtime.config.nodes import join_host_port

_LEAD_S: Final = (0.5, 3.0)
"""The range of the time from the start of an activity, or the end of a command, to the fault."""
CELL_ERRORS: Final = (
    ActivityFailed,
    AssertionError,
    NodeUnavailable,
    ServerFailed,
    subprocess.TimeoutExpired,
    *SQL_ERRORS,
)


async def measure(sites: World, cell: Cell, seed: int) -> Record:
    """Run a cell. The cluster is healthy afterwards, unless the record states that a person is needed."""
    chance = random.Random(f"{seed}/{cell}")
    primary = await sites.primary()
    deployment = cell.setup.deployment
    passive = (deployment.bystander, *deployment.leaves)
    replicas = [server for server in sites.servers if server is not primary and server.spec.name not in passive]
    chance.shuffle(replicas)
    replicas.sort(key=lambda server: server.spec.name != deployment.replica)
    cluster = Cluster(sites, cell.setup, primary, replicas[0])
    record = Record(time.time())
    tasks = [asyncio.create_task(_sample_status(sites, record)), asyncio.create_task(_move_alias(sites))]
    try:
        async with _promotion_rule(sites, replicas[0 if cell.rule == "prefer" else -1], cell.rule):
            await _disturb(cluster, cell, record, chance.uniform(*_LEAD_S))
            if may_need_rebuild(cell):
                await _rebuild_if_unproven(cluster, record)
            await await_requirement(lambda: _require_replication(sites))
        if FAULTS[cell.fault].kills_primary:
            await _end_cooldown(cluster)
        await await_health(sites)
    except CELL_ERRORS as error:
        record.person_needed = one_line(error)
    finally:
        for task in tasks:
            task.cancel()
    await _read_ledger(sites, record)
    return record


async def has_moved_replica(sites: World) -> bool:
    """Return whether a replica has another source than at the installation."""
    for server in sites.servers[1:]:
        channels = await server.sql("SHOW REPLICA STATUS")
        hosts = (channel.get("Source_Host") or channel["Master_Host"] for channel in channels)
        if [sites.server(join_host_port(host, PORT)).spec.name for host in hosts] != [server.spec.source]:
            return True
    return False


def one_line(error: Exception) -> str:
    return " ".join(str(error).split()) or repr(error)


async def save_evidence(sites: World, cell: Cell, record: Record) -> Path:
    """Return a new directory with all logs, the latest recoveries, and the timeline of a cell."""
    directory = sites.copy_logs(str(cell).replace("/", "-"))
    events = [(record.start_time, "start"), (record.fault_time, "fault"), (record.return_time, "all servers run")]
    events += record.errors
    for earlier, later in itertools.pairwise((*record.write_times, record.end_time)):
        if later - earlier > 1:
            events.append((earlier, f"no write for {later - earlier:.1f} s"))
    for status_time, health in record.statuses:
        events.append((status_time, " ".join((verdict_word(health.verdict), health.story.now, *health.story.why))))
    changes = (next(repeats) for _, repeats in itertools.groupby(sorted(events), key=lambda event: event[1]))
    lines = (f"{time.strftime('%T', time.gmtime(event_time))} {text}\n" for event_time, text in changes if event_time)
    (directory / "timeline.txt").write_text("".join(lines))
    with contextlib.suppress(*CELL_ERRORS):
        (directory / "status.txt").write_text((await sites.command(f"status {CLUSTER} --full")).out)
        (directory / "recoveries.txt").write_text("\n".join(map(str, await sites.call(Api.recoveries))))
    return directory


async def _disturb(cluster: Cluster, cell: Cell, record: Record, lead_s: float) -> None:
    async with contextlib.asynccontextmanager(ACTIVITIES[cell.activity].run)(cluster):
        await asyncio.sleep(lead_s)
        record.fault_time = time.time()
        fault = FAULTS[cell.fault]
        dns_outage = contextlib.ExitStack()
        if cell.setup.network.dns_hangs:
            dns_outage.enter_context(cluster.sites.name_server.hanging())
        async with contextlib.asynccontextmanager(fault.run)(cluster):
            # The return of the primary must not hide a failover that was due.
            wait_s = 5 + (fault.silence_s if must_await_servers(cell) else allowed_outage_s(cell))
            writes, since_time = cluster.sites.ledger.writes, time.time()
            with dns_outage, contextlib.suppress(AssertionError):
                await eventually(lambda: writes[-1].send_time > since_time, within=wait_s)
    record.return_time = time.time()


@contextlib.asynccontextmanager
async def _promotion_rule(sites: World, server: Server, rule: str) -> AsyncIterator[None]:
    if rule == "no-rule":
        yield
        return
    await sites.require(f"server rule set {server} {rule}")
    yield
    await sites.require(f"server rule delete {server}")


async def _rebuild_if_unproven(cluster: Cluster, record: Record) -> None:
    """Wait until the old primary replicates again, or rebuild it if only its unobserved end keeps it out."""

    async def require_replication() -> None:
        for recovery in await cluster.sites.call(Api.recoveries):
            is_recent = recovery.end_time.ToSeconds() >= record.fault_time
            if is_recent and UNSEEN_END in recovery.extra.reason:
                unproven.append(recovery.instance)
                return
        await _require_replication(cluster.sites)

    unproven: list[str] = []
    await await_requirement(require_replication)
    for server in unproven:
        record.was_rebuilt_on_request = True
        await cluster.command(f"server rebuild {server}")


async def _require_replication(sites: World) -> None:
    """Assert that the application writes to a server without a source, and that a new row reaches every server."""
    write = sites.ledger.writes[-1]
    assert time.time() - write.acknowledge_time < 1, "writes have not resumed"
    if not sites.layout.co_primary:
        assert not await sites.server(write.server).sql("SHOW REPLICA STATUS"), "the primary has kept a channel"
    await asyncio.sleep(0.5)
    for server in sites.servers:
        assert await server.sql(f"SELECT 1 FROM app.writes WHERE id = {write.row}"), f"{server} does not replicate"


async def _end_cooldown(cluster: Cluster) -> None:
    """Acknowledge the failover, because the next cell cannot wait for an hour. That must not hide a false alarm."""

    async def require_no_alarm() -> None:
        health = await cluster.sites.call(Api.health)
        assert health.verdict != VERDICT_CRITICAL or not cluster.setup.is_strict, health.summary
        recoveries = await cluster.sites.call(Api.recoveries)
        assert all(recovery.HasField("end_time") for recovery in recoveries), "a recovery does not end"

    await await_requirement(require_no_alarm)
    await cluster.sites.require(f"acknowledge --cluster {CLUSTER} --reason benchmark")


async def _sample_status(sites: World, record: Record) -> NoReturn:
    nodes = itertools.cycle(sites.nodes)
    while True:
        with contextlib.suppress(NodeUnavailable):
            health = await next(node for node in nodes if node not in sites.down).api.cluster_health()
            record.statuses.append((time.time(), health))
        await asyncio.sleep(1)


async def _move_alias(sites: World) -> NoReturn:
    """Let the alias and the virtual IP follow the writes, as a user's script does. Only some channels use them."""
    while True:
        sites.point_alias(sites.server(sites.ledger.writes[-1].server))
        await asyncio.sleep(0.2)


async def _read_ledger(sites: World, record: Record) -> None:
    record.end_time = time.time()
    writes = sites.ledger.since(record.start_time)
    record.write_times = sorted(write.acknowledge_time for write in writes)
    record.errors = [error for error in sites.ledger.errors if error[0] > record.start_time]
    record.primary_changes = sum(earlier.server != later.server for earlier, later in itertools.pairwise(writes))
    try:
        rows = await (await sites.primary()).rows()
    except (AssertionError, *SQL_ERRORS) as error:
        record.person_needed = record.person_needed or f"the primary cannot be read: {error}"
    else:
        record.lost_count = sum(write.row not in rows for write in writes)
