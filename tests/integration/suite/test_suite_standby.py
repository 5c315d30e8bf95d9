"""A standby cluster on real servers under load."""

import json
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator, is_read_only, named_shop, promote_by_hand, suite_of
from lab.nodes.outcome import await_protection, protect
from lab.writer import Writer
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import insert, rows
from tests.support.suite.waits import commands, status_with

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]
_PROTECTED = "primacy protects the writable cluster, which commits empty transactions there"


async def _source_port(server: LabInstance) -> int | None:
    status = await server.query("SHOW REPLICA STATUS")
    return int(str(status[0].get("Source_Port", status[0].get("Master_Port")))) if status else None


async def _await_sources(fleet: Fleet, sources: Mapping[str, str]) -> None:
    async def are_in_place() -> bool:
        return all([await _source_port(fleet[name]) == fleet[source].port for name, source in sources.items()])

    await eventually(are_in_place, within=30)


async def _await_writes(writer: Writer) -> None:
    await eventually(partial(_has_written, writer, writer.count + 20), within=30)


async def _has_written(writer: Writer, count: int) -> bool:
    return writer.count >= count


async def _have_equal_checksums(fleet: Fleet) -> bool:
    return len({(await server.query("CHECKSUM TABLE app.writes"))[0]["Checksum"] for server in fleet}) == 1


@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_change_of_region_and_back(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    fleet = await lab.deploy("p -> a x(y)", flavor=flavor)
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)

        async def are_published() -> bool:
            return len(await node.primaries()) == 2

        async def await_primary(name: str) -> None:
            await operator.await_roles("shop", dict.fromkeys("paxy", "replica") | {name: "primary"})
            assert [server.name for server in fleet if not await is_read_only(server)] == [name]
            assert list(await node.primaries()) == [fleet[name].endpoint]

        with Writer([fleet["p"]], first_id=1_000_000, pause_s=0.02) as writer:
            await _await_writes(writer)
            await operator.run("cluster standby set {x} --of shop --name dr")
            await await_primary("p")
            (standby,) = json.loads(await operator.run("cluster standby show dr --output json"))["standbys"]
            assert (standby["primary"], standby.get("problem", "")) == (fleet["x"].endpoint, "")
            assert fleet["y"].endpoint in (await operator.run("topology shop")).partition("standby dr:")[2]
            assert "is a standby of shop" in await operator.run("failover dr", code=None)

        with Writer(list(fleet), pause_s=0.02) as writer:
            await _await_writes(writer)
            await operator.run("switchover shop --to dr")
            await await_primary("x")
            await _await_sources(fleet, {"p": "x", "a": "p", "y": "x"})
            await _await_writes(writer)

            await operator.run("switchover shop --to shop")
            await await_primary("p")
            await _await_sources(fleet, {"a": "p", "x": "p", "y": "x"})
            await _await_writes(writer)
        await eventually(partial(_have_equal_checksums, fleet), within=30)
        assert not await writer.lost_ids(fleet["p"])

        await operator.run("cluster standby unset dr")
        await eventually(are_published, within=20)
        await operator.await_roles("shop", {"p": "primary", "a": "replica"})


@pytest.mark.mariadb
async def test_loss_of_a_region_is_accepted_once_under_strict_durability(lab: Lab, tmp_path: Path) -> None:
    p, a, x, y = fleet = await lab.deploy("p -> a x(y)", flavor=Flavor.MARIADB, semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("cluster standby set {x} --of shop --name dr")
        await operator.run("policy set shop --durability strict --reason test", within_s=90)
        await insert(p, 1)
        await fleet.caught_up()
        a.kill()
        p.kill()

        status = await status_with(operator, "start mysqld at", "--accept-loss")
        (command,) = commands(status)
        assert "--accept-loss" in await operator.run("failover shop --to dr", code=1)
        await operator.run(command, code=None)
        await insert(x, 2)
        assert (await x.query("SHOW STATUS LIKE 'Rpl_semi_sync_%_yes_tx'"))[0]["Value"] != "0"
        await eventually(partial(_has_rows, y, [1, 2]), within=30)


@pytest.mark.parametrize(
    "starts_read_only",
    [True, pytest.param(False, marks=pytest.mark.xfail(strict=True, raises=pytest.fail.Exception, reason=_PROTECTED))],
)
async def test_restored_cluster_becomes_a_standby_without_a_rebuild(
    lab: Lab, tmp_path: Path, starts_read_only: bool
) -> None:
    p, _, x, _ = fleet = await lab.deploy("p -> a x(y)")
    await insert(p, 1)
    await fleet.caught_up()
    await promote_by_hand(x)  # A cluster of its own, as if restored from a backup.
    await x.execute(f"SET GLOBAL read_only = {starts_read_only}")
    async with suite_of(fleet, tmp_path) as suite:
        await protect(suite, fleet)
        if not starts_read_only:
            await await_protection(suite, x)
        operator = Operator(suite, fleet)
        await operator.run("cluster name set {p} shop")
        await operator.run("cluster name set {x} dr")
        output = await operator.run("cluster standby set dr --of shop", code=None)
        if "--rebuild" in output:
            pytest.fail(output)
        assert "replicates from" in output


async def _has_rows(server: LabInstance, expected: list[int]) -> bool:
    return await rows(server) == expected
