"""The schema of a real replica: a dump changes nothing, and each planted difference is named with its weight."""

from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from datetime import timedelta
from typing import Final

import pytest
import pytest_asyncio

from lab import Fleet, Lab
from lab.accounts import Account
from lab.dump import reload_from_dump
from lab.replication import change_unlogged, executed_gtids
from services.discovery.core.detectors.shortfalls import ClusterComparison
from services.discovery.probe.profiles import MysqlProfiles
from services.discovery.schemas import ClusterSchemas
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.clock import utc_now
from services.shared.topology.server import Flavor
from services.shared.topology.shortfall import Lack
from tests.support.recovery.comparison import instance_of

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(300),
]

_SCHEMA: Final = (
    "CREATE DATABASE s CHARACTER SET utf8mb4",
    "USE s",
    "SET NAMES latin1",  # A dump uses another one.
    "CREATE TABLE parent (id INT PRIMARY KEY, a VARCHAR(9) DEFAULT 'x', old VARCHAR(9) CHARACTER SET latin1, j JSON,"
    " g VARCHAR(30) AS (CONCAT(a, 'x', old)) STORED, d VARCHAR(9) DEFAULT (CONCAT('a', 'b')), b BINARY(2) DEFAULT 'a',"
    " at TIMESTAMP NULL DEFAULT '2020-01-01 10:00:00', KEY by_a (a), CONSTRAINT sane CHECK (a <> 'z'))",
    "ALTER TABLE parent RENAME COLUMN j TO doc",
    "CREATE TABLE child (id INT PRIMARY KEY, p INT, q INT, CONSTRAINT up FOREIGN KEY (p) REFERENCES parent (id)"
    " ON DELETE CASCADE ON UPDATE RESTRICT)",
    "CREATE TABLE log (id INT) PARTITION BY RANGE (id)"
    " (PARTITION a VALUES LESS THAN (5), PARTITION b VALUES LESS THAN MAXVALUE)",
    "CREATE VIEW labels AS SELECT CONCAT(a, ' ', id, old) label, 'x' x, id + 1, COUNT(*) n FROM parent GROUP BY id",
    "CREATE DEFINER = owner@localhost VIEW ids AS SELECT id FROM parent",
    "CREATE PROCEDURE refund(x INT) BEGIN /* it's */ SELECT x, 'a b'; -- why\n END",
    "CREATE FUNCTION tax(x INT) RETURNS INT DETERMINISTIC RETURN x",
    "CREATE TRIGGER stamp BEFORE INSERT ON child FOR EACH ROW BEGIN # why\n SET NEW.q = 1; END",
    "CREATE EVENT nightly ON SCHEDULE EVERY 1 DAY DO DO 1",
)
_PLANTED: Final = {
    "ALTER TABLE child ADD KEY extra (q)": (Lack.NOTE, "index extra of s.child"),
    "CREATE TABLE report (id INT PRIMARY KEY)": (Lack.NOTE, "table s.report"),
    "ALTER TABLE parent ADD UNIQUE once (old)": (Lack.DEFINITION, "unique key once of s.parent"),
    "ALTER TABLE parent DROP KEY by_a": (Lack.DEFINITION, "index by_a of s.parent"),
    "ALTER TABLE parent DROP b": (Lack.DEFINITION, "column b of s.parent"),
    "ALTER TABLE parent ALTER a SET DEFAULT 'y'": (Lack.DEFINITION, "column a of s.parent"),
    "ALTER TABLE child MODIFY q BIGINT": (Lack.DEFINITION, "column q of s.child"),
    "ALTER TABLE child DROP FOREIGN KEY up;"
    " ALTER TABLE child ADD CONSTRAINT up FOREIGN KEY (p) REFERENCES parent (id)": (
        Lack.DEFINITION,
        "foreign key up of s.child",
    ),
    "ALTER TABLE log DROP PARTITION b": (Lack.DEFINITION, "partition b of s.log"),
    "DROP VIEW labels": (Lack.OBJECT, "view s.labels"),
    "ALTER DEFINER = owner@localhost VIEW ids AS SELECT id FROM parent WHERE id": (Lack.DEFINITION, "view s.ids"),
    "DROP TRIGGER stamp": (Lack.OBJECT, "trigger stamp of s.child"),
    "DROP FUNCTION tax; CREATE FUNCTION tax(x INT) RETURNS INT NO SQL RETURN 2": (Lack.DEFINITION, "function s.tax"),
    "ALTER EVENT nightly ON SCHEDULE EVERY 2 DAY": (Lack.DEFINITION, "event s.nightly"),
}


@pytest_asyncio.fixture(
    scope="module",
    loop_scope="module",
    params=[pytest.param(flavor, id=flavor.value, marks=getattr(pytest.mark, flavor.value)) for flavor in Flavor],
)
async def fleet(request: pytest.FixtureRequest) -> AsyncIterator[Fleet]:
    async with Lab() as lab:
        servers = await lab.deploy("p -> r", flavor=request.param)
        grant = f"GRANT SHOW VIEW, TRIGGER ON *.* TO {servers.credentials.reader.user}"
        owner = "CREATE USER owner@localhost ACCOUNT LOCK", "GRANT SELECT ON s.* TO owner@localhost"
        await servers.primary.execute(grant, *owner, *_SCHEMA, timeout_s=60)
        await servers.caught_up(within=60)
        yield servers


async def compared(
    fleet: Fleet, account: Account | None = None, ignored: Sequence[str] = ()
) -> tuple[set[tuple[Lack, str]], str]:
    """Return the confirmed shortfalls of the replica, and what was not compared."""
    (p, r), login, patience = map(instance_of, fleet), account or fleet.credentials.reader, timedelta(seconds=30)
    settings = ConnectionSettings(login.user, login.password, connect_timeout=patience, read_timeout=patience)
    with closing(MysqlProfiles(settings, 1)) as reader:
        schemas, comparison = ClusterSchemas(reader, lambda _: ignored), ClusterComparison([login.user])
        for _ in range(2):
            await schemas.compare(p, [r])
            comparison.schemas = schemas.results
            profiles = {server.key: await reader.read(server) or "no response" for server in (p, r)}
            shortfalls = comparison.compare(p, [p, r], profiles, utc_now())[r.key]
    return {(shortfall.lack, shortfall.subject) for shortfall in shortfalls}, "; ".join(schemas.results[r.key].gaps)


async def reload_everything(fleet: Fleet) -> None:
    await reload_from_dump(fleet["r"], fleet["p"], "s", "--routines", "--events")


async def test_default_dump_lacks_only_routines_and_events(fleet: Fleet) -> None:
    await reload_from_dump(fleet["r"], fleet["p"], "s")
    missing = {(Lack.OBJECT, name) for name in ("procedure s.refund", "function s.tax", "event s.nightly")}
    assert await compared(fleet) == (missing, "")
    assert await compared(fleet, ignored=["s.*"]) == (set(), "")
    await reload_everything(fleet)
    assert await compared(fleet) == (set(), "")


async def test_each_planted_difference_is_named(fleet: Fleet) -> None:
    await reload_everything(fleet)
    statements = (sql for change in _PLANTED for sql in change.split("; "))
    await change_unlogged(fleet["r"], "USE s", *statements, "ALTER TABLE parent DROP CONSTRAINT sane")
    check = "sane" if fleet.primary.flavor is Flavor.MYSQL else "`a` <> 'z'"
    assert await compared(fleet) == (
        {*_PLANTED.values(), (Lack.DEFINITION, f"check constraint {check} of s.parent")},
        "",
    )


async def test_comparison_logs_no_truncate_of_a_memory_table_after_a_restart(fleet: Fleet) -> None:
    await reload_everything(fleet)
    primary, replica = fleet
    table, view = "TABLE s.cache (id INT PRIMARY KEY) ENGINE=MEMORY", "VIEW s.cached AS SELECT id FROM s.cache"
    await primary.execute(f"CREATE {table}", f"CREATE {view}")
    await fleet.caught_up(within=60)
    await change_unlogged(replica, "ALTER TABLE s.cache ADD extra INT")
    await replica.restart()
    before = await executed_gtids(replica)
    assert await compared(fleet) == ({(Lack.DEFINITION, "column extra of s.cache")}, "")
    assert await executed_gtids(replica) == before
    await primary.execute("DROP VIEW s.cached", "DROP TABLE s.cache")
    await fleet.caught_up(within=60)


async def test_definer_must_exist_with_its_privileges(fleet: Fleet) -> None:
    await reload_everything(fleet)
    for change in ("REVOKE SELECT ON s.* FROM owner@localhost", "DROP USER owner@localhost"):
        await change_unlogged(fleet["r"], change)
        assert await compared(fleet) == ({(Lack.DEFINER, "owner@localhost")}, "")
    await change_unlogged(fleet["r"], "CREATE USER owner@localhost", "GRANT SELECT ON s.* TO owner@localhost")


async def test_what_an_account_cannot_see_is_stated(fleet: Fleet) -> None:
    await reload_everything(fleet)
    shortfalls, gaps = await compared(fleet, fleet.credentials.management)
    assert (shortfalls, "lacks TRIGGER" in gaps, "lacks SHOW VIEW" in gaps) == (set(), True, True)


async def test_change_that_is_still_replicating_is_no_difference(fleet: Fleet) -> None:
    await reload_everything(fleet)
    await fleet["r"].execute("STOP REPLICA SQL_THREAD")
    await fleet["p"].execute("CREATE TABLE s.later (id INT)")
    assert await compared(fleet) == (set(), "objects that may still be replicating")
    await fleet["r"].execute("START REPLICA")
    await fleet.caught_up()


@pytest.mark.parametrize(
    ("grant", "lack"),
    [
        ("PROCESS ON *.*", Lack.NOTE),
        ("SELECT ON performance_schema.*", Lack.NOTE),
        ("SELECT, LOCK TABLES, RELOAD ON *.*", Lack.NOTE),
        ("SELECT (id) ON s.parent", Lack.ACCOUNT),
    ],
)
async def test_missing_account_counts_only_if_it_uses_application_data(fleet: Fleet, grant: str, lack: Lack) -> None:
    await reload_everything(fleet)
    p, name = fleet.primary, "exporter@127.0.0.1"
    await p.execute("SET sql_log_bin = 0", f"CREATE USER {name} IDENTIFIED BY 'x'", f"GRANT {grant} TO {name}")
    with p.connect(account=Account("exporter", "x")):
        result = await compared(fleet)
    await p.execute("SET sql_log_bin = 0", f"DROP USER {name}")
    assert result == ({(lack, name)}, "")
