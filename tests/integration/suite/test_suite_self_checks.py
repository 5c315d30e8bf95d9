"""A real node reports what is wrong with its own credentials and stores, in `preflight` as in `status`."""

from functools import partial
from pathlib import Path

import pytest

from lab import Flavor, Lab
from lab.errors import MissingPrerequisite
from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of
from lab.nodes.suite import Suite
from lab.small_disk import fill, small_disk
from services.shared.runtime.config.values import CONFIG_VARIABLE
from tests.support.suite.waits import status_with

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]


def files(directory: Path, pattern: str) -> list[Path]:
    return list(directory.rglob(pattern))


async def test_preflight_and_status_name_the_file_of_a_wrong_password(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a", flavor=Flavor.MYSQL)
    accounts = fleet.credentials
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        for account in (accounts.management, accounts.replication, accounts.reader):
            (file,) = files(tmp_path, f"{account.user}.password")
            file.write_text("outdated")
            report = await operator.run("preflight shop", code=5)
            assert str(file) in report or account is accounts.reader  # Without that account, no server is inspected.
            await status_with(operator, str(file))
            file.write_text(account.password)
        assert ".password" not in await operator.run("preflight shop", code=None)

        await fleet["p"].execute(f"ALTER USER {accounts.management.user} ACCOUNT LOCK")
        assert "login-failed" in await operator.run("preflight shop", code=5)


async def test_node_sets_damaged_caches_aside_and_fails_over(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        node.kill()
        for file in (*files(tmp_path, "discovery.db*"), *files(tmp_path, "analysis.db*")):
            file.write_bytes(b"garbage" * 1000)
        node.start()
        await status_with(operator, "healthy: shop")
        assert {file.name for file in files(tmp_path, "*.damaged")} == {"analysis.db.damaged", "discovery.db.damaged"}

        fleet["p"].kill()
        await operator.await_roles("shop", {"p": "deposed", "a": "primary"})

        (file,) = files(tmp_path, "primacy.password")
        file.unlink()
        await status_with(operator, f"{file} is missing", options="--full")


@pytest.mark.mariadb
async def test_separate_disk_of_consensus_is_reported_before_it_is_full(lab: Lab, tmp_path: Path) -> None:
    with small_disk(tmp_path / "raft", 260) as disk:
        if disk is None:
            raise MissingPrerequisite("mounting a file system needs root")
        (file := tmp_path / "primacy.toml").write_text(f'[consensus]\nstore_url = "sqlite:///{disk}/consensus.db"\n')
        fleet = await lab.deploy("p -> a", flavor=Flavor.MARIADB)
        async with Suite(fleet, tmp_path / "suite", nodes=1, settings={CONFIG_VARIABLE: str(file)}) as suite:
            operator = await named_shop(suite, fleet)

            async def is_reported(expected: bool) -> bool:
                outputs = [await operator.run(command, code=None) for command in ("status", "node status")]
                return all(("MiB free in" in output) is expected for output in outputs)

            (disk / "ballast").write_bytes(bytes(140 << 20))
            await eventually(partial(is_reported, True), within=60)
            fill(disk / "ballast")
            assert await is_reported(True)
            (disk / "ballast").unlink()
            await eventually(partial(is_reported, False), within=60)
