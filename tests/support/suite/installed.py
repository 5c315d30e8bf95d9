"""Waits for a state of the installed world."""

from lab.eventually import eventually
from lab.sites import Server, World


async def await_writes_on(world: World, server: Server, within_s: float = 90) -> None:
    def is_writer() -> bool:
        return world.server([write for write in world.ledger.writes if write.routed][-1].server) is server

    await eventually(is_writer, within=within_s, message=f"writes on {server}")


async def await_health(world: World) -> None:
    async def is_healthy() -> bool:
        status = await world.command("status")
        assert status.out.startswith("healthy"), status.out + status.err
        return True

    await eventually(is_healthy, within=90)
