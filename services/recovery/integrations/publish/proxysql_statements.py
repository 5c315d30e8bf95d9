"""The statements that give the hostgroups of a cluster in ProxySQL their servers. Pure.

They are for ProxySQL's admin interface, which has tables of SQLite. `mysql_servers` is a configuration that takes
effect with `LOAD MYSQL SERVERS TO RUNTIME`; `runtime_mysql_servers` is what is in effect.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Self

from services.shared.mysql.dialect import literal
from services.shared.topology.key import InstanceKey

_HOST: Final = re.compile(r"[\w.:-]+", re.ASCII)
_HOSTGROUPS: Final = re.compile(r"(.+)=(\d+)(?:/(\d+))?", re.ASCII)
_COLUMNS: Final = (
    "gtid_port, weight, compression, max_connections, max_replication_lag, use_ssl, max_latency_ms, comment"
)
"""What a new server takes over from one that is listed."""
ONLINE: Final = "ONLINE"
OFFLINE_SOFT: Final = "OFFLINE_SOFT"
"""It gets no new work."""
OFFLINE_HARD: Final = "OFFLINE_HARD"
"""Its connections are closed as well."""
_LOAD: Final = "LOAD MYSQL SERVERS TO RUNTIME"
_SAVE: Final = "SAVE MYSQL SERVERS TO DISK"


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
class WantedHostgroup:
    """What a hostgroup should have.

    Attributes:
        statuses: The status of each server that may be listed; only those that are `ONLINE` are added.
        writer: The writer hostgroup of the same cluster, if this one is for readers.
        is_transient: A failover or a drain will end this state, so it is not saved to disk.
        only_resumes: Only end an expired drain; the node may not know the current primary.
    """

    number: int
    statuses: Mapping[InstanceKey, str]
    writer: int | None = None
    is_transient: bool = False
    only_resumes: bool = False

    @property
    def online(self) -> set[InstanceKey]:
        return {server for server, status in self.statuses.items() if status == ONLINE}


def wanted_writer(
    number: int, primary: InstanceKey, *, failed: bool = False, draining: bool = False
) -> WantedHostgroup:
    """Return the writer hostgroup of a published primary; `failed`: a failover is replacing it."""
    status = OFFLINE_HARD if failed else OFFLINE_SOFT if draining else ONLINE
    return WantedHostgroup(number, {primary: status}, is_transient=status != ONLINE)


def closed_writer(number: int, primary: InstanceKey) -> WantedHostgroup:
    """Return the writer hostgroup of a cluster whose writes are closed."""
    return WantedHostgroup(number, {primary: OFFLINE_HARD})


def wanted_readers(
    number: int,
    writer: WantedHostgroup,
    members: Iterable[InstanceKey],
    readable: Collection[InstanceKey],
    *,
    from_primary: bool = True,
) -> WantedHostgroup:
    """Return the reader hostgroup: the readable replicas, or with `from_primary` the primary while there is none.

    The other members stay listed, so that they keep the weights and limits that an operator gave them.
    """
    statuses = {member: ONLINE if member in readable else OFFLINE_SOFT for member in members}
    has_replica = any(replica not in writer.statuses for replica in readable)
    for primary, status in writer.statuses.items():
        statuses[primary] = OFFLINE_SOFT if (has_replica or not from_primary) and status == ONLINE else status
    return WantedHostgroup(number, statuses, writer.number, writer.is_transient)


@dataclass(frozen=True, slots=True)
class ListedServer:
    """A server in a hostgroup.

    Attributes:
        status: `ONLINE`, `OFFLINE_HARD` and so on. ProxySQL itself sets `SHUNNED` for a server that does not respond.
    """

    server: InstanceKey
    status: str


def changes(
    wanted: WantedHostgroup, configured: Collection[ListedServer], effective: Collection[ListedServer]
) -> tuple[str, ...]:
    """Return the statements that correct a hostgroup; none if it is correct.

    Args:
        configured: Its servers in `mysql_servers`.
        effective: Its servers in `runtime_mysql_servers`.

    Raises:
        ValueError: The name of a server cannot be quoted safely.
    """
    if wanted.only_resumes:
        return _resumption(wanted, effective)
    if _is_correct(wanted, configured) and _is_correct(wanted, effective):
        return ()
    group = f"hostgroup_id = {wanted.number}"
    added = sorted(wanted.online - {row.server for row in configured})
    statements = [statement for server in added for statement in _insertions(wanted, server)]
    statements += [
        f"UPDATE mysql_servers SET status = {literal(status)} WHERE {group} AND {_condition(server)}"  # noqa: S608
        for server, status in wanted.statuses.items()
    ]
    listed = " OR ".join(f"({_condition(server)})" for server in wanted.statuses)
    statements += [f"DELETE FROM mysql_servers WHERE {group} AND NOT ({listed})", _LOAD]  # noqa: S608
    return tuple(statements) if wanted.is_transient else (*statements, _SAVE)


def _resumption(wanted: WantedHostgroup, effective: Collection[ListedServer]) -> tuple[str, ...]:
    """Return the statements that end a drain. They have no effect on a writer that was replaced, or has failed."""
    (primary,) = wanted.statuses
    if ListedServer(primary, OFFLINE_SOFT) not in effective:
        return ()
    row = f"hostgroup_id = {wanted.number} AND {_condition(primary)} AND status = {literal(OFFLINE_SOFT)}"
    return f"UPDATE mysql_servers SET status = {literal(ONLINE)} WHERE {row}", _LOAD  # noqa: S608


def _insertions(wanted: WantedHostgroup, server: InstanceKey) -> list[str]:
    """Return statements that add a server like one of its hostgroup, else like the writer, else with defaults."""
    insert, key = "INSERT OR IGNORE INTO mysql_servers", f"{wanted.number}, {_host(server)}, {server.port}"
    copies = [
        f"{insert} (hostgroup_id, hostname, port, {_COLUMNS})"  # noqa: S608
        f" SELECT {key}, {_COLUMNS} FROM mysql_servers WHERE hostgroup_id = {number} LIMIT 1"
        for number in (wanted.number, wanted.writer)
        if number is not None
    ]
    return [*copies, f"{insert} (hostgroup_id, hostname, port) VALUES ({key})"]


def _condition(server: InstanceKey) -> str:
    return f"hostname = {_host(server)} AND port = {server.port}"


def _host(server: InstanceKey) -> str:
    if not _HOST.fullmatch(server.host):
        raise ValueError(f"{server.host!r} is not a host name")
    return literal(server.host)


def _is_correct(wanted: WantedHostgroup, listed: Collection[ListedServer]) -> bool:
    connected = [row for row in listed if row.status.upper() != OFFLINE_HARD]
    used = {row.server for row in connected if row.status.upper() != OFFLINE_SOFT}
    return used == wanted.online and all(wanted.statuses.get(row.server) != OFFLINE_HARD for row in connected)


def monitor_removal(hostgroups: Collection[int], monitored: Iterable[tuple[int, int]]) -> str:
    """Return the statements that keep ProxySQL's monitor from choosing the servers of hostgroups; empty = it does not.

    Args:
        monitored: The writer and reader hostgroup of each row of `mysql_replication_hostgroups`.
    """
    writers = sorted({writer for writer, reader in monitored if writer in hostgroups or reader in hostgroups})
    rows = f"mysql_replication_hostgroups WHERE writer_hostgroup IN ({', '.join(map(str, writers))})"
    return f"DELETE FROM {rows}; {_LOAD}; {_SAVE}" if writers else ""  # noqa: S608
