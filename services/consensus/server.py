"""The public API: its services, the gRPC status of each domain error, the listener, and its health."""

from collections.abc import Sequence
from functools import partial
from typing import Final

import grpc
from google.protobuf.message import Message

from services.consensus.api.registry_server import replaced_item
from services.consensus.app import ConsensusApp
from services.consensus.core import errors
from services.consensus.settings import ConsensusSettings
from services.consensus.transport.handshake import MemberRemoved, PeerRefused, StoreForgotten, VersionMismatch
from services.shared.runtime.clock import until_tick_s
from services.shared.runtime.errors import EpochChanged, InvalidField, NoLeader, RecordChanged
from services.shared.runtime.rpc.assembly import Api
from services.shared.runtime.rpc.audit_trail import Send
from services.shared.runtime.rpc.grpc_server import GrpcServer
from services.shared.runtime.rpc.health_server import LEADER_HEALTH
from services.shared.runtime.rpc.status import COMMON_ERRORS, ErrorRule, ErrorTable
from services.shared.runtime.rpc.trust_source import TrustSource

_REGISTRY: Final = "/primacy.consensus.v1.RegistryService/"


def replaced_by(app: ConsensusApp, method: str, request: Message) -> Message | None:
    """Return what a call would replace or delete, None = nothing; may raise `InvalidField`."""
    return replaced_item(app, method.removeprefix(_REGISTRY), request) if method.startswith(_REGISTRY) else None


DOMAIN: Final = "consensus.primacy"
"""`ErrorInfo.domain` of this service's errors."""
SERVICES: Final = tuple(
    f"primacy.consensus.v1.{name}"
    for name in (
        "PrimaryService",
        "GroupService",
        "RegistryService",
        "AccessService",
        "AuditService",
        "LeaseService",
        "JournalService",
        "StateService",
    )
)
FORWARDED_SERVICES: Final = frozenset(SERVICES) - {"primacy.consensus.v1.LeaseService"}
"""Services whose calls a follower may forward to the leader (P4). Leases are granted only on the leader's node (F1)."""
_RETRY: Final = COMMON_ERRORS[NoLeader].details
_BAD_REQUEST: Final = COMMON_ERRORS[InvalidField].details
ERRORS: Final[ErrorTable] = {
    errors.LeaseHeld: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "LEASE_HELD"),
    errors.RecoveryOpen: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "RECOVERY_OPEN"),
    errors.AntiFlapping: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "ANTI_FLAPPING"),
    errors.RecoveryClosed: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "RECOVERY_CLOSED"),
    errors.StepEnded: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "STEP_ENDED"),
    errors.TooManyStops: ErrorRule(grpc.StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_STOPS"),
    errors.HoldOpen: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "HOLD_OPEN"),
    errors.Downtimed: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "DOWNTIMED"),
    errors.RecoveriesDisabled: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "RECOVERIES_DISABLED"),
    errors.Paused: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "PAUSED"),
    RecordChanged: ErrorRule(grpc.StatusCode.ABORTED, "RECORD_CHANGED"),
    EpochChanged: ErrorRule(grpc.StatusCode.ABORTED, "EPOCH_CHANGED"),
    errors.PolicyChanged: ErrorRule(grpc.StatusCode.ABORTED, "POLICY_CHANGED"),
    errors.IndexNotApplied: ErrorRule(grpc.StatusCode.UNAVAILABLE, "INDEX_NOT_APPLIED", _RETRY),
    errors.Contradiction: ErrorRule(grpc.StatusCode.INVALID_ARGUMENT, "CONTRADICTION", _BAD_REQUEST),
    errors.ItemUnknown: ErrorRule(grpc.StatusCode.NOT_FOUND, "ITEM_UNKNOWN"),
    errors.ItemChanged: ErrorRule(grpc.StatusCode.ABORTED, "ITEM_CHANGED"),
    errors.MembersChanged: ErrorRule(grpc.StatusCode.ABORTED, "MEMBERS_CHANGED"),
    errors.KeyRefused: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "KEY_REFUSED"),
    errors.RegistryFull: ErrorRule(grpc.StatusCode.RESOURCE_EXHAUSTED, "REGISTRY_FULL"),
    errors.AliasTaken: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "ALIAS_TAKEN"),
    errors.Overloaded: ErrorRule(grpc.StatusCode.UNAVAILABLE, "OVERLOADED", _RETRY),
    errors.CommandTooLarge: ErrorRule(grpc.StatusCode.INVALID_ARGUMENT, "COMMAND_TOO_LARGE"),
    errors.OutcomeUnknown: ErrorRule(grpc.StatusCode.UNAVAILABLE, "OUTCOME_UNKNOWN", _RETRY),
    errors.ChangeBlocked: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "CHANGE_BLOCKED"),
    errors.TransferRefused: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "TRANSFER_REFUSED"),
    errors.VersionNotSupported: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "VERSION_NOT_SUPPORTED"),
    StoreForgotten: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "STORE_FORGOTTEN"),
    PeerRefused: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "PEER_REFUSED"),
    VersionMismatch: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "VERSION_NOT_SPOKEN"),
    MemberRemoved: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "MEMBER_REMOVED"),
}


_LOOK_S: Final = 0.5


class ApiServer:
    """The listener of the public API."""

    def __init__(
        self,
        settings: ConsensusSettings,
        app: ConsensusApp,
        api: Api,
        add_audit_records: Send,
        trust: TrustSource,
        interceptors: Sequence[grpc.aio.ServerInterceptor] = (),
    ) -> None:
        """Create the server in its event loop; `interceptors` run outside those of the API."""
        self._settings = settings
        self._app = app
        self._stopping = False
        self._server = GrpcServer(
            settings,
            api.domain,
            api.errors,
            api.services,
            interceptors=(*interceptors, *api.interceptors),
            trust=trust,
            audit=add_audit_records,
            replaced=partial(replaced_by, app),
            discovery_endpoint=settings.discovery_endpoint,
        )
        api.add_servicers(self._server.grpc)

    def listen(self) -> int:
        """Bind the listener and return its port; errors as in `GrpcServer.listen`."""
        return self._server.listen(self._settings.listen)

    async def start(self) -> None:
        await self._server.start()

    async def keep_health(self) -> None:
        """Update the health status until cancelled."""
        sent: tuple[bool, bool] | None = None
        signal = self._app.loop.view.changed
        while True:
            count = signal.count
            now = (False, False) if self._stopping else (self._app.is_serving(), self._leads())
            if now != sent:
                sent = now
                await self._server.set_all_serving(serving=now[0])
                await self._server.set_serving(LEADER_HEALTH, serving=now[1])
            await signal.wait_beyond(count, until_tick_s(_LOOK_S))

    async def stop_serving(self) -> None:
        """Report NOT_SERVING, so that clients move away; calls are still answered."""
        self._stopping = True
        await self._server.set_all_serving(serving=False)
        await self._server.set_serving(LEADER_HEALTH, serving=False)

    async def close_audit(self) -> None:
        """Replicate the records of calls that have ended, while this member can."""
        await self._server.close_audit()

    async def stop(self, grace_s: float) -> None:
        """Refuse new calls, and cancel running ones after the grace period."""
        await self._server.grpc.stop(grace_s)

    def _leads(self) -> bool:
        return self._app.loop.leads_with_lease() and self._app.loop.status().ready
