"""Validates the fields of requests. A name means the same in all requests, so one table has the common ones."""

import hashlib
import json
import uuid
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from primacy.advice.v1.impact_pb2 import Impact

from services.shared.mapping import time_from_proto
from services.shared.runtime.errors import InvalidField, parse_all
from services.shared.runtime.rpc.paging import page_size, parse_token
from services.shared.topology.key import InstanceKey

type Parser = Callable[[Any, str], object]
"""Takes the value and the path of a field; returns the parsed value, or raises `InvalidField`."""

MAX_WORDS: Final = 1_000
SERVER_FIELDS: Final = frozenset(
    {"instance", "instances", "source", "successor", "expected_successor", "primary", "acknowledgers"}
)
"""Names of the fields that contain servers, in requests and in items of the registry."""


def words_from_request(text: str, field: str, longest: int = MAX_WORDS) -> str:
    """Return a text that is safe for the log, terminals and hooks, or raise `InvalidField`."""
    if len(text) > longest:
        raise InvalidField(field, f"is longer than {longest} characters")
    if any(ord(character) < 32 or 127 <= ord(character) < 160 for character in text):
        raise InvalidField(field, "contains a control character")
    return text


def key_from_request(endpoint: str, field: str) -> InstanceKey:
    """Return the server in a request (`host:port`; the default port is 3306), or raise `InvalidField` for `field`."""
    if not endpoint:
        raise InvalidField(field, "is required: an instance as host:port")
    try:
        return InstanceKey.parse(endpoint)
    except ValueError as error:
        raise InvalidField(field, str(error)) from None


def _keys(endpoints: Sequence[str], field: str) -> list[InstanceKey]:
    return [key_from_request(endpoint, f"{field}[{index}]") for index, endpoint in enumerate(endpoints)]


def uuid_from_request(text: str, field: str) -> str:
    """Return a UUID in its canonical form, or raise `InvalidField`."""
    try:
        return str(uuid.UUID(text))
    except ValueError:
        raise InvalidField(field, f"{text[:64]!r} is not a UUID") from None


def optional_uuid_from_request(text: str, field: str) -> str:
    """Return a UUID in its canonical form, or the empty string."""
    return uuid_from_request(text, field) if text else ""


def _time(stamp: Timestamp, field: str) -> datetime:
    try:
        return time_from_proto(stamp)
    except ValueError, OverflowError:
        raise InvalidField(field, "is not a time between the years 1 and 9999") from None


_COMMON: Final[Mapping[str, Parser]] = {
    **dict.fromkeys(SERVER_FIELDS, key_from_request),
    **dict.fromkeys(("request_id", "recovery_id", "cluster_id"), optional_uuid_from_request),
    **dict.fromkeys(("owner", "reason"), words_from_request),
    **dict.fromkeys(("at_time", "begin_time", "end_time", "since_time", "until_time"), _time),
    "instances": _keys,
    "page_size": lambda size, _: page_size(size),
    "page_token": lambda token, _: parse_token(token) if token else None,
}


def fields_from_request(request: Message, *required: str, **parsers: Parser) -> dict[str, Any]:
    """Return the fields of a request as values, by name, or raise one `InvalidField` with all invalid ones.

    Absent fields and empty servers are left out, unless they are `required`. A field without a parser is unchanged.

    Args:
        parsers: For fields that are not common, or that have further rules here; by the name of the field.
    """

    def parse(name: str) -> object:
        value, parser = getattr(request, name), parsers.get(name) or _COMMON.get(name)
        if name in required and name not in SERVER_FIELDS and not value:
            raise InvalidField(name, "is required")
        return value if parser is None else parser(value, name)

    given = {field.name for field, _ in request.ListFields()} | set(required)
    return parse_all(
        **{
            field.name: partial(parse, field.name)
            for field in request.DESCRIPTOR.fields
            if field.name in given or not (field.has_presence or field.name in SERVER_FIELDS)
        }
    )


def confirmed_of(request: Any) -> Impact | None:
    """Return the impact to which a request is bound, or None if it is not bound to a plan."""
    return request.confirmed if request.HasField("confirmed") else None


_FREE_IN_RETRY: Final = ("request_id", "owner", "reason", "confirmed")


def digest_of(request: Message) -> str:
    """Return a digest of what a request asks for, to which its `request_id` is bound.

    A retry may come from another host, and expect the state that the first attempt has produced.
    """
    fields = MessageToDict(request, preserving_proto_field_name=True)
    asked = {name: fields[name] for name in fields if name not in _FREE_IN_RETRY and not name.startswith("expected_")}
    return hashlib.sha256(json.dumps([request.DESCRIPTOR.name, asked], sort_keys=True).encode()).hexdigest()[:32]
