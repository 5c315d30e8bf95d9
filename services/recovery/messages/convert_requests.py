"""Requests as values: checks every field, and raises `InvalidField` with the names of the malformed ones. No I/O."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import partial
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
from services.shared.runtime.callers import current_caller
from services.shared.runtime.errors import InvalidField, parse_all
from services.shared.runtime.mapping import duration_from_proto
from services.shared.runtime.paging import Place
from services.shared.topology.requests import SERVER_FIELDS, key_from_request, time_from_request, words_from_request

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
    return _catch_up(message.catch_up_timeout, "catch_up_timeout") if message.HasField("catch_up_timeout") else None


def _catch_up(duration: duration_pb2.Duration, field: str) -> timedelta:
    timeout = duration_from_proto(duration)
    if not timedelta() < timeout <= timedelta(days=1):
        raise InvalidField(field, "is not between 0 and one day")
    return timeout


def terms_from_request(request: pb.StartFailoverRequest | pb.StartSwitchoverRequest) -> Terms:
    terms = Terms(
        key_from_request(request.target, "target") if request.target else None,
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
    if isinstance(request, pb.StartFailoverRequest | pb.StartSwitchoverRequest) and request.expected_target:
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


_CHECKED: Final[Mapping[str, Callable[[Any, str], object]]] = {
    "request_id": request_id_from_proto,
    "owner": lambda text, field: words_from_request(text, field) or current_caller().name,
    "reason": words_from_request,
    "channel": _channel,
    "timeout": _timeout,
    "catch_up_timeout": _catch_up,
    "delay": _delay,
    **dict.fromkeys(SERVER_FIELDS, key_from_request),
}


def fields_from_request(request: Message, *required: str) -> dict[str, Any]:
    """Return the fields of a request as values, by name, or raise `InvalidField` with all invalid ones.

    Absent fields and empty servers are left out, unless they are `required`. The default of `owner` is the caller.
    """

    def parse(name: str) -> object:
        value = getattr(request, name)
        if name in required and name not in SERVER_FIELDS and not value:
            raise InvalidField(name, "is required")
        return _CHECKED[name](value, name) if name in _CHECKED else value

    given = {field.name for field, _ in request.ListFields()} | set(required)
    return parse_all(
        **{
            field.name: partial(parse, field.name)
            for field in request.DESCRIPTOR.fields
            if field.name in given or not (field.has_presence or field.name in SERVER_FIELDS)
        }
    )


def change_request_from_proto(kind: ChangeKind, message: Message) -> ChangeRequest:
    """Return a request of `TopologyService` as value; missing fields have their defaults."""
    given = fields_from_request(message, "instance", *(() if kind is ChangeKind.REPOINT else ("source",)))
    del given["validate_only"]
    return ChangeRequest(kind, target=given.pop("source", None), **given)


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
        instance=key_from_request(request.instance, "instance") if request.instance else None,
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
    by = registry_pb2.Written(
        owner=_text(request.owner or current_caller().name, "owner"), reason=_text(request.comment, "comment")
    )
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
