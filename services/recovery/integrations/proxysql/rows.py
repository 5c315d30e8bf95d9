"""Compares the rows of a ProxySQL with what a cluster needs, and returns the statements that correct them. Pure.

The admin interface has tables of SQLite. `mysql_servers` is a configuration that takes effect with `LOAD`. No row is
deleted: it has the address at which ProxySQL reaches a server, and the limits that an operator has chosen.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import cached_property
from itertools import groupby
from typing import Final, NamedTuple, Self

from services.shared.mysql.dialect import literal
from services.shared.topology.key import InstanceKey

_HOST: Final = re.compile(r"[\w.:/%\[\]-]+", re.ASCII)
_HOSTGROUPS: Final = re.compile(r"(.+)=(\d+)(?:/(\d+))?", re.ASCII)
_KEY: Final = "hostgroup_id, hostname, port"
_LIMITS: Final = ("gtid_port", "weight", "compression", "max_connections", "use_ssl", "max_latency_ms")
ONLINE: Final = "ONLINE"
OFFLINE_SOFT: Final = "OFFLINE_SOFT"
"""It gets no new work."""
OFFLINE_HARD: Final = "OFFLINE_HARD"
"""Its connections are closed as well."""
LOAD: Final = "LOAD MYSQL SERVERS TO RUNTIME"
SAVE: Final = "SAVE MYSQL SERVERS TO DISK"


@dataclass(frozen=True, slots=True)
class ClusterHostgroups:
    """The hostgroups for the writes and the reads of a cluster; `reader` is None if it has none."""

    cluster: str
    writer: int
    reader: int | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `shop=10/20` or `shop=10`.

        Raises:
            ValueError: The text has another form.
        """
        match = _HOSTGROUPS.fullmatch(text)
        if match is None:
            raise ValueError(f"{text!r} is not CLUSTER=WRITER or CLUSTER=WRITER/READER, such as shop=10/20")
        return cls(match[1], int(match[2]), None if match[3] is None else int(match[3]))


def require_distinct(clusters: tuple[ClusterHostgroups, ...]) -> tuple[ClusterHostgroups, ...]:
    """Return the hostgroups of clusters; raise `ValueError` if one has two uses, which could send writes to readers."""
    uses = Counter(number for cluster in clusters for number in (cluster.writer, cluster.reader) if number is not None)
    if repeated := [number for number, count in uses.items() if count > 1]:
        raise ValueError(f"hostgroup {repeated[0]} is named twice")
    return clusters


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """The address at which ProxySQL reaches a server."""

    server: InstanceKey
    address: InstanceKey

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `db1:3306=10.0.5.1:3306`, or raise `ValueError`."""
        server, separator, address = text.partition("=")
        if not separator:
            raise ValueError(f"{text!r} is not SERVER=ADDRESS, such as db1:3306=10.0.5.1:3306")
        return cls(InstanceKey.parse(server), InstanceKey.parse(address))


@dataclass(frozen=True, slots=True)
class WantedCluster:
    """What the hostgroups of a cluster should have.

    Attributes:
        names: The endpoints of each member that discovery knows.
        writers, readers: The status of members in each hostgroup. The rows of the others stay as they are.
        addresses: Those of `proxysql_addresses`, by member.
        down: The members that this node cannot read.
        distant: The members of standbys, which ProxySQL need not reach.
        is_transient: A failover or a drain will end this state, so it is not saved to disk.
        may_change: The mode is `act`.
        is_drain_abandoned: There is no leader to end its drain, and the primary was writable after the deadline.
    """

    hostgroups: ClusterHostgroups
    cluster_id: str
    epoch: int
    primary: InstanceKey
    names: Mapping[InstanceKey, Collection[InstanceKey]]
    writers: Mapping[InstanceKey, str]
    readers: Mapping[InstanceKey, str]
    addresses: Mapping[InstanceKey, InstanceKey]
    down: Set[InstanceKey]
    distant: Set[InstanceKey]
    is_transient: bool
    may_change: bool
    is_drain_abandoned: bool


class Row(NamedTuple):
    """The key of a row. ProxySQL compares host names as text, so the address is not normalised."""

    hostgroup: int
    address: InstanceKey


class Pool(NamedTuple):
    """A row that is in effect, from `stats_mysql_connection_pool`.

    Attributes:
        status: ProxySQL itself replaces `ONLINE` by `SHUNNED` or `SHUNNED_REPLICATION_LAG`.
        used_count: The connections that sessions hold.
        connect_count, error_count: The attempts to connect that have succeeded, and failed.
    """

    status: str
    used_count: int = 0
    connect_count: int = 0
    error_count: int = 0


@dataclass(frozen=True)
class Tables:
    """The status of each row in `mysql_servers`, and the rows that are in effect."""

    configured: Mapping[Row, str] = field(default_factory=dict)
    pools: Mapping[Row, Pool] = field(default_factory=dict)

    @cached_property
    def _by_hostgroup(self) -> Mapping[int | None, Sequence[Row]]:
        rows = sorted({*self.configured, *self.pools})
        return {number: list(group) for number, group in groupby(rows, lambda row: row.hostgroup)}

    def rows(self, *hostgroups: int | None) -> list[Row]:
        return [row for number in hostgroups for row in self._by_hostgroup.get(number, ())]

    def effective(self, row: Row) -> str:
        """Return the status that was loaded. A row that is `OFFLINE_HARD` is absent once no session uses it."""
        status = self.pools[row].status if row in self.pools else OFFLINE_HARD
        return status if status in (OFFLINE_SOFT, OFFLINE_HARD) else ONLINE

    def is_online(self, row: Row) -> bool:
        """Return whether a row gets work, now or after the next `LOAD`."""
        return ONLINE in (self.effective(row), self.configured.get(row))


class Change(NamedTuple):
    """The new status of a row.

    Attributes:
        is_new: `mysql_servers` lacks the row.
        own, neighbour: For a new row: one of the same server, and one of the same hostgroup or else the same cluster.
    """

    row: Row
    status: str
    is_new: bool = False
    own: Row | None = None
    neighbour: Row | None = None


class Comparison:
    """The rows of the hostgroups of a cluster, matched with its members.

    Attributes:
        members: The member of each row; None: it names none, or several.
    """

    def __init__(self, wanted: WantedCluster, tables: Tables, resolved: Mapping[str, Collection[str]]) -> None:
        """Match by name, or else by the IP addresses of the hosts in `resolved`."""
        self.wanted, self._tables, self._resolved = wanted, tables, resolved
        self._writer, self._reader = wanted.hostgroups.writer, wanted.hostgroups.reader
        self.members = {row: self.member_at(row.address) for row in tables.rows(self._writer, self._reader)}

    def member_at(self, address: InstanceKey) -> InstanceKey | None:
        def sockets(*endpoints: InstanceKey) -> set[tuple[str, int]]:
            return {(ip, port) for host, port in endpoints for ip in self._resolved.get(host, ())}

        name, members = InstanceKey.of(*address), self.wanted.names.items()
        matches = (
            [member for member, mapped in self.wanted.addresses.items() if mapped == name]
            or [member for member, names in members if name in names]
            or [member for member, names in members if sockets(address) & sockets(*names)]
        )
        return matches[0] if len(matches) == 1 else None

    def hosts_to_resolve(self) -> set[str]:
        """Return the hosts whose IP addresses could match further rows."""
        hosts = {row.address.host for row, member in self.members.items() if member is None}
        return hosts and hosts | {name.host for names in self.wanted.names.values() for name in names}

    def rows_of(self, member: InstanceKey) -> list[Row]:
        """Return the rows that lead to a member, writers first. If the settings have its address, no other does."""
        mapped = self.wanted.addresses.get(member)
        rows = (row for row, named in self.members.items() if named == member)
        return [row for row in rows if mapped in (None, InstanceKey.of(*row.address))]

    def unmatched(self, hostgroup: int | None) -> list[Row]:
        """Return the rows of a hostgroup that get work, and name no member."""
        return [row for row in self._tables.rows(hostgroup) if not self.members[row] and self._tables.is_online(row)]

    @property
    def obstacle(self) -> Row | None:
        """A row which shows that ProxySQL has other addresses or another cluster. Nothing is changed then."""
        return next(iter(self.unmatched(self._writer) if any(self.members.values()) else self.members), None)

    @property
    def writers(self) -> set[InstanceKey]:
        """The servers to which ProxySQL sends new writes."""
        rows = self._tables.rows(self._writer)
        return {self.members[row] or row.address for row in rows if self._tables.effective(row) == ONLINE}

    @property
    def follows(self) -> bool:
        """Whether new writes go to the primary alone, or to no server while it must get none."""
        expected = {member for member, status in self.wanted.writers.items() if status == ONLINE}
        return self.obstacle is None and self.writers == expected

    @property
    def used_count(self) -> int:
        """The connections to the primary that sessions hold."""
        pools = self._tables.pools
        return sum(pools[row].used_count for row in self.rows_of(self.wanted.primary) if row in pools)

    def changes(self) -> list[Change]:
        if self.obstacle is not None:
            return []
        changes = list(self._changes(self._writer, self.wanted.writers))
        return changes if self._reader is None else [*changes, *self._changes(self._reader, self.wanted.readers)]

    def to_save(self) -> list[Row]:
        """Return the rows whose present status must outlast a restart of ProxySQL."""
        if not self.wanted.may_change or self.wanted.is_transient or not self.follows:
            return []
        return [row for row, member in self.members.items() if member is not None]

    def resumption(self) -> list[Change]:
        """Return the changes that end an abandoned drain; none if that primary has failed, or was replaced."""
        if not self.wanted.is_drain_abandoned or any(map(self._tables.is_online, self._tables.rows(self._writer))):
            return []
        rows = (row for row in self.rows_of(self.wanted.primary) if row.hostgroup == self._writer)
        return [Change(row, ONLINE) for row in rows if self._tables.configured.get(row) == OFFLINE_SOFT]

    def _changes(self, hostgroup: int, statuses: Mapping[InstanceKey, str]) -> Iterator[Change]:
        tables = self._tables
        for member, status in statuses.items():
            own = self.rows_of(member)
            rows = [row for row in own if row.hostgroup == hostgroup]
            address = own[0].address if own else self.wanted.addresses.get(member)
            if not rows and (address or not self.unmatched(hostgroup)):  # An unmatched row may be this member.
                rows = [Row(hostgroup, address or member)]
            listed = (row for row in tables.rows(hostgroup) if self.members[row] == member)
            for row, wanted in (dict.fromkeys(listed, OFFLINE_HARD) | dict.fromkeys(rows, status)).items():
                if tables.configured.get(row, OFFLINE_HARD) == tables.effective(row) == wanted:
                    continue
                if row in tables.configured:
                    yield Change(row, wanted)
                else:
                    neighbour = self._first_configured(tables.rows(hostgroup, self._writer))
                    yield Change(row, wanted, is_new=True, own=self._first_configured(own), neighbour=neighbour)

    def _first_configured(self, rows: Iterable[Row]) -> Row | None:
        return next((row for row in rows if row in self._tables.configured), None)


def statements(changes: Sequence[Change]) -> Iterator[str]:
    """Yield at most four statements for any number of changes. A `LOAD` between two of them enables no second writer.

    Raises:
        ValueError: The name of a server cannot be quoted safely.
    """
    added = [change for change in changes if change.is_new]
    if copies := [change for change in added if change.own or change.neighbour]:
        yield _copying(copies)
    if first := [change.row for change in added if not (change.own or change.neighbour)]:
        values = ", ".join(f"({_key(row)}, {literal(OFFLINE_HARD)})" for row in first)
        yield f"INSERT OR IGNORE INTO mysql_servers ({_KEY}, status) VALUES {values}"  # noqa: S608
    if changes:
        cases = " ".join(f"WHEN ({_KEY}) = ({_key(change.row)}) THEN {literal(change.status)}" for change in changes)
        yield f"UPDATE mysql_servers SET status = CASE {cases} ELSE status END"  # noqa: S608
        yield LOAD


def _copying(changes: Iterable[Change]) -> str:
    """Return the statement that adds rows with the limits of their server, or else of their neighbour.

    `max_replication_lag` belongs to the hostgroup: that of a reader would shun a primary with a stopped channel.
    """
    values = ", ".join(f"({_key(change.row)}, {_key(change.own)}, {_key(change.neighbour)})" for change in changes)
    limits = ", ".join(f"COALESCE(own.{column}, other.{column})" for column in _LIMITS)
    return (
        f"INSERT OR IGNORE INTO mysql_servers ({_KEY}, status, {', '.join(_LIMITS)}, max_replication_lag, comment)"  # noqa: S608
        f" SELECT column1, column2, column3, {literal(OFFLINE_HARD)}, {limits},"
        f" COALESCE(other.max_replication_lag, 0), COALESCE(own.comment, '') FROM (VALUES {values})"
        " LEFT JOIN mysql_servers own ON (own.hostgroup_id, own.hostname, own.port) = (column4, column5, column6)"
        " LEFT JOIN mysql_servers other"
        " ON (other.hostgroup_id, other.hostname, other.port) = (column7, column8, column9)"
    )


def _key(row: Row | None) -> str:
    if row is None:
        return "NULL, NULL, NULL"
    if not _HOST.fullmatch(row.address.host):
        raise ValueError(f"{row.address.host!r} is not a host name")
    return f"{row.hostgroup}, {literal(row.address.host)}, {row.address.port}"


def monitor_removal(hostgroups: Collection[int | None], monitored: Iterable[tuple[int, int]]) -> str:
    """Return the statements that keep ProxySQL's monitor from choosing the servers of hostgroups; empty = it does not.

    Args:
        monitored: The writer and reader hostgroup of each row of `mysql_replication_hostgroups`.
    """
    writers = sorted({writer for writer, reader in monitored if writer in hostgroups or reader in hostgroups})
    rows = f"mysql_replication_hostgroups WHERE writer_hostgroup IN ({', '.join(map(str, writers))})"
    # The monitor changes only the runtime. Without the first statement, the `LOAD` could bring back a former writer.
    return f"SAVE MYSQL SERVERS FROM RUNTIME; DELETE FROM {rows}; {LOAD}; {SAVE}" if writers else ""  # noqa: S608
