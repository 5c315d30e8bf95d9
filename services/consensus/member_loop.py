"""The event loop of one member: passes inputs to the core, and its outputs to the store, the peers and the callers.

One iteration takes the queued events (a limited number), passes each to the core, takes the core's output once, and
carries it out in order. An iteration never awaits. Under load, the work of several iterations becomes one transaction
and one message per peer, because the writer thread and the streams take everything that was queued in the meantime.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import Context
from typing import Final

from services.consensus.applier import Applier
from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.events import (
    Applied,
    Compacted,
    Event,
    PeerUnreachable,
    Received,
    StoreHealthChanged,
    Tick,
)
from services.consensus.core.raft.log import DEFAULT_RETENTION, Retention, compaction_target
from services.consensus.core.raft.messages import Heartbeat, Message
from services.consensus.core.raft.model import (
    MILLISECOND,
    CoreSettings,
    Entry,
    InvariantViolated,
    MessageRefused,
)
from services.consensus.core.raft.outputs import CoreStatus, Output, ReadOutcome, TransferResult
from services.consensus.core.state.commands import UnknownCommand
from services.consensus.core.state.machine import Machine
from services.consensus.member_requests import MemberRequests
from services.consensus.pending import NotLeading
from services.consensus.ports import Broken, Clock, Report, TraceObserver, Transport, WallClock, Writer
from services.consensus.snapshots import SnapshotInstaller, SnapshotSender
from services.consensus.store_health import StoreWatch
from services.consensus.store_writes import WAIT_NS, DurableBatches, Install, StoreWrite, UnwrittenRows
from services.shared.runtime.clock import until_tick_s

log = logging.getLogger(__name__)

EXIT_HALTED: Final = 70
"""Exit code after a violated invariant (sysexits.h, EX_SOFTWARE; C4)."""
MAX_TURN_EVENTS: Final = 1_024
MAX_TURN_NS: Final = 2 * MILLISECOND
LATE_NS: Final = 40 * MILLISECOND
MANY_APPLIED: Final = 16
"""A follower postpones up to this many committed entries until it has acknowledged newer ones, for which the group
waits."""
COMPACT_S: Final = 0.5
"""Interval at which the length of the log is checked."""


class MemberLoop(MemberRequests):
    """Runs one member. All methods belong to the event loop's thread."""

    def __init__(
        self,
        core: RaftCore,
        machine: Machine,
        *,
        tick_ns: int,
        watch: StoreWatch,
        clock: Clock,
        wall_clock: WallClock,
        halt: Callable[[int, str], None],
        group_id: Callable[[], str],
        retention: Retention = DEFAULT_RETENTION,
        observers: Sequence[TraceObserver] = (),
    ) -> None:
        """Create a loop; `start` runs it.

        Args:
            machine: State machine at the same applied index.
            tick_ns: Interval between ticks while there is no leader.
            halt: Called once with an exit code and a message when the member must stop (C4).
            group_id: Returns the identity of the group, for snapshots; empty = not known yet.
            retention: Limits of the log's length.
            observers: Receive every output before it is carried out.
        """
        super().__init__(core, clock, wall_clock)
        self.watch = watch
        self._tick_ns = tick_ns
        self._halt = halt
        self._observers = observers
        self._now = clock()
        self._tick_due = self._now
        self._put_off = False
        self._round_at = self._now
        self.turned: Callable[[int, int, int], None] | None = None
        """Called after each iteration with the times when its first event was queued, when it started and when it
        ended, by the boot-time clock."""
        self.refused_messages: dict[int, int] = {}
        """Number of invalid messages, by the member id of the sender."""
        self._inbox: deque[Event] = deque()
        self._scheduled = False
        self._put_at = 0
        self._batches = DurableBatches()
        self._rows = UnwrittenRows()
        self._flush_set = False
        self._applying = Applier(machine, self._writes, self._rows)
        self._retention = retention
        self._sending = SnapshotSender(lambda: self.machine, group_id, self._put)
        self._installing = SnapshotInstaller(group_id, lambda: core.status().commit_index, self.step_now)

    def start(self, writer: Writer, transport: Transport) -> None:
        """Start to run in the current event loop."""
        self._loop = asyncio.get_running_loop()
        # An iteration serves many callers, so it must not run in the trace context of one of them.
        self._context = Context()
        self._writer = writer
        self._transport = transport
        self._sending.start(transport)
        self._loop.call_later(COMPACT_S, self._compact)
        self._schedule_tick(self._tick_ns)

    def stop(self) -> None:
        """Stop; the outcome of pending calls is reported as unknown (P5)."""
        self._halted = True
        self._timer.cancel()
        self._sending.stop()
        self._installing.stop()
        self._fail_waiters()

    # Inputs.

    def receive(self, message: Message) -> None:
        """Process a message from a peer, before this returns: a commit may wait for it."""
        event = Received(message)
        self._inbox.append(event)
        if self._core.may_have_effect(event) and not self._scheduled:
            self._context.run(self._run_iteration)

    def unreachable(self, member_id: int) -> None:
        """Record that the connection to a peer broke."""
        self._put(PeerUnreachable(member_id))

    async def install_snapshot(self, data: bytes, sender: int) -> bool:
        """Install a complete snapshot; return when it is durable.

        Args:
            data: Content of the snapshot; the checksum of the transfer has been verified.

        Returns:
            True when it is installed or was not needed (N5); False when this member cannot install it now.

        Raises:
            SnapshotRefused: It can never be installed here: it is damaged, or from another group or a newer schema
                (N6).
        """
        return await self._installing.install(data, sender)

    def report(self, report: Report) -> None:
        """Process a report of the store's writer; call it on the loop's thread."""
        if isinstance(report, Broken):
            self._halt_once(report.exit_code, f"store: {report.problem}")
            return
        durable = self.watch.reported(report, self._read_clock())
        if durable is not None:
            self._persisted(durable)
        self._health_changed()

    def adopt_group(self, group_id: str) -> None:
        """Store the id of the group that this member joins; called once, by a member that had none."""
        self._submit(StoreWrite(group_id=group_id))

    # Status.

    @property
    def machine(self) -> Machine:
        """The applied state; a different object after a snapshot was installed."""
        return self._applying.machine

    def status(self) -> CoreStatus:
        """Return the status of the core after the last iteration."""
        return self._core.status()

    @property
    def timers(self) -> CoreSettings:
        """Settings of the core, which include its timers."""
        return self._core.settings

    def read_clock(self) -> int:
        """Return the nanoseconds of the boot-time clock."""
        return self._clock()

    @property
    def ahead_ms(self) -> int:
        """How far the log's timestamps are ahead of this member's wall clock; negative = behind."""
        return self.machine.mark.time_ms - self._wall_clock()

    def leads_with_lease(self) -> bool:
        """Return whether this member leads with a lease that is valid now (L1)."""
        return not self._halted and self.view.leads_with_lease(self._clock())

    @property
    def snapshot_bytes(self) -> int:
        """Size of the snapshot that was sent last; 0 = none."""
        return self._sending.newest_bytes

    # Iterations.

    def _put(self, event: Event) -> None:
        self._inbox.append(event)
        self._schedule()

    def _schedule(self) -> None:
        if not self._scheduled and not self._halted:
            self._scheduled = True
            if self.turned is not None:
                self._put_at = self._clock()
            self._loop.call_soon(self._run_iteration, context=self._context)

    def _run_iteration(self) -> None:
        self._scheduled = False
        if self._halted:
            return
        began = 0 if self.turned is None else self._clock()
        try:
            if self._applying.behind:
                self._apply(self._applying.take_postponed())
            self._step_all()
            output = self._core.take_output()
            for observer in self._observers:
                observer.output(self._now, output)
            self._dispatch_output(output)
        except InvariantViolated as violation:
            self._halt_once(EXIT_HALTED, f"invariant {violation}")
        except UnknownCommand as error:
            index = self.machine.mark.applied_index + 1
            log.error("consensus.entry_unreadable", extra={"index": index, "problem": str(error)})
            self._halt_once(EXIT_HALTED, f"log entry {index} needs a release with a newer group version: {error}")
        except Exception as error:
            # The iteration may be half done, so the state in memory can no longer be relied upon (C4).
            log.exception("consensus.iteration_failed")
            self._halt_once(EXIT_HALTED, f"an iteration of the loop failed: {error!r}")
        self.view.note_leading(leading=self.leads_with_lease())
        if self.turned is not None:
            self.turned(self._put_at or began, began, self._clock())
            self._put_at = 0
        if self._inbox or self._writes.ready:
            self._schedule()

    def step_now(self, event: Event) -> None:
        """Process an event before the queued ones, and carry out its consequences before this returns."""
        self._inbox.appendleft(event)
        self._run_iteration()

    def _step_all(self) -> None:
        began = self._read_clock()
        applied_index = self._applying.take_newly_applied()
        if applied_index:
            self._core.step(Applied(applied_index), began)
        for stepped in range(MAX_TURN_EVENTS):
            # The first event is processed however long this process has waited for the CPU: `step_now` relies on it.
            if not self._inbox or (self._read_clock() - began > MAX_TURN_NS and stepped):
                break
            try:
                self._core.step(self._inbox.popleft(), self._now)
            except MessageRefused as refused:
                self._refused(refused)
        if self._writes.ready:
            for proposed in self._writes.proposals(self._wall_clock()):
                self._core.step(proposed, self._now)

    def _refused(self, refused: MessageRefused) -> None:
        count = self.refused_messages[refused.sender] = self.refused_messages.get(refused.sender, 0) + 1
        # Log the 1st, 2nd, 4th, 8th and so on: a faulty member may send thousands a second.
        if count & (count - 1) == 0:
            log.error("consensus.message_refused", extra={"problem": str(refused), "count": count})

    def _tick(self) -> None:
        now = self._read_clock()
        if now - self._tick_due > LATE_NS and not self._put_off:
            # After a stall, process the queued messages before the late tick (T3). Only once: on a machine that is
            # always late, time would stand still otherwise.
            self._put_off = True
            self._schedule_tick(LATE_NS)
            return
        self._put_off = False
        self.watch.tick(now)
        self._health_changed()
        self._writes.give_up(now)
        self._inbox.append(Tick())
        if not self._scheduled:
            self._run_iteration()
        self._schedule_tick(self._next_tick_ns())

    def _next_tick_ns(self) -> int:
        """Return how long no timer can expire: idle members tick rarely; the number of ticks has no effect (T3)."""
        now = self._now
        if self.view.leads:
            if now >= self._round_at + self.timers.heartbeat:
                self._round_at = now  # This tick sent no heartbeat: a group of one has no peers.
            return max(MILLISECOND, self._round_at + self.timers.heartbeat - now)
        contact_at = self._core.heard_leader_at
        if contact_at is not None:
            # No election starts before this; each heartbeat postpones it.
            return max(self._tick_ns, contact_at + self.timers.election_min - now)
        return self._tick_ns

    def _schedule_tick(self, delay_ns: int) -> None:
        self._tick_due = self._now + delay_ns
        self._timer = self._loop.call_later(delay_ns / 1e9, self._tick)

    def _read_clock(self) -> int:
        self._now = max(self._now, self._clock())
        return self._now

    # Output, in the order of its fields.

    def _dispatch_output(self, output: Output) -> None:
        for batch in output.persist:
            self._batches.submitted(batch)
            install = None if batch.install is None else self._install(batch.number)
            self._submit(StoreWrite.of_batch(batch, install))
        for outgoing in output.messages:
            if isinstance(outgoing.message, Heartbeat):
                self._round_at = self._now
            if not self._batches.holds(outgoing):
                self._transport.send(outgoing)
        for result in output.proposal_results:
            self._writes.settled(result)
        for answer in output.read_results:
            self._reads.answer(answer.waiter, answer.index if answer.outcome is ReadOutcome.READY else NotLeading())
        for transfer in output.transfer_results:
            self._transferred(transfer)
        self.view.follow(output, self.timers.heartbeat)
        if output.configuration is not None:
            self._transport.configure(output.configuration)
        if output.quarantine:
            self._submit(StoreWrite(quarantine=output.quarantine))
        if output.persist and len(output.committed) >= MANY_APPLIED and not self.view.leads:
            self._applying.postpone(output.committed)
        elif output.committed:
            self._apply(output.committed)
        for member_id in output.snapshot_wanted:
            self._sending.wanted(member_id)

    def _submit(self, write: StoreWrite) -> None:
        self.watch.submitted(self._now)
        self._writer.submit(self._rows.piggyback(write, self.machine.mark, self._now))

    def _install(self, number: int) -> Install:
        """Return the write that replaces all state rows; it also supersedes changes that were not written yet (N4)."""
        self._rows.drop()
        return self._installing.begin(number)

    def _installed(self, number: int) -> None:
        """Continue with the state of a snapshot once it is durable."""
        machine = self._installing.durable(number)
        if machine is None:
            return
        self._applying.replace(machine)
        log.info("consensus.snapshot_installed", extra={"log_index": machine.mark.applied_index})
        self._put(Applied(machine.mark.applied_index))
        self.applied.fire()
        self.view.lease_changed.fire()

    def _persisted(self, number: int) -> None:
        """Report the last durable batch to the core, and send the messages that waited for it (C1)."""
        last = self._batches.written(number)
        if last is None:
            return
        for observer in self._observers:
            observer.durable(self._now, last.number)
        self._installed(last.number)
        self._inbox.append(last)
        if self._core.may_have_effect(last):
            self._schedule()
        for outgoing in self._batches.release():
            self._transport.send(outgoing)
        if self._applying.behind:
            self._schedule()

    def _transferred(self, result: TransferResult) -> None:
        log.info("consensus.transfer", extra={"outcome": result.outcome.value, "member": result.leader})
        self._transfers.answer(result.waiter, result)

    def _apply(self, entries: Sequence[Entry]) -> None:
        effects = self._applying.apply(entries, self._now)
        for digest in effects.digests:
            self._put(digest)
        self._flush_in(WAIT_NS)
        if self._reads or not effects.only_commands:
            self._schedule()  # Otherwise the core is notified with the next event, because nothing waits for it.
        self.applied.fire()
        if effects.leases_changed:
            self.view.lease_changed.fire()

    def _compact(self) -> None:
        """Compact the log when it is too long (N1)."""
        if self._halted:
            return
        self._loop.call_later(until_tick_s(COMPACT_S), self._compact)
        now = self._read_clock()
        index = compaction_target(self._core.status(), self._sending.in_transit, self._retention, now)
        if index is not None:
            self._put(Compacted(index))

    def _flush_in(self, delay_ns: int) -> None:
        if not self._flush_set:
            self._flush_set = True
            self._loop.call_later(delay_ns / 1e9, self._flush)

    def _flush(self) -> None:
        """Write state rows that were not written with a batch, once they are old enough."""
        self._flush_set = False
        due_at = self._rows.due_at
        if due_at is None or self._halted:
            return
        left = due_at - self._read_clock()
        if left > 0:
            self._flush_in(left)
        else:
            self._submit(StoreWrite())

    def _health_changed(self) -> None:
        health = self.watch.take_change()
        if health is not None:
            log.log(
                logging.INFO if health.usable else logging.ERROR,
                "consensus.store_health",
                extra={"health": health.value, "problem": self.watch.problem},
            )
            self._put(StoreHealthChanged(health))
            self.view.changed.fire()
        for _ in range(self.watch.take_probes()):
            self._writer.probe()

    # Shutdown.

    def _halt_once(self, exit_code: int, why: str) -> None:
        if not self._halted:
            self._halted = True
            self._fail_waiters()
            self._halt(exit_code, why)
