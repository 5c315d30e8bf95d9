"""In each kind of outage, the pages, the status, the console's data and the report agree with the application."""

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import ParseDict
from primacy.recovery.v1 import health_pb2, incident_pb2_grpc, report_pb2, report_pb2_grpc
from primacy.recovery.v1 import incident_pb2 as pb

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator
from lab.nodes.outcome import is_strict_in_force
from lab.nodes.receivers import message_receiver
from lab.nodes.suite import Suite
from lab.supervised import supervised
from lab.writer import Writer
from services.shared.mapping import time_to_proto
from services.shared.runtime.config.nodes import Service
from tests.support.http import fetch

pytestmark = [pytest.mark.timeout(1200), pytest.mark.mysql]

TOLERANCE_S = 2.0
"""How far a figure of primacy may be from the application's own record."""
OPTIONS = ("--read-only=ON", "--sync-binlog=1", "--innodb-flush-log-at-trx-commit=1")


@dataclass
class Scene:
    """A cluster under the default policy, with an application and a pager."""

    suite: Suite
    fleet: Fleet
    pages: list[dict[str, Any]]
    writer: Writer
    begin: datetime = field(default_factory=lambda: datetime.now(UTC))

    @property
    def primary(self) -> LabInstance:
        return next(server for server in self.fleet if server.endpoint == self.writer.endpoint)

    @property
    def replicas(self) -> list[LabInstance]:
        return [server for server in self.fleet if server is not self.primary]

    async def run(self, line: str, code: int | None = 0) -> str:
        return " ".join((await Operator(self.suite, self.fleet).run(line, code=code, within_s=60)).split())

    async def incidents(self) -> list[pb.Incident]:
        """Return those since the start of the case, as the console gets them."""
        port = int(self.suite.running[0].node.endpoint(Service.GATEWAY).rpartition(":")[2])
        request = {"since_time": self.begin.isoformat()}
        response = await fetch(port, "/primacy.recovery.v1.IncidentService/ListIncidents", request)
        assert response.status == 200, response.body
        return list(ParseDict(response.json, pb.ListIncidentsResponse()).incidents)

    async def timeline(self, incident_id: str) -> pb.Incident:
        stub = incident_pb2_grpc.IncidentServiceStub(self.suite.running[0].channel(Service.RECOVERY))
        return (await stub.GetIncident(pb.GetIncidentRequest(incident_id=incident_id), timeout=10)).incident

    async def report(self) -> report_pb2.ClusterReport:
        stub = report_pb2_grpc.ReportServiceStub(self.suite.running[0].channel(Service.RECOVERY))
        request = report_pb2.GetReportRequest(cluster="shop", since_time=time_to_proto(self.begin))
        return (await stub.GetReport(request, timeout=10)).clusters[0]

    async def await_calm(self) -> None:
        async def is_calm() -> bool:
            health = await self.suite.running[0].health()
            assert health.fleet.verdict == health_pb2.VERDICT_HEALTHY, health.fleet.summary
            assert all(incident.HasField("end_time") for incident in await self.incidents())
            return await is_strict_in_force(self.suite.running[0])

        await eventually(is_calm, within=150, message=self.suite.logs)

    async def await_page(self, kind: str, text: str = "") -> dict[str, Any]:
        def find() -> list[dict[str, Any]]:
            return [page for page in self.pages if page["type"] == kind and text in page["title"] + page["message"]]

        return (await eventually(find, within=60, message=lambda: f"{self.pages}"))[0]

    async def await_critical(self, cause: str, advice: str) -> None:
        """Wait for a critical page, and check that the status has the same words, and the application's start."""
        page = await self.await_page("failure", advice)
        assert re.search(r"shop: Writes FAIL for \d+ s", page["title"]), page
        assert cause in page["title"] + page["message"], page
        status = await self.run("status shop", code=None)
        assert cause in status, status
        assert advice in status, status
        (cluster,) = (await self.suite.running[0].health("shop")).clusters
        assert cluster.verdict == health_pb2.VERDICT_CRITICAL
        stated_s = time.time() - cluster.story.outage_begin_time.ToMilliseconds() / 1000
        actual_s = (time.monotonic_ns() - self.writer.acknowledged[-1].time_ns) / 1e9
        assert stated_s == pytest.approx(actual_s, abs=TOLERANCE_S), cluster.story

    async def follow_advice(self, cause: str, command: str) -> None:
        await self.await_critical(cause, f"primacy {command}")
        await self.run(command)

    async def await_writes(self) -> None:
        count = self.writer.count
        await eventually(lambda: self.writer.count > count + 1, within=60, message=self.suite.logs)

    async def check(self, outage: Callable[[Scene], Awaitable[None]]) -> None:
        """Cause an outage, and compare all accounts of it."""
        self.begin, first = datetime.now(UTC), self.writer.count - 1
        self.pages.clear()
        await outage(self)
        await self.await_writes()
        times = [acknowledged.time_ns / 1e9 for acknowledged in self.writer.acknowledged[first:]]
        actual_s = max(later - earlier for earlier, later in pairwise(times))
        await self.await_calm()

        (listed,) = [incident for incident in await self.incidents() if incident.cluster_id]
        incident, report = await self.timeline(listed.incident_id), await self.report()
        resolution = await self.await_page("success", incident.incident_id)
        # The primary continues alone as soon as its replicas have ended.
        stops_writes = outage is not replicas_die
        assert incident.effect == (pb.Incident.EFFECT_WRITES_STOP if stops_writes else pb.Incident.EFFECT_ONE_COPY)
        paged = re.search(r"resolved: no writes for ([0-9.]+) s", resolution["title"])
        assert bool(paged) is stops_writes, resolution
        figures = {
            "page": float(paged[1]) if paged else 0,
            "console": listed.without_writes.ToMilliseconds() / 1000,
            "report": report.without_writes.ToMilliseconds() / 1000,
        }
        assert figures == pytest.approx(dict.fromkeys(figures, actual_s), abs=TOLERANCE_S), outage.__name__
        critical = [page for page in self.pages if page["type"] == "failure"]
        assert len(critical) == (incident.verdict == health_pb2.VERDICT_CRITICAL), self.pages


async def deploy(lab: Lab, topology: str) -> Fleet:
    fleet = await lab.deploy(topology, options=OPTIONS)
    await fleet.primary.execute("SET GLOBAL read_only = OFF")
    return fleet


@asynccontextmanager
async def shop(directory: Path, nodes: int = 1) -> AsyncIterator[tuple[Scene, Lab]]:
    pages: list[dict[str, Any]] = []
    async with Lab() as lab, message_receiver(pages) as pager:
        fleet = await deploy(lab, "p -> a b")
        account = fleet.credentials.replication
        settings = {
            "PRIMACY_RECOVERY_NOTIFY": json.dumps([f"json://127.0.0.1:{pager}"]),
            "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
            "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
        }
        async with Suite(fleet, directory / "suite", nodes=nodes, settings=settings) as suite:
            await suite.settled(fleet)
            with Writer(list(fleet), pause_s=0.05, answer_timeout_s=2, connect_timeout_s=0.5) as writer:
                scene = Scene(suite, fleet, pages, writer)
                await scene.run("cluster name set {p} shop")
                await scene.await_calm()
                await scene.await_writes()
                yield scene, lab


async def offline_mode(scene: Scene) -> None:
    """It locks out the probes and the replicas, so the primary is replaced."""
    await scene.primary.execute("SET GLOBAL offline_mode = ON")
    await scene.await_page("success", "offline mode")


async def offline_mode_that_admits_the_probe(scene: Scene) -> None:
    primary, reader = scene.primary, scene.fleet.credentials.reader.user

    async def list_idle_readers() -> set[int]:
        sessions = await primary.query("SHOW PROCESSLIST")
        return {session["Id"] for session in sessions if (session["User"], session["Command"]) == (reader, "Sleep")}

    async def has_reconnected() -> bool:
        return bool(await list_idle_readers() - unprivileged)

    # Only a new session has the privilege, and so outlasts the switch.
    await primary.execute(f"GRANT CONNECTION_ADMIN ON *.* TO {reader}")
    unprivileged = await eventually(list_idle_readers, within=30)
    await primary.execute(*(f"KILL {session_id}" for session_id in unprivileged))
    await eventually(has_reconnected, within=30)
    await scene.suite.caught_up()
    await primary.execute("SET GLOBAL offline_mode = ON")
    await scene.follow_advice("offline mode", f"server read-only {primary.endpoint} off")
    await primary.execute(f"REVOKE CONNECTION_ADMIN ON *.* FROM {reader}")


async def global_read_lock(scene: Scene) -> None:
    with scene.primary.connect() as backup, backup.cursor() as cursor:
        await asyncio.to_thread(cursor.execute, "FLUSH TABLES WITH READ LOCK")
        await scene.await_critical("lock", f"KILL {backup.thread_id()}")


async def alter_behind_forgotten_transaction(scene: Scene) -> None:
    primary = scene.primary
    with primary.connect() as forgotten, forgotten.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("SELECT 1 FROM app.writes LIMIT 1")
        alter = asyncio.create_task(primary.execute("ALTER TABLE app.writes ADD COLUMN note INT", timeout_s=120))
        await scene.await_critical("session", f"KILL {forgotten.thread_id()}")
    await alter


async def read_only_by_mistake(scene: Scene) -> None:
    await scene.primary.execute("SET GLOBAL super_read_only = ON")
    await scene.follow_advice("is read-only", f"server read-only {scene.primary.endpoint} off")


async def replicas_die(scene: Scene) -> None:
    replicas = scene.replicas
    for replica in replicas:
        replica.kill()
    await scene.await_page("warning")
    await asyncio.gather(*(replica.start() for replica in replicas))


async def bring_back(scene: Scene, former: LabInstance) -> None:
    """Start a former primary. If it has a commit that no replica has acknowledged, primacy clones it."""
    await former.start()
    async with supervised(former):
        await scene.await_calm()


async def primary_dies(scene: Scene) -> None:
    primary = scene.primary
    primary.kill()
    await scene.await_page("warning", "is the new primary")
    await bring_back(scene, primary)


async def primary_hangs(scene: Scene) -> None:
    primary = scene.primary
    primary.stop()
    await scene.await_page("warning", "is the new primary")
    primary.resume()
    await bring_back(scene, primary)


async def primary_dies_while_recoveries_are_off(scene: Scene) -> None:
    primary = scene.primary
    await scene.run("setting set recoveries off --reason migration")
    primary.kill()
    await scene.await_critical("is down", "recoveries on")
    await scene.run("setting set recoveries on --reason paged")
    await scene.await_page("warning", "is the new primary")
    await bring_back(scene, primary)


async def check_new_clusters(scene: Scene, lab: Lab) -> None:
    """Add two healthy clusters, and wait until primacy has protected them."""
    scene.begin = datetime.now(UTC)
    scene.pages.clear()
    for fleet in await asyncio.gather(deploy(lab, "q -> c"), deploy(lab, "r -> d")):
        await scene.suite.discover(fleet.primary)

    async def are_protected() -> bool:
        health = await scene.suite.node(1).health()
        return len(health.clusters) == 3 and health.fleet.verdict == health_pb2.VERDICT_HEALTHY

    await eventually(are_protected, within=150, message=scene.suite.logs)
    assert (scene.pages, await scene.incidents()) == ([], [])


OUTAGES = (
    offline_mode,
    offline_mode_that_admits_the_probe,
    global_read_lock,
    alter_behind_forgotten_transaction,
    read_only_by_mistake,
    replicas_die,
    primary_dies,
    primary_dies_while_recoveries_are_off,
    primary_hangs,
)


async def test_all_accounts_of_each_outage_agree_with_the_application(tmp_path: Path) -> None:
    async with shop(tmp_path) as (scene, lab):
        assert not scene.pages
        for outage in OUTAGES:
            await scene.check(outage)
        await check_new_clusters(scene, lab)
