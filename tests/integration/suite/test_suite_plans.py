"""What the command line states before it acts, and what it reports afterwards: real servers, a suite of one node."""

from datetime import timedelta
from pathlib import Path

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.nodes.suite import Suite
from lab.replication import execute_unlogged
from services.shared.registry.policy import Durability
from tests.support.suite.managed import protected, run
from tests.support.terminal import at_terminal

pytestmark = pytest.mark.timeout(300)


async def shown(suite: Suite, line: str, code: int = 0) -> str:
    """Return the output of a command on one line."""
    done = await run(suite, line)
    assert done.code == code, done
    return " ".join(f"{done.out} {done.err}".split())


async def answering(suite: Suite, line: str, answer: str) -> tuple[int, str]:
    return await at_terminal(f"{line} --nodes {suite.node(1).node}", answer)


@pytest.mark.mysql
async def test_everyday_requests_state_their_cost_and_their_true_result(
    tmp_path: Path, subtests: pytest.Subtests
) -> None:
    async with protected("p -> a b", Flavor.MYSQL, tmp_path) as (suite, fleet):
        p, _, b = fleet
        await suite.set_policy(durability=Durability.STRICT, degrade_after=timedelta(seconds=5))  # Plans name these.
        cluster_id = (await suite.node(1).health()).clusters[0].cluster_id
        with subtests.test("a policy that is replaced"):
            await shown(suite, f"policy set {cluster_id} --durability strict --degrade-after 0s --reason test --force")
            replace = f"policy set {cluster_id} --replace --block-period 5m --reason test"
            assert "degrade-after never -> 5 s (from the fleet)" in await shown(suite, f"{replace} --plan")
            code, output = await answering(suite, replace, "n")
            assert (code, "Continue?" in output, "have one copy" in output) == (1, True, True), output
            assert "block-period" not in await shown(suite, "policy list")
            assert (await answering(suite, replace, "y"))[0] == 0
        with subtests.test("a start while the duplicate key is still there"):
            await execute_unlogged(b, "INSERT INTO app.writes (id) VALUES (7)")
            # The applier needs a moment to reach the duplicate, as in any real transaction.
            values = ", ".join(f"({number})" for number in range(1_000, 21_000))
            await p.execute(
                "BEGIN",
                f"INSERT INTO app.writes (id) VALUES {values}",
                "INSERT INTO app.writes (id) VALUES (7)",
                "COMMIT",
            )

            async def has_failed() -> bool:
                return "1062" in (await run(suite, "status --full")).out

            await eventually(has_failed, within=40)
            assert "1062" in await shown(suite, f"server replication start {b.endpoint}", 1)
            await eventually(has_failed, within=40)
            await execute_unlogged(b, "DELETE FROM app.writes WHERE id = 7")
            assert "is running" in await shown(suite, f"server replication start {b.endpoint}")
