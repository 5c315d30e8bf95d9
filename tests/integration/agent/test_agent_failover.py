"""Failovers with an agent: real servers, a suite of one node, and a real agent."""

import asyncio
import contextlib
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

import grpc
import pymysql
import pytest
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.agent import Agent, agent_of, reports
from lab.nodes.certificates import Authority
from lab.nodes.command_line import primacy
from lab.nodes.suite import Suite
from lab.replication import contradict, executed_gtids, has_applied, hold_rows, is_replicating
from services.agent.binary_log import with_checksum
from services.agent.settings import FILE_VARIABLE
from services.shared.mysql.binlog import GTIDS, HEADER
from services.shared.registry.policy import LossRule
from services.shared.runtime.config.nodes import Service
from services.shared.topology.gtid import parse_gtid_set
from services.shared.topology.server import Flavor
from tests.support.impostor import impostor
from tests.support.other_user import NOBODY
from tests.support.recovery.lab_world import insert, rows

pytestmark = [pytest.mark.timeout(240)]
FLAVORS = [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)]


@dataclass
class World:
    fleet: Fleet
    suite: Suite
    agent: Agent

    @property
    def primary(self) -> LabInstance:
        return self.fleet["p"]

    @property
    def log_file(self) -> Path:
        return max(self.primary.data.glob("binlog.0*[0-9]"))  # MariaDB 11 keeps an `.idx` beside each file.

    def logs(self) -> str:
        return self.suite.node(1).processes[Service.RECOVERY].log[-5000:] + self.agent.log

    async def leave_replicas_behind(self) -> None:
        await self.fleet.caught_up()
        for replica in self.fleet.replicas:
            await replica.execute("STOP REPLICA IO_THREAD")

    async def crash_unnoticed(self) -> None:
        """Kill the primary while recovery waits; `resume` lets the failover begin."""
        await self.command("setting", "set", "recoveries", "off", "--reason", "test")
        self.primary.kill()
        await self.primary.shutdown()

    async def resume(self) -> None:
        await self.command("setting", "set", "recoveries", "on", "--reason", "test")

    async def command(self, *words: str) -> str:
        done = await primacy(*words, environment={"PRIMACY_NODES": str(self.suite.node(1).node)})
        assert not done.err, done
        return done.out

    async def failover(self) -> pb.Recovery:
        async def ended() -> list[pb.Recovery]:
            recoveries = await self.suite.node(1).recoveries()
            return [one for one in recoveries if one.kind == pb.RECOVERY_KIND_DEAD_PRIMARY and one.HasField("end_time")]

        return (await eventually(ended, within=100, retry_on=grpc.aio.AioRpcError, message=self.logs))[-1]

    async def find_waiting_executors(self) -> list[tuple[LabInstance, int]]:
        """Return the sessions in which recovery waits for a replica to apply transactions."""
        waiting = "SELECT id FROM information_schema.processlist WHERE info LIKE 'SELECT %GTID%WAIT%AS done'"
        waiting += " OR info LIKE 'SELECT %WAIT%GTID%AS done'"
        return [(replica, row["id"]) for replica in self.fleet.replicas for row in await replica.query(waiting)]

    def successor(self, failover: pb.Recovery) -> LabInstance:
        assert failover.epoch, failover
        return next(server for server in self.fleet if server.endpoint == failover.successor)


@contextlib.asynccontextmanager
async def world_of(
    lab: Lab, directory: Path, flavor: Flavor, options: Sequence[str] = (), version: str = "", **of_agent: str
) -> AsyncIterator[World]:
    fleet = await lab.deploy("p -> r1 r2", flavor=flavor, options=options, version=version)
    account = fleet.credentials.replication
    settings = {
        "PRIMACY_RECOVERY_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_RECOVERY_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
    }
    async with Suite(fleet, directory, nodes=1, settings=settings, asynchronous=True) as suite:
        await suite.settled(fleet)
        async with agent_of(suite, directory / "agent", fleet.primary, **of_agent) as agent:
            yield World(fleet, suite, agent)


def steps(failover: pb.Recovery, kind: pb.StepKind.ValueType) -> list[pb.Step]:
    return [step for step in failover.steps if step.kind == kind]


async def channel_count(server: LabInstance) -> int:
    return len(
        await server.query("SHOW ALL SLAVES STATUS" if server.flavor is Flavor.MARIADB else "SHOW REPLICA STATUS")
    )


@pytest.mark.parametrize(
    "flavor",
    [
        pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql),
        pytest.param(Flavor.MARIADB, marks=[pytest.mark.mariadb, pytest.mark.quick]),
    ],
)
async def test_the_candidate_gets_what_only_the_files_of_the_dead_primary_have(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        primary, is_mysql = world.primary, flavor is Flavor.MYSQL
        await insert(primary, 1)
        # On a busy machine, the candidate needs more than the default of 10 s to apply 27 MB of rows.
        await world.suite.set_policy(loss_rule=LossRule.LOSSLESS, rescue_timeout=timedelta(seconds=60))
        assert "if its host is up, and fetch its binary log" in " ".join(
            (await world.command("status", "--full")).split()
        )
        await world.leave_replicas_behind()
        compress = "SET binlog_transaction_compression = ON"
        await primary.execute(
            "INSERT INTO app.writes (id) VALUES (2)",
            "CREATE TABLE app.blobs (id INT PRIMARY KEY, content LONGBLOB)",
            "CREATE TABLE app.copy (PRIMARY KEY (id)) SELECT id FROM app.writes",
            "FLUSH LOCAL BINARY LOGS",
            "INSERT INTO app.blobs VALUES (1, REPEAT('x', 9000000))",
            "UPDATE app.blobs SET content = REPEAT('y', 9000000)",  # Longer than a packet.
            *(
                "XA START 'a'",
                "INSERT INTO app.writes (id) VALUES (3)",
                "XA END 'a'",
                "XA PREPARE 'a'",
                "XA COMMIT 'a'",
            ),
            compress if is_mysql else "SET GLOBAL log_bin_compress = ON, GLOBAL log_bin_compress_min_len = 10",
            *("BEGIN", "INSERT INTO app.writes (id) VALUES (4)", "INSERT INTO app.writes (id) VALUES (5)", "COMMIT"),
            "ALTER TABLE app.copy COMMENT 'compressed'",
            "FLUSH LOCAL BINARY LOGS",
            "SET binlog_format = STATEMENT",
            "SET @id = 6",
            "INSERT INTO app.writes (id) VALUES (@id)",
            *("XA START 'b'", "INSERT INTO app.writes (id) VALUES (7)", "XA END 'b'", "XA PREPARE 'b'"),
            timeout_s=30,
        )
        gtids = await executed_gtids(primary)
        primary.kill()

        failover = await world.failover()
        successor = world.successor(failover)
        assert (failover.state, failover.loss.state) == (pb.Recovery.STATE_SUCCEEDED, pb.Loss.STATE_PROVEN_NONE), (
            failover
        )
        assert await executed_gtids(successor) == gtids
        assert await channel_count(successor) == 0
        await successor.execute("XA COMMIT 'b'")
        assert await rows(successor) == [1, 2, 3, 4, 5, 6, 7]
        assert await successor.query("SELECT id FROM app.blobs WHERE content = REPEAT('y', 9000000)")

        (sibling,) = (replica for replica in world.fleet.replicas if replica is not successor)
        await sibling.execute("START REPLICA IO_THREAD")  # If a probe has seen the stop, the failover has kept it.
        await primary.shutdown()
        await primary.start()
        await eventually(lambda: is_replicating(primary), within=60, retry_on=pymysql.MySQLError, message=world.logs)
        for server in world.fleet:
            assert server is successor or await has_applied(server, await executed_gtids(successor), within=20)
            assert await rows(server) == [1, 2, 3, 4, 5, 6, 7]

        async def is_open() -> bool:
            return not (await reports(world.suite))[0][primary.endpoint].gate_closed

        await eventually(is_open, within=20)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_a_rescue_outlasts_a_lost_connection_and_a_late_answer(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        await world.suite.set_policy(loss_rule=LossRule.LOSSLESS, rescue_timeout=timedelta(seconds=60))
        await world.leave_replicas_behind()
        await insert(world.primary, 1)
        releases = [await hold_rows(replica) for replica in world.fleet.replicas]
        world.primary.kill()

        ((candidate, session),) = await eventually(world.find_waiting_executors, within=30, message=world.logs)
        await candidate.execute(f"KILL {session}")
        candidate.stop()
        await asyncio.sleep(6)  # The length of the fault: more than one attempt waits.
        candidate.resume()
        for release in releases:
            release()

        failover = await world.failover()
        rescues = [(step.state, step.error) for step in steps(failover, pb.STEP_KIND_RESCUE)]
        assert rescues == [(pb.Step.STATE_DONE, "")]
        assert (failover.state, failover.loss.state) == (pb.Recovery.STATE_SUCCEEDED, pb.Loss.STATE_PROVEN_NONE)
        assert (world.successor(failover), await rows(candidate)) == (candidate, [1])


@pytest.mark.mariadb
async def test_a_replica_that_is_fenced_against_administrators_stays_so_during_a_rescue(
    lab: Lab, tmp_path: Path
) -> None:
    async with world_of(lab, tmp_path, Flavor.MARIADB) as world:
        await world.suite.set_policy(loss_rule=LossRule.LOSSLESS, rescue_timeout=timedelta(seconds=60))
        await world.leave_replicas_behind()
        await insert(world.primary, 1)
        for replica in world.fleet.replicas:  # As after the rejoin of a former primary with privileged clients.
            await replica.execute("SET GLOBAL tx_read_only = ON, GLOBAL init_slave = 'SET SESSION tx_read_only = OFF'")
        releases = [await hold_rows(replica) for replica in world.fleet.replicas]
        world.primary.kill()

        ((candidate, _),) = await eventually(world.find_waiting_executors, within=30, message=world.logs)
        assert await candidate.query("SELECT 1 WHERE @@GLOBAL.tx_read_only")
        for release in releases:
            release()

        failover = await world.failover()
        assert [step.state for step in steps(failover, pb.STEP_KIND_RESCUE)] == [pb.Step.STATE_DONE]
        assert await rows(world.successor(failover)) == [1]
        await insert(world.successor(failover), 2)


@pytest.mark.core
@pytest.mark.parametrize("flavor", FLAVORS)
async def test_a_rescue_after_half_a_transaction_loses_nothing(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        primary, word = world.primary, "slave" if flavor is Flavor.MARIADB else "replica"
        await primary.execute("CREATE TABLE app.large (id INT PRIMARY KEY, data LONGBLOB)")
        await world.leave_replicas_behind()
        for replica in world.fleet.replicas:  # It receives the batch up to its last row.
            await replica.execute(f"SET GLOBAL {word}_max_allowed_packet = 1048576", "START REPLICA IO_THREAD")
        sizes = enumerate([100_000] * 20 + [4_000_000])
        batch = ", ".join(f"({number}, REPEAT('x', {size}))" for number, size in sizes)
        await primary.execute(f"INSERT INTO app.large VALUES {batch}", timeout_s=60)
        for number in range(1, 4):
            await insert(primary, number)

        async def has_stopped_receiving(replica: LabInstance) -> bool:
            return bool((await replica.query("SHOW REPLICA STATUS"))[0]["Last_IO_Errno"])

        for replica in world.fleet.replicas:
            await eventually(partial(has_stopped_receiving, replica), within=20)
            await replica.execute(f"SET GLOBAL {word}_max_allowed_packet = DEFAULT")
        primary.kill()

        failover = await world.failover()
        assert await rows(world.successor(failover)) == [1, 2, 3], failover
        assert (failover.state, failover.loss.state) == (pb.Recovery.STATE_SUCCEEDED, pb.Loss.STATE_PROVEN_NONE)
        for replica in world.fleet.replicas:
            assert await has_applied(replica, await executed_gtids(world.successor(failover)), within=30)
            assert len(await replica.query("SELECT id FROM app.large")) == 21


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_the_records_of_an_asynchronous_primary_claim_no_wait_for_replicas(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        await insert(world.primary, 1)
        await world.leave_replicas_behind()
        for replica in world.fleet.replicas:
            await contradict(replica, 2)  # The rescue fails, and the binary log bounds the loss.
        await insert(world.primary, 2)
        world.primary.kill()
        failover = await world.failover()
        assert failover.loss.state == pb.Loss.STATE_BOUNDED, failover

        await world.primary.shutdown()
        await world.primary.start()

        async def comparisons() -> list[pb.Recovery]:
            return [recovery for recovery in await world.suite.node(1).recoveries() if recovery.extra.reason]

        for recovery in await eventually(comparisons, within=60, message=world.logs):
            assert (recovery.extra.possibly_acknowledged, recovery.extra.never_acknowledged) == (
                recovery.loss.gtid_set,
                "",
            )
            assert recovery.extra.reason == "it had committed them before its failover, and clients may have seen them"
            assert "wait" not in recovery.loss.proof


@pytest.mark.parametrize("flavor", FLAVORS)
@pytest.mark.parametrize("cut", [1, 40])
async def test_a_torn_transaction_is_left_out(lab: Lab, tmp_path: Path, flavor: Flavor, cut: int) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        await world.leave_replicas_behind()
        await insert(world.primary, 1)
        await world.crash_unnoticed()
        # The next transaction, as far as the server had written it.
        log = world.log_file.read_bytes()
        events, offset = [], 4
        while offset < len(log):
            events.append(log[offset : offset + HEADER.unpack_from(log, offset)[3]])
            offset += len(events[-1])
        torn = b""
        for event in events[max(index for index, event in enumerate(events) if event[4] in GTIDS) :]:
            end = (len(log) + len(torn) + len(event)).to_bytes(4, "little")
            torn += with_checksum(event[:13] + end + event[17:-4].replace((1).to_bytes(8, "little"), bytes([9] * 8)))
        world.log_file.write_bytes(log + torn[:-cut])
        await world.resume()

        failover = await world.failover()
        assert failover.loss.state == pb.Loss.STATE_PROVEN_NONE, failover
        assert await rows(world.successor(failover)) == [1]


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_a_damaged_file_gives_what_precedes_the_damage_and_an_unknown_loss(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        await world.leave_replicas_behind()
        await insert(world.primary, 1)
        await world.primary.execute("INSERT INTO app.writes VALUES (2, 'intact')")
        await world.crash_unnoticed()
        world.log_file.write_bytes(world.log_file.read_bytes().replace(b"intact", b"rotten"))
        await world.resume()

        failover = await world.failover()
        assert failover.loss.state == pb.Loss.STATE_UNKNOWN
        assert f"{world.log_file} is damaged at offset" in failover.loss.proof
        assert await rows(world.successor(failover)) == [1]


@pytest.mark.mysql
async def test_an_encrypted_log_is_named_as_the_reason_of_the_loss(lab: Lab, tmp_path: Path) -> None:
    options = ("--early-plugin-load=keyring_file.so", "--keyring-file-data=./keys", "--binlog-encryption=ON")
    async with world_of(lab, tmp_path, Flavor.MYSQL, options, version="8.0") as world:
        await world.leave_replicas_behind()
        await insert(world.primary, 1)
        world.primary.kill()

        failover = await world.failover()
        assert failover.loss.state == pb.Loss.STATE_UNKNOWN
        assert "is encrypted" in failover.loss.proof
        assert await rows(world.successor(failover)) == []


@pytest.mark.parametrize("flavor", FLAVORS)
@pytest.mark.parametrize("is_certified", [True, False], ids=["certified", "impostor"])
async def test_a_replica_that_verifies_its_source_verifies_the_agent(
    lab: Lab, tmp_path: Path, flavor: Flavor, is_certified: bool
) -> None:
    with tempfile.TemporaryDirectory() as readable:  # The servers run as another user.
        certificate = Authority(Path(readable)).issue("localhost", valid_for=timedelta(days=30))
        for path in (Path(readable), certificate.ca, certificate.cert, certificate.key):
            path.chmod(0o755)
        options = (f"--ssl-cert={certificate.cert}", f"--ssl-key={certificate.key}")
        files = {"rescue_cert_file": str(certificate.cert), "rescue_key_file": str(certificate.key)}
        async with world_of(lab, tmp_path, flavor, options, **(files if is_certified else {})) as world:
            change = "CHANGE MASTER TO" if flavor is Flavor.MARIADB else "CHANGE REPLICATION SOURCE TO"
            word = "MASTER" if flavor is Flavor.MARIADB else "SOURCE"
            for replica in world.fleet.replicas:
                verify = f"{change} {word}_SSL = 1, {word}_SSL_CA = '{certificate.ca}'"
                await replica.execute("STOP REPLICA", verify, "START REPLICA")
                await world.command("discover", replica.endpoint, "--output", "json")

            async def are_known() -> bool:
                return (await world.command("topology", "--output", "json")).count(str(certificate.ca)) == 2

            async def is_rescue_predicted() -> bool:
                status = " ".join((await world.command("status", "--full")).split())
                return ("and fetch its binary log" if is_certified else "set rescue_cert_file") in status

            await eventually(are_known, within=90)
            await insert(world.primary, 1)
            await eventually(is_rescue_predicted, within=60)
            await world.leave_replicas_behind()
            await insert(world.primary, 2)
            world.primary.kill()

            failover = await world.failover()
            assert await rows(world.successor(failover)) == ([1, 2] if is_certified else [1]), str(
                steps(failover, pb.STEP_KIND_RESCUE)
            )
            assert (failover.loss.state == pb.Loss.STATE_PROVEN_NONE) is is_certified
            assert is_certified or "2026" in steps(failover, pb.STEP_KIND_RESCUE)[0].error


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_policy_ends_a_rescue_and_the_loss_names_the_rest(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        await world.suite.set_policy(rescue_timeout=timedelta(seconds=5))
        await world.leave_replicas_behind()
        slow = f"INSERT INTO app.writes SELECT 2, SLEEP(IF(@@port = {world.primary.port}, 0, 4))"
        await insert(world.primary, 1)
        await world.primary.execute("SET binlog_format = STATEMENT", slow)
        for number in range(3, 9):
            await world.primary.execute("SET binlog_format = STATEMENT", slow.replace("2,", f"{number},", 1))
        world.primary.kill()

        failover = await world.failover()
        successor = world.successor(failover)
        assert "rescue_timeout has ended" in steps(failover, pb.STEP_KIND_RESCUE)[0].error
        assert failover.loss.state == pb.Loss.STATE_BOUNDED or len(await rows(successor)) == 8, failover
        assert parse_gtid_set(flavor, failover.loss.gtid_set).count() == 8 - len(await rows(successor))
        assert await channel_count(successor) == 0


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_a_hung_primary_is_killed_which_counts_as_its_fence(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        await world.suite.set_policy(fence_required=True, failure_timeout=timedelta(seconds=2))
        await insert(world.primary, 1)
        world.primary.stop()

        failover = await world.failover()
        assert "was killed; its port admits only nodes" in steps(failover, pb.STEP_KIND_FENCE)[0].outcome
        assert failover.loss.state == pb.Loss.STATE_PROVEN_NONE
        assert await rows(world.successor(failover)) == [1]
        assert not world.primary.running


@pytest.mark.mysql
async def test_a_paused_agent_blocks_no_failover(lab: Lab, tmp_path: Path) -> None:
    async with world_of(lab, tmp_path, Flavor.MYSQL) as world:
        world.agent.signal(signal.SIGSTOP)  # Its last report is recent, so it is still asked.
        world.primary.kill()

        failover = await world.failover()
        assert "its agent did not fence it" in steps(failover, pb.STEP_KIND_FENCE)[0].error
        assert (failover.state, failover.loss.state) == (pb.Recovery.STATE_SUCCEEDED, pb.Loss.STATE_UNKNOWN)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_the_next_leader_removes_the_channel_of_an_interrupted_rescue(
    lab: Lab, tmp_path: Path, flavor: Flavor
) -> None:
    async with world_of(lab, tmp_path, flavor) as world:
        await world.leave_replicas_behind()
        await insert(world.primary, 1)
        await insert(world.primary, 2)
        releases = [await hold_rows(replica) for replica in world.fleet.replicas]
        world.primary.kill()

        async def is_rescuing() -> bool:
            return 2 in [await channel_count(replica) for replica in world.fleet.replicas]

        await eventually(is_rescuing, within=30, message=world.logs)
        recovery = world.suite.node(1).processes[Service.RECOVERY]
        recovery.kill()
        for release in releases:
            release()
        recovery.start()

        failover = await world.failover()
        successor = world.successor(failover)
        assert await rows(successor) == [1, 2]
        assert [await channel_count(replica) for replica in world.fleet.replicas if replica is not successor] == [1]
        assert await channel_count(successor) == 0


@pytest.mark.mariadb
@pytest.mark.parametrize("role", ["MASTER", "SLAVE"])
async def test_a_commit_that_was_never_acknowledged_leaves_no_difference(lab: Lab, tmp_path: Path, role: str) -> None:
    """MariaDB removes such a commit from its log if it restarts in the role of a replica."""
    semi_sync = ("--rpl-semi-sync-slave-enabled=ON", "--rpl-semi-sync-master-wait-point=AFTER_SYNC")
    async with world_of(lab, tmp_path, Flavor.MARIADB, semi_sync) as world:
        primary = world.primary
        await primary.execute(
            "SET GLOBAL rpl_semi_sync_master_timeout = 600000, GLOBAL rpl_semi_sync_master_enabled = ON"
        )
        await insert(primary, 1)
        await world.leave_replicas_behind()
        commit = asyncio.create_task(primary.execute("INSERT INTO app.writes (id) VALUES (2)", timeout_s=60))
        waiting = "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%'"
        await eventually(lambda: primary.query(waiting), within=30)
        primary.kill()
        with pytest.raises(pymysql.OperationalError):
            await commit

        successor = world.successor(await world.failover())
        await successor.execute("SET GLOBAL rpl_semi_sync_master_enabled = OFF")
        await insert(successor, 3)
        await primary.shutdown()
        await primary.start(f"--init-rpl-role={role}")
        if role == "SLAVE":

            async def is_refused() -> bool:
                done = await primacy(
                    "server", "rejoin", primary.endpoint, environment={"PRIMACY_NODES": str(world.suite.node(1).node)}
                )
                return "has lost its own" in done.out + done.err

            await eventually(is_refused, within=40, message=world.logs)
            assert await channel_count(primary) == 0
            return
        await eventually(lambda: is_replicating(primary), within=40, retry_on=pymysql.MySQLError, message=world.logs)
        assert await has_applied(primary, await executed_gtids(successor), within=20)
        assert await rows(primary) == await rows(successor)


@pytest.mark.mariadb
async def test_a_process_that_takes_the_port_is_not_the_server(lab: Lab, tmp_path: Path) -> None:
    async with world_of(lab, tmp_path, Flavor.MARIADB) as world:
        primary, forged = world.primary, tmp_path / "forged"
        await world.leave_replicas_behind()
        await primary.execute("INSERT INTO app.writes VALUES (1, 'honest')")
        await world.crash_unnoticed()
        # The same log but for one value, so only the process gives it away.
        forged.mkdir()
        for file in primary.data.glob("binlog.*"):
            shutil.copy(file, forged)
        (forged / world.log_file.name).write_bytes(with_value(world.log_file.read_bytes(), b"honest", b"forged"))

        async def is_noticed() -> bool:
            report = (await reports(world.suite))[0][primary.endpoint]
            return report.running or any("user nobody" in problem for problem in report.problems)

        async def has_ended() -> bool:
            return not (await reports(world.suite))[0][primary.endpoint].running

        await eventually(has_ended, within=30, message=world.logs)
        with impostor(forged, primary.port, NOBODY):
            await eventually(is_noticed, within=30, message=world.logs)
        await eventually(has_ended, within=30, message=world.logs)
        await world.resume()

        failover = await world.failover()
        assert await world.successor(failover).query("SELECT writer FROM app.writes") == [{"writer": "honest"}]
        assert failover.loss.state == pb.Loss.STATE_PROVEN_NONE


def with_value(log: bytes, old: bytes, new: bytes) -> bytes:
    """Return a binary log in which a value is replaced by one of the same length, with valid checksums."""
    changed, offset = log[:4], 4
    while offset < len(log):
        event = log[offset : offset + HEADER.unpack_from(log, offset)[3]]
        changed += with_checksum(event[:-4].replace(old, new)) if old in event else event
        offset += len(event)
    return changed


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_the_log_of_another_server_is_not_served(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    other = (await lab.deploy("other", flavor=flavor)).primary
    await insert(other, 666)
    await other.shutdown()
    async with world_of(lab, tmp_path, flavor) as world:
        await world.leave_replicas_behind()
        await world.crash_unnoticed()
        for file in other.data.glob("binlog.*"):
            shutil.copy(file, world.primary.data)
        await world.resume()

        failover = await world.failover()
        assert await rows(world.successor(failover)) == []
        assert failover.loss.state == pb.Loss.STATE_UNKNOWN
        assert "was written by server" in failover.loss.proof


async def test_a_switchover_precedes_the_shutdown_of_a_primary(lab: Lab, tmp_path: Path) -> None:
    async with world_of(lab, tmp_path, Flavor.MARIADB) as world:
        environment = {**os.environ, FILE_VARIABLE: str(world.agent.directory / "agent.toml")}
        command = (sys.executable, "-m", "services.agent.hand_over", str(world.primary.pid))
        for outcome in (f"has replaced {world.primary.endpoint} as the primary", "is not a primary"):
            process = await asyncio.create_subprocess_exec(*command, env=environment, stdout=asyncio.subprocess.PIPE)
            assert outcome in (await process.communicate())[0].decode(), world.logs()
