"""A tool that registers as a replica in order to read the binary log is not reported as an unmonitored server."""

import contextlib
from pathlib import Path

import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.operator import suite_of
from tests.support.lab_servers import FLAVORS, reading_log
from tests.support.suite.managed import run

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_gh_ost_on_another_host_is_no_unmonitored_server(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    p, _ = fleet = await lab.deploy("p -> r", flavor=flavor)
    async with suite_of(fleet, tmp_path) as suite:

        async def is_only_the_server_reported() -> bool:
            status = " ".join((await run(suite, "status --full")).out.split())
            assert f"a failover would leave behind: server.invalid:{p.port}" in status
            assert "gh-ost" not in status.replace(str(tmp_path), "")
            return True

        with contextlib.ExitStack() as clients:
            clients.enter_context(reading_log(p, "gh-ost1.invalid", 99999))
            if flavor is Flavor.MYSQL:  # Concurrent migrations have other server IDs, and newer versions send a UUID.
                clients.enter_context(reading_log(p, "gh-ost2.invalid", 7002))
                clients.enter_context(reading_log(p, "gh-ost3.invalid", 7003, sends_uuid=True))
            clients.enter_context(reading_log(p, "server.invalid", 7004, checksum="@@binlog_checksum", sends_uuid=True))
            await eventually(is_only_the_server_reported, within=30)
