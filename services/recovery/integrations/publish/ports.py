"""What publishing needs from a key-value store, the loop that corrects its data, and a thread for blocking clients.

Each blocking client has its own thread, so that an unreachable store delays only itself.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, NoReturn, Protocol

from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from services.recovery.integrations.publish.key_value_entries import StoredEntries, Write
from services.shared.mapping import time_to_proto
from services.shared.runtime.clock import utc_now
from services.shared.topology.key import InstanceKey

_FIRST_PAUSE_S: Final = 0.2


class StoreUnavailable(Exception):
    """A key-value store refused or did not respond in time: the request may or may not have been executed."""


@dataclass(frozen=True, slots=True)
class StoreAccount:
    """A user of a store, with a function for its current password; the empty one means no authentication."""

    user: str = ""
    password: Callable[[], str] = str


async def keep_correct(correct: Callable[[], Awaitable[bool]], changed: asyncio.Event, interval: timedelta) -> NoReturn:
    """Correct the data of another system after each change and at intervals; after a failure, with growing pauses.

    These reach half of the interval, which leaves time to connect: a system that returns is correct within one.

    Args:
        correct: Returns whether the system responded.
    """
    pause_s, interval_s = _FIRST_PAUSE_S, interval.total_seconds()
    while True:
        responded = await correct()
        pause_s = _FIRST_PAUSE_S if responded else min(2 * pause_s, interval_s / 2)
        with suppress(TimeoutError):
            async with asyncio.timeout(interval_s if responded else pause_s):
                await changed.wait()
                changed.clear()


class KnownPrimaries:
    """The primaries that one router is known to have, which are those of its last successful update."""

    def __init__(self, name: str, kind: RouterReport.Kind.ValueType = RouterReport.KIND_PUBLISHED) -> None:
        self._name = name
        self._kind = kind
        self._by_cluster: dict[str, tuple[int, InstanceKey, datetime | None]] = {}

    def note(
        self, cluster_id: str, epoch: int, primary: InstanceKey, *, is_written: bool, is_recent: bool = True
    ) -> None:
        """Record the result of an update; not `is_recent`: another node has written it, at an unknown time."""
        known = self._by_cluster.setdefault(cluster_id, (0, primary, None))
        if is_written and known[:2] != (epoch, primary):
            self._by_cluster[cluster_id] = epoch, primary, utc_now() if is_recent else None

    def report(self, error: str, cluster_id: str = "") -> RouterReport:
        """Return a report, given why an update has failed; empty = it has not."""
        epoch, primary, route_time = self._by_cluster.get(cluster_id, (0, "", None))
        return RouterReport(
            name=self._name,
            kind=self._kind,
            state=RouterReport.STATE_NOT_UPDATED if error else RouterReport.STATE_FOLLOWING,
            cluster_id=cluster_id,
            epoch=epoch,
            primary=str(primary),
            error=error,
            route_time=time_to_proto(route_time),
        )

    def reports(self, error: str) -> list[RouterReport]:
        """Return a report on the router, and after an error one for each of its clusters."""
        return [self.report(error, cluster_id) for cluster_id in ("", *(self._by_cluster if error else ()))]


async def error_of(name: str, update: Awaitable[object], request: CheckRoutersRequest) -> str:
    """Return why an update of a router fails, or does not end within the wait of a check; empty if it succeeds."""
    wait_s = request.wait.ToTimedelta().total_seconds()
    try:
        async with asyncio.timeout(wait_s):
            await update
    except StoreUnavailable as error:
        return str(error)
    except TimeoutError:
        return f"{name}: no response within {wait_s:g} s"
    return ""


class KeyValueStore(Protocol):
    """One key-value store. Every call ends within the timeout given at its creation, or raises `StoreUnavailable`."""

    @property
    def name(self) -> str:
        """Its address without credentials, for messages."""

    async def read(self, key: str) -> StoredEntries:
        """Return the values at a key and directly below it, by name; see `key_value_entries.py`."""

    async def write(self, key: str, write: Write) -> bool:
        """Write all values, or none if the version of the token has changed; return whether they were written."""

    async def close(self) -> None:
        """Release connections and threads."""


class ClientThread:
    """Runs calls in order. After a timeout, a call continues in the thread until its sockets time out."""

    def __init__(self, name: str, timeout: timedelta) -> None:
        self._name = name
        self._timeout_s = timeout.total_seconds()
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="store")

    async def run[T](self, call: Callable[[], T]) -> T:
        """Return the result of a call.

        Raises:
            StoreUnavailable: It timed out, or raised this error.
        """
        try:
            async with asyncio.timeout(self._timeout_s):
                return await asyncio.get_running_loop().run_in_executor(self._executor, call)
        except TimeoutError:
            raise StoreUnavailable(f"{self._name} did not respond within {self._timeout_s:g} s") from None

    def close(self) -> None:
        """Accept no more calls; a running one ends by its own timeout."""
        self._executor.shutdown(wait=False, cancel_futures=True)
