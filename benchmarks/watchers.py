"""How soon a change has reached everybody who watches: a part of `benchmarks.probe`."""

import asyncio
import sys
import tempfile
import time
from asyncio.subprocess import PIPE
from contextlib import suppress
from copy import replace
from datetime import timedelta
from pathlib import Path

from primacy.discovery.v1 import discovery_pb2_grpc

from benchmarks.report import progress, report
from benchmarks.scripted_fleet import ScriptedProber, fleet_of
from services.discovery.app import DiscoveryApp, HistoryQueries
from services.discovery.core.model import StoredTopology
from services.discovery.inspection import Inspector
from services.discovery.probe.operator_queries import OperatorQueries
from services.discovery.resolver import SystemResolver
from services.discovery.server import DOMAIN, ERRORS, SERVICE, DiscoveryServicer
from services.discovery.settings import DiscoverySettings
from services.discovery.store import SqlStore, StoreWriter
from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.system import RealSystem


async def measure_watchers(bench: str, instances: int, watchers: int, runs: int) -> None:
    """Measure from the end of a probe that shows a change to its arrival at the last of many streams.

    The fleet is polled at the default rate meanwhile, so that readings flow along every stream.
    """
    fleet, clock = fleet_of(instances), RealSystem()
    with tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory:
        store = SqlStore.open(f"sqlite:///{Path(directory)}/discovery.db")
        writer = StoreWriter(store, timedelta(seconds=3))
        writer.start()
        app = DiscoveryApp(DiscoverySettings(seeds=tuple(map(str, fleet))), clock, writer, StoredTopology())
        server = GrpcServer(DiscoverySettings(), DOMAIN, ERRORS, (SERVICE,))
        inspection = Inspector(app, OperatorQueries(ConnectionSettings("nobody", ""), 1))
        servicer = DiscoveryServicer(app, HistoryQueries(store), SystemResolver(timedelta(seconds=1)), inspection)
        discovery_pb2_grpc.add_DiscoveryServiceServicer_to_server(servicer, server.grpc)
        port = server.listen("127.0.0.1:0")
        await server.start()
        running = asyncio.create_task(app.run(prober := ScriptedProber(fleet, clock)))
        try:
            await asyncio.wait_for(app.wait_ready(), 60)
            took = await _changes(app, prober, port, watchers, runs)
        finally:
            app.end_watches()
            running.cancel()
            await asyncio.wait((running,))
            await server.stop()
            await asyncio.to_thread(writer.close)
            store.close()
    report(bench, "watch", "change_to_all_watchers_ms", took, instances=len(fleet), watchers=watchers)


async def _changes(app: DiscoveryApp, prober: ScriptedProber, port: int, watchers: int, runs: int) -> list[float]:
    arguments = ("-m", "benchmarks.topology_readers", f"127.0.0.1:{port}", str(watchers))
    readers = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=PIPE)
    took: list[float] = []
    try:
        progress(f"watch: {watchers} streams get their snapshots")
        await _line(readers, "ready")
        await asyncio.sleep(3)  # Snapshots are over, readings flow.
        for run, key in zip(range(runs), prober.answers, strict=False):
            version = f"9.7.0-run{run}"
            prober.answers[key] = replace(prober.answers[key], version=version)
            began = time.monotonic()
            await app.refresh(key)
            took.append((float(await _line(readers, version)) - began) * 1000)
            await asyncio.sleep(0.05)
    finally:
        with suppress(ProcessLookupError):
            readers.kill()
        await readers.wait()
    return took


async def _line(process: asyncio.subprocess.Process, first: str) -> str:
    """Return what follows a first word on the next line that begins with it."""
    assert process.stdout is not None
    while True:
        line = (await asyncio.wait_for(process.stdout.readline(), 60)).decode().split()
        if not line:
            raise RuntimeError("the readers ended")
        if line[0] == first:
            return line[1] if len(line) > 1 else ""
