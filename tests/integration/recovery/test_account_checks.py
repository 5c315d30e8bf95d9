"""What real servers show about the accounts of replication and recovery."""

from collections.abc import Sequence
from datetime import timedelta
from itertools import product

import pytest

from lab import Lab
from lab.eventually import eventually
from services.recovery.execute.mysql.adapter import MysqlAdapter, MysqlSession
from services.recovery.execute.settings import ExecutorSettings
from services.shared.mysql.account_sql import account_statements
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.privileges import (
    INSTALLED_READER_TASKS,
    INSTALLED_TASKS,
    RECOVERY_TASKS,
    missing_privileges,
)
from services.shared.mysql.replication_users import ReplicationUser, build_replication_users_query
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

TIMEOUT = timedelta(seconds=20)


@pytest.mark.mysql
@pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)
async def test_changes_of_accounts_show_while_replication_runs(flavor: Flavor) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r", flavor=flavor)
        server, account = fleet.primary, fleet.credentials.management
        key = InstanceKey(server.host, server.port)
        settings = ExecutorSettings(ConnectionSettings(account.user, account.password, read_timeout=TIMEOUT))

        def replication_users() -> list[ReplicationUser]:
            with MysqlAdapter(settings).session(key) as session:
                rows = session.query(build_replication_users_query(session.dialect), within=TIMEOUT)[0]
            return [user for user in map(ReplicationUser.of, rows) if user.name == "repl"]

        def missing() -> Sequence[str]:
            with MysqlAdapter(settings).session(key) as session:
                grants = [
                    str(grant) for row in session.query("SHOW GRANTS", within=TIMEOUT)[0] for grant in row.values()
                ]
                return missing_privileges(grants, RECOVERY_TASKS, session.dialect)

        await eventually(lambda: (replication_users()[0].connection_age_s or 0) > 3, within=30)
        (before,) = replication_users()
        await server.execute("ALTER USER repl IDENTIFIED BY 'rotated'")
        (after,) = replication_users()
        assert (before.password_age_s or 0) >= (before.connection_age_s or 0)
        assert after.password_age_s is not None
        assert after.password_age_s + 2 < (after.connection_age_s or 0)
        assert flavor is Flavor.MYSQL or before.digest != after.digest
        for damage, repair in (
            ("ALTER USER repl ACCOUNT LOCK", "ALTER USER repl ACCOUNT UNLOCK"),
            ("ALTER USER repl PASSWORD EXPIRE", "ALTER USER repl IDENTIFIED BY 'renewed'"),
            ("REVOKE REPLICATION SLAVE ON *.* FROM repl", "GRANT REPLICATION SLAVE ON *.* TO repl"),
        ):
            await server.execute(damage)
            assert not replication_users(), damage
            await server.execute(repair)
            assert replication_users(), repair

        await server.execute("CREATE ROLE dba, flusher", "GRANT RELOAD ON *.* TO flusher", "GRANT flusher TO dba")
        await server.execute(f"GRANT dba TO {account.user}", f"REVOKE RELOAD ON *.* FROM {account.user}")
        assert missing() == ("RELOAD",)
        await server.execute(f"SET DEFAULT ROLE dba {'TO' if flavor is Flavor.MYSQL else 'FOR'} {account.user}")
        assert not missing()


@pytest.mark.mysql
@pytest.mark.parametrize(
    ("flavor", "version", "of_replica"),
    [
        pytest.param(Flavor.MYSQL, "", "", id="mysql"),
        pytest.param(Flavor.MYSQL, "5.7", "5.7", id="5.7"),
        pytest.param(Flavor.MYSQL, "8.0", "8.4", id="upgrade"),
        pytest.param(Flavor.MARIADB, "", "", id="mariadb"),
    ],
)
async def test_one_script_creates_both_accounts_on_each_flavor(
    lab: Lab, flavor: Flavor, version: str, of_replica: str
) -> None:
    fleet = await lab.deploy("p -> r", flavor=flavor, version=version, version_for={"r": of_replica})
    await fleet.primary.execute(
        *account_statements("reads@127.%", "it's", INSTALLED_READER_TASKS),
        *account_statements("changes@127.%", "it's", INSTALLED_TASKS),
    )
    await fleet.caught_up()
    for server, (user, tasks) in product(fleet, (("reads", INSTALLED_READER_TASKS), ("changes", INSTALLED_TASKS))):
        key = InstanceKey(server.host, server.port)
        with MysqlSession(key, ConnectionSettings(user, "it's", read_timeout=TIMEOUT)) as session:
            grants = [str(grant) for row in session.query("SHOW GRANTS", within=TIMEOUT)[0] for grant in row.values()]
            assert not missing_privileges(grants, tasks, session.dialect)
            assert bool(missing_privileges(grants, RECOVERY_TASKS, session.dialect)) == (user == "reads")
