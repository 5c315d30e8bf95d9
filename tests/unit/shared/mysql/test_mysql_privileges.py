"""Which privileges a switchover lacks, by what `SHOW GRANTS` says."""

import pytest

from services.shared.mysql.dialect import Dialect
from services.shared.mysql.privileges import RECOVERY_TASKS, Task, may_install_plugins, missing_privileges
from services.shared.topology.server import Flavor

MYSQL = Dialect.for_server(Flavor.MYSQL, "8.4.3")
MYSQL_5_7 = Dialect.for_server(Flavor.MYSQL, "5.7.44")
MARIADB = Dialect.for_server(Flavor.MARIADB, "10.11.6-MariaDB")
MARIADB_11 = Dialect.for_server(Flavor.MARIADB, "11.8.9-MariaDB")
TO = "TO `primacy`@`%`"


@pytest.mark.parametrize(
    ("dialect", "grants", "missing"),
    [
        pytest.param(MYSQL, [f"GRANT ALL PRIVILEGES ON *.* {TO} WITH GRANT OPTION"], (), id="all"),
        pytest.param(
            MYSQL,
            [
                f"GRANT SELECT, RELOAD, PROCESS ON *.* {TO}",
                f"GRANT CONNECTION_ADMIN,REPLICATION_SLAVE_ADMIN,SYSTEM_VARIABLES_ADMIN ON *.* {TO}",
            ],
            (),
            id="the documented ones",
        ),
        pytest.param(MYSQL, [f"GRANT RELOAD, SUPER ON *.* {TO}"], (), id="SUPER"),
        pytest.param(
            MYSQL,
            [f"GRANT SELECT ON *.* {TO}", f"GRANT RELOAD ON `app`.* {TO}"],
            ("RELOAD", "REPLICATION_SLAVE_ADMIN", "SYSTEM_VARIABLES_ADMIN", "CONNECTION_ADMIN"),
            id="a right on one schema is none",
        ),
        pytest.param(MYSQL, [f"GRANT SUPER ON *.* {TO}", f"GRANT `admin`@`%` {TO}"], ("RELOAD",), id="inactive role"),
        pytest.param(MYSQL_5_7, [f"GRANT RELOAD ON *.* {TO}"], ("SUPER",), id="undivided"),
        pytest.param(
            MARIADB_11,
            [f"GRANT RELOAD, SUPER ON *.* {TO}"],
            ("REPLICATION SLAVE ADMIN", "CONNECTION ADMIN", "READ_ONLY ADMIN"),
            id="SUPER of MariaDB 11",
        ),
        pytest.param(MARIADB, [f"GRANT RELOAD, SUPER ON *.* {TO}"], ("READ_ONLY ADMIN",), id="MariaDB's SUPER"),
        pytest.param(
            MARIADB,
            [f"GRANT RELOAD, CONNECTION ADMIN, READ_ONLY ADMIN, REPLICATION SLAVE ADMIN ON *.* {TO}"],
            (),
            id="MariaDB",
        ),
    ],
)
def test_missing_privileges_are_named(dialect: Dialect, grants: list[str], missing: tuple[str, ...]) -> None:
    assert missing_privileges(grants, [Task.RECOVER], dialect) == missing


def test_super_covers_less_of_what_probes_read_on_newer_servers() -> None:
    grants = [f"GRANT SELECT, PROCESS, SUPER ON *.* {TO}"]
    assert missing_privileges(grants, [Task.PROBE], MARIADB) == ("REPLICATION MASTER ADMIN",)
    assert missing_privileges(grants, [Task.PROBE], MARIADB_11) == (
        "BINLOG MONITOR",
        "SLAVE MONITOR",
        "REPLICATION MASTER ADMIN",
    )


def test_super_does_not_permit_to_end_an_applier() -> None:
    assert "SYSTEM_USER" in missing_privileges([f"GRANT SUPER ON *.* {TO}"], RECOVERY_TASKS, MYSQL)


@pytest.mark.parametrize(
    ("grant", "allows"),
    [
        ("INSERT ON `mysql`.`plugin`", True),
        ("SELECT, INSERT, UPDATE ON *.*", True),
        ("ALL PRIVILEGES ON `mysql`.*", True),
        ("INSERT ON `app`.*", False),
        ("SELECT ON `mysql`.`plugin`", False),
    ],
)
def test_plugins_need_insert_on_their_table_at_any_level(grant: str, allows: bool) -> None:
    assert may_install_plugins([f"GRANT {grant} {TO}"]) is allows


@pytest.mark.parametrize(
    ("grant", "missing"),
    [
        ("GRANT EXECUTE ON `primacy_accounts`.* TO `primacy`@`10.1.0.1`", ()),
        ("GRANT CREATE USER ON *.* TO `primacy`@`10.1.0.1` WITH GRANT OPTION", ("EXECUTE ON primacy_accounts.*",)),
        ("GRANT EXECUTE ON `shop`.* TO `primacy`@`%`", ("EXECUTE ON primacy_accounts.*",)),
    ],
)
def test_admitting_hosts_needs_only_its_procedures(grant, missing):
    assert missing_privileges([grant], [Task.ADMIT_HOSTS], Dialect.of_session("8.4.2")) == missing
