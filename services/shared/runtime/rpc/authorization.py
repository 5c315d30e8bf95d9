"""Refuses calls for which the caller does not have the role.

The role may be limited to some clusters: then a call must name what it changes, and all of that must belong to them.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Final

import grpc
from primacy.discovery.v1 import discovery_pb2, discovery_pb2_grpc
from primacy.recovery.v1 import recovery_pb2

from services.shared.runtime.clock import monotonic_s, wall_now
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.errors import DomainError
from services.shared.runtime.rpc.grpc_client import open_channel
from services.shared.runtime.rpc.interceptors import HandlerInterceptor, behaviour_name
from services.shared.runtime.rpc.requests import SERVER_FIELDS, key_from_request
from services.shared.runtime.rpc.status import shown
from services.shared.runtime.rpc.trust_source import TrustSource
from services.shared.runtime.security.callers import (
    FORWARDED_CALLER,
    PRESENTED_CALLER,
    Caller,
    CallerCredentials,
    bearer_token_of,
    current_caller,
    set_caller,
)
from services.shared.runtime.security.identification import UNKNOWN, address_of, identity_of_caller, service_user
from services.shared.runtime.security.roles import REQUIRED, Role, is_public, role_of_callers
from services.shared.runtime.security.trust import CertificateRefused, TrustOutdated
from services.shared.wording import quoted

log = logging.getLogger(__name__)

_RECHECK_S: Final = 1.0
"""How long a stream may outlast its token."""


@dataclass
class RoleMissing(DomainError):
    """The caller does not have the role that a public method needs."""

    caller: str
    method: str
    role: str
    required: str

    def __str__(self) -> str:
        role = "none" if self.role == Role.REFUSED.word else self.role
        name = self.method.rpartition("/")[2]
        return f"{name} needs the role {self.required}, and {self.caller} has {role}: {self._remedy()}"

    def _remedy(self) -> str:
        if self.caller == UNKNOWN.name:
            return "the kernel reports no user for this connection; connect to the port of the service itself"
        if self.required == Role.NODE.word:
            return "only the certificate of a node has it"
        role = quoted(self.required)
        cure = f"use a token, or ask an admin to run `primacy access role set {quoted(self.caller)} {role}`"
        if self.caller.startswith("token:"):
            return f"use a token of `primacy access token create NAME --role {role}`"
        return f"run it as their user (sudo -u {service_user()}), {cure}" if self.caller.startswith("unix:") else cure


@dataclass
class NotPublic(DomainError):
    """The method does not exist for this caller. The message helps to find a node that has the wrong identity."""

    caller: str
    role: str

    def __str__(self) -> str:
        return f"there is no such method for {self.caller}, which has the role {self.role}"


def credentials_of(context: Any) -> CallerCredentials:
    """Return the credentials of the direct sender of the running call."""
    metadata = dict(context.invocation_metadata() or ())
    return CallerCredentials(
        identity_of_caller(),
        address_of(context.peer()),
        bearer_token_of(context),
        metadata.get(FORWARDED_CALLER, b""),
    )


class AuthorizationInterceptor(HandlerInterceptor):
    """Checks the role of the identified caller, and sets `current_caller`."""

    def __init__(self, source: TrustSource) -> None:
        self._source = source

    def wrap(self, handler: Any, method: str) -> Any:
        name = behaviour_name(handler)
        behaviour = getattr(handler, name)

        async def single(request: Any, context: Any) -> Any:
            self._admit(method, self._credentials(context))
            return await behaviour(request, context)

        async def streaming(request: Any, context: Any) -> AsyncIterator[Any]:
            credentials = self._credentials(context)
            self._admit(method, credentials)
            requests = self._while_admitted(method, credentials, request) if handler.request_streaming else request
            async for response in self._while_admitted(method, credentials, behaviour(requests, context)):
                yield response

        return handler._replace(**{name: streaming if handler.response_streaming else single})

    def _credentials(self, context: Any) -> CallerCredentials:
        credentials = credentials_of(context)
        # Each relay appends the credentials of its client, so a value is valid only if the next one names a node.
        for key, value in reversed(tuple(context.invocation_metadata() or ())):
            if key == PRESENTED_CALLER:
                credentials = self._presented(credentials, value)
        return credentials

    def _presented(self, credentials: CallerCredentials, presented: bytes) -> CallerCredentials:
        """Return the credentials that a gateway or relay forwards; raise `RoleMissing` unless the sender is a node."""
        sender = self._authenticated(credentials)
        if sender.role is not Role.NODE:
            set_caller(sender)
            raise RoleMissing(sender.name, "a call for another caller", sender.role.word, Role.NODE.word)
        return CallerCredentials.parse(presented)

    def _authenticated(self, credentials: CallerCredentials) -> Caller:
        """Return the caller, or raise the errors of `Trust.caller_of`; the audit record then names the sender."""
        trust, now = self._source.trust(), wall_now()
        try:
            return trust.caller_of(credentials, now)
        except DomainError as error:
            set_caller(trust.sender_of(credentials, now))
            if isinstance(error, CertificateRefused):
                log.warning("certificate.refused", extra={"address": credentials.address, "problem": shown(str(error))})
            raise

    def _admit(self, method: str, credentials: CallerCredentials) -> None:
        caller = self._caller(method, credentials)
        set_caller(caller)
        if credentials.forwarded and caller.role is Role.NODE:
            set_caller(Caller.parse(credentials.forwarded))

    def _caller(self, method: str, credentials: CallerCredentials) -> Caller:
        """Return the caller if it may call the method for any cluster; `ClusterLimits` checks which ones."""
        caller = self._authenticated(credentials)
        required = role_of_callers(method)
        limited = required is Role.OPERATOR and caller.role is Role.VIEWER and caller.clusters
        if required is None or not (caller.role.includes(required) or limited):
            set_caller(caller)  # Refused calls are recorded, too.
            log.warning("call.refused", extra={"caller": caller.name, "method": method, "role": caller.role.word})
            if required is None or not is_public(method):
                raise NotPublic(caller.name, caller.role.word)
            raise RoleMissing(caller.name, method, caller.role.word, required.word)
        if (
            REQUIRED[method] > Role.VIEWER
            and not self._source.current
            and not self._source.trust().is_own(credentials.identity)
        ):
            set_caller(caller)
            raise TrustOutdated
        if caller.expiring is not None:
            self._source.expiring.note_use(caller.expiring, credentials.host, wall_now())
        return caller

    async def _while_admitted[T](
        self, method: str, credentials: CallerCredentials, messages: AsyncIterator[T]
    ) -> AsyncIterator[T]:
        """Forward the messages of a stream, which may last for months, and check the caller after each change."""
        checked, check_at = None, 0.0
        async for message in messages:
            if (trust := self._source.trust()) is not checked or monotonic_s() >= check_at:
                self._caller(method, credentials)
                checked, check_at = trust, monotonic_s() + _RECHECK_S
            yield message


_DISCOVERY_TIMEOUT_S: Final = 2.0
_NAMING_TARGETS: Final = frozenset(
    {
        *("StartRecovery", "StartFailover", "StartSwitchover", "StartRejoin", "Acknowledge"),
        *("BeginDowntime", "EndDowntime", "SetPromotionRule", "DeletePromotionRule", "SetTag", "DeleteTag"),
        *("SetSite", "DeleteSite", "PauseCluster", "ResumeCluster", "AdoptPrimary", "SetPartner"),
        *("ConfirmData", "AcceptUpstream", "RemoveUpstream", "ForceWrites"),
        *("Drain", "Undrain", "Roll", "CancelRoll", "RetireServer", "SetDrill", "Verify"),
    }
)
"""Methods whose requests name all that they change; so do those of `TopologyService`."""
_TOPOLOGY: Final = "/primacy.recovery.v1.TopologyService/"
_CANCEL: Final = "/primacy.recovery.v1.RecoveryService/CancelRecovery"
_ACKNOWLEDGE: Final = "/primacy.recovery.v1.RecoveryService/Acknowledge"
_GET_RECOVERY: Final = "/primacy.recovery.v1.RecoveryService/GetRecovery"
_CLUSTER_FIELDS: Final = frozenset({"cluster", "cluster_id"})
_WITHOUT_CLUSTER: Final = frozenset({"all", "recovery_id"})
"""Fields from which the cluster cannot be determined."""


@dataclass
class ClusterNotAllowed(DomainError):
    """An operator who is limited to some clusters requested a change that affects, or may affect, another one.

    Attributes:
        clusters: Patterns on the aliases of the clusters that it may change.
        problem: Why the call is not limited to them.
    """

    caller: str
    clusters: str
    problem: str

    def __str__(self) -> str:
        return f"{self.caller} is an operator of the clusters {self.clusters} only, and {self.problem}"


def is_limited_to_clusters(method: str) -> bool:
    """Return whether an operator of some clusters may call a method for them."""
    return method.startswith(_TOPOLOGY) or method == _CANCEL or method.rpartition("/")[2] in _NAMING_TARGETS


def named_by(method: str, request: Any) -> tuple[str, ...]:
    """Return the clusters and servers that a request names, for `GetCluster`; none if it may change others."""
    if not is_limited_to_clusters(method):
        return ()
    given = {field.name for field, _ in request.ListFields()}
    is_unbounded = method.endswith(("/Drain", "/Undrain")) and given.isdisjoint(("instance", "cluster"))
    if is_unbounded or not given.isdisjoint(_WITHOUT_CLUSTER):  # A host or a site has servers of any cluster.
        return ()
    return tuple(_named_in(request))


def _named_in(message: Any) -> Iterator[str]:
    for field, content in message.ListFields():
        for value in content if field.is_repeated else (content,):
            if field.name in SERVER_FIELDS:
                yield str(key_from_request(value, field.name))
            elif field.name in _CLUSTER_FIELDS:
                yield value


class ClusterLimits(grpc.aio.ServerInterceptor):
    """Limits operators to their clusters, which it gets from the discovery service of this node.

    Comes after the interceptors that know the caller and that decode the request.
    """

    def __init__(self, discovery_endpoint: str, settings: ServiceSettings) -> None:
        """Create a client, which connects when needed; without an endpoint, such operators may change nothing."""
        self._endpoint = discovery_endpoint
        self._settings = settings

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Wrap the handler of a call; methods for operators have no streams."""
        handler = await continuation(handler_call_details)
        method = str(handler_call_details.method)
        if handler is None or handler.unary_unary is None or REQUIRED.get(method) is not Role.OPERATOR:
            return handler
        behaviour = handler.unary_unary

        async def call(request: Any, context: Any) -> Any:
            caller = current_caller()
            if caller.clusters and caller.role < Role.OPERATOR:
                names = named_by(method, request)
                if method in (_CANCEL, _ACKNOWLEDGE) and request.recovery_id:
                    details = type(handler_call_details)(_GET_RECOVERY, ())  # type: ignore[call-arg]
                    wanted = recovery_pb2.GetRecoveryRequest(recovery_id=request.recovery_id)
                    known = await (await continuation(details)).unary_unary(wanted, context)
                    names = (known.recovery.cluster_id,)
                await self.check(caller, method, names)
            return await behaviour(request, context)

        return handler._replace(unary_unary=call)

    async def check(self, caller: Caller, method: str, names: tuple[str, ...]) -> None:
        """Raise `ClusterNotAllowed` unless all names belong to clusters of the caller, or if there are none."""
        unnamed = f"{method.rpartition('/')[2]} with these arguments names no cluster"
        problem = await self._problem(caller, names) if names else unnamed
        if problem:
            raise ClusterNotAllowed(caller.name, ", ".join(caller.clusters), problem)

    async def _problem(self, caller: Caller, names: tuple[str, ...]) -> str:
        if not self._endpoint:
            return "this service has no setting DISCOVERY_ENDPOINT to ask for the cluster"
        async with open_channel(self._endpoint, self._settings) as channel:
            discovery: discovery_pb2_grpc.DiscoveryServiceAsyncStub = discovery_pb2_grpc.DiscoveryServiceStub(channel)
            for name in names:
                wanted = discovery_pb2.GetClusterRequest(cluster=name)
                try:
                    alias = (await discovery.GetCluster(wanted, timeout=_DISCOVERY_TIMEOUT_S)).cluster.alias
                except grpc.aio.AioRpcError as error:
                    return f"discovery did not return the cluster of {name}: {error.details()}"
                if not any(fnmatchcase(alias, pattern) for pattern in caller.clusters):
                    return f"{name} belongs to the cluster {alias}"
        return ""
