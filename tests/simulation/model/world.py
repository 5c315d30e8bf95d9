"""What all parts of a simulation share: the loop, the network between hosts, and the timeline."""

import asyncio
import contextvars
import enum
import hashlib
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, cast

from tests.simulation.model.loop import START_S, VirtualLoop

if TYPE_CHECKING:
    from services.shared.topology.key import InstanceKey
    from tests.simulation.model.server import Server


_EPOCH: Final = datetime(2026, 1, 1, tzinfo=UTC)
_LAN_S: Final = 0.0002


class Link(enum.Enum):
    """What the packets between two hosts carry."""

    SERVERS = "to servers"
    NODES = "between nodes"
    RAFT = "Raft"
    REPLICATION = "replication"


_LINKS: Final[dict[tuple[str, ...], Link]] = {
    ("node", "server"): Link.SERVERS,
    ("node", "node"): Link.NODES,
    ("server", "server"): Link.REPLICATION,
}


class World:
    """Hosts and their links. Create it in a `VirtualLoop`.

    Attributes:
        sites: The site of each host; a host that is not listed does not exist.
        timeline: What has happened, as seconds since the start and a sentence.
        outline: The same without times and details.
        operations: The statements, orders and copies with which primacy has changed a server, by its host.
        traps: Called with the host of the leader, the server, the token and the name of a statement that is being sent.
        copy_s: How long a copy of a server takes.
        crashes: Exceptions that have ended a task.
        added_delays_s: Further time of each packet on a kind of link, whatever the sites of its hosts.
        clock_offsets_s: How far the wall clock of each host is ahead of the true time.
    """

    def __init__(self, seed: int, wan_delay_s: float = 0.0, copy_s: float = 2.0) -> None:
        """Create a world without hosts; `wan_delay_s` is the time of a packet between two sites."""
        self.sites: dict[str, str] = {}
        self.servers: list[Server] = []
        self.timeline: list[tuple[float, str]] = []
        self.outline: list[str] = []
        self.operations: defaultdict[str, list[str]] = defaultdict(list)
        self.traps: list[Callable[[str, InstanceKey, int, str], None]] = []
        self.crashes: list[BaseException] = []
        self.added_delays_s: dict[Link, float] = {}
        self.clock_offsets_s: defaultdict[str, float] = defaultdict(float)
        self._past_offsets_s = {0.0}
        self.loop = cast(VirtualLoop, asyncio.get_running_loop())
        self.copy_s = copy_s
        self._seed = seed
        self._stream_counts: Counter[str] = Counter()
        self.wan_delay_s = wan_delay_s
        self._cuts: Counter[str | tuple[str, str]] = Counter()
        self._waiting: dict[asyncio.Future[bool], Callable[[], object]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()

    @property
    def now_s(self) -> float:
        return self.loop.now_s

    @staticmethod
    @lru_cache(maxsize=64)
    def time_of(moment_s: float) -> datetime:
        """Return the wall time of a moment."""
        return _EPOCH + timedelta(seconds=moment_s)

    def moment_of(self, time: datetime) -> float:
        """Return the latest past moment at which the wall clock of a host may have shown a time."""
        moments_s = [(time - _EPOCH).total_seconds() - offset_s for offset_s in self._past_offsets_s]
        return max((moment_s for moment_s in moments_s if moment_s <= self.now_s + 0.001), default=min(moments_s))

    def step_clock(self, host: str, step_s: float) -> None:
        """Set the wall clock of a host forward, or back if the step is negative."""
        self.clock_offsets_s[host] += step_s
        self._past_offsets_s.add(self.clock_offsets_s[host])

    def note(self, text: str, detail: str = "") -> None:
        """Add a line to the timeline. Indent what primacy does; a transcript leaves out the detail."""
        self.timeline.append((self.now_s - START_S, f"{text}: {detail}" if detail else text))
        self.outline.append(text)

    def stream(self, purpose: str) -> random.Random:
        """Return new random numbers, which depend only on the seed and on the earlier streams of the same purpose."""
        self._stream_counts[purpose] += 1
        return random.Random(f"{self._seed} {purpose} {self._stream_counts[purpose]}")

    def server_at(self, endpoint: InstanceKey) -> Server | None:
        return next((server for server in self.servers if server.key == endpoint), None)

    # Tasks and conditions.

    def spawn[T](self, work: Coroutine[Any, Any, T], context: contextvars.Context | None = None) -> asyncio.Task[T]:
        """Start a task that no other one awaits; an exception in it counts as a crash."""
        task = self.loop.create_task(work, context=context)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.remove(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.crashes.append(error)

    async def until(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until a condition holds after a call of `changed`; return False at the timeout."""
        if condition():
            return True
        future: asyncio.Future[bool] = self.loop.create_future()
        self._waiting[future] = condition
        timer = None if timeout_s is None else self.loop.call_later(timeout_s, _resolve, future, False)
        try:
            return await future
        finally:
            del self._waiting[future]
            if timer is not None:
                timer.cancel()

    def changed(self) -> None:
        """Wake the tasks whose conditions hold now. They run later, when a condition may no longer hold."""
        for future, condition in self._waiting.items():
            if condition():
                _resolve(future, True)

    # The network.

    def is_open(self, host: str, peer: str) -> bool:
        """Return whether packets pass between two hosts."""
        if peer not in self.sites or host not in self.sites:
            return False
        cuts = self._cuts
        if not cuts or host == peer:
            return True
        if host in cuts or peer in cuts or (host, peer) in cuts or (peer, host) in cuts:
            return False
        site, other = self.sites[host], self.sites[peer]
        return site == other or not (site in cuts or other in cuts)

    def delay_s(self, host: str, peer: str) -> float:
        """Return the time of one packet, which varies by a fifth."""
        delay_s = self.least_delay_s(host, peer) * (1 + 0.2 * _jitter(self._seed, host, peer, int(self.loop.now_s)))
        if (
            self.added_delays_s
            and host != peer
            and (link := _LINKS.get(tuple(sorted(map(self._kind_of, (host, peer))))))
        ):
            delay_s += self.added_delays_s.get(link, 0)
        return delay_s

    def _kind_of(self, host: str) -> str:
        return "server" if any(server.host == host for server in self.servers) else host.partition(".")[0]

    def least_delay_s(self, host: str, peer: str) -> float:
        return _LAN_S + (0 if self.sites.get(host) == self.sites.get(peer) else self.wan_delay_s)

    @contextmanager
    def cut(self, what: str | tuple[str, str]) -> Iterator[None]:
        """Drop all packets of a host, those between a site and the others, or those between two hosts."""
        for server in self.servers:  # A connection whose end the source has noticed must not be listed again.
            server.dumps = server.replicas
        self._cuts[what] += 1
        self.changed()
        try:
            yield
        finally:
            self._cuts -= Counter([what])
            self.changed()


@lru_cache(maxsize=256)
def _jitter(seed: int, host: str, peer: str, second: int) -> float:
    """Return a number from 0 to 1. A link draws one per second, not per packet, so a further packet delays no other."""
    return int.from_bytes(hashlib.blake2b(f"{seed} {host} {peer} {second}".encode(), digest_size=4).digest()) / 2**32


def _resolve(future: asyncio.Future[bool], result: bool) -> None:
    if not future.done():
        future.set_result(result)
