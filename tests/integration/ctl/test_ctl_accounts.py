"""The SQL that `primacy init` and `primacy access accounts` produce, on real servers."""

import pymysql
import pytest

from lab import Account, Flavor, LabInstance
from lab.accounts import statements_of
from lab.distribution import default_version
from lab.nodes.command_line import primacy
from services.shared.mysql.account_sql import PasswordHashes, account_statements
from services.shared.mysql.host_procedures import call_add_account, call_drop_account, procedure_statements
from services.shared.mysql.password_hash import is_password_of
from services.shared.mysql.privileges import INSTALLED_TASKS, READER_TASKS, Task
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
        await fleet.primary.execute(*statements_of(script), timeout_s=60)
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
        await fleet.primary.execute(*statements_of(done.out), timeout_s=60)
        await fleet.caught_up()

    for _ in range(2):
        await set_password("own", "--retain-current")
        assert [await accepts(server, "own", password) for server in fleet for password in (old, new)] == [True] * 4
    (tmp_path / "new").write_text("third-secret\n")
    with pytest.raises(pymysql.MySQLError, match="own has two other passwords"):
        await set_password("own", "--retain-current")
    (tmp_path / "new").write_text(f"{new}\n")
    await set_password("own")
    assert [await accepts(server, "own", password) for server in fleet for password in (old, new)] == [False, True] * 2
    assert len(await fleet["r"].query("SELECT DISTINCT authentication_string FROM mysql.user WHERE User = 'own'")) == 1
    assert [server for server in fleet if b"-secret" in await binary_logs(server)] == []
    with pytest.raises(pymysql.MySQLError, match="owm does not exist"):
        await set_password("owm")


@pytest.mark.parametrize("flavor", Flavor)
async def test_recovery_adds_and_drops_only_its_own_accounts(lab, flavor):
    fleet = await lab.deploy("p -> r", flavor=flavor)
    tasks, own = (*INSTALLED_TASKS, Task.ADMIT_HOSTS), Account("own", "own-secret")
    await fleet.primary.execute(
        "CREATE USER own@'127.0.0.1' IDENTIFIED BY 'own-secret'",
        "GRANT CREATE USER ON *.* TO own@'127.0.0.1' WITH GRANT OPTION",  # As primacy 0.4.0 has left it.
        "CREATE USER dba@'10.0.0.1'",
        *procedure_statements({"own": tasks}),
        *account_statements("own@127.0.0.1", own.password, tasks),
        timeout_s=60,
    )
    method = PasswordHashes.of(own.password).choose(is_native=flavor is Flavor.MARIADB, is_pbkdf2=False)

    async def grants_on_replica(address):
        await fleet.caught_up()
        rows = await fleet["r"].query(f"SHOW GRANTS FOR own@'{address}'")
        return [str(*row.values()).replace(address, "") for row in rows]

    for address in ("10.0.0.1", "10.0.0.1", "fd00::1"):
        await fleet.primary.execute(call_add_account("own", address, *method), account=own, timeout_s=60)
        assert await grants_on_replica(address) == await grants_on_replica("127.0.0.1")
    for refused in (
        "ALTER USER dba@'10.0.0.1' IDENTIFIED BY 'taken'",
        "CREATE USER other",
        "GRANT SELECT ON *.* TO dba@'10.0.0.1'",
        "DROP PROCEDURE primacy_accounts.add_account",
        call_drop_account("dba", "10.0.0.1"),
        call_add_account("dba", "10.0.0.1", *method),
        call_add_account("OWN", "10.0.0.2", *method),
        call_add_account("own", "%", *method),
        call_add_account("own", "10.0.0.2', dba@'10.0.0.1", *method),
    ):
        with pytest.raises(pymysql.MySQLError, match=r"\((1044|1045|1227|1370|1644),"):
            await fleet.primary.execute(refused, account=own)
    with pytest.raises(pymysql.MySQLError, match="read-only"):
        await fleet["r"].execute(call_drop_account("own", "10.0.0.1"), account=own)
    await fleet.primary.execute(call_drop_account("own", "10.0.0.1"), account=own)
    await fleet.caught_up()
    hosts = await fleet["r"].query("SELECT Host FROM mysql.user WHERE User = 'own'")
    assert {row["Host"] for row in hosts} == {"127.0.0.1", "fd00::1"}


async def test_hashes_have_the_format_that_the_server_prefers(lab, tmp_path):
    """Only MySQL 9.7 has a second format, and can enforce it."""
    server, has_formats = (await lab.deploy("p")).primary, default_version(Flavor.MYSQL) == "9.7"
    enforce = (
        "SET GLOBAL caching_sha2_password_storage_format = PBKDF2_SHA512,"
        " GLOBAL caching_sha2_password_enforce_storage_format = ON"
    )
    (tmp_path / "password").write_text("secret")
    script = await primacy("access", "accounts", "set-password", "early", "--password-file", f"{tmp_path}/password")
    await server.execute(
        *account_statements("early@%", "secret", READER_TASKS),
        *([enforce] if has_formats else ()),
        *account_statements("own@%", "secret", READER_TASKS),
        *statements_of(script.out),
        "FLUSH PRIVILEGES",
        timeout_s=60,
    )
    for user in ("early", "own"):
        select = "SELECT HEX(authentication_string) AS hash FROM mysql.user WHERE User = %s"
        (row,) = await server.query(select, [user], account=Account(user, "secret"))
        stored = bytes.fromhex(row["hash"])
        assert stored.startswith(b"$B$" if has_formats else b"$A$")
        assert (is_password_of("secret", stored), is_password_of("other", stored)) == (True, False)
