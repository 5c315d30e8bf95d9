"""What the command line states before it acts, and what it reports afterwards: real servers, a suite of one node."""

import json
import uuid
from datetime import timedelta
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.outcome import ended_recovery, fence_of
from lab.nodes.suite import Suite
from lab.replication import execute_unlogged
from lab.supervised import supervised
from services.shared.registry.policy import Durability
from tests.support.lab_servers import FLAVORS
from tests.support.recovery.lab_world import insert, is_writable, rows
from tests.support.suite.managed import managed, newest, protected, run
from tests.support.terminal import at_terminal

pytestmark = pytest.mark.timeout(300)


async def shown(suite: Suite, line: str, code: int = 0) -> str:
    """Return the output of a command on one line."""
    done = await run(suite, line)
    assert done.code == code, done
    return " ".join(f"{done.out} {done.err}".split())


async def answering(suite: Suite, line: str, answer: str) -> tuple[int, str]:
    return await at_terminal(f"{line} --nodes {suite.node(1).node}", answer)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_everyday_requests_state_their_cost_and_their_true_result(
    flavor: Flavor, tmp_path: Path, subtests: pytest.Subtests
) -> None:
    async with protected("p -> a b", flavor, tmp_path) as (suite, fleet):
        p, a, b = fleet
        await suite.set_policy(durability=Durability.STRICT, degrade_after=timedelta(seconds=5))  # Plans name these.
        cluster_id = (await suite.node(1).health()).clusters[0].cluster_id
        with subtests.test("a move of the spare semi-sync replica"):
            plan = await shown(suite, f"server relocate {b.endpoint} --below {a.endpoint} --plan")
            assert "no spare semi-sync replica" in plan
        with subtests.test("a move to the present source"):
            assert "Nothing to change" in await shown(suite, f"server relocate {b.endpoint} --below {p.endpoint}")
        with subtests.test("a policy that is replaced"):
            await shown(suite, f"policy set {cluster_id} --durability strict --degrade-after 0s --reason test --force")
            replace = f"policy set {cluster_id} --replace --block-period 5m --reason test"
            assert "degrade-after never -> 5 s (from the fleet)" in await shown(suite, f"{replace} --plan")
            code, output = await answering(suite, replace, "n")
            assert (code, "Continue?" in output, "have one copy" in output) == (1, True, True), output
            assert "block-period" not in await shown(suite, "policy list")
            assert (await answering(suite, replace, "y"))[0] == 0
        with subtests.test("a request id that is used twice"):
            request_id = uuid.uuid4()
            await shown(suite, f"switchover {p.endpoint} --to {a.endpoint} --request-id {request_id}")
            output = await shown(suite, f"switchover {p.endpoint} --to {b.endpoint} --request-id {request_id}", 1)
            assert "already used for a different request" in output
            assert await is_writable(a)
        with subtests.test("a start while the duplicate key is still there"):
            await execute_unlogged(b, "INSERT INTO app.writes (id) VALUES (7)")
            # The applier needs a moment to reach the duplicate, as in any real transaction.
            values = ", ".join(f"({number})" for number in range(1_000, 21_000))
            await a.execute(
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


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_lost_transactions_are_counted_before_they_are_given_up(
    flavor: Flavor, tmp_path: Path, subtests: pytest.Subtests
) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r", flavor=flavor)
        p, r = fleet
        # Not the default: the failover must lose writes.
        async with managed(fleet, tmp_path, asynchronous=True) as suite:
            await suite.set_policy(durability=Durability.ASYNC)
            await r.execute("STOP REPLICA IO_THREAD")
            for number in range(100, 172):
                await insert(p, number)
            p.kill()
            await r.execute("START REPLICA IO_THREAD")
            failover = await ended_recovery(suite, p)
            await p.start("--read-only")
            await fence_of(suite, p)

            with subtests.test("acknowledge"):
                code, output = await answering(suite, f"acknowledge {failover.recovery_id} --reason test", "n")
                assert (code, "Gives up 72 transactions" in output) == (1, True), output
            with subtests.test("the plan of a rebuild"):
                plan = json.loads(await shown(suite, f"server rebuild {p.endpoint} --plan -o json"))["plan"]
                assert plan["loss"]["state"] != "STATE_PROVEN_NONE"
                code, output = await answering(suite, f"server rebuild {p.endpoint}", "n")
                assert code == 1
                assert f"Erases all data of {p.endpoint}. data: Exports 72 transactions" in output
                assert len(await rows(p)) >= 72
            with subtests.test("the reason of a rebuild"):
                async with supervised(p):
                    code, output = await answering(suite, f"server rebuild {p.endpoint} --reason DISK_FULL", "y")
                assert code == 0, output
                assert (await newest(suite, pb.RECOVERY_KIND_REBUILD)).options.reason == "DISK_FULL"

                async def is_audited() -> bool:
                    return "DISK_FULL" in (await run(suite, "history --calls -o json")).out

                await eventually(is_audited, within=20)
