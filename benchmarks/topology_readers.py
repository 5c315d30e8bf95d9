"""Reads `WatchTopology` many times at once: `python -m benchmarks.topology_readers HOST:PORT COUNT`.

Prints `ready` when all streams have their snapshot; then, whenever the last of them has got an instance of a new
version, one line: the version, and the monotonic time, which is the same for all processes of a machine.
"""

import asyncio
import sys
import time
from collections import Counter
from typing import Final

from primacy.discovery.v1 import discovery_pb2 as pb
from primacy.discovery.v1 import discovery_pb2_grpc

from services.shared.runtime.rpc.grpc_client import open_channel

JOINING: Final = 4
"""Streams that get their snapshot at a time."""


def say(*words: object) -> None:
    """Print one line at once."""
    sys.stdout.write(" ".join(map(str, words)) + "\n")
    sys.stdout.flush()


class Readers:
    """What all streams have got."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._with_snapshot = 0
        self._joining = asyncio.Semaphore(JOINING)
        self._got: Counter[str] = Counter()

    async def read(self, endpoint: str) -> None:
        """Read one stream, over a connection of its own."""
        options = (("grpc.use_local_subchannel_pool", 1), ("grpc.max_receive_message_length", 1 << 26))
        async with open_channel(endpoint, options=options) as channel:
            stub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
            await self._joining.acquire()
            async for message in stub.WatchTopology(pb.WatchTopologyRequest(separate_readings=True)):
                if message.HasField("snapshot"):
                    self._joining.release()
                    self._with_snapshot += 1
                    if self._with_snapshot == self._count:
                        say("ready")
                for instance in message.delta.changed_instances:
                    self._note(instance.version)

    def _note(self, version: str) -> None:
        self._got[version] += 1
        if self._got[version] == self._count:
            say(version, time.monotonic())


async def main() -> None:
    """Read until killed."""
    endpoint, count = sys.argv[1], int(sys.argv[2])
    readers = Readers(count)
    async with asyncio.TaskGroup() as streams:
        for _ in range(count):
            streams.create_task(readers.read(endpoint))


if __name__ == "__main__":
    asyncio.run(main())
