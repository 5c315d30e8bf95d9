"""Fixed faults in three sites; `make faults` runs long series of random ones."""

import signal
import time

import pytest
from primacy.recovery.v1 import recovery_pb2

from lab import Account, Flavor
from lab.eventually import eventually
from lab.sites import ASYNCHRONOUS, CLUSTER, SQL_ERRORS, Layout, OptionFile, SemiSync, Server, Sites, deploy, subnet
from lab.sites.node import Api, NodeUnavailable
from tests.faults.campaign import run_rounds
from tests.faults.claims import Violation
from tests.faults.plan import SOAK_LAYOUTS, Action, Fault, Plan

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(400)]
ONE_NODE = ("dc3",)


async def first_failover(sites: Sites) -> recovery_pb2.Recovery:
    async def ended() -> list[recovery_pb2.Recovery]:
        return [
            recovery
            for recovery in await sites.call(Api.recoveries)
            if recovery.kind == recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY and recovery.HasField("end_time")
        ]

    return (await eventually(ended, within=90, retry_on=NodeUnavailable))[-1]


async def test_claims_hold_through_consecutive_failovers() -> None:
    plans = [Plan(0, Fault(Action.KILL)), Plan(1, Fault(Action.KILL))]
    layout = Layout("default", option_file=OptionFile.ALL_READ_ONLY)
    outcomes = [outcome async for outcome in run_rounds(layout, plans, patience=5)]
    for outcome in outcomes:
        assert not outcome.failed, outcome.report
        assert not outcome.abandoned, outcome.report
        assert outcome.promotion_count, outcome.report


@pytest.mark.parametrize("flavor", Flavor)
async def test_primary_that_is_cut_off_acknowledges_nothing_by_default(flavor: Flavor) -> None:
    async with deploy(Layout("default", flavor=flavor, option_file=OptionFile.ALL_READ_ONLY)) as sites:
        old_primary = sites.servers[0]

        async def is_healthy() -> bool:
            await sites.nodes[0].api.require_health()
            return True

        await eventually(is_healthy, within=90, retry_on=NodeUnavailable)
        with sites.network.cut_off(subnet(old_primary.site)):
            sites.down.add(sites.nodes[0])
            await first_failover(sites)
            failover_time = time.time()
            await eventually(lambda: len(sites.ledger.since(failover_time)) > 200, within=90)
            writers = {write.server for write in sites.ledger.since(failover_time)}
            acknowledged = {write.row for write in sites.ledger.writes}
            successor = await sites.primary()
            assert writers == {successor.endpoint}
            assert not acknowledged - await successor.rows()


@pytest.mark.parametrize("flavor", [Flavor.MARIADB])
async def test_soak_rejects_an_asynchronous_cluster_that_loses_writes(flavor: Flavor) -> None:
    plans = [Plan(0, Fault(Action.CUT_SITE), repair=False, linearizable=True)]
    (outcome,) = [outcome async for outcome in run_rounds(SOAK_LAYOUTS[f"{flavor.value}-async"], plans, patience=5)]
    assert set(outcome.violations) == {Violation.NOT_LINEARIZABLE, Violation.LOSS_BEYOND_POLICY}, outcome.report


@pytest.mark.mariadb
@pytest.mark.parametrize("is_back", [True, False], ids=["beside its successor", "while its successor is down"])
async def test_former_primary_with_its_old_replicas_gets_its_role_back_only_from_an_operator(is_back: bool) -> None:
    # Not the default: the failover must do without a replica that may have the last write.
    layout = Layout("asynchronous", flavor=Flavor.MARIADB, fleet_policy=ASYNCHRONOUS, node_sites=ONE_NODE)
    async with deploy(layout) as sites:
        former, primary, lagging = sites.servers
        await sites.require("status")
        await lagging.kill()
        await former.kill()
        await first_failover(sites)
        await primary.sql("INSERT INTO app.writes (id) VALUES (0)")
        for node in sites.nodes:
            node.signal(signal.SIGKILL)

        # The state after a power cut that discards the removal of the new primary's channel.
        await primary.kill()
        await former.start()
        await lagging.start()
        if is_back:
            await primary.start()
            await primary.replicate_from(former, sites.credentials.replication)
        for node in sites.nodes:
            node.start()

        async def is_writable(server: Server, expected: bool = True) -> bool:
            return (await server.variable("read_only") == "0") is expected

        await eventually(lambda: is_writable(former, False), within=30, retry_on=SQL_ERRORS)
        assert await sites.primary() is primary
        if is_back:
            await eventually(lambda: is_writable(primary), within=30, retry_on=SQL_ERRORS)
            assert 0 in await primary.rows()
            assert not await primary.sql("SHOW REPLICA STATUS")
        else:
            await sites.require(f"pause {CLUSTER} --reason test")
            await former.promote()
            await sites.require(f"resume {CLUSTER} --accept-loss")

            async def is_published() -> bool:
                return await sites.primary() is former

            await eventually(is_published, within=30)


@pytest.mark.mariadb
async def test_commits_that_wait_for_refused_replicas_are_critical_although_the_log_cannot_be_read() -> None:
    # Not the default: this is about semi-sync that an operator has set up.
    layout = Layout(
        "strict", flavor=Flavor.MARIADB, semi_sync=SemiSync.NO_TIMEOUT, fleet_policy=ASYNCHRONOUS, node_sites=ONE_NODE
    )
    async with deploy(layout) as sites:
        for replica in sites.servers[1:]:
            await replica.sql("STOP SLAVE", "CHANGE MASTER TO MASTER_PASSWORD = 'outdated'", "START SLAVE")

        async def is_critical() -> bool:
            return (await sites.command("status")).out.startswith("CRITICAL")

        await eventually(is_critical, within=35)


async def test_failover_works_after_the_password_of_recovery_was_rotated() -> None:
    async with deploy(Layout("pair", "p@dc1 -> r1@dc2", node_sites=ONE_NODE)) as sites:
        primary, replica = sites.servers
        account = Account(sites.credentials.management.user, "rotated")
        await primary.sql(f"ALTER USER {account.user} IDENTIFIED BY '{account.password}'")
        sites.store_password(account)
        position = await primary.variable("gtid_executed")
        await replica.sql(f"DO WAIT_FOR_EXECUTED_GTID_SET('{position}')", timeout_s=60)
        await sites.require("status")
        await primary.kill()
        recovery = await first_failover(sites)
    assert recovery.state == recovery_pb2.Recovery.STATE_SUCCEEDED, recovery
