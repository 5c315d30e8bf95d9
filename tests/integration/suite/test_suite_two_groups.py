"""Of two groups that watch one cluster, exactly one acts. A group's own sessions never stop it."""

import signal
from pathlib import Path

import pytest

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.nodes.outcome import assert_failed_over, protect
from lab.nodes.suite import Suite
from services.recovery.execute.mysql.adapter import MysqlSession
from services.recovery.execute.mysql.claim_locks import build_claim
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.errors import StatementFailed
from services.shared.topology.key import InstanceKey
from tests.support.suite.waits import status_with

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]

OTHER_GROUP = "Another primacy group acts on this cluster"


async def claim_holder(server: LabInstance) -> int | None:
    return (await server.query("SELECT IS_USED_LOCK('primacy.group') AS holder"))[0]["holder"]


async def has_other_group(suite: Suite) -> bool:
    return "other-group" in str((await suite.node(1).health()).clusters)


@pytest.mark.parametrize("flavor", Flavor)
async def test_second_group_changes_nothing_and_says_why(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    """The first group is asynchronous, and the default of the second one would switch semi-sync on."""
    fleet = await lab.deploy("p -> a b c", flavor=flavor)
    # Not the default: that of the second group must have something to change.
    async with suite_of(fleet, tmp_path, asynchronous=True) as first:
        await named_shop(first, fleet)
        await eventually(lambda: claim_holder(fleet.primary), within=30)
        (tmp_path / "second").mkdir()
        async with suite_of(fleet, tmp_path / "second") as second:
            await second.settled(fleet)
            operator = Operator(second, fleet)
            await operator.run("cluster name set {p} shop")
            await status_with(operator, OTHER_GROUP, "primacy@")
            await operator.run("status shop", code=5)
            assert "another primacy group" in await operator.run("switchover shop --to {a}", code=1)
            assert not await has_other_group(first)
            for server in fleet:
                semi_sync = await server.query("SHOW GLOBAL VARIABLES LIKE 'rpl_semi_sync_%_enabled'")
                assert "ON" not in [row["Value"] for row in semi_sync]

            fleet.primary.kill()
            await assert_failed_over(first, fleet, fleet.primary)
            assert await second.node(1).recoveries() == []


@pytest.mark.mariadb
async def test_waiting_group_takes_over_from_one_whose_sessions_are_left_over(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as first:
        await named_shop(first, fleet)
        await eventually(lambda: claim_holder(fleet.primary), within=30)
        (tmp_path / "second").mkdir()
        async with suite_of(fleet, tmp_path / "second") as second:
            await second.settled(fleet)
            await eventually(lambda: has_other_group(second), within=30, message=second.logs)

            async def has_taken_over() -> bool:
                return not await has_other_group(second) and bool(await claim_holder(fleet.primary))

            first.node(1).signal(signal.SIGSTOP)  # As after a power cut, the servers see no end of its sessions.
            await eventually(has_taken_over, within=120, message=second.logs)
            first.node(1).signal(signal.SIGCONT)
            await eventually(lambda: has_other_group(first), within=60, message=first.logs)

            fleet.primary.kill()
            await assert_failed_over(second, fleet, fleet.primary)


async def test_new_leader_fails_over_beside_the_sessions_of_the_former_one(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b")
    async with Suite(fleet, tmp_path, seeds=fleet.endpoints) as suite:
        await protect(suite, fleet)
        for replica in fleet.replicas:
            await eventually(lambda replica=replica: claim_holder(replica), within=30)
        former = await suite.leader()
        former.signal(signal.SIGSTOP)
        suite.nodes, everyone = tuple(node for node in suite.nodes if node is not former), suite.nodes
        fleet.primary.kill()
        await assert_failed_over(suite, fleet, fleet.primary)
        assert not any(
            "group_claim.other_group" in process.log for node in everyone for process in node.processes.values()
        )


@pytest.mark.mariadb
async def test_neither_an_observer_nor_an_application_with_the_lock_stops_a_failover(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with Suite(fleet, tmp_path / "trial", nodes=1, seeds=fleet.endpoints, policy="observe") as trial:
        await trial.settled(fleet)
        connections = [server.connect(account=fleet.credentials.app) for server in fleet]
        for connection in connections:
            with connection.cursor() as cursor:
                cursor.execute("SELECT GET_LOCK('primacy.group', 0) AS got")
                assert cursor.fetchall()[0]["got"] == 1
        async with suite_of(fleet, tmp_path) as suite:
            await status_with(await named_shop(suite, fleet), "healthy: shop")
            assert not await has_other_group(trial)
            fleet.primary.kill()
            await assert_failed_over(suite, fleet, fleet.primary)
        for connection in connections:
            connection.close()


@pytest.mark.parametrize("flavor", Flavor)
async def test_session_does_not_take_a_server_that_another_group_has_claimed(lab: Lab, flavor: Flavor) -> None:
    """This protects the moment before a new leader has looked at the claims. The other group has another account."""
    fleet = await lab.deploy("p", flavor=flavor)
    key, account = InstanceKey.parse(fleet.primary.endpoint), fleet.credentials.management
    settings = ConnectionSettings(account.user, account.password)
    with fleet.primary.connect() as connection, connection.cursor() as cursor:
        cursor.execute(build_claim("former-leader"))
        with MysqlSession(key, settings, 7, store_ids=lambda: frozenset({"new-leader", "former-leader"})) as session:
            session.take_if_free()
        stranger = MysqlSession(key, settings, 7, store_ids=lambda: frozenset({"stranger"}))
        with stranger, pytest.raises(StatementFailed, match=r"another primacy group .* root@"):
            stranger.take_if_free()
