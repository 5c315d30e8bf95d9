"""A planned promotion is refused if a real router would not follow it; if it happens anyway, the status is critical."""

import asyncio
import json
import re
import signal
from pathlib import Path

import pytest
from primacy.recovery.v1 import health_pb2

from benchmarks.planned import Installation, restart_with_agent
from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.haproxy import OLDEST, HaProxy
from lab.nodes.behind_haproxy import haproxy_of
from lab.nodes.operator import Operator, is_read_only, named_shop, suite_of
from lab.nodes.suite import Suite
from lab.stores import KINDS, StoreServer
from tests.support.proxysql_stand_in import proxysql_stand_in

pytestmark = pytest.mark.timeout(240)

_REFUSED = "applications would be unable to write after a switchover"


def _suite(fleet: Fleet, directory: Path, nodes: int = 1, **settings: str) -> Suite:
    account = fleet.credentials.replication
    settings |= {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
    }
    return Suite(fleet, directory / "suite", nodes=nodes, settings=settings)


async def _output(operator: Operator, line: str, code: int) -> str:
    return " ".join((await operator.run(line, code=code)).split())


async def _await_route(proxy: HaProxy, cluster: str, server: LabInstance) -> None:
    def is_routed() -> bool:
        return proxy.servers_up(f"{cluster}_primary") == [server.endpoint]

    await eventually(is_routed, within=30, retry_on=OSError, message=lambda: proxy.log)


async def _await_story(suite: Suite, start: str, *, is_critical: bool, naming: str = "") -> None:
    async def has_story() -> bool:
        for node in suite.nodes:
            (cluster,) = (await node.health()).clusters
            assert " ".join((cluster.story.now, *cluster.story.why)).startswith(start), cluster.story
            assert naming in " ".join(cluster.story.why), cluster.story
            assert (cluster.verdict == health_pb2.VERDICT_CRITICAL) is is_critical, cluster.story
        return True

    await eventually(has_story, within=30)


async def _new_token(operator: Operator, name: str, file: Path) -> None:
    (token,) = set(re.findall(r"primacy_[\w-]+", await operator.run(f"access token create {name} --expires 1d")))
    await asyncio.to_thread(file.write_text, token)


@pytest.mark.mariadb
async def test_haproxy_with_a_revoked_token_prevents_planned_promotions_until_it_follows_or_is_forgotten(
    lab: Lab, tmp_path: Path
) -> None:
    fleet, token_file = await lab.deploy("p -> r1", flavor=Flavor.MARIADB), tmp_path / "token"
    async with _suite(fleet, tmp_path, nodes=3) as suite:
        operator = await named_shop(suite, fleet)
        await _new_token(operator, "haproxy", token_file)
        async with haproxy_of(suite, fleet, token_file=token_file) as (proxy, cluster, _):
            await _await_route(proxy, cluster, fleet["p"])
            await operator.run("access token revoke haproxy --reason test")
            refusal = re.compile(r"gateway (\w+): \S+ 401 ")
            await eventually(lambda: len(set(refusal.findall(proxy.log))) == 3, within=30, message=lambda: proxy.log)

            for command in ("switchover shop", "switchover shop --plan", "drain {p}", "roll shop -- false"):
                output = await _output(operator, command, code=1)
                assert f"{_REFUSED}: primacy refuses the credential of the router" in output, output
            assert not await is_read_only(fleet["p"])

            assert "a router has not switched" in await _output(operator, "switchover shop --force", code=5)
            await _await_story(suite, "applications do not reach the primary. primacy refuses", is_critical=True)

            await _new_token(operator, "haproxy2", token_file)
            await _await_route(proxy, cluster, fleet["r1"])
            await _await_story(suite, "writes work", is_critical=False)

        (name,) = set(re.findall(r"router forget (\S+)`", await _output(operator, "switchover shop", code=1)))
        await operator.run(f"router forget {name}")
        assert "no gateway knows" in await operator.run(f"router forget {name}", code=None)
        await operator.run("switchover shop")


@pytest.mark.mariadb
async def test_replica_that_haproxy_cannot_reach_is_promoted_only_by_force(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1 r2", flavor=Flavor.MARIADB, behind_proxies=True, semi_sync=True)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await operator.run("server rule set {r1} prefer --reason test")
        async with haproxy_of(suite, fleet, OLDEST) as (proxy, cluster, _):
            await _await_route(proxy, cluster, fleet["p"])
            await fleet["r1"].cut_off([proxy.process.pid])

            output = await _output(operator, "switchover shop --to {r1}", code=1)
            assert _REFUSED in output
            assert f"cannot connect to {fleet['r1'].endpoint}" in output
            await _await_story(
                suite, "writes work", is_critical=False, naming=f"cannot connect to {fleet['r1'].endpoint}"
            )
            assert f"{fleet['r1'].endpoint} is passed over" in await _output(operator, "switchover shop --choose", 0)
            assert proxy.servers_up(f"{cluster}_primary") == [fleet["r2"].endpoint]

            assert "applications may not reach" in await _output(operator, "drain {r2} --to {r1} --force", code=1)
            await _await_story(suite, "applications do not reach the primary. The router", is_critical=True)
            await fleet["r1"].network.heal()
            await _await_story(suite, "writes work", is_critical=False)
            await operator.run("drain {r2}")


@pytest.mark.mysql
async def test_haproxy_that_hangs_prevents_a_switchover_but_not_that_of_a_shutdown(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> r1")
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        async with haproxy_of(suite, fleet) as (proxy, cluster, port):
            await _await_route(proxy, cluster, fleet["p"])
            proxy.process.signal(signal.SIGSTOP)
            assert "no longer fetches routing updates from primacy" in await _output(
                operator, "switchover shop", code=1
            )

            await restart_with_agent(Installation(lab, fleet, suite, cluster, port, tmp_path))
            assert "switchover" in await operator.run("history --recoveries")
            await _await_story(suite, "applications do not reach the primary. The router", is_critical=True)

            proxy.process.signal(signal.SIGCONT)
            await _await_route(proxy, cluster, fleet["r1"])
            await _await_story(suite, "writes work", is_critical=False)


@pytest.mark.mariadb
async def test_hook_proxysql_or_store_that_would_fail_prevents_a_switchover(lab: Lab, tmp_path: Path) -> None:
    fleet, hook = await lab.deploy("p -> r1", flavor=Flavor.MARIADB), tmp_path / "update-dns"
    async with StoreServer(next(kind for kind in KINDS if kind.name == "etcd"), tmp_path) as etcd:
        with proxysql_stand_in() as proxysql:
            settings = {
                "PRIMACY_RECOVERY_HOOKS": json.dumps(
                    {"post_take_primary": [{"name": "dns", "exec": {"argv": [str(hook)]}}]}
                ),
                "PRIMACY_RECOVERY_KEY_VALUE_STORES": json.dumps([etcd.address]),
                "PRIMACY_RECOVERY_PROXYSQL_SERVERS": f"127.0.0.1:{proxysql.port}",
                "PRIMACY_RECOVERY_PROXYSQL_HOSTGROUPS": json.dumps(["shop=10"]),
            }
            async with _suite(fleet, tmp_path, 1, **settings) as suite:
                operator = await named_shop(suite, fleet)
                assert "is missing or not executable" in await _output(operator, "switchover shop", code=1)
                hook.symlink_to("/bin/true")
                assert f"all known routers have {fleet['r1'].endpoint}" in await _output(operator, "switchover shop", 0)

                proxysql.broken = True
                assert f"{_REFUSED}: primacy cannot update proxysql" in await _output(operator, "switchover shop", 1)
                await operator.run("switchover shop --force", code=5)
                await _await_story(suite, "applications do not reach the primary. primacy cannot", is_critical=True)
                proxysql.broken = False
                await _await_story(suite, "writes work", is_critical=False)

                etcd.kill()
                assert f"{_REFUSED}: primacy cannot update etcd" in await _output(operator, "switchover shop", code=1)
                await operator.run("switchover shop --force", code=5)
                await _await_story(suite, "applications do not reach the primary. primacy cannot", is_critical=True)
