"""An import from another team's server, on real servers under load."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import grpc
import pytest

from services.shared.topology.server import Flavor
from tests.support.eventually import eventually
from tests.support.lab import Lab, LabInstance
from tests.support.lab.imports import make_outside_source, start_import
from tests.support.lab.replication import is_replicating
from tests.support.lab.writer import Writer
from tests.support.operator import Operator, suite_of

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]

_IMPORTED = 1_000_000
"""The first row of the other team."""


async def _channels(server: LabInstance) -> list[str]:
    rows = await server.query("SHOW REPLICA STATUS" if server.flavor is Flavor.MYSQL else "SHOW ALL SLAVES STATUS")
    return [str(row.get("Channel_Name", row.get("Connection_name"))) for row in rows]


async def _has_imported(server: LabInstance, source: LabInstance) -> bool:
    query = f"SELECT COUNT(*) AS count FROM app.writes WHERE id >= {_IMPORTED}"
    return await server.query(query) == await source.query(query)


@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_import_moves_through_a_crash_and_a_switchover(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> a x", flavor=flavor)
    source = fleet["x"]
    await make_outside_source(source, [fleet["p"], fleet["a"]])
    account = source.credentials.replication
    async with suite_of(fleet, tmp_path, seeds=[fleet["p"].endpoint, fleet["a"].endpoint]) as suite:
        operator, node = Operator(suite, fleet), suite.node(1)
        await suite.leader()
        await eventually(node.primaries, within=60, retry_on=grpc.aio.AioRpcError)
        await operator.await_roles("{p}", {"p": "primary", "a": "replica"})
        await operator.run("name set {p} shop")
        await start_import(fleet["p"], source)

        async def is_found() -> bool:
            return "legacy: found" in await operator.run("members {p}")

        with Writer([source], first_id=_IMPORTED, pause_s=0.02), Writer([fleet["p"], fleet["a"]], pause_s=0.02):
            await eventually(is_found, within=20, message=suite.logs)
            assert "not accepted as an upstream" in await operator.run("switchover shop --to {a}", code=1)
            await operator.run("upstream accept shop")
            assert f"upstream-{account.user}" in await operator.run("switchover shop --to {a}", code=1)
            assert await is_replicating(fleet["p"])

            (tmp_path / "suite" / f"upstream-{account.user}").write_text(account.password)
            assert "the step before it was not completed" not in await operator.run("switchover shop --to {a}")
            assert (await _channels(fleet["a"]), await _channels(fleet["p"])) == (["legacy"], [""])
            await operator.await_roles("shop", {"p": "replica", "a": "primary"})
        await eventually(partial(_has_imported, fleet["p"], source), within=20)

        with Writer([source], first_id=2 * _IMPORTED, pause_s=0.02):
            fleet["a"].kill()
            await operator.await_roles("shop", {"p": "primary", "a": "deposed"})
            await fleet["a"].start()
            await operator.await_roles("shop", {"p": "primary", "a": "replica"})
        assert (await _channels(fleet["p"]), await _channels(fleet["a"])) == (["legacy"], [""])
        await source.execute("CREATE DATABASE private", f"INSERT INTO app.writes (id) VALUES ({3 * _IMPORTED})")
        for server in (fleet["p"], fleet["a"]):
            await eventually(partial(_has_imported, server, source), within=20)
        assert not await fleet["p"].query("SHOW DATABASES LIKE 'private'")

        await operator.run("upstream remove shop")
        assert not await _channels(fleet["p"])
        assert account.password not in str(await node.recoveries())
