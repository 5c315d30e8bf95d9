"""Budgets of work, as counts: they do not depend on the load of the machine."""

import asyncio
import gc
from collections import Counter
from itertools import permutations

import pytest
from primacy.recovery.v1 import fleet_pb2

from services.ctl.client import FLEET
from tests.simulation.fleet import Fleet
from tests.simulation.script_steps import run as succeed
from tests.simulation.script_steps import wait
from tests.simulation.scripts import STRICT, THREE, run

pytestmark = pytest.mark.quick


def _work(fleet: Fleet) -> Counter[str]:
    """Return what the only node has done since its start."""
    (node,), (member,) = fleet.nodes, fleet.installation.members.values()
    assert node.recovery is not None
    app, health = node.recovery.app, node.recovery.health
    return Counter(
        decisions=app.decisions.count,
        assessments=health.assessor.count,
        rehearsals=health.dry_runs.count,
        # It grows whenever recovery converts a whole instance or a new record, but not with positions.
        versions=sum(app.node.state.version_of(fleet.clusters[0].cluster_id)),
        log_entries=member.loop.machine.mark.applied_index,
    )


def test_start_and_idle_minute_stay_within_their_budgets() -> None:
    async def script(fleet: Fleet) -> None:
        primary = fleet.clusters[0].members[0]
        await asyncio.sleep(110)  # The next full probes show what the reconciliation has set.
        start, row_count = _work(fleet), len(primary.data.rows)
        await asyncio.sleep(60)
        idle = _work(fleet) - start
        assert len(primary.data.rows) > row_count, "positions move"
        assert start <= Counter(decisions=30, assessments=20, rehearsals=15, versions=20, log_entries=25)
        assert idle <= Counter(assessments=2, rehearsals=2)

    run(script, THREE, STRICT, node_count=1)


def test_replica_that_stays_down_is_not_assessed_after_each_failed_probe() -> None:
    async def script(fleet: Fleet) -> None:
        fleet.clusters[0].members[2].kill()
        fleet.checker.on_fault()
        await asyncio.sleep(30)
        before = _work(fleet)
        await asyncio.sleep(20)
        work = _work(fleet) - before
        assert work <= Counter(decisions=25, assessments=5, rehearsals=5, versions=25)

    run(script, THREE, node_count=1)


def _messages(fleet: Fleet) -> Counter[str]:
    """Return the messages of all calls to the services of the nodes so far, by method; Raft is not included."""
    processes = {process for node in fleet.nodes for process in node.processes.values()}
    return sum((process.message_counts for process in processes), Counter[str]())


@pytest.mark.parametrize(("node_count", "budget"), [(1, 1080), (3, 3600)])
def test_messages_of_an_idle_minute_stay_within_their_budget(node_count: int, budget: int) -> None:
    async def script(fleet: Fleet) -> None:
        await asyncio.sleep(15)
        before = _messages(fleet)
        await asyncio.sleep(20)
        counts = _messages(fleet) - before
        assert 3 * counts.total() <= budget, counts

    run(script, THREE, STRICT, node_count=node_count)


def _count_objects(root: object) -> int:
    """Return how many objects a value holds, apart from classes."""
    seen, unvisited = set[int](), [root]
    while unvisited:
        if id(value := unvisited.pop()) not in seen and not isinstance(value, type):
            seen.add(id(value))
            fields = getattr(value, "__struct_fields__", ())
            unvisited += (*gc.get_referents(value), *(getattr(value, name) for name in fields))
    return len(seen)


def test_journal_holds_a_switchover_within_its_budget_of_objects() -> None:
    async def script(fleet: Fleet) -> None:
        (node,), counts = fleet.nodes, []
        assert node.recovery is not None
        for _ in range(2):
            for primary, successor in permutations(("p.dc1:3306", "r1.dc2:3306")):
                await succeed(fleet, f"switchover {primary} --to {successor}")
                await wait(fleet, 1)
            counts.append(_count_objects(node.recovery.app.node.state.journal.records))
        assert (counts[1] - counts[0]) / 2 <= 150, "a node keeps 1,000 of them"

    run(script, THREE, node_count=1)


def test_large_fleet_file_reaches_the_services_in_parts_and_applies_as_a_whole() -> None:
    async def script(fleet: Fleet) -> None:
        (node,), before = fleet.nodes, _messages(fleet)
        assert node.recovery is not None
        document = "".join(f'servers.db{number} = {{ site = "east", force = true }}\n' for number in range(1000))
        await fleet.workstation.call(FLEET, fleet_pb2.ApplyFleetRequest(document=document, reason="test"))
        assert len(node.recovery.app.node.state.registry.sites) >= 1000
        assert (_messages(fleet) - before)["/primacy.consensus.v1.RegistryService/WatchRegistry"] >= 12

    run(script, THREE, node_count=1)
