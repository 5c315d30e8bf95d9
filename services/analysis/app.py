"""The use cases: passes events from discovery to the analyst, and serves findings to clients."""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Final, NoReturn

from primacy.analysis.v1.analysis_pb2 import (
    ADVICE_SEVERITY_CRITICAL,
    ADVICE_SEVERITY_NOTE,
    LostDataCenter,
    PreflightResponse,
)
from primacy.consensus.v1 import journal_pb2

from services.analysis.clients import PeerClients, journal_changes_in
from services.analysis.convert import inspection_from_proto
from services.analysis.core.analyst import Analyst, TopologyEvent
from services.analysis.core.changelog import FindingChange, NotWritten, Past, Unwritten
from services.analysis.core.checks.preflight import report
from services.analysis.core.description import Explanation, is_listed, place_of, severity_of
from services.analysis.core.evidence import PeerVotes, ProbeRequests
from services.analysis.core.kinds import Notice, Severity
from services.analysis.core.model import AnalysisLimits, FindingChanges, PeerMessage, Reported, VoteChanges
from services.analysis.ports import Health, TopologySource
from services.shared.group.follower import ConsensusFollower
from services.shared.mysql.inspection import CLUSTERS_AT_ONCE
from services.shared.registry.items import Registry
from services.shared.runtime.clock import monotonic_s, until_tick_s
from services.shared.runtime.errors import (
    ClusterUnknown,
    DependencyUnavailable,
    DomainError,
    InstanceUnknown,
    InvalidField,
)
from services.shared.runtime.rpc.grpc_client import resubscribe
from services.shared.runtime.rpc.paging import format_token, page_of
from services.shared.runtime.watching import WatchEnded, Watchers
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)


type ChangePage = tuple[Sequence[FindingChange], str]

PROGRESS_PERIOD_S: Final = 1.0
KEEP_PERIOD_S: Final = 1.0
"""Seconds between writes of the changelog: a killed process loses at most this much of it."""
READ_AGAIN_PERIOD_S: Final = 0.5
READS_AT_ONCE: Final = 32
"""Limit of pending probe requests, so that an outage of the whole fleet does not overload discovery."""
REVIEW_PERIOD_S: Final = 1.0
_READ_AFTER_RECOVERY_S: Final = 0.3
"""By then discovery has sent what a recovery has changed, and the notices about that need not wait for their period."""
_PREFLIGHT_PAGE_S: Final = 10.0
_MANY_CLUSTERS: Final = 100
"""Beyond this, a preflight of all clusters uses the last probes and comparisons, which need two more logins each."""
_MAX_REVIEWED: Final = 200
"""About as many instances are reviewed each second, so that the start of a large fleet leaves CPU for its probes."""
_MAX_REVIEW: Final = timedelta(milliseconds=200)
"""A starved node reviews fewer instances, so that the evidence of a failure does not wait behind them."""
REVIEW_SLICE: Final = 30
"""Instances that are reviewed before other tasks may run; each takes up to 0.25 ms."""


class AnalysisApp:
    """Keeps findings up to date while `run` is active, and returns them to clients.

    While the stream from discovery is broken, the findings stay as they are: missing data is no evidence that a server
    has failed. Health and `staleness` show this state.
    """

    def __init__(
        self,
        source: TopologySource,
        health: Health,
        clock: Callable[[], datetime],
        limits: AnalysisLimits,
        watcher_limit: int,
        *,
        consensus: ConsensusFollower | None = None,
        peers: PeerClients | None = None,
        node: str = "",
        write: Callable[[Unwritten], Awaitable[None]] | None = None,
        past: Past | None = None,
    ) -> None:
        """Create an app without a topology.

        Args:
            health: Receives a report whenever the stream from discovery starts or breaks.
            watcher_limit: Number of unread changes after which a watcher is disconnected.
            consensus: Provides the registry and the recoveries that have ended; None = there is no such service.
            write: Stores changes of findings, or raises `NotWritten`; None = they are not stored.
            past: The changelog that an earlier process stored.
        """
        self._source = source
        self._health = health
        self._clock = clock
        self._consensus = consensus
        self._peers = peers
        self._analyst = Analyst(limits, PeerVotes(node))
        self._peer_tasks: dict[str, asyncio.Task[NoReturn]] = {}
        self._write = write
        if past is not None:
            self._analyst.changelog.restore(past)
        self._emergencies = ProbeRequests(self._analyst.fed_by)
        self._watchers: Watchers[FindingChanges] = Watchers(watcher_limit)
        self._vote_watchers: Watchers[VoteChanges] = Watchers(watcher_limit)
        self._lost: set[str] = set()
        self._synced = asyncio.Event()
        self._changed = asyncio.Event()
        self._alive: bool | None = None  # None: no connection to discovery was attempted yet.

    async def run(self) -> NoReturn:
        async with asyncio.TaskGroup() as tasks:
            if self._peers is not None:
                # A finding that is made before would seem to need the agreement of no other node.
                await self._find_peers(tasks, self._peers)
            tasks.create_task(resubscribe(self._source.watch, self._take, self._note_lost))
            if (consensus := self._consensus) is not None:
                # While consensus is lost, its last data stays in use: recovery checks it again before it acts.
                lose_registry, lose_journal = (
                    partial(self._note_unavailable, name) for name in ("consensus", "journal")
                )
                tasks.create_task(consensus.follow_registry(self._take_registry, lose_registry))
                tasks.create_task(consensus.follow_recoveries(self._take_recoveries, lose_journal, only_closed=True))
            tasks.create_task(self._keep_changelog())
            tasks.create_task(self._keep_time())
            tasks.create_task(self._review())
            tasks.create_task(self._read_again(tasks))
        raise AssertionError("the tasks never end")

    async def _take(self, event: TopologyEvent, first: bool) -> None:
        self._publish(self._analyst.take(event, self._clock()))
        await self._note_alive()

    def _take_registry(self, registry: Registry) -> None:
        before = self._analyst.setting_problems
        self._publish(self._analyst.take_registry(registry, self._clock()))
        self._note_available("consensus")
        for problem in self._analyst.setting_problems:
            if problem not in before:
                log.warning("analysis.setting_invalid", extra={"problem": problem})

    def _take_recoveries(self, message: journal_pb2.WatchRecordsResponse, first: bool) -> None:
        self._analyst.take_recoveries(journal_changes_in(message))
        self._note_available("journal")
        if message.changed and not first:
            asyncio.get_running_loop().call_later(_READ_AFTER_RECOVERY_S, self._review_slice)

    def _review_slice(self) -> None:
        if self._analyst.clusters_due and not self._source.is_partial:
            self._publish(self._analyst.review(self._clock(), REVIEW_SLICE))

    async def _find_peers(self, tasks: asyncio.TaskGroup, peers: PeerClients) -> None:
        """Follow the votes of the group's other members; return once the membership is known."""

        def changed(endpoints: Sequence[str]) -> None:
            for endpoint in sorted(self._peer_tasks.keys() - endpoints):
                self._peer_tasks.pop(endpoint).cancel()
                self._lost.discard(endpoint)
            self._publish(self._analyst.set_peers(endpoints, self._clock()))
            for endpoint in sorted(endpoints - self._peer_tasks.keys()):
                self._peer_tasks[endpoint] = tasks.create_task(self._follow_peer(peers, endpoint))

        await self._health.set_all_serving(serving=False)
        changed(await peers.membership.known())
        tasks.create_task(peers.membership.follow(changed))

    async def _follow_peer(self, peers: PeerClients, endpoint: str) -> NoReturn:
        def take(message: PeerMessage, first: bool) -> None:
            self._publish(self._analyst.take_peer_message(endpoint, message, self._clock(), first=first))
            self._note_available(endpoint)

        def lose(problem: str) -> None:
            self._publish(self._analyst.lose_peer(endpoint, self._clock()))
            self._note_unavailable(endpoint, problem)

        await resubscribe(partial(peers.watch, endpoint), take, lose)

    async def _keep_changelog(self) -> NoReturn:
        while True:
            await asyncio.sleep(until_tick_s(KEEP_PERIOD_S))
            await self.write_changelog()

    async def write_changelog(self) -> None:
        """Write new changes to the store; a failed write is retried at the next call."""
        news = self._analyst.changelog.unwritten()
        if news is None or self._write is None:
            return
        try:
            await self._write(news)
        except NotWritten as error:
            self._note_unavailable("store", str(error))
            return
        self._note_available("store")
        self._analyst.changelog.note_written(news)

    def _note_available(self, whom: str) -> None:
        if whom in self._lost:
            self._lost.discard(whom)
            log.info("analysis.dependency_available", extra={"endpoint": whom})

    def _note_unavailable(self, whom: str, problem: str) -> None:
        if whom not in self._lost:
            self._lost.add(whom)
            log.warning("analysis.dependency_unavailable", extra={"endpoint": whom, "problem": problem})

    async def _note_lost(self, problem: str) -> None:
        if self._alive is False:
            return
        self._alive = False
        log.warning("analysis.discovery_unavailable", extra={"problem": problem})
        await self._health.set_all_serving(serving=False)

    async def _note_alive(self) -> None:
        if self._alive or not self._analyst.synced:
            return
        self._alive = True
        self._synced.set()
        log.info("analysis.discovery_available", extra={"findings": len(self._analyst.findings())})
        await self._health.set_all_serving(serving=True)

    async def _keep_time(self) -> NoReturn:
        """Call `tick` whenever a finding is due to change with time, such as at the end of a downtime."""
        while True:
            tick = self._analyst.next_tick()
            delay_s = None if tick is None else max(0.0, (tick - self._clock()).total_seconds())
            try:
                async with asyncio.timeout(delay_s):
                    await self._changed.wait()
                self._changed.clear()
            except TimeoutError:
                self._publish(self._analyst.tick(self._clock()))

    async def _read_again(self, tasks: asyncio.TaskGroup) -> NoReturn:
        """Request immediate probes of the instances that open findings depend on."""
        running: set[asyncio.Task[None]] = set()
        while True:
            await asyncio.sleep(until_tick_s(READ_AGAIN_PERIOD_S))
            if not self._alive:
                continue
            room = READS_AT_ONCE - len(running)
            for key in self._emergencies.due(self._analyst.findings(), self._clock(), room):
                task = tasks.create_task(self._read(key))
                running.add(task)
                task.add_done_callback(running.discard)

    async def _read(self, key: InstanceKey) -> None:
        log.debug("analysis.probe_requested", extra={"instance": str(key)})
        try:
            await self._source.read(key)
        except DependencyUnavailable as error:
            log.debug("analysis.probe_failed", extra={"instance": str(key), "problem": str(error)})

    async def _review(self) -> NoReturn:
        """Once a second, update the notices and conditions of the clusters that have changed."""
        pass_time = self._clock()
        while True:
            await asyncio.sleep(until_tick_s(REVIEW_PERIOD_S))
            since, pass_time = pass_time, self._clock()
            self._publish(self._analyst.matured(since, pass_time))
            self._analyst.note_doubts()
            self._analyst.note_time(pass_time, connected=bool(self._alive))
            if self._source.is_partial:  # Recovery shows no conditions yet, and unread clusters are unprotected.
                continue
            for _ in range(_MAX_REVIEWED // REVIEW_SLICE):  # Further clusters wait for the next pass.
                if not self._analyst.clusters_due:
                    break
                self._publish(self._analyst.review(self._clock(), REVIEW_SLICE))
                await asyncio.sleep(0)
                if self._clock() - pass_time > _MAX_REVIEW:
                    break

    def wrong_findings(self) -> tuple[InstanceKey, ...]:
        """Return the instances for which a new evaluation has another result. Each is a bug; only tests call this."""
        now, tick = self._clock(), self._analyst.next_tick()
        return () if tick is not None and tick <= now else self._analyst.differences(now)

    def _publish(self, changes: FindingChanges | None) -> None:
        self._changed.set()  # The next tick may be due earlier than before.
        votes = self._analyst.votes.take_changes(self._clock())
        if votes is not None:
            self._vote_watchers.publish(votes)
        if changes is None:
            return
        self._watchers.publish(changes)
        for finding in changes.changed:
            log.info("finding.changed", extra=_fields(finding))
        for key in changes.ended:
            log.info("finding.ended", extra={"instance": str(key)})

    @property
    def unheard(self) -> int:
        """Number of dependencies that do not respond: other nodes, consensus, its journal and the store."""
        return len(self._lost)

    def count_findings(self) -> Mapping[str, int]:
        return Counter(finding.kind.orchestrator_code for finding in self._analyst.findings())

    def count_alarms(self) -> Mapping[tuple[str, str], int]:
        """Return the number of alarms by severity and kind."""
        alarms = self._analyst.alarms(self._clock())
        return Counter((severity_of(alarm).name.lower(), alarm.kind.name.lower()) for alarm in alarms)

    def now(self) -> datetime:
        return self._clock()

    def staleness(self) -> timedelta | None:
        """Return the age of the newest evidence; None if there is none."""
        if self._analyst.evidence_time is None:
            return None
        return max(timedelta(), self._clock() - self._analyst.evidence_time)

    def list_findings(
        self, cluster: str, page_size: int, page_token: str, least: Severity | None = None
    ) -> tuple[Sequence[Reported], str]:
        """Return one page of the current findings, and the token of the next page.

        Args:
            cluster: Id or exact alias; empty for all.
            page_size: 0 = the default.
            page_token: Empty for the first page.
            least: Lowest severity to return; None = everything except informational notices.

        Raises:
            DependencyUnavailable: No snapshot yet: an empty list would mean that every server is healthy.
            ClusterUnknown: No cluster of this id or alias.
            InvalidField: A malformed size or token, or an alias of several clusters.
        """
        self._require_synced()
        chosen = (self._cluster_id(cluster),) if cluster else None
        findings = [finding for finding in self._analyst.reported(chosen) if is_listed(finding, least)]
        return page_of(findings, place_of, page_size, page_token)

    def lost_centers(
        self, found_at: Iterable[InstanceKey]
    ) -> tuple[Collection[LostDataCenter], Mapping[InstanceKey, str]]:
        """Return the lost data centres, and for each instance the one that explains its finding."""
        return self._analyst.lost_centers(found_at)

    def list_changes(self, subject: InstanceKey | str | None, page_size: int, page_token: str) -> ChangePage:
        """Return one page of the changes of findings, newest first, and the token of the next page.

        Args:
            subject: An instance, the id or exact alias of a cluster, or None for all.
            page_size: 0 = the default.
            page_token: Empty for the first page.

        Raises:
            DependencyUnavailable: No snapshot yet.
            ClusterUnknown: No cluster of this id or alias.
            InvalidField: A malformed size or token, or an alias of several clusters.
        """
        self._require_synced()
        instance = subject if isinstance(subject, InstanceKey) else None
        cluster_id = self._cluster_id(subject) if isinstance(subject, str) else None
        changes = self._analyst.changelog.changes(cluster_id, instance)
        return page_of(changes, lambda change: (-change.number,), page_size, page_token)

    def watch_findings(self) -> AsyncGenerator[FindingChanges | None]:
        """Yield all current findings once there is a snapshot, then every change, and None after a second without one.

        Ends when the service stops.

        Raises:
            WatcherTooSlow: The client reads too slowly and has missed changes.
        """
        return self._watch(self._watchers, self._analyst.everything)

    def watch_votes(self) -> AsyncGenerator[VoteChanges | None]:
        """Yield the votes of this node on all instances, then every change; otherwise as `watch_findings`."""
        return self._watch(self._vote_watchers, lambda: self._analyst.votes.everything(self._clock()))

    async def _watch[T](self, watchers: Watchers[T], everything: Callable[[], T]) -> AsyncGenerator[T | None]:
        await self._synced.wait()
        if not self._analyst.synced:
            return
        with watchers.join() as watcher, suppress(WatchEnded):
            yield everything()
            while True:
                yield await watcher.next(until_tick_s(PROGRESS_PERIOD_S))

    def end_watches(self) -> None:
        """End all streams, because an open stream would block a graceful shutdown indefinitely."""
        self._watchers.end()
        self._vote_watchers.end()
        self._synced.set()

    @property
    def revision(self) -> int:
        return self._analyst.revision

    def explain(self, subject: InstanceKey | str | None) -> tuple[Explanation, ...]:
        """Return the explanation of the finding of an instance, or of every analysed instance of a cluster.

        Args:
            subject: An instance, or the id or exact alias of a cluster.

        Raises:
            InvalidField: No subject, or an alias of several clusters.
            DependencyUnavailable: No snapshot yet.
            InstanceUnknown: No instance at this endpoint.
            ClusterUnknown: No cluster of this id or alias.
        """
        if subject is None:
            raise InvalidField("subject", "is required: a cluster or an instance")
        self._require_synced()
        if isinstance(subject, InstanceKey):
            return (self._explain_instance(subject),)
        return tuple(map(self._explain_instance, self._analyst.analysed_members(self._cluster_id(subject))))

    async def preflight(self, cluster: str, *, variables_only: bool = False) -> PreflightResponse:
        """Read a cluster now, and return what would break or slow its failover; raises as `list_findings`."""
        await self._synced.wait()
        self._require_synced()
        cluster_id = self._cluster_id(cluster)
        inspection = await self._source.inspect(cluster_id, variables_only=variables_only)
        response = report(*inspection_from_proto(inspection, self._analyst.context_of(cluster_id, self._clock())))
        if variables_only and len(inspection.servers) > 1 and not inspection.schemas:
            reason = "the replicas have not been compared with the primary yet; `primacy preflight CLUSTER` does that"
            response.undecided.add(severity=ADVICE_SEVERITY_NOTE, check="compared", reason=reason)
        return response

    async def preflight_fleet(self, page_size: int, page_token: str) -> PreflightResponse:
        """Return one page of the preflights of all clusters. It ends early if reading them takes long."""
        await self._synced.wait()
        self._require_synced()
        places = [(cluster.alias, cluster.cluster_id) for cluster in self._analyst.clusters]
        page, following = page_of(places, tuple, page_size, page_token)
        parts, deadline_s = dict[int, PreflightResponse](), monotonic_s() + _PREFLIGHT_PAGE_S
        unread = enumerate(page)

        async def check_next_ones() -> None:
            for number, place in unread:
                parts[number] = await self._preflight_in_fleet(*place, variables_only=len(places) > _MANY_CLUSTERS)
                if monotonic_s() > deadline_s:
                    return

        async with asyncio.TaskGroup() as tasks:
            for _ in range(CLUSTERS_AT_ONCE):
                tasks.create_task(check_next_ones())
        is_whole = len(parts) == len(page)
        fleet = PreflightResponse(next_page_token=following if is_whole else format_token(page[len(parts) - 1]))
        for number in sorted(parts):
            fleet.MergeFrom(parts[number])
        return fleet

    async def _preflight_in_fleet(self, alias: str, cluster_id: str, *, variables_only: bool) -> PreflightResponse:
        """Return the preflight of a cluster with its name in each entry, and without its fixes."""
        try:
            part = await self.preflight(cluster_id, variables_only=variables_only)
        except DomainError as error:
            part = PreflightResponse()
            part.undecided.add(severity=ADVICE_SEVERITY_CRITICAL, check="readable", reason=str(error))
        for entries in (part.advice, part.undecided):
            for entry in entries:
                entry.cluster = alias
        del part.restarts[:]
        part.fixes.clear()
        part.option_file.clear()
        return part

    def _explain_instance(self, key: InstanceKey) -> Explanation:
        explanation = self._analyst.explain(key, self._clock())
        if explanation is None:
            raise InstanceUnknown(str(key))
        return explanation

    def _cluster_id(self, name: str) -> str:
        match self._analyst.clusters_named(name):
            case ():
                raise ClusterUnknown(name)
            case (cluster_id,):
                return cluster_id
            case several:
                raise InvalidField("cluster", f"is the alias of {len(several)} clusters; give the id: {several}")

    def _require_synced(self) -> None:
        if not self._analyst.synced or self._source.is_partial:
            raise DependencyUnavailable("discovery", "it has not sent a topology yet")


def _fields(finding: Reported) -> dict[str, object]:
    if isinstance(finding, Notice):
        cluster, kind = finding.cluster_id, finding.kind.name
        return {"instance": str(finding.instance), "cluster": cluster, "kind": kind, "seen": finding.seen}
    return {
        "instance": str(finding.instance),
        "cluster": finding.cluster_id,
        "kind": finding.kind.name,
        "warnings": [warning.name for warning in finding.warnings],
        "replicas": finding.counts.replicas,
        "valid": finding.counts.valid,
        "replicating": finding.counts.replicating,
        "actionable": finding.actionable,
    }
