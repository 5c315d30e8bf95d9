"""The state that all open pages share: each change is written once, and sent to every page.

A page remembers only how far it has read. One that reads slowly therefore costs no memory: if it falls too far behind,
it gets the whole state again.
"""

import asyncio
import json
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, Final

_KEPT: Final = 256
"""Maximum number of changes that a page may lag behind; beyond it, the page gets the complete state."""
_MAX_BYTES: Final = 4 << 20
"""The same in bytes."""
_ENTRIES: Final = 200
"""Entries in one line of the whole state: some 50 KB, so that a browser shows the first ones early."""
RESET: Final = b'{"reset":true}\n'
"""Makes a page discard its data."""


class Board:
    """Values by key, such as `server/db1:3306`, and the changes since."""

    def __init__(self) -> None:
        self._values: dict[str, str] = {}
        self._unsent: dict[str, str] = {}
        self._changes: deque[bytes] = deque()
        self._bytes = 0
        self._newest = 0
        self._news = asyncio.Event()
        self.touched = asyncio.Event()
        """Set when a reader waits for `publish`."""

    def put(self, key: str, value: Any) -> None:
        """Set a value; None removes it."""
        text = "null" if value is None else json.dumps(value, ensure_ascii=False, separators=(",", ":"))
        if self._values.get(key, "null") == text:
            return
        if value is None:
            del self._values[key]
        else:
            self._values[key] = text
        self._unsent[key] = text
        self.touched.set()

    def replace(self, kind: str, values: Mapping[str, Any]) -> None:
        """Set all values of a kind, the first part of their keys."""
        gone = [key for key in self._values if key.startswith(f"{kind}/") and key.partition("/")[2] not in values]
        for key in gone:
            self.put(key, None)
        for name, value in values.items():
            self.put(f"{kind}/{name}", value)

    def publish(self) -> None:
        """Combine the changes since the last call into one line for all pages."""
        self.touched.clear()
        if not self._unsent:
            return
        line = _line(self._unsent)
        self._unsent = {}
        self._changes.append(line)
        self._bytes += len(line)
        self._newest += 1
        while len(self._changes) > _KEPT or self._bytes > _MAX_BYTES:
            self._bytes -= len(self._changes.popleft())
        self._news.set()
        self._news = asyncio.Event()

    def lines(self, seen: int | None) -> Iterator[bytes]:
        """Yield the lines that a page has not received.

        Args:
            seen: The value of `newest` at its last call; None = it has received nothing.
        """
        missing = len(self._changes) + 1 if seen is None else self._newest - seen
        if missing <= len(self._changes):
            yield from list(self._changes)[len(self._changes) - missing :]
            return
        yield RESET
        entries = list(self._values.items())
        for start in range(0, len(entries), _ENTRIES):
            yield _line(dict(entries[start : start + _ENTRIES]))

    @property
    def newest(self) -> int:
        return self._newest

    async def wait(self, seen: int, at_most_s: float) -> bool:
        """Wait until there is a newer change; return False if there was none in time."""
        if self._newest == seen:
            try:
                async with asyncio.timeout(at_most_s):
                    await self._news.wait()
            except TimeoutError:
                return False
        return True


def _line(texts: Mapping[str, str]) -> bytes:
    return ("{" + ",".join(f"{json.dumps(key)}:{text}" for key, text in texts.items()) + "}\n").encode()
