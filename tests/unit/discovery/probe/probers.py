"""The settings of a real prober, and listeners that misbehave."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

from services.discovery.core.model import ProbeDepth, ProbeResult
from services.discovery.core.scheduling.schedule import Pool, ProbePriority, Rank
from services.discovery.probe.prober import PymysqlProber
from services.shared.mysql.connect import ConnectionSettings
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import SuspicionCause

DEADLINE = timedelta(seconds=2)
ROUTINE, SUSPECT = ProbePriority(Pool.ROUTINE, Rank.LEAF), ProbePriority(Pool.SUSPECT, Rank.LEAF)
CONNECTION = ConnectionSettings("user", "", connect_timeout=timedelta(seconds=30), read_timeout=timedelta(seconds=30))
SIZES = {Pool.BURST: 1, Pool.PRIMARY: 1, Pool.ROUTINE: 2, Pool.SUSPECT: 2}


class Signals(list[tuple[InstanceKey, SuspicionCause]]):
    """What the prober signalled."""

    def __call__(self, key: InstanceKey, cause: SuspicionCause) -> None:
        self.append((key, cause))


async def probe(
    prober: PymysqlProber, key: InstanceKey, slot: ProbePriority = ROUTINE, deadline: timedelta = DEADLINE
) -> ProbeResult:
    return await prober.probe(key, ProbeDepth.FULL, deadline, slot, lambda: None)


@contextmanager
def listener(behave: Callable[[socket.socket], None]) -> Iterator[InstanceKey]:
    """Something that listens, and does the same to every client until the block ends."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        clients: list[socket.socket] = []

        def serve(client: socket.socket) -> None:
            with suppress(OSError):
                behave(client)

        def accept() -> None:
            with suppress(OSError):
                while True:
                    client, _ = server.accept()
                    clients.append(client)
                    threading.Thread(target=serve, args=(client,), daemon=True).start()

        accepting = threading.Thread(target=accept)
        accepting.start()
        try:
            yield InstanceKey("127.0.0.1", server.getsockname()[1])
        finally:
            server.shutdown(socket.SHUT_RDWR)
            accepting.join(10)
            for client in clients:
                client.close()
