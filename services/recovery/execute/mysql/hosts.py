"""Detects the return of a vanished host.

The kernel repeats an unanswered connection attempt after 1, 3 and 7 s, and a query on an open connection after growing
pauses too. During this time, applications could write to a former primary. So five new attempts are made per second,
which detect the return within 0.2 s.
"""

import asyncio
import math
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from typing import Final

from services.shared.mysql.tcp import ADDRESSES
from services.shared.topology.key import InstanceKey

_EVERY_S: Final = 0.2
_ATTEMPT_S: Final = 1.0
"""Attempts overlap: the answer of a distant host may take longer than the pause between them."""


async def answered_attempt(key: InstanceKey, within: timedelta) -> int | None:
    """Wait until a host accepts or refuses a connection; return the number of the answered attempt, or None.

    0: the first attempt was answered, so the host was reachable: its server is dead, hangs, or is healthy.
    """
    answered: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def attempt(number: int, addresses: Iterable[str]) -> None:
        with suppress(OSError):  # This includes timeouts.
            async with asyncio.timeout(_ATTEMPT_S):
                await _connect(addresses, key.port)
            if not answered.done():
                answered.set_result(number)

    addresses = await _resolved(key, within)
    async with asyncio.TaskGroup() as group:
        attempts = []
        for number in range(int(within.total_seconds() / _EVERY_S)):
            attempts.append(group.create_task(attempt(number, addresses)))
            await asyncio.wait({answered}, timeout=_EVERY_S)
            if answered.done():
                break
        for task in attempts:
            task.cancel()
    return answered.result() if answered.done() else None


async def _resolved(key: InstanceKey, within: timedelta) -> list[str]:
    """Return the addresses of a host; the last ones while the resolver is slow. No login is sent there."""
    with suppress(OSError):
        addresses = await asyncio.to_thread(ADDRESSES.resolve, key, within.total_seconds(), math.inf)
        return list(dict.fromkeys(str(address[0]) for _, address in addresses))
    return []


async def _connect(addresses: Iterable[str], port: int) -> None:
    """Connect to the first address that accepts, and return; a refusal by all of them counts too.

    Raises:
        OSError: An address did not respond, or there is none.
    """
    refused = False
    for address in addresses:
        try:
            _, writer = await asyncio.open_connection(address, port)
        except ConnectionRefusedError:
            refused = True
        else:
            writer.close()
            return
    if not refused:
        raise OSError("no address")
