"""Every node reports what would make a failover fail, before the primary does. Real nodes and servers."""

import asyncio
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.recovery.v1 import health_pb2 as pb
from primacy.recovery.v1 import health_pb2_grpc, recovery_pb2

from lab import Flavor, Fleet, Lab
from lab.eventually import eventually
from lab.nodes.certificates import Authority
from lab.nodes.operator import named_shop, suite_of
from lab.nodes.outcome import protect
from lab.nodes.receivers import message_receiver
from lab.nodes.suite import Suite, SuiteNode
from lab.writer import Writer
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.privileges import Task
from services.shared.registry.policy import LossRule
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.topology.convert import key_from_proto
from tests.support.suite.waits import expect_readiness

pytestmark = [pytest.mark.timeout(300), pytest.mark.mysql]


def group_condition(health: pb.GetHealthResponse, condition_type: int) -> Condition:
    return next(condition for condition in health.fleet.conditions if condition.type == condition_type)


async def follow(node: SuiteNode, total: pb.GetHealthResponse) -> None:
    """Add up the messages of `WatchHealth`."""
    clusters: dict[str, pb.ClusterHealth] = {}
    stub = health_pb2_grpc.HealthServiceStub(node.channel(Service.RECOVERY))
    async for message in stub.WatchHealth(pb.WatchHealthRequest(view=pb.HEALTH_VIEW_FULL), wait_for_ready=True):
        clusters |= {cluster.cluster_id: cluster for cluster in message.changed}
        clusters = {key: clusters[key] for key in sorted(clusters) if key not in message.removed_cluster_ids}
        total.CopyFrom(pb.GetHealthResponse(fleet=message.fleet, clusters=clusters.values()))


async def rotate_password(suite: Suite, fleet: Fleet, directory: Path) -> None:
    user = fleet.credentials.management.user
    await asyncio.to_thread((directory / f"{user}.password").write_text, "rotated")
    assert "Access denied" in (await expect_readiness(suite, "login-failed")).conditions[-1].evidence
    await fleet.primary.execute(f"REVOKE RELOAD ON *.* FROM {user}", f"ALTER USER {user} IDENTIFIED BY 'rotated'")
    advice = (await expect_readiness(suite, "privileges-missing")).conditions[-1].advice
    await fleet.primary.execute(*advice.options[0].steps[0].run_sql.statements)
    await expect_readiness(suite, "")


async def start_replica_with_user(suite: Suite, fleet: Fleet) -> None:
    primary, sibling, replica = fleet
    account = fleet.credentials.replication
    store = "CHANGE REPLICATION SOURCE TO SOURCE_USER = '{}', SOURCE_PASSWORD = '{}'"
    start = f"START REPLICA USER = '{account.user}' PASSWORD = '{account.password}'"
    await replica.execute("STOP REPLICA", store.format("", ""))
    await expect_readiness(suite, "no-replication-account")  # A stop that a probe sees brings the login forward.
    await replica.execute(start)
    await suite.settled(fleet)
    assert (
        key_from_proto((await expect_readiness(suite, "no-replication-account")).conditions[-1].instance).port
        == replica.port
    )
    await primary.execute(f"ALTER USER {account.user} IDENTIFIED BY 'rotated'")
    await replica.execute("STOP REPLICA", store.format(account.user, "rotated"), "START REPLICA")
    await expect_readiness(suite, "replication-password-changed")
    await sibling.execute("STOP REPLICA", store.format(account.user, "rotated"), "START REPLICA")
    await expect_readiness(suite, "")


async def test_obstacles_to_a_failover_show_on_every_node(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    messages, watched = list[dict[str, Any]](), pb.GetHealthResponse()
    async with message_receiver(messages) as inbox:
        settings = {"PRIMACY_RECOVERY_NOTIFY": f'["severity=critical json://127.0.0.1:{inbox}"]'}
        # Not the default: the loss rule and the cooldown must refuse a failover.
        async with (
            Suite(fleet, tmp_path, nodes=2, settings=settings, asynchronous=True) as suite,
            asyncio.TaskGroup() as tasks,
        ):
            node = suite.node(1)
            watch = tasks.create_task(follow(node, watched))
            await suite.settled(fleet)  # A rehearsal with the first replica that was read may promote another one.
            await expect_readiness(suite, "")

            async def healthy() -> pb.ClusterHealth:
                health = await node.health()
                assert health.fleet.verdict == pb.VERDICT_HEALTHY, health.fleet.summary
                return health.clusters[0]

            cluster = await eventually(healthy, within=60)
            plan = (await node.recovery.Plan(recovery_pb2.PlanRequest(instance=cluster.primary), timeout=10)).plan
            assert (cluster.rehearsal.successor, cluster.rehearsal.loss.state) == (plan.successor, plan.loss.state)

            await suite.set_policy(loss_rule=LossRule.LOSSLESS)
            await expect_readiness(suite, "failover-refused")
            await suite.set_policy(loss_rule=LossRule.AVAILABILITY_FIRST)
            await rotate_password(suite, fleet, tmp_path)
            await start_replica_with_user(suite, fleet)

            fleet.primary.kill()
            await expect_readiness(suite, "anti-flapping")
            await eventually(lambda: "the cooldown blocks" in str(messages), within=60, message=suite.logs)

            messages.clear()
            suite.node(2).kill()
            await eventually(lambda: "no leader with a quorum" in str(messages), within=60, message=suite.logs)
            health = await node.health()
            assert health.fleet.verdict == pb.VERDICT_CRITICAL
            assert group_condition(health, Condition.TYPE_QUORUM).reason == "no-quorum"

            async def adds_up() -> bool:
                current = await node.health()
                current.fleet.staleness.CopyFrom(watched.fleet.staleness)
                return current == watched

            await eventually(adds_up, within=20)
            watch.cancel()


async def test_certificate_that_expires_tomorrow_is_not_healthy(lab: Lab, tmp_path: Path) -> None:
    fleet, authority = await lab.deploy("p"), Authority(tmp_path / "certificates")
    issued = authority.issue("node1", valid_for=timedelta(days=1))
    files: dict[str, Any] = {
        "tls_cert_file": issued.cert,
        "tls_key_file": issued.key,
        "tls_ca_file": issued.ca,
    }
    settings = {f"PRIMACY_ALL_{name.upper()}": str(file) for name, file in files.items()}
    async with (
        Suite(fleet, tmp_path, nodes=1, settings=settings) as suite,
        open_channel(suite.node(1).node.endpoint(Service.RECOVERY), ServiceSettings(**files)) as channel,
    ):

        async def only_the_certificate() -> bool:
            health = await health_pb2_grpc.HealthServiceStub(channel).GetHealth(pb.GetHealthRequest(), timeout=5)
            assert {condition.reason for condition in health.fleet.conditions} == {"", "certificate-expires"}
            assert health.clusters[0].conditions[-1].accepted == "it is a standalone server"
            return health.fleet.verdict == pb.VERDICT_WARNING

        await eventually(
            only_the_certificate, within=60, retry_on=(grpc.aio.AioRpcError, IndexError), message=suite.logs
        )


@pytest.mark.parametrize(
    ("flavor", "statement"),
    [
        pytest.param(Flavor.MYSQL, "SET GLOBAL require_secure_transport = ON", id="server"),
        pytest.param(Flavor.MYSQL, "ALTER USER {user} REQUIRE SSL", id="account"),
        pytest.param(Flavor.MARIADB, "ALTER USER {user} REQUIRE SSL", id="account on MariaDB"),
    ],
)
async def test_connected_channel_without_tls_is_reported_once_its_source_requires_it(
    lab: Lab, flavor: Flavor, statement: str, tmp_path: Path
) -> None:
    p, a = fleet = await lab.deploy("p -> a", flavor=flavor)
    settings = {"PRIMACY_ALL_MYSQL_TLS": "required"} if flavor is Flavor.MYSQL else {}
    await p.execute(statement.format(user=fleet.credentials.replication.user))
    async with Suite(fleet, tmp_path, nodes=1, settings=settings) as suite:
        condition = (await expect_readiness(suite, "replication-tls-required")).conditions[-1]
        assert key_from_proto(condition.instance).port == a.port
        if flavor is Flavor.MYSQL:
            await a.execute("STOP REPLICA", "CHANGE REPLICATION SOURCE TO SOURCE_SSL = 1", "START REPLICA")
            await expect_readiness(suite, "")


@pytest.mark.parametrize("flavor", list(Flavor))
async def test_events_move_with_the_primary_or_are_reported_before(lab: Lab, flavor: Flavor, tmp_path: Path) -> None:
    p, a = fleet = await lab.deploy("p -> a", flavor=flavor, semi_sync=True)
    await p.execute("CREATE DEFINER = app EVENT app.nightly ON SCHEDULE EVERY 1 DAY DO DO 1")
    await fleet.caught_up()
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        if flavor is Flavor.MYSQL or not Dialect.of_session(p.version).super_covers_parts:  # Else SUPER suffices.
            condition = (await expect_readiness(suite, "events-would-stop")).conditions[-1]
            assert "app.nightly" in condition.evidence
            await operator.run("policy set shop --no-move-events --reason test")
            await expect_readiness(suite, "")
            await p.execute(*condition.advice.options[0].steps[0].run_sql.statements)
            await operator.run("policy set shop --move-events --reason test")
        await expect_readiness(suite, "")

        p.kill()

        await eventually(lambda: a.query("SHOW EVENTS FROM app WHERE Status = 'ENABLED'"), within=30)


async def test_replica_without_an_event_scheduler_is_reported(lab: Lab, tmp_path: Path) -> None:
    p, a = fleet = await lab.deploy("p -> a", flavor=Flavor.MYSQL, semi_sync=True)
    await fleet.permit(Task.MOVE_EVENTS)
    await p.execute(
        "SET GLOBAL event_scheduler = ON", "CREATE DEFINER = app EVENT app.e ON SCHEDULE EVERY 1 DAY DO DO 1"
    )
    await a.execute("SET GLOBAL event_scheduler = OFF")
    await fleet.caught_up()
    async with suite_of(fleet, tmp_path) as suite:
        await protect(suite, fleet)
        assert "event_scheduler" in (await expect_readiness(suite, "events-would-stop")).conditions[-1].evidence
        await a.execute("SET GLOBAL event_scheduler = ON")
        await expect_readiness(suite, "")


async def test_events_that_a_promotion_left_disabled_are_reported_until_they_run(lab: Lab, tmp_path: Path) -> None:
    """An event that an operator has disabled is neither reported, nor enabled by the promotion after the next."""
    p, a, b = fleet = await lab.deploy("p -> a b")
    create = "CREATE DEFINER = app EVENT app.{} ON SCHEDULE EVERY 1 DAY {} DO DO 1"
    await p.execute(create.format("nightly", "ENABLE"), create.format("retired", "DISABLE"))
    await fleet.caught_up()
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        grant = (await expect_readiness(suite, "events-would-stop")).conditions[-1].advice
        with Writer(tuple(fleet), pause_s=0.05):
            await operator.run("switchover shop --to {a}")
            await a.execute(*grant.options[0].steps[0].run_sql.statements)

            advice = (await expect_readiness(suite, "events-stopped")).conditions[-1].advice
            await a.execute(*advice.options[0].steps[0].run_sql.statements)
            await expect_readiness(suite, "")
            await operator.run("switchover shop --to {b}")

        assert [row["Name"] for row in await b.query("SHOW EVENTS FROM app WHERE Status = 'ENABLED'")] == ["nightly"]
        await expect_readiness(suite, "")


async def test_disabled_event_stays_disabled_after_its_primary_is_retired(lab: Lab, tmp_path: Path) -> None:
    p, _, b = fleet = await lab.deploy("p -> a b")
    await fleet.permit(Task.MOVE_EVENTS)
    await p.execute("CREATE DEFINER = app EVENT app.unused ON SCHEDULE EVERY 1 DAY DISABLE DO DO 1")
    await fleet.caught_up()
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("switchover shop --to {a}")
        await operator.run("retire {p}")
        await expect_readiness(suite, "events-stopped")

        await operator.run("switchover shop --to {b}")

        assert not await b.query("SHOW EVENTS FROM app WHERE Status = 'ENABLED'")
