"""`primacy node status` warns of disks, which only recovery checks, and works without that service."""

from collections.abc import Sequence
from contextvars import copy_context
from typing import Any

import pytest
import typer
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1 import consensus_pb2 as pb
from primacy.recovery.v1.health_pb2 import FleetHealth, GetHealthResponse
from typer.testing import CliRunner

from services.ctl.client import GET_STATUS, Call, Suite
from services.ctl.commands.consensus import status
from services.ctl.failure import CtlError, Exit
from services.ctl.session import SHELL, Shell
from services.recovery.health.group import report_disk_nearly_full, report_unreadable_file
from services.recovery.health.verdict import combine_problems
from services.shared.runtime.config.nodes import NodeAddress


@pytest.mark.parametrize("recovery_responds", [True, False])
def test_nearly_full_disk_is_a_warning(recovery_responds: bool) -> None:
    problems = [report_unreadable_file("node1", "/password"), report_disk_nearly_full("node2", "/data", 100 << 20)]

    class Nodes(Suite):
        async def current(self) -> Any:
            return self.nodes

        async def first(self, call: Call[Any], nodes: Sequence[NodeAddress] = ()) -> Any:
            if call is GET_STATUS:
                return pb.GetStatusResponse(role=pb.ROLE_LEADER)
            if not recovery_responds:
                raise CtlError("no node responds", Exit.UNAVAILABLE)
            return GetHealthResponse(
                fleet=FleetHealth(conditions=[combine_problems(Condition.TYPE_SERVICES, problems, "")])
            )

    app, context = typer.Typer(), copy_context()
    app.command()(status)
    context.run(SHELL.set, Shell(open_suite=Nodes))
    result = context.run(CliRunner().invoke, app, catch_exceptions=False)
    assert result.exit_code == 0
    assert ("warning: node2 has only 100 MiB free" in result.output) is recovery_responds
    assert "/password" not in result.output
