"""MySQL with `performance_schema = OFF` lists no sessions or locks there, which must not count as "none"."""

import asyncio
from contextlib import ExitStack
from datetime import timedelta
from functools import partial

import pymysql
import pytest

from lab import Lab, LabInstance
from lab.eventually import eventually
from lab.replication import has_received_all
from services.recovery.core.model.operations import KillIdle
from services.recovery.core.model.step import RecoveryState
from services.recovery.execute.mysql.adapter import MysqlSession
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.errors import StatementFailed
from services.shared.topology.channel import ReplicationFilters
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import WaitCause
from tests.support.large_changes import CHANGES, has_half, send_slowly
from tests.support.recovery.lab_world import LabWorld, insert, is_writable, rows, told

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(120)]
PATIENCE = timedelta(seconds=20)
OFF = "--performance-schema=OFF"


def session_on(server: LabInstance) -> MysqlSession:
    account = server.credentials.management
    settings = ConnectionSettings(account.user, account.password, connect_timeout=PATIENCE, read_timeout=PATIENCE)
    return MysqlSession(InstanceKey(server.host, server.listen_port), settings)  # A proxy needs the event loop.


@pytest.mark.parametrize("option", [OFF, "--performance-schema-max-thread-instances=0"])
async def test_sessions_and_locks_are_seen(lab: Lab, option: str) -> None:
    (p,) = fleet = await lab.deploy("p", options=[option])
    connect = partial(p.connect, account=fleet.credentials.app)
    with connect() as quiet, connect() as writing, p.connect() as backup, session_on(p) as session:
        writing.begin()
        writing.query("INSERT INTO app.writes VALUES (1, '')")
        assert [client.user for client in session.clients() if client.is_application].count("app") == 2
        is_busy = {client.id: client.is_busy for client in session.application_activity()}
        assert (is_busy[quiet.thread_id()], is_busy[writing.thread_id()]) == (False, True)
        session.query(*KillIdle(((quiet.thread_id(), 0),)).sql(session.dialect))
        with pytest.raises(pymysql.OperationalError):
            quiet.commit()

        assert not session.is_locked()
        backup.query("FLUSH TABLES WITH READ LOCK")
        assert session.is_locked()
        commit = asyncio.create_task(asyncio.to_thread(writing.commit))
        await eventually(lambda: session.wait_cause() is WaitCause.LOCK, within=10)
        backup.query("UNLOCK TABLES")
        await commit


async def test_replication_filters_are_seen(lab: Lab) -> None:
    _, r = await lab.deploy("p -> r", options=[OFF], options_for={"r": ["--replicate-ignore-db=scratch"]})
    with session_on(r) as session:
        (channel,) = session.read_settings(session.read_server(Instance(session.key))).channels
    assert channel.settings.filters == ReplicationFilters(ignore_databases=("scratch",))


async def test_empty_process_list_is_an_error(lab: Lab) -> None:
    (p,) = await lab.deploy("p", options=[OFF, "--performance-schema-show-processlist=ON"])
    with session_on(p) as session, pytest.raises(StatementFailed, match="process list is incomplete"):
        session.clients(stalled=True)


async def test_replica_with_half_a_transaction_is_promoted(lab: Lab) -> None:
    p, r = fleet = await lab.deploy("p -> r", options=[OFF], behind_proxies=True)
    await p.execute("CREATE TABLE app.large (id INT PRIMARY KEY, data LONGBLOB)")
    await insert(p, 1)
    await fleet.caught_up()
    world = await LabWorld.of(fleet)
    try:
        sending = asyncio.create_task(send_slowly(p, fleet, CHANGES["its last rows"]))
        await eventually(partial(has_half, r), within=20)
        await world.look()
        p.kill()
        await asyncio.gather(sending, return_exceptions=True)
        await r.execute("STOP REPLICA IO_THREAD")
        with session_on(r) as session:
            await eventually(session.waiting_appliers, within=10)
        finished = await world.recover()
    finally:
        world.executor.stop()
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert await is_writable(r)


@pytest.mark.parametrize("backlog", [[], [1]], ids=["idle", "applier-waits"])
async def test_replica_under_the_read_lock_of_a_backup_is_promoted(lab: Lab, backlog: list[int]) -> None:
    p, r = fleet = await lab.deploy("p -> r", options=[OFF])
    await insert(p, 0)
    await fleet.caught_up()
    world = await LabWorld.of(fleet)
    with ExitStack() as stack:
        stack.callback(world.executor.stop)
        stack.enter_context(r.connect()).query("FLUSH TABLES WITH READ LOCK")
        for number in backlog:
            await insert(p, number)
        await eventually(partial(has_received_all, r, p), within=10)
        await world.look()
        p.kill()
        finished = await world.recover()
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        await insert(r, 2)
    assert await rows(r) == [0, *backlog, 2]
