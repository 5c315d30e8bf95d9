"""Observable state of a member: leader, leader lease and configuration, with signals for changes.

The core only outputs changes; this module keeps the current values. A signal only tells watchers that something has
changed since they last checked, not how often.
"""

import asyncio
import logging

from services.consensus.core.raft.core import RaftCore
from services.consensus.core.raft.model import MILLISECOND, Configuration, RaftRole
from services.consensus.core.raft.outputs import LeaderLease, Leadership, Output


class ChangeSignal:
    """A counter that can be awaited."""

    def __init__(self) -> None:
        self.count = 0
        self._event: asyncio.Event | None = None

    def fire(self) -> None:
        """Wake all waiting tasks."""
        self.count += 1
        if self._event is not None:
            self._event.set()
            self._event = None

    async def wait_beyond(self, count: int, within_s: float) -> bool:
        """Wait until the counter is above `count`; False when that takes longer than `within_s`."""
        if self.count > count:
            return True
        self._event = event = self._event or asyncio.Event()
        try:
            async with asyncio.timeout(within_s):
                await event.wait()
        except TimeoutError:
            return False
        return True


log = logging.getLogger(__name__)


class MemberView:
    """State after the last iteration of the loop. Belongs to the event loop's thread.

    Attributes:
        leadership: Role and term of this member, and the known leader.
        lease: The leader lease; whether it is valid depends on the time.
        configuration: The newest one in the log, committed or not (M1).
        draining: A leadership transfer is near: lease holders must not start new work.
        removed: This member was removed from the group (M7).
        quarantine: Why the store of this member is not trusted; empty = it is.
        backoff_ns: By how much repeated timeouts have lengthened the election timeout (E14). The other services of an
            overloaded node are as late as its member, so their heartbeats get this much more time.
        changed: Fires when any of these changes, except the back-off and the end of the lease's validity.
        lease_changed: Fires when lease holders should be notified.
    """

    def __init__(self, core: RaftCore) -> None:
        status = core.status()
        self.leadership = Leadership(RaftRole.FOLLOWER, status.term, status.leader)
        self.lease: LeaderLease = status.lease
        self.configuration = status.configuration
        self.draining = False
        self.removed = status.removed
        self.quarantine = status.quarantine
        self.backoff_ns = 0
        self.changed = ChangeSignal()
        self.lease_changed = ChangeSignal()
        self._core = core
        self._reported_lease = self.lease
        self._reported_leading = False

    @property
    def leads(self) -> bool:
        """Whether this member leads, with a lease or not."""
        return self.leadership.role is RaftRole.LEADER

    def leads_with_lease(self, now: int) -> bool:
        """Return whether this member leads with a valid leader lease (L1); `now` is read at the moment of use."""
        return self.leads and self.lease.valid_at(now)

    def follow(self, output: Output, heartbeat_ns: int) -> None:
        """Process an output of the core; `heartbeat_ns` is the heartbeat interval."""
        if self._core.backoff_ns != self.backoff_ns:
            self.backoff_ns = self._core.backoff_ns
            election_timeout_ms = self._core.settings.election_min // MILLISECOND
            log.warning("consensus.timers_changed", extra={"election_timeout_ms": election_timeout_ms})
        if output.lease is not None:
            self._extended(output.lease, heartbeat_ns)
        if output.leadership is not None:
            self._update_leadership(output.leadership)
        if output.configuration is not None:
            self._configured(output.configuration)
        if output.draining is not None:
            self.draining = output.draining
            self.changed.fire()
            self.lease_changed.fire()
        if output.quarantine is not None:
            self.quarantine = output.quarantine
            log.error("consensus.quarantined", extra={"problem": output.quarantine, "term": self.leadership.term})
            self.changed.fire()
        if output.removed is not self.removed:
            self.removed = output.removed
            log.warning("consensus.removed", extra={"removed": output.removed})
            self.changed.fire()

    def note_leading(self, *, leading: bool) -> None:
        """Update whether the leader lease is valid now: no message announces when it becomes valid or expires."""
        if leading != self._reported_leading:
            self._reported_leading = leading
            name = "consensus.lease_valid" if leading else "consensus.lease_lapsed"
            log.info(name, extra={"term": self.leadership.term, "lease_seq": self.lease.seq})
            self.changed.fire()

    def _extended(self, lease: LeaderLease, heartbeat_ns: int) -> None:
        """Store a changed leader lease. Each response extends it; holders are notified of half a heartbeat or more."""
        self.lease, reported = lease, self._reported_lease
        longer = lease.valid_until - reported.valid_until
        if lease.seq != reported.seq:  # A holder at rest follows only this signal.
            self.changed.fire()
        if lease.seq != reported.seq or not 0 <= longer < heartbeat_ns // 2:
            self._reported_lease = lease
            self.lease_changed.fire()

    def _update_leadership(self, leadership: Leadership) -> None:
        led, self.leadership = self.leads, leadership
        if led != self.leads:
            name = "consensus.became_leader" if self.leads else "consensus.lost_leadership"
            log.info(name, extra={"term": leadership.term})
        self.changed.fire()
        self.lease_changed.fire()

    def _configured(self, configuration: Configuration) -> None:
        if configuration != self.configuration:
            learners = [member for member in configuration.ids if member not in configuration.voters]
            facts = {"term": self.leadership.term, "log_index": self._core.status().configuration_index}
            log.info(
                "consensus.member_changed", extra={**facts, "voters": list(configuration.voters), "learners": learners}
            )
        self.configuration = configuration
        self.changed.fire()
