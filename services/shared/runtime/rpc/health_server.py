"""`grpc.health.v1`: the health of a process and its services, by name."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Final

from grpc_health.v1 import health_pb2, health_pb2_grpc

from services.shared.runtime.errors import DomainError

SERVICE_NAME: Final = "grpc.health.v1.Health"
LEADER_HEALTH: Final = "primacy.leader"
"""The name that is SERVING on the node that leads with a valid lease."""


@dataclass
class HealthNameUnknown(DomainError):
    """There is no health status under this name."""

    service: str
    known: str

    def __str__(self) -> str:
        return f"unknown service {self.service}; this process has {self.known}, and the empty name for itself"


class HealthServicer(health_pb2_grpc.HealthServicer):
    """Returns the status that was set last; the process itself has the empty name."""

    def __init__(self) -> None:
        self._serving: dict[str, bool] = {}
        self._changed = asyncio.Event()
        self._stopping = False

    def set(self, name: str, *, serving: bool) -> None:
        """Set the status of a name; no effect once the process is stopping."""
        self._serving[name] = serving and not self._stopping
        self._changed.set()
        self._changed = asyncio.Event()

    def stop(self) -> None:
        """Set every name to NOT_SERVING, notify watchers, and end their streams."""
        self._stopping = True
        for name in self._serving:
            self.set(name, serving=False)

    async def Check(self, request: health_pb2.HealthCheckRequest, context: Any) -> health_pb2.HealthCheckResponse:
        """Return the current status."""
        if request.service not in self._serving:
            raise HealthNameUnknown(request.service, ", ".join(sorted(filter(None, self._serving))))
        return self._answer(request.service)

    async def Watch(
        self, request: health_pb2.HealthCheckRequest, context: Any
    ) -> AsyncIterator[health_pb2.HealthCheckResponse]:
        """Stream the current status and each change; an unknown name may become known later."""
        last_sent = None
        while True:
            changed = self._changed
            answer = self._answer(request.service)
            if answer != last_sent:
                yield answer
                last_sent = answer
            if self._stopping and not changed.is_set():  # The stop may have begun while the answer was sent.
                return
            await changed.wait()

    async def List(self, request: Any, context: Any) -> Any:
        """Return the status of every name."""
        statuses = {name: self._answer(name) for name in self._serving}
        return health_pb2.HealthListResponse(statuses=statuses)  # type: ignore[attr-defined]  # Not in the stubs.

    def _answer(self, name: str) -> health_pb2.HealthCheckResponse:
        serving = self._serving.get(name)
        if serving is None:
            return health_pb2.HealthCheckResponse(status=health_pb2.HealthCheckResponse.SERVICE_UNKNOWN)
        state = health_pb2.HealthCheckResponse.SERVING if serving else health_pb2.HealthCheckResponse.NOT_SERVING
        return health_pb2.HealthCheckResponse(status=state)
