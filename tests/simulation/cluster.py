"""The truth about a cluster, which primacy can only infer: its members, its rightful primary, and its ledger."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from services.shared.topology.key import InstanceKey
from tests.simulation.model.data import Transaction, is_report
from tests.simulation.model.server import Origin, Server
from tests.simulation.model.session import Account
from tests.simulation.model.world import World

_WAIT_S: Final = 2.0
_LAG_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class Write:
    """A write that a server has acknowledged to an application.

    Attributes:
        time_s: When the server had committed it. The other attributes describe that moment.
        origin: What had last set `read_only` there.
        replicated_sites: The sites of the other servers that had received it.
        is_routed: The application has found the server through the router.
        is_in_shutdown: A normal shutdown has ended its wait for a replica.
        is_after_restart: The server still had the settings with which it had restarted.
        is_on_replica: A privileged account has written it on a read-only replica, or on a server that is being rebuilt.
    """

    row: int
    transaction: Transaction
    server: Server
    process_id: int
    time_s: float
    origin: Origin
    replicated_sites: frozenset[str]
    is_routed: bool
    is_in_shutdown: bool
    is_after_restart: bool
    is_on_replica: bool

    @classmethod
    def of(cls, server: Server, transaction: Transaction, *, is_routed: bool) -> Write:
        """Return the write of a transaction that a server has just committed."""
        world, row = server.world, transaction.row
        assert row is not None
        holders = (other for other in world.servers if other is not server and other.data.has_received(transaction))
        return cls(
            row,
            transaction,
            server,
            server.process_id,
            world.now_s,
            server.origin,
            frozenset(world.sites[holder.host] for holder in holders),
            is_routed,
            server.is_shutting_down,
            server.origin is Origin.START and server.process_id > 1,
            server.variables.read_only,
        )


@dataclass(eq=False)
class Cluster:
    """Servers that belong together for their operator.

    Attributes:
        rightful: The server that should accept writes: the last one that primacy published, or a person promoted.
        cluster_id: Its ID in the directory; empty = it is not published.
        endpoint: Its primary there.
        writes: The ledger, by row.
        routed: The writes of the application behind the router, which runs on the host `client`.
        interrupted_s: When a short statement behind the router was last begun and not completed.
        owed: Rows that applications may rely on: the rightful primary acknowledged them while it had all earlier ones,
            and neither a promotion nor a person has given them up.
        accepted: Rows that an operator has given up with a command.
        given_up_by_sql: Rows that a server lacked when a person promoted it, or that it took while not published.
        passed_over: Those of them that were owed; primacy must not adopt the server while a member has them.
        touched: Members that a person has changed, and whose repair is therefore not owed.
        edited: Rows that a person has written on a replica, or has skipped there.
        flushes: The transactions of a person's `FLUSH PRIVILEGES` on MariaDB.
        forgotten: Members that are gone, and that an operator has removed.
        replaced: Former primaries that have not been attached to a successor.
        destroyed: Rows of which a fault has destroyed every copy.
        strays: Members that primacy cannot know as such: they came back empty or under another address.
        split_s: When an operator cut it off from the first cluster.
        upstream: The cluster from which its primary imports.
        subclusters: The subcluster of each member; empty: the cluster has no standby.
        is_degraded: The replicated log states that writes may have only one copy.
        is_interrupted: A person has switched semi-sync off, or has restored the group, since it was last in sync.
        is_restored: The group was restored, and has published no primary since. Only a person can reopen one.
    """

    world: World
    name: str
    members: list[Server]
    rightful: Server
    cluster_id: str = ""
    endpoint: InstanceKey | None = None
    epoch: int = 0
    writes: dict[int, Write] = field(default_factory=dict)
    owed: set[int] = field(default_factory=set)
    routed: list[Write] = field(default_factory=list)
    client: str = ""
    interrupted_s: float = 0.0
    accepted: set[int] = field(default_factory=set)
    given_up_by_sql: set[int] = field(default_factory=set)
    passed_over: set[int] = field(default_factory=set)
    touched: set[Server] = field(default_factory=set)
    edited: set[int] = field(default_factory=set)
    flushes: set[Transaction] = field(default_factory=set)
    forgotten: set[Server] = field(default_factory=set)
    replaced: set[Server] = field(default_factory=set)
    destroyed: set[int] = field(default_factory=set)
    strays: list[Server] = field(default_factory=list)
    split_s: float = 0.0
    upstream: Cluster | None = None
    subclusters: dict[Server, str] = field(default_factory=dict)
    is_degraded: bool = False
    is_interrupted: bool = False
    is_restored: bool = False

    @property
    def published(self) -> Server | None:
        return None if self.endpoint is None else self.world.server_at(self.endpoint)

    @property
    def routed_s(self) -> float:
        return self.routed[-1].time_s if self.routed else 0.0

    @property
    def missing_rows(self) -> set[int]:
        """The acknowledged rows that the primary lacks, for whatever reason."""
        return self.writes.keys() - self.rightful.data.rows

    def promote(self, server: Server) -> None:
        """Record that primacy has published a member."""
        self.rightful, self.passed_over = server, set()
        self.owed &= server.data.rows
        self.strays = [stray for stray in self.strays if stray is not server]
        self.touched.discard(server)
        self.replaced.discard(server)

    def promote_by_sql(self, server: Server) -> None:
        """Record the decision of a person, who thereby gives up what the server lacks."""
        self.rightful, self.passed_over = server, set() if server is self.published else self.owed - server.data.rows
        self.given_up_by_sql |= self.writes.keys() - server.data.rows
        self.owed &= server.data.rows

    def start_afresh(self) -> None:
        """Forget what has happened to the members of a repaired cluster, so that it excuses nothing later."""
        self.touched.clear()
        self.edited.clear()
        for member in self.members:
            member.has_lost_data = False

    def accept(self, rows: set[int]) -> None:
        self.accepted |= rows
        self.owed -= rows

    def own_rows(self, replica: Server) -> set[int]:
        """Return the rows of a member that the primary lacks, and neither imports nor excludes with a filter."""
        rows = replica.data.rows - self.rightful.data.rows
        imported = {entry.row for entry in replica.data.history if entry.domain != replica.domain}
        is_filtered = any(member.has_filter for member in self.members)
        return {row for row in rows - imported if not (is_filtered and is_report(row))}

    def has_only_flushed(self, replica: Server) -> bool:
        """Return whether a MariaDB member is ahead of the primary by a person's `FLUSH`, and by nothing else."""
        extra = set(replica.data.history).difference(self.rightful.data.history)
        return bool(extra) and extra <= self.flushes

    def has_diverged(self, replica: Server) -> bool:
        """Return whether a member has or has received a transaction that the primary lacks, and does not import."""
        received = (relayed.transaction for relayed in replica.data.relay_log)
        extra = {*replica.data.history, *received}.difference(self.rightful.data.history)
        if replica.release.mariadb:  # It resumes at a position, so it cannot fill a gap.
            own, due = (
                [entry for entry in server.data.history if entry.domain == server.domain]
                for server in (replica, self.rightful)
            )
            extra.update(entry for entry, expected in zip(own, due, strict=False) if entry != expected)
        # A rewind of MariaDB removes a committed transaction from the log, but not its row.
        unlogged = replica.data.rows.difference(entry.row for entry in replica.data.history)
        has_extra_rows = not unlogged <= self.rightful.data.rows
        return has_extra_rows or any(transaction.domain == replica.domain for transaction in extra)

    def standby_of(self, server: Server) -> str:
        """Return the standby that a member belongs to; empty = none."""
        name = self.subclusters.get(server, "")
        return "" if name == self.subclusters.get(self.rightful) else name

    def misplacements(self) -> Iterator[str]:
        """Yield the replicas with a source in another subcluster, apart from one of each standby below the primary."""
        followed: set[str] = set()
        for member, name in self.subclusters.items():
            replicates = member.running and member.channel.replicates
            source = self.world.server_at(member.channel.info.source) if replicates else None
            if source in self.subclusters and self.subclusters[source] != name and member not in self.strays:
                if source is not self.published or name in followed:
                    yield f"{member} of {name} follows {source}"
                followed.add(name)

    def lacking_on(self, server: Server) -> set[int]:
        """Return the owed rows that still exist, and that a server lacks."""
        return self.owed - self.destroyed - server.data.rows

    def note_destroyed(self) -> None:
        copies: set[int | None] = set()
        for member in self.members:
            copies |= member.data.rows
            if member.running or member.release.keeps_relay_log:
                copies |= {relayed.transaction.row for relayed in member.data.relay_log}
        self.destroyed |= self.writes.keys() - copies

    @property
    def has_lost_upstream(self) -> bool:
        """Whether a rebuild of the source of its import has deleted the binary log that the primary needs."""
        primary = self.published
        if self.upstream is None or primary is None or primary.channel.io_errno != primary.release.fatal_error:
            return False
        return any(source.data.purged for source in self.upstream.members if source.key == primary.channel.info.source)

    def defects(self) -> Iterator[str]:
        """Yield why it is not whole: one primary that commits, and replicas that have exactly its rows."""
        primary = self.published
        if primary is None or primary not in self.members:
            yield f"its published primary, {self.endpoint}, is none of its servers"
            return
        if not primary.runs or not primary.admits(Account.APPLICATION) or has_waiting_write(primary):
            yield f"{primary} commits no writes"
        if self.upstream is not None and not primary.channel.replicates:
            yield f"{primary} does not import"
        elif self.upstream is not None:
            due_s, writes = self.world.now_s - 2 * _LAG_S, self.upstream.writes
            missing = (row for row in self.upstream.owed - primary.data.rows if writes[row].time_s < due_s)
            if any(not is_report(row) for row in missing):  # A member with a filter may have been promoted.
                yield f"{primary} lacks imported rows"
        for member in self.members:
            is_expected = not member.is_gone and (member not in self.strays or self._has_returned(member))
            if member is not primary and is_expected:
                yield from self._defects_of(member, primary)

    def _has_returned(self, stray: Server) -> bool:
        """Return whether a stray replicates again; the import that it had as the primary does not count."""
        return stray.channel.replicates and not self.imports_on(stray)

    def imports_on(self, member: Server) -> bool:
        """Return whether a member has a channel from the other cluster."""
        sources = [server.key for server in self.upstream.members] if self.upstream is not None else []
        return member.data.channel is not None and member.data.channel.source in sources

    def _defects_of(self, replica: Server, primary: Server) -> Iterator[str]:
        info = replica.data.channel
        if not replica.runs or info is None or not replica.channel.replicates:
            yield f"{replica} does not replicate"
            return
        if replica.admits(Account.APPLICATION):
            yield f"{replica} is writable"
        if not self._follows(replica, primary):
            yield f"{replica} follows {info.source.host}, which does not follow {primary}"
        due_s = self.world.now_s - _LAG_S - info.delay_s
        is_filtered = any(member.has_filter for member in self.members)
        differing = [row for row in replica.data.rows ^ primary.data.rows if not (is_filtered and is_report(row))]
        if extra := [row for row in differing if row in replica.data.rows]:
            yield f"{replica} has {len(extra)} rows that {primary} lacks"
        elif late := [row for row in differing if row in self.writes and self.writes[row].time_s < due_s]:
            yield f"{replica} lacks {len(late)} rows of {primary}"

    def _follows(self, replica: Server, primary: Server) -> bool:
        server: Server | None = replica
        for _ in self.members:
            info = server.data.channel if server is not None else None
            server = None if info is None else self.world.server_at(info.source)
            if server is primary:
                return True
        return False


def has_waiting_write(server: Server) -> bool:
    waits = (session.waiting for session in server.sessions if session.waiting is not None)
    return any(server.world.now_s - since_s > _WAIT_S for _, since_s in waits)
