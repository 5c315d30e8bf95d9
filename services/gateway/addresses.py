"""Resolves the names of servers for HAProxy, whose scripts can only set IP addresses."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Callable
from functools import partial
from typing import Final

from services.shared.runtime.clock import monotonic_s

_EXPIRY_S: Final = 10.0

LookUp = Callable[[str], asyncio.Future[str]]
"""Starts to resolve a host name to an IP address; empty = the lookup failed."""


class Addresses:
    """A cache of DNS results. Lookups run in the background, so slow DNS delays no route."""

    def __init__(self, look_up: LookUp, on_change: Callable[[], None]) -> None:
        self._look_up = look_up
        self._on_change = on_change
        self._addresses: dict[str, str] = {}
        self._due_at: dict[str, float] = {}

    def of(self, endpoint: str) -> str:
        """Return the last known IP address of `host:port`; empty = there is none yet."""
        host = endpoint.rpartition(":")[0]
        if monotonic_s() >= self._due_at.get(host, 0):
            self._due_at[host] = float("inf")
            try:
                self._addresses[host] = str(ipaddress.ip_address(host))
            except ValueError:
                self._look_up(host).add_done_callback(partial(self._store, host))
        return self._addresses.get(host, "")

    def _store(self, host: str, lookup: asyncio.Future[str]) -> None:
        self._due_at[host] = monotonic_s() + _EXPIRY_S
        if not lookup.cancelled() and lookup.result() not in ("", self._addresses.get(host)):
            self._addresses[host] = lookup.result()
            self._on_change()
