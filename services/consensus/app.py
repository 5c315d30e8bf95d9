"""The base of all use cases: writes through the leader, reads from the state applied on this member.

Everything here runs in the event loop's thread.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Final

from services.consensus.core.errors import CommandTooLarge, MemberDoesNotLead, OutcomeUnknown, Overloaded
from services.consensus.core.raft.model import NO_MEMBER, RaftMember, RaftRole
from services.consensus.core.raft.status import LocalConditions, Unreached
from services.consensus.core.state.commands import Command, require_readable
from services.consensus.core.state.directory import PublishedPrimary
from services.consensus.core.state.machine import Result, begins_work, runs_step
from services.consensus.core.state.recovery_record import RecoveryRecord
from services.consensus.member_loop import MemberLoop
from services.consensus.member_view import ChangeSignal
from services.consensus.pending import MemberChangeRefused, NotLeading, Outcome
from services.shared.group_version import MAX_GROUP_VERSION
from services.shared.runtime.errors import ClusterUnknown, DependencyUnavailable, DomainError, NoLeader, RecoveryUnknown

RETRY_SOON_MS: Final = 50

_LEADERLESS_NS: Final = 2_000_000_000
"""How long there may be no leader before a member reports NOT_SERVING: an election is not an outage."""


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """Id and name of this member according to its settings; the group's configuration may differ by now.

    Attributes:
        store_server_uuid: `server_uuid` of the MySQL server that holds the store; empty = SQLite, or not reported.
    """

    member_id: int
    name: str
    store_server_uuid: str = ""


class ConsensusApp:
    """Reads and writes of one member.

    Attributes:
        outcomes: Number of commands by outcome: committed, refused, not_leader, overloaded, unknown.
        answered: Callbacks for each completed command: the command, its submit time (boot-time clock), its outcome.
        ended: Fires after each completed command; `holders_active` may have changed then.
    """

    def __init__(
        self,
        loop: MemberLoop,
        identity: MemberIdentity,
        *,
        commit_s: float,
        max_group_version: int = MAX_GROUP_VERSION,
        read_index: Callable[[float], Awaitable[int]] | None = None,
        unreached: Callable[[], Mapping[int, Unreached]] = dict,
    ) -> None:
        """Create the app of a running member.

        Args:
            commit_s: Longest wait for a commit.
            read_index: Requests the index of a linearizable read from the leader, with a timeout in seconds; raises
                `NoLeader`. None: only the leader can serve such reads.
            unreached: Returns the members without a connection to this one, each with the known reason.
        """
        self.loop = loop
        self.identity = identity
        self.commit_s = commit_s
        self.max_group_version = max_group_version
        self.outcomes: Counter[str] = Counter()
        self.answered: tuple[Callable[[Command, int, str], None], ...] = ()
        self._remote_read_index = read_index
        self._unreached = unreached
        self.ended = ChangeSignal()
        self._beginning = 0
        self._led_at = loop.read_clock()

    # Membership.

    def member(self) -> RaftMember:
        """Return this member from the group's configuration, or from the settings if it is not in there."""
        known = self.loop.view.configuration.find(self.identity.member_id)
        return known or RaftMember(self.identity.member_id, name=self.identity.name)

    def leader(self) -> RaftMember | None:
        """Return the current leader, if known."""
        return self.loop.view.configuration.find(self.loop.view.leadership.leader)

    def is_serving(self) -> bool:
        """Return whether this member can write, and leads or follows a leader. Call it at least once a second."""
        status, now = self.loop.status(), self.loop.read_clock()
        if self.leader() is not None:
            self._led_at = now
        is_led = now - self._led_at <= _LEADERLESS_NS
        return self.loop.watch.health.usable and not status.quarantine and not status.removed and is_led

    @property
    def leads(self) -> bool:
        """Whether this member leads, with a lease or not."""
        return self.loop.view.leadership.role is RaftRole.LEADER

    def known_group_version(self) -> int:
        """Return the newest known group version: the applied one, or one that a refusing member has reported."""
        return max(self.loop.machine.group.version, *(peer.group_version for peer in self._unreached().values()), 0)

    def local_conditions(self) -> LocalConditions:
        """Return what the warnings check in addition to the status of the core."""
        timing = self.loop.timers
        return LocalConditions(timing.election_min, timing.clock_drift_ppm, self._unreached(), self.loop.ahead_ms)

    # Writes.

    async def ask[T](self, kind: type[T], command: Command) -> T:
        """Commit a command and return its result, or raise a `DomainError`, whose class identifies the problem."""
        result = await self.propose(command)
        assert isinstance(result, kind), "each command has one type of result"
        return result

    async def propose(self, command: Command) -> Result:
        """Commit a command like `ask`, and return the result unchecked: some commands have none."""
        self.require_leader()
        require_readable(command, self.loop.machine.group.version)
        begins = begins_work(command)
        if begins and self.loop.view.draining:
            raise NoLeader(RETRY_SOON_MS)
        submitted_at = self.loop.read_clock()
        self._beginning += begins
        outcome: Outcome = OutcomeUnknown()
        try:
            outcome = await self.loop.propose(command, self.commit_s)
        except (NotLeading, Overloaded, CommandTooLarge) as refused:
            outcome = refused
        finally:
            self._beginning -= begins
            result = self._completed(command, submitted_at, outcome)
        if isinstance(result, DomainError):
            raise result
        return result

    def holders_active(self) -> bool:
        """Return whether a lease holder may be executing a step, or is about to start one."""
        return self._beginning > 0 or runs_step(self.loop.machine)

    def _completed(self, command: Command, submitted_at: int, outcome: Outcome) -> Result:
        """Count the outcome of a command, and translate it into an error or result of the API."""
        self.ended.fire()
        match outcome:
            case NotLeading():
                outcome, name = self.not_leader(), "not_leader"
            case Overloaded() | CommandTooLarge():
                name = "overloaded"
            case OutcomeUnknown():
                name = "unknown"
            case DomainError():
                name = "refused"
            case _:
                name = "committed"
        assert not isinstance(outcome, MemberChangeRefused), "commands do not change the membership"
        self.outcomes[name] += 1
        for callback in self.answered:
            callback(command, submitted_at, name)
        return outcome

    def require_leader(self) -> None:
        """Raise `DependencyUnavailable`, `NotLeader` or `NoLeader` if this member cannot write or does not lead."""
        if not self.loop.watch.health.usable:
            raise DependencyUnavailable(f"store of {self.identity.name}", self.loop.watch.problem)
        if not self.leads:
            raise self.not_leader()

    def require_lease(self) -> None:
        """Raise `NotLeader` or `NoLeader` unless this member leads with a valid leader lease."""
        if not self.leads:
            raise self.not_leader()
        if not self.loop.leads_with_lease():
            raise NoLeader(RETRY_SOON_MS)

    def not_leader(self) -> DomainError:
        """Return the error that names the current leader."""
        leader = self.leader()
        if leader is None or leader.member_id in (NO_MEMBER, self.identity.member_id):
            return NoLeader()
        return MemberDoesNotLead(leader.name, leader.api_endpoint, leader.recovery_endpoint)

    # Reads.

    def recovery(self, recovery_id: str) -> RecoveryRecord:
        """Return the record of one recovery from the applied state, or raise `RecoveryUnknown`."""
        recovery = self.loop.machine.journal.get(recovery_id)
        if recovery is None:
            raise RecoveryUnknown(recovery_id)
        return recovery

    def recoveries(self, cluster_id: str, *, only_open: bool) -> tuple[RecoveryRecord, ...]:
        """Return the recovery records from the applied state, newest first; empty `cluster_id` = all clusters."""
        return tuple(
            recovery
            for recovery in self.loop.machine.journal.all()
            if (recovery.is_open or not only_open) and cluster_id in ("", recovery.cluster_id)
        )

    async def primary(self, cluster: str, *, linearizable: bool) -> PublishedPrimary:
        """Return the primary of a cluster (id, exact alias, a member, a former primary), or raise `ClusterUnknown`."""
        if linearizable:
            await self.read_barrier()
        machine = self.loop.machine
        primary = machine.find_primary(cluster)
        if primary is None and (of_server := machine.directory.find_server(cluster)) is not None:
            primary = machine.find_primary(of_server.cluster_id)
        if primary is None and (cluster_id := machine.clusters.with_endpoint(cluster)):
            primary = machine.find_primary(cluster_id)
        if primary is None:
            raise ClusterUnknown(cluster)
        return primary

    async def read_barrier(self) -> None:
        """Apply everything that was committed before the call, or raise `NotLeader` or `NoLeader`."""
        try:
            await self.loop.wait_applied(await self._read_index(), self.commit_s)
        except NotLeading:
            raise self.not_leader() from None

    async def _read_index(self) -> int:
        """Return the index of a linearizable read; a follower asks the leader for it."""
        if self.leads or self._remote_read_index is None:
            return await self.loop.read_index(self.commit_s)
        return await self._remote_read_index(self.commit_s)

    def staleness_ns(self) -> int:
        """Return the time since the last contact with a leader; 0 when this member leads with a valid lease."""
        if self.loop.leads_with_lease():
            return 0
        contact = self.loop.status().leader_contact_at
        now = self.loop.read_clock()
        # No contact since the process started: return the whole uptime of the host, which counts as stale.
        return now if contact is None else max(0, now - contact)
