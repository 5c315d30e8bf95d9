"""The examples for consul-template and for chat, against real nodes and servers."""

import asyncio
import hashlib
import hmac
import json
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlencode

import pymysql
import pytest
import requests

from lab import Flavor, Fleet, Lab
from lab.eventually import eventually
from lab.haproxy import HaProxy
from lab.nodes.forked import REPOSITORY
from lab.nodes.outcome import ended_recovery, protect, recovery_of
from lab.nodes.suite import Suite
from lab.options import HOST
from lab.ports import lease_port
from lab.process import ServerProcess
from lab.stores import KINDS, StoreServer, consul_template
from services.shared.runtime.config.nodes import Service

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(600)]

CONSUL = next(kind for kind in KINDS if kind.name == "consul")
NAMED = {"PRIMACY_DISCOVERY_LABELS_QUERY": "SELECT 'shop' AS cluster_alias"}


@contextmanager
def running(directory: Path, *command: str) -> Iterator[None]:
    process = ServerProcess(command, directory=directory)
    try:
        yield
    finally:
        process.signal(signal.SIGKILL)
        process.wait(10)


async def server_id_behind(rendered: Path, fleet: Fleet) -> int:
    """Start HAProxy with the rendered example, and return the ID of the server that a client reaches."""
    lease, account = lease_port(), fleet.credentials.reader

    def query() -> int:
        with (
            pymysql.connect(host=HOST, port=lease.port, user=account.user, password=account.password) as connection,
            connection.cursor() as cursor,
        ):
            cursor.execute("SELECT @@server_id")
            return int(cursor.fetchall()[0][0])

    parent = Path(tempfile.gettempdir())  # HAProxy allows 97 characters for the path of its socket.
    configuration = await asyncio.to_thread(rendered.read_text)
    try:
        async with HaProxy(configuration.replace("127.0.0.1:3306\n", f"{HOST}:{lease.port}\n"), parent):
            return await eventually(partial(asyncio.to_thread, query), within=20, retry_on=pymysql.OperationalError)
    finally:
        lease.release()


async def test_consul_of_a_site_that_is_cut_off_loses_the_primary(lab: Lab, tmp_path: Path) -> None:
    program, rendered, ipv6 = consul_template(), tmp_path / "haproxy.cfg", tmp_path / "ipv6"
    (tmp_path / "ipv6.tpl").write_text('[{{ key "mysql/master/shop/ipv6" }}]')
    fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, behind_proxies=True, semi_sync=True)
    p, r = fleet

    async def routes_to(*endpoints: str) -> None:
        def has_them() -> bool:
            lines = [line.split() for line in rendered.read_text().splitlines()]
            assert [words[2] for words in lines if words[:1] == ["server"]] == list(endpoints)
            return True

        await eventually(has_them, within=60, retry_on=FileNotFoundError, message=suite.logs)

    async with StoreServer(CONSUL, tmp_path) as consul:
        of_site = {"PRIMACY_RECOVERY_KEY_VALUE_SITE_STORES": json.dumps([consul.address])}
        command = (
            *(str(program), f"-consul-addr={consul.address.removeprefix('consul://')}"),
            f"-template={REPOSITORY}/examples/consul-template/haproxy.cfg.tpl:{rendered}",
            f"-template={tmp_path}/ipv6.tpl:{ipv6}",
        )
        async with Suite(fleet, tmp_path / "suite", linked=True, settings=NAMED, settings_for={1: of_site}) as suite:
            await protect(suite, fleet)
            local = suite.node(1)
            discovery = [local.processes[Service.DISCOVERY].pid]
            with running(tmp_path, *command):
                await routes_to(p.endpoint)
                assert await server_id_behind(rendered, fleet) == p.server_id
                await eventually(lambda: ipv6.read_text() == "[]", within=20, retry_on=FileNotFoundError)

                # The other nodes replace the primary during the partition.
                await suite.caught_up()
                await suite.isolate(local)
                await r.cut_off(discovery)
                await routes_to()
                p.kill()
                await eventually(partial(recovery_of, suite.node(2), p), within=60, message=suite.logs)
                await r.network.heal()
                await suite.heal()
                await routes_to(r.endpoint)
                assert await server_id_behind(rendered, fleet) == r.server_id


async def test_bot_answers_and_acknowledges_for_a_named_person(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    p, r = fleet
    lease = lease_port()

    def post(text: str, user_id: str, secret: bytes) -> str:
        body, now = urlencode({"text": text, "user_id": user_id, "user_name": "ada"}), str(int(time.time()))
        digest = hmac.new(secret, f"v0:{now}:{body}".encode(), hashlib.sha256).hexdigest()
        headers = {"X-Slack-Request-Timestamp": now, "X-Slack-Signature": f"v0={digest}"}
        with requests.post(f"http://{HOST}:{lease.port}", body, headers=headers, timeout=30) as response:
            return str(response.json()["text"] if response.ok else response.status_code)

    async def say(text: str, user_id: str = "U1", secret: bytes = b"secret") -> str:
        return await asyncio.to_thread(post, text, user_id, secret)

    async with Suite(fleet, tmp_path / "suite", nodes=1, settings=NAMED) as suite:
        await protect(suite, fleet)
        gateway = f"http://{suite.node(1).node.endpoint(Service.GATEWAY)}"
        bot = (sys.executable, str(REPOSITORY / "examples/chat/bot.py"), gateway, str(lease.port))
        with running(tmp_path, "env", "SLACK_SIGNING_SECRET=secret", "SLACK_OPERATORS=U1", *bot):

            async def has_status() -> bool:
                assert "writes work" in await say("status shop")
                return True

            await eventually(has_status, within=60, retry_on=requests.ConnectionError)
            assert await say("status")
            assert set((await say("topology shop")).splitlines()) == {
                f"{p.endpoint}: writable",
                f"{r.endpoint}: read-only, replica of {p.endpoint}",
            }
            assert (await say("topology blog")).startswith("Refused: ")
            assert await say("status", secret=b"guess") == "401"

            p.kill()
            await ended_recovery(suite, p)
            assert await say("acknowledge shop disk replaced", user_id="U2") == "ada may not acknowledge recoveries."
            assert (await say("acknowledge shop disk replaced")).startswith("Recoveries of shop acknowledged")
            await suite.caught_up()
            acknowledgement = (await ended_recovery(suite, p)).acknowledgement
            assert (acknowledgement.owner.split()[0], acknowledgement.reason) == ("ada", "disk replaced")
    lease.release()
