"""Remembers the routers that read this gateway's stream of routes, so that the verdict can report one that stops."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from services.gateway.http import Request
from services.shared.runtime.clock import monotonic_s

PATH: Final = "/routers"
_HEADER: Final = "primacy-router"
_ID_HEADER: Final = "primacy-router-id"
"""Identifies a router whose address changes, such as a pod. Host names alone are not unique."""
_GRACE_S: Final = 10.0
"""Longer than a restart of HAProxy, and than its search for a silent stream."""
_FORGOTTEN_S: Final = 3600.0
"""A router that was retired cannot be told from one that has failed. One that is refused keeps trying, so it stays."""
_MOST_ROUTERS: Final = 2_000


@dataclass(slots=True)
class _Router:
    """Times are monotonic; `followed_s` is the end of its last stream, or its first attempt."""

    followed_s: float
    contact_s: float
    stream_count: int = 0
    is_refused: bool = False


class Routers:
    """The routers by id, or else by name and address. A request without a name is not one of a router."""

    def __init__(self, now_s: Callable[[], float] = monotonic_s) -> None:
        self._now_s = now_s
        self._routers: dict[str, _Router] = {}

    @contextmanager
    def following(self, request: Request, client: str) -> Iterator[None]:
        """Record a stream for the length of a block; `client` is its `host:port`."""
        router = self._of(request, client)
        router.stream_count += 1
        router.is_refused = False
        try:
            yield
        finally:
            router.stream_count -= 1
            router.followed_s = router.contact_s = self._now_s()

    def note_refusal(self, request: Request, client: str) -> None:
        router = self._of(request, client)
        router.is_refused, router.contact_s = True, self._now_s()

    def states(self) -> dict[str, str]:
        """Return `following`, `refused` or `silent` for each router."""
        now_s = self._now_s()
        self._routers = {
            name: router
            for name, router in self._routers.items()
            if router.stream_count or now_s - router.contact_s < _FORGOTTEN_S
        }
        return {name: _state_of(router, now_s) for name, router in self._routers.items()}

    def _of(self, request: Request, client: str) -> _Router:
        new = _Router(self._now_s(), self._now_s())
        host_name, router_id = (
            re.sub(r"[^\w.-]", "_", request.headers.get(header, "")[:64], flags=re.ASCII)
            for header in (_HEADER, _ID_HEADER)
        )
        name = router_id or f"{host_name}@{client.rpartition(':')[0]}"
        if not host_name or len(self._routers) >= _MOST_ROUTERS:
            return self._routers.get(name, new)
        return self._routers.setdefault(name, new)


def _state_of(router: _Router, now_s: float) -> str:
    if router.stream_count or now_s - router.followed_s < _GRACE_S:
        return "following"
    return "refused" if router.is_refused else "silent"
