"""The part of a supervisor that a clone needs."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from lab import Flavor, LabInstance
from lab.eventually import eventually


@contextlib.asynccontextmanager
async def supervised(server: LabInstance) -> AsyncIterator[None]:
    """Start a MySQL server again when a clone has stopped it."""

    async def restart() -> None:
        await eventually(lambda: server.flavor is Flavor.MYSQL and not server.running, within=300)
        await server.start()

    supervisor = asyncio.create_task(restart())
    try:
        yield
    finally:
        supervisor.cancel()
