"""The page "Remove primacy" on real servers: afterwards, the primary takes writes without primacy and replicas."""

import asyncio
import re
from pathlib import Path

import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import is_read_only, named_shop, suite_of
from tests.install.page import text_of

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]

_PAGE = text_of("how-to/nodes.md", "Remove primacy")
_STRICT = "policy set shop --durability strict --reason test"


async def restart(server: LabInstance) -> None:
    await server.shutdown()
    await server.start(persisted=server.flavor is Flavor.MYSQL)


async def persisted(server: LabInstance) -> set[str]:
    rows = await server.query("SELECT VARIABLE_NAME AS name FROM performance_schema.persisted_variables")
    return {row["name"] for row in rows}


async def write(server: LabInstance, row_id: int) -> None:
    await server.execute(f"INSERT INTO app.writes (id) VALUES ({row_id})", timeout_s=60)


@pytest.mark.parametrize("flavor", Flavor)
async def test_primary_needs_no_manager_after_the_commands_of_the_page(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    p, a, retired = fleet = await lab.deploy("p -> a retired", flavor=flavor, semi_sync=True)
    dry_run, forget = re.findall(r"^primacy (cluster .*)$", _PAGE, re.MULTILINE)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        assert "check its option file" in await operator.run("retire {retired} --undo-settings", within_s=90)
        assert f"commits on {p.endpoint} wait without a timeout" in await operator.run(dry_run)
        assert f"undone on {p.endpoint}" in await operator.run(forget)

    assert await is_read_only(retired)
    if flavor is Flavor.MYSQL:
        assert [await persisted(server) for server in fleet] == [set(), {"super_read_only"}, set()]
    a.kill()
    await write(p, 1)
    await restart(p)
    assert not await is_read_only(p)


@pytest.mark.parametrize("flavor", Flavor)
async def test_undo_completes_the_commits_that_wait_for_a_dead_replica(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    p, a = fleet = await lab.deploy("p -> a", flavor=flavor, semi_sync=True)
    waiting = "SELECT 1 FROM information_schema.processlist WHERE STATE LIKE '%semi-sync ACK%'"
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run(_STRICT, within_s=90)
        a.kill()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write(p, 1))
            await eventually(lambda: p.query(waiting), within=30)
            assert f"undone on {p.endpoint}" in await operator.run("cluster forget shop --undo-settings")


async def test_settings_are_kept_unless_asked_and_can_be_undone_by_sql(lab: Lab, tmp_path: Path) -> None:
    p, a = fleet = await lab.deploy("p -> a", semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run(_STRICT, within_s=90)
        a.kill()
        output = " ".join((await operator.run("cluster forget shop")).split())
    assert f"{p.endpoint} starts read-only" in output
    assert f"{a.endpoint} was not read" in output

    await restart(p)
    assert await is_read_only(p)
    await p.execute(*re.findall(r"^(.*);$", _PAGE, re.MULTILINE))
    await write(p, 1)
    (printed,) = re.findall(r"`(.*?)`", output)
    await p.execute(*printed.split("; "))
    assert not await persisted(p)
