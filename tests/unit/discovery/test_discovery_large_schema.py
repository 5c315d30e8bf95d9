"""How often a schema of 5,000 tables is read, and what callers get meanwhile, in virtual time."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from copy import replace

import pytest

from services.discovery.app import DiscoveryApp
from services.discovery.core.model import StoredTopology
from services.discovery.core.probes.profile import Profile
from services.discovery.core.probes.schema import Definition, Kind, ObjectName, SchemaObjects, SchemaSummary
from services.discovery.inspection import Inspector
from services.discovery.schemas import ClusterSchemas
from services.shared.topology.instance import Instance
from tests.support.calls import counted_calls
from tests.unit.discovery.fleets import REFUSED, instance
from tests.unit.discovery.watched_fleet import (
    LoopClock,
    NoStore,
    ScriptedProber,
    ScriptedRunner,
    run_virtually,
    settings_for,
)

P, A, B = FLEET = [replace(instance(*names), version="8.4.0") for names in (["p"], ["a", "p"], ["b", "p"])]


class SlowSchemas:
    """A `ProfileReader` that takes 7 s for each schema. The servers in `incomplete` lack a procedure."""

    def __init__(self) -> None:
        self.incomplete = {A.key}
        self.read_count = 0
        self.row_count = 55_000

    async def read(self, server: Instance) -> Profile:
        return Profile((8, 4), "", {}, frozenset(), True, {})

    async def read_schema_summary(self, server: Instance) -> SchemaSummary:
        self.read_count += 1
        await asyncio.sleep(7)
        return SchemaSummary("", {0: int(server.key in self.incomplete)}, {0: self.row_count}, {})

    async def read_schema_objects(self, server: Instance, row_counts: Mapping[int, int]) -> SchemaObjects:
        objects = {} if server.key in self.incomplete else {ObjectName(Kind.PROCEDURE, "s", "refund"): Definition("")}
        return SchemaObjects("", {0: objects})


@asynccontextmanager
async def compared_fleet() -> AsyncIterator[tuple[DiscoveryApp, ScriptedProber, SlowSchemas]]:
    app = DiscoveryApp(settings_for(*FLEET), LoopClock(), NoStore(), StoredTopology())
    prober, schemas = ScriptedProber(*FLEET), SlowSchemas()
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(app.run(prober, profiles=schemas))
        await asyncio.sleep(60)
        assert app.instance(A.key).shortfalls
        schemas.read_count = 0
        yield app, prober, schemas
        running.cancel()


@pytest.mark.parametrize(("row_count", "turn_count"), [(999, 2), (55_000, 3)])
def test_replicas_are_read_together_unless_it_is_large(row_count: int, turn_count: int) -> None:
    async def scenario() -> None:
        reader, loop = SlowSchemas(), asyncio.get_running_loop()
        reader.row_count, schemas, start_s = row_count, ClusterSchemas(reader, lambda _: ()), loop.time()
        await schemas.compare(P, [A, B])
        assert round((loop.time() - start_s) / 7) == turn_count
        assert [bool(schemas.results[replica.key].gaps) for replica in (A, B)] == [True, False]

    run_virtually(scenario())


def test_it_is_not_read_again_for_a_replica_that_misses_probes() -> None:
    async def scenario() -> None:
        async with compared_fleet() as (_, prober, schemas):
            for answer in (REFUSED, B):
                prober.answers[B.key] = answer
                await asyncio.sleep(120)
            assert schemas.read_count == 0

    run_virtually(scenario())


def test_inspection_returns_the_known_differences_before_its_caller_gives_up() -> None:
    async def scenario() -> None:
        async with compared_fleet() as (app, _, schemas):
            response = await asyncio.wait_for(Inspector(app, ScriptedRunner()).inspect("p:3306"), 18)
            assert "s.refund" in response.schemas[0].differences[0].text
            assert "still being read" in response.schemas[0].not_compared[0]
            await asyncio.sleep(60)
            assert schemas.read_count == len(FLEET)

    run_virtually(scenario())


def test_inspection_of_variables_only_uses_the_last_comparison() -> None:
    async def scenario() -> None:
        async with compared_fleet() as (app, _, schemas):
            response = await Inspector(app, ScriptedRunner()).inspect("p:3306", variables_only=True)
            assert "s.refund" in response.schemas[0].differences[0].text
            assert (len(response.servers), schemas.read_count) == (len(FLEET), 0)

    run_virtually(scenario())


def test_repair_is_found_although_a_refresh_times_out() -> None:
    async def scenario() -> None:
        async with compared_fleet() as (app, _, schemas):
            schemas.incomplete.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(app.refresh(A.key), 2)
            await asyncio.sleep(30)
            assert not app.instance(A.key).shortfalls

    run_virtually(scenario())


def test_inspection_does_not_send_a_message_for_each_server() -> None:
    async def scenario() -> None:
        fleet = [P, *(replace(instance(f"r{number}", "p"), version="8.4.0") for number in range(20))]
        app = DiscoveryApp(settings_for(*fleet), LoopClock(), NoStore(), StoredTopology())
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(app.run(ScriptedProber(*fleet)))
            await asyncio.sleep(10)
            with counted_calls() as calls:
                response = await Inspector(app, ScriptedRunner()).inspect("p:3306")
            assert len(response.servers) == len(fleet)
            assert 1 <= calls["flush"] <= 2
            running.cancel()

    run_virtually(scenario())


class SlowRunner(ScriptedRunner):
    async def ask(self, key, queries):
        results = await super().ask(key, queries)
        await asyncio.sleep(10)
        return results


def test_other_clusters_are_inspected_meanwhile_but_not_the_same_one() -> None:
    async def scenario() -> None:
        fleet = [replace(instance(name), version="8.4.0") for name in ("p", "q")]
        app, runner = DiscoveryApp(settings_for(*fleet), LoopClock(), NoStore(), StoredTopology()), SlowRunner()
        inspector = Inspector(app, runner)
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(app.run(ScriptedProber(*fleet)))
            for name in ("p:3306", "p:3306", "q:3306"):
                tasks.create_task(inspector.inspect(name))
                await asyncio.sleep(2)
            assert [key.host for key in runner.asked] == ["p", "q"]
            await asyncio.sleep(30)
            assert [key.host for key in runner.asked] == ["p", "q", "p"]
            running.cancel()

    run_virtually(scenario())
