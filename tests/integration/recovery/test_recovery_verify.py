"""The comparison of tables on real servers: each planted difference is found, and no other."""

import asyncio
import random
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import pytest
import pytest_asyncio

from lab import Fleet, Lab, LabInstance
from lab.dump import reload_from_dump
from lab.eventually import eventually
from lab.replication import change_unlogged
from services.recovery.core.model.verification import TableCursor
from services.recovery.ports import ComparisonFailed, ComparisonWaits
from services.shared.topology.server import Flavor
from tests.support.recovery.comparison import compare_table, comparer_of, instance_of

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]

_VERSIONS: Final = {Flavor.MYSQL: {"p": "8.0", "r": "8.4", "n": "9.7"}, Flavor.MARIADB: {"p": "10.11", "n": "11.8"}}
_ROW_COUNT: Final = 2500
"""More than the first chunk, so that a key returns to the servers as a bound."""
_KEYS: Final = {
    "unsigned": ("a BIGINT UNSIGNED", "a", "18446744073709551615 - n"),
    "composite": ("a INT, b VARCHAR(9)", "a, b DESC", "n % 3 - 1, CONCAT(IF(n % 2, 'a', 'B'), n)"),
    "latin1": ("a VARCHAR(20) CHARACTER SET latin1", "a", "CONCAT(ELT(n % 3 + 1, 'é', '''', '\\\\'), n)"),
    "utf16": ("a CHAR(20) CHARACTER SET utf16", "a", "CONCAT('ß', n)"),
    "utf8mb3": ("a TEXT CHARACTER SET utf8", "a(9)", "IF(n = 1, '', CONCAT('ü,', n))"),
    "binary": ("a BINARY(6)", "a", "UNHEX(HEX(CRC32(n)))"),
    "enum": ("a ENUM('z', 'a', 'm'), b BIT(16)", "a, b", "n % 3 + 1, n"),
    "set": ("a SET('z', 'a'), b FLOAT", "a, b", "n % 4, n / 7"),
    "time": ("a TIMESTAMP(3), b DECIMAL(30, 20)", "a, b", "FROM_UNIXTIME(1000000 + n % 9 / 8), n / 3"),
}
_VALUES: Final = {
    "FLOAT": ("1.00001", "1.00002"),
    "DOUBLE": ("1e-300", "2e-300"),
    "DECIMAL(40, 30)": ("1", "1.000000000000000000000000000001"),
    "INT": ("NULL", "0"),
    "VARCHAR(9)": ("'a'", "'A'"),
    "TEXT CHARACTER SET latin1": ("'a'", "'a '"),
    "CHAR(3) CHARACTER SET utf16": ("''", "NULL"),
    "LONGBLOB": ("REPEAT('x', 2000000)", "CONCAT(REPEAT('x', 1999999), 'y')"),
    "JSON": ("'{\"a\": [1]}'", "'{\"a\": [2]}'"),
    "BIT(9)": ("256", "257"),
    "ENUM('a', 'b')": ("'a'", "'b'"),
    "TIMESTAMP(6) NULL": ("'2026-10-25 01:30:00'", "'2026-10-25 01:30:00.000001'"),
    "POINT": ("POINT(1, 2)", "POINT(2, 1)"),
}


@pytest_asyncio.fixture(
    scope="module",
    loop_scope="module",
    params=[
        pytest.param(Flavor.MYSQL, id="mysql", marks=pytest.mark.mysql),
        pytest.param(Flavor.MARIADB, id="mariadb", marks=pytest.mark.mariadb),
    ],
)
async def fleet(request: pytest.FixtureRequest) -> AsyncIterator[Fleet]:
    """The replica `r` gets the differences, and `n` has the newest version and another time zone."""
    async with Lab() as lab:
        options = {"p": ["--binlog-ignore-db=unlogged"], "n": ["--default-time-zone=+05:00"]}
        servers = await lab.deploy(
            "p -> r(n)", flavor=request.param, version_for=_VERSIONS[request.param], options_for=options, semi_sync=True
        )
        await servers.primary.execute(
            "CREATE DATABASE d CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci",
            "CREATE TABLE d.numbers (n INT PRIMARY KEY)",
            "INSERT INTO d.numbers VALUES " + ", ".join(f"({number})" for number in range(1, _ROW_COUNT + 1)),
        )
        yield servers


async def create(fleet: Fleet, *statements: str) -> None:
    await fleet.primary.execute("USE d", *statements, timeout_s=60)
    await fleet.caught_up(within=60)


async def outcome(fleet: Fleet, table: str, database: str = "d") -> list[tuple[str, ...]]:
    """Return the reason and the keys for each replica; empty if it is equal."""
    with comparer_of(fleet) as comparer:
        primary, *replicas = map(instance_of, fleet)
        ends = [await compare_table(comparer, primary, replica, TableCursor(database, table)) for replica in replicas]
    return [tuple(text for result in end.results for text in (result.reason, *result.keys)) for end in ends]


@pytest.mark.parametrize("kind", _KEYS)
async def test_any_key_reaches_each_row_once(fleet: Fleet, kind: str) -> None:
    (columns, key, values), table = _KEYS[kind], f"key_{kind}"
    await create(
        fleet,
        f"CREATE TABLE {table} ({columns}, k INT, PRIMARY KEY ({key}))",
        f"INSERT INTO {table} SELECT {values}, n FROM numbers",
    )
    await change_unlogged(
        fleet["r"], f"UPDATE d.{table} SET k = 0 WHERE k = 1", f"DELETE FROM d.{table} WHERE k = 2000"
    )
    with comparer_of(fleet) as comparer:
        p, r, n = map(instance_of, fleet)
        changed, same = [await compare_table(comparer, p, replica, TableCursor("d", table)) for replica in (r, n)]
    assert (same.results, same.row_count) == ((), _ROW_COUNT)
    assert [(result.differs, len(result.keys)) for result in changed.results] == [(True, 2)]


async def test_smallest_change_of_any_type_is_found(fleet: Fleet) -> None:
    for number, (column, (original, changed)) in enumerate(_VALUES.items()):
        await create(
            fleet,
            f"CREATE TABLE v{number} (id INT PRIMARY KEY, v {column}, g VARCHAR(20) AS (CONCAT(id, 'x')) VIRTUAL)",
            f"INSERT INTO v{number} (id, v) VALUES (1, {original}), (2, {original})",
        )
        await change_unlogged(fleet["r"], f"UPDATE d.v{number} SET v = {changed} WHERE id = 2")
        assert await outcome(fleet, f"v{number}") == [("rows differ", "id=2"), ()], column


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("UPDATE t SET a = 3 - a WHERE id < 3", ("rows differ", "id=1", "id=2")),
        ("INSERT INTO t VALUES (-1, 0), (9999, 0)", ("rows differ", "id=-1", "id=9999")),
        ("DELETE FROM t", ("rows differ", *(f"id={number}" for number in range(1, 11)))),
        ("INSERT INTO t SELECT n + 5000, 0 FROM numbers", ("rows differ", *(f"id={n}" for n in range(5001, 5011)))),
        ("ALTER TABLE t MODIFY a BIGINT FIRST, ADD b INT, ENGINE MyISAM", ()),
        ("ALTER TABLE t ADD KEY extra (a, id); UPDATE t SET a = 0 WHERE id = 7", ("rows differ", "id=7")),
        ("ALTER TABLE t DROP PRIMARY KEY", ()),
        ("ALTER TABLE t DROP PRIMARY KEY; DELETE FROM t WHERE id = 7", ("rows differ",)),
        ("ALTER TABLE t DROP a", ("the replica lacks the column a",)),
        ("DROP TABLE t", ("the replica lacks it",)),
    ],
)
async def test_difference_is_named(fleet: Fleet, change: str, expected: tuple[str, ...]) -> None:
    definition = "CREATE TABLE t (id INT PRIMARY KEY, a INT, KEY by_a (a))"
    await create(fleet, "DROP TABLE IF EXISTS t", definition, "INSERT INTO t SELECT n, n FROM numbers")
    await change_unlogged(fleet["r"], "USE d", *change.split("; "))
    assert await outcome(fleet, "t") == [expected, ()]


async def test_what_a_client_reads_alike_is_equal(fleet: Fleet) -> None:
    await create(
        fleet,
        *("CREATE DATABASE dumped COLLATE utf8mb4_general_ci", "USE dumped", "CREATE TABLE unused (id INT)"),
        "CREATE TABLE t (id INT PRIMARY KEY, f FLOAT, z DOUBLE, j JSON, a VARCHAR(9) CHARACTER SET latin1)",
        "INSERT INTO t SELECT n, n / 7e0, -0e0, JSON_OBJECT('a', 1.50, 'b', NOW(), 'c', n / 7), 'é' FROM d.numbers",
        "CREATE VIEW v AS SELECT CONCAT(a, ' ', id) AS label FROM t",
    )
    await reload_from_dump(fleet["r"], fleet["p"], "dumped")
    await change_unlogged(fleet["r"], "ALTER TABLE dumped.t MODIFY a TEXT CHARSET utf8mb4", "DROP TABLE dumped.unused")
    for table in ("t", "v", "unused"):
        assert await outcome(fleet, table, "dumped") == [(), ()], table


@pytest.mark.parametrize("column", ["JSON", "LONGTEXT", "LONGBLOB"])
async def test_different_values_above_the_packet_limit_are_not_equal(fleet: Fleet, column: str) -> None:
    table, value = f"long_{column.lower()}", "JSON_ARRAY(REPEAT('x', 2000000), {})"
    insert = f"INSERT INTO {table} VALUES (1, {value.format(1)})"
    await create(fleet, f"CREATE TABLE {table} (id INT PRIMARY KEY, v {column})", insert)
    await change_unlogged(fleet["r"], f"UPDATE d.{table} SET v = {value.format(2)}")
    await asyncio.gather(*(server.execute("SET GLOBAL max_allowed_packet = 1048576") for server in fleet))
    changed, same = await outcome(fleet, table)
    await asyncio.gather(*(server.execute("SET GLOBAL max_allowed_packet = DEFAULT") for server in fleet))
    assert changed == ("rows differ", "id=1") or "max_allowed_packet" in changed[0]
    assert "rows differ" not in same


async def test_table_that_cannot_be_compared_is_not_equal(fleet: Fleet) -> None:
    await create(
        fleet,
        *(
            "CREATE TABLE small (a INT)",
            "INSERT INTO small VALUES (1), (1)",
            "CREATE VIEW shown AS SELECT a FROM small",
        ),
        *("CREATE TABLE large (a INT)", "INSERT INTO large SELECT 1 FROM numbers a, numbers b WHERE b.n <= 41"),
        "CREATE TABLE volatile (a INT PRIMARY KEY) ENGINE MEMORY",
        *("CREATE DATABASE unlogged", "USE unlogged", "CREATE TABLE t (a INT)"),
    )
    await change_unlogged(fleet["r"], "DELETE FROM d.small LIMIT 1")
    assert await outcome(fleet, "small") == [("rows differ",), ()]
    assert await outcome(fleet, "shown") == [(), ()]
    assert await outcome(fleet, "large") == [("it has no key, and more than 100,000 rows",)] * 2
    assert await outcome(fleet, "volatile") == [("a restart empties a MEMORY table",)] * 2
    assert await outcome(fleet, "t", "unlogged") == [("a filter of the primary's binary log excludes it",)] * 2


async def test_table_that_is_altered_between_chunks_is_not_equal(fleet: Fleet) -> None:
    await create(fleet, "CREATE TABLE altered LIKE numbers", "INSERT INTO altered SELECT n FROM numbers")
    p, r, _ = map(instance_of, fleet)
    with comparer_of(fleet) as comparer:
        rest = (await comparer.compare(p, [r], TableCursor("d", "altered"), lambda: None))[r.key].rest
        assert rest is not None
        await create(fleet, "ALTER TABLE altered ADD b INT")
        end = await compare_table(comparer, p, r, rest)
    assert (end.equal_table_count, end.uncompared_table_count) == (0, 1)


@asynccontextmanager
async def _writing(primary: LabInstance) -> AsyncIterator[None]:
    """Count in one row, toggle another, and replace random ones, as fast as possible."""
    stop, chance = threading.Event(), random.Random(1)

    def write() -> None:
        with primary.connect() as connection, connection.cursor() as cursor:
            while not stop.is_set():
                row = chance.randrange(10, _ROW_COUNT)
                cursor.execute("UPDATE d.hot SET a = IF(id = 1, a + 1, -a) WHERE id < 3")
                cursor.execute(f"DELETE FROM d.hot WHERE id = {row}")
                cursor.execute(f"INSERT INTO d.hot VALUES ({row}, {chance.randrange(99)})")

    writer = asyncio.create_task(asyncio.to_thread(write))
    try:
        yield
    finally:
        stop.set()
        await writer


async def test_writes_neither_hide_a_difference_nor_look_like_one(fleet: Fleet) -> None:
    await create(fleet, "CREATE TABLE hot (id INT PRIMARY KEY, a INT)", "INSERT INTO hot SELECT n, n FROM numbers")
    await change_unlogged(fleet["r"], "UPDATE d.hot SET a = 0 WHERE id = 5")
    async with _writing(fleet.primary):
        for _ in range(3):
            changed, same = await outcome(fleet, "hot")
            assert changed == ("rows differ", "id=5")
            assert same in ((), ("rows change too often", "id=1"))


async def test_account_that_sees_only_some_tables_is_refused(fleet: Fleet) -> None:
    with comparer_of(fleet, fleet.credentials.app) as comparer, pytest.raises(ComparisonFailed, match="lacks SELECT"):
        await comparer.tables(instance_of(fleet.primary), lambda: None)


async def test_busy_primary_is_not_read(fleet: Fleet) -> None:
    p, r, _ = map(instance_of, fleet)
    with fleet.primary.connect() as holder, holder.cursor() as cursor, comparer_of(fleet) as comparer:
        cursor.execute("SELECT GET_LOCK('busy', 0)")

        def wait() -> None:
            with fleet.primary.connect(timeout_s=120) as connection:
                connection.query("DO GET_LOCK('busy', 100), RELEASE_LOCK('busy')")

        async def is_busy() -> bool:
            return int(await fleet.primary.status("Threads_running")) > len(clients)

        for client in (clients := [threading.Thread(target=wait) for _ in range(26)]):
            client.start()
        await eventually(is_busy, within=60)
        with pytest.raises(ComparisonWaits, match="is busy"):
            await comparer.compare(p, [r], TableCursor("d", "numbers"), lambda: None)
    for client in clients:
        client.join()


async def test_commit_that_a_replica_applies_while_it_waits_on_the_primary_is_no_difference(fleet: Fleet) -> None:
    p, r, _ = fleet
    source, replica = ("master", "slave") if p.flavor is Flavor.MARIADB else ("source", "replica")
    await create(fleet, "CREATE TABLE waits (id INT PRIMARY KEY)")
    await p.execute(
        f"SET GLOBAL rpl_semi_sync_{source}_timeout = 999000, rpl_semi_sync_{source}_wait_point = AFTER_SYNC"
    )
    await r.execute("STOP REPLICA", f"SET GLOBAL rpl_semi_sync_{replica}_enabled = OFF", "START REPLICA")
    commit = asyncio.create_task(p.execute("INSERT INTO d.waits VALUES (1)", timeout_s=120))
    await eventually(lambda: fleet["n"].query("SELECT id FROM d.waits"), within=60)
    assert await outcome(fleet, "waits") == [(), ()]
    assert not commit.done()
    await p.execute(f"SET GLOBAL rpl_semi_sync_{source}_enabled = OFF")
    await commit
