"""On real servers, semi-sync proves no failover lossless after a commit has completed that no replica has."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.backup import NodeBackup
from lab.nodes.outcome import ended_recovery, is_writable
from lab.writer import Writer
from services.shared.runtime.config.nodes import Service
from tests.support.lab_servers import FLAVORS, waits_for_replica
from tests.support.suite.pair import Pair, pair_of

pytestmark = pytest.mark.timeout(400)
STRICT = "--durability strict"


def source_side(server: LabInstance) -> str:
    return "rpl_semi_sync_master" if server.flavor is Flavor.MARIADB else "rpl_semi_sync_source"


@contextlib.asynccontextmanager
async def writing(pair: Pair, timeout_s: float = 60) -> AsyncIterator[Writer]:
    """Yield a writer. The proxies run in this event loop, so it must not block while the writers end."""
    writers = contextlib.ExitStack()
    try:
        yield writers.enter_context(pair.writing(timeout_s))
    finally:
        await asyncio.to_thread(writers.close)


async def break_link(pair: Pair) -> None:
    """Cut the replica off from the primary, and return when a commit waits."""
    primary, replica = pair.fleet
    await primary.cut_off([replica.pid])

    async def commit_waits() -> bool:
        return await primary.status(f"{source_side(primary)}_wait_sessions") != "0"

    await pair.until(commit_waits)


async def assert_failover_is_refused(pair: Pair) -> str:
    """Wait until primacy has decided about the dead primary; return the status."""
    _, replica = pair.fleet

    async def has_decided() -> bool:
        return await is_writable(replica) or await pair.states("forbids a possible data loss")

    await pair.until(has_decided)
    status = " ".join((await pair.operator.run("status shop", code=None)).split())
    assert not await is_writable(replica), status
    return status


async def assert_heals_with_primary(pair: Pair, *, is_restored: bool = False) -> None:
    primary, _ = pair.fleet
    await primary.start()
    await pair.suite.caught_up()  # Before the replica reconnects; the last test of this file has the other order.
    await primary.network.heal()
    if is_restored:  # The lost group may have replaced this primary, so only an operator can reopen it.

        async def advises_reopening() -> bool:
            return f"read-only {primary.endpoint} off" in (await pair.health()).story.advice.text

        await pair.until(advises_reopening)
        await pair.operator.run("server read-only {p} off")
    await pair.until(lambda: is_writable(primary))
    await pair.until(pair.is_in_sync)
    await pair.fleet.caught_up()


@pytest.mark.parametrize(
    ("flavor", "is_seen"),
    [
        pytest.param(Flavor.MYSQL, False, marks=pytest.mark.mysql, id="mysql-the operator enables it"),
        pytest.param(Flavor.MARIADB, True, marks=pytest.mark.mariadb, id="mariadb-primacy enables it"),
    ],
)
async def test_commits_that_an_operator_has_released_prevent_a_failover(
    lab: Lab, tmp_path: Path, flavor: Flavor, is_seen: bool
) -> None:
    async with pair_of(lab, tmp_path, flavor, STRICT, behind_proxies=True) as pair:
        primary, replica = pair.fleet
        switch = f"SET GLOBAL {source_side(primary)}_enabled = "
        async with writing(pair) as writer:
            await pair.commits(writer)
            if not is_seen:
                await pair.operator.run("pause shop --reason test")
            await break_link(pair)
            await primary.execute(f"{switch}OFF")
            if not is_seen:
                await pair.commits(writer)
                await primary.execute(f"{switch}ON")
            await pair.until(lambda: waits_for_replica(primary))
            await pair.suite.caught_up()
            was_degraded = await pair.is_degraded()
            primary.kill()
        if not is_seen:
            await pair.operator.run("resume shop")

        await assert_failover_is_refused(pair)
        assert was_degraded == is_seen
        assert await writer.lost_ids(replica)
        await assert_heals_with_primary(pair)
        assert not await writer.lost_ids(replica)


@pytest.mark.mariadb
async def test_connected_replica_ends_the_degradation(lab: Lab, tmp_path: Path) -> None:
    async with pair_of(lab, tmp_path, Flavor.MARIADB, STRICT) as pair:
        primary, replica = pair.fleet
        async with writing(pair, timeout_s=1) as writer:
            await pair.commits(writer)
            await primary.execute(f"SET GLOBAL {source_side(primary)}_enabled = OFF")

            async def has_ended_degradation() -> bool:
                last, *_ = await pair.suite.node(1).recoveries()
                purposes = [step.purpose for step in last.steps if step.state == pb.Step.STATE_DONE]
                return "record that the cluster is degraded" in purposes and last.HasField("end_time")

            await pair.until(has_ended_degradation)
            await pair.until(pair.is_in_sync)
            primary.kill()
            failover = await ended_recovery(pair.suite, primary)
        assert (failover.successor, failover.loss.state) == (replica.endpoint, pb.Loss.STATE_PROVEN_NONE)
        assert not await writer.lost_ids(replica)


@pytest.mark.mariadb  # MySQL keeps its relay log.
@pytest.mark.parametrize("lags", [True, False], ids=["lagging", "caught up"])
async def test_restart_of_replication_prevents_a_failover_only_if_it_deletes_transactions(
    lab: Lab, tmp_path: Path, lags: bool
) -> None:
    async with pair_of(lab, tmp_path, Flavor.MARIADB, STRICT, behind_proxies=True) as pair:
        primary, replica = pair.fleet
        async with writing(pair) as writer:
            await pair.commits(writer)
            if lags:
                await replica.execute("STOP REPLICA SQL_THREAD")
            await pair.commits(writer)
            await break_link(pair)

            async def has_applied_all() -> bool:
                return not await writer.lost_ids(replica)

            await pair.until(lambda: lags or has_applied_all())
            await replica.execute("STOP REPLICA", "START REPLICA")
            await pair.suite.caught_up()
            primary.kill()

        if lags:
            await assert_failover_is_refused(pair)
            await assert_heals_with_primary(pair)
        else:
            await pair.until(lambda: is_writable(replica))
        assert not await writer.lost_ids(replica)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_replica_that_has_lost_its_relay_log_is_recorded(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with pair_of(lab, tmp_path, flavor, STRICT, behind_proxies=True) as pair:
        primary, replica = pair.fleet
        async with writing(pair) as writer:
            await pair.commits(writer)
            await replica.execute("STOP REPLICA SQL_THREAD")
            await pair.commits(writer)
            await break_link(pair)
            await replica.execute("STOP REPLICA", *["RESET REPLICA"] * (flavor is Flavor.MYSQL), "START REPLICA")
            await pair.until(pair.is_degraded)
            assert await waits_for_replica(primary)

            await primary.network.heal()
            await pair.until(pair.is_in_sync)
            await pair.commits(writer)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_restored_group_promotes_no_replica_by_an_earlier_reading(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    async with pair_of(lab, tmp_path, flavor, behind_proxies=True) as pair:
        (primary, replica), node = pair.fleet, pair.suite.node(1)
        backup = NodeBackup(node, tmp_path)
        async with writing(pair, timeout_s=1) as writer:
            await pair.commits(writer)
            await backup.take()
            await primary.cut_off([replica.pid])
            await pair.until(pair.is_degraded)
            await pair.commits(writer)
            node.kill()
            primary.kill()
        await backup.restore()
        node.start()
        await pair.suite.leader(within=60)
        await pair.operator.run("setting set recoveries on --reason restored")

        status = await assert_failover_is_refused(pair)
        assert all(part in status for part in ("degraded", "To do: start")), status
        choices = " ".join((await pair.operator.run("status shop --full", code=None)).split())
        assert "gives up the writes since" in choices, choices
        await assert_heals_with_primary(pair, is_restored=True)
        assert not await writer.lost_ids(replica)


@pytest.mark.mariadb
async def test_primary_stays_if_its_replica_notices_its_return_first(lab: Lab, tmp_path: Path) -> None:
    async with pair_of(lab, tmp_path, Flavor.MARIADB, STRICT, behind_proxies=True) as pair:
        (primary, replica), processes = pair.fleet, pair.suite.node(1).processes
        switch = f"SET GLOBAL {source_side(primary)}_enabled = "
        async with writing(pair) as writer:
            await pair.commits(writer)
            await pair.operator.run("pause shop --reason test")
            await break_link(pair)
            await primary.execute(f"{switch}OFF")
            await pair.commits(writer)
            await primary.execute(f"{switch}ON")
            await pair.until(lambda: waits_for_replica(primary))
            await pair.suite.caught_up()
            primary.kill()
        await pair.operator.run("resume shop")
        await assert_failover_is_refused(pair)

        discovery, analysis = processes[Service.DISCOVERY].pid, processes[Service.ANALYSIS]
        await primary.cut_off([discovery, replica.pid])
        await primary.start()
        analysis.signal(signal.SIGSTOP)
        await primary.cut_off([discovery])
        with contextlib.suppress(AssertionError):
            await eventually(lambda: is_writable(replica), within=10)
        analysis.signal(signal.SIGCONT)
        await primary.network.heal()
        await pair.until(pair.is_in_sync)

        assert not await writer.lost_ids(replica)
        assert not await is_writable(replica)
