"""A MariaDB replica restarts, and its binary log cannot show whether it has skipped a transaction before."""

import enum
import signal
from collections.abc import Sequence
from pathlib import Path

import grpc
import pytest
from primacy.consensus.v1.cluster_pb2 import Verification
from primacy.recovery.v1.health_pb2 import VERDICT_HEALTHY

from lab import Flavor, Fleet, Lab
from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of
from lab.nodes.suite import Suite
from services.discovery.core.detectors.log_gaps import MIN_SEARCHED_BYTES
from tests.support.recovery.lab_world import insert

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(300)]
REMARK = "its rows have not been verified since a restart"


class Evidence(enum.Enum):
    """Why the binary log has no gap that the node would find."""

    RESET = "reset"
    TOO_OLD_FOR_A_NEW_STORE = "too-old-for-a-new-store"


async def restart_unobserved(suite: Suite, fleet: Fleet, directory: Path, evidence: Evidence, *, skips: bool) -> None:
    """Let the replica `a` apply or skip a write, and restart, while the node is paused or down."""
    (p, a, _), node = fleet, suite.node(1)
    node.signal(signal.SIGSTOP)
    if skips:
        await a.execute("STOP SLAVE", "SET GLOBAL sql_slave_skip_counter = 1", "START SLAVE")
    for row_id in (101, 102):
        await insert(p, row_id)
    await fleet.caught_up()
    if evidence is Evidence.RESET:
        await a.execute("STOP SLAVE", "RESET MASTER", "START SLAVE")
    elif evidence is Evidence.TOO_OLD_FOR_A_NEW_STORE:
        await a.execute("FLUSH LOCAL BINARY LOGS")
        fill = f"INSERT INTO app.filler VALUES (1, REPEAT('x', {MIN_SEARCHED_BYTES}))"
        await p.execute("CREATE TABLE app.filler (id INT PRIMARY KEY, x LONGBLOB)", "SET binlog_format = 'ROW'", fill)
        await fleet.caught_up()
        node.kill()
        delete_discovery_store(directory)
    await a.restart()
    if evidence is Evidence.TOO_OLD_FOR_A_NEW_STORE:
        node.start()
    else:
        node.signal(signal.SIGCONT)


def delete_discovery_store(directory: Path) -> None:
    files = list(directory.rglob("discovery.db*"))
    assert files
    for file in files:
        file.unlink()


async def await_results(suite: Suite) -> Sequence[tuple[str, int]]:
    """Return the replica and the state of each verification, once there is one and all have ended."""

    async def get_results() -> Sequence[tuple[str, int]]:
        clusters = (await suite.node(1).health()).clusters
        verifications = [verification for cluster in clusters for verification in cluster.planned_work.verifications]
        has_ended = all(verification.state != Verification.STATE_RUNNING for verification in verifications)
        return [(verification.replica, verification.state) for verification in verifications] if has_ended else []

    return await eventually(get_results, within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)


async def is_healthy(suite: Suite) -> bool:
    (cluster,) = (await suite.node(1).health()).clusters
    return cluster.verdict == VERDICT_HEALTHY


async def test_hidden_skip_is_found_by_a_comparison_of_rows(lab: Lab, tmp_path: Path) -> None:
    _, a, _ = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)

        await restart_unobserved(suite, fleet, tmp_path, Evidence.RESET, skips=True)

        async def has_drift() -> bool:
            return "FINDING_KIND_DATA_DRIFT" in await operator.reported("findings")

        await eventually(has_drift, within=60, retry_on=(AssertionError, grpc.aio.AioRpcError), message=suite.logs)
        assert await await_results(suite) == [(a.endpoint, Verification.STATE_DIFFERENT)]
        assert "rows differ at id=101" in await operator.run("status shop --full", code=None)
        assert not await is_healthy(suite)


async def test_unchecked_restart_is_a_remark_until_the_rows_are_compared(lab: Lab, tmp_path: Path) -> None:
    p, _, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("policy set shop --no-verify-drift --reason test")
        await restart_unobserved(suite, fleet, tmp_path, Evidence.TOO_OLD_FOR_A_NEW_STORE, skips=False)

        async def has_remark() -> bool:
            return REMARK in " ".join((await operator.run("topology shop", code=None)).split())

        async def is_healthy_without_remark() -> bool:
            return await is_healthy(suite) and not await has_remark()

        await eventually(has_remark, within=60, message=suite.logs)
        printed = " ".join((await operator.run("switchover shop --to {a}")).split())
        assert "may have skipped a transaction" in printed, printed
        await operator.run("policy set shop --verify-drift --reason test")

        replicas = sorted(server.endpoint for server in (p, b))

        async def are_equal() -> bool:
            return sorted(await await_results(suite)) == [(replica, Verification.STATE_EQUAL) for replica in replicas]

        await eventually(are_equal, within=60, message=suite.logs)
        await eventually(is_healthy_without_remark, within=60, message=suite.logs)
