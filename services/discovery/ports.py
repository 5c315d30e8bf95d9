"""The interfaces that the use cases need."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Protocol

from primacy.discovery.v1.discovery_pb2 import ResolveResponse

from services.discovery.core.model import PoolState, ProbeDepth, ProbeResult, QueryResults
from services.discovery.core.probes.profile import Profile
from services.discovery.core.probes.schema import SchemaObjects, SchemaSummary
from services.discovery.core.scheduling.baseline import Response
from services.discovery.core.scheduling.schedule import ProbePriority
from services.discovery.core.topology.history import HistoryEvent, HistoryQuery
from services.discovery.core.topology.naming import LookupResult
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class Clock(Protocol):
    """The clocks of the system."""

    def boottime_ns(self) -> int:
        """Return the monotonic time in nanoseconds since boot."""

    def utc_now(self) -> datetime:
        """Return the time on the steady clock, in UTC."""


class WatchListener(Protocol):
    """Takes the outcome of `Prober.watch`."""

    def note_unchanged(self, key: InstanceKey, response: Response, newest: int) -> None:
        """Take a response that was kept; see `Baseline.newest`."""

    def note_other(self, key: InstanceKey, *, has_changed: bool) -> None:
        """Take a probe that `Prober.probe` must continue: its response is a change, or else is late or missing."""


class Prober(Protocol):
    """Probes servers, each over one persistent connection that is watched between probes."""

    async def probe(
        self, key: InstanceKey, depth: ProbeDepth, deadline: timedelta, slot: ProbePriority, on_long: Callable[[], None]
    ) -> ProbeResult:
        """Probe a server; only one call per server may run at a time.

        Args:
            depth: The amount of data to read; a new connection always reads more.
            deadline: Maximum duration after the start; then the probe fails with a timeout.
            on_long: Called if it still runs `SLOW_PROBE_S` after its start, which is rare; the wait for a slot does not
                count.

        Raises:
            NoSlot: The probe did not start within the `MAX_WAIT_S` of its pool.
        """

    def watch(self, key: InstanceKey, origin: bytes, least: int, max_wait_s: float, listener: WatchListener) -> bool:
        """Send a routine probe whose response is only compared with a `Baseline`; False: only `probe` can read it.

        A call of `probe` continues such a probe, and returns its result, unless it has ended as unchanged.
        """

    def kept(self, key: InstanceKey) -> Sequence[ProbeResult]:
        """Parse the unchanged responses that are kept, oldest first. Call it before `probe`, which drops them."""

    def prioritize(self, key: InstanceKey, slot: ProbePriority) -> None:
        """Raise the priority of a waiting probe; a running one is not affected."""

    def pools(self) -> Sequence[PoolState]:
        """Return the state of each pool, the most important first."""

    def forget(self, key: InstanceKey) -> None:
        """Close the connection to a server, if there is one."""

    async def close(self) -> None:
        """Stop all probes and close all connections."""


class ProfileReader(Protocol):
    """Reads what replicas are compared by."""

    async def read(self, server: Instance) -> Profile | str | None:
        """Return the profile of a server, or the error with which it refuses the query; None: it has not responded."""

    async def read_schema_summary(self, server: Instance) -> SchemaSummary | str | None:
        """Return the checksums of the schema of a server; failures are returned as by `read`."""

    async def read_schema_objects(self, server: Instance, row_counts: Mapping[int, int]) -> SchemaObjects | str | None:
        """Return the objects in some buckets, given with their sizes from a summary; failures as by `read`."""


class QueryRunner(Protocol):
    """Runs the queries of operators over separate connections."""

    async def ask(self, key: InstanceKey, queries: Mapping[str, str]) -> QueryResults:
        """Run named queries on a server; only one call per server may run at a time. Errors are returned as gaps."""

    def forget(self, key: InstanceKey) -> None:
        """Close the connection to a server, if there is one."""

    async def close(self) -> None:
        """Close all connections."""


class Store(Protocol):
    """Stores data across restarts; the methods never wait for the disk."""

    def save(self, instances: Iterable[Instance], *, urgent: bool) -> None:
        """Write instances within a second, or a few if not urgent; a newer state may replace an unwritten one."""

    def remove(self, keys: Iterable[InstanceKey]) -> None:
        """Schedule the removal of instances."""

    def note(self, events: Sequence[HistoryEvent]) -> None:
        """Schedule events of the history to be written in order."""

    def save_alias(self, cluster_id: str, alias: str) -> None:
        """Schedule the alias of a cluster to be written."""

    @property
    def healthy(self) -> bool:
        """Whether the last write succeeded."""


class History(Protocol):
    """Reads the history; each call may wait for the disk, so it must run in a thread."""

    def events(self, query: HistoryQuery) -> list[tuple[int, HistoryEvent]]:
        """Return events with their numbers, newest first."""

    def states_at(self, time: datetime) -> tuple[list[Instance], datetime | None]:
        """Return the state of each instance at a time, and the time of the latest of these events."""

    def oldest_time(self) -> datetime | None:
        """Return the time of the oldest stored event; None = there is none."""


class Resolver(Protocol):
    """Resolves host names."""

    async def resolve(self, key: InstanceKey, *, connect: bool) -> ResolveResponse:
        """Return the addresses of a host name, and whether its port accepts a connection.

        Raises:
            NameNotResolved: The name has no address.
        """

    async def look_up(self, host: str) -> LookupResult:
        """Return the addresses and the canonical name of a host, or the error. Limited by a timeout; never raises."""
