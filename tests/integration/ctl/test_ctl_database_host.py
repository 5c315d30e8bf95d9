"""`primacy init` and `join` beside a server: accounts through its socket, and the agent."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import Account, Flavor, Lab, LabInstance
from lab.eventually import eventually
from services.agent.settings import FILE_VARIABLE, ServerSettings, read_settings
from services.shared.runtime.security.enrollment import Invitation
from tests.support.hosts import Host, Hosts, hosts_in

pytestmark = [pytest.mark.timeout(600), pytest.mark.mysql]

_OWN_USERS = 'mysql = { user = "own", reader_user = "own_reader" }\n'
"""The lab has accounts with the default names."""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with hosts_in(tmp_path) as created:
        yield created


def files_of(host: Host) -> dict[Path, bytes]:
    return {path: path.read_bytes() if path.is_file() else b"" for path in host.directory.rglob("*")}


async def position_of(server: LabInstance) -> str:
    return await server.variable("gtid_binlog_pos" if server.flavor is Flavor.MARIADB else "gtid_executed")


async def account_statements_of(server: LabInstance) -> list[str]:
    """Return the logged statements about accounts. A running node also logs the trial of the default durability."""
    log = (await server.query("SHOW BINARY LOGS"))[-1]["Log_name"]
    events = [str(event["Info"]) for event in await server.query(f"SHOW BINLOG EVENTS IN '{log}'")]
    statements = [text for text in events if "CREATE USER" in text or "GRANT " in text]
    assert statements
    return statements


def with_agent_directory(host: Host) -> Path:
    """Keep the agent's files in the directory of a host; return the path of `agent.toml`."""
    file = host.directory / "agent.toml"
    file.write_text(f'data_dir = "{host.directory}/agent"\n')
    host.environment[FILE_VARIABLE] = str(file)
    return file


@pytest.mark.parametrize("flavor", Flavor)
async def test_init_creates_the_accounts_and_each_mistake_changes_nothing(
    hosts: Hosts, lab: Lab, flavor: Flavor, tmp_path: Path
) -> None:
    fleet = await lab.deploy("p -> r", flavor=flavor)
    primary, replica, host = fleet.primary, fleet["r"], hosts.new("db-a")
    host.configure(_OWN_USERS)
    agent_file, seeds = with_agent_directory(host), ",".join(fleet.endpoints)
    login = ("--admin-password-file", str(fleet.credentials.root.password_file(tmp_path)))
    (tmp_path / "wrong").write_text("wrong")

    async def refused(seeds: str, *options: str) -> str:
        before = files_of(host), await position_of(primary), await position_of(replica)
        done = await host.run("init", "--seed", seeds, "--create-accounts", *options, *host.options)
        assert done.code, done
        assert (done.out, len(done.err.splitlines())) == ("", 1), done
        assert (files_of(host), await position_of(primary), await position_of(replica)) == before
        return done.err

    await fleet.caught_up()
    assert "no seed runs on this host" in await refused("127.0.0.1:1")
    assert "root cannot log in through the socket" in await refused(seeds)
    assert f"{replica.endpoint} is a replica of" in await refused(replica.endpoint, *login)
    assert "127.0.0.1:1 accepts no connection" in await refused(f"{seeds},127.0.0.1:1", *login)
    assert "has the account repl with another password" in await refused(seeds, *login, "--replication-user", "repl")
    imported = ("--replication-user", "repl", "--replication-password-file", str(tmp_path / "wrong"))
    assert "Correct its password file" in await refused(seeds, *login, *imported)
    if flavor is Flavor.MARIADB:
        await replica.execute("STOP REPLICA", "CHANGE MASTER TO MASTER_USE_GTID = no")
        assert f"{replica.endpoint} replicates without GTIDs" in await refused(seeds, *login)
        await replica.execute("CHANGE MASTER TO MASTER_USE_GTID = slave_pos", "START REPLICA")
    else:
        await replica.execute("SET GLOBAL gtid_mode = ON_PERMISSIVE")
        assert f"{replica.endpoint} has gtid_mode = ON_PERMISSIVE" in await refused(seeds, *login)
    await replica.shutdown()
    await replica.start("--log-slave-updates=OFF")
    assert "_updates = OFF" in await refused(seeds, *login)

    init = ("init", "--seed", seeds, "--create-accounts", *login, "--account-host", "127.%", *host.options)
    init += ("--force", "--cluster", "shop", "--agent", "--allow-option-file")
    assert (await host.json(*init))["has_accounts"]
    # An interruption after CREATE USER leaves an account without privileges, and the configuration pending.
    await primary.execute("REVOKE ALL PRIVILEGES, GRANT OPTION FROM own_reader@'127.%'", "DROP USER own@'127.%'")
    host.config_file.rename(host.config_file.with_name("primacy.toml.new"))
    assert "Then repeat this command" in (await host.run(*init)).out
    statements = await account_statements_of(primary)
    host.start()

    async def has_agent() -> bool:
        return "agent" in await host.json(*init)

    await eventually(has_agent, within=120, message=host.logs)
    assert await account_statements_of(primary) == statements, "a repeated command has written to the server"
    assert (await host.json("cluster", "primaries"))["primaries"][0]["alias"] == "shop"
    copies = flavor is Flavor.MARIADB
    expected = {ServerSettings(server.port, allow_copy=copies, allow_option_file=True) for server in fleet}
    assert set(read_settings(agent_file).servers) == expected
    report = (await host.run("preflight", "shop", "--output", "json")).out
    assert not [check for check in ("recovery-grants", "probe-grants", "rejoin-account") if check in report], report

    second, token = hosts.new("db-b"), await host.invite()
    agent_file, join = with_agent_directory(second), ("join", str(host.address), *second.options, "--token")
    before = files_of(second)
    for wrong in (Invitation("join", Invitation.parse(token).pin), Invitation("join", bytes(32))):
        done = await second.run(*join, wrong.token)
        assert (done.code, len(done.err.splitlines()), files_of(second)) == (1, 1, before), done
    await second.join(host, token, "--agent", "--force")
    assert {server.port for server in read_settings(agent_file).servers} == {primary.port, replica.port}
    password = second.config_file.with_name("replication_password").read_text().strip()
    grants = await primary.query("SHOW GRANTS", account=Account("primacy_replication", password))
    assert "REPLICATION SLAVE" in str(grants)


async def test_replication_account_is_imported_and_left_as_it_is(hosts: Hosts, lab: Lab, tmp_path: Path) -> None:
    fleet, host = await lab.deploy("p", flavor=Flavor.MARIADB), hosts.new("db-a")
    host.configure(_OWN_USERS)
    root, replication = fleet.credentials.root, fleet.credentials.replication
    init = ("init", "--seed", fleet.primary.endpoint, "--create-accounts", "--account-host", "127.%", *host.options)
    init += ("--admin-password-file", str(root.password_file(tmp_path)))

    await host.json(
        *init, "--replication-user", "repl", "--replication-password-file", str(replication.password_file(tmp_path))
    )

    assert 'replication_user = "repl"' in host.config_file.read_text()
    assert host.config_file.with_name("replication_password").read_text().strip() == replication.password
    assert "repl'" not in host.config_file.with_name("accounts.sql").read_text()
    assert len(await fleet.primary.query("SELECT Host FROM mysql.user WHERE User = 'repl'")) == 1
    assert "not other" in (await host.run(*init, "--replication-user", "other")).err


async def test_agent_is_set_up_before_the_accounts_exist(hosts: Hosts, lab: Lab) -> None:
    fleet, host = await lab.deploy("p", flavor=Flavor.MARIADB), hosts.new("db-a")
    host.configure(_OWN_USERS)
    agent_file = with_agent_directory(host)
    await host.init(*fleet.endpoints)
    init = ("init", "--seed", fleet.primary.endpoint, "--agent", *host.options)

    done = await host.run(*init)

    assert "Create the MySQL accounts" in done.out, done
    assert read_settings(agent_file).servers == (
        ServerSettings(fleet.primary.port, allow_copy=True, allow_option_file=True),
    )
    assert "has not found the primary" in (await host.run(*init, "--cluster", "shop")).err


async def test_script_gets_the_accounts_by_default_or_learns_why_not(hosts: Hosts, lab: Lab) -> None:
    fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)

    async def init(seed: LabInstance) -> str:
        host = hosts.new("db-a")
        host.configure(_OWN_USERS)
        done = await host.run("init", "--seed", seed.endpoint, "--admin-user", "local", *host.options)
        assert done.code == 0, done
        assert done.out.index("a round trip for each commit") < done.out.index("Wrote ")
        return done.out

    assert "not created: local cannot log in through the socket" in await init(fleet.primary)
    await fleet.primary.execute("CREATE USER local@localhost", "GRANT ALL ON *.* TO local@localhost WITH GRANT OPTION")
    await fleet.caught_up()
    assert f"not created: {fleet['r'].endpoint} is a replica" in await init(fleet["r"])
    assert not await fleet["r"].query("SELECT 1 FROM mysql.user WHERE User = 'own'")
    assert "Created the accounts own_reader, own, primacy_replication, primacy_clone" in await init(fleet.primary)
    rows = await fleet.primary.query("SELECT Host FROM mysql.user WHERE User REGEXP '^own|^primacy_(repl|clone)'")
    assert [row["Host"] for row in rows] == ["127.0.0.1"] * 4
