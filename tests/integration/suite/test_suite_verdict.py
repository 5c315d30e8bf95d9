"""A replica that replicates, but could not serve applications. A real node and real servers."""

import asyncio
from datetime import timedelta
from pathlib import Path

import pytest
from primacy.recovery.v1 import health_pb2 as pb

from lab import Lab, LabInstance
from lab.errors import MissingPrerequisite
from lab.eventually import eventually
from lab.nodes.certificates import Authority, Certificate
from lab.nodes.operator import named_shop, suite_of
from lab.replication import execute_unlogged
from lab.small_disk import fill, small_disk
from services.shared.runtime.config.nodes import Service
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from tests.support.http import fetch
from tests.support.recovery.lab_world import insert
from tests.support.suite.waits import expect

pytestmark = pytest.mark.timeout(300)


@pytest.mark.mariadb
async def test_account_that_has_never_replicated_is_named_before_and_after_a_failover(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, options=["--binlog-do-db=app"])
    p, r = fleet
    create = ("CREATE USER web IDENTIFIED BY 'secret'", "GRANT ALL ON app.* TO web")
    await p.execute("INSERT INTO app.writes (id) VALUES (1)", "USE mysql", *create)
    # Not the default: it refuses the failover of a primary with a filtered binary log.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator, missing = await named_shop(suite, fleet), "the account web@% is missing"
        await expect(suite, pb.VERDICT_WARNING, missing)
        assert f"last resort: {r.endpoint} ({missing}" in await operator.run("topology shop")
        assert "web@%" in await operator.run("preflight shop", code=5)
        assert "web@%" in await operator.run("switchover shop", code=1)

        p.kill()
        cluster = await expect(suite, pb.VERDICT_CRITICAL, f"{r.endpoint} was promoted although {missing}")
        assert cluster.story.writes != pb.Story.WRITES_WORK
        await r.execute(*create)
        await operator.run("preflight shop", code=None)
        await expect(suite, pb.VERDICT_WARNING)


@pytest.mark.mariadb
async def test_replica_with_an_expired_certificate_is_promoted_last(lab: Lab, tmp_path: Path) -> None:
    authority, options = Authority(tmp_path / "tls"), {}
    for name, days in {"a": -1, "b": 13}.items():
        certificate = authority.issue(name, valid_for=timedelta(days))
        options[name] = [f"--ssl-cert={certificate.cert}", f"--ssl-key={certificate.key}"]
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, options_for=options)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("server rule set {a} prefer")
        await expect(suite, pb.VERDICT_WARNING, "certificate expired at")
        await expect(suite, pb.VERDICT_WARNING, "certificate expires at")
        await suite.caught_up()
        fleet["p"].kill()
        await operator.await_roles("shop", {"p": "deposed", "a": "replica", "b": "primary"})


@pytest.mark.mysql
async def test_replica_with_a_full_disk_gets_no_readers_and_is_not_tried(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small", 2) as disk:
        if disk is None:
            raise MissingPrerequisite("a small file system needs root")
        async with Lab() as lab:
            fleet = await lab.deploy("p -> a b", options_for={"a": [f"--relay-log={disk}/relay"]})
            p, a, b = fleet
            async with suite_of(fleet, tmp_path) as suite:
                operator, node = await named_shop(suite, fleet), suite.node(1)
                await operator.run("server rule set {a} prefer")
                cluster = await expect(suite, pb.VERDICT_HEALTHY)
                assert [list(replica.reasons) for replica in cluster.replicas] == [[], []]
                await asyncio.to_thread(fill, disk / "ballast")
                await p.execute(*(f"INSERT INTO app.writes (id) VALUES ({number})" for number in range(60)))

                async def only_b_is_read() -> bool:
                    port = InstanceKey.parse(node.node.endpoint(Service.GATEWAY)).port
                    checks = [await fetch(port, f"/replica/shop?max_lag=1h&instance={one.endpoint}") for one in (a, b)]
                    assert [check.status for check in checks] == [503, 200]
                    return True

                await eventually(only_b_is_read, within=60)
                await suite.caught_up()
                assert (await expect(suite, pb.VERDICT_WARNING)).rehearsal.successor == b.endpoint
                p.kill()

                async def is_promoted() -> bool:
                    return (await node.health()).clusters[0].primary == b.endpoint

                await eventually(is_promoted, within=60)


@pytest.mark.mysql
async def test_expired_certificates_are_named_before_and_after_a_strict_failover(lab: Lab, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "tls")
    valid = authority.issue("valid")
    fleet = await lab.deploy("p -> a b", semi_sync=True)

    async def load(certificate: Certificate, *servers: LabInstance) -> None:
        for server in servers:
            files = f"ssl_ca = '{certificate.ca}', ssl_cert = '{certificate.cert}', ssl_key = '{certificate.key}'"
            await server.execute(f"SET GLOBAL {files}", "ALTER INSTANCE RELOAD TLS")

    await load(valid, *fleet)
    verifying = f"SOURCE_SSL = 1, SOURCE_SSL_CA = '{valid.ca}', SOURCE_SSL_VERIFY_SERVER_CERT = 1"
    for replica in fleet.replicas:
        await replica.execute("STOP REPLICA", f"CHANGE REPLICATION SOURCE TO {verifying}", "START REPLICA")
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("policy set shop --durability strict --reason test", within_s=90)
        await expect(suite, pb.VERDICT_WARNING, "certificate expires at")
        await load(authority.issue("brief", valid_for=timedelta(seconds=15)), *fleet)  # MySQL loads no expired one.
        await expect(suite, pb.VERDICT_WARNING, "No replica is ready")

        fleet["p"].kill()
        cluster = await expect(suite, pb.VERDICT_CRITICAL, "certificate expired at")
        assert "renew the TLS certificate" in cluster.story.action
        await load(valid, *fleet.replicas)
        await insert(next(server for server in fleet if server.endpoint == cluster.primary), 1)


@pytest.mark.mariadb
async def test_purged_logs_and_a_locked_replication_account_are_reasons(lab: Lab, tmp_path: Path) -> None:
    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await execute_unlogged(r, f"ALTER USER {fleet.credentials.replication.user} ACCOUNT LOCK")
        assert "replication-account: " in await operator.run("preflight shop", code=5)
        await r.execute("STOP SLAVE")
        await insert(p, 1)

        async def is_purged() -> bool:
            await p.execute("FLUSH BINARY LOGS", "PURGE BINARY LOGS BEFORE NOW()")
            return "purged: " in await operator.run("preflight shop", code=5)

        await eventually(is_purged, within=60)
        await suite.caught_up()
        (verdict,) = (await expect(suite, pb.VERDICT_WARNING)).replicas
        assert {reason.code for reason in verdict.reasons} >= {"purged", "replication-account"}
