"""A server that refuses primacy's login is running: it is reported as that, and is not flooded with logins."""

from __future__ import annotations

from pathlib import Path

import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.operator import Operator, is_read_only, named_shop, suite_of
from lab.writer import Writer

pytestmark = pytest.mark.timeout(300)
FLAVORS = [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value), id=flavor.value) for flavor in Flavor]


async def await_status(operator: Operator, *texts: str, never: tuple[str, ...] = ()) -> None:
    """Wait until `primacy status` has all texts; fail if it has one of `never` on the way."""
    shown = [""]

    async def has_texts() -> bool:
        shown.append(" ".join((await operator.run("status", code=None)).split()))
        return all(text in shown[-1] for text in texts)

    await eventually(has_texts, within=60, message=lambda: shown[-1])
    assert not [status for status in shown if any(text in status for text in never)]


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_expired_password_of_the_reader_is_named_and_is_no_outage(flavor: Flavor, tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", flavor=flavor)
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
                await await_status(operator, "renew the expired password", never=outage)
                await await_status(operator, "unknown", never=outage)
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
