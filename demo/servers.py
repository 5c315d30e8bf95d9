"""The MySQL servers of the demo and the playground."""

import asyncio
from collections.abc import Container
from typing import Final

from lab import LabInstance

_POLL_S: Final = 0.2


async def keep_running(server: LabInstance, held: Container[str] = ()) -> None:
    """Start a server read-only whenever it is down and its name is not in `held`; runs until cancelled.

    A rebuild needs such a supervisor: the server shuts down after its data was cloned.
    """
    while True:
        if server.name not in held:
            await server.start("--read-only=ON", "--super-read-only=ON")
        await asyncio.sleep(_POLL_S)
