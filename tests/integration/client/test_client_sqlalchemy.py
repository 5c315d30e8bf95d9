"""An engine follows the primary, although the former one stays writable."""

import asyncio
import contextlib

import pytest
from primacy.client import PrimaryFollower
from primacy.client.sqlalchemy import PrimaryChanged, follow_primary, follow_replicas
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import OperationalError

from lab import Flavor, Lab
from lab.engine_writer import application_url, following_engine
from lab.eventually import eventually
from tests.integration.client.scripted_primary import ScriptedPrimaryService

PORT = text("SELECT @@port")


@pytest.mark.mariadb
async def test_no_connection_uses_the_former_primary(lab: Lab, nodes: tuple[ScriptedPrimaryService, ...]) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    old, new = fleet.primary, fleet.replicas[0]
    node = nodes[0]
    node.publish(old.endpoint, epoch=1, revision=1)

    async def has_sessions(count: int) -> bool:
        sessions = await old.query("SELECT id FROM information_schema.processlist WHERE user = 'app'")
        return len(sessions) == count

    with PrimaryFollower("shop", [node.endpoint]) as follower, contextlib.ExitStack() as stack:
        follower.primary(60)
        engine = following_engine(fleet, follower)
        stack.callback(engine.dispose)
        reading, writing, idle = (stack.enter_context(engine.connect()) for _ in range(3))
        assert reading.scalar(PORT) == old.port
        writing.execute(text("INSERT INTO writes (id, writer) VALUES (1, 'late')"))
        idle.close()
        await eventually(lambda: has_sessions(3), within=30)

        await new.execute("SET GLOBAL read_only = OFF")
        node.publish(new.endpoint, epoch=2, revision=2)
        await eventually(lambda: has_sessions(2), within=30, message="the idle connection is closed")
        with engine.connect() as connection:
            assert connection.scalar(PORT) == new.port
        for use in (lambda: reading.scalar(PORT), writing.commit):
            with pytest.raises(OperationalError) as error:
                use()
            assert isinstance(error.value.orig, PrimaryChanged)
        await eventually(lambda: has_sessions(0), within=30)
        assert await old.query("SELECT id FROM app.writes") == []

        for connection in (reading, writing):
            connection.rollback()
            assert connection.scalar(PORT) == new.port
            connection.invalidate()  # It belongs to the dropped pool, which would keep it until it is collected.


@pytest.mark.mariadb
async def test_login_after_the_deadline_of_a_drain_needs_a_writable_primary(
    lab: Lab, nodes: tuple[ScriptedPrimaryService, ...]
) -> None:
    fleet = await lab.deploy("p", flavor=Flavor.MARIADB)
    nodes[0].publish(fleet.primary.endpoint, epoch=1, revision=1)
    nodes[0].report_late_drain()
    with PrimaryFollower("shop", [nodes[0].endpoint], stream_deadline_s=1) as follower:
        follower.primary(60)
        engine = following_engine(fleet, follower, wait_s=3)
        engine.connect().close()
        engine.dispose()
        await fleet.primary.execute("SET GLOBAL read_only = ON")
        with pytest.raises(OperationalError, match="read-only for a switchover"):
            engine.connect()


@pytest.mark.mariadb
async def test_read_survives_a_node_that_ends_its_silence_during_the_login(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor.MARIADB)
    primary, replica = fleet
    loop = asyncio.get_running_loop()
    with ScriptedPrimaryService(repeats=True) as node, PrimaryFollower("shop", [node.endpoint]) as follower:
        node.publish(primary.endpoint, epoch=1, revision=1)
        node.replicas = [replica.endpoint]
        engine = create_engine(application_url(fleet))
        follow_replicas(engine, follower)

        def read_port() -> int:
            with engine.connect() as connection:
                return connection.scalar(PORT)

        def end_silence(connection, entry) -> None:
            if connection.port != primary.port:
                return
            node.replicas, wanted = [replica.endpoint], node.replica_reports + 3
            reported = eventually(lambda: node.replica_reports >= wanted, within=30)
            asyncio.run_coroutine_threadsafe(reported, loop).result()

        async def has_logged_in_again() -> bool:
            await asyncio.to_thread(read_port)
            return node.replicas is not None

        assert read_port() == replica.port
        node.replicas = None
        event.listen(engine, "connect", end_silence)
        await eventually(has_logged_in_again, within=30)
        assert await asyncio.to_thread(read_port) == replica.port
        engine.dispose()


@pytest.mark.mysql
@pytest.mark.parametrize("is_in_use", [False, True], ids=["idle", "in-use"])
async def test_lost_tls_connection_does_not_break_the_next_one(
    lab: Lab, nodes: tuple[ScriptedPrimaryService, ...], is_in_use: bool
) -> None:
    fleet = await lab.deploy("p", flavor=Flavor.MYSQL)
    nodes[0].publish(fleet.primary.endpoint, epoch=1, revision=1)
    with PrimaryFollower("shop", [nodes[0].endpoint]) as follower, contextlib.ExitStack() as stack:
        follower.primary(60)
        engine = create_engine(application_url(fleet), connect_args={"read_timeout": 30})  # With Python's own sockets.
        follow_primary(engine, follower)
        stack.callback(engine.dispose)
        with engine.connect() as connection:
            assert connection.execute(text("SHOW STATUS LIKE 'Ssl_cipher'")).one()[1]
            connection.rollback()
            fleet.primary.kill()
            await fleet.primary.start()
            if is_in_use:
                with pytest.raises(OperationalError):
                    connection.scalar(PORT)

        with engine.connect() as connection:
            assert connection.scalar(text("SELECT SLEEP(0.1)")) == 0  # Only a read that must wait was affected.
