"""Common arguments and options, and their validation."""

import enum
import sys
import uuid
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

import typer
lazy from google.protobuf import duration_pb2

from services.ctl.failure import CtlError, Exit, usage_errors
from services.shared.runtime.clock import wall_now
from services.shared.runtime.config.nodes import NodeAddress
from services.shared.runtime.config.values import parse_duration, parse_host_port, parse_time, read_secret
from services.shared.runtime.system import new_uuid
from services.shared.topology.key import InstanceKey
lazy from services.shared.runtime.rpc.requests import SERVER_FIELDS

RequestIdOption = Annotated[
    str, typer.Option(metavar="UUID", help="Id of the request. Repeat the id to retry without doing anything twice.")
]

ClusterArgument = Annotated[str, typer.Argument(metavar="CLUSTER", help="Cluster: its id, exact alias, or any member.")]
OnlyClusterArgument = Annotated[
    str, typer.Argument(metavar="CLUSTER", help="Cluster: its id, alias or any member; default: all.")
]
SinceOption = Annotated[
    str, typer.Option(metavar="TIME", help="Start of the period: 2027-01-05, 2027-01-05T03:00Z, or an age such as 24h.")
]
UntilOption = Annotated[str, typer.Option(metavar="TIME", help="Its end, likewise. A date means its local midnight.")]
WaitOption = Annotated[
    bool, typer.Option("--wait/--no-wait", help="Show the progress until the end, or return at once.")
]
PlanOption = Annotated[bool, typer.Option("--plan", "--dry-run", help="Show what would be done without doing it.")]
YesOption = Annotated[bool, typer.Option("--yes", help="Do not ask for a confirmation at a terminal.")]
FullPlanOption = Annotated[bool, typer.Option("--full", help="Show each step of a plan with its statements.")]
WaitTimeoutOption = Annotated[str, typer.Option(metavar="DURATION", help="Longest wait.")]
ReasonOption = Annotated[str, typer.Option(metavar="TEXT", help="Reason, for the record.")]
CatchUpOption = Annotated[
    str, typer.Option(metavar="DURATION", help="Longest time for the new primary to apply its relay log.")
]
ExpectEpochOption = Annotated[
    int | None,
    typer.Option(min=0, metavar="N", help="Refuse if the cluster has another epoch; default: the one at the start."),
]
ForceOption = Annotated[
    bool,
    typer.Option(
        "--force",
        help="Replace the primary even if its successor is not ready, or routers or replicas would not follow.",
    ),
]
SkipHooksOption = Annotated[bool, typer.Option("--skip-hooks", help="Skip all hooks except fencing hooks.")]
NodeArgument = Annotated[str, typer.Argument(metavar="HOST[:PORT]", help="Any node of the group.")]


def parse_instance(text: str) -> InstanceKey:
    """Parse `host:port`, or raise `CtlError`; the default port is 3306."""
    with usage_errors():
        return InstanceKey.parse(text)


def parse_endpoint(text: str) -> str:
    """Parse `host:port` for a request, or raise `CtlError`."""
    return str(parse_instance(text))


def parse_address(text: str) -> str:
    """Parse `host:port` of a service or a router, which has no default port, or raise `CtlError`."""
    with usage_errors():
        return parse_host_port(text)


def parse_seconds(text: str) -> float:
    """Parse a duration such as `500ms`, or raise `CtlError`; return seconds, which are above zero."""
    with usage_errors():
        seconds = parse_duration(text).total_seconds()
    if seconds <= 0:
        raise CtlError(f"{text!r} is not above zero; use a duration such as 5s", Exit.USAGE)
    return seconds


def parse_span(text: str) -> duration_pb2.Duration:
    """Parse a duration such as `2h` for a request, or raise `CtlError`."""
    span = duration_pb2.Duration()
    span.FromNanoseconds(round(parse_seconds(text) * 1e9))
    return span


def parse_optional_span(text: str) -> duration_pb2.Duration | None:
    """Parse a duration such as `2h`, or raise `CtlError`; return None for an empty text."""
    return parse_span(text) if text else None


def parse_period(since: str, until: str) -> tuple[datetime | None, datetime | None]:
    """Parse --since and --until, or raise `CtlError`; None for an empty text."""
    now = wall_now()
    begin, end = (_parse_time_or_age(text, now) if text else None for text in (since, until))
    if begin and begin >= min(end or now, now):
        raise CtlError("--since must be in the past, and before --until", Exit.USAGE)
    return begin, end


def _parse_time_or_age(text: str, now: datetime) -> datetime:
    with suppress(ValueError):
        return parse_time(text)
    with suppress(ValueError, OverflowError):
        return now - parse_duration(text)
    raise CtlError(f"{text!r} is neither a time such as 2027-01-05T03:00Z, nor a duration such as 24h", Exit.USAGE)


def parse_request_id(text: str) -> str:
    """Return the given request id, or a new one if it is empty; raise `CtlError` if it is not a UUID."""
    return parse_uuid(text, "--request-id") if text else str(new_uuid())


def parse_uuid(text: str, name: str) -> str:
    """Return a UUID in its canonical form, or raise `CtlError` with the name of the option or argument."""
    try:
        return str(uuid.UUID(text))
    except ValueError:
        raise CtlError(f"{name} {text!r} is not a UUID", Exit.USAGE) from None


def fields_of(request: Any, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return arguments as the fields of a request that have their names, or raise `CtlError`."""
    return {name: _field(request.DESCRIPTOR.fields_by_name[name], value) for name, value in given.items()}


def _field(field: Any, value: Any) -> Any:
    """Return the value of a field of any type from an argument; an empty text = absent."""
    match value, field.message_type and field.message_type.name:
        case "", _:
            return None
        case list(), _:
            return [_field(field, element) for element in value]
        case str(), _ if field.name in SERVER_FIELDS:
            return parse_endpoint(value)
        case _, "Duration":
            return parse_span(value)
        case enum.Enum(), _:
            prefix = field.enum_type.values_by_number[0].name.removesuffix("UNSPECIFIED")
            return field.enum_type.values_by_name[prefix + value.name].number
        case _:
            return value


def password_of(user: str, file: Path | None, usage: str) -> str:
    """Return the password in a file, or ask for it. Raise `CtlError`, with `usage` if there is no terminal."""
    if file is None:
        if not sys.stdin.isatty():
            raise CtlError(f"{usage}, or a terminal", Exit.USAGE)
        return str(typer.prompt(f"Password of {user}", "", hide_input=True, show_default=False, err=True))
    try:
        return read_secret(file)
    except OSError as error:
        raise CtlError(f"cannot read {file}: {error.strerror}", Exit.USAGE) from None


def parse_node(text: str) -> NodeAddress:
    with usage_errors():
        return NodeAddress.parse(text)
