"""Interfaces of the application to the outside, as protocols. Adapters translate every error into a domain error."""

from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Protocol

from primacy.analysis.v1.analysis_pb2 import Condition
from primacy.consensus.v1.registry_pb2 import Downtime, DurabilityState
from primacy.consensus.v1.state_pb2 import WriteDeclarationsRequest, WriteDeclarationsResponse
from primacy.recovery.v1.agent_pb2 import CopyOrder, CopyStatus
from primacy.recovery.v1.health_pb2 import AgentReport
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from services.recovery.core.model.change import ChangeRequest
from services.recovery.core.model.hooks import HookCall, HookOutcome, Hooks
from services.recovery.core.model.recovery import JournalRecord, Recovery, RecoverySelection
from services.recovery.core.model.servers.agents import LogOffer
from services.recovery.core.model.servers.copies import (
    CopyHost,
)
from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, RecordUpdate
from services.recovery.core.model.software import Software
from services.recovery.core.model.step import Step
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.verification import Chunk, TableCursor
from services.recovery.core.procedures.changes.context import ServerDetails
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.shared.mysql.privileges import Task
from services.shared.topology.channel import BinlogPosition, Upstream
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class JournalUnavailable(Exception):
    """The journal did not respond in time: the request may or may not have been executed, and must be repeated."""


class JournalRefused(Exception):
    """The journal refused a write for a permanent reason."""


class LeaseRefused(Exception):
    """The lease was not granted."""

    def __init__(self, reason: str, message: str) -> None:
        """Keep the reason.

        Args:
            reason: `LEASE_HELD`, `NOT_LEADER`, or the name of a gRPC status.
        """
        super().__init__(f"{reason}: {message}")
        self.reason = reason


class RecoveryLease(Protocol):
    """The lease of this process."""

    @property
    def live(self) -> bool: ...

    @property
    def draining(self) -> bool:
        """Whether leadership is being transferred: running steps may end, no other may start."""

    def schedule_release(self) -> None:
        """Schedule the release of the lease; harmless if it is not held."""

    def guard(self) -> LeaseGuard | None:
        """Return a guard that pins the lease; None if it is not valid."""


class Consensus(Protocol):
    """The replicated state of the group: records of recoveries, the directory of primaries, and the registry.

    Every write may be repeated. Writes of a recovery have a fencing token and raise `StaleFencingToken`,
    `RecoveryUnknown`, `JournalUnavailable` or `JournalRefused`.

    `notes` add or replace members in the record of the cluster, by server UUID, in the same log entry as the write.
    A noted server leaves the record of any other cluster; the primary of another cluster is ignored. A note neither
    gives nor takes the role `PRIMARY`.
    """

    async def register(
        self,
        recovery: Recovery,
        steps: Sequence[Step],
        block_period: timedelta,
        policy_revision: int,
        notes: Sequence[MemberRecord] = (),
    ) -> JournalRecord:
        """Open a recovery with its first steps, in one entry.

        Args:
            block_period: Minimum age of the last promotion; zero = any.
            policy_revision: Log index of the policies used for the decision: refused if they have changed since;
                0 = none were used.

        Raises:
            RecoveryOpen, AntiFlapping, RecoveryForbidden, EpochChanged, RecordChanged: The log refused it.
        """

    async def resume(self, recovery_id: str, fencing_token: int) -> JournalRecord:
        """Take over an open recovery with a newer token."""

    async def record(self, recovery: Recovery, steps: Sequence[Step], notes: Sequence[MemberRecord] = ()) -> None:
        """Write steps, and the recovery without its steps, in one entry."""

    async def close(self, recovery: Recovery, notes: Sequence[MemberRecord] = ()) -> JournalRecord:
        """End a recovery; return its record."""

    async def get(self, recovery_id: str) -> JournalRecord:
        """Return one record."""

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
        """Write the primary of a cluster into the directory; return the stored entry.

        If it is another server, the old primary, claimed members and rivals become `DEPOSED`, replicas become `LEFT`,
        and every back-off ends. The notes are applied after that.

        Args:
            primary: Cluster, alias, endpoint and server UUID. Without a recovery it replaces only the entry with the
                same epoch, 0 = no entry; after a recovery the directory assigns the epoch.
            recovery_id: The recovery that promoted it; empty = discovered as primary.
        """

    async def note_members(
        self,
        fencing_token: int,
        entry: ClusterRecord,
        notes: Sequence[MemberRecord],
        removed: Sequence[str] = (),
        upstreams: Sequence[Upstream] | None = None,
    ) -> ClusterRecord:
        """Change the members of a cluster, unless its record is newer than `entry`; return the stored one either way.

        Args:
            removed: Server UUIDs. The primary is removed only together with all other members.
        """

    async def end_downtime(self, downtime: Downtime, reason: str) -> None:
        """End the downtime of a server; raise `JournalRefused` if it has changed or ended, or `JournalUnavailable`."""

    async def set_durability_state(self, node: str, state: DurabilityState) -> None:
        """Store the semi-sync state of a cluster."""

    async def acknowledge(self, owner: str, reason: str, which: RecoverySelection) -> int:
        """Acknowledge recoveries; return how many were not acknowledged before.

        Raises:
            InvalidField, DependencyUnavailable, RecoveryUnknown: As for every decision of an operator.
        """


class ClusterStore(Protocol):
    """Stores what operators declare about clusters; errors as in `Consensus`."""

    async def update_cluster(self, fencing_token: int, entry: ClusterRecord, update: RecordUpdate) -> ClusterRecord:
        """Change the record of a cluster and return it; raise `RecordChanged` if `entry` is outdated."""

    async def name_cluster(self, cluster_id: str, alias: str, owner: str) -> None:
        """Store the alias of a cluster in the registry; the cluster need not exist yet."""

    async def set_site(self, endpoint: InstanceKey, site: str, owner: str) -> None:
        """Store the site of a server in the registry; the server need not be known yet."""


class FleetStore(Protocol):
    """Stores the changes of a fleet file; errors as in `ClusterStore`."""

    async def write_declarations(
        self, request: WriteDeclarationsRequest, updates: Sequence[tuple[ClusterRecord, RecordUpdate]]
    ) -> Sequence[WriteDeclarationsResponse.Refusal]:
        """Write items and change records, all or none; return why items are refused."""

    async def mark_discovering(self, owner: str, lifetime: timedelta | None) -> None:
        """Write `DISCOVERING_POOL`; None deletes it."""


type FindCluster = Callable[[InstanceKey], Awaitable[str]]
"""Discovers a server, and returns the ID of its cluster; or raises `DeclarationRefused`."""
CheckSeed = Callable[[InstanceKey], Awaitable[str | None]]
"""Returns why a server cannot be discovered, or "" if it can. None: the caller may not have it contacted."""
Refresh = Callable[[InstanceKey], Awaitable[Instance | None]]
"""Lets discovery on this node read a server in full, and returns the reading; None: there is none in time."""
type Unpin = Callable[[InstanceKey], Awaitable[None]]
"""Deletes the pinned keys of a server, so that the next login pins its current ones."""


class Monitoring(Protocol):
    """Discovery on all nodes."""

    async def forget(self, endpoint: InstanceKey) -> bool:
        """Stop monitoring a server; return whether it was monitored, or raise `DependencyUnavailable`."""

    async def discover(self, endpoint: InstanceKey) -> str:
        """Read a server now, and monitor it; return why it cannot be read, empty = it can."""


@dataclass(frozen=True, slots=True)
class AdminLogin:
    """The account of the administrator of a blank server."""

    user: str
    password: str = field(repr=False)


type CheckVersion = Callable[[str], Coroutine[Any, Any, None]]
"""Raises `WorkRefused` if a blank server of a version could not be added. It is called before any change."""
type Provision = Callable[
    [InstanceKey, AdminLogin, Instance, Sequence[Instance], Mapping[str, str], LeaseGuard, CheckVersion],
    Coroutine[Any, Any, Sequence[str]],
]
"""Prepares a blank server for a cluster, given its primary, its members, and the options to advise if it needs a
restart. Returns what was done, one sentence each, or raises `WorkRefused` or `DependencyUnavailable`."""

type SideEffectHandler = Callable[[Command, LeaseGuard], Coroutine[Any, Any, StepResult]]
"""Runs a command that does not concern a server; ends within its hold. `LeaseLost`: nothing was done."""

type CallHook = Callable[[HookCall], Coroutine[Any, Any, HookOutcome]]


class Admission(Protocol):
    """Creates primacy's accounts for the addresses of nodes and servers that lack them."""

    async def run(self) -> None:
        """Do that for the nodes, and for the members of each cluster, until cancelled."""

    async def admit_server(self, cluster_id: str, server: InstanceKey) -> None:
        """Do that for a server that is about to become a member, if the primary can commit now."""


class RouterPort(Protocol):
    """Routers as one node observes them. Health, the switchover and the drain ask only through this port."""

    def reports(self) -> Sequence[RouterReport]:
        """Return the last report on each router, and one more for each cluster that it may not route correctly."""

    async def check(self, request: CheckRoutersRequest) -> Sequence[RouterReport] | None:
        """Ask the routers of a cluster which primary they have, and whether they reach a server or have drained it.

        None: this node cannot ask them now.
        """


class Routers(Protocol):
    """What leads applications to a primary: HAProxy, ProxySQL, key-value stores, virtual IPs and hooks."""

    def exist(self, cluster_id: str) -> bool:
        """Return whether a cluster may have a router that can confirm a new primary."""

    async def refusals(
        self, cluster_id: str, primary: InstanceKey, successor: InstanceKey, hooks: Hooks, within: timedelta
    ) -> list[Condition]:
        """Ask them now; return why applications would have no writer after a switchover with these hooks."""

    async def execute(self, command: Command, guard: LeaseGuard, /) -> StepResult:
        """Wait until they have the primary that a recovery has published; see `SideEffectHandler`."""

    async def await_drain(self, cluster_id: str, primary: InstanceKey, transaction_wait: timedelta) -> None:
        """Wait a short time until they have confirmed the announced drain, and then for the transactions they see."""


@dataclass(frozen=True, slots=True)
class SideEffectHandlers:
    """The side effects of this node's recoveries, and the components that run them.

    Attributes:
        call: Calls a hook outside a recovery, within the hook's timeout.
        spread_export: Has the other nodes store an export; returns for each why it has not, or "" if it has.
    """

    hooks: Hooks
    stores: tuple[str, ...]
    run_hook: SideEffectHandler
    update_store: SideEffectHandler
    call: CallHook
    routers: Routers
    spread_export: Callable[[InstanceKey, str], Awaitable[Mapping[str, str]]]


type LockOut = Callable[[], tuple[Step, LeaseGuard] | None]
"""Returns the step that makes a returned server read-only, with the lease for it; None = it must not be sent.
A step of the kind KILL is not sent while commits wait for replicas there: the fence leaves these to a rewind.
Called in any thread.
"""


class Executor(Protocol):
    """Runs commands on servers. Nothing else in primacy changes a server."""

    def prepare(self, failed: Instance, replicas: Sequence[Instance], token: int) -> None:
        """Start to connect to servers that will be needed soon; changes nothing and returns at once."""

    async def execute(self, command: Command, guard: LeaseGuard) -> StepResult:
        """Run a command, or return its result if it was already run.

        Args:
            guard: Checked before every statement that changes something.

        Raises:
            LeaseLost: The lease no longer allowed a statement; nothing was sent after that.
        """

    async def read(self, instance: Instance, *, settings: bool = False) -> Instance:
        """Read an instance again without changing it; an unreachable one is returned as invalid.

        Args:
            settings: Also read the settings of its channels and of semi-synchronous replication.
        """

    async def details(self, request: ChangeRequest, instance: Instance) -> ServerDetails:
        """Read what only the planner of this topology change needs; data that the server refuses is omitted."""

    async def software(self, instance: Instance) -> Software | None:
        """Return the plugins and options of a server; None = they could not be read."""

    async def privileged_clients(self, instance: Instance) -> Collection[str]:
        """Return the connected clients that MariaDB's `read_only` does not bind, as `user@host`; none if not known."""

    async def missing_grants(self, instance: Instance, tasks: Sequence[Task]) -> tuple[str, ...]:
        """Return the statements that grant what recovery's account lacks for some tasks; none if not known."""

    async def uncloned_tables(self, instance: Instance) -> Mapping[Table, str]:
        """Return the tables of applications that are not InnoDB tables, with their engines; none if not known."""

    async def gtid_position_at(self, instance: Instance, place: BinlogPosition) -> str | None:
        """MariaDB: return the GTID position at a place in a server's binary log; None if it cannot be read."""

    async def data_fingerprint(self, instance: Instance) -> object | None:
        """Return a value that changes if a server restarts, or is changed, also without its log; None = not known."""

    def donor_login(self) -> tuple[str, str]:
        """Return the user and the password with which a copy logs in to its donor."""

    def keep_sessions(self, instances: Sequence[Instance], token: int) -> None:
        """Keep a session open at each of these servers and close all others; changes nothing and returns at once.

        `await_answer` and the steps of a failover use such a session, if there is one, and need no login.
        """

    async def await_answer(self, instance: Instance, token: int, lock_out: LockOut) -> Instance:
        """Wait a long time for a server to respond, and read it; changes nothing except by `lock_out`.

        The session is kept under the token for the following steps. A server that refuses the connection, or does not
        answer for very long, is returned as invalid.

        Args:
            lock_out: Called first if the server is writable; its statements are sent. It still counts as writable.
        """

    def running(self, key: InstanceKey) -> str:
        """Return the statement that an instance is executing for this executor; empty if there is none."""

    def progress(self, key: InstanceKey) -> str:
        """Return the latest progress of a step that waits for the applier of a server, in one sentence, or nothing."""

    def interrupt(self, key: InstanceKey) -> None:
        """Ask an instance to kill the running statement of this executor; its step then fails with the reason."""

    def release(self, keys: Sequence[InstanceKey]) -> None:
        """Close the sessions of instances to release their locks; a running statement is aborted."""


class Agents(Protocol):
    """The agents of database hosts. Actions need the lease, and raise `AgentFailed` or `LeaseLost`."""

    def reports(self) -> Mapping[InstanceKey, AgentReport]:
        """Return the last report on each server that has an agent."""

    def watches(self, server: InstanceKey) -> bool:
        """Return whether the agent of a server responds, and knows its process."""

    async def fence(self, server: InstanceKey, guard: LeaseGuard, *, kill: bool) -> tuple[str, bool]:
        """Confirm that the process of a server has ended; return what was done, and whether its port is closed."""

    async def disconnect_clients(self, server: InstanceKey, guard: LeaseGuard) -> None:
        """Hold back the replies of a running strict primary, and reset its clients; nothing happens to others."""

    async def unblock_port(self, server: InstanceKey, guard: LeaseGuard) -> None:
        """Open its port again, if it is closed."""

    async def serve_log(
        self, server: InstanceKey, replica: Instance, start: BinlogPosition, timeout: timedelta, guard: LeaseGuard
    ) -> LogOffer:
        """Offer a replica the transactions that it lacks in the binary log of an ended server, from a place on."""

    async def write_option_file(self, server: InstanceKey, options: Mapping[str, str], guard: LeaseGuard) -> str:
        """Replace the content of primacy's option file for the next start of a server; return what was done."""

    def asks_for_rewinds(self, server: InstanceKey) -> bool:
        """Return whether the agent of a server has last reported that its starts do."""

    def tails(self) -> Mapping[InstanceKey, str]:
        """Return the servers whose start waits for a rewind, each with the GTID set that it would cut."""

    async def rewind(self, server: InstanceKey, recovery_id: str, gtid_set: str, guard: LeaseGuard) -> str:
        """Have this tail of a waiting server saved and cut; return the saved file."""

    async def read_tail(self, server: InstanceKey, recovery_id: str) -> bytes:
        """Return the file that a rewind has saved; needs no lease."""

    def copy_host(self, server: InstanceKey) -> CopyHost | None:
        """Implement `CopyHosts`, also for a server that discovery does not know yet."""

    async def copy(self, server: InstanceKey, order: CopyOrder, guard: LeaseGuard | None) -> CopyStatus:
        """Return the status of a copy after an order; only one without a kind needs no guard."""

    def end_copy(self, server: InstanceKey, copy_id: str) -> None:
        """Tell an agent to stop a copy, without waiting for it; needs no lease, and raises nothing."""


class ComparisonWaits(Exception):
    """A chunk cannot be compared now: a server lags, is busy or does not respond. The text is the reason.

    Attributes:
        server: The server that is the cause; None = no replica could be compared now.
    """

    def __init__(self, reason: str, server: InstanceKey | None = None) -> None:
        super().__init__(reason)
        self.server = server


class ComparisonFailed(Exception):
    """A server does not let the reading account read its tables."""

    def __init__(self, server: InstanceKey, problem: str) -> None:
        super().__init__(problem)
        self.server = server


class TableComparer(Protocol):
    """Reads the tables of a cluster's servers. Raises `ComparisonWaits` or `ComparisonFailed`.

    `go_on` is called between statements, and ends the call by raising `ComparisonWaits`.
    """

    async def tables(self, instance: Instance, go_on: Callable[[], None]) -> Mapping[Table, int]:
        """Return the tables and views of applications, each with an estimate of its rows."""

    async def compare(
        self, primary: Instance, replicas: Sequence[Instance], cursor: TableCursor, go_on: Callable[[], None]
    ) -> Mapping[InstanceKey, Chunk]:
        """Compare the next rows of a table on each replica, and at its start its definition."""

    def close(self) -> None: ...
