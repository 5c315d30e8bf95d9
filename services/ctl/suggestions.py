"""The commands that a user may have meant by an unknown word. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Final

Words = tuple[str, ...]

_MOST: Final = 3
_CLOSE: Final = 0.8
"""A misspelt name is at least this similar; `recover` and `remove` are not."""


def similar_commands(word: str, helps: Mapping[Words, str], below: Words = ()) -> list[Words]:
    """Return the commands with that name, else with a similar one, else the one whose help has the word most often.

    Args:
        helps: The help of every command and group, by its words.
        below: The group in which the word was typed. Its commands are preferred, then those with fewer words.
    """
    names = {path: {path[-1], *path[-1].split("-"), "-".join(path[-2:])} for path in helps}
    close = set(get_close_matches(word, sorted({path[-1] for path in helps}), cutoff=_CLOSE))
    for wanted in ({word}, close):
        ranks = {path: (path[: len(below)] != below, len(path)) for path in helps if names[path] & wanted}
        if ranks:
            return [path for path, rank in ranks.items() if rank == min(ranks.values())][:_MOST]
    pattern = re.compile(rf"\b{re.escape(word)}\b", re.IGNORECASE)
    counts = {path: len(pattern.findall(text)) for path, text in helps.items() if path[:-1] == below}
    best = max(counts, key=counts.__getitem__)
    return [best] if counts[best] else []
