"""Accepts the new keys of a server if its agent confirms them. An agent has a certificate of the group."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NoReturn

from services.recovery.controller.node import RecoveryNode
from services.shared.advice.login import has_unpinned_keys
from services.shared.runtime.clock import until_tick_s
from services.shared.topology.key import InstanceKey

_INTERVAL_S: Final = 1.0


async def accept_confirmed_keys(
    node: RecoveryNode, confirm: Callable[[InstanceKey, Iterable[str]], Awaitable[None]]
) -> NoReturn:
    """Replace the pins of refused servers until cancelled.

    A pin that works is kept: the files may have changed for a later restart, or the server may use others.
    """
    state = node.state
    while True:
        await asyncio.sleep(until_tick_s(_INTERVAL_S))
        if not state.leadership.local:
            continue
        for key, report in node.agents.reports().items():
            server = state.snapshot.instances.get(key)
            if server is not None and has_unpinned_keys(server) and report.running and not report.silent:
                await confirm(key, report.key_fingerprints)
