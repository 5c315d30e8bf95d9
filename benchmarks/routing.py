"""What HAProxies cost the gateways: `make bench NAME=routing [INSTANCES=0,3,50] [RUNS=10]`.

`INSTANCES` real HAProxies follow three gateways over TLS, for one cluster of three servers. The gateways run in this
process, so the figure is their sum, and includes the scripted services behind them. Each run lasts two seconds.
"""

import asyncio
import os
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from benchmarks.report import report
from lab.eventually import eventually
from lab.haproxy import HaProxy
from lab.nodes.certificates import Authority
from lab.nodes.scripted_routes import CLUSTER, HOST, RoutingNode
from lab.ports import ports_in_a_row
from services.ctl.views.haproxy import Gateways, RoutedCluster, configuration

_SERVERS: Final = (3306, 3307, 3308)
_RUN_S: Final = 2.0


async def _cpu_percent() -> float:
    began, used = time.monotonic(), time.process_time()
    await asyncio.sleep(_RUN_S)
    return 100 * (time.process_time() - used) / (time.monotonic() - began)


async def _await_primary(proxies: list[HaProxy], port: int) -> None:
    await eventually(
        lambda: all(proxy.servers_up(f"{CLUSTER}_primary") == [f"{HOST}:{port}"] for proxy in proxies),
        within=60,
        retry_on=OSError,
        message=lambda: proxies[-1].log,
    )


async def _measure(count: int, runs: int, directory: Path) -> None:
    authority = Authority(directory / "tls")
    server, client, bundle = authority.issue("node"), authority.issue("haproxy"), directory / "haproxy.crt"
    bundle.write_bytes(client.cert.read_bytes() + client.key.read_bytes())
    files = {"tls_cert_file": server.cert, "tls_key_file": server.key, "tls_ca_file": server.ca}
    nodes = [RoutingNode(_SERVERS) for _ in range(3)]
    cluster = RoutedCluster(CLUSTER, tuple((HOST, port) for port in _SERVERS))
    async with AsyncExitStack() as stack:
        endpoints, proxies = [], []
        for node in nodes:
            port = await stack.enter_async_context(node.behind_gateway(None, **files))
            endpoints.append(f"{HOST}:{port}")
        for _ in range(count):
            port = ports_in_a_row(3)
            gateways = Gateways(tuple(endpoints), port + 2, f" ssl verify required ca-file {client.ca} crt {bundle}")
            text = configuration(gateways, [cluster], f"{HOST}:{port}", "10s", Path("routes"))
            proxies.append(await stack.enter_async_context(HaProxy(text, directory)))
            await _await_primary(proxies[-1:], _SERVERS[0])
        samples = [await _cpu_percent() for _ in range(runs)]
        # The figure counts only if every proxy was following every gateway.
        for epoch, node in enumerate(nodes, start=2):
            port = _SERVERS[epoch % len(_SERVERS)]
            node.publish(port, epoch)
            await _await_primary(proxies, port)
    report("routing", "tls", "gateways_cpu_percent", samples, proxies=count, load=round(os.getloadavg()[0], 1))


async def main() -> None:
    for count in (os.environ.get("INSTANCES") or "0,3,50").split(","):
        with tempfile.TemporaryDirectory(prefix="primacy-lab-") as directory:
            await _measure(int(count), int(os.environ.get("RUNS") or 10), Path(directory))


if __name__ == "__main__":
    asyncio.run(main())
