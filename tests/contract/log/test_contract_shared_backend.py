"""Faults of a shared backend: outages, restores, copies, and the conflicts and stale reads of a cluster."""

import asyncio
import contextlib
import threading
from pathlib import Path

import grpc
import pytest
from primacy.consensus.v1 import consensus_pb2 as pb

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.group import form_group
from lab.nodes.backend_group import PASSWORD, SETTING, BackendSchema, backend_group
from lab.nodes.consensus_group import MemberProcess, acquire, consensus_group, register
from services.consensus import rescue
from services.consensus.backend_url import BackendUrl
from services.consensus.core.backend_rows import Exchange, LeaseRow, chain_entries
from services.consensus.core.raft.model import Entry, EntryKind
from services.consensus.ports import StoreRefused
from services.consensus.shared_backend.tables import BackendTables
from services.shared.runtime.config.values import EXIT_CONFIG
from services.shared.topology.key import InstanceKey
from tests.contract.log.conftest import GALERA, MYSQL, Backend
from tests.contract.log.witness import LONG_SESSIONS, assert_safe, witnessed

pytestmark = pytest.mark.asyncio(loop_scope="module")

on_both = pytest.mark.parametrize("backend", [MYSQL, GALERA], indirect=True)
on_mysql = pytest.mark.parametrize("backend", [MYSQL], indirect=True)
on_galera = pytest.mark.parametrize("backend", [GALERA], indirect=True)


async def stops_with(member: MemberProcess, problem: str) -> None:
    async def has_stopped() -> bool:
        status = await member.status()
        assert problem in status.backend_problem, status
        assert pb.BLOCKER_NO_BACKEND in status.blockers
        assert PASSWORD not in f"{status}{member.output}"
        return status.role == pb.ROLE_FOLLOWER

    await eventually(has_stopped, within=60, retry_on=grpc.aio.AioRpcError, message=lambda: member.output[-2000:])
    with pytest.raises(grpc.aio.AioRpcError):
        await acquire(member)


async def is_marked(server: LabInstance, schema: BackendSchema) -> bool:
    return bool(await server.query(f"SELECT 1 FROM {schema.name}.primacy_lease WHERE problem <> ''"))


@on_both
async def test_one_of_two_members_is_enough_but_the_backend_is_needed(backend: Backend, tmp_path: Path) -> None:
    async with backend_group(tmp_path, backend.servers, 2, extra=LONG_SESSIONS) as group:
        await group.start()
        async with witnessed(group) as witness:
            leader = await witness.sees_writes()
            assert not (await leader.status()).warnings
            await group.uplinks[leader.member_id].hang()  # The other member still receives its heartbeats.
            successor = await witness.sees_writes(*group.others(leader))

            await group.uplinks[successor.member_id].cut()
            await stops_with(successor, "127.0.0.1")
            successor.kill()
            successor.start()
            await stops_with(successor, "127.0.0.1")
            assert (await successor.status()).applied_index == (await successor.status()).last_index > 1

            leader.kill()
            await group.heal()
            await witness.sees_writes(successor)
        await assert_safe(group, witness)


@on_both
async def test_restored_backend_stops_all_members_until_a_new_group_is_made(backend: Backend, tmp_path: Path) -> None:
    server = backend.servers[0]
    async with backend_group(tmp_path, backend.servers, 2, extra=LONG_SESSIONS) as group:
        await group.start()
        async with witnessed(group) as witness:
            leader = await witness.sees_writes()
            (unaware,) = group.others(leader)
            unaware.kill()
            backup = await group.schema.copy(server)
            await witness.sees_writes()
            await group.schema.restore(server, backup)
            await stops_with(leader, "has lost commits")
            await eventually(lambda: is_marked(server, group.schema), within=30)

            leader.kill()
            unaware.start()
            await stops_with(unaware, "has lost commits")
            unaware.kill()

            await group.schema.restore(server, backup)  # Without the mark, the member's own store is the evidence.
            leader.start()
            await stops_with(leader, "is missing")
            await witness.assert_kept_by(leader)

            leader.kill()
            assert rescue.main(["recover", "--store", f"sqlite:///{leader.database}", "--i-accept-loss"]) == 0
            leader.start()
            await stops_with(leader, "another group")
            leader.kill()
            leader.environment[SETTING] = (await BackendSchema.create(server)).url(server.endpoint)
            leader.start()
            await witness.sees_writes(leader)
        witness.assert_exclusive()  # A new group reads the primaries again, so the witness's writes are gone.


@on_mysql
async def test_log_that_was_continued_after_a_restore_is_noticed(backend: Backend, tmp_path: Path) -> None:
    (server,) = backend.servers
    async with backend_group(tmp_path, backend.servers, 2, extra=LONG_SESSIONS) as group:
        first = await group.start()
        (second,) = group.others(first)
        for member in group.members:
            member.kill()
        backup = await group.schema.copy(server)
        for member, count in ((first, 2), (second, 8)):  # Each takes the same term, and writes the same indexes.
            await group.schema.restore(server, backup)
            member.start()
            token = (await acquire(await group.leader())).lease.fencing_token
            for _ in range(count):
                await register(member, token)
            member.kill()

        second.start()
        first.start()
        await stops_with(first, "was replaced")
        await stops_with(second, "was replaced")


@on_mysql
async def test_member_on_a_copy_of_the_backend_does_not_lead_as_well(backend: Backend, tmp_path: Path) -> None:
    (server,) = backend.servers
    async with backend_group(tmp_path, backend.servers, 2, extra=LONG_SESSIONS) as group:
        leader = await group.start()
        (other,) = group.others(leader)
        other.kill()
        other.environment[SETTING] = (await group.schema.copy(server)).url(server.endpoint)
        async with witnessed(group) as witness:
            await witness.sees_writes()
            other.start()
            await stops_with(other, "has lost commits")
            await witness.sees_writes(leader)
        assert {member_id for member_id, _ in witness.tenures} == {leader.member_id}


@on_mysql
async def test_a_group_does_not_change_between_raft_and_a_backend(backend: Backend, tmp_path: Path) -> None:
    async with (
        backend_group(tmp_path / "shared", backend.servers, 1) as shared,
        consensus_group(tmp_path / "raft", 1) as raft,
    ):
        of_shared, of_raft = await shared.start(), await raft.start()
        of_raft.environment[SETTING] = of_shared.environment.pop(SETTING)
        for member, message in ((of_shared, "uses a shared backend: set"), (of_raft, "uses Raft: remove")):
            member.kill()
            member.start()
            assert member.wait() == EXIT_CONFIG
            assert message in member.output


@on_mysql
async def test_new_group_refuses_an_unfit_backend(backend: Backend, tmp_path: Path) -> None:
    (server,) = backend.servers
    schema = await BackendSchema.create(server)

    def prepare(on: BackendSchema, *seeds: str) -> None:
        with contextlib.closing(BackendTables(BackendUrl.parse(on.url("127.0.0.1:1", server.endpoint)), 10)) as tables:
            tables.prepare_new_group(map(InstanceKey.parse, seeds))

    with pytest.raises(StoreRefused, match="cannot fail over its own backend"):
        prepare(schema, "127.0.0.1:1", f"localhost:{server.port}")
    for variable, value, usual, problem in (
        ("read_only", 1, 0, "is read-only"),
        ("innodb_flush_log_at_trx_commit", 2, 1, "can lose commits"),
        ("sync_binlog", 0, 1, "sync_binlog is 0"),
    ):
        await server.execute(f"SET GLOBAL {variable} = {value}")
        try:
            with pytest.raises(StoreRefused, match=problem):
                prepare(schema)
        finally:
            await server.execute(f"SET GLOBAL {variable} = {usual}")
    assert not await server.query(f"SHOW TABLES FROM {schema.name}")
    prepare(schema, "127.0.0.1:1")
    prepare(schema)  # `primacy init` can be repeated.

    async with backend_group(tmp_path, backend.servers, 1) as group:
        await group.start()
        with pytest.raises(StoreRefused, match="another group"):
            prepare(group.schema)


@on_galera
async def test_one_writer_wins_each_certification_conflict(backend: Backend) -> None:
    schema, rounds = await BackendSchema.create(backend.servers[0]), 60
    writers = [BackendTables(BackendUrl.parse(schema.url(server.endpoint)), 30) for server in backend.servers]
    (first_row,) = chain_entries(b"", [Entry(1, 1, EntryKind.NOOP, 0, b"")])
    writers[0].found(LeaseRow("group", 1, 0, 0, 0), first_row, b"state")
    together = threading.Barrier(len(writers), timeout=60)

    def compete(number: int) -> list[tuple[bool, bool]]:
        """Return for each round whether this writer has won the lease, and whether it has won the next index."""
        tables, wins = writers[number], []
        for index in range(1, rounds + 1):
            together.wait()
            seen = tables.exchange(Exchange(0, index, index, 0))
            assert seen.lease is not None
            lease = LeaseRow("group", index + 1, number, index * 10 + number, 0)
            entry = Entry(index + 1, index + 1, EntryKind.COMMAND, 0, bytes([number, 0xFF, 0]))
            together.wait()
            claimed = tables.exchange(Exchange(0, index, index, 0, lease, seen.lease.version))
            together.wait()
            rows = tuple(chain_entries(seen.rows[0].checksum, [entry]))
            appended = tables.exchange(Exchange(0, index, index, 0, rows=rows))
            wins.append((claimed.lease == lease, appended.rows[1:] == rows))
        tables.close()
        return wins

    async def conflicts() -> int:
        names = ("wsrep_local_cert_failures", "wsrep_local_bf_aborts")
        return sum([int(await server.status(name)) for server in backend.servers for name in names])

    for server in backend.servers:
        await server.execute("SET GLOBAL wsrep_retry_autocommit = 0")  # The conflicts reach the client.
    before = await conflicts()
    results = await asyncio.gather(*(asyncio.to_thread(compete, number) for number in range(len(writers))))

    assert await conflicts() > before
    for outcomes in zip(*results, strict=True):
        assert [sum(wins) for wins in zip(*outcomes, strict=True)] == [1, 1]


@on_galera
async def test_stale_server_is_taken_neither_for_a_restore_nor_for_a_dead_leader(
    backend: Backend, tmp_path: Path
) -> None:
    async with backend_group(tmp_path, backend.servers, 2, extra=LONG_SESSIONS) as group:
        stale = backend.servers[2]
        for member in group.members:
            member.environment[SETTING] = group.schema.url(group.uplinks[member.member_id].endpoint, stale.endpoint)
        leader = await group.start()
        (follower,) = group.others(leader)
        async with witnessed(group) as witness:
            with stale.connect() as session, session.cursor() as cursor:
                cursor.execute("FLUSH TABLES WITH READ LOCK")  # It applies nothing more, but still serves reads.
                await witness.sees_writes()
                await group.uplinks[follower.member_id].cut()
                await eventually(lambda: f"{stale.endpoint}: " in follower.output, within=60, message=group._views)
                await witness.sees_writes(leader, count=30)
            await witness.sees_writes(leader)
        await assert_safe(group, witness)
        assert "lost commits" not in follower.output


@on_galera
async def test_group_outlives_a_dead_galera_member(backend: Backend, tmp_path: Path) -> None:
    assert backend.galera is not None
    async with backend_group(tmp_path, backend.servers, extra=LONG_SESSIONS) as group:
        await group.start()
        async with witnessed(group) as witness:
            leader = await witness.sees_writes()
            dead = group.servers[leader.member_id]
            dead.kill()
            await witness.sees_writes(*group.others(leader))
            await backend.galera.start(dead)
            await witness.sees_writes()
        await assert_safe(group, witness)


@pytest.mark.mysql
async def test_members_follow_the_primary_of_a_replication_group(tmp_path: Path) -> None:
    async with Lab() as lab:
        primary, *secondaries = await lab.deploy("a; b; c")
        await form_group(primary, *secondaries)
        async with backend_group(tmp_path, [primary], 2, extra=LONG_SESSIONS) as group:
            for member in group.members:
                member.environment[SETTING] = group.schema.url(*(server.endpoint for server in (*secondaries, primary)))
            await group.start()
            async with witnessed(group) as witness:
                await witness.sees_writes()
                primary.kill()
                await witness.sees_writes()
            await assert_safe(group, witness)
