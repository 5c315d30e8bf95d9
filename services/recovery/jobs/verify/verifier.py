"""Compares the rows of replicas with the primary's, on the leader; see `core/rules/decision/verification.py`.

Each cluster with a running verification has a task, which compares one chunk of rows after another. Replicas at the
same chunk share one read of the primary. Results are stored in the cluster record at once. The cursor is checkpointed
periodically, so that the next leader can continue.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from copy import replace
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final, NamedTuple, NoReturn

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.verification import Chunk, TableCursor, Verification
from services.recovery.core.rules.decision import verification as rules
from services.recovery.core.rules.decision.verification import Verifications
from services.recovery.ports import (
    ClusterStore,
    ComparisonFailed,
    ComparisonWaits,
    JournalRefused,
    JournalUnavailable,
    TableComparer,
)
from services.shared.runtime.clock import monotonic_s, utc_now
from services.shared.runtime.errors import DependencyUnavailable, RecordChanged, StaleFencingToken
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_SCHEDULE_S: Final = 2.0
_CLUSTERS_PER_TURN: Final = 50
_AGAIN_S: Final = 0.25
_CHECKPOINT_S: Final = 30.0
"""Seconds between saves of a row comparison's progress to the Raft log: the most work that a new leader repeats."""
_MAX_WAIT_S: Final = 600.0
"""Seconds for which a comparison of rows waits for a replica that is down, lags or does not replicate."""
_SHARED_WAIT_S: Final = 10.0
"""Seconds for which one slow replica may delay the row comparison of the others, which share reads of the primary."""
_POLL_S: Final = 120.0
"""Seconds within which a repeated request to compare rows polls the earlier comparison, instead of starting one.

This applies only until the client has seen the result.
"""
_RETRY_S: Final = 1.0
_MAX_AUTOMATIC: Final = 2
"""No automatic comparison of replica and primary rows starts while this many clusters are being compared."""


@dataclass(frozen=True, slots=True)
class VerifyProgress:
    """The progress of the requested data comparisons between replicas and their primary, and what delays them."""

    verifications: Sequence[Verification]
    cluster_id: str
    waits_for: str = ""
    started: bool = False

    @property
    def is_running(self) -> bool:
        return any(verification.is_running for verification in self.verifications)


class _Request(NamedTuple):
    target: str
    tables: tuple[str, ...]
    owner: str


class _Poll(NamedTuple):
    """A client's wait for the data comparisons begun since `begin_time`; it expires at monotonic time `expire_s`."""

    begin_time: datetime
    expire_s: float


class Verifier:
    """Runs verifications, which compare the table data of replicas with their primary's, on request and by policy.

    Requests raise the errors of `PlannedWorkRequests`, such as `NotLeader` or `ClusterUnknown`.
    """

    def __init__(self, node: RecoveryNode, store: ClusterStore, open_comparer: Callable[[], TableComparer]) -> None:
        self._node = node
        self._store = store
        self._open_comparer = open_comparer
        self._runs: dict[str, _Run] = {}
        self._requested = asyncio.Event()
        self._polls: dict[_Request, _Poll] = {}
        """The row comparisons that clients are still polling."""

    async def begin(self, target: str, tables: tuple[str, ...], owner: str) -> VerifyProgress:
        """Start comparing `tables` on a replica, or on all replicas of a cluster (`target`), with the primary.

        If the requester `owner` is still polling an identical request, return the progress of that request instead.
        """
        request, now = _Request(target, tables, owner), utc_now()
        self._polls = {key: poll for key, poll in self._polls.items() if poll.expire_s > monotonic_s()}
        poll = self._polls.get(request)
        progress = await self.follow(target, owner, poll.begin_time, 0) if poll else None
        if progress is None or {verification.tables for verification in progress.verifications} != {tables}:
            progress = await self._change(
                target, partial(rules.request_verifications, tables=tables, owner=owner, now=now)
            )
            progress = replace(progress, started=any(new.begin_time == now for new in progress.verifications))
        if progress.is_running:
            begin_time = min(verification.begin_time for verification in progress.verifications)
            self._polls[request] = _Poll(begin_time, monotonic_s() + _POLL_S)
        return progress

    async def cancel(self, target: str, owner: str) -> VerifyProgress:
        def cancelled(_: Cluster, known: Verifications, replicas: Sequence[Member]) -> Iterable[Verification]:
            running = (verification for verification in _of(replicas, known) if verification.is_running)
            return [
                rules.end_verification(verification, utc_now(), f"{owner} has cancelled it") for verification in running
            ]

        self._end_polls(target, owner)
        return await self._change(target, cancelled)

    def _end_polls(self, target: str, owner: str) -> None:
        """Let the next request of `owner` begin a new comparison. Other callers have yet to fetch the result."""
        self._polls = {key: poll for key, poll in self._polls.items() if (key.target, key.owner) != (target, owner)}

    async def follow(self, target: str, owner: str, begin_time: datetime, wait_s: float) -> VerifyProgress:
        """Wait up to `wait_s` for data comparisons with the primary to end, and return their progress to `owner`.

        Only those of `target`, a replica or a cluster, that began at or after `begin_time` count.
        """
        deadline_s = monotonic_s() + wait_s
        while True:
            cluster, replicas = self._replicas(target)
            latest = _of(replicas, self._known(cluster))
            own = [verification for verification in latest if verification.begin_time >= begin_time]
            run = self._runs.get(cluster.cluster_id)
            progress = VerifyProgress(own, cluster.cluster_id, run.waits_for if run else "")
            if not progress.is_running:
                self._end_polls(target, owner)
            if monotonic_s() >= deadline_s or not progress.is_running:
                return progress
            await asyncio.sleep(_AGAIN_S)

    async def _change(
        self, target: str, change: Callable[[Cluster, Verifications, Sequence[Member]], Iterable[Verification]]
    ) -> VerifyProgress:
        while True:
            cluster, replicas = self._replicas(target)
            known = self._known(cluster)
            changed = {verification.replica: verification for verification in change(cluster, known, replicas)}
            if await _write(self._node, self._store, cluster, {**known, **changed}):
                self._requested.set()
                return VerifyProgress(list(changed.values()), cluster.cluster_id)
            await asyncio.sleep(_AGAIN_S)

    def _replicas(self, target: str) -> tuple[Cluster, Sequence[Member]]:
        self._node.require_lease()
        state = self._node.state
        if not target and len(state.primaries) != 1:
            raise WorkRefused(f"there are {len(state.primaries)} clusters: name a cluster or a replica")
        cluster = self._node.cluster(state.cluster_of(target) or next(iter(state.primaries)))
        if not cluster.others:
            raise WorkRefused(f"{target or 'the cluster'} has no published primary with a replica")
        try:
            key = state.snapshot.known_as(InstanceKey.parse(target))
        except ValueError:
            return cluster, cluster.others
        return cluster, [member for member in cluster.others if member.key == key] or cluster.others

    def _known(self, cluster: Cluster) -> Verifications:
        run = self._runs.get(cluster.cluster_id)
        return (
            run.known(cluster)
            if run
            else rules.revalidate_verifications(cluster, rules.get_recorded_verifications(cluster))
        )

    async def run(self) -> NoReturn:
        node = self._node
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._requested.clear()
                may_schedule = node.may_act and node.state.ready and not node.state.is_failing_over(utc_now())
                for number, cluster_id in enumerate(list(node.state.primaries) if may_schedule else (), 1):
                    if number % _CLUSTERS_PER_TURN == 0:
                        await asyncio.sleep(_AGAIN_S)
                    if await self._schedule(cluster_id) and cluster_id not in self._runs:
                        self._runs[cluster_id] = _Run(node, self._store, self._open_comparer(), cluster_id)
                        tasks.create_task(self._runs[cluster_id].run()).add_done_callback(
                            partial(self._runs.pop, cluster_id)
                        )
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._requested.wait(), _SCHEDULE_S)

    async def _schedule(self, cluster_id: str) -> bool:
        """Record the start of the data comparisons that policy makes due in a cluster; return whether any is running.

        Each compares a replica with the primary. Stored comparisons that have become obsolete are updated too.
        """
        node, now = self._node, utc_now()
        record = node.state.primaries.get(cluster_id)
        policy_of = partial(node.policies.policy, cluster_id)
        if record is None or not rules.may_have_verification_work(record, node.state.snapshot, policy_of, now):
            return False
        cluster = node.cluster(cluster_id)
        primary = cluster.primary.reading if cluster.primary is not None else None
        if primary is None or node.state.journal.open_record(cluster_id) is not None:
            return any(verification.is_running for verification in record.planned_work.verifications)
        stored = rules.get_recorded_verifications(cluster)
        known = rules.revalidate_verifications(cluster, stored)
        has_room = sum(not run.waits_for for run in self._runs.values()) < _MAX_AUTOMATIC
        for member in cluster.others if has_room and not node.policies.why_not_reconciled(primary) else ():
            if rules.is_verification_due(cluster, member, policy_of(member.key), now):
                known[member.record.endpoint] = rules.begin_verification(cluster, member, now)
        if known != stored:
            await _write(node, self._store, cluster, known)
        return any(verification.is_running for verification in known.values())


class _Run:
    """The running comparisons of table data between the replicas of one cluster and their primary."""

    def __init__(self, node: RecoveryNode, store: ClusterStore, comparer: TableComparer, cluster_id: str) -> None:
        self._node = node
        self._store = store
        self._comparer = comparer
        self._cluster_id = cluster_id
        self._progress: dict[Verification, Verification] = {}
        """Maps the last stored state of each replica's row comparison to its newer state in memory."""
        self._tables: dict[tuple[InstanceKey, datetime], list[Table]] = {}
        """The tables to compare, by the replica and the `begin_time` of a verification."""
        self._absent_since_s: dict[InstanceKey, float] = {}
        self._waited_s: dict[Verification, float] = {}
        """How many seconds each verification has waited for its replica at the current chunk."""
        self._checkpoint_s = monotonic_s()
        self.waits_for = ""

    def known(self, cluster: Cluster) -> Verifications:
        latest = {
            key: self._progress.get(stored, stored) for key, stored in rules.get_recorded_verifications(cluster).items()
        }
        return rules.revalidate_verifications(cluster, latest)

    async def run(self) -> None:
        with closing(self._comparer):
            while self._node.may_act and (cluster := self._node.cluster(self._cluster_id)).record is not None:
                known = self.known(cluster)
                if not (running := {key: known[key] for key in known if known[key].is_running}):
                    return
                at_start = {key for key in running if running[key].cursor is None}  # The cause of a new start may pass.
                self._progress = {old: new for old, new in self._progress.items() if old.replica not in at_start}
                try:
                    await self._keep(running, await self._step(cluster, running))
                    self.waits_for = ""
                except ComparisonWaits as wait:
                    self.waits_for = str(wait)
                await asyncio.sleep(_RETRY_S if self.waits_for else 0)

    def _require_quiet(self) -> None:
        state = self._node.state
        if state.journal.open_record(self._cluster_id) is not None or state.is_failing_over(utc_now()):
            raise ComparisonWaits("a recovery is running")

    def _primary(self, cluster: Cluster) -> Instance:
        """Return the primary as the reference for a comparison.

        Raise `ComparisonWaits` during a recovery, or if the primary is unreachable, has just restarted or is recorded
        as possibly having other rows than its GTIDs imply.
        """
        self._require_quiet()
        primary = cluster.primary
        if primary is None or primary.reading is None or primary.has_restarted or primary.record.drift:
            raise ComparisonWaits("the primary does not respond, or has just restarted")
        return primary.reading

    async def _step(self, cluster: Cluster, running: Verifications) -> Verifications:
        """Compare the next chunk of rows between the primary and some replicas; return the updated comparisons.

        The comparisons at the earliest table go first, so that they catch up and share the reads of the primary with
        the others. A new comparison only lists its tables, and one that fails or has waited too long is ended.
        """
        primary, members = self._primary(cluster), {member.record.endpoint: member for member in cluster.others}
        obstacles = {key: reason for key in running if (reason := rules.why_incomparable(cluster, members[key]))}
        now_s = monotonic_s()
        self._absent_since_s = {key: self._absent_since_s.get(key, now_s) for key in obstacles}
        if overdue := [key for key, since_s in self._absent_since_s.items() if now_s - since_s > _MAX_WAIT_S]:
            return {key: rules.end_verification(running[key], utc_now(), obstacles[key]) for key in overdue}
        self._waited_s = {verification: self._waited_s.get(verification, 0) for verification in running.values()}
        turns = {key: self._waited_s[running[key]] // _SHARED_WAIT_S for key in running if key not in obstacles}
        if not turns:
            raise ComparisonWaits("; ".join(f"{key}: {reason}" for key, reason in obstacles.items()))
        cursors = {key: running[key].cursor for key, turn in turns.items() if turn == min(turns.values())}
        unlisted = [key for key in cursors if not cursors[key] or (key, running[key].begin_time) not in self._tables]
        cursor = min(filter(None, cursors.values()), key=lambda cursor: (cursor.database, cursor.table), default=None)
        group = unlisted[:1] or [key for key in cursors if cursors[key] == cursor]
        try:
            if unlisted or cursor is None:
                return {key: await self._listed(running[key], primary, members[key]) for key in group}
            chunks = await self._compare(cluster, primary, [members[key] for key in group], cursor)
        except ComparisonFailed as failure:
            failed = [key for key in group if members[key].key == failure.server] or group
            return {key: rules.end_verification(running[key], utc_now(), str(failure)) for key in failed}
        except ComparisonWaits as wait:
            for key in (key for key in group if members[key].key == wait.server):
                self._waited_s[running[key]] += monotonic_s() - now_s + _RETRY_S
                if self._waited_s[running[key]] > _MAX_WAIT_S:
                    return {key: rules.end_verification(running[key], utc_now(), str(wait))}
            raise
        following = {key: _following(self._tables[key, running[key].begin_time], cursor) for key in group}
        return {
            key: rules.record_chunk(running[key], chunks[members[key].key], following[key], utc_now()) for key in group
        }

    async def _listed(self, verification: Verification, primary: Instance, member: Member) -> Verification:
        if member.instance is not None:  # A table that the account may not read would look like a missing one.
            await self._comparer.tables(member.instance, self._require_quiet)
        row_counts = await self._comparer.tables(primary, self._require_quiet)
        policy = self._node.policies.policy(self._cluster_id, member.key)
        listed, tables = rules.select_tables(verification, row_counts, policy, utc_now())
        self._tables[listed.replica, listed.begin_time] = tables
        return listed

    async def _compare(
        self, cluster: Cluster, primary: Instance, replicas: Sequence[Member], cursor: TableCursor
    ) -> Mapping[InstanceKey, Chunk]:
        table = Table(cursor.database, cursor.table)
        chunks = {
            member.key: chunk for member in replicas if (chunk := rules.skip_filtered_table(cluster, member, table))
        }
        if servers := [member.instance for member in replicas if member.instance and member.key not in chunks]:
            chunks |= await self._comparer.compare(primary, servers, cursor, self._require_quiet)
        return chunks

    async def _keep(self, before: Verifications, advanced: Verifications) -> None:
        """Save the progress of comparing each replica's rows with the primary's.

        `before` and `advanced` are the states before and after the last chunk of rows. Progress is dropped if the
        comparison was cancelled or restarted meanwhile. It is kept in memory, and written to the cluster record only
        when a result changes or a checkpoint is due. Raise `ComparisonWaits` if that write must be retried.
        """
        cluster = self._node.cluster(self._cluster_id)
        self._primary(cluster)
        known, stored = dict(self.known(cluster)), rules.get_recorded_verifications(cluster)
        known |= {key: verification for key, verification in advanced.items() if known.get(key) == before[key]}
        if _outcomes(known) == _outcomes(stored) and monotonic_s() < self._checkpoint_s + _CHECKPOINT_S:
            self._progress = {stored[key]: verification for key, verification in known.items()}
        elif await _write(self._node, self._store, cluster, known):
            self._progress, self._checkpoint_s = {}, monotonic_s()
        else:
            raise ComparisonWaits("the record of the cluster is changing")


def _outcomes(known: Verifications) -> object:
    """Return the fields of each replica's data comparison whose change must be stored at once, such as the result."""
    return {
        key: (verification.state, verification.differs, verification.primary, verification.process, verification.drift)
        for key, verification in known.items()
    }


def _following(tables: Sequence[Table], cursor: TableCursor) -> Table | None:
    index = bisect_right(tables, Table(cursor.database, cursor.table))
    return tables[index] if index < len(tables) else None


def _of(replicas: Iterable[Member], known: Verifications) -> list[Verification]:
    return [known[member.record.endpoint] for member in replicas if member.record.endpoint in known]


async def _write(node: RecoveryNode, store: ClusterStore, cluster: Cluster, known: Verifications) -> bool:
    """Store `known`, the state of each replica's data comparison with the primary, in the cluster record.

    The write also updates which replicas are marked as having different rows. Return False if this node may not act,
    the record is missing or has changed, or the journal is unavailable.
    """
    token, before = node.token, rules.get_recorded_verifications(cluster)
    if token is None or cluster.record is None:
        return False
    try:
        record = await store.update_cluster(token, cluster.record, rules.build_record_update(cluster, known))
    except RecordChanged, JournalUnavailable, StaleFencingToken:
        return False
    except JournalRefused as error:
        raise DependencyUnavailable("consensus", str(error)) from None
    node.state.change_primaries([record], first=False)
    for key, verification in known.items():
        if verification.state and (key not in before or before[key].state is not verification.state):
            fields = {"cluster": cluster.cluster_id, "instance": str(key), "problem": verification.problem}
            log.info("recovery.verification", extra={**fields, "state": verification.state.value})
    return True
