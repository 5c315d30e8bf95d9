"""MySQL servers that restart with new keys, on hosts of their own: nothing tells them from false ones but an agent."""

import pytest

from lab.eventually import eventually
from lab.sites import CLUSTER, Layout, Server, World, install_world
from lab.sites.server import SQL_ERRORS

pytestmark = [pytest.mark.timeout(600), pytest.mark.mysql]

LAYOUT = Layout("keys", "p@dc1 -> r1@dc2", node_sites=("dc1",), stock_options=True)


async def restart_with_new_keys(server: Server) -> None:
    await server.kill()
    for file in (server.disk.path / "data").glob("*.pem"):
        file.unlink()
    await server.start()


async def await_status(world: World, *texts: str) -> None:
    async def has_texts() -> bool:
        status = " ".join((await world.command(f"status {CLUSTER}")).out.split())
        assert all(text in status for text in texts), status
        return True

    await eventually(has_texts, within=60)


async def host_cache_of(server: Server, world: World) -> dict[str, int]:
    select = f"SELECT * FROM performance_schema.host_cache WHERE IP = '{world.nodes[0].host.address}'"
    return next(iter(await server.sql(select)), {})


async def test_new_keys_get_no_password_until_one_command_accepts_them() -> None:
    async with install_world(LAYOUT, applications=False) as world:
        primary, replica = world.servers
        await await_status(world, "healthy:")
        await restart_with_new_keys(replica)
        await await_status(world, "no automatic failover", f"primacy server key delete {replica}")
        await restart_with_new_keys(primary)
        command = f"server key delete {primary} {replica}"
        await await_status(world, "no automatic failover", f"primacy {command}")

        async def has_refused_many_probes() -> bool:
            (aborted,) = await replica.sql("SHOW GLOBAL STATUS LIKE 'Aborted_connects'")
            return int(aborted["Value"]) >= 8

        await eventually(has_refused_many_probes, within=90)
        counts = await host_cache_of(replica, world)
        assert counts["SUM_CONNECT_ERRORS"] <= 4, f"100 of these block the node: {counts}"
        for server in world.servers:
            assert not await server.sql("SELECT 1 FROM performance_schema.users WHERE USER LIKE 'primacy%'")

        await world.require(command)
        await await_status(world, "healthy:", f"writes work on {primary.known_as}")


async def test_agents_confirm_new_keys() -> None:
    async with install_world(LAYOUT, applications=False) as world:
        await world.run_agents(world.servers)
        await await_status(world, "healthy:")
        for server in reversed(world.servers):
            await restart_with_new_keys(server)

            async def is_read(server: Server = server) -> bool:
                return bool(await server.sql("SELECT 1 FROM performance_schema.users WHERE USER = 'primacy'"))

            await eventually(is_read, within=60, retry_on=SQL_ERRORS)
            await await_status(world, "writes work")
        assert await (await world.primary()).variable("read_only") == "0"
