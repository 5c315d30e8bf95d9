"""`primacy roll` upgrades real servers, and stops while the primary still has the old version."""

from pathlib import Path

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of
from lab.writer import Writer
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import insert, rows
from tests.support.suite.roll_command import command_for

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(400)]


async def test_roll_stops_at_the_first_server_that_accounts_cannot_log_in_to(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", version="8.0", semi_sync=True, options_for={"p": ["--expire-logs-days=7"]})
    first, second = sorted(fleet.replicas, key=lambda replica: replica.port)
    for account in (fleet.credentials.replication, fleet.credentials.app):
        await fleet["p"].execute(
            f"ALTER USER {account.user} IDENTIFIED WITH mysql_native_password BY '{account.password}'"
        )
    for replica in fleet.replicas:
        await replica.execute("STOP REPLICA", "START REPLICA")
    async with (
        suite_of(fleet, tmp_path) as suite,
        command_for(fleet, tmp_path, lambda server: server.upgrade("8.4")) as command,
    ):
        operator = await named_shop(suite, fleet)
        assert "is used by repl@%, app@%" in await operator.run("preflight shop", code=None)

        output = await operator.run(f"roll shop -- {command}", code=1, within_s=200)
        assert f"{first.endpoint} stays drained, because repl@%, app@% cannot log in" in output
        assert f"{first.endpoint}  auth-plugin" in await operator.run("preflight shop", code=5)
        assert "cannot log in" in await operator.run(f"undrain {first.endpoint}", code=1)

        await first.upgrade("8.4", "--mysql-native-password=ON")
        assert "--ignore-option expire_logs_days" in await operator.run(f"roll shop -- {command}", code=1, within_s=100)
        assert [(await server.variable("version"))[:3] for server in (second, fleet["p"])] == ["8.0", "8.0"]
        assert [primary.epoch for primary in (await suite.node(1).primaries()).values()] == [1]


async def test_roll_soaks_pauses_before_the_primary_and_continues(lab: Lab, tmp_path: Path) -> None:
    options = {"p": ["--innodb-defragment=1"]}
    fleet = await lab.deploy("p -> a", flavor=Flavor.MARIADB, version="10.11", options_for=options)
    async with (
        suite_of(fleet, tmp_path) as suite,
        command_for(fleet, tmp_path, lambda server: server.upgrade("11.8")) as command,
    ):
        operator = await named_shop(suite, fleet)
        output = await operator.run(f"roll shop -- {command}", code=1, within_s=100)
        assert "innodb_snapshot_isolation is 'ON'" in output
        assert "--ignore-option innodb_defragment" in output

        roll = "roll shop --ignore-option innodb-defragment"
        await eventually(lambda: _has_run_for_two_seconds(fleet["a"]), within=10)
        await fleet["a"].restart()
        assert "restarted during its soak" in await operator.run(f"{roll} --soak 1h -- {command}", code=1, within_s=100)
        output = await operator.run(f"{roll} --soak 8s --pause-before-primary -- {command}", within_s=100)
        assert "paused before the primary" in output
        assert int(await fleet["a"].status("Uptime")) >= 8
        assert (await fleet["p"].variable("version")).startswith("10.11")

        assert "the roll is complete" in await operator.run(f"{roll} -- {command}", within_s=100)
        assert (await fleet["p"].variable("version")).startswith("11.8")


async def test_upgrade_from_mysql_5_7_survives_a_crash_of_the_primary(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", version="5.7")
    p, (first, second) = fleet["p"], sorted(fleet.replicas, key=lambda replica: replica.port)

    async def have_equal_rows() -> bool:
        tables = [await rows(server) for server in fleet if server.running]
        return all(table == tables[0] for table in tables)

    async def upgrade(server: LabInstance) -> None:
        if server.version.startswith("5.7"):
            await server.upgrade("8.0")

    async def upgrade_and_crash(server: LabInstance) -> None:
        await upgrade(server)
        await insert(p, -1)
        await eventually(have_equal_rows, within=60)
        await suite.caught_up()
        p.kill()
        await operator.await_roles("shop", {"p": "deposed", first.name: "replica", second.name: "primary"})

    # Not the default: the lab's 5.7.20 is too old for it.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)
        # Only the replica that still runs 5.7 can be the source of both versions.
        async with command_for(fleet, tmp_path, upgrade_and_crash) as command:
            assert "no further server is drained" in await operator.run(f"roll shop -- {command}", code=1, within_s=200)
        await insert(second, -2)
        await p.start()
        await operator.await_roles("shop", {"p": "replica", first.name: "replica", second.name: "primary"})

        with Writer(list(fleet), pause_s=0.05) as writer:
            async with command_for(fleet, tmp_path, upgrade) as command:
                assert "the roll is complete" in await operator.run(f"roll shop -- {command}", within_s=300)
            count = writer.count
            await eventually(lambda: writer.count > count, within=30)
        await eventually(have_equal_rows, within=60)
        assert (await rows(p))[:2] == [-2, -1]
        assert not await writer.lost_ids(p)
        assert [(await server.variable("version"))[:3] for server in fleet] == ["8.0"] * 3


async def _has_run_for_two_seconds(server: LabInstance) -> bool:
    """A process is identified by the second of its start."""
    return int(await server.status("Uptime")) >= 2
