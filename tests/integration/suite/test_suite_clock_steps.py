"""The wall clock of a node is stepped while it manages a strict pair with `--degrade-after` on real servers."""

from datetime import UTC, timedelta
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab
from lab.clock import WallClock
from lab.nodes.outcome import is_writable
from services.shared.runtime.config.nodes import Service
from tests.support.suite.pair import POLICY, pair_of, pauses_s

pytestmark = pytest.mark.timeout(400)
AN_HOUR_S = 3600
"""Longer than any wait of the test, so a wait that the step prolongs fails however busy the machine is."""
ROUNDING = timedelta(milliseconds=5)


@pytest.mark.parametrize(
    ("flavor", "step_s"),
    [
        pytest.param(Flavor.MYSQL, -AN_HOUR_S, id="back", marks=pytest.mark.mysql),
        pytest.param(Flavor.MARIADB, AN_HOUR_S, id="forward", marks=pytest.mark.mariadb),
    ],
)
async def test_pair_degrades_and_fails_over_after_a_step(lab: Lab, tmp_path: Path, flavor: Flavor, step_s: int) -> None:
    clock = WallClock(tmp_path)
    async with pair_of(lab, tmp_path, flavor, POLICY, clock=clock) as pair:
        (primary, replica), node = pair.fleet, pair.suite.node(1)

        async def has_stall() -> bool:
            is_seen = any(finding.instance == primary.endpoint for finding in await node.findings())
            return is_seen or await pair.is_degraded()

        with pair.writing() as writer:
            await pair.commits(writer)
            # A step back would prolong a wait that begins after it, and a step forward would end a running one.
            clock.step(min(step_s, 0))
            replica.kill()
            await pair.until(has_stall)
            clock.step(max(step_s, 0))
            await pair.until(pair.is_degraded)
            await pair.commits(writer)
            assert max(pauses_s(writer)) > 4

            # Its steady clock then differs from that of the other services by the step.
            node.processes[Service.RECOVERY].kill()
            node.start()
            await replica.start()
            await pair.until(pair.is_in_sync)

            kill_time = clock.now()
            primary.kill()
            await pair.until(lambda: is_writable(replica))
            await pair.until(lambda: pair.states("is down"))
            await pair.suite.caught_up()

        (failover,) = (recovery for recovery in await node.recoveries() if recovery.successor == replica.endpoint)
        assert failover.loss.state == pb.Loss.STATE_PROVEN_NONE
        reading = (await node.instances())[replica.endpoint].reading
        for time in (failover.detect_time, failover.start_time, reading.last_seen_time):
            assert kill_time - ROUNDING <= time.ToDatetime(UTC) <= clock.now() + ROUNDING
