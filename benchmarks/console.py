"""`make bench NAME=console`: what open pages of the web console cost a node.

A fleet that exists as messages changes ten times a second; pages read the feed as browsers do. The CPU time is that of
this process: the gateway, and the little that the messages cost.
"""

import asyncio
import multiprocessing
import time
from multiprocessing.synchronize import Event
from typing import Final

from benchmarks.report import progress, report_value
from lab.nodes.scripted_node import ScriptedNode, cluster_named

_PAGES: Final = 200
_CLUSTERS: Final = 500
_REPLICAS: Final = 19
_SECONDS: Final = 10.0
_CHANGE_S: Final = 0.1


async def _read(port: int, started: asyncio.Semaphore) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /console/feed HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n")
    await reader.readuntil(b"server/")
    started.release()
    while await reader.read(1 << 20):
        pass


def _open_pages(port: int, ready: Event) -> None:
    async def read_all() -> None:
        started = asyncio.Semaphore(0)
        reading = [asyncio.create_task(_read(port, started)) for _ in range(_PAGES)]
        for _ in reading:
            await started.acquire()
        ready.set()
        await asyncio.wait(reading)

    asyncio.run(read_all())


async def _measure(node: ScriptedNode, seconds: float) -> float:
    """Return the CPU time in percent of a core while the fleet changes."""
    changing = list(node.instances.values())
    began, used = time.monotonic(), time.process_time()
    turn = 0
    while time.monotonic() - began < seconds:
        turn += 1
        instance = changing[turn * 20 % len(changing) + 1]
        instance.channels[0].lag.FromSeconds(turn)
        node.change(instance)
        await asyncio.sleep(_CHANGE_S)
    return 100 * (time.process_time() - used) / (time.monotonic() - began)


async def main() -> None:
    """Measure without pages, then with them."""
    fleet = [each for number in range(_CLUSTERS) for each in cluster_named(f"c{number}", _REPLICAS)]
    node = ScriptedNode(fleet)
    context = multiprocessing.get_context("spawn")
    ready = context.Event()
    async with node.behind_gateway() as port:
        alone = await _measure(node, _SECONDS / 2)
        progress(f"{_PAGES} pages get a fleet of {len(fleet)} servers")
        pages = context.Process(target=_open_pages, args=(port, ready), daemon=True)
        pages.start()
        try:
            await asyncio.to_thread(ready.wait)
            await asyncio.sleep(3)  # The last pages still read their first state.
            busy = await _measure(node, _SECONDS)
        finally:
            pages.kill()
    report_value("console", "open", "cpu_percent", busy - alone, pages=_PAGES, instances=len(fleet))


if __name__ == "__main__":
    asyncio.run(main())
