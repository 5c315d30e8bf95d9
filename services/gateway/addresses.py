"""Resolves the names of servers for HAProxy, whose scripts can only set IP addresses."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from services.shared.runtime.values import is_loopback

_EXPIRY_S: Final = 10.0


class Addresses:
    """A cache of DNS results. Lookups run in the background, so slow DNS delays no route."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._pool = ThreadPoolExecutor(4, thread_name_prefix="dns")
        self._addresses: dict[str, str] = {}
        self._due_at: dict[str, float] = {}

    def of(self, endpoint: str) -> str:
        """Return the last known IP address of `host:port`; empty = there is none yet."""
        host = endpoint.rpartition(":")[0]
        if time.monotonic() >= self._due_at.get(host, 0):
            self._due_at[host] = float("inf")
            try:
                self._addresses[host] = str(ipaddress.ip_address(host))
            except ValueError:
                lookup = asyncio.get_running_loop().run_in_executor(self._pool, _resolve, host)
                lookup.add_done_callback(partial(self._store, host))
        return self._addresses.get(host, "")

    def close(self) -> None:
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _store(self, host: str, lookup: asyncio.Future[str]) -> None:
        self._due_at[host] = time.monotonic() + _EXPIRY_S
        if not lookup.cancelled() and lookup.result() not in ("", self._addresses.get(host)):
            self._addresses[host] = lookup.result()
            self._on_change()


def _resolve(host: str) -> str:
    """Return an address of a name, IPv4 if there is one; empty = the lookup failed."""
    try:
        results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return ""
    addresses = [ipaddress.ip_address(result[4][0]) for result in results]
    # Debian resolves the name of the local host to 127.0.1.1, which is another server on the host of HAProxy.
    usable = [address for address in addresses if not address.is_loopback or is_loopback(f"{host}:1")]
    return str(min(usable, key=lambda address: (address.version, address), default=""))
