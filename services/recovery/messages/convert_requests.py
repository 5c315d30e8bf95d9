"""Requests as values: checks every field, and raises `InvalidField` with the name of the malformed one. Pure."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

from google.protobuf import duration_pb2
from google.protobuf.message import Message
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import policy_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.recovery.core.gates.attempts import Attempt, RecoveryFilter
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.recovery import Precondition, RecoverySelection, Terms
from services.recovery.messages.convert import kind_from_proto, state_from_proto
from services.shared.runtime.errors import InvalidField
from services.shared.runtime.mapping import duration_from_proto
from services.shared.runtime.paging import Place
from services.shared.topology.requests import key_from_request, time_from_request, words_from_request

_LONGEST: Final = timedelta(seconds=60)
_LONGEST_CHANNEL: Final = 64
_LONGEST_COMMENT: Final = 1_000


def request_id_from_proto(text: str, field: str) -> str:
    """Return a UUID in its canonical form; empty stays empty."""
    try:
        return str(uuid.UUID(text)) if text else ""
    except ValueError:
        raise InvalidField(field, "is not a UUID") from None


Timed = pb.StartRecoveryRequest | pb.StartFailoverRequest | pb.StartSwitchoverRequest


def timeout_from_proto(message: Timed) -> timedelta | None:
    if not message.HasField("catch_up_timeout"):
        return None
    timeout = duration_from_proto(message.catch_up_timeout)
    if not timedelta() < timeout <= timedelta(days=1):
        raise InvalidField("catch_up_timeout", "is not between 0 and one day")
    return timeout


def terms_from_request(request: pb.StartFailoverRequest | pb.StartSwitchoverRequest) -> Terms:
    terms = Terms(
        key_from_request(request.target, "target") if request.HasField("target") else None,
        catch_up_timeout=timeout_from_proto(request),
        reason=words_from_request(request.reason, "reason"),
        skip_hooks=request.skip_hooks,
    )
    if isinstance(request, pb.StartFailoverRequest):
        return terms
    starts = request.start_replication or not request.HasField("start_replication")
    return replace(terms, choose_target=request.choose_target, start_replication=starts)


def precondition_from_request(request: Timed | pb.StartRejoinRequest | pb.StartRebuildRequest) -> Precondition:
    epoch = request.expected_epoch if request.HasField("expected_epoch") else None
    if isinstance(request, pb.StartFailoverRequest | pb.StartSwitchoverRequest) and request.HasField("expected_target"):
        return Precondition(epoch, key_from_request(request.expected_target, "expected_target"))
    return Precondition(epoch)


def _channel(name: str, field: str) -> str:
    if "\\" in name:
        raise InvalidField(field, "has a backslash")
    return words_from_request(name, field, _LONGEST_CHANNEL)


def _timeout(duration: duration_pb2.Duration, field: str) -> timedelta:
    timeout = duration_from_proto(duration)
    if not timedelta() < timeout <= _LONGEST:
        raise InvalidField(field, f"is not between 0 and {_LONGEST.total_seconds():g} s")
    return timeout


def _delay(duration: duration_pb2.Duration, field: str) -> timedelta:
    delay = duration_from_proto(duration)
    if delay < timedelta() or delay.microseconds:
        raise InvalidField(field, "is not a whole number of seconds")
    return delay


_REQUIRED: Final = ("instance", "below", "sibling")
_TARGETS: Final = ("below", "source", "sibling")
_CHECKED: Final[Mapping[str, Callable[[Any, str], object]]] = {
    "request_id": request_id_from_proto,
    "requested_by": words_from_request,
    "reason": words_from_request,
    "channel": _channel,
    "timeout": _timeout,
    "delay": _delay,
    **dict.fromkeys(("instance", *_TARGETS), key_from_request),
}


def change_request_from_proto(kind: ChangeKind, message: Message) -> ChangeRequest:
    """Return a request of `TopologyService` as value; missing fields have their defaults."""
    given: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        name = field.name
        if name != "validate_only" and (name in _REQUIRED or not field.has_presence or message.HasField(name)):
            value = getattr(message, name)
            given["target" if name in _TARGETS else name] = _CHECKED[name](value, name) if name in _CHECKED else value
    return ChangeRequest(kind, **given)


def wanted_from_proto(request: pb.ListRecoveriesRequest) -> RecoveryFilter:
    kinds, states = (
        [kind_from_proto(kind) for kind in request.kinds],
        [state_from_proto(state) for state in request.states],
    )
    if None in kinds:
        raise InvalidField("kinds", "contains an unknown one")
    if None in states:
        raise InvalidField("states", "contains an unknown one")
    return RecoveryFilter(
        cluster=request.cluster,
        instance=key_from_request(request.instance, "instance") if request.HasField("instance") else None,
        states=frozenset(state for state in states if state is not None),
        kinds=frozenset(kind for kind in kinds if kind is not None),
        since=time_from_request(request, "since_time"),
        until=time_from_request(request, "until_time"),
        automatic=request.automatic if request.HasField("automatic") else None,
        unacknowledged=request.unacknowledged,
    )


def attempt_place(attempt: Attempt) -> Place:
    return -int(attempt.begin_time.timestamp() * 1e6), f"{attempt.instance} {attempt.what} {attempt.refusal}"


def which_from_request(request: policy_pb2.AcknowledgeRequest) -> tuple[registry_pb2.Written, RecoverySelection]:
    """Return the author and comment of an acknowledgement, and the recoveries that it covers."""
    by = registry_pb2.Written(owner=_text(request.owner, "owner"), reason=_text(request.comment, "comment"))
    match request.WhichOneof("which"):
        case "all":
            return by, RecoverySelection()
        case "recovery_id":
            return by, RecoverySelection(recovery_id=_text(request.recovery_id, "recovery_id"))
        case "cluster":
            return by, RecoverySelection(cluster_id=_text(request.cluster, "cluster"))
        case "instance":
            return by, RecoverySelection(failed=key_from_request(request.instance, "instance"))
        case _:
            raise InvalidField("which", "is required: a recovery, a cluster, an instance, or all")


def _text(text: str, field: str) -> str:
    stripped = text.strip()
    if not stripped:
        raise InvalidField(field, "is required")
    if len(stripped) > _LONGEST_COMMENT:
        raise InvalidField(field, f"is longer than {_LONGEST_COMMENT} characters")
    return words_from_request(stripped, field)
