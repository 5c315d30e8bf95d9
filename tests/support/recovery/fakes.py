"""Fakes of what recovery needs from consensus, in memory: a journal, a directory, a lease, a clock."""

import asyncio
import time
from collections.abc import Callable, Sequence
from copy import replace
from datetime import UTC, datetime, timedelta

from primacy.consensus.v1.registry_pb2 import Downtime, DurabilityState

from services.recovery.api.agent_server import AgentServicer
from services.recovery.controller.audit import Audit
from services.recovery.controller.loop import RecoveryApp
from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.policy import Policies
from services.recovery.controller.rewinds import Rewinds
from services.recovery.controller.state import NodeState
from services.recovery.core.model.errors import RecoveryForbidden, RecoveryOpen
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.recovery import AUTOMATIC, JournalRecord, Recovery, RecoverySelection
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import Step
from services.recovery.core.procedures.engine.lease import LeaseGuard, LeaseState
from services.recovery.ports import (
    Consensus,
    Executor,
    JournalUnavailable,
    RecoveryLease,
    Refresh,
    SideEffectHandlers,
)
from services.shared.registry.policy import DEFAULT_POLICY, Mode, Policy
from services.shared.runtime.clock import boottime_ns
from services.shared.runtime.errors import RecordChanged, RecoveryUnknown, StaleFencingToken
from services.shared.topology.channel import Upstream
from tests.support.recovery import cluster_records
from tests.support.recovery.side_effect_handlers import NO_SIDE_EFFECT_HANDLERS


class FakeLease:
    """A lease that is live until it is lost.

    Attributes:
        state: The lease as last told; None = lost.
    """

    def __init__(
        self,
        token: int,
        valid_for: timedelta = timedelta(hours=1),
        clock_ns: Callable[[], int] = boottime_ns,
        *,
        renewed: timedelta | None = None,
    ) -> None:
        """Take a token.

        Args:
            token: Fencing token.
            valid_for: How long it is valid.
            clock_ns: What each check of the lease reads, right before the statement it allows.
            renewed: It is always valid for so long, as one that is renewed without pause: what a statement needs beyond
                that, the hold of its step has to cover.
        """
        self._clock_ns = clock_ns
        self._renewed = renewed
        until = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + int(valid_for.total_seconds() * 1e9)
        self.pinned = LeaseState(token, 1, until, "here")
        self.state: LeaseState | None = self.pinned

    def lose(self) -> None:
        """Lose the lease for good."""
        self.state = None

    def drain(self) -> None:
        """Let consensus say that it hands leadership over."""
        self.state = replace(self.pinned, draining=True)

    def guard(self) -> LeaseGuard:
        """Return a guard that pins the lease."""
        return LeaseGuard(self._current, self.pinned, "here", self._clock_ns)

    def _current(self) -> LeaseState | None:
        if self.state is None or self._renewed is None:
            return self.state
        return replace(self.state, valid_until_ns=self._clock_ns() + int(self._renewed.total_seconds() * 1e9))


class HeldLease:
    """The lease as the app sees it."""

    def __init__(self, lease: FakeLease) -> None:
        self.lease = lease

    @property
    def live(self) -> bool:
        """Whether it is held."""
        return self.lease.state is not None

    @property
    def draining(self) -> bool:
        """Whether leadership is being handed over."""
        return self.lease.state is not None and self.lease.state.draining

    def schedule_release(self) -> None:
        """Give it back."""
        self.lease.lose()

    def guard(self) -> LeaseGuard | None:
        """Return a guard that pins it."""
        return self.lease.guard() if self.live else None


class FakeJournal:
    """Records in memory, with the rules of the real one: tokens, one open recovery per cluster, ended steps stay.

    Attributes:
        records: By recovery id.
        primaries: The records of clusters, by cluster id.
        writes: How many entries were committed.
        block_periods: What each registration said of how long ago the last promotion must be.
        fail_next: So many writes are committed and not answered.
    """

    def __init__(self) -> None:
        self.records: dict[str, JournalRecord] = {}
        self.primaries: dict[str, ClusterRecord] = {}
        self.writes = 0
        self.block_periods: list[timedelta] = []
        self.fail_next = 0

    async def register(
        self,
        recovery: Recovery,
        steps: Sequence[Step],
        block_period: timedelta,
        policy_revision: int = 0,
        notes: Sequence[MemberRecord] = (),
    ) -> JournalRecord:
        """Open a recovery."""
        del policy_revision
        self.block_periods.append(block_period)
        for record in self.records.values():
            same = record.recovery.recovery_id == recovery.recovery_id
            if record.open and not same and record.recovery.cluster_id == recovery.cluster_id:
                raise RecoveryOpen(recovery.cluster_id, record.recovery.recovery_id)
        entry = self.primaries.get(recovery.cluster_id)
        if entry is not None and recovery.recovery_id not in self.records:
            if recovery.expected_version is not None and recovery.expected_version != entry.version:
                raise RecordChanged(entry.version, recovery.expected_version)
            if recovery.started_by == AUTOMATIC and entry.is_paused(datetime.now(UTC)):
                raise RecoveryForbidden(BlockerKind.PAUSED, "the cluster is paused")
        self._put(replace(recovery, steps=tuple(steps)), notes, is_open=True)
        return self.records[recovery.recovery_id]

    async def resume(self, recovery_id: str, fencing_token: int) -> JournalRecord:
        """Put a record under a newer token."""
        record = await self.get(recovery_id)
        if fencing_token < record.fencing_token:
            raise StaleFencingToken(record.fencing_token, fencing_token)
        resumed = replace(record.recovery, fencing_token=fencing_token)
        self.records[recovery_id] = replace(record, fencing_token=fencing_token, recovery=resumed)
        return self.records[recovery_id]

    async def record(self, recovery: Recovery, steps: Sequence[Step], notes: Sequence[MemberRecord] = ()) -> None:
        """Write steps."""
        known = self._writable(recovery).recovery
        merged = {step.number: step for step in known.steps}
        for step in steps:
            before = merged.get(step.number)
            assert before is None or not before.state.ended or before == step, f"step {step.number} has ended"
            merged[step.number] = step
        self._put(replace(recovery, steps=tuple(merged[number] for number in sorted(merged))), notes, is_open=True)

    async def close(self, recovery: Recovery, notes: Sequence[MemberRecord] = ()) -> JournalRecord:
        """End a recovery."""
        record = self.records[recovery.recovery_id]
        if record.open:
            self._writable(recovery)
        self._put(replace(recovery, steps=record.recovery.steps), notes, is_open=False)
        return self.records[recovery.recovery_id]

    async def get(self, recovery_id: str) -> JournalRecord:
        """Return one record."""
        if recovery_id not in self.records:
            raise RecoveryUnknown(recovery_id)
        return self.records[recovery_id]

    def _writable(self, recovery: Recovery) -> JournalRecord:
        record = self.records[recovery.recovery_id]
        if record.fencing_token != recovery.fencing_token:
            raise StaleFencingToken(record.fencing_token, recovery.fencing_token)
        assert record.open
        return record

    def _put(self, recovery: Recovery, notes: Sequence[MemberRecord], *, is_open: bool) -> None:
        cluster_records.note(self.primaries, recovery.cluster_id, notes)
        self.writes += 1
        closed = None if is_open else datetime.now(UTC)
        record = JournalRecord(recovery, is_open, recovery.fencing_token, self.writes, close_time=closed)
        self.records[recovery.recovery_id] = record
        if self.fail_next:
            self.fail_next -= 1
            raise JournalUnavailable("no answer in time")


class FakeDirectory:
    """The directory in memory."""

    def __init__(self) -> None:
        self.primaries: dict[str, ClusterRecord] = {}
        self._answers: dict[str, ClusterRecord] = {}

    async def publish(
        self,
        request_id: str,
        fencing_token: int,
        primary: ClusterRecord,
        recovery_id: str,
        notes: Sequence[MemberRecord] = (),
        *,
        ends_closure: bool = False,
    ) -> ClusterRecord:
        """Write an entry, once per request id."""
        del fencing_token, ends_closure
        if request_id not in self._answers:
            before = self.primaries.get(primary.cluster_id)
            same = before is not None and before.endpoint == primary.endpoint
            if not same and (before is None or recovery_id or before.epoch == primary.epoch):
                epoch = before.epoch + 1 if before is not None else 1
                cluster_records.publish(self.primaries, replace(primary, epoch=epoch, recovery_id=recovery_id), notes)
            elif same:
                cluster_records.note(self.primaries, primary.cluster_id, notes)
            self._answers[request_id] = self.primaries[primary.cluster_id]
        return self._answers[request_id]

    async def note_members(
        self,
        fencing_token: int,
        entry: ClusterRecord,
        notes: Sequence[MemberRecord],
        removed: Sequence[str] = (),
        upstreams: Sequence[Upstream] | None = None,
    ) -> ClusterRecord:
        """Change the members, if the entry is current."""
        del fencing_token, upstreams
        if self.primaries[entry.cluster_id].version == entry.version:
            cluster_records.note(self.primaries, entry.cluster_id, notes, removed)
        return self.primaries[entry.cluster_id]


class FakeConsent:
    """What people decided, in memory.

    Attributes:
        acknowledged: Who took note of what, in order.
        policies: By request id.
    """

    def __init__(self) -> None:
        self.acknowledged: list[tuple[str, str, RecoverySelection]] = []

    async def end_downtime(self, downtime: Downtime, reason: str) -> None:
        """Do nothing: this fake has no registry."""

    async def acknowledge(self, owner: str, reason: str, which: RecoverySelection) -> int:
        """Note who took note."""
        self.acknowledged.append((owner, reason, which))
        return 1


class FakeConsensus(FakeJournal, FakeDirectory, FakeConsent):
    """All that a group keeps, in memory."""

    def __init__(self) -> None:
        FakeJournal.__init__(self)
        FakeDirectory.__init__(self)
        FakeConsent.__init__(self)
        self.durability_states: list[DurabilityState] = []

    async def set_durability_state(self, node: str, state: DurabilityState) -> None:
        self.durability_states.append(state)


def recovery_node(
    state: NodeState,
    lease: FakeLease | RecoveryLease,
    consensus: Consensus,
    executor: Executor,
    *,
    mode: Mode = Mode.ACT,
    apply_timeout: timedelta = timedelta(seconds=10),
    audit: Audit = lambda stop: None,
    planning: Policy = DEFAULT_POLICY,
    side_effects: SideEffectHandlers = NO_SIDE_EFFECT_HANDLERS,
    refresh: Refresh = lambda _: asyncio.sleep(0),
) -> RecoveryNode:
    """Return a node whose neighbours are fakes, except those that are given."""
    node: RecoveryNode = RecoveryNode(
        "node1",
        state,
        Policies(state, replace(planning, mode=mode)),
        HeldLease(lease) if isinstance(lease, FakeLease) else lease,
        consensus,
        executor,
        audit,
        apply_timeout,
        side_effects,
        AgentServicer(
            lambda: node,
            list,
            None,
            lambda *_: asyncio.sleep(0, "no agent connects"),
            lambda: Rewinds(RecoveryApp(node)),
        ),
        refresh,
        lambda _: asyncio.sleep(0),
    )
    return node
