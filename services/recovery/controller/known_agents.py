"""Stores the agents that report to the leader in the group, so that no restart of the nodes hides their silence."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NoReturn

from primacy.consensus.v1.registry_pb2 import KnownAgent

from services.recovery.controller.node import RecoveryNode
from services.recovery.ports import JournalRefused, JournalUnavailable
from services.shared.runtime.clock import until_tick_s, utc_now
from services.shared.topology.convert import key_to_proto

_INTERVAL_S: Final = 2.0


async def store_agents(node: RecoveryNode, store: Callable[[KnownAgent], Awaitable[None]]) -> NoReturn:
    """Store each agent that is new or has other virtual IPs, until cancelled."""
    state = node.state
    while True:
        await asyncio.sleep(until_tick_s(_INTERVAL_S))
        if not state.leadership.local:
            continue
        with suppress(JournalRefused, JournalUnavailable):
            for key, report in node.agents.reports().items():
                stored, addresses = state.registry.agents.get(key), sorted(report.virtual_ips)
                is_news = not report.silent and (stored is None or list(stored.virtual_ips) != addresses)
                if is_news and not state.is_failing_over(utc_now()):
                    await store(KnownAgent(instance=key_to_proto(key), virtual_ips=addresses))
