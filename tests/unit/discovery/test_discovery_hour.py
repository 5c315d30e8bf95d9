"""An hour's worth of polls leaves behind what the first minutes needed, and nothing more."""

import asyncio
import gc
import socket
import threading
from pathlib import Path

import pytest

from lab.eventually import eventually
from services.discovery.core.model import ProbeFailure
from services.discovery.core.scheduling.schedule import Pool
from services.discovery.probe.prober import PymysqlProber
from services.shared.runtime.system import RealSystem
from services.shared.topology.key import InstanceKey
from tests.support.mysql_stand_in import mysql_stand_in
from tests.unit.discovery.fleets import REFUSED, instance, key
from tests.unit.discovery.probe.answers import Server
from tests.unit.discovery.probe.probers import CONNECTION, SIZES, Signals, listener, probe
from tests.unit.discovery.watched_fleet import Watched, run_virtually, settings_for

POLLS = 720
"""Polls of one server in an hour at the default of five seconds."""


def descriptors() -> int:
    """Open descriptors of this process."""
    gc.collect()
    return len(list(Path("/proc/self/fd").iterdir()))


def probe_threads() -> set[str]:
    """Names of the threads of probers, of earlier tests too, as long as these have not ended."""
    return {thread.name for thread in threading.enumerate() if thread.name.startswith("probe-")}


@pytest.mark.slow
async def test_polls_of_an_hour_leave_no_thread_and_no_descriptor() -> None:
    earlier, prober = probe_threads(), PymysqlProber(CONNECTION, SIZES, RealSystem(), Signals())
    with socket.create_server(("127.0.0.1", 0)) as gone:
        closed = InstanceKey("127.0.0.1", gone.getsockname()[1])
    with mysql_stand_in(Server()) as server, listener(socket.socket.close) as hangs_up:

        async def polls(count: int) -> None:
            for _ in range(count):
                results = await asyncio.gather(*(probe(prober, one) for one in (server.key, hangs_up, closed)))
                assert [isinstance(result.outcome, ProbeFailure) for result in results] == [False, True, True]

        await polls(20)
        before = descriptors()
        await polls(POLLS)
        await eventually(lambda: descriptors() <= before + 3, within=10)
        assert probe_threads() <= earlier | {"probe-1", "probe-2", "probe-3"}  # One for each server, at most.
        assert prober.pools()[Pool.ROUTINE].running == 0
        await prober.close()


@pytest.mark.slow
def test_watch_of_an_hour_leaves_no_task() -> None:
    async def scenario() -> None:
        fleet = (instance("p"), instance("r1", "p"), instance("r2", "p"), instance("alone"))
        settings = settings_for(*fleet, poll_jitter=0.1)
        async with Watched(*fleet, settings=settings) as watched:
            watched.prober.answers[key("r2")] = REFUSED
            del watched.prober.answers[key("alone")]  # It hangs from now on.
            await asyncio.sleep(120)
            before = len(asyncio.all_tasks())
            watched.prober.asked.clear()
            for _ in range(60):
                await asyncio.sleep(60)
                watched.prober.asked.clear()
            assert len(asyncio.all_tasks()) <= before + 2
            watched.prober.answers.update({one.key: one for one in fleet})
            await asyncio.sleep(60)
            assert all(one.reading.last_check_valid for one in watched.topology.instances.values())

    run_virtually(scenario())
