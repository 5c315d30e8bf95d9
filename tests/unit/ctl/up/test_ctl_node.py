"""The services of a node in one process."""

import asyncio
import threading

from services.ctl.up.node import serve_all
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.security.identification import local_users


async def test_consensus_runs_while_another_service_blocks_its_loop_and_stops_last():
    is_blocking, has_run, stop, ends = threading.Event(), threading.Event(), asyncio.Event(), []

    async def consensus(stopped):
        await asyncio.to_thread(is_blocking.wait, 10)
        has_run.set()
        await stopped.wait()
        ends.append("consensus")

    async def recovery(stopped):
        is_blocking.set()
        ends.append(has_run.wait(10))
        stop.set()
        await stopped.wait()
        ends.append("recovery")

    await serve_all({Service.CONSENSUS: consensus, Service.RECOVERY: recovery}, stop, lambda *why: ends.append(why))

    assert ends == [True, "recovery", "consensus"]


async def test_each_event_loop_identifies_callers_through_a_socket_of_its_own():
    assert local_users() is local_users()
    assert await asyncio.to_thread(local_users) is not local_users()
