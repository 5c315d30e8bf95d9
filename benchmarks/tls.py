"""What the TLS front adds to a call: `make bench NAME=tls [RUNS=10]`.

Another process makes small calls on loopback, one after another, to a server that only responds. `grpc` is a port on
which gRPC itself has TLS. Each run has 200 calls on a new connection; the processor time is that of the server.
"""

import asyncio
import multiprocessing
import os
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Final

import grpc

from benchmarks.report import report
from lab.nodes.certificates import Authority, Certificate, bearer_token, trust_of, trust_state
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.call_limits import MAX_PER_S
from services.shared.runtime.rpc.grpc_server import GrpcServer

_SERVICE: Final = "primacy.recovery.v1.RecoveryService"
_METHOD: Final = "GetEpoch"
_CALLS: Final = 200
_TOKEN: Final = "benchmark"


async def main() -> None:
    """Run the benchmark as the environment asks."""
    figures: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    with (
        tempfile.TemporaryDirectory(prefix="primacy-bench-") as directory,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as client,
    ):
        authority = Authority(Path(directory))
        own, viewer = authority.issue("node1"), authority.issue("shop", "viewer")
        (plain, plain_port), (front, port) = [await _serve(own, has_front=has_front) for has_front in (False, True)]
        modes = {"grpc": (plain_port, viewer), "front": (port, viewer), "front-token": (port, None)}
        for _ in range(int(os.environ.get("RUNS") or "10")):
            for mode, target in modes.items():
                began_s = time.process_time()
                first_ms, *others_ms = await asyncio.wrap_future(client.submit(_time_calls_ms, own.ca, *target))
                figures[mode, "cpu_per_call_ms"].append((time.process_time() - began_s) * 1e3 / _CALLS)
                figures[mode, "connect_and_call_ms"].append(first_ms)
                figures[mode, "call_ms"] += others_ms
        await asyncio.gather(plain.stop(), front.stop())
    for (mode, metric), values in figures.items():
        report("tls", mode, metric, values)


async def _serve(own: Certificate, *, has_front: bool) -> tuple[GrpcServer, int]:
    async def respond(_request: bytes, _context: object) -> bytes:
        return bytes(200)

    settings = ServiceSettings(tls_cert_file=own.cert, tls_key_file=own.key, tls_ca_file=own.ca)
    trust = trust_of(settings, trust_state({}, bearer_token("shop", "viewer", _TOKEN)))
    server = GrpcServer(settings, "recovery.primacy", {}, (_SERVICE,), trust=trust, admits_tokens=has_front)
    methods: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {_METHOD: grpc.unary_unary_rpc_method_handler(respond)}
    server.grpc.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(_SERVICE, methods)])
    port = server.listen("127.0.0.1:0")
    await server.start()
    return server, port


def _time_calls_ms(ca_file: Path, port: int, certificate: Certificate | None) -> list[float]:
    own = () if certificate is None else (certificate.key.read_bytes(), certificate.cert.read_bytes())
    metadata = () if own else (("authorization", f"Bearer {_TOKEN}"),)
    credentials, times_ms = grpc.ssl_channel_credentials(ca_file.read_bytes(), *own), []
    with grpc.secure_channel(f"127.0.0.1:{port}", credentials, (("grpc.enable_http_proxy", 0),)) as channel:
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(f"/{_SERVICE}/{_METHOD}")
        for _ in range(_CALLS):
            began_s = time.perf_counter()
            call(b"", metadata=metadata, timeout=30)
            times_ms.append((time.perf_counter() - began_s) * 1e3)
            time.sleep(1 / MAX_PER_S)
    return times_ms


if __name__ == "__main__":
    asyncio.run(main())
