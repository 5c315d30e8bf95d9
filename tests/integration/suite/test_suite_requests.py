"""Recoveries that an operator requests: real servers, a suite of one node."""

import json
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Lab
from lab.eventually import eventually
from lab.nodes.outcome import ended_of_kind, protect
from lab.nodes.suite import Suite

pytestmark = [pytest.mark.timeout(180), pytest.mark.mysql]


async def test_hook_of_a_switchover_receives_dead_master_and_may_outlast_its_hold(lab: Lab, tmp_path: Path) -> None:
    output = tmp_path / "output"
    argv = ["/bin/sh", "-c", f'sleep 31; echo "$0 $1" > {output}', "{failureType}", "{command}"]
    hooks = json.dumps({"pre_failover": [{"name": "slow", "exec": {"argv": argv}, "timeout": "300s"}]})
    fleet = await lab.deploy("p -> r1")
    async with Suite(fleet, tmp_path, nodes=1, settings={"PRIMACY_RECOVERY_HOOKS": hooks}) as suite:
        await protect(suite, fleet)
        await suite.node(1).recovery.StartSwitchover(
            pb.StartSwitchoverRequest(cluster=fleet.primary.endpoint), timeout=20
        )
        await eventually(output.exists, within=90, message=suite.logs)
        switchover = await ended_of_kind(suite, pb.RECOVERY_KIND_SWITCHOVER, fleet.primary)
        assert switchover.state == pb.Recovery.STATE_SUCCEEDED, switchover
        assert output.read_text() == "DeadMaster graceful-master-takeover\n"
