"""Servers without TLS: what a capture of the network shows."""

import asyncio
from contextlib import ExitStack, closing
from copy import replace
from datetime import timedelta

import pytest

from lab import Flavor
from lab.eventually import eventually
from lab.nodes.operator import named_shop
from lab.nodes.suite import Suite
from lab.replication import is_replicating
from services.recovery.execute.mysql.provision import provision
from services.recovery.ports import AdminLogin
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import MASK, Statement
from services.shared.mysql.password_hash import native_hash
from services.shared.mysql.shared_secret import protect
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor as ServerFlavor
from tests.support.recovery.connections import with_defaults
from tests.support.recovery.fakes import FakeLease

pytestmark = pytest.mark.timeout(300)


@pytest.mark.mysql
@pytest.mark.parametrize("version", ["", "5.7"], ids=["default", "5.7"])
async def test_mysql_gets_and_returns_no_readable_password(lab, tmp_path, version):
    """No replication account is configured, so recovery reads the password from one server, and sends it to another."""
    options = [] if version else ["--tls-version="]
    p, _ = fleet = await lab.deploy("p -> r", version=version, options=options, behind_proxies=True)
    with ExitStack() as captures:
        traffic = [captures.enter_context(server.network.captured()) for server in fleet]
        async with Suite(fleet, tmp_path, nodes=1, seeds=fleet.endpoints) as suite:
            # The lab's 5.7.20 is too old for the default durability.
            operator = await named_shop(suite, fleet, is_protected=not version)
            await operator.run("switchover shop --to {r}")
            await operator.await_roles("shop", {"p": "replica", "r": "primary"})
            await eventually(lambda: is_replicating(p), within=30)
            assert not await p.query("SELECT SQL_TEXT FROM performance_schema.prepared_statements_instances")
            chunks = [chunk for chunks in traffic for chunk in chunks]
            assert any(b"_PASSWORD = " in chunk for chunk in chunks), "the capture has the statement"
            assert not [chunk for chunk in chunks if fleet.credentials.replication.password.encode() in chunk]
            if not version:
                refusal = await operator.run("server rebuild {p} --yes", code=1)
                assert "a clone would reveal passwords" in " ".join(refusal.split())


@pytest.mark.mariadb
async def test_new_server_gets_no_readable_hash(lab, tmp_path):
    source = (await lab.deploy("p", flavor=Flavor.MARIADB)).primary
    (blank,) = await lab.deploy("blank", flavor=Flavor.MARIADB, behind_proxies=True)
    accounts, root = (blank.credentials.reader, blank.credentials.management), blank.credentials.root
    await blank.execute(*(f"DROP USER {one.user}" for one in accounts), "DROP DATABASE app", "DROP DATABASE lab")
    recovery = with_defaults(source, tmp_path)
    reader = replace(recovery, user=accounts[0].user, password=accounts[0].password, read_password=None)
    primary = Instance(InstanceKey(source.host, source.port), flavor=ServerFlavor.MARIADB, server_id=source.server_id)

    async def accept_version(_: str) -> None:
        pass

    with blank.network.captured() as chunks:
        endpoint, login = InstanceKey(blank.host, blank.port), AdminLogin(root.user, root.password)
        guard = FakeLease(1).guard()
        await provision(recovery, lambda: reader, endpoint, login, primary, [primary], {}, guard, accept_version)
    for account in accounts:
        assert await blank.query("SELECT 1 FROM mysql.user LIMIT 1", account=account)
    hashes = [native_hash(one.password)[1:].encode() for one in accounts]
    assert any(b"PREPARE statement" in chunk for chunk in chunks), "the capture has the statements"
    assert not [digits for digits in hashes for chunk in chunks if digits in chunk]


@pytest.mark.mariadb
async def test_process_list_does_not_show_a_decrypted_password(lab):
    server = (await lab.deploy("p", flavor=Flavor.MARIADB)).primary
    account, key = server.credentials.management, InstanceKey(server.host, server.port)
    settings = ConnectionSettings(account.user, account.password, read_timeout=timedelta(seconds=60))
    with closing(MysqlConnection.connect(key, settings)) as session:
        with closing(MysqlConnection.connect(key, settings)) as holder:
            holder.query("DO GET_LOCK('held', 0)")
            statement = Statement(f"DO @PASSWORD = {MASK}, GET_LOCK('held', 60)", "plain-secret")
            sql = protect(session, statement, [account.password])
            running = asyncio.create_task(asyncio.to_thread(session.query, sql))
            select = "SELECT LEFT(INFO, 500) AS text FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'"
            (row,) = await eventually(lambda: server.query(select), within=30)
        await running
    assert "plain-secret" not in row["text"]
