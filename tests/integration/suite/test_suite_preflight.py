"""`primacy preflight --apply` with a real node and real servers."""

import json
import re
from pathlib import Path

import pytest
from primacy.recovery.v1 import health_pb2, recovery_pb2

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator, is_read_only, named_shop, suite_of
from lab.nodes.outcome import ended_of_kind
from tests.support.suite.roll_command import command_for
from tests.support.suite.waits import expect

pytestmark = pytest.mark.timeout(400)
_OPTION = re.compile(r"^ *(\w+) = (\w+)$", re.MULTILINE)
_UNSAFE = ("--sync-binlog=0", "--innodb-flush-log-at-trx-commit=2")


async def problems(operator: Operator) -> set[str]:
    report = json.loads(await operator.run("preflight shop --output json", code=None))
    return {advice["check"] for advice in report["advice"] if advice["severity"] != "ADVICE_SEVERITY_NOTE"}


@pytest.mark.mysql
async def test_mysql_keeps_the_applied_settings_in_a_restart(lab: Lab, tmp_path: Path) -> None:
    options = (*_UNSAFE, "--relay-log-recovery=OFF")
    p, r = fleet = await lab.deploy("p -> r", options=options, options_for={"r": ["--max-connections=60"]})
    await r.execute(
        "SET GLOBAL super_read_only = OFF",
        "STOP REPLICA",
        "CHANGE REPLICATION SOURCE TO SOURCE_RETRY_COUNT = 10",
        "START REPLICA",
    )

    async def restart(server: LabInstance) -> None:
        await server.shutdown()
        await server.start(persisted=True)
        assert await is_read_only(server)

    # Not the default: it would correct these settings by itself.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite, command_for(fleet, tmp_path, restart) as command:
        operator = await named_shop(suite, fleet)
        assert await problems(operator) >= {"not-ready", "connect-retry-count", "super-read-only", "read-only-at-start"}
        assert "each commit waits for the disk" in await operator.run("preflight shop --apply", code=2)
        assert int(await p.variable("sync_binlog")) == 0

        assert "primacy roll shop" in await operator.run("preflight shop --apply --yes")
        assert await problems(operator) == {"relay-log-recovery"}
        assert not await is_read_only(p)
        assert "need a restart" in await operator.run("preflight shop --apply"), "nothing is left to ask about"
        (change,) = await suite.node(1).recoveries()
        assert change.state == change.STATE_SUCCEEDED

        await operator.run(f"roll shop -- {command}", within_s=200)
        assert await problems(operator) == set()


@pytest.mark.mariadb
async def test_strict_mariadb_is_healthy_only_with_the_printed_option_file(lab: Lab, tmp_path: Path) -> None:
    p, a, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, options=_UNSAFE)
    await a.execute("STOP SLAVE", "CHANGE MASTER TO MASTER_CONNECT_RETRY = 60", "START SLAVE")
    await p.execute("SET GLOBAL read_only = OFF")  # It no longer shows how it has started.

    async def restart(server: LabInstance) -> None:
        await server.shutdown()
        await server.start(*(f"--{name}={value}" for name, value in options))

    # Not the default: it would correct these settings by itself.
    async with (
        suite_of(fleet, tmp_path, asynchronous=True, records_starts=False) as suite,
        command_for(fleet, tmp_path, restart) as command,
    ):
        operator = await named_shop(suite, fleet)
        output = await operator.run("preflight shop --apply --yes")
        assert "SET GLOBAL sync_binlog" not in output
        _, option_file = output.split("[mysqld]")  # One text suits all servers.
        assert ("sync_binlog", "1") in _OPTION.findall(option_file)
        assert "connect-retry" not in await problems(operator)

        of_policy = await operator.run("policy set shop --durability strict --reason test", within_s=90)
        await expect(suite, health_pb2.VERDICT_WARNING, "may start writable")
        of_preflight = await operator.run("preflight shop --apply --yes", code=5)
        options = _OPTION.findall(of_preflight.partition("[mysqld]")[2])
        assert _OPTION.findall(of_policy.rpartition("[mysqld]")[2]) == options
        assert dict(options).keys() >= {"rpl_semi_sync_slave_enabled", "binlog_format", "sync_binlog", "read_only"}
        await b.shutdown()
        await b.start("--read-only=OFF")
        await ended_of_kind(suite, recovery_pb2.RECOVERY_KIND_FENCE, b)
        await expect(suite, health_pb2.VERDICT_WARNING, f"{b.endpoint} starts writable")
        await eventually(lambda: operator.run("drain {a} --plan"), within=30, message="b acknowledges again")

        await operator.run(f"roll shop -- {command}", within_s=200)
        await expect(suite, health_pb2.VERDICT_HEALTHY)
        assert await problems(operator) <= {"unfenced-accounts"}
