"""Watches the connections of a primary, and holds back its replies while it is cut off. See `isolation.py`."""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Final, NoReturn, Protocol

from primacy.recovery.v1 import agent_pb2 as pb

from services.agent import isolation, sockets
from services.agent.addresses import resolve
from services.agent.clients import Clients
from services.agent.errors import Refused
from services.agent.firewall import BLOCKED_NS, Firewall
from services.agent.isolation import Hold, Isolation, Link, Plan, Verdict
from services.agent.memory import Memory, StoredFence
from services.agent.sockets import Socket
from services.shared.topology.key import plain_address

log = logging.getLogger(__name__)

_SAMPLE_S: Final = 0.1
_LIST_S: Final = 5.0
"""A list of all connections makes the kernel search its whole table, so in between only known ones are looked up."""
_WATCHED_COUNT: Final = 8
"""Connections that are looked up for each replica; an application on its host may have hundreds."""
_LOOKUP_S: Final = 60.0
_TASK: Final = "hold back replies"


class Group(Protocol):
    """The nodes."""

    @property
    def addresses_by_node(self) -> list[frozenset[str]]: ...

    @property
    def ports(self) -> set[int]: ...

    def report(self) -> None:
        """Send a report to all nodes, to which a leader responds."""


def clients_of(port: int, plan: Plan, nodes: Group) -> Clients:
    return Clients(port, plan.members, frozenset[str]().union(*nodes.addresses_by_node), nodes.ports)


class SelfFence:
    """The self-fence of one server. Create and use it in the event loop."""

    def __init__(
        self,
        port: int,
        memory: Memory,
        nodes: Group,
        is_running: Callable[[], bool],
        attempt: Callable[[str], AbstractContextManager[None]],
    ) -> None:
        """Prepare it; `attempt` turns an error of a task into a problem in the report."""
        self._port = port
        self._memory = memory
        self._nodes = nodes
        self._is_running = is_running
        self._attempt = attempt
        self._firewall = Firewall(port)
        stored = memory.facts.self_fences.get(port)
        self._state = Isolation(stored.plan, stored.hold) if stored else Isolation()
        self._may_have_rules = self.is_holding
        self._clients_plan = self._state.plan or Plan()
        self._changed = asyncio.Event()
        self._watched: list[Socket] = []
        self._listed_s = -math.inf
        self._lookups: dict[str, tuple[float, asyncio.Task[None]]] = {}
        self._resolved: dict[str, frozenset[str]] = {}

    @property
    def is_holding(self) -> bool:
        return self._state.hold is not Hold.NONE

    @property
    def is_armed(self) -> bool:
        return self._state.is_armed

    async def run(self) -> NoReturn:
        """Watch the server until cancelled."""
        while True:
            if not (self._state.is_planned or self.is_holding or self._may_have_rules):
                self._changed.clear()
                await self._changed.wait()
            with self._attempt(_TASK):
                self._sample()
            if self._state.needs_leader:
                self._nodes.report()
            await asyncio.sleep(_SAMPLE_S)

    def obey(self, order: pb.SelfFence) -> None:
        """Take a current message of the leader."""
        acknowledgers = tuple(self._addresses_of(replica.hosts) for replica in order.acknowledgers)
        heartbeat_s, timeout_s = order.heartbeat_ms / 1000, order.failure_timeout_ms / 1000
        plan = Plan(self._addresses_of(order.member_hosts), acknowledgers, order.wait_count, heartbeat_s, timeout_s)
        with self._attempt(_TASK):
            self._enter(isolation.after_verdict(self._state, Verdict(order.role), plan, time.monotonic()))

    def disconnect_clients(self) -> None:
        """Hold back the replies, and discard those so far, before the leader fences the server; raise `OSError`."""
        self._enter(isolation.before_fence(self._state, time.monotonic()))
        self.discard()

    def release(self) -> None:
        """End a hold, and begin none until a leader has responded again; raise `Refused` or `OSError`."""
        if self._state.hold is Hold.DISCARD:
            raise Refused("a leader has reported that another server has replaced this one")
        self._enter(Isolation())

    def discard(self) -> None:
        """Discard the replies that are held; raise `OSError`."""
        if self.is_holding:
            self._clients.disconnect()

    @property
    def _clients(self) -> Clients:
        return clients_of(self._port, self._clients_plan, self._nodes)

    def _sample(self) -> None:
        plan, now_s = self._state.plan or Plan(), time.monotonic()
        reachable = isolation.find_reachable_replicas(plan, _to_links(sockets.read_again(self._watched)))
        is_probed = False
        if len(reachable) < plan.wait_count or now_s - self._listed_s >= _LIST_S:
            connections = sockets.sockets_at(self._port, sockets.ESTABLISHED)
            self._watched, self._listed_s = _choose_watched(plan, connections), now_s
            links = _to_links(connections)
            reachable = isolation.find_reachable_replicas(plan, links)
            is_probed = isolation.has_majority(self._nodes.addresses_by_node, links)
        self._enter(isolation.after_sample(self._state, reachable, is_probed, now_s))

    def _enter(self, state: Isolation) -> None:
        """Make the packet filter and the sockets match a state; raise `OSError`, after which the next call retries."""
        earlier, self._state = self._state, state
        if state.plan != earlier.plan:
            self._listed_s = -math.inf
            self._clients_plan = state.plan or self._clients_plan
        if (state.plan, state.hold) != (earlier.plan, earlier.hold):
            self._store(state)
            self._changed.set()
        if self.is_holding or self._may_have_rules:
            self._apply(discards=Hold.DISCARD in (state.hold, earlier.hold) or not self._is_running())
        if state.hold is not earlier.hold:
            log.warning("agent.hold_changed", extra={"port": self._port, "hold": state.hold.value})
            self._nodes.report()

    def _apply(self, *, discards: bool) -> None:
        clients, self._may_have_rules = self._clients, True
        if self.is_holding:  # This also restores rules that were flushed.
            clients.hold(self._firewall, BLOCKED_NS)
        # A session that was killed or shut down may have left an "OK" for a commit that no replica has.
        clients.disconnect(sockets.MAY_SEND if discards else sockets.CLOSING)
        if not self.is_holding:
            self._firewall.release()
            self._may_have_rules = False

    def _store(self, state: Isolation) -> None:
        if state.plan is None:
            self._memory.facts.self_fences.pop(self._port, None)
        else:
            self._memory.facts.self_fences[self._port] = StoredFence(state.plan, state.hold)
        self._memory.save()

    def _addresses_of(self, hosts: Iterable[str]) -> frozenset[str]:
        """Return the addresses of hosts. Names are looked up in the background, and count from a later message on."""
        addresses = set[str]()
        for host in hosts:
            try:
                addresses.add(str(plain_address(host)))
            except ValueError:
                addresses |= self._resolved.get(host, frozenset())
                began_s, lookup = self._lookups.get(host, (-math.inf, None))
                if (lookup is None or lookup.done()) and time.monotonic() - began_s >= _LOOKUP_S:
                    self._lookups[host] = time.monotonic(), asyncio.create_task(self._look_up(host))
        return frozenset(addresses)

    async def _look_up(self, host: str) -> None:
        with suppress(OSError, UnicodeError):
            self._resolved[host] = frozenset(str(plain_address(str(address))) for address in await resolve(host))


def _to_links(connections: Iterable[Socket]) -> list[Link]:
    return [
        Link(connection.remote_address, connection.silent_s, connection.is_unanswered, connection.is_full)
        for connection in connections
    ]


def _choose_watched(plan: Plan, connections: Sequence[Socket]) -> list[Socket]:
    """Return the busiest connections of each acknowledger. Every commit is sent on the one that replicates."""
    busiest = sorted(connections, key=lambda connection: connection.silent_s)
    watched = []
    for addresses in plan.acknowledgers:
        watched += [connection for connection in busiest if connection.remote_address in addresses][:_WATCHED_COUNT]
    return watched
