"""A server that refuses primacy's login is running: it is reported as that, and is not flooded with logins."""

from pathlib import Path

import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.operator import is_read_only, named_shop, suite_of
from lab.nodes.outcome import assert_failed_over
from lab.replication import is_replicating
from lab.supervised import supervised
from lab.writer import Writer
from tests.support.server_certificates import delete_keys
from tests.support.suite.waits import await_status

pytestmark = pytest.mark.timeout(300)


@pytest.mark.mariadb
async def test_expired_password_of_the_reader_is_named_and_is_no_outage(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
        reader = fleet.credentials.reader
        async with suite_of(fleet, tmp_path) as suite:
            operator = await named_shop(suite, fleet)
            await await_status(operator, "writes work")
            suite.node(1).kill()
            await fleet.primary.execute(f"ALTER USER {reader.user} PASSWORD EXPIRE")
            await fleet.caught_up()
            with Writer([fleet.primary], pause_s=0.1):
                suite.node(1).start()
                outage = ("writes FAIL", "start mysqld", f"{fleet.primary.endpoint} does not respond")
                await await_status(operator, "cannot tell", "renew the expired password", never=outage)
                await fleet.primary.execute(f"ALTER USER {reader.user} IDENTIFIED BY '{reader.password}'")
                await await_status(operator, "writes work", never=outage)
            assert not await is_read_only(fleet.primary)


@pytest.mark.mysql
async def test_wrong_password_holds_one_session_under_connection_control(tmp_path: Path) -> None:
    plugin = ("--plugin-load-add=connection_control.so", "--connection-control-min-connection-delay=5000")
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", options=plugin)
        reader, primary, delayed_counts = fleet.credentials.reader, fleet.primary, []
        async with suite_of(fleet, tmp_path) as suite:
            operator = await named_shop(suite, fleet)
            suite.node(1).kill()
            await primary.execute(f"ALTER USER {reader.user} IDENTIFIED BY 'another'")
            await fleet.caught_up()
            suite.node(1).start()

            async def has_delayed_three_logins() -> bool:
                delayed = "SELECT 1 FROM performance_schema.threads WHERE PROCESSLIST_STATE LIKE '%connection_control%'"
                delayed_counts.append(len(await primary.query(delayed)))
                return int(await primary.status("Connection_control_delay_generated")) >= 3

            await eventually(has_delayed_three_logins, within=120)
            assert max(delayed_counts) == 1
            outage = ("writes FAIL", "start mysqld")
            await await_status(operator, "Access denied", "mysql.reader_password_file", never=outage)
            await primary.execute(f"ALTER USER {reader.user} IDENTIFIED BY '{reader.password}'")
            await await_status(operator, "writes work")


@pytest.mark.mysql
async def test_advice_ends_the_second_writer_that_a_reinstalled_former_primary_is(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1")
        former, successor = fleet
        async with suite_of(fleet, tmp_path) as suite:
            operator = await named_shop(suite, fleet)

            async def is_pinned() -> bool:
                return "rsa:" in await operator.run("server key list {p}")

            await eventually(is_pinned, within=30)
            former.kill()
            await assert_failed_over(suite, fleet, former)
            await former.shutdown()
            delete_keys(former)
            (former.data / "auto.cnf").unlink()
            await former.start("--read-only=OFF", "--super-read-only=OFF")

            commands = [f"server key delete {former.endpoint}", f"server rebuild {former.endpoint}"]
            await await_status(operator, "not the pinned ones", f"primacy {commands[0]}")
            await operator.run(commands[0])
            await await_status(operator, f"primacy {commands[1]}")
            async with supervised(former):
                await operator.run(f"{commands[1]} --yes", within_s=180)
            assert (await is_read_only(former), await is_read_only(successor)) == (True, False)
            await eventually(lambda: is_replicating(former), within=30, message=suite.logs)
