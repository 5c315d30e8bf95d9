"""Keeps the reserve session on each strict primary, and as the leader watches its commits through that session.

Discovery cannot do this. It probes a primary once a second, which is too slow for a stutter, and a probe that queues
behind waiting commits loses a connection that it cannot get back.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final, NoReturn

from services.recovery.controller.loop import OnStall
from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.cluster.commit_stalls import MIN_STALL, CommitStalls
from services.recovery.core.model.servers.positions import has_received
from services.recovery.core.procedures.durability.degradation import find_replicas_in_service, is_on_probation
from services.recovery.execute.mysql.adapter import MysqlAdapter
from services.recovery.execute.mysql.reserve import ReserveSession, ReserveSessions
from services.recovery.execute.session import Session
from services.recovery.execute.settings import ExecutorSettings
from services.recovery.execute.waiting import polls
from services.shared.mysql.errors import AccessDenied, MysqlError
from services.shared.runtime.clock import monotonic_s, sleep, until_tick_s, utc_now
from services.shared.runtime.logs import TaskThreads
from services.shared.runtime.system import in_pool
from services.shared.topology.instance import Instance, responding
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_TICK_S: Final = 0.5
_SAMPLES_PER_S: Final = 25
"""Of all primaries together while none shows a stall. One primary is sampled once per tick at most."""
_CLOSE_PAUSE_S: Final = 0.05
"""Between the samples of a primary whose commits may be stalled; longer if more than `_MAX_CLOSE` are."""
_MAX_CLOSE: Final = 5
_CLOSE_S: Final = 2.0
"""For how long a primary is sampled closely after a sign of trouble."""
_REFRESH_AFTER: Final = timedelta(milliseconds=100)
_REFRESH_PAUSE_S: Final = 2.0
_FOLLOWER_PAUSE_S: Final = 5.0
_KEEPALIVE_S: Final = 600.0
_LOGIN_PAUSE_S: Final = 1.0
_REFUSAL_PAUSE_S: Final = 60.0
"""Refused logins count towards a lock of the account."""
_LOGINS_AT_ONCE: Final = 2
_MAX_THREADS: Final = 256
"""A hung primary occupies one."""
_LAG_CHECK_S: Final = 2.0
_LAG_CHECK_PAUSE_S: Final = 0.1


@dataclass(slots=True)
class _Watch:
    """The watch of one primary. Times are monotonic."""

    cluster_id: str
    key: InstanceKey
    session: ReserveSession
    woken: asyncio.Event = field(default_factory=asyncio.Event)
    close_until_s: float = 0.0
    login_s: float = 0.0
    keepalive_s: float = 0.0
    refresh_s: float = 0.0
    refreshing: asyncio.Future[list[Instance | None]] | None = None
    is_following_up: bool = False
    is_on_probation: bool = False


class CommitWatch:
    """Keeps the reserve sessions and `NodeState.commit_stalls`."""

    def __init__(
        self,
        node: RecoveryNode,
        settings: ExecutorSettings,
        reserves: ReserveSessions,
        on_stall: OnStall,
    ) -> None:
        """Create the watch.

        Args:
            reserves: Gets the reserve sessions, for the executor.
            on_stall: Called for each sample of a stall.
        """
        self._node = node
        self._state = node.state
        self._settings = settings
        self._adapter = MysqlAdapter(settings)
        self._reserves = reserves
        self._on_stall = on_stall
        self._watches: dict[str, tuple[_Watch, asyncio.Task[NoReturn]]] = {}
        self._close: set[InstanceKey] = set()
        self._logins = asyncio.Semaphore(_LOGINS_AT_ONCE)
        self._threads = TaskThreads(_MAX_THREADS, thread_name_prefix="reserves")

    async def run(self) -> NoReturn:
        self._state.on_trouble = self._note_trouble
        try:
            async with asyncio.TaskGroup() as tasks:
                has_led = False
                while True:
                    await asyncio.sleep(until_tick_s(_TICK_S))
                    self._update_watches(tasks)
                    if not self._leads:
                        self._assume_stutters()
                    if self._leads != has_led:
                        has_led = self._leads
                        for watch, _ in self._watches.values():
                            watch.woken.set()
        finally:
            for cluster_id in list(self._watches):
                self._end_watch(cluster_id)
            self._threads.shutdown(wait=False, cancel_futures=True)
        raise AssertionError("the loop ends only by cancellation")

    @property
    def _leads(self) -> bool:
        return self._state.leadership.local

    def _update_watches(self, tasks: asyncio.TaskGroup) -> None:
        state, policies = self._state, self._node.policies
        snapshot = state.snapshot
        wanted = {
            cluster_id: snapshot.known_as(record.endpoint)
            for cluster_id, record in state.primaries.items()
            if state.is_ready_for(cluster_id) and policies.policy(cluster_id).may_degrade
            if policies.allows_changes(cluster_id, record.endpoint)
        }
        for cluster_id, (watch, _) in list(self._watches.items()):
            if wanted.get(cluster_id) != watch.key:
                self._end_watch(cluster_id)
        for cluster_id in wanted.keys() - self._watches.keys():
            key = wanted[cluster_id]
            self._reserves[key] = ReserveSession(key, self._settings)
            watch = _Watch(cluster_id, key, self._reserves[key])
            self._watches[cluster_id] = watch, tasks.create_task(self._watch(watch))

    def _assume_stutters(self) -> None:
        """Prepare a follower to lead: it must see the replicas of a degraded cluster keep up, before it ends that."""
        for cluster_id, (watch, _) in self._watches.items():
            if degrade_time := self._state.primaries[cluster_id].degrade_time:
                self._state.commit_stalls[watch.key] = CommitStalls.for_unseen_degradation(degrade_time, utc_now())

    def _end_watch(self, cluster_id: str) -> None:
        watch, task = self._watches.pop(cluster_id)
        task.cancel()
        if watch.refreshing is not None:
            watch.refreshing.cancel()
        watch.session.close()
        self._close.discard(watch.key)
        self._reserves.pop(watch.key, None)
        self._state.commit_stalls.pop(watch.key, None)

    def _note_trouble(self, cluster_id: str) -> None:
        if cluster_id in self._watches:
            watch, _ = self._watches[cluster_id]
            watch.close_until_s = monotonic_s() + _CLOSE_S
            if watch.key not in self._close:
                watch.woken.set()

    async def _watch(self, watch: _Watch) -> NoReturn:
        while True:
            watch.woken.clear()
            try:
                await self._take_turn(watch)
            except MysqlError:  # Discovery and the check of logins report it.
                self._forget_stall(watch.key)
            except Exception:  # What one server reports must not end the watch of others.
                log.exception("recovery.commits_not_watched", extra={"instance": str(watch.key)})
                await asyncio.sleep(_REFUSAL_PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(self._choose_pause_s(watch)):
                    await watch.woken.wait()

    def _forget_stall(self, key: InstanceKey) -> None:
        """Without samples, it is not known whether a stall continues."""
        if (stalls := self._state.commit_stalls.get(key)) is not None:
            self._state.commit_stalls[key] = replace(stalls, sample=None, current=None)

    def _choose_pause_s(self, watch: _Watch) -> float:
        self._close.discard(watch.key)
        if not watch.session.is_open:
            return _LOGIN_PAUSE_S
        if not self._leads:
            return until_tick_s(_FOLLOWER_PAUSE_S)
        stalls = self._state.commit_stalls.get(watch.key, CommitStalls())
        # A commit waits at most samples of a busy primary. One further sample shows whether that is a stall.
        watch.is_following_up = stalls.sample is not None and stalls.sample.is_waiting and not watch.is_following_up
        if watch.is_following_up or stalls.current or stalls.recent or monotonic_s() < watch.close_until_s:
            self._close.add(watch.key)
            return _CLOSE_PAUSE_S * max(1, len(self._close) / _MAX_CLOSE)
        if watch.is_on_probation:
            return _TICK_S
        return max(_TICK_S, len(self._watches) / _SAMPLES_PER_S)

    async def _take_turn(self, watch: _Watch) -> None:
        await self._log_in_if_needed(watch)
        if not (watch.session.is_open and self._leads):
            self._forget_stall(watch.key)
        if not watch.session.is_open:
            return
        if self._leads:
            await self._sample(watch)
        elif monotonic_s() >= watch.keepalive_s:
            watch.keepalive_s = monotonic_s() + _KEEPALIVE_S
            await in_pool(self._threads, watch.session.read_sample)

    async def _log_in_if_needed(self, watch: _Watch) -> None:
        primary, leads = self._state.snapshot.at(watch.key), self._leads
        is_alive = primary is not None and (primary.responds or primary.reading.is_rejected or watch.session.is_open)
        if not is_alive or monotonic_s() < watch.login_s or not watch.session.needs_login(leads=leads):
            return
        try:
            async with self._logins:
                await in_pool(self._threads, lambda: watch.session.open(leads=leads))
        except MysqlError as error:
            watch.login_s = monotonic_s() + (_REFUSAL_PAUSE_S if isinstance(error, AccessDenied) else _LOGIN_PAUSE_S)

    async def _sample(self, watch: _Watch) -> None:
        sample = await in_pool(self._threads, watch.session.read_sample)
        stalls = self._state.commit_stalls.get(watch.key, CommitStalls()).with_sample(sample)
        record = self._state.primaries.get(watch.cluster_id)
        degrade_time = None if record is None else record.degrade_time
        self._state.commit_stalls[watch.key] = stalls.with_degradation(degrade_time) if degrade_time else stalls
        watch.is_on_probation = False
        if stalls.current is not None:
            if stalls.current.length >= _REFRESH_AFTER:
                self._refresh_replicas(watch)
            self._on_stall(watch.cluster_id, await self._read_for_discovery(watch))
        elif degrade_time and not sample.is_enabled:
            await self._check_probation(watch)

    def _refresh_replicas(self, watch: _Watch) -> None:
        """Have the replicas probed now. One that was stopped, or is shutting down, has closed no connection yet."""
        if monotonic_s() >= watch.refresh_s:
            watch.refresh_s = monotonic_s() + _REFRESH_PAUSE_S
            replicas = responding(self._state.snapshot.direct_replicas(watch.key))
            watch.refreshing = asyncio.gather(*(self._node.refresh(replica.key) for replica in replicas))

    async def _read_for_discovery(self, watch: _Watch) -> Instance | None:
        """Return a reading of the primary if discovery has no current one."""
        primary = self._node.policies.topology().at(watch.key)
        if primary is None or primary.responds:
            return None
        return await in_pool(self._threads, watch.session.read_server, primary)

    async def _check_probation(self, watch: _Watch) -> None:
        situation = self._node.situation(watch.key, automatic=True)
        watch.is_on_probation = is_on_probation(situation)
        if not watch.is_on_probation:
            return
        replicas = [replica.key for replica in find_replicas_in_service(situation)]
        wait_count = situation.primary.semi_sync.wait_count
        if len(replicas) < wait_count or await in_pool(self._threads, self._do_lag, watch.key, replicas, wait_count):
            self._state.commit_stalls[watch.key] = replace(self._state.commit_stalls[watch.key], lag_time=utc_now())

    def _do_lag(self, primary: InstanceKey, replicas: Sequence[InstanceKey], wait_count: int) -> bool:
        """Return whether commits would stall within the next seconds, if they waited for these replicas; blocks."""
        end_s = monotonic_s() + _LAG_CHECK_S
        with ExitStack() as sessions:
            source, steady = sessions.enter_context(self._adapter.session(primary)), list[Session]()
            for replica in replicas:
                with suppress(MysqlError):
                    steady.append(sessions.enter_context(self._adapter.session(replica)))
            while len(steady) >= wait_count and monotonic_s() < end_s:
                steady = [replica for replica in steady if _receives_in_time(replica, source)]
                sleep(_LAG_CHECK_PAUSE_S)
        return len(steady) < wait_count


def _receives_in_time(replica: Session, source: Session) -> bool:
    """Return whether a replica receives its source's binary log up to the present end before a commit would stall."""
    log_end = source.end_of_log()
    deadline_s = monotonic_s() + MIN_STALL.total_seconds()
    with suppress(MysqlError):
        for _ in polls(MIN_STALL):
            if has_received(replica.read_server(Instance(replica.key)), source.key, log_end):
                return monotonic_s() <= deadline_s
    return False
