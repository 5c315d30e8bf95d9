"""The key-value stores of this node, all updated in parallel.

Every node keeps its configured stores correct: after every change of the directory, and at regular intervals. All nodes
write the same values and never replace newer ones, so they can share a store, and wrong entries are corrected, whatever
caused them.

The clients of Consul and ZooKeeper are imported with the first store that needs them: they cost time and memory at each
start (`python -X importtime -c "import consul, kazoo.client"`), which a node that publishes nowhere does not pay.
"""

import asyncio
import contextlib
import ipaddress
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Final, NoReturn

import grpc
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from services.recovery.controller.state import NodeState
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.procedures.engine.lease import LeaseGuard, to_nanoseconds
from services.recovery.integrations.publish.etcd import EtcdStore
from services.recovery.integrations.publish.key_value_entries import (
    ENDPOINT,
    TOKEN,
    Announcement,
    Newer,
    StoreAddress,
    Write,
    announcements,
    reconcile,
)
from services.recovery.integrations.publish.ports import (
    KeyValueStore,
    KnownPrimaries,
    StoreAccount,
    StoreUnavailable,
    error_of,
    keep_correct,
)
from services.recovery.integrations.publish.withdrawal import Withdrawals
from services.shared.mysql.tcp import ADDRESSES, AddressCache
from services.shared.runtime.rpc.grpc_client import (
    CONNECT_TIMEOUT,
    PING_MS,
    RenewingChannel,
    open_channel,
    open_tls_channel,
    read_pem,
)
from services.shared.runtime.security.system_authorities import read_system_authorities
from services.shared.topology.key import InstanceKey
lazy from services.recovery.integrations.publish.consul import ConsulAgent, ConsulStore
lazy from services.recovery.integrations.publish.zookeeper import ZookeeperStore

log = logging.getLogger(__name__)

Wanted = tuple[dict[str, Announcement], dict[str, str]]
"""The result of `announcements`."""

_ATTEMPTS: Final = 5
"""Maximum number of attempts if other writers are faster; they write the same values."""
_FAILURES: Final = 2
"""After this many failures the rest of a round is postponed to the next one."""

Resolve = Callable[[InstanceKey], Awaitable[frozenset[str] | None]]
"""Returns all IP addresses of a server; None if they cannot be resolved now."""


class StorePublisher:
    """Publishes to one store."""

    def __init__(
        self,
        store: KeyValueStore,
        resolve: Resolve,
        prefix: str,
        wanted: Callable[[], Wanted],
        interval: timedelta,
        is_routed: Callable[[str, int], bool | None] | None = None,
    ) -> None:
        """Create the publisher.

        Args:
            prefix: Prefix of all keys, without slashes at its ends.
            wanted: Returns the expected entries by alias, and why clusters cannot be published, by cluster ID.
            is_routed: See `Withdrawals.is_routed`; None = no primary is ever withdrawn from this store.
        """
        self._store = store
        self._resolve = resolve
        self._prefix = prefix
        self._wanted = wanted
        self._interval = interval
        self._is_routed = is_routed
        self._changed = asyncio.Event()
        self._logged_problems: dict[str, str] = {}
        self._known = KnownPrimaries(store.name)
        self.right = False
        """Whether all entries were correct at the last comparison."""
        self.error = ""
        """Why an entry could not be updated at the last comparison; empty = all could."""

    @property
    def name(self) -> str:
        return self._store.name

    def notice(self) -> None:
        self._changed.set()

    async def run(self) -> NoReturn:
        await keep_correct(self._round, self._changed, self._interval)

    async def close(self) -> None:
        await self._store.close()

    async def publish(self, cluster_id: str) -> str:
        """Update the entries of one cluster; return the result in one sentence.

        Raises:
            StoreUnavailable: The entries could not be read.
        """
        by_alias, problems = self._wanted()
        if cluster_id in problems:
            raise StoreUnavailable(f"nothing was published: {problems[cluster_id]}")
        own = [announcement for announcement in by_alias.values() if announcement.cluster_id == cluster_id]
        for wanted in own:
            outcome = await self._bring_up(wanted)
            if isinstance(outcome, Newer):
                raise StoreUnavailable(f"nothing was written: {outcome}, which is newer than {wanted.token}")
        summaries = [
            f"{self._prefix}/{announcement.alias} has {announcement.endpoint}, epoch {announcement.epoch}"
            for announcement in own
        ]
        return "; ".join(summaries)

    def reports(self) -> list[RouterReport]:
        return self._known.reports(self.error and f"{self.name} ({self.error})")

    async def check(self, request: CheckRoutersRequest) -> list[RouterReport]:
        """Return whether the entries of a cluster can be written now; nothing if it has none, or a later epoch."""
        own = (wanted for wanted in self._wanted()[0].values() if wanted.cluster_id == request.cluster_id)
        wanted = next(own, None)
        if wanted is None or wanted.epoch < request.epoch:
            return []

        async def update() -> None:
            await self.publish(request.cluster_id)
            if str(wanted.endpoint) != request.server:  # Only a write shows that the next one will be accepted.
                key = f"{self._prefix}/{wanted.alias}"
                stored = await self._store.read(key)
                same = Write({TOKEN: str(stored.token)}, stored.version, frozenset(stored.values))
                await self._store.write(key, same)

        error = await error_of(self.name, update(), request)
        return [self._known.report(error and f"{self.name} ({error})", request.cluster_id)]

    async def _round(self) -> bool:
        """Compare all entries once; return whether the store was reachable."""
        by_alias, problems = self._wanted()
        for cluster_id, problem in problems.items():
            self._log_once(f"cluster {cluster_id}", problem)
        failures = 0
        for wanted in by_alias.values():
            self._known.note(wanted.cluster_id, wanted.epoch, wanted.endpoint, is_written=False)
        for wanted in by_alias.values():
            try:
                outcome = await self._bring_up(wanted)
            except StoreUnavailable as error:
                failures += 1
                self._log_once(f"alias {wanted.alias}", str(error))
                if failures == _FAILURES:  # The store is unreachable, not the key: do not wait for a timeout per key.
                    break
            else:
                self._log_once(f"alias {wanted.alias}", str(outcome) if isinstance(outcome, Newer) else "")
        self.error = next(filter(None, (self._logged_problems.get(f"alias {alias}") for alias in by_alias)), "")
        self.right = not failures and not any(self._logged_problems.values())
        return not failures

    async def _bring_up(self, wanted: Announcement) -> Newer | None:
        """Write until the store has the expected entries, or newer ones; return the latter."""
        wanted = replace(wanted, addresses=await self._resolve(wanted.endpoint))
        key = f"{self._prefix}/{wanted.alias}"
        for _ in range(_ATTEMPTS):
            stored = await self._store.read(key)
            is_routed = True if self._is_routed is None else self._is_routed(wanted.cluster_id, wanted.epoch)
            outcome = reconcile(wanted, stored, is_routed=is_routed)
            if not isinstance(outcome, Write):
                self._known.note(wanted.cluster_id, wanted.epoch, wanted.endpoint, is_written=outcome is None)
                return outcome
            if await self._store.write(key, outcome):
                facts = {"store": self.name, "key": key, "instance": str(wanted.endpoint), "epoch": wanted.epoch}
                if outcome.put.get(ENDPOINT) == "":
                    log.warning("recovery.store_withdrawn", extra=facts)
                else:
                    log.info("recovery.store_written", extra={**facts, "names": sorted(outcome.put)})
        raise StoreUnavailable(f"{self.name}: {key} was changed by other writers at every attempt")

    def _log_once(self, subject: str, problem: str) -> None:
        """Log a problem once, and once when it is solved."""
        if self._logged_problems.get(subject, "") == problem:
            return
        self._logged_problems[subject] = problem
        facts = {"store": self.name, "subject": subject, "problem": problem}
        if problem:
            log.warning("recovery.store_inconsistent", extra=facts)
        else:
            log.info("recovery.store_consistent", extra=facts)


_MAX_WAIT: Final = timedelta(seconds=8)
"""Longest time that a recovery waits for one store; the store is still updated afterwards."""


class Stores:
    """Publishes to every store independently: an unreachable store does not delay the others."""

    def __init__(
        self, node_state: NodeState, publishers: Sequence[StorePublisher], withdrawals: Withdrawals | None
    ) -> None:
        self._withdrawals = withdrawals
        self._node_state = node_state
        self._publishers = {publisher.name: publisher for publisher in publishers}
        self._noticed = node_state.publications

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._publishers)

    @property
    def right(self) -> dict[str, bool]:
        """For each store, whether its entries were correct at the last comparison."""
        return {name: publisher.right for name, publisher in self._publishers.items()}

    def reports(self) -> list[RouterReport]:
        return [report for publisher in self._publishers.values() for report in publisher.reports()]

    async def check(self, request: CheckRoutersRequest) -> list[RouterReport]:
        if request.draining:  # The readers of a store learn of no drain.
            return []
        checked = await asyncio.gather(*(publisher.check(request) for publisher in self._publishers.values()))
        return [report for reports in checked for report in reports]

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        """Publish the new primary of a recovery in one store, and read it back; see `ports.SideEffectHandler`."""
        number, name = command.step.number, command.step.subject
        publisher = self._publishers.get(name)
        if publisher is None:
            return StepResult(number, StepState.FAILED, error=f"this node does not publish to {name}")
        guard.check(to_nanoseconds(_MAX_WAIT))
        try:
            async with asyncio.timeout(_MAX_WAIT.total_seconds()):
                return StepResult(number, StepState.DONE, await publisher.publish(command.recovery.cluster_id))
        except StoreUnavailable as error:
            problem = str(error)
        except TimeoutError:
            problem = f"{name} did not accept the update within {_MAX_WAIT.total_seconds():g} s"
        return StepResult(number, StepState.FAILED, error=f"{problem}; it is retried until it succeeds")

    def notice(self) -> None:
        if self._withdrawals is not None:
            self._withdrawals.notice()
        if self._noticed != self._node_state.publications:
            self._noticed = self._node_state.publications
            self._compare_all()

    def _compare_all(self) -> None:
        for publisher in self._publishers.values():
            publisher.notice()

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                for publisher in self._publishers.values():
                    tasks.create_task(publisher.run())
                if self._withdrawals is not None:
                    tasks.create_task(self._withdrawals.run(self._compare_all))
        finally:
            for publisher in self._publishers.values():
                await publisher.close()


def wanted_of(node_state: NodeState) -> Wanted:
    return announcements(node_state.primaries, node_state.snapshot.clusters)


_ETCD_OPTIONS: Final = (CONNECT_TIMEOUT, ("grpc.keepalive_time_ms", PING_MS), ("grpc.keepalive_timeout_ms", 5_000))
"""Pings end a connection to a vanished host. They are sent only during calls, or etcd would close the connection."""


@dataclass(frozen=True, slots=True)
class StoreAccess:
    """Credentials and certificates for stores; the same for all stores of a product.

    Attributes:
        ca_file: CA certificates for stores with TLS, PEM; None = those of the system.
        consul_token: Returns the current ACL token; empty = none.
        client_files: The files of the certificate and the key for stores with TLS, PEM; None = none is presented.
    """

    timeout: timedelta = timedelta(seconds=2)
    ca_file: Path | None = None
    consul_token: Callable[[], str] = str
    etcd_account: StoreAccount = field(default_factory=StoreAccount)
    zookeeper_account: StoreAccount = field(default_factory=StoreAccount)
    client_files: tuple[Path, Path] | None = None


def open_store(address: StoreAddress, access: StoreAccess) -> KeyValueStore:
    """Return a store, which connects on first use; must be called in the event loop that uses it.

    Raises:
        OSError: A file with certificates or a key cannot be read.
    """
    match address.product:
        case "zookeeper":
            return _zookeeper(address, access)
        case "etcd":
            channel = _etcd_channel(address, access)
            return EtcdStore(str(address), channel, access.timeout, access.etcd_account)
        case _:
            return _consul(address, access)


def _zookeeper(address: StoreAddress, access: StoreAccess) -> KeyValueStore:
    return ZookeeperStore(str(address), ",".join(address.hosts), access.timeout, access.zookeeper_account)


def _consul(address: StoreAddress, access: StoreAccess) -> KeyValueStore:
    host, _, port = address.hosts[0].rpartition(":")
    agent = ConsulAgent(
        host, int(port), address.tls, str(access.ca_file or ""), access.client_files, access.consul_token
    )
    return ConsulStore(str(address), agent, access.timeout)


def _etcd_channel(address: StoreAddress, access: StoreAccess) -> grpc.aio.Channel:
    if not address.tls:
        return open_channel(address.hosts[0], options=_ETCD_OPTIONS)

    def open_one() -> grpc.aio.Channel:
        authorities = read_pem(access.ca_file) if access.ca_file else read_system_authorities()
        chain, key = map(read_pem, access.client_files) if access.client_files else (None, None)
        credentials = grpc.ssl_channel_credentials(authorities or None, key, chain)
        return open_tls_channel(address.hosts[0], credentials, _ETCD_OPTIONS)

    return RenewingChannel([file for file in (access.ca_file, *(access.client_files or ())) if file], open_one)


def system_resolver(timeout: timedelta, cache: AddressCache = ADDRESSES) -> Resolve:
    """Return a function that asks the system's resolver; while that is slow, it returns the last addresses.

    The cache is that of connections, so it has a server that this node has just promoted.
    """
    threads = ThreadPoolExecutor(8, thread_name_prefix="resolve")

    async def addresses(server: InstanceKey) -> frozenset[str] | None:
        with contextlib.suppress(ValueError):
            return frozenset({str(ipaddress.ip_address(server.host))})
        try:
            async with asyncio.timeout(timeout_s := timeout.total_seconds()):
                records = await asyncio.wrap_future(threads.submit(cache.resolve, server, timeout_s, math.inf))
        except OSError, UnicodeError:  # The latter: a label of the name is empty or too long.
            return None
        return frozenset(str(address[0]).partition("%")[0] for _, address in records) or None

    return addresses
