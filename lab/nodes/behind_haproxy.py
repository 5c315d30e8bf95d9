"""An application behind a real HAProxy, with the configuration that `primacy router haproxy` prints."""

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from primacy.discovery.v1 import discovery_pb2

from lab import Fleet
from lab.eventually import eventually
from lab.haproxy import SOURCE, HaProxy, RoutedWriter
from lab.nodes.suite import Suite
from lab.packages import PackageSource
from lab.ports import ports_in_a_row
from services.ctl.views.haproxy import Gateways, RoutedCluster, configuration
from services.shared.runtime.config.nodes import Service

_WARM_WRITES = 200


@dataclass(frozen=True, slots=True)
class Routed:
    """An application and its proxy.

    Attributes:
        writer: Writes all the time.
        proxy: HAProxy.
        cluster: Name of the cluster.
    """

    writer: RoutedWriter
    proxy: HaProxy
    cluster: str

    def up(self) -> list[str]:
        """Return the servers that HAProxy routes writes to."""
        return self.proxy.servers_up(f"{self.cluster}_primary")


@asynccontextmanager
async def haproxy_of(
    suite: Suite, fleet: Fleet, source: PackageSource = SOURCE, token_file: Path | None = None
) -> AsyncIterator[tuple[HaProxy, str, int]]:
    """Start HAProxy; yield it, the name of the cluster, and the port for writes."""
    request = discovery_pb2.GetTopologyRequest(cluster=fleet.primary.endpoint)
    snapshot = (await suite.running[0].discovery.GetTopology(request, timeout=30)).snapshot
    name = snapshot.clusters[0].alias or snapshot.clusters[0].cluster_id
    port = ports_in_a_row(3)
    gateways = Gateways(
        tuple(node.node.endpoint(Service.GATEWAY) for node in suite.nodes), port + 2, token_file=token_file
    )
    cluster = RoutedCluster(name, tuple((each.host, each.port) for each in fleet))
    text = configuration(gateways, [cluster], f"127.0.0.1:{port}", "10s", Path("routes"))
    with tempfile.TemporaryDirectory(prefix="primacy-lab-") as directory:
        async with HaProxy(text, Path(directory), source) as proxy:
            yield proxy, name, port


@asynccontextmanager
async def behind_haproxy(suite: Suite, fleet: Fleet) -> AsyncIterator[Routed]:
    """Start HAProxy and an application that writes through it; yield both once it writes."""
    async with haproxy_of(suite, fleet) as (proxy, name, port):
        with RoutedWriter(f"127.0.0.1:{port}", fleet.credentials.app, fleet.primary.tls) as writer:
            await eventually(lambda: len(writer.acknowledged) > _WARM_WRITES, within=60, message=lambda: proxy.log)
            yield Routed(writer, proxy, name)
