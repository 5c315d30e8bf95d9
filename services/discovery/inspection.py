"""Reads the variables and accounts of all servers of a cluster, for a few clusters at a time."""

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import asdict
from typing import Any, Final

from primacy.discovery.v1 import discovery_pb2 as pb

from services.discovery.app import DiscoveryApp
from services.discovery.core.model import QueryResults
from services.discovery.ports import QueryRunner
from services.shared.mysql.auth_plugins import AuthPlugin
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.inspection import (
    ACCOUNT,
    AUTH_PLUGINS,
    CLUSTERS_AT_ONCE,
    EXEMPT,
    GRANTS,
    KEYLESS_TABLES,
    LOCK_INSTRUMENT,
    LOG_FILTER_OPTIONS,
    LOG_FILTERS,
    ORIGINS,
    PERSISTED,
    ROLE_GRANTS,
    SELECT_KEYLESS_TABLES,
    VARIABLES,
    queries,
    select_hosts,
)
from services.shared.mysql.privileges import grants_of, show_grants
from services.shared.runtime.errors import InstanceUnknown
from services.shared.topology.convert import cluster_to_proto, instance_to_proto, schema_to_proto
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

Rows = Sequence[Mapping[str, Any]]
Account = pb.Inspection.Account

_HOSTS: Final = "hosts"
_SEEDS_AT_ONCE: Final = 8
_STILL_READING: Final = "recent changes of the schema (it is still being read; `primacy topology` will show the result)"


class Inspector:
    """Reads clusters for preflights."""

    def __init__(
        self, app: DiscoveryApp, queries: QueryRunner, recovery_user: str = "", replication_user: str = ""
    ) -> None:
        """Create an inspector.

        Args:
            app: Provides the clusters, and probes their servers.
            queries: Runs queries that are not part of a probe.
            recovery_user: Account of recoveries; empty = the account of the probes.
            replication_user: Replication account that recoveries use for a former primary; empty = none.
        """
        self._app = app
        self._queries = queries
        self._recovery_user = recovery_user
        self._replication_user = replication_user
        self._places = asyncio.Semaphore(CLUSTERS_AT_ONCE)
        self._turns = defaultdict[str, asyncio.Lock](asyncio.Lock)
        """By cluster ID. Two readings of a server would share its connection, and the first to end closes it."""
        self._seed_turns = [asyncio.Lock() for _ in range(_SEEDS_AT_ONCE)]
        """Two checks of one seed get the same lock, for the same reason."""
        self._waiting: dict[tuple[str, bool], asyncio.Task[pb.InspectResponse]] = {}

    async def inspect(self, cluster: str, *, variables_only: bool = False) -> pb.InspectResponse:
        """Read a cluster (id or exact alias) now; with `variables_only`, without a new probe or comparison.

        Waiting calls for a cluster share one result, because each preflight queries all servers over new connections.

        Raises:
            ClusterUnknown, AmbiguousCluster: No such cluster, or several.
        """
        await self._app.wait_ready()
        cluster_id = self._app.cluster(cluster).cluster_id
        if (key := (cluster_id, variables_only)) not in self._waiting:
            self._waiting[key] = asyncio.create_task(self._inspect(cluster_id, variables_only=variables_only))
        return await asyncio.shield(self._waiting[key])

    async def why_unreadable(self, key: InstanceKey) -> str:
        """Return why a server could not be discovered, or "" if a login succeeds. It is not monitored afterwards."""
        if reason := self._app.filters.why_ignored(key):
            return reason
        with suppress(InstanceUnknown):
            self._app.instance(key)
            return ""  # `Discover` accepts it, and an inspection may be using its connection.
        async with self._seed_turns[hash(key) % len(self._seed_turns)]:
            try:
                results = await self._queries.ask(key, {"login": "SELECT 1"})
            finally:
                self._queries.forget(key)
        return next((f"{key}: {gap.problem}" for gap in results.gaps), "")

    async def _inspect(self, cluster: str, *, variables_only: bool) -> pb.InspectResponse:
        async with self._turns[cluster], self._places:
            del self._waiting[cluster, variables_only]
            keys = [instance.key for instance in self._app.instances(cluster)]
            gaps: tuple[str, ...] = ()
            if not variables_only:
                await self._app.refresh_all(keys)
                gaps = () if await self._app.comparer.compare(cluster, with_schemas=True) else (_STILL_READING,)
            schemas = [
                replace(last, not_compared=(*gaps, *last.not_compared)) for last in self._app.comparer.schemas(cluster)
            ]
            instances = [instance for instance in self._app.instances(cluster) if instance.key in keys]
            answering = [instance for instance in instances if _answers(instance)]
            servers = await asyncio.gather(*map(self._read, answering))
            return pb.InspectResponse(
                cluster=cluster_to_proto(self._app.cluster(cluster)),
                servers=servers,
                unread=[instance_to_proto(instance) for instance in instances if not _answers(instance)],
                replication_user=self._replication_user,
                schemas=map(schema_to_proto, schemas),
            )

    async def _read(self, instance: Instance) -> pb.Inspection:
        assert instance.flavor is not None
        dialect = Dialect.for_server(instance.flavor, instance.version)
        asked = dict(queries(dialect))
        if instance.writable:  # Last, because it may time out with very many tables.
            asked[KEYLESS_TABLES] = SELECT_KEYLESS_TABLES
        try:
            answers = await self._queries.ask(instance.key, asked)
            probes = Account(name=_text(answers.rows.get(ACCOUNT), "account"), grants=_grants(answers))
            recoveries, gaps = await self._recoveries(instance.key, dialect, probes)
        finally:
            self._queries.forget(instance.key)
        return pb.Inspection(
            instance=instance_to_proto(instance),
            variables=_variables(answers),
            origins=_pairs(answers.rows.get(ORIGINS), "name", "origin"),
            persisted=_pairs(answers.rows.get(PERSISTED), "name", "value"),
            probes=probes,
            recoveries=recoveries,
            exempt_accounts=_accounts(answers.rows.get(EXEMPT)),
            keyless_tables=[str(row["name"]) for row in answers.rows.get(KEYLESS_TABLES, ())],
            auth_plugins=[
                pb.Inspection.AuthPlugin(**asdict(AuthPlugin.of(row))) for row in answers.rows.get(AUTH_PLUGINS, ())
            ],
            gaps={name: f"{name} could not be read" for name in asked if name not in answers.rows}
            | _gaps(answers)
            | gaps,
        )

    async def _recoveries(self, key: InstanceKey, dialect: Dialect, probes: Account) -> tuple[Account, dict[str, str]]:
        """Return the account of recoveries on a server, and the reason if it could not be read."""
        user = self._recovery_user
        if not user or user == probes.name.rpartition("@")[0]:
            return probes, {}
        hosts = (await self._queries.ask(key, {_HOSTS: select_hosts(user)})).rows.get(_HOSTS)
        # With an entry for each node, the one of this node has the host with which discovery has logged in.
        hosts = [row for row in hosts or () if row["host"] == probes.name.rpartition("@")[2]] or hosts
        if hosts is None or len(hosts) != 1:
            problem = "could not be read" if hosts is None else f"has {len(hosts)} entries, not one"
            return Account(name=user), {GRANTS: f"the account {user} of recoveries {problem}"}
        host = str(hosts[0]["host"])
        answers = await self._queries.ask(key, {GRANTS: show_grants(dialect, f"{user}@{host}")})
        return Account(name=f"{user}@{host}", grants=_grants(answers)), _gaps(answers)


def _answers(instance: Instance) -> bool:
    """Return whether the last probe of an instance succeeded and identified the server."""
    return instance.reading.succeeded and instance.flavor is not None and bool(instance.version)


def _text(rows: Rows | None, column: str) -> str:
    return str(rows[0][column]) if rows else ""


def _grants(answers: QueryResults) -> list[str] | None:
    return grants_of((answers.rows[GRANTS], answers.rows.get(ROLE_GRANTS, ()))) if GRANTS in answers.rows else None


def _accounts(rows: Rows | None) -> tuple[str, ...] | None:
    return None if rows is None else tuple(str(row["account"]).replace("'", "") for row in rows)


def _pairs(rows: Rows | None, name: str, value: str) -> dict[str, str] | None:
    return None if rows is None else {str(row[name]).lower(): str(row[value] or "") for row in rows}


def _variables(answers: QueryResults) -> dict[str, str] | None:
    variables = _pairs(answers.rows.get(VARIABLES), "Variable_name", "Value")
    columns = ((name.lower(), value) for row in answers.rows.get(LOG_FILTERS, ()) for name, value in row.items())
    filters = {name: str(value) for name, value in columns if name in LOG_FILTER_OPTIONS and value}
    instrument = _pairs(answers.rows.get(LOCK_INSTRUMENT), "name", "value") or {}
    return variables and variables | filters | instrument


def _gaps(answers: QueryResults) -> dict[str, str]:
    numbers = {gap.what: f" ({gap.error_number})" if gap.error_number else "" for gap in answers.gaps}
    return {gap.what: f"{gap.what} could not be read: {gap.problem}{numbers[gap.what]}" for gap in answers.gaps}
