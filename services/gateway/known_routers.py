"""Stores the routers that follow this gateway in the group, so that no restart of the nodes hides their silence."""

import asyncio
import logging
from typing import Final, NoReturn

import grpc
from primacy.consensus.v1 import state_pb2, state_pb2_grpc

from services.gateway.directory import DirectoryFollower
from services.gateway.routers import Routers
from services.shared.runtime.rpc.grpc_client import end_if_cancelled
from services.shared.runtime.system import new_uuid

log = logging.getLogger(__name__)

_INTERVAL_S: Final = 2.0
_TIMEOUT_S: Final = 5.0


async def store_routers(routers: Routers, directory: DirectoryFollower, consensus: grpc.aio.Channel) -> NoReturn:
    """Store each router that is new or has other routes, until cancelled."""
    state = state_pb2_grpc.StateServiceStub(consensus)
    while True:
        await asyncio.sleep(_INTERVAL_S)
        if directory.problem:
            continue
        for router, item in routers.unsaved():
            request = state_pb2.SetKnownRouterRequest(request_id=str(new_uuid()), owner="gateway", known_router=item)
            try:
                await state.SetKnownRouter(request, timeout=_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                end_if_cancelled()
                log.debug("consensus.unavailable", extra={"problem": error.details()})
            else:
                router.saved = item
