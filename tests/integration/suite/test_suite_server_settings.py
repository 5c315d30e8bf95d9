"""Servers whose option files change the defaults of sessions, and privileges that are granted while primacy runs."""

from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Final

import pytest

from lab import Flavor, Lab, LabInstance
from lab.nodes.operator import Operator
from lab.nodes.outcome import ENDED_WELL, ended_recovery, protect, writable
from lab.nodes.suite import Suite
from services.discovery.core.model import ProbeDepth, ProbeFailure
from services.discovery.probe.operator_queries import OperatorQueries
from services.discovery.probe.session import Session
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.privileges import READER_TASKS, grant_statement, required_privileges
from services.shared.mysql.results import Columns
from services.shared.runtime import clock
from tests.support.recovery.lab_world import insert, key_of

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(300)]

_DEFAULTS: Final = (
    "autocommit = 0",
    "completion_type = 'CHAIN'",
    "sql_safe_updates = ON",
    "sql_quote_show_create = OFF",
    "wait_timeout = 2",
    "time_zone = '-03:17'",
    "character_set_server = latin1",
    "init_connect = 'SET NAMES latin1, autocommit = 0, sql_select_limit = 1'",
)
_OF_FLAVOR: Final = {
    Flavor.MYSQL: ("sql_mode = 'ANSI,TRADITIONAL,NO_BACKSLASH_ESCAPES'",),
    Flavor.MARIADB: ("sql_mode = 'ORACLE,NO_BACKSLASH_ESCAPES,EMPTY_STRING_IS_NULL'",),
}
_OPEN_TRANSACTIONS: Final = (
    "SELECT user FROM information_schema.innodb_trx JOIN information_schema.processlist ON id = trx_mysql_thread_id"
    " WHERE command = 'Sleep' AND user LIKE 'primacy%'"
)


def _open_transactions(server: LabInstance) -> list[str]:
    with server.connect() as connection, connection.cursor() as cursor:
        cursor.execute(_OPEN_TRANSACTIONS)
        return [row["user"] for row in cursor.fetchall()]


@pytest.mark.parametrize("flavor", Flavor)
async def test_defaults_of_sessions_do_not_matter(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    p, r1, r2 = fleet = await lab.deploy("p -> r1 r2", flavor=flavor)
    await insert(p, 1)
    await fleet.caught_up()
    for server in fleet:
        await server.execute(*(f"SET GLOBAL {setting}" for setting in (*_DEFAULTS, *_OF_FLAVOR[flavor])))
    settings = {
        "PRIMACY_DISCOVERY_LABELS_QUERY": "SELECT data_center FROM lab.placement WHERE id = 1",
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": fleet.credentials.replication.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(fleet.credentials.replication.password_file(tmp_path)),
    }
    async with Suite(fleet, tmp_path, nodes=1, settings=settings) as suite:
        await suite.set_policy(failure_timeout=timedelta(seconds=2))
        await protect(suite, fleet)
        operator = Operator(suite, fleet)

        await operator.run("switchover {p} --to {r1}", within_s=90)
        report = await operator.run("preflight {r1} --output json", code=None, within_s=90)
        assert "could not be read" not in report
        assert "recovery-grants" not in report
        for server in fleet:
            assert not _open_transactions(server)
            assert not (await suite.node(1).instances())[server.endpoint].reading.gaps

        await suite.settled(fleet, primary=r1)
        r1.kill()
        assert (await ended_recovery(suite, r1)).state in ENDED_WELL
        assert len(await writable([p, r2])) == 1


@pytest.mark.parametrize("flavor", Flavor)
async def test_discovery_uses_privileges_that_are_granted_after_its_login(lab: Lab, flavor: Flavor) -> None:
    (server,) = await lab.deploy("p", flavor=flavor)
    key, dialect = key_of(server), Dialect.of_session(await server.variable("version"))
    patience = timedelta(seconds=20)
    settings = ConnectionSettings("late", "secret", connect_timeout=patience, read_timeout=patience)
    await server.execute("CREATE USER late IDENTIFIED BY 'secret'", "SET GLOBAL max_join_size = 1")
    queries, labels = (
        OperatorQueries(settings, threads=1),
        {"labels": "SELECT data_center FROM lab.placement WHERE id = 1"},
    )
    with closing(Session(key, settings, clock, Columns())) as session:
        assert isinstance(session.read(ProbeDepth.FULL).outcome, ProbeFailure)
        assert (await queries.ask(key, labels)).gaps

        mandatory = ["SLAVE MONITOR"] if dialect.mariadb else ["REPLICATION CLIENT"]
        await server.execute(grant_statement(mandatory, "late@%"))
        reading = session.read(ProbeDepth.FULL)
        assert not isinstance(reading.outcome, ProbeFailure)
        assert reading.gaps

        await server.execute("ALTER USER late ACCOUNT LOCK")  # The connection that works is kept.
        assert not isinstance(session.read(ProbeDepth.FULL).outcome, ProbeFailure)

        await server.execute("ALTER USER late ACCOUNT UNLOCK")
        await server.execute(grant_statement(required_privileges(READER_TASKS, dialect), "late@%"))
        assert not session.read(ProbeDepth.FULL).gaps
        assert not (await queries.ask(key, labels)).gaps
    await queries.close()
