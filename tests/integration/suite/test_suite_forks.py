"""A server that was set back and then wrote is `diverged`, whatever its GTIDs say: real MariaDB servers."""

from __future__ import annotations

import shutil
import signal
from functools import partial
from pathlib import Path

import pytest

from lab import Lab
from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of
from lab.replication import has_received_all
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import insert, rows

pytestmark = [pytest.mark.mariadb, pytest.mark.timeout(300)]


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
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        await operator.run("server rule set {b} prefer")
        await operator.await_roles("shop", {"p": "primary", "a": "replica", "b": "replica"})

        node.signal(signal.SIGSTOP)
        for replica in (a, b):
            await replica.execute("STOP REPLICA IO_THREAD")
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
