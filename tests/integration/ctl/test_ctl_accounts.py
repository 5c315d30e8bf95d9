"""The SQL that `primacy init` and `primacy access accounts` produce, on real servers."""

from __future__ import annotations

import pymysql
import pytest

from lab import Account, Flavor, LabInstance
from lab.nodes.command_line import primacy
from services.shared.mysql.account_sql import account_statements
from services.shared.mysql.privileges import READER_TASKS
from tests.support.hosts import hosts_in

pytestmark = [pytest.mark.timeout(600), pytest.mark.mysql]

SERVERS = [
    pytest.param(Flavor.MYSQL, "", id="mysql"),
    pytest.param(Flavor.MYSQL, "8.0", id="8.0"),
    pytest.param(Flavor.MARIADB, "", id="mariadb"),
]


async def binary_logs(server: LabInstance) -> bytes:
    directory = server.data / (await server.variable("log_bin_basename")).rpartition("/")[0]
    return b"".join((directory / row["Log_name"]).read_bytes() for row in await server.query("SHOW BINARY LOGS"))


async def accepts(server: LabInstance, user: str, password: str) -> bool:
    try:
        await server.query("SELECT 1", account=Account(user, password))
    except pymysql.OperationalError as error:
        if error.args[0] != 1045:
            raise
        return False
    return True


@pytest.mark.parametrize("through_socket", [True, False], ids=["socket", "script"])
@pytest.mark.parametrize("flavor", Flavor)
async def test_accounts_of_init_leave_no_password_in_a_log_and_never_expire(lab, flavor, through_socket, tmp_path):
    fleet = await lab.deploy("p -> r", flavor=flavor, options=["--default-password-lifetime=90"])
    login = ("--admin-password-file", str(fleet.credentials.root.password_file(tmp_path)))
    with hosts_in(tmp_path) as hosts:
        host = hosts.new("db-a")
        host.configure('mysql = { user = "own", reader_user = "own_reader" }\n')
        options = ("--create-accounts", *login) if through_socket else ("--no-create-accounts",)
        seeds = ",".join(fleet.endpoints)
        await host.json("init", "--seed", seeds, "--replication-user", "own_replication", *options, *host.options)
    script = host.config_file.with_name("accounts.sql").read_text()
    if not through_socket:
        await fleet.primary.execute(*script.split(";\n")[:-1], timeout_s=60)
    await fleet.caught_up()

    files = {"own": "password", "own_reader": "reader_password", "own_replication": "replication_password"}
    for server in fleet:
        logs = await binary_logs(server)
        for user, file in files.items():
            password = host.config_file.with_name(file).read_text().strip()
            assert user.encode() in logs
            assert password.encode() not in logs, f"the binary log of {server} has the password of {user}"
            assert len(password) <= 32, "a replication channel of MySQL takes no more"
            (row,) = await server.query("SHOW CREATE USER CURRENT_USER", account=Account(user, password))
            assert "PASSWORD EXPIRE NEVER" in str(row)
            assert password not in script


@pytest.mark.parametrize(("flavor", "version"), SERVERS)
async def test_password_is_rotated_for_all_hosts_and_reaches_no_log(lab, flavor, version, tmp_path):
    fleet = await lab.deploy("p -> r", flavor=flavor, version=version)
    old, new = "old-secret", "it's \\ new-secret"
    for host in ("127.0.0.1", "10.0.0.1"):
        await fleet.primary.execute(*account_statements(f"own@{host}", old, READER_TASKS), timeout_s=60)
    (tmp_path / "new").write_text(f"{new}\n")

    async def set_password(user, *options):
        done = await primacy("access", "accounts", "set-password", user, "--password-file", f"{tmp_path}/new", *options)
        assert done.code == 0, done
        await fleet.primary.execute(*done.out.split(";\n")[:-1], timeout_s=60)
        await fleet.caught_up()

    await set_password("own", "--retain-current")
    assert [await accepts(server, "own", password) for server in fleet for password in (old, new)] == [True] * 4
    await set_password("own")
    assert [await accepts(server, "own", password) for server in fleet for password in (old, new)] == [False, True] * 2
    assert len(await fleet["r"].query("SELECT DISTINCT authentication_string FROM mysql.user WHERE User = 'own'")) == 1
    assert [server for server in fleet if b"-secret" in await binary_logs(server)] == []
    with pytest.raises(pymysql.MySQLError, match="owm does not exist"):
        await set_password("owm")
