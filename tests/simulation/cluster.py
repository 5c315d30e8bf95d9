"""The truth about a cluster, which primacy can only infer: its members, its rightful primary, and its ledger."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from services.shared.topology.key import InstanceKey
from tests.simulation.model.data import Transaction, is_report
from tests.simulation.model.server import Server
from tests.simulation.model.session import Account
from tests.simulation.model.world import World

_WAIT_S: Final = 2.0
_LAG_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class Write:
    """A write that a server has acknowledged to an application.

    Attributes:
        was_published: The server was the published primary then.
        in_shutdown: A normal shutdown ended its wait for a replica; a proof of no loss states that it assumes none.
        after_restart: A restarted MariaDB acknowledged it alone, as its option file allows; see the same proof.
    """

    transaction: Transaction
    server: Server
    process_id: int
    time_s: float
    was_published: bool
    in_shutdown: bool
    after_restart: bool


@dataclass(eq=False)
class Cluster:
    """Servers that belong together for their operator.

    Attributes:
        rightful: The server that should accept writes: the last one that primacy published, or a person promoted.
        cluster_id: Its ID in the directory; empty = it is not published.
        endpoint: Its primary there.
        writes: The ledger, by row.
        owed: Rows that applications may rely on: the rightful primary acknowledged them while it had all earlier ones,
            and neither a record nor a person has given them up.
        destroyed: Rows of which a fault has destroyed every copy.
        strays: Members that primacy cannot know as such: they came back empty or under another address.
        split_s: When an operator cut it off from the first cluster.
        upstream: The cluster from which its primary imports.
        subclusters: The subcluster of each member; empty: the cluster has no standby.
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
    destroyed: set[int] = field(default_factory=set)
    strays: list[Server] = field(default_factory=list)
    split_s: float = 0.0
    upstream: Cluster | None = None
    subclusters: dict[Server, str] = field(default_factory=dict)

    @property
    def published(self) -> Server | None:
        return None if self.endpoint is None else self.world.server_at(self.endpoint)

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
            if source is not None and self.subclusters[source] != name and member not in self.strays:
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
        self.destroyed |= self.owed - copies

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
            if member is not primary and (member not in self.strays or self._has_returned(member)):
                yield from self._defects_of(member, primary)

    def _has_returned(self, stray: Server) -> bool:
        """Return whether a stray replicates again; the import that it had as the primary does not count."""
        imported = [server.key for server in self.upstream.members] if self.upstream is not None else []
        return stray.channel.replicates and not (stray.data.channel and stray.data.channel.source in imported)

    def _defects_of(self, replica: Server, primary: Server) -> Iterator[str]:
        info = replica.data.channel
        if not replica.runs or info is None or not replica.channel.replicates:
            yield f"{replica} does not replicate"
            return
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
