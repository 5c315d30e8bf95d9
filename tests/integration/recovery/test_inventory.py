"""The comparison of a copy with its donor, on one real server at two moments."""

from contextlib import closing
from copy import replace

import pytest

from lab import Flavor, Lab
from services.recovery.core.model.servers.inventory import (
    Inventory,
    filter_unexplained,
    find_table_differences,
    has_persistent_rows,
    with_parents,
)
from services.recovery.execute.mysql.adapter import MysqlSession
from services.recovery.export.table_changes import table_changes
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.instance import Instance
from tests.support.recovery.lab_world import key_of

pytestmark = pytest.mark.mysql


@pytest.mark.parametrize(
    ("flavor", "binlog_format"), [(Flavor.MYSQL, "ROW"), (Flavor.MARIADB, "ROW"), (Flavor.MARIADB, "STATEMENT")]
)
async def test_only_logged_changes_explain_a_difference(lab: Lab, flavor: Flavor, binlog_format: str) -> None:
    (server,) = await lab.deploy("p", flavor=flavor)
    key, account = key_of(server), server.credentials.management
    connection = ConnectionSettings(account.user, account.password)

    def inventory() -> Inventory:
        with MysqlSession(key, connection) as session:
            state, engines = session.read_server(Instance(key)), session.table_engines()
            tables = [table for table, engine in engines.items() if has_persistent_rows(engine)]
            return Inventory(engines, session.have_rows(tables), state, state)

    names = ("Filled", "deleted", "truncated", "renamed", "converted", "lost", "`it's\\é`")
    await server.execute(
        "CREATE DATABASE gone",
        "CREATE TABLE gone.t (id INT)",
        "USE app",
        *(f"CREATE TABLE {name} (id INT)" for name in names),
        *(f"INSERT INTO {name} VALUES (1)" for name in names[1:]),
        "CREATE TABLE parent (id INT PRIMARY KEY)",
        "CREATE TABLE child (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES parent (id) ON DELETE CASCADE)",
        "CREATE TABLE grandchild (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES child (id) ON DELETE CASCADE)",
        *(f"INSERT INTO {name} VALUES (1)" for name in ("parent", "child", "grandchild")),
        "FLUSH BINARY LOGS",
    )
    earlier = inventory()
    await server.execute(
        f"SET binlog_format = {binlog_format}",
        "USE app",
        "INSERT INTO Filled VALUES (1)",
        "DELETE FROM app.deleted",
        "DELETE FROM parent",
        "TRUNCATE truncated",
        "FLUSH BINARY LOGS",
        "RENAME TABLE renamed TO other",
        "ALTER TABLE converted ENGINE=MyISAM",
        "/*!40000 DROP DATABASE gone */",
        f"DROP TABLE {names[-1]}",
        "INSERT INTO lost VALUES (2)",
        "SET sql_log_bin = 0",
        "DELETE FROM lost",
    )
    later = inventory()

    for copy, donor, is_newer, fault in ((later, earlier, True, "is empty"), (earlier, later, False, "has rows")):
        with MysqlSession(key, connection) as session:
            suspects = [
                with_parents(suspect, session.referenced_tables) for suspect in find_table_differences(copy, donor)
            ]
        assert len(suspects) == 12
        with closing(table_changes(key, earlier.before, later.after, connection, lambda: None)) as changes:
            (left,) = filter_unexplained(suspects, changes, are_newer=is_newer)
        assert left.text.startswith(f"app.lost {fault}")
    assert all(
        "cannot be read" in difference.text for difference in find_table_differences(replace(later, has_rows={}), later)
    )
