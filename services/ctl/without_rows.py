"""Removes rows from evidence. They come from the errors of servers, which put values and statements in quotes."""

import re
from typing import Final

_NAME: Final = r"\b(?:user|transaction|key|table|column|database|channel|source|master) '[\w.:@%/-]*'(?:@'[\w.:%/-]*')?"
_REST_OF_STRING: Final = r"""(?:(?<!\w)|(?<=\\[nrt]))'(?:[^"\\]|\\.)*+"""
_QUOTED: Final = re.compile(f"({_NAME})|{_REST_OF_STRING}", re.IGNORECASE)
_REMOVED: Final = "'(removed)"


def without_rows(json_text: str) -> str:
    """Return JSON in which each string ends at its first quoted text that is not a name.

    A server neither escapes the quotes in a value nor always closes them, so the end of a value is not known. Example:
    `on table 'shop.users'; Duplicate entry 'O'Neil' for key 'name'` becomes `on table 'shop.users'; Duplicate entry
    '(removed)`.
    """
    return _QUOTED.sub(lambda match: match[1] or _REMOVED, json_text)
