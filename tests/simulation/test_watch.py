"""Rounds in which discovery compares responses as bytes, as it does in a large fleet."""

import asyncio
from copy import replace
from pathlib import Path

import pytest

from services.shared.topology.server import Flavor
from services.shared.topology.shortfall import Lack
from tests.simulation.fleet import Fleet
from tests.simulation.promises import is_promising, kill_as_announced
from tests.simulation.rounds import play
from tests.simulation.scripts import STRICT, THREE, run
from tests.simulation.transcript import Transcript, paths


@pytest.mark.parametrize("flavor", Flavor)
def test_failover_of_a_calm_cluster_is_as_announced(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        (node,), (p, r1, _) = fleet.nodes, fleet.clusters[0].members
        assert node.recovery is not None
        await asyncio.sleep(80)
        state = node.recovery.app.node.state
        read_times = set()
        for _ in range(25):
            await asyncio.sleep(1)
            read_times.add(state.snapshot.instances[r1.key].reading.last_seen_time)
            assert is_promising(fleet)
        assert len(read_times) <= 2, "it is calm"
        await kill_as_announced(fleet, p, ahead=r1)

    run(script, THREE, STRICT, flavor, node_count=1, is_watched=True)


@pytest.mark.parametrize("flavor", Flavor)
def test_replica_of_a_calm_cluster_that_gets_stuck_without_a_lag_is_found(flavor: Flavor) -> None:
    async def script(fleet: Fleet) -> None:
        (node,), (_, _, r2) = fleet.nodes, fleet.clusters[0].members
        assert node.recovery is not None
        await asyncio.sleep(20)
        r2.channel.lacks_space = True
        fleet.checker.on_fault()
        await asyncio.sleep(25)
        stuck = node.recovery.app.node.state.snapshot.instances[r2.key]
        assert Lack.STANDSTILL in {shortfall.lack for shortfall in stuck.shortfalls}

    run(script, THREE, flavor=flavor, node_count=1, is_watched=True)


@pytest.mark.parametrize("path", paths()[::40], ids=lambda path: path.stem)
def test_a_transcript_has_no_further_violation(path: Path) -> None:
    transcript = Transcript.parse(path.read_text())
    outcome = play(replace(transcript.scenario, is_watched=True))
    assert outcome.violations.keys() <= transcript.known_faults.keys(), outcome.report()
