"""Physical copies of a server: MySQL's clone, and the rebuild hook with which MariaDB is copied."""

import asyncio
from typing import Any, Final, Protocol

import grpc
from primacy.recovery.v1 import hook_pb2, hook_pb2_grpc

from services.recovery.core.model.operations import Operation
from services.recovery.core.model.recovery import Recovery
from services.shared.topology.key import InstanceKey
from tests.simulation.model.data import Data
from tests.simulation.model.server import Server
from tests.simulation.model.session import Session
from tests.simulation.model.world import World

_RESTART_S: Final = 0.5


class Witness(Protocol):
    """Sees each change by primacy at the moment when it takes effect."""

    def before_sending(self, host: str, key: InstanceKey, token: int, statement: str) -> None: ...

    def before_operation(self, session: Session, operation: Operation, recovery: Recovery | None) -> None: ...

    def before_copy(self, server: Server, copy: Data) -> None: ...


async def copy_data(
    server: Server, donor_key: InstanceKey, witness: Witness, *, binds_all: bool = False, session: Session | None = None
) -> str:
    """Replace all data of a server with that of a donor, and restart it read-only; return why that failed, if it did.

    A copy that fails leaves the server without data.

    Args:
        binds_all: It restarts with `tx_read_only`, too.
        session: That of a clone, which ends if this session or its statement is killed; None for a hook.
    """
    world, donor = server.world, server.world.server_at(donor_key)
    if donor is None or not donor.runs or not server.runs or not world.is_open(server.host, donor.host):
        return "the donor or the server does not respond"
    old, processes = server.data, (server.process_id, donor.process_id)
    witness.before_copy(server, donor.data)
    server.is_clone_killed = False

    def is_broken() -> bool:
        is_linked = server.running and donor.running and world.is_open(server.host, donor.host)
        is_killed = session is not None and (session.is_killed or server.is_clone_killed)
        return not is_linked or is_killed or processes != (server.process_id, donor.process_id)

    has_failed = await world.until(is_broken, world.copy_s)
    was_running = server.running
    server.copies.append(not has_failed)
    server.kill()
    server.data = server.blank_data() if has_failed else donor.data.clone(old.server_uuid)
    server.data.server_uuid, server.data.persisted = old.server_uuid, old.persisted
    server.data.channel_history, server.has_lost_data = [(0.0, None)], has_failed
    if was_running:
        await asyncio.sleep(_RESTART_S)
        server.start()
        server.variables.read_only, server.variables.tx_read_only = True, binds_all
    return "the copy was interrupted" if has_failed else ""


class RebuildHook(hook_pb2_grpc.HookServiceServicer):
    """Copies the donor that an event names. Other events only appear in the timeline.

    It starts MariaDB with `tx_read_only`, as the example hook does, unless it `is_careless`.
    """

    def __init__(self, world: World, witness: Witness, *, is_careless: bool) -> None:
        self._is_careless = is_careless
        self._world = world
        self._witness = witness

    async def RunHook(self, request: hook_pb2.RunHookRequest, context: Any) -> hook_pb2.RunHookResponse:
        if not request.event.donor:
            self._world.note(f"  hook: {request.event.successor} replaces {request.event.instance}")
            return hook_pb2.RunHookResponse()
        server = self._world.server_at(InstanceKey.parse(request.event.instance))
        assert server is not None
        self._world.operations[server.host].append(f"hook: copy of {request.event.donor}")
        donor, binds_all = InstanceKey.parse(request.event.donor), server.release.mariadb and not self._is_careless
        copying = self._world.spawn(copy_data(server, donor, self._witness, binds_all=binds_all))
        if problem := await asyncio.shield(copying):
            await context.abort(grpc.StatusCode.INTERNAL, problem)
        return hook_pb2.RunHookResponse()
