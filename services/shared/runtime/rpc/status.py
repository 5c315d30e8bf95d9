"""Converts domain errors to `google.rpc.Status`: one table per service, one `ErrorInfo` per error."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import grpc
from google.protobuf import any_pb2, duration_pb2
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status

from services.shared.runtime import errors
from services.shared.runtime.rpc.health_server import HealthNameUnknown

MAX_BYTES: Final = 4_096
"""Maximum size of a status. It is sent as metadata, of which clients accept 8 KB (Java) to 16 KB; beyond that, the
call fails."""
_MAX_TEXT_BYTES: Final = 800
_MAX_FACT_BYTES: Final = 400
_PACKING: Final = 100
"""Overhead of a packed detail in bytes."""


def shown(text: str, max_bytes: int = _MAX_TEXT_BYTES) -> str:
    """Return a text from an untrusted source in a printable form.

    Control characters are escaped. A text that is too long is cut in the middle, because the end says what to do.
    """
    half = max_bytes // 2
    if len(text) > max_bytes:
        text = f"{text[:half]}…{text[-half:]}"
    plain = "".join(char if char.isprintable() or char == "\n" else _escaped(char) for char in text).encode()
    if len(plain) > max_bytes:
        plain = plain[:half] + b"..." + plain[-half:]
    return plain.decode(errors="ignore")


def _escaped(character: str) -> str:
    return character.encode("unicode_escape").decode()


def _no_details(_: errors.DomainError) -> tuple[Message, ...]:
    return ()


@dataclass(frozen=True, slots=True)
class ErrorRule:
    """How one class of errors is reported.

    Attributes:
        reason: UPPER_SNAKE_CASE; programs identify an error by this and the domain of the service.
        details: Further detail messages, created from the error.
    """

    code: grpc.StatusCode
    reason: str
    details: Callable[[errors.DomainError], tuple[Message, ...]] = _no_details


ErrorTable = Mapping[type[errors.DomainError], ErrorRule]


def _bad_request(error: errors.DomainError) -> tuple[Message, ...]:
    assert isinstance(error, errors.InvalidField)
    violations = [
        error_details_pb2.BadRequest.FieldViolation(field=shown(field), description=shown(problem))
        for field, problem in error.violations
    ]
    return (error_details_pb2.BadRequest(field_violations=violations),)


def _retry_info(error: errors.DomainError) -> tuple[Message, ...]:
    delay = duration_pb2.Duration()
    delay.FromMilliseconds(getattr(error, "retry_after_ms", 500))
    return (error_details_pb2.RetryInfo(retry_delay=delay),)


def _new_plan(error: errors.DomainError) -> tuple[Message, ...]:
    assert isinstance(error, errors.PlanChanged)
    return (error.impact,) if error.impact.ByteSize() <= MAX_BYTES // 2 else ()


COMMON_ERRORS: Final[ErrorTable] = {
    errors.PlanChanged: ErrorRule(grpc.StatusCode.ABORTED, "PLAN_CHANGED", _new_plan),
    errors.RequestIdReused: ErrorRule(grpc.StatusCode.ALREADY_EXISTS, "REQUEST_ID_REUSED"),
    errors.InvalidField: ErrorRule(grpc.StatusCode.INVALID_ARGUMENT, "INVALID_FIELD", _bad_request),
    errors.InstanceUnknown: ErrorRule(grpc.StatusCode.NOT_FOUND, "INSTANCE_UNKNOWN"),
    errors.ClusterUnknown: ErrorRule(grpc.StatusCode.NOT_FOUND, "CLUSTER_UNKNOWN"),
    errors.AmbiguousCluster: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "AMBIGUOUS_CLUSTER"),
    errors.RecoveryUnknown: ErrorRule(grpc.StatusCode.NOT_FOUND, "RECOVERY_UNKNOWN"),
    errors.NotLeader: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "NOT_LEADER"),
    errors.UpgradeUnfinished: ErrorRule(grpc.StatusCode.FAILED_PRECONDITION, "UPGRADE_UNFINISHED"),
    errors.NoLeader: ErrorRule(grpc.StatusCode.UNAVAILABLE, "NO_LEADER", _retry_info),
    errors.StaleFencingToken: ErrorRule(grpc.StatusCode.ABORTED, "STALE_FENCING_TOKEN"),
    errors.FleetChanged: ErrorRule(grpc.StatusCode.ABORTED, "FLEET_CHANGED"),
    errors.DependencyUnavailable: ErrorRule(grpc.StatusCode.UNAVAILABLE, "DEPENDENCY_UNAVAILABLE", _retry_info),
    errors.WatcherTooSlow: ErrorRule(grpc.StatusCode.RESOURCE_EXHAUSTED, "WATCHER_TOO_SLOW"),
    errors.TooManyStreams: ErrorRule(grpc.StatusCode.RESOURCE_EXHAUSTED, "TOO_MANY_STREAMS"),
    errors.RevisionCompacted: ErrorRule(grpc.StatusCode.OUT_OF_RANGE, "REVISION_COMPACTED"),
    HealthNameUnknown: ErrorRule(grpc.StatusCode.NOT_FOUND, "HEALTH_NAME_UNKNOWN"),
}


def rule_of(error: errors.DomainError, table: ErrorTable) -> ErrorRule:
    """Return the rule for an error, or raise `KeyError`; the service's own rules override the common ones."""
    for rules in (table, COMMON_ERRORS):
        for kind in type(error).__mro__:
            if kind in rules:
                return rules[kind]
    raise KeyError(type(error).__name__)


def to_status(error: errors.DomainError, domain: str, table: ErrorTable) -> status_pb2.Status:
    """Return the gRPC status for an error, with exactly one `ErrorInfo`.

    Args:
        error: The error; its class, or a base class, is a key of `table` or of `COMMON_ERRORS`.
        domain: The service, for example `recovery.primacy`.
        table: The service's own rules, which override the common ones.

    Raises:
        KeyError: There is no rule for this class: a programming error, which the interceptor reports as INTERNAL.
    """
    rule = rule_of(error, table)
    facts = {name: shown(fact, _MAX_FACT_BYTES) for name, fact in error.facts().items()}
    info = error_details_pb2.ErrorInfo(reason=rule.reason, domain=domain, metadata=facts)
    status = status_pb2.Status(code=rule.code.value[0], message=shown(str(error)))
    for detail in (info, *rule.details(error)):
        _shorten(detail, MAX_BYTES - status.ByteSize())
        packed = any_pb2.Any()
        packed.Pack(detail)
        status.details.append(packed)
    return status


def _shorten(detail: Message, room: int) -> None:
    """Remove the last violations from a detail until it fits."""
    if isinstance(detail, error_details_pb2.PreconditionFailure):
        while detail.violations and detail.ByteSize() + _PACKING > room:
            del detail.violations[-1]
    elif isinstance(detail, error_details_pb2.BadRequest):
        while len(detail.field_violations) > 1 and detail.ByteSize() + _PACKING > room:
            del detail.field_violations[-1]


@dataclass(frozen=True, slots=True)
class RemoteError:
    """Error of a call to another service; without `ErrorInfo.reason`, of a connection or another program."""

    code: grpc.StatusCode
    reason: str
    message: str
    metadata: Mapping[str, str]
    violations: tuple[tuple[str, str], ...] = ()


def details_of(error: grpc.aio.AioRpcError) -> Sequence[any_pb2.Any]:
    """Return the details in the status of a failed call; none if they contradict its code or message."""
    try:
        status = rpc_status.from_call(error)  # type: ignore[arg-type]  # AioRpcError has the required methods.
    except ValueError:
        return ()
    return () if status is None else tuple(status.details)


def parse_error(error: grpc.aio.AioRpcError) -> RemoteError:
    """Return the error of a failed call, with the content of its `ErrorInfo` if it has one."""
    info, invalid = error_details_pb2.ErrorInfo(), error_details_pb2.BadRequest()
    for detail in details_of(error):
        if not detail.Unpack(invalid):
            detail.Unpack(info)
    violations = tuple((violation.field, violation.description) for violation in invalid.field_violations)
    return RemoteError(error.code(), info.reason, error.details() or "", dict(info.metadata), violations)


_TRANSPORT_ADDRESS: Final = re.compile(r"ipv[46]:%?\S+?: ")


def transport_message(error: grpc.aio.AioRpcError) -> str:
    """Return a short message for a call that failed in the transport, for errors and logs."""
    return f"{error.code().name}: {_TRANSPORT_ADDRESS.sub('', error.details() or 'no further details')}"
