"""Data drift on real servers: equal GTIDs do not make a member a candidate."""

import shutil
import signal
from functools import partial
from pathlib import Path

import pytest

from lab import Lab
from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of
from lab.replication import fail_receiver, has_received_all
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import insert, rows

pytestmark = pytest.mark.timeout(300)


@pytest.mark.mariadb
async def test_primary_that_reuses_gtids_is_diverged_with_the_replica_that_has_followed_it(
    lab: Lab, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    p, a, b = fleet
    p.stop()
    shutil.copytree(p.data, tmp_path / "snapshot", ignore=shutil.ignore_patterns("*.sock*"))
    p.resume()
    for number in (1, 2, 3):
        await insert(p, number)
    await fleet.caught_up()
    # Not the default: it would fence the primary, and leave the choice to an operator.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        await operator.run("server rule set {b} prefer")
        await operator.await_roles("shop", {"p": "primary", "a": "replica", "b": "replica"})

        node.signal(signal.SIGSTOP)
        await fail_receiver(a, p)
        await b.execute("STOP REPLICA IO_THREAD")
        p.kill()
        await p.shutdown()
        shutil.copytree(tmp_path / "snapshot", p.data, dirs_exist_ok=True)
        await p.start("--read-only=OFF")
        for number in (11, 12, 13, 14):
            await insert(p, number)
        await b.execute("START REPLICA")
        await eventually(partial(has_received_all, b, p), within=20)
        node.signal(signal.SIGCONT)

        await operator.await_roles("shop", {"p": "diverged", "a": "primary", "b": "diverged"})
        assert await rows(a) == [1, 2, 3], "neither has been a donor"
        for name in ("p", "b"):
            await operator.run(f"server rejoin {{{name}}}", code=1)
        await operator.run("switchover shop --to {b}", code=1)


@pytest.mark.mysql
async def test_skip_completes_while_the_failover_is_refused(lab: Lab, tmp_path: Path) -> None:
    p, a = fleet = await lab.deploy("p -> a", semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("policy set shop --durability strict --reason test")
        await a.execute(
            "SET GLOBAL super_read_only = OFF", "SET sql_log_bin = 0", "INSERT INTO app.writes (id) VALUES (5)"
        )
        await p.execute("INSERT INTO app.writes (id) VALUES (4), (5)")
        await insert(p, 6)
        p.kill()

        async def is_refused_for(reason: str) -> bool:
            return reason in await operator.reported("blocked")

        await eventually(partial(is_refused_for, "error 1062"), within=30, message=suite.logs)

        await operator.run("server replication skip {a}")

        # The skipped write was acknowledged.
        await eventually(partial(is_refused_for, "data drift"), within=30, message=suite.logs)
