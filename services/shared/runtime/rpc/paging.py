"""Pagination. A page token has the sort key of the last item, so changes between two pages skip nothing."""

import base64
import binascii
import json
from collections.abc import Callable, Sequence
from typing import Final

from services.shared.runtime.errors import InvalidField, parse_all

DEFAULT_PAGE_SIZE: Final = 100
MAX_PAGE_SIZE: Final = 1000

Place = tuple[str | int, ...]
"""Sort key of an item; unique within its list."""


def page_of[T](items: Sequence[T], place: Callable[[T], Place], size: int, token: str) -> tuple[Sequence[T], str]:
    """Return one page, and the token of the next one, empty on the last page.

    Args:
        items: All items, in any order.
        place: Returns the sort key of an item.
        size: `page_size` of the request; 0 = the default, 100.
        token: `page_token` of the request; empty = the first page.

    Raises:
        InvalidField: The size is above 1000, or the token does not belong to this list.
    """
    size, after = parse_all(size=lambda: page_size(size), after=lambda: token and parse_token(token)).values()
    rest = sorted(items, key=place)
    if after:
        try:
            rest = [item for item in rest if place(item) > after]
        except TypeError:
            raise foreign_token() from None
    page = rest[:size]
    return page, format_token(place(page[-1])) if len(rest) > len(page) else ""


def page_size(size: int) -> int:
    """Return the maximum number of items on a page, 0 = 100; raise `InvalidField` above 1000."""
    if size > MAX_PAGE_SIZE:
        raise InvalidField("page_size", f"is not between 1 and {MAX_PAGE_SIZE}")
    return size or DEFAULT_PAGE_SIZE


def format_token(place: Place) -> str:
    """Return the token of the page after a sort key, for lists that are not in memory."""
    return base64.urlsafe_b64encode(json.dumps(place, separators=(",", ":")).encode()).decode()


def parse_token(token: str) -> Place:
    """Return the sort key in a token, or raise `InvalidField`."""
    try:
        parts = json.loads(base64.b64decode(token, altchars=b"-_", validate=True))
    except binascii.Error, ValueError, RecursionError:
        raise foreign_token() from None
    if not isinstance(parts, list) or not parts or not all(isinstance(part, str | int) for part in parts):
        raise foreign_token()
    return tuple(parts)


def foreign_token() -> InvalidField:
    """Return the error for a token that does not belong to this list."""
    return InvalidField("page_token", "is not a token from an earlier page of this list; start again without it")
