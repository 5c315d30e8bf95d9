"""Says what happens, in short lines with colours."""

import os
import re
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.text import Text

from services.ctl.render import Renderer
from services.ctl.text import Cell, Line, Span, Style, bad, dim, good, indent, line, printable, strong

COLUMNS: Final = 100
_HANG: Final = 12
_STYLES: Final[Mapping[Style, str]] = {
    Style.PLAIN: "",
    Style.STRONG: "bold",
    Style.DIM: "dim",
    Style.GOOD: "green",
    Style.WARN: "yellow",
    Style.BAD: "bold red",
}


class Narrator:
    """Prints stages, and what happens in each."""

    def __init__(self) -> None:
        self._renderer = Renderer()
        self._printed: list[Line] = []
        self._began = time.monotonic()

    def stage(self, title: str) -> None:
        """Begin a stage: what is going to happen, and how long the demo has run."""
        elapsed = time.monotonic() - self._began
        self._print([line(), line(good("==> "), strong(title), dim(f"  [{elapsed:.0f} s]"))])

    def say(self, *parts: Cell) -> None:
        """Tell one thing of the stage."""
        self.show([line(*parts)])

    def show(self, lines: Iterable[Line]) -> None:
        """Show a block of the stage; what is too long goes on below, further to the right."""
        for content in indent(list(lines), by=2):
            self._print(fold(content, COLUMNS, _HANG))

    def failed(self, why: str) -> None:
        """Say why the demo ends here."""
        self._print([line(), line(bad("the demo failed: "), why)])

    def save_svg(self, path: Path) -> None:
        """Draw everything that was shown as a picture."""
        with Path(os.devnull).open("w", encoding="utf-8") as nowhere:
            console = Console(file=nowhere, highlight=False, markup=False, emoji=False, width=COLUMNS, record=True)
            for content in self._printed:
                console.print(Text.assemble(*((printable(span.text), _STYLES[span.style]) for span in content)))
            path.parent.mkdir(parents=True, exist_ok=True)
            console.save_svg(str(path), title="primacy")

    def _print(self, lines: list[Line]) -> None:
        self._renderer.print(lines)
        self._printed += lines


def fold(text: Line, limit: int, hang: int) -> list[Line]:
    """Wrap a line between words at `limit`, which only a single word may exceed; indent further lines by `hang`."""
    lines: list[list[Span]] = [[]]
    used = 0
    for word in _words(text):
        if used + len(word.text.rstrip()) > limit and used > hang:
            last = lines[-1].pop()
            lines[-1].append(Span(last.text.rstrip(), last.style))
            lines.append([Span(" " * hang)])
            used, word = hang, Span(word.text.lstrip(), word.style)
        lines[-1].append(word)
        used += len(word.text)
    return [tuple(content) for content in lines]


def _words(text: Line) -> list[Span]:
    """Split a line into words, each with the spaces after it."""
    return [Span(word, span.style) for span in text for word in re.findall(r"\s*\S+\s*|\s+", span.text)]
