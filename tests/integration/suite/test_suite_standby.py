"""A standby cluster on real servers under load."""

import json
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import grpc
import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator, is_read_only, named_shop, promote_by_hand, suite_of
from lab.writer import Writer
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import insert, rows
from tests.support.suite.waits import commands, status_with

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]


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
    await fleet.caught_up()
    await promote_by_hand(fleet["x"])  # A cluster of its own, as if restored from a backup.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator, node = Operator(suite, fleet), suite.node(1)
        await suite.leader()

        async def are_published() -> bool:
            return len(await node.primaries()) == 2

        async def await_primary(name: str) -> None:
            await operator.await_roles("shop", dict.fromkeys("paxy", "replica") | {name: "primary"})
            assert [server.name for server in fleet if not await is_read_only(server)] == [name]
            assert list(await node.primaries()) == [fleet[name].endpoint]

        await eventually(are_published, within=60, retry_on=grpc.aio.AioRpcError)
        await operator.run("cluster name set {p} shop")
        await operator.run("cluster name set {x} dr")

        with Writer([fleet["p"]], first_id=1_000_000, pause_s=0.02) as writer:
            await _await_writes(writer)
            assert "replicates from" in await operator.run("cluster standby set dr --of shop")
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


@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_loss_of_a_region_is_accepted_once_under_strict_durability(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    p, a, x, y = fleet = await lab.deploy("p -> a x(y)", flavor=flavor, semi_sync=True)
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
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


async def _has_rows(server: LabInstance, expected: list[int]) -> bool:
    return await rows(server) == expected
