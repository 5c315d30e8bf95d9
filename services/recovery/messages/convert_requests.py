"""Requests as values: checks every field, and raises `InvalidField` with the names of the malformed ones. No I/O."""

import re
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from datetime import timedelta
from functools import partial
from typing import Any, Final

from google.protobuf import duration_pb2
from google.protobuf.message import Message
from primacy.advice.v1.impact_pb2 import Impact
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import registry_pb2
from primacy.recovery.v1 import health_pb2, policy_pb2, topology_pb2
from primacy.recovery.v1 import recovery_pb2 as pb

from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRequest, ServerFix
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.recovery import Precondition, RecoveryOptions, RecoverySelection
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.core.rules.decision.attempts import Attempt, RecoveryFilter
from services.recovery.messages.convert import (
    FINDING_KINDS,
    change_plan_to_proto,
    kind_from_proto,
    plan_to_proto,
    state_from_proto,
)
from services.shared.advice.convert import advice_from_proto
from services.shared.mapping import duration_from_proto
from services.shared.narration.impact import get_confirmed_successor, gives_up_data, require_confirmed
from services.shared.runtime.errors import InvalidField, parse_all
from services.shared.runtime.rpc import requests
from services.shared.runtime.rpc.paging import Place
from services.shared.runtime.rpc.requests import Parser, confirmed_of, digest_of, key_from_request, words_from_request
from services.shared.runtime.security.callers import current_caller
from services.shared.topology.key import InstanceKey

_MAX_TIMEOUT: Final = timedelta(seconds=60)
_MAX_CHANNEL: Final = 64


type Timed = pb.StartRecoveryRequest | pb.StartFailoverRequest | pb.StartSwitchoverRequest

_MAX_FINDINGS: Final = 100


def timeout_from_proto(message: Timed) -> timedelta | None:
    return _catch_up(message.catch_up_timeout, "catch_up_timeout") if message.HasField("catch_up_timeout") else None


def _catch_up(duration: duration_pb2.Duration, field: str) -> timedelta:
    timeout = duration_from_proto(duration)
    if not timedelta() < timeout <= timedelta(days=1):
        raise InvalidField(field, "is not between 0 and one day")
    return timeout


def options_from_request(request: pb.StartFailoverRequest | pb.StartSwitchoverRequest) -> RecoveryOptions:
    options = RecoveryOptions(
        key_from_request(request.successor, "successor") if request.successor else None,
        catch_up_timeout=timeout_from_proto(request),
        reason=words_from_request(request.reason, "reason"),
        skip_hooks=request.skip_hooks,
        standby=words_from_request(request.standby, "standby"),
    )
    if options.standby and options.successor is not None:
        raise InvalidField("standby", "cannot be given together with a successor")
    if isinstance(request, pb.StartFailoverRequest):
        return replace(options, accept_loss=request.accept_loss)
    starts = request.start_replication or not request.HasField("start_replication")
    wait = _catch_up(request.wait_for_writes, "wait_for_writes") if request.HasField("wait_for_writes") else None
    return replace(
        options,
        choose_successor=request.choose_successor,
        start_replication=starts,
        wait_for_writes=wait,
        force=request.force,
    )


def precondition_from_request(request: Any) -> Precondition:
    """Return what a request for a recovery or a topology change is bound to."""
    confirmed = confirmed_of(request)
    successor = getattr(request, "expected_successor", "") or get_confirmed_successor(confirmed)
    return Precondition(
        epoch=request.expected_epoch if request.HasField("expected_epoch") else None,
        successor=key_from_request(successor, "expected_successor") if successor else None,
        confirm=None if confirmed is None else partial(_require_within, confirmed),
        is_lossless=confirmed is not None and not gives_up_data(confirmed),
        request_digest=digest_of(request),
    )


def _require_within(confirmed: Impact, plan: Plan | ChangePlan) -> None:
    require_confirmed((plan_to_proto(plan) if isinstance(plan, Plan) else change_plan_to_proto(plan)).impact, confirmed)


def _channel(name: str, field: str) -> str:
    return words_from_request(name, field, _MAX_CHANNEL)


def _timeout(duration: duration_pb2.Duration, field: str) -> timedelta:
    timeout = duration_from_proto(duration)
    if not timedelta() < timeout <= _MAX_TIMEOUT:
        raise InvalidField(field, f"is not between 0 and {_MAX_TIMEOUT.total_seconds():g} s")
    return timeout


def _delay(duration: duration_pb2.Duration, field: str) -> timedelta:
    delay = duration_from_proto(duration)
    if delay < timedelta() or delay.microseconds:
        raise InvalidField(field, "is not a whole number of seconds")
    return delay


def _period(duration: duration_pb2.Duration, field: str) -> timedelta:
    return _catch_up(duration, field) if duration_from_proto(duration) else timedelta()


def _required_reason(text: str, field: str) -> str:
    if not text.strip():
        raise InvalidField(field, "is required")
    return words_from_request(text.strip(), field)


def _known(from_proto: Callable[[Any], object], numbers: Sequence[int], field: str) -> frozenset[object]:
    values = frozenset(map(from_proto, numbers))
    if None in values:
        raise InvalidField(field, "contains an unknown one")
    return values


def _kind(number: Any, field: str) -> RecoveryKind | None:
    kind: RecoveryKind | None = kind_from_proto(number)
    if number and kind is None:
        raise InvalidField(field, "is not known to this node")
    return kind


def _fixes(fixes: Mapping[str, Any], field: str) -> dict[InstanceKey, ServerFix]:
    return {
        key_from_request(endpoint, field): ServerFix(dict(fix.variables), fix.channel_timers, fix.super_read_only)
        for endpoint, fix in fixes.items()
    }


def _recovery_id(text: str, field: str) -> str:
    """Accept a UUID, or its first eight digits, which the command line prints."""
    return text.lower() if re.fullmatch("[0-9a-fA-F]{8}", text) else requests.optional_uuid_from_request(text, field)


_PARSERS: Final[Mapping[str, Parser]] = {
    "recovery_id": _recovery_id,
    "owner": lambda text, field: words_from_request(text, field) or current_caller().name,
    "channel": _channel,
    "timeout": _timeout,
    "catch_up_timeout": _catch_up,
    "delay": _delay,
    "fixes": _fixes,
    "observation_period": _period,
    "kind": _kind,
    "kinds": partial(_known, kind_from_proto),
    "states": partial(_known, state_from_proto),
}


def fields_from_request(request: Message, *required: str) -> dict[str, Any]:
    """Return the fields of a request of recovery as values, by name. The default of `owner` is the caller."""
    return requests.fields_from_request(request, *required, **_PARSERS)


def change_request_from_proto(message: Message) -> ChangeRequest:
    """Return a request of `TopologyService` as value; missing fields have their defaults."""
    kind = _change_kind(message)
    given = fields_from_request(message, "instance", *(() if kind is ChangeKind.REPOINT else ("source",)))
    del given["validate_only"]
    given.pop("enabled", None)
    given.pop("set_password", None)
    given.pop("cluster", None)
    given.pop("confirmed", None)
    return ChangeRequest(kind, target=given.pop("source", None), **given)


def _change_kind(message: Message) -> ChangeKind:
    """Return the kind of a change, which has the name of its method unless the request chooses between two."""
    if isinstance(message, topology_pb2.SetGtidPositioningRequest):
        return ChangeKind.ENABLE_GTID if message.enabled else ChangeKind.DISABLE_GTID
    if isinstance(message, topology_pb2.RestartReplicationRequest) and message.set_password:
        return ChangeKind.SET_PASSWORD
    words = re.findall(r"[A-Z][a-z]*", message.DESCRIPTOR.name.removesuffix("Request"))
    return ChangeKind["_".join(words).upper()]


def gtid_request_from_proto(message: Message, primary_of: Callable[[str], InstanceKey]) -> ChangeRequest:
    """Return a request of `EnableClusterGtid` as value; `primary_of` gets the name of its cluster."""
    given = requests.fields_from_request(message, "cluster", **{**_PARSERS, "timeout": _catch_up})
    del given["validate_only"]
    given.pop("confirmed", None)
    primary = primary_of(given.pop("cluster"))
    return ChangeRequest(ChangeKind.ENABLE_CLUSTER_GTID, primary, **{"timeout": _MAX_TIMEOUT, **given})


def wanted_from_proto(request: pb.ListRecoveriesRequest) -> RecoveryFilter:
    given = fields_from_request(request)
    return RecoveryFilter(
        cluster=request.cluster,
        instance=given.get("instance"),
        states=given["states"],
        kinds=given["kinds"],
        since=given.get("since_time"),
        until=given.get("until_time"),
        automatic=given.get("automatic"),
        unacknowledged=request.unacknowledged,
    )


def attempt_place(attempt: Attempt) -> Place:
    return -int(attempt.begin_time.timestamp() * 1e6), f"{attempt.instance} {attempt.what} {attempt.refusal}"


def which_from_request(request: policy_pb2.AcknowledgeRequest) -> tuple[registry_pb2.Written, RecoverySelection]:
    """Return the author and reason of an acknowledgement, and the recoveries that it covers."""
    which = request.WhichOneof("which")

    def require_which() -> None:
        if which is None:
            raise InvalidField("which", "is required: a recovery, a cluster, an instance, or all")

    required = () if which in (None, "all") else (which,)
    parse_reason = words_from_request if request.validate_only else _required_reason
    fields = partial(requests.fields_from_request, request, *required, **_PARSERS, reason=parse_reason)
    given, _ = parse_all(fields=fields, which=require_which).values()
    selection = RecoverySelection(
        recovery_id=given.get("recovery_id", ""), cluster_id=request.cluster, failed=given.get("instance")
    )
    return registry_pb2.Written(owner=given["owner"], reason=given["reason"]), selection


def problems_from_request(request: health_pb2.AdviseRequest) -> list[tuple[str, Problem]]:
    """Return the problem of each finding, with the ID of its cluster; raise `InvalidField`."""
    if len(request.findings) > _MAX_FINDINGS:
        raise InvalidField("findings", f"has more than {_MAX_FINDINGS} entries")
    try:
        return [(finding.cluster_id, _problem_of(finding)) for finding in request.findings]
    except KeyError, ValueError, OverflowError:
        raise InvalidField("findings", "has an unknown kind, or advice with an invalid endpoint or time") from None


def _problem_of(finding: analysis_pb2.Finding) -> Problem:
    server = key_from_request(finding.instance, "findings.instance")
    return Problem(FINDING_KINDS[finding.kind], server, finding.channel, advice_from_proto(finding.advice))
