"""Draws what a plan does and gives up. All sentences come from the service."""

from collections.abc import Callable, Mapping
from typing import Final

from primacy.advice.v1.impact_pb2 import Consequence, Impact

from services.ctl.text import Line, Span, bad, columns, dim, good, indent, line, strong, warn

_LABELS: Final[Mapping[int, tuple[Callable[[str], Span], str]]] = {
    Consequence.KIND_DATA: (bad, "data"),
    Consequence.KIND_PROTECTION: (warn, "protection"),
    Consequence.KIND_WRITES: (strong, "writes"),
}


def impact_lines(impact: Impact) -> list[Line]:
    return [line(strong(impact.headline)), *consequence_lines(impact)]


def consequence_lines(impact: Impact) -> list[Line]:
    """Return all that follows the headline."""
    values = [(change.name, f"{change.before} -> {change.after}") for change in impact.value_changes]
    return [
        *indent(columns(values)),
        *([line(good(impact.assurance))] if impact.assurance else []),
        *map(_consequence_line, impact.gives_up),
        *(line(warn("warning"), f": {warning}") for warning in impact.warnings),
        *([line(dim(impact.cancellation))] if impact.cancellation else []),
    ]


def _consequence_line(consequence: Consequence) -> Line:
    style, label = _LABELS.get(consequence.kind, (warn, "cost"))
    return line(style(label), f": {consequence.text}")
