"""A drain closes a session only if it is outside a transaction, and has done nothing since it was read."""

import contextlib

import pymysql
import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from services.recovery.execute.mysql.adapter import MysqlSession
from services.recovery.execute.session import NO_SUCH_SESSION
from services.shared.mysql.application_sessions import kill_idle
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.errors import StatementFailed
from tests.support.recovery.lab_world import key_of


@pytest.mark.parametrize("flavor", [pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def test_only_a_quiet_session_outside_a_transaction_is_closed(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r", flavor=flavor, semi_sync=True)
        # The thread that receives acknowledgements gets the user that has started it, but no connection ID.
        wait = f"SET GLOBAL rpl_semi_sync_{'master' if flavor is Flavor.MARIADB else 'source'}_enabled"
        await fleet.primary.execute(f"{wait} = OFF", f"{wait} = ON")
        server, account = fleet.primary, fleet.credentials.management
        with contextlib.ExitStack() as stack:
            connections = [stack.enter_context(server.connect(account=fleet.credentials.app)) for _ in range(4)]
            quiet, pinged, reading, writing = connections
            for connection, sql in (
                (reading, "SELECT * FROM app.writes"),
                (writing, "INSERT INTO app.writes VALUES (1, '')"),
            ):
                connection.begin()
                connection.cursor().execute(sql)
            session = stack.enter_context(
                MysqlSession(key_of(server), ConnectionSettings(account.user, account.password))
            )

            def idle_sessions() -> list[tuple[int, int]]:
                sessions = session.application_activity()
                idle = [(one.id, one.activity) for one in sessions if not one.is_busy and one.id in ids]
                assert sorted(number for number, _ in idle) == ids[:2]
                return idle

            ids = [connection.thread_id() for connection in connections]  # type: ignore[no-untyped-call]
            idle = await eventually(idle_sessions, within=10)
            pinged.ping(reconnect=False)
            statements = kill_idle(session.dialect, sorted(idle, reverse=True))  # The spared session comes first.
            if flavor is Flavor.MARIADB:
                session.query(*statements)
            else:
                with pytest.raises(StatementFailed) as spared:
                    session.query(*statements)
                assert spared.value.number == NO_SUCH_SESSION

            for connection in (pinged, reading, writing):
                connection.commit()
            with pytest.raises(pymysql.err.OperationalError):
                quiet.commit()
