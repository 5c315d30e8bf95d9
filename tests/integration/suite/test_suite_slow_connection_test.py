"""The connection test of a silent primary while DNS hangs. Each case runs this module in a network of its own.

A semi-synchronous IO thread of MariaDB looks its source up before it stops, so the stop outlasts a step.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from functools import partial
from pathlib import Path

import grpc
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.operator import Operator, is_read_only, suite_of
from tests.support.name_server import Response, name_server, require_isolated_python

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(400)]


async def hang_primary(directory: Path, promotion_rule: str) -> None:
    async with name_server(directory, "timeout:20 attempts:1") as dns, Lab() as lab:
        p, r = fleet = await lab.deploy(
            "p -> r", flavor=Flavor.MARIADB, semi_sync=True, options=["--bind-address=0.0.0.0"]
        )
        await p.execute("SET GLOBAL rpl_semi_sync_master_timeout = 1000")
        # Two heartbeats take longer than the failure timeout, so they prove the failure only during the test.
        timers = "SET GLOBAL slave_net_timeout = 60", "CHANGE MASTER TO MASTER_HEARTBEAT_PERIOD = 5"
        await r.execute("STOP REPLICA", "CHANGE MASTER TO MASTER_HOST = 'p.test'", *timers, "START REPLICA")
        async with suite_of(fleet, directory) as suite:
            node, until = suite.node(1), partial(eventually, retry_on=grpc.aio.AioRpcError, message=suite.logs)

            async def find_ended_test() -> pb.Recovery | None:
                tests = (
                    recovery for recovery in await node.recoveries() if recovery.kind == pb.RECOVERY_KIND_RECONNECT
                )
                return next((test for test in tests if test.HasField("end_time")), None)

            async def is_promoted() -> bool:
                return not await is_read_only(r)

            async def has_seen_heartbeat() -> bool:
                channels = (await node.instances())[r.endpoint].channels
                return any(channel.HasField("last_heartbeat_time") for channel in channels)

            await until(node.primaries, within=120)
            await until(has_seen_heartbeat, within=60)
            await Operator(suite, fleet).run(f"server rule set {{r}} {promotion_rule}")
            dns.faults = {"p": Response.NONE}
            p.stop()
            test = await until(find_ended_test, within=90)
            if promotion_rule == "must-not":
                dns.faults = {}
                p.resume()
                await p.execute("INSERT INTO app.writes (id) VALUES (1)")
                await until(partial(r.query, "SELECT id FROM app.writes"), within=90)
            else:
                assert test is not None
                assert test.state == pb.Recovery.STATE_CANCELLED, test
                await until(is_promoted, within=30)


@pytest.mark.parametrize(
    "promotion_rule",
    [
        pytest.param("must-not", id="replica-is-started-again"),
        pytest.param("prefer", id="failover-does-not-wait"),
    ],
)
async def test_stop_outlasts_the_step(lab: Lab, tmp_path: Path, promotion_rule: str) -> None:
    python = require_isolated_python()
    await lab.deploy("p", flavor=Flavor.MARIADB)  # A download needs the machine's network.
    module = "tests.integration.suite.test_suite_slow_connection_test"
    command = *python, "-m", module, str(tmp_path), promotion_rule
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert not result.returncode, result.stderr


if __name__ == "__main__":
    asyncio.run(hang_primary(Path(sys.argv[1]), sys.argv[2]))
