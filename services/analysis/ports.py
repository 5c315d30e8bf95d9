"""The interfaces that the use cases need. A stream that breaks or times out raises `DependencyUnavailable`."""

from collections.abc import AsyncGenerator
from typing import Protocol

from primacy.discovery.v1 import discovery_pb2

from services.analysis.core.analyst import TopologyEvent
from services.shared.topology.key import InstanceKey


class TopologySource(Protocol):
    """Provides the topology."""

    def watch(self) -> AsyncGenerator[TopologyEvent]:
        """Yield a snapshot, then every change and keep-alive messages."""

    async def inspect(self, cluster_id: str, *, variables_only: bool) -> discovery_pb2.InspectResponse:
        """Read the servers of a cluster now, with their variables and accounts."""

    @property
    def is_partial(self) -> bool:
        """Whether the events so far lack clusters that discovery has not read yet."""

    async def read(self, key: InstanceKey) -> None:
        """Request a probe of an instance now; the result arrives in the stream."""


class Health(Protocol):
    """Receives whether analysis receives data from discovery: the gRPC server."""

    async def set_all_serving(self, *, serving: bool) -> None: ...
