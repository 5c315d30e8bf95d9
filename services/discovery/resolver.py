"""Resolves host names with the resolver of the operating system, and checks whether a port accepts connections.

A call of the system resolver may hang indefinitely and cannot be aborted. It therefore runs in separate threads, and
its result is ignored after a deadline. The number of concurrent calls is the number of threads. Probes resolve names in
their own threads, which a hanging call here does not block.
"""

import asyncio
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Final

from primacy.discovery.v1.discovery_pb2 import ResolveResponse

from services.discovery.core.model import NameNotResolved
from services.discovery.core.topology.naming import LookupResult
from services.shared.mapping import duration_to_proto
from services.shared.runtime.own_address import RESOLVER
from services.shared.topology.key import InstanceKey

THREADS: Final = 4
"""Number of concurrent lookups; further ones wait, and the wait counts towards their deadline."""


class SystemResolver:
    """A `Resolver` that uses the operating system. Bound to the running event loop."""

    def __init__(self, timeout: timedelta, ask: Callable[[str], LookupResult] | None = None) -> None:
        """Create a resolver.

        Args:
            timeout: Timeout of a lookup, and of a connection attempt.
            ask: Looks up a host, and may hang; None = the system resolver.
        """
        self._ask = ask or _ask
        self._timeout_s = timeout.total_seconds()
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="resolver")

    async def resolve(self, key: InstanceKey, *, connect: bool) -> ResolveResponse:
        """Return the addresses of a host name; see `ports.Resolver.resolve`."""
        answer = await self.look_up(key.host)
        if answer.problem:
            raise NameNotResolved(key.host, answer.problem)
        if not connect:
            return ResolveResponse(addresses=answer.addresses)
        started = time.monotonic()
        try:
            async with asyncio.timeout(self._timeout_s):
                # Connect to the returned addresses, because another lookup might return different ones.
                _, writer = await asyncio.open_connection(answer.addresses[0], key.port)
        except TimeoutError:
            return ResolveResponse(addresses=answer.addresses, connected=False, error="no connection in time")
        except OSError as error:
            number = error.errno or 0
            return ResolveResponse(
                addresses=answer.addresses, connected=False, error_number=number, error=error.strerror or str(error)
            )
        latency = duration_to_proto(timedelta(seconds=time.monotonic() - started))
        writer.close()
        return ResolveResponse(addresses=answer.addresses, connected=True, connect_latency=latency)

    async def look_up(self, host: str) -> LookupResult:
        """Return the result of a lookup; see `ports.Resolver.look_up`."""
        asked = asyncio.get_running_loop().run_in_executor(self._threads, self._ask, host)
        done, _ = await asyncio.wait((asked,), timeout=self._timeout_s)
        if done:
            return asked.result()
        asked.cancel()  # A lookup that has not started is cancelled.
        return LookupResult(problem="no answer in time")

    def close(self) -> None:
        """Stop all lookups, without waiting for hanging ones."""
        self._threads.shutdown(wait=False, cancel_futures=True)


def _ask(host: str) -> LookupResult:
    try:
        address_infos = RESOLVER.look_up(host, flags=socket.AI_CANONNAME)
    except (OSError, UnicodeError) as error:
        return LookupResult(problem=getattr(error, "strerror", None) or str(error))
    canonical = next((name for *_, name, _ in address_infos if name), "")
    return LookupResult(tuple(sorted({str(address[0]) for *_, address in address_infos})), canonical)
