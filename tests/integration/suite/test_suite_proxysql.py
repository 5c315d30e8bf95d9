"""The hostgroups in a stand-in for ProxySQL follow real servers, and never get a former primary that is writable."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.outcome import ended_recovery
from lab.nodes.suite import Suite
from tests.support.proxysql_stand_in import proxysql_stand_in

WRITER, READER = 10, 20


@pytest.mark.mysql
async def test_hostgroups_follow_the_directory_and_a_monitored_one_is_reported(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    former, *replicas = fleet
    with proxysql_stand_in() as proxysql:
        settings = {
            "PRIMACY_RECOVERY_PROXYSQL_SERVERS": f"127.0.0.1:{proxysql.port}",
            "PRIMACY_RECOVERY_PROXYSQL_HOSTGROUPS": json.dumps([f"{former.endpoint}={WRITER}/{READER}"]),
        }
        async with Suite(fleet, tmp_path, nodes=1, settings=settings) as suite:

            async def routes(writer: LabInstance, *readers: LabInstance) -> None:
                expected = {writer.endpoint}, {reader.endpoint for reader in readers}
                await eventually(
                    lambda: (proxysql.online(WRITER), proxysql.online(READER)) == expected,
                    within=30,
                    message=suite.logs,
                )

            async def is_reported() -> bool:
                status = await primacy("status", environment={"PRIMACY_NODES": str(suite.node(1).node)})
                return "DELETE FROM mysql_replication_hostgroups" in " ".join(status.out.split())

            await suite.settled(fleet)
            await suite.set_policy(rejoin_automatically=False)
            await routes(former, *replicas)

            former.kill()
            await eventually(lambda: proxysql.online(WRITER) - {former.endpoint}, within=30, message=suite.logs)
            primary, replica = replicas if proxysql.online(WRITER) == {replicas[0].endpoint} else replicas[::-1]
            await routes(primary, replica)
            await ended_recovery(suite, former)  # It would report a replica that is stopped before its end as lost.

            changes = len(proxysql.history)
            await former.start()  # Writable, as it was deployed.
            await replica.execute("STOP REPLICA")
            await routes(primary, primary)
            await replica.execute("START REPLICA")
            await routes(primary, replica)
            online = {port for rows in proxysql.history[changes:] for _, _, port, status in rows if status == "ONLINE"}
            assert former.port not in online

            proxysql.answer(f"INSERT INTO mysql_replication_hostgroups VALUES ({WRITER}, {READER}, 'read_only', '')")
            await eventually(is_reported, within=40, message=suite.logs)
