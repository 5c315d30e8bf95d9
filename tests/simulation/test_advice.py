"""Advice stays the same while its cause does, and is about the problem that is named first."""

import asyncio
import re

import pytest
from primacy.analysis.v1 import analysis_pb2
from primacy.recovery.v1 import health_pb2

from services.ctl.client import ANALYSIS, HEALTH
from services.shared.advice.convert import advice_from_proto
from services.shared.topology.server import Flavor
from tests.simulation.fleet import Fleet
from tests.simulation.model.server import Server
from tests.simulation.model.session import Account, Session
from tests.simulation.promises import health_of
from tests.simulation.script_steps import fail, follow_advice
from tests.simulation.scripts import STRICT, THREE, run


async def insert_duplicate(fleet: Fleet, replica: Server) -> None:
    """Insert a row on a replica, and then on the primary, so that the applier stops with error 1062."""
    cluster, row = fleet.clusters[0], next(fleet.rows)
    cluster.edited.add(row)
    cluster.touched.add(replica)
    for server in (replica, cluster.rightful):
        was_on, server.variables.super_read_only = server.variables.super_read_only, False
        with Session(server, server.host, Account.PRIVILEGED, read_only=False) as session:
            server.sessions.append(session)
            await server.write(session, row)
        server.variables.super_read_only = was_on
    fleet.checker.on_fault()


async def recommendations(fleet: Fleet, server: Server) -> set[str]:
    """Return the steps that `explain` and the console recommend for each finding, and the action of the summary.

    A mere wait is left out, unless the summary recommends it while a finding has steps.
    """
    read = fleet.workstation.read
    (explained,) = (await read(ANALYSIS, analysis_pb2.ExplainRequest(instance=str(server.key)))).explanations
    findings = [explained.finding, *explained.others]
    problems = [finding for finding in findings if finding.kind > analysis_pb2.FINDING_KIND_NO_PROBLEM]
    advised = (await read(HEALTH, health_pb2.AdviseRequest(findings=problems))).advice
    (health,) = (await read(HEALTH, health_pb2.GetHealthRequest())).clusters
    texts = health.story.action, *(advice_from_proto(advice).recommended.text for advice in advised)
    steps = {text for text in texts if text and not re.fullmatch("wait [^;]*", text)}
    return steps | {health.story.action} if steps and health.story.action else steps


@pytest.mark.parametrize("topology", [THREE, "p@dc1 -> r1@dc2(r2@dc3)"], ids=["direct", "indirect"])
@pytest.mark.parametrize("flavor", Flavor)
def test_a_row_that_was_inserted_on_a_replica_has_one_piece_of_advice_under_load(flavor: Flavor, topology: str) -> None:
    async def script(fleet: Fleet) -> None:
        p, _, r2 = fleet.clusters[0].members
        load = fleet.world.spawn(fleet.application_in("dc1").run(lambda: p.key, pause_s=0.05))
        await insert_duplicate(fleet, r2)
        recommended: set[str] = set()
        for _ in range(30):
            recommended |= await recommendations(fleet, r2)
            await asyncio.sleep(0.7)
        load.cancel()
        assert len(recommended) == 1, "\n".join(recommended)
        assert await follow_advice(fleet) == f"server rebuild {r2.key}"
        assert r2.channel.replicates

    run(script, topology, flavor=flavor, node_count=1)


@pytest.mark.parametrize("policy", ["", STRICT], ids=["default", "strict"])
@pytest.mark.parametrize("topology", [THREE, f"{THREE} r3@dc3"], ids=["three", "four"])
def test_the_action_is_about_the_first_reason_while_the_former_primary_is_down(topology: str, policy: str) -> None:
    async def script(fleet: Fleet) -> None:
        cluster = fleet.clusters[0]
        await fail(fleet, cluster.members[0], 12)
        broken = next(server for server in cluster.members[1:] if server is not cluster.published)
        await insert_duplicate(fleet, broken)
        await asyncio.sleep(15)
        story = health_of(fleet).story
        if topology == THREE:  # The broken replica is the last one.
            assert cluster.members[0].host in story.why[0], story.why
            assert story.action.startswith(f"start mysqld at {cluster.members[0].key}")
        else:
            assert (broken.host in story.why[0], "errant" in story.why[0]) == (True, True), story.why
            assert f"`primacy server rebuild {broken.key}`" in story.action

    run(script, topology, policy, node_count=1)
