"""Parts of sentences that all services and the command line use. Pure."""

import json
import re
import shlex
from collections.abc import Sequence
from typing import Final

# Quotes and backslashes end a URL, so that a line of JSON stays valid.
_URL_AFTER_SCHEME: Final = re.compile(r"""://(?:[^\s/?#"\\]*@)?([^\s/?#"\\]+)(?:[/?#][^\s"<>\\]*(?<![.,:;)']))?""")


def and_more(count: int, template: str = " {}") -> str:
    """Return `and 3 more` within a template, for a list that omits `count` items; empty if it omits none."""
    return template.format(f"and {count} more") if count > 0 else ""


def first_few(items: Sequence[object], max_count: int) -> str:
    """Return the first items, and the number of the others: `db1, db2 and 3 more`."""
    return ", ".join(map(str, items[:max_count])) + and_more(len(items) - max_count)


def quoted(word: object) -> str:
    """Return a name or a path as one word of a printed command, so that the command can be pasted into a shell."""
    return shlex.quote(str(word))


def without_url_secrets(text: str) -> str:
    """Return a text with each URL cut to its scheme and host: chat services keep their secret in the path."""
    return _URL_AFTER_SCHEME.sub(r"://\1", text)


def escape_controls(line: str) -> str:
    """Escape control and bidirectional characters as JSON does: they may come from servers, and affect a terminal."""
    if line.isprintable():
        return line
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in line)
