"""Creates primacy's accounts for the addresses of new nodes and servers: those in `recovery.managed_accounts`.

These accounts exist only for single addresses, so a password is of no use on any other host. A node that has joined
could not read the servers, and a new server could not be copied, or replicate after it has been the primary.

The statements run on the primary, and replicate as those of a DBA do. None is ever undone, so this is no recovery.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from typing import Final, NamedTuple, NoReturn

from services.recovery.controller.node import RecoveryNode, await_valid_lease
from services.recovery.core.model.errors import LeaseLost
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.settings import ExecutorSettings
from services.shared.mysql.account_hosts import admits_host, as_account_hosts
from services.shared.mysql.account_sql import completing_statements
from services.shared.mysql.connect import MysqlConnection
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.dialect import account as quoted_account
from services.shared.mysql.errors import MysqlError
from services.shared.mysql.privileges import (
    INSTALLED_READER_TASKS,
    INSTALLED_TASKS,
    Task,
    missing_privileges,
    user_condition,
)
from services.shared.mysql.results import Row
from services.shared.registry.policy import Mode
from services.shared.runtime.clock import monotonic_s, until_tick_s, utc_now
from services.shared.runtime.logs import TaskThreads
from services.shared.runtime.own_address import addresses_of
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_TICK_S, _RETRY_S, _RESOLVE_S = 1.0, 30.0, 60.0
_TIMEOUT: Final = timedelta(seconds=5)
_SESSION: Final = "SET SESSION lock_wait_timeout = 1"
"""A statement that waits for the lock of a backup would hold up others."""


class _Addresses(NamedTuple):
    nodes: frozenset[str]
    servers: frozenset[str]


class HostAdmission:
    """Implements `ports.Admission`."""

    def __init__(
        self,
        node: RecoveryNode,
        settings: ExecutorSettings,
        users: Sequence[str],
        node_endpoints: Callable[[], Sequence[str]],
    ) -> None:
        self._node = node
        self._settings = settings
        self._users = users
        self._node_endpoints = node_endpoints
        self._nodes: frozenset[str] = frozenset()
        self._threads = TaskThreads(2, thread_name_prefix="admission")
        self._admitted: dict[tuple[str, int], _Addresses] = {}
        """By cluster and epoch: a failover may lose the newest accounts."""
        self._retry_s: dict[str, float] = {}

    async def run(self) -> NoReturn:
        state, resolved, resolve_s = self._node.state, list[str](), 0.0
        versions: dict[str, object] = {}
        while True:
            await asyncio.sleep(until_tick_s(_TICK_S))
            if not self._node.may_act or not state.ready:
                continue
            hosts = [InstanceKey.parse(endpoint).host for endpoint in self._node_endpoints()]
            if hosts != resolved or resolve_s <= monotonic_s():
                self._nodes, resolved, resolve_s = await self._resolve(hosts), hosts, monotonic_s() + _RESOLVE_S
            standbys = self._list_standbys()
            for cluster_id in list(state.primaries):
                cluster_ids = [cluster_id, *standbys.get(cluster_id, ())]
                version = self._nodes, [state.version_of(one) for one in cluster_ids]
                if versions.get(cluster_id) != version and self._retry_s.get(cluster_id, 0) <= monotonic_s():
                    servers = [server for one in cluster_ids for server in state.snapshot.members(one)]
                    if await self._admit(cluster_id, _addresses_of(servers)):
                        versions[cluster_id] = version

    async def admit_server(self, cluster_id: str, server: InstanceKey) -> None:
        await self._admit(cluster_id, await self._resolve([server.host]))

    async def _resolve(self, hosts: Sequence[str]) -> frozenset[str]:
        return frozenset(as_account_hosts(await asyncio.wrap_future(self._threads.submit(addresses_of, hosts))))

    def _list_standbys(self) -> dict[str, list[str]]:
        """Return the clusters that replicate from each cluster. Their read-only primaries get its accounts."""
        state, standbys = self._node.state, dict[str, list[str]]()
        for cluster_id, record in state.primaries.items():
            primary = state.snapshot.at(record.endpoint) if record.upstreams else None
            for source in filter(None, map(state.snapshot.at, primary.sources if primary else ())):
                standbys.setdefault(source.cluster_id, []).append(cluster_id)
        return standbys

    def _quiet_primary(self, cluster_id: str) -> InstanceKey | None:
        """Return the primary, if a statement may run there now. One whose commit waits would block all logins."""
        state, now = self._node.state, utc_now()
        record = state.primaries.get(cluster_id)
        primary = None if record is None else state.snapshot.at(record.endpoint)
        if primary is None or not primary.writable or primary.is_partly_fenced:
            return None
        if primary.commit_wait or primary.semi_sync.lacks_replicas:
            return None
        if state.open_record(cluster_id) or state.pause_of(cluster_id, now) or state.is_failing_over(now):
            return None
        return None if self._node.policies.policy(cluster_id, primary.key).mode is Mode.OBSERVE else primary.key

    async def _admit(self, cluster_id: str, servers: frozenset[str]) -> bool:
        """Create the accounts that the nodes and some servers lack; return whether nothing is left to do."""
        if (record := self._node.state.primaries.get(cluster_id)) is None:
            return False
        admitted = self._admitted.get((cluster_id, record.epoch), _Addresses(frozenset(), frozenset()))
        if self._nodes <= admitted.nodes and servers <= admitted.servers:
            return True
        if (primary := self._quiet_primary(cluster_id)) is None or (guard := self._node.lease.guard()) is None:
            return False
        wanted, threads = _Addresses(self._nodes, servers), self._threads
        settings = replace(self._settings.connection, connect_timeout=_TIMEOUT, read_timeout=_TIMEOUT)
        try:
            with closing(await asyncio.wrap_future(threads.submit(MysqlConnection.connect, primary, settings))) as link:
                for account, statements in await asyncio.wrap_future(threads.submit(self._plan, link, wanted)):
                    for statement in (_SESSION, *statements):
                        await await_valid_lease(guard)
                        # MariaDB's `read_only` does not bind this account, so a switchover would not stop it.
                        if self._quiet_primary(cluster_id) != primary:
                            return False
                        await asyncio.wrap_future(threads.submit(link.query, statement))
                    log.info("accounts.host_admitted", extra={"cluster": cluster_id, "account": account})
        except LeaseLost:
            return False
        except (MysqlError, OSError) as error:
            log.warning("accounts.host_not_admitted", extra={"cluster": cluster_id, "problem": str(error)})
            self._retry_s[cluster_id] = monotonic_s() + _RETRY_S
            return False
        self._admitted[cluster_id, record.epoch] = _Addresses(wanted.nodes, admitted.servers | servers)
        return True

    def _plan(self, primary: MysqlConnection, wanted: _Addresses) -> list[tuple[str, list[str]]]:
        """Return each account (`user@address`) that is missing or has no global privilege yet, with its statements."""
        dialect, plan = Dialect.of_session(primary.server_version), []
        if missing_privileges(_texts(primary.query("SHOW GRANTS")), [Task.ADMIT_HOSTS], dialect):
            return []  # The operator has created the accounts of this cluster, and keeps them.
        for login, tasks, addresses in self._list_accounts(wanted):
            query = f"SELECT CONVERT(Host USING utf8mb4) FROM mysql.user WHERE {user_condition(login.user)}"  # noqa: S608
            patterns = _texts(primary.query(query))
            for address in sorted(addresses):
                account, grants = f"{login.user}@{address}", None
                if address in patterns:
                    grants = _texts(primary.query(f"SHOW GRANTS FOR {quoted_account(account)}"))
                    if any(" ON *.* " in grant and not grant.startswith("GRANT USAGE ") for grant in grants):
                        continue  # What it lacks, the operator has revoked.
                elif any(admits_host(pattern, [address]) for pattern in patterns):
                    continue
                if statements := completing_statements(account, login.password, tasks, dialect, grants):
                    plan.append((account, statements))
        return plan

    def _list_accounts(self, wanted: _Addresses) -> list[tuple[ReplicationAccount, Sequence[Task], frozenset[str]]]:
        connection, credentials = self._settings.connection, self._settings.credentials
        own = ReplicationAccount(connection.user, connection.current_password())
        accounts = (
            (credentials.reader, INSTALLED_READER_TASKS, wanted.nodes),
            (
                own,
                (*INSTALLED_TASKS, Task.ADMIT_HOSTS),
                wanted.nodes.union(() if credentials.cloning else wanted.servers),
            ),
            (credentials.account, (Task.REPLICATE,), wanted.servers),
            (credentials.cloning, (Task.DONATE,), wanted.servers),
        )
        return [
            (login, tasks, addresses)
            for login, tasks, addresses in accounts
            if login is not None and login.user in self._users and login.password
        ]


def _addresses_of(servers: Iterable[Instance]) -> frozenset[str]:
    hosts = (
        host
        for server in servers
        for host in (
            server.verified_address,
            *server.addresses,
            *(key.host for key in (server.key, *server.other_endpoints)),
        )
    )
    return frozenset(as_account_hosts(hosts))


def _texts(rows: Sequence[Row]) -> list[str]:
    return [str(value) for row in rows for value in row.values()]
