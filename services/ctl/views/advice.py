"""The view of what an operator can do: the recommended option, and each alternative on a line of its own."""

from __future__ import annotations

from primacy.advice.v1.advice_pb2 import Advice

from services.ctl.text import Line, dim, line, strong
from services.shared.advice.convert import labelled


def advice_lines(advice: Advice) -> list[Line]:
    options = enumerate(labelled(advice))
    return [line((dim if number else strong)(f"{label}: "), text) for number, (label, text) in options]
