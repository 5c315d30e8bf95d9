"""What shared/mysql says of servers, held against servers."""

import random
import struct
from collections.abc import Mapping
from contextlib import suppress
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final

import pytest
from pymysql.constants import COMMAND

from lab import Account, Lab, LabInstance
from lab.eventually import eventually
from services.discovery.core.clusters.classification import Classification, Classifiers
from services.discovery.core.model import ProbeDepth
from services.discovery.core.probes.statements import SELECT_DUMP_UUIDS, choose_statements
from services.discovery.probe.operator_queries import OperatorQueries
from services.shared.mysql.access import tls_context
from services.shared.mysql.change_source import ChannelConfig, change_source
from services.shared.mysql.connect import AnswerPending, ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.errors import AccessDenied, ConnectionLost, PrivilegeMissing, ServerTimeout, StatementFailed
from services.shared.mysql.replication_status import channels_from_rows
from services.shared.mysql.results import Columns, LazyRows
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

UUIDS = ("3e11fa47-71ca-11e1-9e33-c80aa9429562", "4350f323-7565-4e59-8763-4b1b83a0ce0e")

_WITH_AND_WITHOUT_TLS = [
    pytest.param(False, id="plain"),
    pytest.param(True, id="tls"),
]


def settings(account: Account, *, tls: bool = False, read_s: float = 5) -> ConnectionSettings:
    context = tls_context(None, verify_names=False) if tls else None
    return ConnectionSettings(account.user, account.password, tls=context, read_timeout=timedelta(seconds=read_s))


def key(instance: LabInstance) -> InstanceKey:
    return InstanceKey.parse(instance.endpoint)


def random_set(chance: random.Random, tags: tuple[str, ...]) -> str:
    parts = []
    for uuid in chance.sample(UUIDS, chance.randint(0, 2)):
        for tag in chance.sample(tags, chance.randint(1, len(tags))):
            starts = sorted(chance.sample(range(1, 60), chance.randint(1, 4)))
            parts.append(f"{uuid}:{tag}" + ":".join(f"{start}-{start + chance.randint(0, 20)}" for start in starts))
    return ",".join(parts)


@pytest.mark.quick
@pytest.mark.mysql
async def test_certificate_that_mysql_generates_is_verified_with_its_authority(lab: Lab) -> None:
    fleet = await lab.deploy("p", version="8.4")
    context = tls_context(fleet["p"].data / "ca.pem", verify_names=False)
    connection = MysqlConnection.connect(key(fleet["p"]), replace(settings(fleet.credentials.app), tls=context))
    assert connection.query("SHOW SESSION STATUS LIKE 'Ssl_cipher'")[0]["Value"]
    connection.quit()


@pytest.mark.mysql
async def test_replica_that_missed_a_rotation_gets_the_previous_password(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r")
    primary, replica = fleet
    account = fleet.credentials.management
    password = account.password
    rotating = replace(settings(account), read_password=lambda: password)
    MysqlConnection.connect(key(primary), rotating).quit()
    await replica.execute("STOP REPLICA")

    password = "rotated"
    with pytest.raises(AccessDenied):
        MysqlConnection.connect(key(replica), rotating)
    await primary.execute(f"ALTER USER {account.user} IDENTIFIED BY 'rotated'")
    for server in (primary, replica, primary, replica):
        MysqlConnection.connect(key(server), rotating).quit()


@pytest.mark.mysql
async def test_gtid_arithmetic_is_that_of_the_server(lab: Lab) -> None:
    fleet = await lab.deploy("p")
    connection = MysqlConnection.connect(key(fleet["p"]), settings(fleet.credentials.management))
    chance = random.Random(20261121)
    tags = ("", "x:", "y:") if Dialect.for_server(Flavor.MYSQL, fleet["p"].version).tags_gtids else ("",)
    for _ in range(300):
        left, right = random_set(chance, tags), random_set(chance, tags)
        (row,) = connection.query(
            f"SELECT GTID_SUBTRACT('{left}', '{right}') AS rest, GTID_SUBSET('{left}', '{right}') AS is_subset"
        )
        mine, theirs = MysqlGtidSet.parse(left), MysqlGtidSet.parse(right)
        assert mine - theirs == MysqlGtidSet.parse(row["rest"]), (left, right)
        assert theirs.contains(mine) == bool(row["is_subset"]), (left, right)
    connection.quit()


@pytest.mark.mysql
@pytest.mark.parametrize("tls", _WITH_AND_WITHOUT_TLS)
async def test_connection_tells_errors_apart(lab: Lab, tls: bool) -> None:
    fleet = await lab.deploy("p")
    with pytest.raises(AccessDenied):
        MysqlConnection.connect(key(fleet["p"]), settings(Account("primacy", "wrong"), tls=tls))
    connection = MysqlConnection.connect(key(fleet["p"]), settings(fleet.credentials.app, tls=tls, read_s=2))
    assert connection.fileno() > 0
    with pytest.raises(PrivilegeMissing):
        connection.query("SHOW BINARY LOGS")
    with pytest.raises(StatementFailed) as refused:
        connection.query_each("SELECT 1 AS one", "SELECT nonsense", "SELECT 2")
    assert [list(rows) for rows in refused.value.completed] == [[{"one": 1}]]
    assert connection.query("SELECT 3 AS three")[0]["three"] == 3
    with pytest.raises(StatementFailed) as refused:
        connection.query("SELECT 1; SELECT 2")  # As an injected statement would come.
    assert refused.value.number == 1064
    with pytest.raises(ServerTimeout):
        connection.query("SELECT SLEEP(5)")
    assert not connection.is_open

    connection = MysqlConnection.connect(key(fleet["p"]), settings(fleet.credentials.app, tls=tls))
    await fleet["p"].execute(f"KILL {connection.connection_id}", account=fleet.credentials.root)
    with pytest.raises(ConnectionLost):
        connection.query("SELECT 1")


@pytest.mark.mysql
@pytest.mark.parametrize("tls", _WITH_AND_WITHOUT_TLS)
async def test_answer_is_read_without_waiting_or_from_where_it_is(lab: Lab, tls: bool) -> None:
    fleet = await lab.deploy("p")
    reading = replace(settings(fleet.credentials.management, tls=tls), multi_statements=True)
    connection = MysqlConnection.connect(key(fleet["p"]), reading)
    columns, results = Columns(), list[list[LazyRows]]()
    asked = ("SELECT 7 AS seven", "SELECT REPEAT('x', 70000) AS text", "SHOW GLOBAL VARIABLES LIKE 'version'")

    def answered() -> bool:
        with suppress(AnswerPending):
            results.append(connection.read_each(columns, *asked, wait=False))
        return bool(results)

    assert connection.ask(*asked)
    await eventually(answered, within=10)
    assert connection.ask("SELECT SLEEP(0.3) AS slept")
    with pytest.raises(AnswerPending):
        connection.read_each(columns, "SELECT SLEEP(0.3) AS slept", wait=False)
    results.append(connection.read_each(columns, "SELECT SLEEP(0.3) AS slept"))
    results.append(connection.read_each(columns, *asked))
    assert [list(rows) for rows in results[0]] == [list(rows) for rows in results[2]]
    assert (results[0][0][0]["seven"], len(results[0][1][0]["text"]), results[1][0][0]["slept"]) == (7, 70000, 0)
    connection.quit()


async def channel_of(replica: LabInstance, dialect: Dialect) -> ReplicationChannel:
    (channel,) = channels_from_rows(await replica.query(dialect.show_replication_status))
    return channel


@pytest.mark.mysql
async def test_new_source_keeps_the_account_and_the_named_heartbeat(lab: Lab) -> None:
    fleet = await lab.deploy("p -> r1 r2")
    replica, source = fleet["r2"], fleet["r1"]
    dialect = Dialect.for_server(replica.flavor, replica.version)
    period = "SELECT HEARTBEAT_INTERVAL AS period FROM performance_schema.replication_connection_configuration"
    config = ChannelConfig(key(source), heartbeat_period=timedelta(milliseconds=250))
    for statement in (dialect.stop_replica(), change_source(dialect, config), dialect.start_replica()):
        await replica.execute(statement.sql())
    await eventually(lambda: _replicates_from(replica, source, dialect), within=10)
    assert float((await replica.query(period))[0]["period"]) == 0.25

    without = ChannelConfig(key(source))
    for statement in (dialect.stop_replica(""), change_source(dialect, without)):
        await replica.execute(statement.sql())
    assert float((await replica.query(period))[0]["period"]) != 0.25  # Why the planner must name it.


async def _replicates_from(replica: LabInstance, source: LabInstance, dialect: Dialect) -> bool:
    channel = await channel_of(replica, dialect)
    return channel.replicating and channel.source == key(source) and channel.gtid_positioning


@pytest.mark.mysql
async def test_operator_query_that_waits_for_a_lock_is_a_gap_and_leaves_what_was_known(lab: Lab) -> None:
    fleet = await lab.deploy("p")
    root = settings(fleet.credentials.root)
    holder = MysqlConnection.connect(key(fleet["p"]), root)
    holder.query("CREATE DATABASE meta")
    holder.query("CREATE TABLE meta.site (place VARCHAR(9))")
    holder.query("INSERT INTO meta.site VALUES ('east')")
    runner = OperatorQueries(replace(root, read_timeout=timedelta(seconds=2)), threads=1)
    queries = {"labels": "SELECT place AS data_center, 'north' AS region FROM meta.site", "lag": "SELECT a FROM b"}
    answers = await runner.ask(key(fleet["p"]), queries)
    known = Classifiers().apply_query_results(key(fleet["p"]), Classification(), answers.rows)
    assert (known.data_center, known.region) == ("east", "north")
    assert [(gap.what, gap.error_number) for gap in answers.gaps] == [("lag", 1046)]
    holder.query("LOCK TABLES meta.site WRITE")
    blocked = await runner.ask(key(fleet["p"]), queries)
    # The server ends it, or, at the same limit, we end the connection; then nothing else is asked.
    assert blocked.gaps[0].what == "labels"
    assert Classifiers().apply_query_results(key(fleet["p"]), known, blocked.rows) == known
    holder.query("UNLOCK TABLES")
    assert not (await runner.ask(key(fleet["p"]), {"labels": queries["labels"]})).gaps
    await runner.close()
    holder.quit()


PROBED: Final = ("p", "r1")


@pytest.mark.parametrize(
    "flavor", [pytest.param("mysql", marks=pytest.mark.mysql), pytest.param("mariadb", marks=pytest.mark.mariadb)]
)
async def test_results_read_in_the_short_way_are_the_same(lab: Lab, flavor: str) -> None:
    fleet = await lab.deploy("p -> r1", flavor=Flavor(flavor))
    columns = Columns()
    for name in (*PROBED, *PROBED):
        server = fleet[name]
        connection = MysqlConnection.connect(
            key(server), replace(settings(fleet.credentials.management), multi_statements=True)
        )
        dialect = Dialect.for_server(server.flavor, server.version)
        asked = dict(choose_statements(dialect, ProbeDepth.FULL, Instance(key(server)), fresh=True))
        asked |= {"null": "SELECT NULL AS nothing, REPEAT('x', 70000) AS long_text, -5 AS below, '' AS no_text"}
        for each in asked.values():
            short, plain = connection.read_each(columns, each)[0], connection.query(each)
            assert [set(row) for row in short] == [set(row) for row in plain]
            assert [_comparable(row) for row in short] == [_comparable(row) for row in plain]
        # More results differ if the uptime advances or a heartbeat arrives between the two readings.
        await eventually(partial(_reuses_results, connection, columns, *asked.values()), within=10)
        with pytest.raises(StatementFailed) as refused:
            connection.read_each(columns, "SELECT 1 AS one", "SELECT none FROM none", "SELECT 2")
        assert [list(rows) for rows in refused.value.completed] == [[{"one": 1}]]
        assert list(connection.read_each(columns, "DO 1", "SELECT 3 AS three")[1]) == [{"three": 3}]
        with pytest.raises(StatementFailed):
            connection.read_each(columns, "SELECT 1; SELECT 2")
        connection.quit()


def _reuses_results(connection: MysqlConnection, columns: Columns, *statements: str) -> bool:
    together = connection.read_each(columns, *statements)
    again = connection.read_each(columns, *statements, before=together)
    same = [one is other for one, other in zip(together, again, strict=True)]
    return same.count(True) >= len(statements) - 2  # Ages and counters of statements move.


def _comparable(row: Mapping[str, Any]) -> dict[str, Any]:
    """A row without what moves between two readings, numbers and times as text."""
    moving = {
        "age_us",
        "idle",
        "uptime",
        "heartbeats",
        "Slave_received_heartbeats",
        "Value",
        "Position",
        "LAST_HEARTBEAT_TIMESTAMP",
    }
    numbers = {"period": float, "HEARTBEAT_INTERVAL": float, "Slave_heartbeat_period": float}
    return {name: numbers.get(name, str)(value) for name, value in row.items() if name not in moving}


@pytest.mark.mysql
async def test_uuid_of_a_replica_cannot_make_the_answer_of_its_primary_endless(lab: Lab) -> None:
    """It is a variable of the client; a primary whose answers do not arrive looks dead."""
    fleet = await lab.deploy("p")
    connection = MysqlConnection.connect(key(fleet["p"]), settings(fleet.credentials.management))
    client: Any = fleet["p"].connect(account=fleet.credentials.replication)
    with client, client.cursor() as cursor:
        cursor.execute("SET @slave_uuid = REPEAT('x', 30000000)")
        cursor.execute("SET @source_binlog_checksum = 'NONE', @master_binlog_checksum = 'NONE'")
        client._execute_command(COMMAND.COM_BINLOG_DUMP, struct.pack("<IHI", 4, 0, 666))
        client._read_packet()
        uuids = [row["uuid"] for row in connection.query(SELECT_DUMP_UUIDS)]
        client._force_close()
    connection.quit()
    assert sorted(uuids) == ["read", "x" * 36]
