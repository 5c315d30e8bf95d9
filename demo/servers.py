"""The MySQL servers of the demo and the playground."""

import asyncio
from collections.abc import Container
from typing import Final

from lab import Fleet, Lab, LabInstance
from lab.accounts import rebuild_grants

_POLL_S: Final = 0.2


async def deploy(lab: Lab, topology: str) -> Fleet:
    """Start servers on which primacy has the privileges to install plugins and to rebuild."""
    fleet = await lab.deploy(topology)
    await fleet.primary.execute(*rebuild_grants(fleet.credentials))
    return fleet


async def keep_running(server: LabInstance, held: Container[str] = ()) -> None:
    """Start a server read-only whenever it is down and its name is not in `held`; runs until cancelled.

    A rebuild needs such a supervisor: the server shuts down after its data was cloned.
    """
    while True:
        if server.name not in held:
            await server.start("--read-only=ON", "--super-read-only=ON")
        await asyncio.sleep(_POLL_S)
