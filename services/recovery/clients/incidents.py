"""Reads and writes the incidents in the replicated state."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

import grpc
from primacy.consensus.v1 import state_pb2, state_pb2_grpc
from primacy.recovery.v1.incident_pb2 import Incident

from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.rpc.status import transport_message

_CALL_S: Final = 5.0
_REQUEST_BYTES: Final = 64 << 10


class StoredIncidents:
    """An `IncidentStore`. It keeps a copy, so a read transfers only what has changed since the last one."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._stub = state_pb2_grpc.StateServiceStub(channel)
        self._incidents: dict[str, Incident] = {}
        self._log_index = 0
        self._reading = asyncio.Lock()

    async def read(self, *, linearizable: bool = False) -> Mapping[str, Incident]:
        async with self._reading:
            while True:
                request = state_pb2.ReadIncidentsRequest(after_index=self._log_index, linearizable=linearizable)
                try:
                    response = await self._stub.ReadIncidents(request, timeout=_CALL_S)
                except grpc.aio.AioRpcError as error:
                    raise DependencyUnavailable("consensus", transport_message(error)) from None
                if not response.incidents:
                    self._incidents = {
                        key: self._incidents[key] for key in response.incident_ids if key in self._incidents
                    }
                    return dict(self._incidents)
                self._incidents |= {item.incident_id: Incident.FromString(item.data) for item in response.incidents}
                self._log_index = response.log_index

    async def write(self, term: int, incidents: Sequence[Incident]) -> None:
        waiting = list(incidents)
        while waiting:
            request = state_pb2.StoreIncidentsRequest(term=term)
            while waiting and request.ByteSize() < _REQUEST_BYTES:
                incident = waiting.pop()
                is_open = not incident.HasField("end_time")
                request.incidents.add(incident_id=incident.incident_id, open=is_open, data=incident.SerializeToString())
            try:
                await self._stub.StoreIncidents(request, timeout=_CALL_S)
            except grpc.aio.AioRpcError as error:
                raise DependencyUnavailable("consensus", transport_message(error)) from None
