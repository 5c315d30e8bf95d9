"""JSON output, and complete lists, page by page.

JSON is protobuf's, with the field names of the protos, one object per line.
"""

import copy
import dataclasses
import enum
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, Protocol, Self

from google.protobuf.message import Message
lazy from google.protobuf.json_format import MessageToDict

from services.shared.wording import escape_controls


class OutputFormat(enum.StrEnum):
    """Output format."""

    TEXT = "text"
    JSON = "json"


def json_line(value: Message | Mapping[str, Any]) -> str:
    """Return a JSON object on one line; mappings and lists may contain messages and dataclasses.

    A message has the names of its proto, and also the fields with default values.
    """
    return escape_controls(json.dumps(_plain(value), ensure_ascii=False))


def _plain(value: Any) -> Any:
    match value:
        case Message():
            return MessageToDict(value, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
        case Mapping():
            return {str(key): _plain(item) for key, item in value.items()}
        case str():
            return value
        case Sequence():
            return [_plain(item) for item in value]
        case _ if dataclasses.is_dataclass(value) and not isinstance(value, type):
            return dataclasses.asdict(value)
        case _:
            return value


PAGE_SIZE: Final = 1000
"""Maximum page size of the services."""


class ListRequest(Protocol):
    """The common part of list requests."""

    page_size: int
    page_token: str


class Page(Protocol):
    """The common part of list responses."""

    next_page_token: str

    def MergeFrom(self, other_msg: Self, /) -> None:  # noqa: N802  The name in proto messages.
        """Append the items of another response, as proto messages do."""


async def all_pages[ListT: ListRequest, PageT: Page](ask: Callable[[ListT], Awaitable[PageT]], request: ListT) -> PageT:
    """Return all pages of a list as one; page size and token of the request are ignored."""
    asked = copy.deepcopy(request)
    asked.page_size, asked.page_token = PAGE_SIZE, ""
    whole = await ask(asked)
    while whole.next_page_token:
        asked.page_token, whole.next_page_token = whole.next_page_token, ""
        whole.MergeFrom(await ask(asked))
    return whole
