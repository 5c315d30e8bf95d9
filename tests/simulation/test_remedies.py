"""Advice looks at the whole cluster: it names the cheapest remedy, and no wait for something that will not happen."""

import asyncio
import re

import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import health_pb2

from services.ctl.client import ANALYSIS, HEALTH
from services.recovery.core.model.step import RecoveryKind
from services.recovery.health.verdict import list_causes
from services.shared.advice.advice import Advice, Request, StartServer, WaitUntil
from services.shared.advice.convert import advice_from_proto
from services.shared.topology.server import Flavor
from tests.faults.plan import Action
from tests.simulation.fleet import Fleet
from tests.simulation.operators import recommended
from tests.simulation.promises import health_of, is_promising
from tests.simulation.script_steps import inject, recoveries, wait
from tests.simulation.scripts import THREE, run

pytestmark = pytest.mark.quick


async def advice_about(fleet: Fleet, server: str) -> list[Advice]:
    """Return the advice of the summary, and that of each condition and finding about a server."""
    read, health = fleet.workstation.read, health_of(fleet)
    listed = await read(ANALYSIS, analysis_pb2.ListFindingsRequest(view=analysis_pb2.FINDING_VIEW_FULL))
    findings = [finding for finding in listed.findings if finding.instance == server]
    of_findings = (await read(HEALTH, health_pb2.AdviseRequest(findings=findings))).advice
    of_causes = [cause.advice for cause in list_causes(health.conditions) if cause.instance == server]
    return [advice_from_proto(advice) for advice in (health.story.advice, *of_causes, *of_findings)]


def list_waits(advised: list[Advice]) -> list[str]:
    """Return the options that begin with a wait."""
    options = (option for advice in advised for option in advice.options)
    return [option.text for option in options if isinstance(option.steps[0], WaitUntil)]


@pytest.mark.parametrize("flavor", Flavor)
def test_replica_fetches_purged_logs_from_its_sibling(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        p, r1, r2 = fleet.clusters[0].members
        fleet.clusters[0].touched.add(r2)
        await r2.channel.stop(receiver=True, applier=True)
        await wait(fleet, 5)
        p.data.purge()
        r2.channel.start(receiver=True, applier=True)
        await wait(fleet, 10)

        moves = [step for step in recommended(fleet).steps if isinstance(step, Request)]
        assert [move.command for move in moves] == [
            f"server relocate {r2.key} --below {source.key}" for source in (r1, p)
        ], health_of(fleet).story
        for move in moves:
            assert await fleet.workstation.send(move), fleet.workstation.refusal
            await wait(fleet, 5)
        assert await fleet.world.until(lambda: is_promising(fleet), 30), health_of(fleet).story
        assert (r2.channel.replicates, recoveries(fleet, RecoveryKind.REBUILD)) == (True, [])

    run(script, THREE, flavor=flavor, node_count=1, has_default_durability=True)


@pytest.mark.parametrize("action", [Action.KILL, Action.HANG])
def test_refused_failover_is_never_waited_for(action: Action) -> None:
    async def script(fleet: Fleet) -> None:
        p, *replicas = fleet.clusters[0].members
        for replica in replicas:
            replica.kill()
        await wait(fleet, 15)  # Commits continue without a replica.
        fleet.world.spawn(inject(fleet, action, p, hold_s=40))
        for replica in replicas:
            replica.start()
        await wait(fleet, 12)
        for _ in range(4):
            advised = await advice_about(fleet, str(p.key))
            assert list_waits(advised) == []
            await asyncio.sleep(1)

        (start,), (failover,) = (option.steps for option in advised[0].options)
        assert isinstance(start, StartServer)
        assert isinstance(failover, Request)
        assert failover.command == f"failover {p.key} --accept-loss"
        assert await fleet.workstation.send(failover), fleet.workstation.refusal
        assert fleet.clusters[0].published in replicas

    run(script, THREE, node_count=1, has_default_durability=True)


@pytest.mark.parametrize("order", ["policy set fleet --mode observe", "setting set recoveries off"])
def test_silent_primary_is_not_waited_for_while_primacy_may_not_act(order: str) -> None:
    async def script(fleet: Fleet) -> None:
        p = fleet.clusters[0].members[0]
        await fleet.workstation.insist(order)
        fleet.world.spawn(inject(fleet, Action.HANG, p, hold_s=15))
        for _ in range(24):
            await asyncio.sleep(0.5)
            waits = list_waits(await advice_about(fleet, str(p.key)))
            # Just after each new finding, no dry run may delay a failover, so the advice is that of analysis.
            assert [text for text in waits if re.search("replaces|started to recover", text)] == []
        assert waits == []

    run(script, THREE, node_count=1, has_default_durability=True)
