"""The invariants of `docs/reference/safety.md` on bad days: real servers, and a suite of one node."""

import asyncio
import json
import shutil
from functools import partial
from pathlib import Path

import grpc
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Lab
from lab.eventually import eventually
from lab.nodes.command_line import Done, primacy
from lab.nodes.outcome import await_protection, protect, writable
from lab.nodes.suite import Suite
from lab.replication import executed_gtids, has_applied, has_received_all
from services.shared.topology.server import Flavor
from tests.support.recovery.lab_world import insert, rows
from tests.support.recovery.writers import ends_with, overriding_writer, tries_again

pytestmark = pytest.mark.timeout(240)


async def command(suite: Suite, *words: str) -> Done:
    return await primacy(*words, environment={"PRIMACY_NODES": str(suite.node(1).node)})


async def switch_recoveries(suite: Suite, state: str) -> None:
    done = await command(suite, "setting", "set", "recoveries", state, "--reason", "test")
    assert done.code == 0, done


async def failover_of(suite: Suite) -> pb.Recovery:
    """Wait until a failover has published a primary and has ended."""

    async def failovers() -> list[pb.Recovery]:
        return [
            recovery
            for recovery in await suite.node(1).recoveries()
            if recovery.epoch and recovery.HasField("end_time")
        ]

    (failover,) = await eventually(failovers, within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    return failover


async def blocked_because(suite: Suite, text: str) -> None:
    async def is_blocked() -> bool:
        done = await command(suite, "status", "--full", "--output", "json")
        assert text in json.dumps(json.loads(done.out).get("blocked", []), ensure_ascii=False)
        return True

    await eventually(is_blocked, within=40, message=suite.logs)


@pytest.mark.mariadb
async def test_replica_that_was_promoted_by_hand_stays_the_only_writer(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB)
    p, r1, r2 = fleet
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await protect(suite, fleet)
        await switch_recoveries(suite, "off")
        await insert(p, 1)
        await fleet.caught_up()
        await r1.execute("STOP REPLICA")
        await insert(p, 2)
        assert await has_applied(r2, await executed_gtids(p), within=10)
        p.kill()
        await r1.execute("RESET REPLICA ALL", "SET GLOBAL read_only = OFF")
        for number in (3, 4):
            await insert(r1, number)
        await suite.caught_up()
        await switch_recoveries(suite, "on")

        await blocked_because(suite, f"{r1.endpoint} seems to have been promoted by hand")
        assert await writable((r1, r2)) == [r1]


@pytest.mark.mysql
async def test_primary_that_restarts_without_transactions_of_a_replica_is_replaced(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r")
    p, r = fleet
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await insert(p, 1)
        await protect(suite, fleet)
        await switch_recoveries(suite, "off")
        p.stop()  # The files at this moment are all that survives the crash.
        await asyncio.to_thread(shutil.copytree, p.data, tmp_path / "flushed", ignore=shutil.ignore_patterns("*.sock*"))
        p.resume()
        await r.execute("STOP REPLICA SQL_THREAD")
        await insert(p, 2)
        await eventually(partial(has_received_all, r, p), within=10)
        p.kill()
        await p.shutdown()
        shutil.rmtree(p.data)
        shutil.move(tmp_path / "flushed", p.data)
        await p.start("--super-read-only=ON")

        refused = await command(suite, "server", "read-only", p.endpoint, "off")
        assert f"which {p.endpoint} lacks" in " ".join((refused.out + refused.err).split()), refused
        await r.execute("START REPLICA SQL_THREAD")
        await suite.caught_up()
        await switch_recoveries(suite, "on")
        assert (await failover_of(suite)).loss.state == pb.Loss.STATE_UNKNOWN
        assert (await writable((p, r)), await rows(r)) == ([r], [1, 2])


@pytest.mark.mysql
async def test_replica_with_a_purged_errant_transaction_is_not_preferred(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    p, r1, r2 = fleet
    await r1.execute("SET GLOBAL super_read_only = OFF", "CREATE DATABASE errant", "SET GLOBAL super_read_only = ON")
    await r1.execute("FLUSH BINARY LOGS", "PURGE BINARY LOGS TO 'binlog.000002'")
    async with Suite(fleet, tmp_path, nodes=1) as suite:
        await eventually(suite.node(1).primaries, within=60, retry_on=grpc.aio.AioRpcError)
        await suite.discover(p)
        done = await command(suite, "server", "rule", "set", r1.endpoint, "prefer")
        assert done.code == 0, done
        await await_protection(suite)
        p.kill()
        failover = await failover_of(suite)
        assert (failover.successor, list(failover.lost_replicas)) == (r2.endpoint, [])


@pytest.mark.mysql
@pytest.mark.parametrize("falls_back", [True, False], ids=["default timeout", "infinite timeout, then a shutdown"])
async def test_loss_of_a_primary_that_is_cut_off_is_corrected_when_it_returns(
    lab: Lab, tmp_path: Path, falls_back: bool
) -> None:
    timeout = f"--rpl-semi-sync-source-timeout={10_000 if falls_back else 2**32 - 1}"
    fleet = await lab.deploy("p -> r", semi_sync=True, behind_proxies=True, options=[timeout])
    p, _ = fleet
    # Not the default: this is about semi-sync that an operator has set up.
    async with Suite(fleet, tmp_path, nodes=1, asynchronous=True) as suite:
        await insert(p, 1)
        await suite.settled(fleet)
        p.network.spare(lambda _: False)
        await p.network.hang()
        claim = (await failover_of(suite)).loss
        assert claim.state == (pb.Loss.STATE_UNKNOWN if falls_back else pb.Loss.STATE_PROVEN_NONE), claim

        commit = asyncio.create_task(p.execute("INSERT INTO app.writes (id) VALUES (2)", timeout_s=60))
        if not falls_back:
            assert "no normal shutdown" in claim.proof
            await eventually(
                lambda: p.query(
                    "SELECT 1 FROM performance_schema.processlist WHERE STATE LIKE 'Waiting for semi-sync%'"
                ),
                within=10,
            )
            await p.shutdown()
            await p.start("--super-read-only=ON")
        await asyncio.gather(commit, return_exceptions=True)
        await p.network.heal()

        async def is_corrected() -> bool:
            failover = await failover_of(suite)
            assert failover.loss.gtid_set == f"{p.server_uuid}:2"
            return not failover.extra.never_acknowledged

        await eventually(is_corrected, within=40, message=suite.logs)


@pytest.mark.mariadb
async def test_loss_of_a_switchover_is_corrected_if_a_client_overrides_tx_read_only(lab: Lab, tmp_path: Path) -> None:
    p, _ = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    application = await overriding_writer(p)
    settings = {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": fleet.credentials.replication.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(fleet.credentials.replication.password_file(tmp_path)),
    }
    async with Suite(fleet, tmp_path / "suite", nodes=1, settings=settings) as suite:
        await protect(suite, fleet)
        with p.connect(account=fleet.credentials.app):
            done = await command(suite, "switchover", p.endpoint)
        assert done.code == 0, done
        assert "warning: read_only does not apply to app@127.0.0.1" in done.out + done.err, done

        async def is_stopped() -> bool:
            count = application.count
            await tries_again(application)
            return application.count == count and await ends_with(p, (await failover_of(suite)).loss.gtid_set)

        with application:
            await eventually(lambda: application.count, within=10)
            await eventually(is_stopped, within=40, message=suite.logs)
