"""Spans of work that has already ended, as values: pure code makes them, `Tracing` sends them."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime

Value = str | int | bool | float


@dataclass(frozen=True, slots=True)
class PastSpan:
    """A span of a trace, with those within it; attributes have names of OpenTelemetry or the prefix `primacy.`."""

    name: str
    start: datetime
    end: datetime
    attributes: Mapping[str, Value] = field(default_factory=dict)
    error: str = ""
    children: tuple[PastSpan, ...] = ()
