"""Exports of errant transactions on real servers: the SQL is replayed with the real client, and checksums compared."""

import asyncio
import json
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from lab import Fleet, Lab, LabInstance
from lab.distribution import find_distribution
from lab.eventually import eventually
from lab.nodes.suite import Suite
from services.ctl.__main__ import run
from services.recovery.export.errors import ExportFailed
from services.recovery.export.files import Export, export_to_directory
from services.recovery.export.transactions import changes_data
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.dialect import Dialect
from services.shared.runtime.config.nodes import Service
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

FLAVORS = pytest.mark.parametrize(
    "flavor",
    [pytest.param(Flavor.MYSQL, marks=pytest.mark.mysql), pytest.param(Flavor.MARIADB, marks=pytest.mark.mariadb)],
)
VALUES = {
    "TINYINT": ("-128", "127"),
    "MEDIUMINT UNSIGNED": ("16777215", "0"),
    "BIGINT UNSIGNED": ("18446744073709551615", "1"),
    "DECIMAL(65,30)": ("-12345678901234567890123456789012345.000000000000000000000000000001", "0"),
    "DECIMAL(5,2)": ("-0.05", "999.99"),
    "FLOAT": ("1.1", "-3e38"),
    "FLOAT(7,2)": ("1.1", "12345.67"),
    "DOUBLE": ("0.1e0 + 0.2e0", "1e-300"),
    "BIT(64)": ("18446744073709551615", "5"),
    "ENUM('2','it''s','1')": ("'1'", "'it''s'"),
    "SET('a','b','c')": ("''", "'a,c'"),
    "YEAR": ("0", "2155"),
    "DATE": ("'0000-00-00'", "'2020-00-15'"),
    "TIME(1)": ("'-00:00:00.5'", "'838:59:59'"),
    "TIME(6)": ("'-12:34:56.000789'", "'00:00:01'"),
    "DATETIME(3)": ("'0000-00-00'", "'9999-12-31 23:59:59.009'"),
    "TIMESTAMP(6) NULL": ("0", "'2024-03-31 02:30:00.000001'"),
    "CHAR(100) CHARSET utf8mb4": (r"'😀 ''a" ";\\ \0\r\n\\! b'", "''"),
    "VARCHAR(9) CHARSET latin1": ("'é€ '", "X'81'"),
    "VARCHAR(9) CHARSET utf16": ("'a😀'", "''"),
    "TEXT CHARSET sjis": ("'表'", "REPEAT('x', 999)"),
    "BINARY(4)": ("X'ff00'", "'a '"),
    "LONGBLOB": ("REPEAT(X'00ff27', 30000)", "''"),
    "JSON": ("""'{"a": [1, -70000, 2.5, true, null, {}], "ü": "\\\\n"}'""", "JSON_OBJECT('price', 1.50)"),
    "JSON NULL": ("'null'", """'"text"'"""),
    "POINT": ("POINT(1, 2)", "POINT(0, 0)"),
}


class Pair:
    """A primary, and a replica that has stopped and gets errant transactions in the database `x`."""

    def __init__(self, fleet: Fleet, directory: Path) -> None:
        self.fleet, self.primary, self.server, self.directory = fleet, fleet["p"], fleet["r"], directory
        self.key = InstanceKey.parse(self.server.endpoint)
        self.connection = ConnectionSettings(fleet.credentials.management.user, fleet.credentials.management.password)

    async def part_after(self, *statements: str) -> None:
        await self.primary.execute("CREATE DATABASE x", "USE x", *statements, timeout_s=30)
        await self.fleet.caught_up(within=30)
        await self.server.execute("STOP REPLICA", "SET GLOBAL read_only = OFF")

    async def write(self, *statements: str) -> None:
        await self.server.execute("USE x", "SET sql_mode = '', time_zone = '+05:30'", *statements, timeout_s=30)

    def export(self) -> Export:
        return export_to_directory(self.key, InstanceKey.parse(self.primary.endpoint), self.connection, self.directory)

    def replay(self, export: Export, file: str = "replay.sql") -> str:
        """Run a file on the primary; return the client's error, if any."""
        assert export.path is not None
        *loader, server = find_distribution(Flavor.MARIADB, "10.11").program
        root, primary = self.fleet.credentials.root, export.primary
        client = Path(server).parents[1] / "bin" / "mariadb"
        options = ["--no-defaults", "--binary-mode", f"-h{primary.host}", f"-P{primary.port}", f"-p{root.password}"]
        options.append(f"--plugin-dir={next(client.parents[1].glob('lib/*/libmariadb3/plugin'))}")
        sql = (export.path / file).read_bytes()
        result = subprocess.run([*loader, client, *options, "-uroot"], input=sql, capture_output=True, timeout=60)
        return result.stderr.decode(errors="replace")[-600:] if result.returncode else ""

    async def assert_equal(self, *tables: str) -> None:
        for table in tables:
            for select in (f"SELECT * FROM x.{table} ORDER BY 1", f"CHECKSUM TABLE x.{table}"):
                assert await self.primary.query(select) == await self.server.query(select), select


def records(export: Export) -> list[dict[str, Any]]:
    assert export.path is not None
    return [json.loads(line) for line in (export.path / "changes.jsonl").read_bytes().splitlines()]


@FLAVORS
async def test_replay_makes_the_tables_equal(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    pair = Pair(await lab.deploy("p -> r", flavor=flavor), tmp_path)
    dialect, values = Dialect.of_session(await pair.server.variable("version")), dict(VALUES)
    if dialect.mariadb:
        values |= {"UUID": ("UUID()", "'123e4567-e89b-42d3-a456-426614174000'"), "INET6": ("'1::'", "'::1'")}
    elif dialect.version >= (9,):
        # PyMySQL reads a vector as ASCII text, so these have no byte above 127.
        values["VECTOR(2)"] = ("TO_VECTOR('[2,3]')", "TO_VECTOR('[8,0]')")
    columns = ", ".join(f"c{number} {kind}" for number, kind in enumerate(values))
    first, second = (", ".join(row) for row in zip(*values.values(), strict=True))
    await pair.part_after(
        "SET sql_mode = ''",
        f"CREATE TABLE types (id INT PRIMARY KEY, {columns})",
        f"INSERT INTO types VALUES (1, {first}), (2, {second})",
        "CREATE TABLE keyless (a VARCHAR(9), b INT)",
        "CREATE TABLE t (id BIGINT AUTO_INCREMENT PRIMARY KEY, v TEXT, size INT AS (LENGTH(v)) STORED)",
    )
    assert pair.export().path is None
    await pair.write(
        f"INSERT INTO types VALUES (3, {first}), (4, {second})",
        "INSERT INTO types (id) VALUES (5)",
        "UPDATE types SET id = id + 10",
        "FLUSH BINARY LOGS",
        "INSERT INTO keyless VALUES ('a', NULL), ('A', NULL), ('A', NULL)",
        "DELETE FROM keyless WHERE HEX(a) = '41' LIMIT 1",
        *("XA START 'a'", "INSERT INTO t (v) VALUES ('xa')", "XA END 'a'", "XA PREPARE 'a'", "XA COMMIT 'a'"),
        *("XA START 'a'", "INSERT INTO t (v) VALUES ('1p')", "XA END 'a'", "XA COMMIT 'a' ONE PHASE"),
        "SET GLOBAL binlog_checksum = NONE",
        "SET binlog_row_image = MINIMAL",
        "INSERT INTO t (id) VALUES (5000000000)",
        "UPDATE t SET v = 'minimal' WHERE id = 1",
        "CREATE TABLE `new ``one` (id INT PRIMARY KEY) -- comment",
        "INSERT INTO `new ``one` VALUES " + ", ".join(f"({number})" for number in range(3000)),
        "CREATE PROCEDURE p() BEGIN SELECT 1; SELECT 2; END",
    )
    if dialect.mariadb or dialect.version >= (8, 0, 21):
        await pair.write(
            "SET GLOBAL log_bin_compress = ON" if dialect.mariadb else "SET binlog_transaction_compression = ON",
            "INSERT INTO t (v) VALUES (REPEAT('z', 9999))",
            "UPDATE t SET v = REPEAT('y', 999) WHERE size = 9999",
            "CREATE TABLE copied SELECT id FROM t",
            "CREATE TABLE hidden (id INT PRIMARY KEY, j JSON, "
            + ("UNIQUE (j))" if dialect.mariadb else "KEY ((CAST(j AS UNSIGNED ARRAY))), KEY ((id + 1)))"),
            "INSERT INTO hidden VALUES (1, '[1]')",
            "UPDATE hidden SET j = '[2]'",
        )
    if dialect.tags_gtids:
        await pair.write("SET gtid_next = 'AUTOMATIC:tag'", "INSERT INTO t (v) VALUES ('tagged')")
    await pair.write(
        f"SET binlog_format = {'MIXED' if dialect.mariadb else 'STATEMENT'}",
        "SET @s = 'é', @i = -1, @d = 1.50, @f = 1e-3, @n = NULL",
        f"INSERT INTO t (v) VALUES (CONCAT_WS(';', @s, @i, @d, @f, @n, NOW(6), '{'x' * 300}'))",
        "INSERT INTO t (v) VALUES (RAND()), (LAST_INSERT_ID())",
        "SET GLOBAL read_only = ON, GLOBAL tx_read_only = ON" if dialect.mariadb else "SET GLOBAL super_read_only = ON",
    )

    export = pair.export()

    assert [(record.get("table"), record["reason"]) for record in records(export) if record["conflict"]] == []
    assert pair.replay(export) == ""
    await pair.assert_equal("keyless", "t", "`new ``one`", "types")
    assert {path.stat().st_mode & 0o777 for path in pair.directory.rglob("*")} == {0o700, 0o600}


@FLAVORS
async def test_conflicts_are_withheld_and_incomplete_exports_fail(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    pair = Pair(await lab.deploy("p -> r", flavor=flavor), tmp_path)
    await pair.part_after(
        "CREATE TABLE t (id INT PRIMARY KEY, v VARCHAR(9), u INT UNIQUE)",
        "CREATE TABLE child (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES t (id))",
        *(f"CREATE TABLE {name} (a INT, b INT)" for name in ("swapped", "watched", "history", "counter")),
        "CREATE TRIGGER log AFTER INSERT ON watched FOR EACH ROW INSERT INTO history VALUES (1, 1)",
        "INSERT INTO t VALUES (1, 'a', 1), (2, 'b', 2), (3, 'c', 3)",
    )
    await pair.primary.execute("INSERT INTO x.t VALUES (4, 'new', 4)", "UPDATE x.t SET v = 'A' WHERE id = 1")
    cases: dict[str, list[str | None]] = {
        "UPDATE t SET v = 'kept' WHERE id = 2": [None],
        "UPDATE t SET u = 20 WHERE id = 2": [None],
        "INSERT INTO t VALUES (7, 'freed', 2)": [None],
        "DELETE FROM t WHERE id = 1": ["row_changed"],
        "INSERT INTO t VALUES (5, 'with 4', NULL), (4, 'old', NULL)": [None, "key_reused"],
        "INSERT INTO t VALUES (6, 'unique', 4)": ["key_reused"],
        "UPDATE t SET v = 'later' WHERE id = 5": ["dependent"],
        "INSERT INTO child VALUES (1, 4)": ["dependent"],
        "SET binlog_row_image = MINIMAL; DELETE FROM t WHERE id = 3": ["unknown"],
        "XA START 'a'; INSERT INTO t (id) VALUES (8); XA END 'a'; XA PREPARE 'a'; XA ROLLBACK 'a'": ["unknown"],
        "INSERT INTO swapped VALUES (1, 2); /* tool */ ALTER TABLE swapped MODIFY b INT FIRST": ["unknown"] * 2,
        "INSERT INTO watched VALUES (1, 1)": ["unknown" if flavor is Flavor.MARIADB else None, "unknown"],
        "SET binlog_format = STATEMENT; INSERT INTO counter VALUES (1, 1)": ["unknown"],
        "CREATE TABLE fresh (id INT PRIMARY KEY); INSERT INTO fresh VALUES (1)": [None, None],
        "CREATE TABLE gone (id INT); INSERT INTO gone VALUES (1); DROP TABLE gone": [None, "unknown", "unknown"],
    }
    for statements in cases:
        await pair.write(*statements.split("; "))

    export = pair.export()

    changes = records(export)
    assert [change["conflict"] for change in changes] == [kind for kinds in cases.values() for kind in kinds]
    assert [changes[0][name] for name in ("table", "key", "before", "after")] == [
        "t", {"id": 2}, {"id": 2, "v": "b", "u": 2}, {"id": 2, "v": "kept", "u": 2},
    ]  # fmt: skip
    assert pair.replay(export) == ""
    for file in ("replay.sql", "review.sql"):
        assert "the row differs on this server" in pair.replay(export, file)
    rows = await pair.primary.query("SELECT id, v FROM x.t")
    assert {row["id"]: row["v"] for row in rows} == {1: "A", 2: "kept", 3: "c", 4: "new", 7: "freed"}

    await pair.primary.execute("REVOKE SELECT ON *.* FROM primacy")
    assert records(pair.export())[0]["conflict"] == "unknown"
    complete = set(pair.directory.iterdir())

    def write_more(_: str) -> None:
        with pair.server.connect() as connection:
            connection.query("INSERT INTO x.history VALUES (2, 2)")

    with pytest.raises(ExportFailed, match="changed during the export"):
        export_to_directory(pair.key, export.primary, pair.connection, tmp_path, write_more)

    async def purged() -> bool:
        logs = await pair.server.query("SHOW BINARY LOGS")
        await pair.server.execute(f"PURGE BINARY LOGS TO '{logs[-1]['Log_name']}'")
        return len(logs) == 1

    await pair.write("FLUSH BINARY LOGS")
    await eventually(purged, within=30)
    with pytest.raises(ExportFailed, match="purged"):
        pair.export()
    assert set(pair.directory.iterdir()) == complete

    if pair.server.flavor is Flavor.MYSQL:  # It also reports as purged what a rewind has cut after its commit.
        cut = await pair.server.variable("gtid_purged")
        assert export_to_directory(pair.key, export.primary, pair.connection, tmp_path, rewound=cut).path is None


@pytest.mark.mysql
async def test_waiting_commits_count_and_maintenance_changes_no_data(lab: Lab, tmp_path: Path) -> None:
    pair = Pair(await lab.deploy("p -> r", semi_sync=True), tmp_path)
    await pair.part_after("CREATE TABLE t (id INT PRIMARY KEY)")
    await pair.write("FLUSH PRIVILEGES", "ANALYZE TABLE t", "INSERT INTO t VALUES (1)")
    uuid = await pair.server.variable("server_uuid")
    assert not changes_data(pair.key, f"{uuid}:1-2", pair.connection)
    assert changes_data(pair.key, f"{uuid}:1-3", pair.connection)
    with pytest.raises(ExportFailed, match="never logged"):
        changes_data(pair.key, f"{uuid}:1:9", pair.connection)

    await pair.primary.execute("SET GLOBAL rpl_semi_sync_source_timeout = 3600000")
    commit = asyncio.create_task(pair.primary.execute("INSERT INTO x.t VALUES (2)", timeout_s=60))
    waiting = "SELECT 1 FROM information_schema.processlist WHERE LOCATE('semi-sync ACK', state)"
    await eventually(lambda: pair.primary.query(waiting), within=20)
    export = pair.export()
    reverse = export_to_directory(export.primary, pair.key, pair.connection, tmp_path)
    await pair.server.execute("START REPLICA")
    await commit

    assert [record["after"] for record in (*records(export), *records(reverse))] == [{"id": 1}, {"id": 2}]


@pytest.mark.mariadb
async def test_command_downloads_exports(lab: Lab, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pair, downloads = Pair(await lab.deploy("p -> r", flavor=Flavor.MARIADB), tmp_path), tmp_path / "downloads"
    async with Suite(pair.fleet, tmp_path, nodes=1, asynchronous=True) as suite:
        await suite.settled(pair.fleet)
        node = suite.node(1)
        pair.directory = Path(node.processes[Service.RECOVERY].spec.environment["PRIMACY_RECOVERY_DATA_DIR"], "exports")

        async def export(*arguments: str) -> int:
            options = ["--directory", str(downloads), "--nodes", str(node.node)]
            return await asyncio.to_thread(run, ["server", "errant", "export", *arguments, *options])

        assert await export(pair.server.endpoint) == 0
        assert "no errant transactions" in capsys.readouterr().out
        await pair.server.execute("CREATE TABLE app.big SELECT REPEAT('x', 600000) AS v")
        assert await export(pair.server.endpoint) == 0
        assert "exported 1 transaction(s)" in capsys.readouterr().out
        assert not list(pair.directory.iterdir())
        saved = pair.export().path
        assert saved is not None
        assert await export(pair.server.endpoint, "--saved", saved.name) == 0
        assert all(file.read_bytes() == (downloads / saved.name / file.name).read_bytes() for file in saved.iterdir())
        assert await export(pair.server.endpoint, "--saved", saved.name) == 1
        assert await export(pair.server.endpoint, "--saved", "..") == 3
        assert await export(pair.primary.endpoint) == 1
        assert {path.stat().st_mode & 0o777 for path in downloads.rglob("*")} == {0o700, 0o600}

        async def audited() -> bool:
            calls = [record for record in await node.audit_records() if record.method.endswith("/ExportErrant")]
            return len(calls) == 6 and all(record.caller for record in calls)

        await eventually(audited, within=20)


@FLAVORS
async def test_transactions_whose_gtids_were_reused_are_exported(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    pair = Pair(await lab.deploy("p -> r", flavor=flavor), tmp_path)
    primary, snapshot = pair.primary, tmp_path / "snapshot"

    async def insert(*numbers: int) -> None:
        await primary.execute("SET GLOBAL read_only = OFF", *(f"INSERT INTO x.t VALUES ({n})" for n in numbers))

    def list_exported(server: LabInstance, other: LabInstance, *, is_comparable: bool = False) -> list[int]:
        keys = InstanceKey.parse(server.endpoint), InstanceKey.parse(other.endpoint)
        export = export_to_directory(*keys, pair.connection, tmp_path, is_comparable=is_comparable)
        return [] if export.path is None else [record["after"]["id"] for record in records(export)]

    await primary.execute("CREATE DATABASE x", "CREATE TABLE x.t (id INT PRIMARY KEY)")
    await insert(1)
    await primary.restart()  # This start loses nothing.
    await pair.server.execute("STOP REPLICA", "START REPLICA")
    await insert(2)
    primary.stop()
    shutil.copytree(primary.data, snapshot, ignore=shutil.ignore_patterns("*.sock*"))
    primary.resume()
    await insert(3, 4)
    written_s = int(time.time())
    await pair.fleet.caught_up(within=30)
    await pair.server.execute("STOP REPLICA")
    assert list_exported(pair.server, primary) == []

    primary.kill()
    await primary.shutdown()
    shutil.copytree(snapshot, primary.data, dirs_exist_ok=True)
    await eventually(lambda: int(time.time()) > written_s, within=10)
    await primary.start()
    await insert(13)
    assert list_exported(pair.server, primary, is_comparable=True) == [4]
    assert list_exported(pair.server, primary) == [3, 4]
    await insert(14, 15)
    assert list_exported(pair.server, primary) == [3, 4]
    assert list_exported(primary, pair.server) == [13, 14, 15], "if the replica is promoted instead"
