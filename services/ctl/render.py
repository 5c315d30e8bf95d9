"""Prints styled lines."""

import os
import sys
from collections.abc import Iterable, Mapping
from typing import Final, TextIO

from services.ctl.text import Line, Span, Style, printable

_STYLES: Final[Mapping[Style, str]] = {
    Style.PLAIN: "",
    Style.STRONG: "1",
    Style.DIM: "2",
    Style.GOOD: "32",
    Style.WARN: "33",
    Style.BAD: "1;31",
}
"""How a terminal shows each style."""


class Renderer:
    """Prints lines, in colour if the file is a terminal and NO_COLOR is not set."""

    def __init__(self, file: TextIO | None = None) -> None:
        """Create a renderer for a file, None = standard output."""
        self._file = file or sys.stdout
        self._is_terminal = self._file.isatty() and os.environ.get("TERM") != "dumb"
        self._has_colours = self._is_terminal and not os.environ.get("NO_COLOR")

    def print(self, lines: Iterable[Line], *, clear: bool = False) -> None:
        """Print lines immediately; `clear`: clear the terminal first."""
        if clear and self._is_terminal:
            self._file.write("\x1b[2J\x1b[H")
        self._file.write("".join([f"{self._text(content)}\n" for content in lines]))
        self._file.flush()

    def _text(self, content: Line) -> str:
        if self._has_colours:
            return "".join(map(_coloured, content))
        return printable("".join([span.text for span in content]))


def _coloured(span: Span) -> str:
    text, code = printable(span.text), _STYLES[span.style]
    return f"\x1b[{code}m{text}\x1b[0m" if code and text else text
