"""Keeps the writer and reader hostgroups of ProxySQL servers correct, through their admin interfaces.

Only the node that leads does this: an isolated node may not know the current primary. The others only end a drain that
has expired, since there may be no leader. Each ProxySQL server has its own thread, and no promotion waits for one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Final, NoReturn

import pymysql
from primacy.recovery.v1.node_report_pb2 import CheckRoutersRequest, RouterReport

from services.recovery.controller.state import NodeState
from services.recovery.core.cluster.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.integrations.publish.ports import (
    ClientThread,
    KnownPrimaries,
    StoreUnavailable,
    error_of,
    keep_correct,
)
from services.recovery.integrations.publish.proxysql_statements import (
    ClusterHostgroups,
    ListedServer,
    WantedHostgroup,
    changes,
    closed_writer,
    monitor_removal,
    wanted_readers,
    wanted_writer,
)
from services.shared.registry.policy import Policy, effective_policy
from services.shared.runtime.clock import utc_now
from services.shared.topology.data_age import DEFAULT_MAX_LAG
from services.shared.topology.key import InstanceKey
from services.shared.topology.readiness import verdict_on

log = logging.getLogger(__name__)

_REPLACING: Final = frozenset(
    {
        RecoveryKind.DEAD_PRIMARY,
        RecoveryKind.DEAD_CO_PRIMARY,
        RecoveryKind.FORCED_FAILOVER,
        RecoveryKind.FORCED_TAKEOVER,
    }
)
"""Recoveries during which the published primary must not be used. In a switchover it is used until its successor is."""


@dataclass(frozen=True, slots=True)
class ProxysqlAccount:
    """An account of the admin interface."""

    user: str
    password: Callable[[], str]


def wanted_hostgroups(node_state: NodeState, clusters: Sequence[ClusterHostgroups]) -> Sequence[WantedHostgroup]:
    """Return what the hostgroups should have, the writers first: they are more urgent.

    Hostgroups are left alone while their cluster has no published primary, or shares its alias with another one; that
    of the readers also while no member of the cluster is known.
    """
    writers, readers = [], []
    aliases = Counter(primary.alias for primary in node_state.primaries.values())
    by_alias = {primary.alias: primary for primary in node_state.primaries.values()}
    for hostgroups in clusters:
        if aliases[hostgroups.cluster] != 1:
            continue
        primary = by_alias[hostgroups.cluster]
        record = node_state.open_record(primary.cluster_id)
        recovery = None if record is None else record.recovery
        replaced = recovery is not None and recovery.kind in _REPLACING and recovery.failed == primary.endpoint
        writer = wanted_writer(
            hostgroups.writer, primary.endpoint, failed=replaced, draining=primary.is_draining(utc_now())
        )
        writers.append(writer if primary.closure is None else closed_writer(hostgroups.writer, primary.endpoint))
        if hostgroups.reader is not None and (members := node_state.snapshot.members(primary.cluster_id)):
            readable = {member.key for member in members if not verdict_on(member).why_no_reads(DEFAULT_MAX_LAG)}
            in_standby = (member for member in primary.members if member.subcluster in primary.standbys)
            readable -= {node_state.snapshot.known_as(member.endpoint) for member in in_standby}
            policy = effective_policy(node_state.registry.policies, Policy(), primary.cluster_id)
            keys = (member.key for member in members)
            readers.append(
                wanted_readers(hostgroups.reader, writer, keys, readable, from_primary=policy.read_from_primary)
            )
    return (*writers, *readers)


def routed_primaries(node_state: NodeState, clusters: Sequence[ClusterHostgroups]) -> Sequence[ClusterRecord]:
    """Return the primaries of the clusters that have hostgroups."""
    aliases = {hostgroups.cluster for hostgroups in clusters}
    return [primary for primary in node_state.primaries.values() if primary.alias in aliases] if aliases else ()


def resumed_hostgroups(node_state: NodeState, clusters: Sequence[ClusterHostgroups]) -> Sequence[WantedHostgroup]:
    """Return the writer hostgroups whose drain has expired without an end in the log."""
    drained = (primary for primary in node_state.primaries.values() if primary.drain is not None) if clusters else ()
    return [
        replace(wanted_writer(hostgroups.writer, primary.endpoint), only_resumes=True)
        for primary in drained
        for hostgroups in clusters
        if hostgroups.cluster == primary.alias and not primary.is_draining(utc_now())
    ]


def hostgroups_version(node_state: NodeState, clusters: Sequence[ClusterHostgroups]) -> object:
    """Return a value that changes whenever the hostgroups may need other servers, except for a growing lag."""
    with_readers = {hostgroups.cluster for hostgroups in clusters if hostgroups.reader is not None}
    primaries = node_state.primaries.values() if with_readers else ()
    return (
        node_state.publications,
        [record.recovery.recovery_id for record in node_state.open_records()],
        resumed_hostgroups(node_state, clusters),
        [node_state.version_of(primary.cluster_id) for primary in primaries if primary.alias in with_readers],
    )


class ProxysqlServer:
    """The admin interface of one ProxySQL server."""

    def __init__(self, endpoint: str, account: ProxysqlAccount, timeout: timedelta) -> None:
        self.name = f"proxysql://{endpoint}"
        self._endpoint = InstanceKey.parse(endpoint)
        self._account = account
        self._timeout_s = timeout.total_seconds()
        self._thread = ClientThread(self.name, 2 * timeout)
        self._connection: pymysql.Connection[Any] | None = None

    async def correct(self, hostgroups: Sequence[WantedHostgroup]) -> str:
        """Correct hostgroups, and return their `monitor_removal`. May raise `StoreUnavailable`."""
        return await self._thread.run(lambda: self._correct(hostgroups))

    async def close(self) -> None:
        with contextlib.suppress(StoreUnavailable):
            await self._thread.run(self._disconnect)
        self._thread.close()

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with contextlib.suppress(pymysql.MySQLError):
                connection.close()

    def _correct(self, hostgroups: Sequence[WantedHostgroup]) -> str:
        try:
            for wanted in hostgroups:
                listed = (self._listed(table, wanted.number) for table in ("mysql_servers", "runtime_mysql_servers"))
                for statement in changes(wanted, *listed):
                    self._run(statement)
                    log.info("recovery.proxysql_changed", extra={"proxy": self.name, "statement": statement})
            return monitor_removal({wanted.number for wanted in hostgroups}, self._monitored())
        except (pymysql.MySQLError, OSError, ValueError) as error:
            self._disconnect()
            raise StoreUnavailable(f"{self.name}: {error}") from None

    def _monitored(self) -> list[tuple[int, int]]:
        """Return the pairs of hostgroups that ProxySQL's monitor fills, now or after the next `LOAD`."""
        return [
            (int(writer), int(reader))
            for table in ("mysql_replication_hostgroups", "runtime_mysql_replication_hostgroups")
            for writer, reader in self._run(f"SELECT writer_hostgroup, reader_hostgroup FROM {table}")  # noqa: S608
        ]

    def _listed(self, table: str, hostgroup: int) -> list[ListedServer]:
        rows = self._run(f"SELECT hostname, port, status FROM {table} WHERE hostgroup_id = {hostgroup}")  # noqa: S608
        return [ListedServer(InstanceKey(str(host), int(port)), str(status)) for host, port, status in rows]

    def _run(self, statement: str) -> Sequence[Sequence[Any]]:
        if self._connection is None:
            self._connection = pymysql.connect(
                host=self._endpoint.host,
                port=self._endpoint.port,
                user=self._account.user,
                password=self._account.password(),
                connect_timeout=max(1, round(self._timeout_s)),
                read_timeout=self._timeout_s,
                write_timeout=self._timeout_s,
                autocommit=None,  # Otherwise the client sends a statement that this interface need not know.
            )
        with self._connection.cursor() as cursor:
            cursor.execute(statement)
            return tuple(cursor.fetchall())


class ProxysqlPublisher:
    """Keeps all ProxySQL servers correct, each independently of the others."""

    def __init__(
        self,
        servers: Sequence[ProxysqlServer],
        hostgroups: Callable[[], Sequence[WantedHostgroup]],
        version: Callable[[], object],
        interval: timedelta,
        primaries: Callable[[], Sequence[ClusterRecord]] = tuple,
    ) -> None:
        """Create the publisher.

        Args:
            hostgroups: Returns what the hostgroups should have.
            version: Returns another value whenever `hostgroups` may have changed.
            primaries: Returns the primaries in `hostgroups`.
        """
        self._servers = servers
        self._hostgroups = hostgroups
        self._interval = interval
        self._version = version
        self._primaries = primaries
        self._known = {server.name: KnownPrimaries(server.name) for server in servers}
        self._seen: object = None
        self.errors: dict[str, str] = {}
        """Why the last correction of each server failed; empty = it did not."""
        self.monitor_removals: dict[str, str] = {}
        """The statements that an operator must run on each server whose monitor also chooses writers; empty = none."""
        self._changed = {server.name: asyncio.Event() for server in servers}

    def notice(self) -> None:
        """Correct the servers now if they may need other servers than before."""
        if self._servers and (version := self._version()) != self._seen:
            self._seen = version
            for changed in self._changed.values():
                changed.set()

    def reports(self) -> list[RouterReport]:
        if not (self._servers and self._primaries()):
            return []
        return [report for name, known in self._known.items() for report in known.reports(self.errors.get(name, ""))]

    async def check(self, request: CheckRoutersRequest) -> list[RouterReport]:
        """Correct all servers now, if a cluster has hostgroups and this node leads; return the results."""
        if not any(primary.cluster_id == request.cluster_id for primary in self._primaries()):
            return []
        errors = await asyncio.gather(
            *(error_of(server.name, self._correct(server), request) for server in self._servers)
        )
        return [
            known.report(error, request.cluster_id) for known, error in zip(self._known.values(), errors, strict=True)
        ]

    async def _correct(self, server: ProxysqlServer) -> None:
        hostgroups, primaries, is_written = self._hostgroups(), self._primaries(), False
        try:
            self.monitor_removals[server.name] = await server.correct(hostgroups) if hostgroups else ""
            is_written = True
        finally:
            for primary in primaries:
                self._known[server.name].note(
                    primary.cluster_id, primary.epoch, primary.endpoint, is_written=is_written
                )

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                for server in self._servers:
                    tasks.create_task(self._keep(server, self._changed[server.name]))
        finally:
            await asyncio.gather(*(server.close() for server in self._servers))

    async def _keep(self, server: ProxysqlServer, changed: asyncio.Event) -> NoReturn:
        async def correct() -> bool:
            problem = ""
            try:
                await self._correct(server)
            except StoreUnavailable as error:
                problem = str(error)
            if problem != self.errors.get(server.name, ""):
                event = "recovery.proxysql_inconsistent" if problem else "recovery.proxysql_consistent"
                log.warning(event, extra={"proxy": server.name, "problem": problem})
                self.errors[server.name] = problem
            return not problem

        await keep_correct(correct, changed, self._interval)
