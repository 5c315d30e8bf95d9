"""The gRPC servicers of recoveries and topology changes, and the forwarding of calls to the leader."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import replace
from typing import Any, Final

import grpc
from google.protobuf.message import Message
from google.rpc import error_details_pb2
from grpc_status import rpc_status
from primacy.consensus.v1.registry_pb2 import Policy
from primacy.recovery.v1 import node_report_pb2, node_report_pb2_grpc
from primacy.recovery.v1 import notification_pb2 as notification_pb
from primacy.recovery.v1 import notification_pb2_grpc as notification_pb_grpc
from primacy.recovery.v1 import policy_pb2 as policy_pb
from primacy.recovery.v1 import recovery_pb2 as pb
from primacy.recovery.v1 import recovery_pb2_grpc as pb_grpc
from primacy.recovery.v1 import topology_pb2 as topology_pb
from primacy.recovery.v1 import topology_pb2_grpc as topology_pb_grpc

from services.recovery.api.actions import list_actions
from services.recovery.clients.routers import RouterChecks
from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.requests.handlers import Requests
from services.recovery.core.model import errors
from services.recovery.core.model.change import ChangeRefused, NothingToChange
from services.recovery.core.model.plan import LossState
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState
from services.recovery.core.procedures.engine.machine import may_cancel
from services.recovery.core.rules.decision.attempts import Attempt, RecoveryFilter
from services.recovery.export.errors import ExportFailed, ExportUnknown
from services.recovery.integrations.notifications.targets import Target
from services.recovery.messages import convert, convert_requests
from services.shared.mapping import duration_from_proto, time_to_proto
from services.shared.narration.impact import require_confirmed
from services.shared.narration.plans import describe_acknowledgement, describe_cancellation, describe_goal_reached
from services.shared.registry.policy import values_of
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import (
    DependencyUnavailable,
    DomainError,
    EpochChanged,
    InvalidField,
    NotLeader,
    RecordChanged,
)
from services.shared.runtime.pacing import paced
from services.shared.runtime.rpc.forwarding import NEVER, Carry, Forwarded
from services.shared.runtime.rpc.paging import Place, page_of
from services.shared.runtime.rpc.requests import confirmed_of, key_from_request
from services.shared.runtime.rpc.status import ErrorRule, ErrorTable, rule_of, transport_message
from services.shared.runtime.security.callers import forwarded_caller
from services.shared.runtime.telemetry.trace_context import trace_metadata
from services.shared.topology.key import InstanceKey

SERVICE_NAME: Final = "primacy.recovery.v1.RecoveryService"
NOTIFICATION_SERVICE_NAME: Final = "primacy.recovery.v1.NotificationService"
ERROR_DOMAIN: Final = "recovery.primacy"


def _refusals(error: DomainError) -> tuple[Message, ...]:
    assert isinstance(error, errors.NoPromotionCandidate | errors.PlanRefused)
    violations = [
        error_details_pb2.PreconditionFailure.Violation(type="PROMOTION_CANDIDATE", subject=key, description=reason)
        for key, reason in sorted(error.refusals.items())
    ]
    return (error_details_pb2.PreconditionFailure(violations=violations),)


ERRORS: Final[ErrorTable] = {
    ChangeRefused: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "CHANGE_REFUSED"),
    RecordChanged: ErrorRule(grpc.StatusCode.ABORTED, "RECORD_CHANGED"),
    EpochChanged: ErrorRule(grpc.StatusCode.ABORTED, "EPOCH_CHANGED"),
    ExportFailed: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "EXPORT_FAILED"),
    ExportUnknown: ErrorRule(grpc.StatusCode.NOT_FOUND, "EXPORT_UNKNOWN"),
    errors.EventsExpired: ErrorRule(grpc.StatusCode.OUT_OF_RANGE, "EVENTS_EXPIRED"),
    errors.IncidentUnknown: ErrorRule(grpc.StatusCode.NOT_FOUND, "INCIDENT_UNKNOWN"),
    errors.RouterUnknown: ErrorRule(grpc.StatusCode.NOT_FOUND, "ROUTER_UNKNOWN"),
    errors.NoActionableFinding: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "NO_ACTIONABLE_FINDING"),
    errors.NoPromotionCandidate: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "NO_PROMOTION_CANDIDATE", _refusals),
    errors.PlanRefused: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "PLAN_REFUSED", _refusals),
    errors.DeclarationRefused: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "DECLARATION_REFUSED"),
    errors.WorkRefused: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "WORK_REFUSED"),
    errors.LossNotAccepted: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "LOSS_NOT_ACCEPTED"),
    errors.TooLateToCancel: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "TOO_LATE_TO_CANCEL"),
    errors.RecoveryOpen: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "RECOVERY_OPEN"),
    errors.AntiFlapping: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "ANTI_FLAPPING"),
    errors.RecoveryForbidden: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "RECOVERY_FORBIDDEN"),
    errors.ObserveOnly: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "POLICY"),
}


class NotificationServicer(notification_pb_grpc.NotificationServiceServicer):
    """Sends test messages."""

    def __init__(self, send_test: Callable[[], Awaitable[Sequence[tuple[Target, str]]]]) -> None:
        self._send_test = send_test

    async def SendTest(
        self, request: notification_pb.SendTestRequest, context: Any
    ) -> notification_pb.SendTestResponse:
        return notification_pb.SendTestResponse(
            results=[
                notification_pb.NotificationResult(
                    target=target.name, clusters=target.clusters, severity=target.severity.name.lower(), error=problem
                )
                for target, problem in await self._send_test()
            ]
        )


class NodeReportServicer(node_report_pb2_grpc.NodeReportServiceServicer):
    """Serves the evidence of this node to the other nodes."""

    def __init__(self, report: Callable[[], node_report_pb2.NodeReport], routers: RouterChecks) -> None:
        self._report = report
        self._routers = routers

    async def CheckRouters(
        self, request: node_report_pb2.CheckRoutersRequest, context: Any
    ) -> node_report_pb2.CheckRoutersResponse:
        return await self._routers.check_here(request)

    async def DropRouter(
        self, request: node_report_pb2.DropRouterRequest, context: Any
    ) -> node_report_pb2.DropRouterResponse:
        return node_report_pb2.DropRouterResponse(was_known=await self._routers.drop_here(request.name))

    async def GetNodeReport(
        self, request: node_report_pb2.GetNodeReportRequest, context: Any
    ) -> node_report_pb2.GetNodeReportResponse:
        return node_report_pb2.GetNodeReportResponse(report=self._report())


class RecoveryServicer(pb_grpc.RecoveryServiceServicer):
    """Plans and runs recoveries."""

    def __init__(self, app: RecoveryApp) -> None:
        self._app = app

    async def Plan(self, request: pb.PlanRequest, context: Any) -> pb.PlanResponse:
        _name_primary(request, self._app.requests)
        given = convert_requests.fields_from_request(request, "instance")
        failed, kind, successor = given["instance"], given["kind"], given.get("successor")
        if kind is RecoveryKind.RECONCILE:
            durability = values_of(Policy(durability=request.durability)).get("durability")
            delay = duration_from_proto(request.degrade_after) if request.HasField("degrade_after") else None
            plan = await self._app.requests.durability.plan_durability(failed, durability, delay)
        elif kind is RecoveryKind.REJOIN and successor is None:
            return pb.PlanResponse(plan=await self._plan_rejoin(failed))
        else:
            plan = await self._app.requests.findings.plan(failed, kind, successor)
        return pb.PlanResponse(plan=convert.plan_to_proto(plan))

    async def StartRecovery(self, request: pb.StartRecoveryRequest, context: Any) -> pb.StartRecoveryResponse:
        given = convert_requests.fields_from_request(request, "instance")
        failed = given["instance"]
        timeout = convert_requests.timeout_from_proto(request)
        options = RecoveryOptions(catch_up_timeout=timeout, reason=given["reason"], skip_hooks=request.skip_hooks)
        if request.validate_only:
            self._app.node.require_lease()
            _, plan = await self._app.requests.findings.plan_for_finding(failed, options)
            return pb.StartRecoveryResponse(plan=convert.plan_to_proto(plan))
        expected = convert_requests.precondition_from_request(request)
        with self._noting("StartRecovery", given["owner"], instance=failed):
            recovery = await self._app.requests.findings.start(
                failed, given["request_id"], options, given["owner"], expected
            )
        return pb.StartRecoveryResponse(recovery=convert.recovery_to_proto(recovery))

    async def StartFailover(self, request: pb.StartFailoverRequest, context: Any) -> pb.StartFailoverResponse:
        kind = RecoveryKind.FORCED_TAKEOVER if request.successor else RecoveryKind.FORCED_FAILOVER
        return pb.StartFailoverResponse(**await self._start_on(request, kind))

    async def StartRejoin(self, request: pb.StartRejoinRequest, context: Any) -> pb.StartRejoinResponse:
        given = convert_requests.fields_from_request(request, "instance")
        instance, requests = given["instance"], self._app.requests
        expected = convert_requests.precondition_from_request(request)
        if request.validate_only:
            return pb.StartRejoinResponse(plan=await self._plan_rejoin(instance))
        try:
            with self._noting("StartRejoin", given["owner"], instance=instance):
                recovery = await requests.attachments.start_rejoin(
                    instance, given["request_id"], given["owner"], expected, given["reason"]
                )
        except errors.GoalReached as reached:
            return pb.StartRejoinResponse(plan=_plan_nothing(RecoveryKind.REJOIN, reached))
        return pb.StartRejoinResponse(recovery=convert.recovery_to_proto(recovery))

    async def _plan_rejoin(self, instance: InstanceKey) -> pb.Plan:
        try:
            return convert.plan_to_proto(await self._app.requests.attachments.plan_rejoin(instance))
        except errors.GoalReached as reached:
            return _plan_nothing(RecoveryKind.REJOIN, reached)

    async def StartRebuild(self, request: pb.StartRebuildRequest, context: Any) -> pb.StartRebuildResponse:
        given = convert_requests.fields_from_request(request, "instance")
        instance, requests = given["instance"], self._app.requests
        if request.validate_only:
            plan = await requests.attachments.plan_rebuild(
                instance, request.cluster, primary_donor=request.primary_donor
            )
            return pb.StartRebuildResponse(plan=convert.plan_to_proto(plan))
        expected = convert_requests.precondition_from_request(request)
        with self._noting("StartRebuild", given["owner"], instance=instance):
            recovery = await requests.attachments.start_rebuild(
                instance,
                request.cluster,
                given["request_id"],
                given["owner"],
                expected,
                primary_donor=request.primary_donor,
                reason=given["reason"],
            )
        return pb.StartRebuildResponse(recovery=convert.recovery_to_proto(recovery))

    async def StartSwitchover(self, request: pb.StartSwitchoverRequest, context: Any) -> pb.StartSwitchoverResponse:
        return pb.StartSwitchoverResponse(**await self._start_on(request, RecoveryKind.SWITCHOVER))

    async def _start_on(
        self, request: pb.StartFailoverRequest | pb.StartSwitchoverRequest, kind: RecoveryKind
    ) -> dict[str, Any]:
        given = convert_requests.fields_from_request(request, "cluster")
        cluster, options = request.cluster, convert_requests.options_from_request(request)
        expected = convert_requests.precondition_from_request(request)
        try:
            if request.validate_only:
                planned = await self._app.requests.promotions.plan_on(cluster, kind, options, expected)
                return {"plan": convert.plan_to_proto(planned)}
            with self._noting(type(request).__name__.removesuffix("Request"), given["owner"], cluster=cluster):
                recovery, plan = await self._app.requests.promotions.start_on(
                    cluster, kind, options, given["request_id"], given["owner"], expected
                )
        except errors.GoalReached as reached:
            return {"plan": _plan_nothing(kind, reached)}
        return {
            "recovery": convert.recovery_to_proto(recovery),
            "plan": convert.plan_to_proto(plan) if plan is not None else None,
        }

    @contextmanager
    def _noting(self, what: str, by: str, *, cluster: str = "", instance: InstanceKey | None = None) -> Iterator[None]:
        """Record a request that is refused; a referral to the leader is not a refusal."""
        try:
            yield
        except NotLeader, errors.GoalReached:
            raise
        except DomainError as refused:
            reason, now = rule_of(refused, ERRORS).reason, utc_now()
            self._app.note_refused(Attempt(cluster, instance, what, by, reason, str(refused), now, now))
            raise

    def _recovery_id(self, request: Message) -> str:
        return self._app.archive.full_id(convert_requests.fields_from_request(request, "recovery_id")["recovery_id"])

    async def CancelRecovery(self, request: pb.CancelRecoveryRequest, context: Any) -> pb.CancelRecoveryResponse:
        given = convert_requests.fields_from_request(request, "recovery_id")
        if request.validate_only:
            self._app.node.require_lease()
        else:
            self._app.node.require_lease()
        recovery = self._app.archive.recovery(self._recovery_id(request))
        message = convert.recovery_to_proto(recovery)
        if recovery.state is RecoveryState.CANCELLED:
            return pb.CancelRecoveryResponse(recovery=message, impact=describe_goal_reached("it was cancelled"))
        impact = describe_cancellation(message, has_begun_copy=recovery.begun_copy is not None)
        if not request.validate_only:
            require_confirmed(impact, confirmed_of(request))
            recovery = await self._app.requests.findings.cancel(recovery.recovery_id, given["owner"], given["reason"])
        elif not may_cancel(recovery):
            raise errors.TooLateToCancel(recovery.recovery_id, "it has ended, or cannot be rolled back")
        return pb.CancelRecoveryResponse(recovery=convert.recovery_to_proto(recovery), impact=impact)

    async def GetRecovery(self, request: pb.GetRecoveryRequest, context: Any) -> pb.GetRecoveryResponse:
        recovery_id = self._recovery_id(request)
        await self._app.archive.arrived(recovery_id)
        return pb.GetRecoveryResponse(recovery=convert.recovery_to_proto(self._app.archive.recovery(recovery_id)))

    async def ListRecoveries(self, request: pb.ListRecoveriesRequest, context: Any) -> pb.ListRecoveriesResponse:
        matches = self._app.archive.select(convert_requests.wanted_from_proto(request))
        page, following = page_of(matches, _newest_first, request.page_size, request.page_token)
        corrected = paced(self._app.archive.correct_all(page))
        recoveries = [convert.recovery_in_view(recovery, request.view) async for recovery in corrected]
        return pb.ListRecoveriesResponse(recoveries=recoveries, next_page_token=following)

    async def WatchRecovery(
        self, request: pb.WatchRecoveryRequest, context: Any
    ) -> AsyncIterator[pb.WatchRecoveryResponse]:
        recovery_id = self._recovery_id(request)
        sent, is_full = None, request.view == pb.RECOVERY_VIEW_FULL
        async for revision, recovery in self._app.archive.watch(recovery_id):
            if recovery is None:
                yield pb.WatchRecoveryResponse(revision=revision)
                continue
            message = convert.recovery_in_view(recovery, request.view)
            # A recovery ends before its record is closed, and clients take the last message for the result.
            is_due = is_full or message != sent or message.HasField("end_time")
            yield pb.WatchRecoveryResponse(revision=revision, recovery=message if is_due else None)
            sent = message

    async def ListBlockers(self, request: pb.ListBlockersRequest, context: Any) -> pb.ListBlockersResponse:
        self._refer_to_leader(context)
        blocked = self._app.blocked(request.cluster)
        if request.view != pb.BLOCKER_VIEW_FULL:
            blocked = [replace(finding, gates=()) for finding in blocked]
        return pb.ListBlockersResponse(
            blocked=[convert.blocked_to_proto(blocked_finding) for blocked_finding in blocked]
        )

    async def ListAttempts(self, request: pb.ListAttemptsRequest, context: Any) -> pb.ListAttemptsResponse:
        self._refer_to_leader(context)
        matches = self._app.attempts_at(request.cluster)
        page, following = page_of(matches, convert_requests.attempt_place, request.page_size, request.page_token)
        attempts = [convert.attempt_to_proto(attempt) for attempt in page]
        since = time_to_proto(self._app.start_time)
        return pb.ListAttemptsResponse(attempts=attempts, next_page_token=following, since_time=since)

    async def GetEpoch(self, request: pb.GetEpochRequest, context: Any) -> pb.GetEpochResponse:
        self._refer_to_leader(context)
        self._app.node.require_clusters()
        return pb.GetEpochResponse(epoch=self._app.requests.promotions.epoch_of(request.cluster))

    def _refer_to_leader(self, context: Any) -> None:
        """Raise `NotLeader` on a follower, whose blockers and directory may differ from the leader's."""
        leader = self._app.node.state.leadership
        if leader.recovery_endpoint and not leader.local and NEVER not in tuple(context.invocation_metadata() or ()):
            raise NotLeader(leader.leader, leader.recovery_endpoint)

    async def Acknowledge(self, request: policy_pb.AcknowledgeRequest, context: Any) -> policy_pb.AcknowledgeResponse:
        by, which = convert_requests.which_from_request(request)
        which = replace(which, recovery_id=self._app.archive.full_id(which.recovery_id))
        if which.recovery_id and request.validate_only:
            self._app.archive.recovery(which.recovery_id)  # It raises `RecoveryUnknown`.
        selected = [
            recovery
            for recovery in self._app.archive.recoveries(RecoveryFilter(cluster=which.cluster_id, unacknowledged=True))
            if which.recovery_id in ("", recovery.recovery_id) and which.failed in (None, recovery.failed)
        ]
        # Converting a whole journal would block the event loop, which renews the lease.
        lossy = [
            recovery for recovery in selected if recovery.loss and recovery.loss.state is not LossState.PROVEN_NONE
        ]
        messages = [convert.recovery_in_view(recovery, pb.RECOVERY_VIEW_BASIC) for recovery in lossy or selected[:1]]
        impact = describe_acknowledgement(len(selected), messages)
        if request.validate_only:
            return policy_pb.AcknowledgeResponse(count=len(selected), impact=impact)
        require_confirmed(impact, confirmed_of(request))
        count = await self._app.operator_actions.acknowledge(by.owner, by.reason, which)
        return policy_pb.AcknowledgeResponse(count=count, impact=impact)

    async def ListActions(self, request: pb.ListActionsRequest, context: Any) -> pb.ListActionsResponse:
        instance = convert_requests.fields_from_request(request).get("instance")
        recovery = self._app.archive.recovery(self._recovery_id(request)) if request.recovery_id else None
        return list_actions(self._app.node, request.cluster, instance, recovery)

    async def GetPolicy(self, request: policy_pb.GetPolicyRequest, context: Any) -> policy_pb.GetPolicyResponse:
        instance = key_from_request(request.instance, "instance") if request.instance else None
        standing = self._app.operator_actions.standing(request.cluster, instance)
        response, node = convert.standing_to_proto(standing), self._app.node
        response.unreleased.update(node.policies.unreleased if node.state.leadership.local else {})
        return response


def _name_primary(request: pb.PlanRequest | topology_pb.ConfigureServersRequest, requests: Requests) -> None:
    """Replace the cluster in a request with its primary."""
    if request.cluster:
        if request.instance:
            raise InvalidField("cluster", "is given together with `instance`; give one of them")
        request.instance, request.cluster = str(requests.promotions.primary_key(request.cluster)), ""


def _plan_nothing(kind: RecoveryKind, reached: errors.GoalReached) -> pb.Plan:
    return pb.Plan(
        kind=convert.kind_to_proto(kind), instance=reached.instance, impact=describe_goal_reached(reached.state)
    )


def _newest_first(recovery: Recovery) -> Place:
    began = recovery.start_time
    return -int(began.timestamp() * 1e6) if began is not None else 0, recovery.recovery_id


TOPOLOGY_SERVICE_NAME: Final = "primacy.recovery.v1.TopologyService"


def topology_servicer(requests: Requests) -> topology_pb_grpc.TopologyServiceServicer:
    """Return the servicer that plans and runs topology changes."""

    def method_of(name: str) -> Callable[[Any, Any, Any], Awaitable[Any]]:
        response = getattr(topology_pb, f"{name}Response")

        async def method(_: Any, message: Any, context: Any) -> Any:
            if isinstance(message, topology_pb.ConfigureServersRequest):
                _name_primary(message, requests)
            if isinstance(message, topology_pb.EnableClusterGtidRequest):
                request = convert_requests.gtid_request_from_proto(message, requests.promotions.primary_key)
            else:
                request = convert_requests.change_request_from_proto(message)
            if message.validate_only:
                return response(change=convert.change_plan_to_proto(await requests.changes.plan_change(request)))
            try:
                recovery = await requests.changes.change(request, convert_requests.precondition_from_request(message))
            except NothingToChange as reached:
                change = convert.change_plan_to_proto(reached.plan)
                change.state = change.STATE_SUCCEEDED
                return response(change=change)
            return response(change=convert.change_to_proto(recovery))

        return method

    methods = {
        name: method_of(name) for name in topology_pb.DESCRIPTOR.services_by_name["TopologyService"].methods_by_name
    }
    servicer: topology_pb_grpc.TopologyServiceServicer = type(
        "TopologyServicer", (topology_pb_grpc.TopologyServiceServicer,), methods
    )()
    return servicer


FORWARD_WITHIN_S: Final = 600.0
"""Timeout of a call without a deadline: a topology change returns only when it has ended."""


def carrying(open_channel: Callable[[str], grpc.aio.Channel]) -> Carry:
    """Return the function that forwards calls to the leader. They are rare, so each one opens its own channel."""

    async def carry(method: str, request: bytes, within_s: float, leader: NotLeader) -> bytes:
        if not leader.endpoint:
            raise leader
        async with open_channel(leader.endpoint) as channel:
            call: Any = channel.unary_unary(method)
            try:
                answer: bytes = await call(
                    request, timeout=within_s, metadata=(NEVER, *forwarded_caller(), *trace_metadata())
                )
                return answer
            except grpc.aio.AioRpcError as error:
                status = rpc_status.from_call(error)  # type: ignore[arg-type]  # AioRpcError has what it needs.
                if status is None:
                    where = f"recovery of {leader.leader} at {leader.endpoint}"
                    raise DependencyUnavailable(where, transport_message(error)) from None
                raise Forwarded(status) from None

    return carry
