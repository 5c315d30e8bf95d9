"""Connects everything above the loop of a member: the use cases, their servicers, and the background tasks."""

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, Final

import grpc
from primacy.consensus.v1 import (
    access_pb2_grpc,
    audit_pb2_grpc,
    consensus_pb2_grpc,
    journal_pb2_grpc,
    lease_pb2_grpc,
    primary_pb2_grpc,
    registry_pb2_grpc,
    state_pb2_grpc,
)
from primacy.consensus.v1.state_pb2 import AddAuditRecordsRequest

from services.consensus.api.access_server import AccessServicer
from services.consensus.api.group_server import GroupServicer
from services.consensus.api.journal_server import AuditServicer, JournalServicer
from services.consensus.api.lease_server import LeaseServicer
from services.consensus.api.primary_server import PrimaryServicer
from services.consensus.api.registry_server import KnownServers, RegistryServicer
from services.consensus.api.state_server import StateServicer
from services.consensus.app import ConsensusApp, MemberIdentity
from services.consensus.background_tasks import BackgroundTasks
from services.consensus.core.raft.status import Unreached
from services.consensus.core.raft.transfer import TransferPolicy
from services.consensus.core.state.group import PeerInfo
from services.consensus.group_changes import GroupChanges
from services.consensus.lease_holders import LeaseHolders, Readiness
from services.consensus.member_loop import MemberLoop
from services.consensus.member_trust import MemberTrust
from services.consensus.server import DOMAIN, ERRORS, FORWARDED_SERVICES, SERVICES
from services.consensus.settings import ConsensusSettings, nanoseconds
from services.shared.runtime.clock import boot_id, boottime_ns, wall_clock_ms
from services.shared.runtime.errors import NotLeader
from services.shared.runtime.rpc.assembly import Api, OpenChannel
from services.shared.runtime.rpc.audit_trail import Send
from services.shared.runtime.rpc.forwarding import Carry, ForwardInterceptor
from services.shared.runtime.rpc.timestamps import ClockInterceptor

_ADD_RECORDS: Final = "/primacy.consensus.v1.StateService/AddAuditRecords"

Forward = Callable[[str, bytes, float], Awaitable[bytes]]
"""Calls a method on the leader: takes its full name, the request, and a timeout in seconds; returns the response.
Raises `Forwarded`, `NoLeader` or `OutcomeUnknown`."""


@dataclass(frozen=True, slots=True)
class ConsensusPorts:
    """The replicated log of a member, and its connections to the others.

    Attributes:
        loop: Orders and applies commands; its owner starts and stops it.
        read_index: Asks the leader for the index of a linearizable read, with a timeout in seconds; raises `NoLeader`.
        unreached: Returns the members without a connection to this one.
        peer_infos: Returns what each member reported in its newest handshake, this one included.
        open_channel: For discovery on this node.
        trust: That of the member's listeners, which their owner keeps up to date; None = it has none.
    """

    loop: MemberLoop
    identity: MemberIdentity
    forward: Forward
    read_index: Callable[[float], Awaitable[int]]
    unreached: Callable[[], Mapping[int, Unreached]]
    peer_infos: Callable[[], Mapping[int, PeerInfo]]
    open_channel: OpenChannel
    trust: MemberTrust | None = None


@dataclass(frozen=True, slots=True)
class ConsensusService:
    """The assembled service.

    Attributes:
        add_forwarded_servicers: Registers the servicers that other members may call by forwarding.
        add_audit_records: Writes records to the audit log of the group, through the leader.
        run: Runs the background tasks until cancelled.
    """

    api: Api
    app: ConsensusApp
    changes: GroupChanges
    holders: LeaseHolders
    add_forwarded_servicers: Callable[[grpc.aio.Server], None]
    add_audit_records: Send
    run: Callable[[], Coroutine[Any, Any, None]]


def assemble(settings: ConsensusSettings, ports: ConsensusPorts) -> ConsensusService:
    """Return the service, which does not run yet; call it in the event loop that will run it."""
    commit_s, drain_s = settings.commit_timeout.total_seconds(), settings.transfer_drain.total_seconds()
    app = ConsensusApp(
        ports.loop,
        ports.identity,
        commit_s=commit_s,
        max_group_version=settings.max_group_version,
        read_index=ports.read_index,
        unreached=ports.unreached,
    )
    changes = GroupChanges(app, ports.peer_infos, drain_s=drain_s)
    holders = LeaseHolders(app, ttl_s=settings.session_ttl.total_seconds())
    readiness = Readiness(nanoseconds(settings.readiness_grace), boottime_ns())
    background = BackgroundTasks(
        app,
        holders,
        changes,
        readiness,
        TransferPolicy(nanoseconds(settings.preference_stable)),
        ports.peer_infos,
        wall_clock_ms,
        auto_promote=settings.auto_promote,
        version_stable_ns=nanoseconds(settings.version_stable),
    )
    audit, servers = AuditServicer(app), KnownServers(settings.discovery_endpoint, ports.open_channel)
    trust = ports.trust or MemberTrust(settings, ports.loop)
    group = GroupServicer(app, changes, settings.configuration(), trust.of_api.expiring)

    def add_forwarded_servicers(server: grpc.aio.Server) -> None:
        consensus_pb2_grpc.add_GroupServiceServicer_to_server(group, server)
        registry = RegistryServicer(app, servers)  # type: ignore[abstract]  # It adds most methods when it begins.
        registry_pb2_grpc.add_RegistryServiceServicer_to_server(registry, server)
        primary_pb2_grpc.add_PrimaryServiceServicer_to_server(PrimaryServicer(app, servers), server)
        state_pb2_grpc.add_StateServiceServicer_to_server(StateServicer(app, registry, audit, trust), server)
        access_pb2_grpc.add_AccessServiceServicer_to_server(AccessServicer(app, trust), server)
        journal_pb2_grpc.add_JournalServiceServicer_to_server(JournalServicer(app), server)
        audit_pb2_grpc.add_AuditServiceServicer_to_server(audit, server)

    def add_servicers(server: grpc.aio.Server) -> None:
        add_forwarded_servicers(server)
        lease_pb2_grpc.add_LeaseServiceServicer_to_server(LeaseServicer(holders, readiness, boot_id()), server)

    async def add_audit_records(request: AddAuditRecordsRequest) -> None:
        try:
            await audit.add(request.records)
        except NotLeader:
            await ports.forward(_ADD_RECORDS, request.SerializeToString(), commit_s)

    forwarding = ForwardInterceptor(carrying(ports.forward), max(commit_s, 2 * drain_s), FORWARDED_SERVICES)
    api = Api(DOMAIN, ERRORS, SERVICES, add_servicers, [ClockInterceptor(uses_wall_clock=True), forwarding])
    return ConsensusService(api, app, changes, holders, add_forwarded_servicers, add_audit_records, background.run)


def carrying(forward: Forward) -> Carry:
    """Return the function that forwards refused calls. The group's state names the leader, not the refusal."""
    return lambda method, request, within_s, _: forward(method, request, within_s)
