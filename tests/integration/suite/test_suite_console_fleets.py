"""The web console on real nodes: with TLS and several nodes, and with routers and agents."""

import re
from pathlib import Path

import pytest
from playwright.async_api import expect

from lab import Flavor, Lab
from lab.browser import chromium
from lab.eventually import eventually
from lab.nodes.agent import agent_of
from lab.nodes.behind_haproxy import haproxy_of
from lab.nodes.certificates import Authority, Certificate
from lab.nodes.command_line import primacy
from lab.nodes.operator import named_shop, suite_of
from lab.nodes.suite import Suite
from tests.support.console import address_of, begin, finish, open_page, photograph, select

pytestmark = pytest.mark.timeout(300)


def _tls_settings(certificate: Certificate, prefix: str) -> dict[str, str]:
    files = {"CERT": certificate.cert, "KEY": certificate.key, "CA": certificate.ca}
    return {f"PRIMACY_{prefix}_TLS_{kind}_FILE": str(file) for kind, file in files.items()}


@pytest.mark.mysql
async def test_roles_and_the_sign_in_survive_the_loss_of_a_node(lab: Lab, tmp_path: Path) -> None:
    fleet, authority = await lab.deploy("p -> r"), Authority(tmp_path / "authority")
    settings = {number: _tls_settings(authority.issue(f"node{number}"), "ALL") for number in (1, 2, 3)}
    as_admin = _tls_settings(authority.issue("ada", "admin"), "CTL")
    async with Suite(fleet, tmp_path, settings_for=settings) as suite, chromium() as browser:
        nodes = ",".join(str(node.node) for node in suite.nodes)

        async def run(line: str) -> str:
            async def succeeds() -> str:
                done = await primacy(*line.split(), "--nodes", nodes, environment=as_admin)
                assert done.code == 0, done.err
                return done.out

            return await eventually(succeeds, within=90, message=suite.logs)

        await run(f"cluster name set {fleet.primary.endpoint} shop")
        tokens = {
            name: (await run(f"access token create {name} --role {role}")).strip()
            for name, role in (("vic", "viewer"), ("olga", "operator@shop"))
        }
        leader_name = re.findall(r"led by (node\d)", await run("node status"))[0]
        doomed, follower = (node for node in suite.nodes if node.name != leader_name)

        viewer = await open_page(browser, address_of(follower, f"cluster/shop/{fleet['r'].endpoint}", "https"))
        operator = await open_page(browser, address_of(doomed, "cluster/shop", "https"))
        for page, name in ((viewer, "vic"), (operator, "olga")):
            await page.get_by_label("Token").fill(f" {tokens[name]} ")
            await page.keyboard.press("Enter")
        await expect(operator.locator(".caller")).to_have_text("token:olga · role: viewer, operator of shop")
        await expect(operator.get_by_role("button", name="Switchover …")).to_be_visible()
        await expect(viewer.locator(".caller")).to_have_text("token:vic · role: viewer")
        await expect(viewer.locator("aside")).to_contain_text("Server UUID")
        await expect(viewer.locator("main :is(.actions, .menu, .problems) :is(button, select)")).to_have_count(0)
        await photograph(viewer, "Viewer")

        await viewer.get_by_role("link", name="Group").click()
        await expect(viewer.get_by_text("3 of 3 in contact")).to_be_visible()
        await run("setting set recoveries off --reason UPGRADE_DAY")
        await expect(viewer.get_by_label("Settings")).to_contain_text("UPGRADE_DAY")
        await expect(viewer.locator(".switch button")).to_have_count(0)

        doomed.kill()
        stopped = viewer.get_by_label("Nodes").get_by_role("row", name=f"{doomed.name} ")
        await expect(stopped).to_contain_text("stopped or unreachable")
        await expect(viewer.get_by_text("2 of 3 in contact")).to_contain_text("a quorum is 2")
        await photograph(viewer, "Group")

        await expect(operator.locator(".who")).to_have_text(re.compile(f"{leader_name}|{follower.name}"))
        assert "token" not in operator.url
        await select(operator, fleet["r"])
        await expect(operator.get_by_role("button", name="Rebuild …")).to_have_count(0)
        await begin(operator, "Downtime", "aside")
        await finish(operator, "new disks")
        await expect(operator.locator("aside")).to_contain_text("new disks · by token:olga · until")


@pytest.mark.mariadb
async def test_mariadb_cluster_shows_its_router_and_its_agents_through_a_switchover(lab: Lab, tmp_path: Path) -> None:
    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    async with suite_of(fleet, tmp_path) as suite, chromium() as browser:
        await named_shop(suite, fleet)
        async with haproxy_of(suite, fleet) as (proxy, name, _), agent_of(suite, tmp_path / "agent", p, r) as agent:
            page = await open_page(browser, address_of(suite.node(1), "cluster/shop"))
            await expect(page.locator(".card.router")).to_contain_text("HAProxyroutes to the primary")
            await expect(page.locator(".agents")).to_contain_text(f"{r.endpoint}: running")
            replica_row = page.get_by_label("Servers").locator("tr", has_text=r.endpoint)
            await expect(replica_row).to_contain_text(re.compile(r"\d+ %"))

            await r.execute("STOP SLAVE")
            await p.execute("CREATE DATABASE one", "CREATE DATABASE two")
            await expect(replica_row.locator("td").nth(4)).to_have_text("2")
            await select(page, r)
            await begin(page, "Start replication", "aside")
            await finish(page)

            await begin(page, "Make it the primary", "aside")
            await finish(page, note="Wait for the routers")
            assert proxy.servers_up(f"{name}_primary") == [r.endpoint]
            await expect(page.locator(".is-primary b")).to_have_text(r.endpoint)
            await photograph(page, "Routers and agents")

            agent.kill()
            await expect(page.locator(".agents")).to_contain_text(f"{r.endpoint}: its agent does not respond")
