"""Styled text as values, created by the views and printed by the renderer; common formats, and trees."""

import enum
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import zip_longest
from typing import Any, Final
lazy import unicodedata

from msgspec import Struct
lazy from google.protobuf.duration_pb2 import Duration
lazy from google.protobuf.timestamp_pb2 import Timestamp

from services.shared.wording import and_more


class Style(enum.Enum):
    """Meaning of a piece of text; the renderer selects the colour."""

    PLAIN = "plain"
    STRONG = "strong"
    DIM = "dim"
    GOOD = "good"
    WARN = "warn"
    BAD = "bad"


class Span(Struct, frozen=True):
    """A piece of text with one style. A line with a command is never broken, so that it can be copied."""

    text: str
    style: Style = Style.PLAIN
    is_command: bool = False


Line = tuple[Span, ...]
Cell = str | Span | Line


def line(*parts: Cell) -> Line:
    """Return a line from strings, spans and other lines."""
    spans: list[Span] = []
    for part in parts:
        if isinstance(part, tuple):
            spans += part
        else:
            spans.append(Span(part) if isinstance(part, str) else part)
    return tuple(spans)


strong: Final = partial(Span, style=Style.STRONG)
dim: Final = partial(Span, style=Style.DIM)
"""Text in the background."""
good: Final = partial(Span, style=Style.GOOD)
warn: Final = partial(Span, style=Style.WARN)
bad: Final = partial(Span, style=Style.BAD)


def plain(text: Line) -> str:
    """Return a line as plain text, without trailing spaces."""
    return "".join(span.text for span in text).rstrip()


def width(text: Line) -> int:
    """Return the number of characters of a line."""
    return sum([len(span.text) for span in text])


def indent(lines: Sequence[Line], by: int = 2) -> list[Line]:
    """Return the lines indented by a number of spaces."""
    return [line(" " * by, text) for text in lines]


COLUMNS: Final = 80
ROWS: Final = 23
"""A terminal has 24, and the prompt takes one."""
_WORD: Final = re.compile(r"(?:`[^`]*`|\d (?:ms|s|min|h)\b|-\d\d \d\d:|[^ ])+")
"""A command between backticks counts as one word, so that it can be copied from one line. So do durations and times."""


def wrapped(lines: Iterable[Line], hang: int = 2) -> list[Line]:
    """Return lines broken between words to fit `COLUMNS`; a continuation is indented by `hang` more than its start."""
    return [part for content in lines for part in _wrapped(content, hang)]


def _wrapped(content: Line, hang: int) -> Iterator[Line]:
    text = "".join([span.text for span in content])
    if (len(text) <= COLUMNS and not text.endswith(" ")) or any(span.is_command for span in content):
        yield content
        return
    margin = " " * (len(text) - len(text.lstrip(" ")) + hang)

    def part(start: int, end: int) -> Line:
        spans, offset = [Span(margin if start else "")], 0
        for span in content:
            if piece := span.text[max(0, start - offset) : max(0, end - offset)]:
                spans.append(Span(piece, span.style))
            offset += len(span.text)
        return tuple(spans)

    start = end = 0
    for word in _WORD.finditer(text):
        if end and word.end() - start + (len(margin) if start else 0) > COLUMNS:
            yield part(start, end)
            start = word.start()
        end = word.end()
    yield part(start, end)


def section(title: str, body: Sequence[Line]) -> list[Line]:
    """Return a block with a title; nothing if it is empty."""
    return [line(strong(title)), *indent(body)] if body else []


def one_screen(head: Sequence[Line], lists: Mapping[str, Sequence[Line]], foot: Sequence[Line]) -> list[Line]:
    """Return wrapped lines, with the longest lists cut short until all fits `ROWS`.

    The head, the foot and the first entry of each list are never cut.
    """
    kept = {title: min(len(entries), ROWS) for title, entries in lists.items()}

    def block(title: str) -> list[Line]:
        omitted = len(lists[title]) - kept[title]
        more = [line(dim(and_more(omitted, "{}")))] if omitted else []
        return wrapped(section(title, [*lists[title][: kept[title]], *more]), hang=3)

    while True:
        lines = [*wrapped(head), *(content for title in lists for content in block(title)), *wrapped(foot)]
        reducible = [title for title, count in kept.items() if count > 1]
        if len(lines) <= ROWS or not reducible:
            return lines
        kept[max(reducible, key=lambda title: len(block(title)))] -= 1


def columns(rows: Sequence[Sequence[Cell]], gap: int = 2) -> list[Line]:
    """Return rows as lines with aligned cells; the last cell of a row is not padded."""
    cells = [[line(cell) for cell in row] for row in rows]
    widths = [list(map(width, row[:-1])) for row in cells]
    widest = [max(column) + gap for column in zip_longest(*widths, fillvalue=0)]
    return [_padded(row, own, widest) for row, own in zip(cells, widths, strict=True)]


def _padded(row: Sequence[Line], widths: Sequence[int], widest: Sequence[int]) -> Line:
    spans: list[Span] = []
    for cell, own, wanted in zip(row, widths, widest, strict=False):
        spans += (*cell, Span(" " * (wanted - own)))
    return (*spans, *row[-1])


def grouped[KeyT, T](pairs: Iterable[tuple[KeyT, T]]) -> dict[KeyT, list[T]]:
    """Return the values of each key, in the order of their occurrence."""
    groups: dict[KeyT, list[T]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


def shortened(text: str, limit: int = 48) -> str:
    """Return the start of a message from a server; JSON output has all of it."""
    return text if len(text) <= limit else text[: limit - 1].rstrip() + "…"


def printable(text: str) -> str:
    """Return text that is safe for a terminal: line breaks and tabs become one space, other controls `?`."""
    return text if text.isascii() and text.isprintable() else "".join(_safe(character) for character in text)


def _safe(character: str) -> str:
    if character in "\n\r\t":
        return " "
    return "?" if unicodedata.category(character) in {"Cc", "Cf", "Cs", "Co", "Zl", "Zp"} else character


_BRANCH: Final = "├─ "
_LAST_BRANCH: Final = "└─ "
_TRUNK: Final = "│  "
_NO_TRUNK: Final = "   "


@dataclass(frozen=True, slots=True)
class TreeLine:
    """One line of a tree, with its children in order; all cells after the first are aligned across lines."""

    cells: tuple[Cell, ...]
    below: tuple[TreeLine, ...] = ()


def tree_line(content: Cell, below: Iterable[TreeLine | Cell] = ()) -> TreeLine:
    """Return a line with its children: other twigs, or lines without children."""
    return TreeLine((content,), tuple(child if isinstance(child, TreeLine) else TreeLine((child,)) for child in below))


def drawn(trees: Iterable[TreeLine], gap: int = 1) -> list[Line]:
    """Return trees as lines, one below the other, with `gap` spaces between two cells."""
    return columns(tree_rows(trees), gap)


def tree_rows(trees: Iterable[TreeLine]) -> list[Sequence[Cell]]:
    """Return the cells of each line of trees, from top to bottom; the first span of each is its connector."""
    return [row for tree in trees for row in _rows(tree, "", "")]


def _rows(tree: TreeLine, head: str, below: str) -> Iterator[Sequence[Cell]]:
    """Yield the line of a twig with the connector `head`, and those of all its descendants with the prefix `below`."""
    first, *rest = tree.cells
    yield line(dim(head), first), *rest
    for number, child in enumerate(tree.below, start=1):
        last = number == len(tree.below)
        mark, trunk = (_LAST_BRANCH, _NO_TRUNK) if last else (_BRANCH, _TRUNK)
        yield from _rows(child, below + mark, below + trunk)


UNKNOWN = "?"
"""Shown for a value that was not read; never zero."""


def enum_word(kind: Any, number: int) -> str:
    """Return an enum value as a word: `STEP_KIND_CATCH_UP` -> `catch-up`; an unknown one as a number."""
    return enum_code(kind, number).lower().replace("_", "-")


def enum_code(kind: Any, number: int) -> str:
    """Return an enum value without its prefix: `REFUSAL_REASON_NO_GTID` -> `NO_GTID`; an unknown one as a number."""
    names = kind.DESCRIPTOR.values_by_number
    return (
        names[number].name.removeprefix(names[0].name.removesuffix("UNSPECIFIED")) if number in names else str(number)
    )


def endpoint_text(endpoint: str) -> str:
    """Return `host:port`, or `-` for an empty endpoint."""
    return endpoint or "-"


def span_text(value: timedelta) -> str:
    """Return a duration with two or three significant digits: `8 ms`, `1.24 s`, `3m05s`, `2h04m`, `5d03h`."""
    seconds = value.total_seconds()
    if seconds < 0:
        return f"-{span_text(-value)}"
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 60:
        return f"{seconds:.2f} s" if seconds < 10 else f"{seconds:.0f} s"
    minutes, rest = divmod(int(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{rest:02d}s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02d}m" if hours < 48 else f"{hours // 24}d{hours % 24:02d}h"


def duration_text(value: Duration) -> str:
    """Return a proto duration as text; check `HasField` first."""
    return span_text(value.ToTimedelta())


def time_text(value: Timestamp) -> str:
    """Return a time as `2026-01-31 12:00:00.123Z`; check `HasField` first."""
    return f"{value.ToDatetime(tzinfo=UTC):%Y-%m-%d %H:%M:%S.%f}"[:-3] + "Z"


def second_text(value: Timestamp) -> str:
    """Return a time as `2026-01-31 12:00:00Z`; check `HasField` first."""
    return f"{value.ToDatetime(tzinfo=UTC):%Y-%m-%d %H:%M:%S}Z"


def age_text(value: Timestamp, now: datetime) -> str:
    """Return the time since a timestamp; never negative."""
    return span_text(max(timedelta(), now - value.ToDatetime(tzinfo=UTC)))
