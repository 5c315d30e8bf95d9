"""A ProxySQL on another network is taken over with the commands of its page, and follows real servers."""

import asyncio
import json
import re
import tomllib
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import pytest

from lab import Fleet, Lab
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop
from lab.nodes.outcome import ended_recovery
from lab.nodes.suite import Suite
from lab.pooled_application import through_proxy
from lab.proxy import TcpProxy
from services.shared.replication.data_age import DEFAULT_MAX_LAG
from tests.install.page import text_of
from tests.support.proxysql import PASSWORD, PROGRAM, READER, WRITER, LabProxysql, lab_proxysql

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(400)]

_PAGE = text_of("how-to/applications.md", "ProxySQL")


def _blocks(language: str) -> list[str]:
    return [text for kind, text in re.findall(r"```(\w*)\n(.*?)```", _PAGE, re.DOTALL) if kind == language]


@dataclass(frozen=True, slots=True)
class _Shop:
    """A cluster, and a ProxySQL that reaches each server through a link, by its name."""

    fleet: Fleet
    suite: Suite
    operator: Operator
    proxysql: LabProxysql
    links: dict[str, TcpProxy]

    async def output(self, command: str, code: int | None = 0) -> str:
        return " ".join((await self.operator.run(command, code=code, within_s=90)).split())

    async def routes(self, writer: str, *readers: str) -> None:
        def has_routes() -> bool:
            assert self.proxysql.online(WRITER) == {self.links[writer].endpoint}
            assert self.proxysql.online(READER) == {self.links[reader].endpoint for reader in readers}
            return True

        await eventually(has_routes, within=60, message=self.suite.logs)

    async def reports(self, phrase: str) -> None:
        async def has_phrase() -> bool:
            (cluster,) = (await self.suite.node(1).health()).clusters
            assert phrase in " ".join((cluster.story.now, *cluster.story.why))
            return True

        await eventually(has_phrase, within=60)


@asynccontextmanager
async def _taken_over(lab: Lab, directory: Path) -> AsyncIterator[_Shop]:
    fleet, password_file = await lab.deploy("p -> r1 r2"), directory / "proxysql_password"
    password_file.touch(0o600)
    password_file.write_text(PASSWORD)
    async with AsyncExitStack() as stack:
        links = {server.name: await stack.enter_async_context(TcpProxy(server.host, server.port)) for server in fleet}
        proxysql = await stack.enter_async_context(lab_proxysql())
        proxysql.admit(fleet.credentials.app)
        proxysql.add(WRITER, links["p"].endpoint)
        proxysql.add(READER, links["r1"].endpoint, links["r2"].endpoint)
        proxysql.sql("UPDATE mysql_servers SET use_ssl = 1", "LOAD MYSQL SERVERS TO RUNTIME")
        proxysql.sql(f"INSERT INTO mysql_replication_hostgroups VALUES ({WRITER}, {READER}, 'read_only', '')")
        proxysql.sql(*(line.strip(" ;") for block in _blocks("sql") for line in block.strip().splitlines()))

        account = fleet.credentials.replication
        values = tomllib.loads("".join(_blocks("toml")))["recovery"] | {
            "proxysql_servers": [proxysql.endpoint],
            "proxysql_addresses": [f"{server.endpoint}={links[server.name].endpoint}" for server in fleet],
            "proxysql_password_file": str(password_file),
        }
        settings = {
            f"PRIMACY_RECOVERY_{name.upper()}": value if isinstance(value, str) else json.dumps(value)
            for name, value in values.items()
        }
        settings["PRIMACY_ALL_MYSQL_REPLICATION_USER"] = account.user
        settings["PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE"] = str(account.password_file(directory))
        suite = await stack.enter_async_context(Suite(fleet, directory / "suite", nodes=1, settings=settings))
        yield _Shop(fleet, suite, await named_shop(suite, fleet), proxysql, links)


async def test_proxysql_is_previewed_and_follows_a_drain_and_a_switchover(lab: Lab, tmp_path: Path) -> None:
    async with _taken_over(lab, tmp_path) as shop, AsyncExitStack() as applications:
        preview = _blocks("")[0].removeprefix("primacy ").replace("proxy1:6032", shop.proxysql.endpoint)
        preview = preview.replace("proxysql_password", str(tmp_path / "proxysql_password"))
        assert re.search("would change no row.* matches no member of shop", await shop.output(preview))
        assert f"{shop.fleet['p'].endpoint} no row -> ONLINE" in await shop.output(preview.replace("10/20", "30"))
        assert not shop.proxysql.online(30)

        await shop.reports("A failover now would promote")
        await shop.output("drain {r2}")
        await shop.routes("p", "r1")

        await shop.suite.set_policy(client_drain_timeout=timedelta(seconds=5))  # The machine may be slow.
        errors = []
        if PROGRAM:  # This event loop serves the links, so it must not wait for the application.
            application = await asyncio.to_thread(through_proxy(shop.fleet, shop.proxysql.client_port).__enter__)
            applications.push_async_callback(asyncio.to_thread, application.__exit__)
            await eventually(lambda: application.acknowledged, within=30, message=lambda: str(application.errors))
            errors = application.errors
        assert "all known routers have" in await shop.output("switchover shop --to {r1}")
        await shop.routes("r1", "p")
    assert not errors


async def test_reads_outlive_the_primary_and_an_unreachable_successor_is_reported(lab: Lab, tmp_path: Path) -> None:
    async with _taken_over(lab, tmp_path) as shop:
        former, successor, replica = shop.fleet
        await shop.links["r1"].cut()
        await shop.reports(f"cannot connect to {successor.endpoint}")
        assert "applications would be unable to write" in await shop.output("switchover shop --to {r1}", 1)

        await shop.suite.set_policy(rejoin_automatically=False)
        await shop.output("server rule set {r1} prefer --reason test")
        await shop.output("setting set recoveries off --reason test")
        await shop.suite.caught_up()
        former.kill()

        async def has_outlasted_a_correction() -> bool:
            (channel,) = (await shop.suite.node(1).instances())[replica.endpoint].channels
            return channel.heartbeat_age.ToTimedelta() > 2.5 * DEFAULT_MAX_LAG

        await eventually(has_outlasted_a_correction, within=90)
        await shop.routes("p", "r1", "r2")

        await shop.output("setting set recoveries on --reason test")
        await shop.routes("r1", "r2")
        await ended_recovery(shop.suite, former)
        await shop.reports("applications do not reach the primary")
        await shop.links["r1"].heal()
        await shop.reports("writes work")

        await former.start()  # Writable, as it was deployed.
        await replica.execute("STOP REPLICA")
        await shop.routes("r1", "r1")
