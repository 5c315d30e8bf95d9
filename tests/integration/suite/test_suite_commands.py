"""Commands that change real servers return when the change is complete, and their last sentence is true."""

from pathlib import Path

import pytest

from lab import Lab
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import protect
from lab.nodes.suite import Suite


@pytest.mark.mysql
@pytest.mark.timeout(300)
async def test_moves_and_a_switchover_report_their_result(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    p, r1, r2 = (server.endpoint for server in fleet)
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await protect(suite, fleet)

        async def output_of(line: str) -> str:
            async def attempt() -> str:  # A command is refused while an automatic recovery runs.
                done = await primacy(*line.split(), "--nodes", str(suite.node(1).node))
                assert done.code == 0, done
                return done.out

            return await eventually(attempt, within=60)

        regrouped = await output_of(f"server relocate {p} --regroup")
        upper, lower = (r1, r2) if regrouped.endswith(f"{r1}.\n") else (r2, r1)
        assert regrouped.endswith(f"The other replicas of {p} now replicate from {upper}.\n")
        assert f"{lower} has changed places with its source" in await output_of(
            f"server relocate {lower} --take-source"
        )
        assert (await output_of(f"server relocate {upper} --up")).endswith(f"{upper} now replicates from {p}.\n")

        switched = await output_of(f"switchover {p} --to {r1}")
        assert f"\nThe switchover succeeded: {r1} is now the primary, in place of\n  {p}.\n" in switched
        assert "\n  promote " in switched
