"""The view of what an operator can do: one recommended action, and each alternative on a line of its own."""

from __future__ import annotations

from collections.abc import Sequence

from services.ctl.text import Line, dim, line, strong


def action_lines(actions: Sequence[str]) -> list[Line]:
    """Return the first action as the recommended one; nothing if there is none."""
    return [line(dim("Or: ") if number else strong("To do: "), action) for number, action in enumerate(actions)]
