"""A stream about which nothing changes sends progress, however busy the log is with other things."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from primacy.consensus.v1 import primary_pb2

from services.consensus.api.journal_server import watch_changes
from services.consensus.api.registry_server import watch_registry
from services.consensus.core.state.group import GroupTable
from services.consensus.core.state.registry import Registry
from services.consensus.member_view import ChangeSignal
from services.shared.runtime.rpc.progress import PROGRESS_S


def watch_primaries(loop: Any) -> Any:
    """Watch a part of the state that stays empty."""
    return watch_changes(loop, lambda _: list[primary_pb2.Primary]())


@pytest.mark.parametrize("watch", [watch_primaries, watch_registry])
async def test_quiet_stream_sends_progress_while_entries_are_applied(watch: Any) -> None:
    machine = SimpleNamespace(mark=SimpleNamespace(applied_index=1), group=GroupTable({}), registry=Registry({}))
    loop = SimpleNamespace(applied=ChangeSignal(), machine=machine)

    async def apply_entries() -> None:
        while True:
            await asyncio.sleep(PROGRESS_S / 20)
            loop.applied.fire()

    applying = asyncio.create_task(apply_entries())
    stream = watch(loop)
    async with asyncio.timeout(PROGRESS_S * 10):
        await anext(stream)
        await anext(stream)
    applying.cancel()
    await stream.aclose()
