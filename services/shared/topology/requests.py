"""Validates fields of requests that many services have: endpoints, times and free text."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from google.protobuf.message import Message

from services.shared.runtime.errors import InvalidField
from services.shared.runtime.mapping import time_from_proto
from services.shared.topology.key import InstanceKey

MAX_WORDS: Final = 1_000
SERVER_FIELDS: Final = frozenset(
    {"instance", "instances", "source", "target", "expected_target", "primary", "acknowledgers"}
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


def time_from_request(request: Message, field: str) -> datetime | None:
    """Return the time in a field of a request, in UTC, None = absent, or raise `InvalidField`."""
    if not request.HasField(field):
        return None
    try:
        return time_from_proto(getattr(request, field))
    except (ValueError, OverflowError):
        raise InvalidField(field, "is not a time between the years 1 and 9999") from None
