"""The channels name an alias of the primary, which later moves to a replica."""

import asyncio
from pathlib import Path
from typing import Final

import grpc
import pytest

from benchmarks.checkouts import checkout_of
from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.forked import REPOSITORY
from lab.nodes.operator import is_read_only
from lab.nodes.outcome import await_protection
from lab.nodes.suite import Suite
from services.shared.group_version import MAX_GROUP_VERSION
from tests.support.name_server import Response
from tests.support.named_servers import NamedServers, run_with_names
from tests.support.suite.releases import await_agreement, run

pytestmark = pytest.mark.timeout(400)
FLAVORS: Final = [pytest.param(flavor, marks=getattr(pytest.mark, flavor.value), id=flavor.value) for flavor in Flavor]
ALIAS, P, R1, R2 = "shop-primary:3306", "db-p:3306", "db-r1:3306", "db-r2:3306"
SETTINGS: Final = {"PRIMACY_DISCOVERY_POLL": "1s", "PRIMACY_DISCOVERY_DEAD_POLL_MAX": "1s"}


async def agreed(suite: Suite, primary: str, **other_endpoints: str) -> list[str]:
    """Wait until all nodes list the same members, and return the identities of the primary, `r1` and `r2`."""
    members = {"p": primary, "r1": R1, "r2": R2}

    async def identities() -> list[str]:
        views = []
        for node in suite.nodes:
            servers = {name: server for name, server in (await node.instances()).items() if server.server_uuid}
            assert (set(servers), set(await node.primaries())) == (set(members.values()), {primary}), set(servers)
            assert all(server.role and server.reading.last_check_valid for server in servers.values())
            assert all(other in servers[members[name]].other_endpoints for name, other in other_endpoints.items())
            assert {channel.source for server in servers.values() for channel in server.channels} == {primary}
            views.append([servers[endpoint].server_uuid for endpoint in members.values()])
        assert all(view == views[0] for view in views)
        return views[0]

    await eventually(identities, within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)
    await suite.caught_up()
    return await eventually(identities, within=60, retry_on=grpc.aio.AioRpcError, message=suite.logs)


async def move_alias(servers: NamedServers, name: str) -> None:
    """Move the alias, and make discovery connect again. The replicas stay connected."""
    servers.set_name("shop-primary", servers.addresses[name])
    primary, user = servers.fleet.primary, servers.fleet.credentials.reader.user
    sessions = await primary.query(f"SELECT id AS id FROM information_schema.processlist WHERE user = '{user}'")
    await primary.execute(*(f"KILL {session['id']}" for session in sessions))


async def assert_nothing_happened(suite: Suite, servers: NamedServers) -> None:
    assert not await suite.node(1).repairs(), suite.logs()
    assert [await is_read_only(server) for server in servers.fleet] == [False, True, True]


async def install_with_seeds(servers: NamedServers) -> None:
    servers.set_name("shop-primary", servers.addresses["p"])
    await servers.replicate_from("shop-primary")
    async with Suite(servers.fleet, servers.directory, seeds=(P, R1, R2), settings=SETTINGS) as suite:
        await await_protection(suite)
        before = await agreed(suite, P, p=ALIAS)
        await move_alias(servers, "r1")
        assert await agreed(suite, P, r1=ALIAS) == before
        await assert_nothing_happened(suite, servers)


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_seed_outranks_an_alias_that_moves(lab: Lab, tmp_path: Path, flavor: Flavor) -> None:
    await run_with_names(install_with_seeds, lab, tmp_path, flavor)


async def lose_main_endpoint(servers: NamedServers) -> None:
    former_address = servers.addresses["p"]
    servers.set_name("shop-primary", former_address)
    await servers.replicate_from("shop-primary")
    async with Suite(servers.fleet, servers.directory, nodes=1, seeds=(P, R1, R2), settings=SETTINGS) as suite:
        await await_protection(suite)
        before = await agreed(suite, P, p=ALIAS)
        await servers.place(p="10.9.0.21")
        servers.set_name("db-p", former_address)
        await move_alias(servers, "p")
        assert await agreed(suite, ALIAS, p=P) == before
        await assert_nothing_happened(suite, servers)


@pytest.mark.mariadb
async def test_primary_is_published_under_the_endpoint_that_works(lab: Lab, tmp_path: Path) -> None:
    await run_with_names(lose_main_endpoint, lab, tmp_path, Flavor.MARIADB)


async def upgrade_under_alias(servers: NamedServers, checkout: str) -> None:
    servers.set_name("shop-primary", servers.addresses["p"])
    await servers.replicate_from("shop-primary")
    servers.set_name("db-p", "")
    servers.dns.faults["db-p"] = Response.NXDOMAIN
    seeds = P, R1, R2
    # Not the default: that release has none.
    async with Suite(
        servers.fleet, servers.directory, seeds=seeds, settings=SETTINGS, checkout=Path(checkout), asynchronous=True
    ) as suite:
        before = await agreed(suite, ALIAS)
        servers.set_name("db-p", servers.addresses["p"])
        for node in suite.nodes:  # Such nodes are refused, so all are upgraded together.
            node.kill()
        for node in suite.nodes:
            for process in node.processes.values():
                process.checkout = REPOSITORY
            node.start()
        await suite.caught_up(within=180)
        await run(suite.node(1), "node raise-version")
        await await_agreement(suite, MAX_GROUP_VERSION)
        assert await agreed(suite, ALIAS, p=P) == before

        await move_alias(servers, "r1")
        assert await agreed(suite, P, r1=ALIAS) == before

        for node in suite.nodes:
            node.kill()
        stores = list(servers.directory.glob("nodes/**/discovery*.db*"))
        assert stores
        for store in stores:  # Now only the record of the cluster has the identity.
            store.unlink()
        for node in suite.nodes:
            node.start()
        assert await agreed(suite, P, r1=ALIAS) == before
        await assert_nothing_happened(suite, servers)


@pytest.mark.mariadb
async def test_primary_recorded_under_an_alias_keeps_its_identity(lab: Lab, tmp_path: Path) -> None:
    """Only the identity of a MariaDB server is derived from an endpoint."""
    previous = await asyncio.to_thread(checkout_of, "v0.2.0")
    await run_with_names(upgrade_under_alias, lab, tmp_path, Flavor.MARIADB, str(previous))
