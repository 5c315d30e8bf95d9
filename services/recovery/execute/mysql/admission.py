"""Keeps primacy's accounts at the addresses of the nodes and servers: those in `recovery.managed_accounts`.

These accounts exist only for single addresses, so a password is of no use on any other host. A node that has joined
could not read the servers, and a new server could not be copied, or replicate after it has been the primary. The
accounts of a removed host are dropped. All that is done by stored procedures: see `shared/mysql/host_procedures.py`.

The statements run on the primary, and replicate as those of a DBA do. None is ever undone, so this is no recovery.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from copy import replace
from datetime import timedelta
from typing import Final, NamedTuple, NoReturn

from services.recovery.controller.node import RecoveryNode, await_valid_lease
from services.recovery.core.model.errors import LeaseLost
from services.recovery.execute.accounts import ReplicationAccount
from services.recovery.execute.settings import ExecutorSettings
from services.shared.mysql.account_hosts import admits_host, as_account_hosts
from services.shared.mysql.account_sql import SELECT_HASH_FORMAT, PasswordHashes
from services.shared.mysql.connect import MysqlConnection
from services.shared.mysql.errors import MysqlError
from services.shared.mysql.host_procedures import (
    SELECT_HOSTS,
    SELECT_PROCEDURES,
    call_add_account,
    call_drop_account,
    call_note_host,
)
from services.shared.mysql.privileges import user_condition
from services.shared.registry.policy import Mode
from services.shared.runtime.clock import monotonic_s, until_tick_s, utc_now
from services.shared.runtime.logs import TaskThreads
from services.shared.runtime.own_address import addresses_of
from services.shared.runtime.system import in_pool
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_TICK_S, _RETRY_S, _RESOLVE_S = 1.0, 30.0, 60.0
_TIMEOUT: Final = timedelta(seconds=5)
_SESSION: Final = "SET SESSION lock_wait_timeout = 1"
"""A statement that waits for the lock of a backup would hold up others."""


_ADMITTED, _DROPPED = "admitted", "dropped"
_NODE, _SERVER = "node ", "server "
"""The name of a host is one of these, followed by the host of a node or the endpoint of a server."""
_SELECT_COMPLETE: Final = (
    "SELECT DISTINCT GRANTEE AS account FROM information_schema.USER_PRIVILEGES WHERE PRIVILEGE_TYPE <> 'USAGE'"
)
"""The accounts that have any global privilege. What these lack, the operator has revoked."""


class _Address(NamedTuple):
    """An IP address, and the name of the host that has it."""

    address: str
    host: str


class _Change(NamedTuple):
    """A call of a procedure. `event` is what happens to the account; empty = nothing."""

    statement: str
    event: str = ""
    account: str = ""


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
        self._nodes: frozenset[_Address] = frozenset()
        self._threads = TaskThreads(2, thread_name_prefix="admission")
        self._done: dict[str, object] = {}
        """What the accounts of each cluster were last adjusted to, with its epoch: a failover may lose the newest."""
        self._other_hosts: dict[str, list[str]] = {}
        """The hosts that have accounts in each cluster, but whose addresses it no longer needs."""
        self._retry_s: dict[str, float] = {}

    async def run(self) -> NoReturn:
        state, resolved, resolve_s = self._node.state, list[str](), 0.0
        versions: dict[str, object] = {}
        while True:
            await asyncio.sleep(until_tick_s(_TICK_S))
            if not self._node.may_act or not state.ready:
                continue
            hosts = self._list_node_hosts()
            if hosts != resolved or resolve_s <= monotonic_s():
                self._nodes = frozenset().union(*[await self._resolve(host, _NODE + host) for host in hosts])
                resolved, resolve_s = hosts, monotonic_s() + _RESOLVE_S
            standbys = self._list_standbys()
            for cluster_id in list(state.primaries):
                cluster_ids = [cluster_id, *standbys.get(cluster_id, ())]
                version = self._nodes, [state.version_of(one) for one in cluster_ids]
                has_changed = versions.get(cluster_id) != version or self._has_removed_host(cluster_id)
                if has_changed and self._retry_s.get(cluster_id, 0) <= monotonic_s():
                    servers = [server for one in cluster_ids for server in state.snapshot.members(one)]
                    if await self._adjust(cluster_id, _addresses_of(servers)):
                        versions[cluster_id] = version

    async def admit_server(self, cluster_id: str, server: InstanceKey) -> None:
        members = _addresses_of(self._node.state.snapshot.members(cluster_id))
        await self._adjust(cluster_id, members | await self._resolve(server.host, f"{_SERVER}{server}"), drops=False)

    async def _resolve(self, name: str, host: str) -> frozenset[_Address]:
        addresses = await in_pool(self._threads, addresses_of, [name])
        return frozenset(_Address(address, host) for address in as_account_hosts(addresses))

    def _list_node_hosts(self) -> list[str]:
        return [InstanceKey.parse(endpoint).host for endpoint in self._node_endpoints()]

    def _is_removed(self, host: str) -> bool:
        """Return whether a host is known to be gone. A server that is down, or in another cluster, is not."""
        if host.startswith(_NODE):
            nodes = self._list_node_hosts()
            return bool(nodes) and host.removeprefix(_NODE) not in nodes
        state, endpoint = self._node.state, host.removeprefix(_SERVER)
        with suppress(ValueError):
            if state.snapshot.at(InstanceKey.parse(endpoint)) is not None:
                return False
        members = (member for record in state.primaries.values() for member in record.members)
        return all(str(member.endpoint) != endpoint for member in members)

    def _has_removed_host(self, cluster_id: str) -> bool:
        return any(map(self._is_removed, self._other_hosts.get(cluster_id, ())))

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
        if state.journal.open_record(cluster_id) or state.pause_of(cluster_id, now) or state.is_failing_over(now):
            return None
        return None if self._node.policies.policy(cluster_id, primary.key).mode is Mode.OBSERVE else primary.key

    async def _adjust(self, cluster_id: str, servers: frozenset[_Address], *, drops: bool = True) -> bool:
        """Give the nodes and some servers their accounts, and drop those of removed hosts; return whether done."""
        if (record := self._node.state.primaries.get(cluster_id)) is None:
            return False
        wanted = self._nodes | servers
        if self._done.get(cluster_id) == (record.epoch, wanted) and not self._has_removed_host(cluster_id):
            return True
        if (primary := self._quiet_primary(cluster_id)) is None or (guard := self._node.lease.guard()) is None:
            return False
        settings = replace(self._settings.connection, connect_timeout=_TIMEOUT, read_timeout=_TIMEOUT)
        try:
            with closing(await in_pool(self._threads, MysqlConnection.connect, primary, settings)) as link:
                changes, other_hosts = await self._plan(link, wanted, drops=drops)
                for change in changes:
                    await await_valid_lease(guard)
                    if self._quiet_primary(cluster_id) != primary:
                        return False
                    await in_pool(self._threads, link.query_each, _SESSION, change.statement)
                    _log_change(cluster_id, change)
        except LeaseLost:
            return False
        except (MysqlError, OSError) as error:
            log.warning("accounts.host_not_admitted", extra={"cluster": cluster_id, "problem": str(error)})
            self._retry_s[cluster_id] = monotonic_s() + _RETRY_S
            return False
        self._done[cluster_id], self._other_hosts[cluster_id] = (record.epoch, wanted), other_hosts
        return True

    async def _plan(
        self, primary: MysqlConnection, wanted: Collection[_Address], *, drops: bool
    ) -> tuple[list[_Change], list[str]]:
        """Return the changes, and the hosts that keep their accounts although they are not wanted."""
        if not await in_pool(self._threads, primary.query, SELECT_PROCEDURES):
            return [], []  # The operator has created the accounts of this cluster, and keeps them.
        rows, (session,) = await in_pool(
            self._threads, primary.query_each, SELECT_HOSTS, "SELECT CURRENT_USER() AS account"
        )
        hosts = {str(row["host"]) for row in rows}
        removed = set(filter(self._is_removed, sorted(hosts))) if drops else set()
        changes = []
        for login, addresses in self._list_accounts(wanted):
            noted = {_Address(str(row["address"]), str(row["host"])) for row in rows if row["user"] == login.user}
            changes += await in_pool(self._threads, _plan_additions, primary, login, addresses, noted)
            changes += _plan_drops(login.user, addresses, noted, removed, str(session["account"]))
        return changes, sorted(hosts - removed - {host for _, host in wanted})

    def _list_accounts(self, wanted: Collection[_Address]) -> list[tuple[ReplicationAccount, set[_Address]]]:
        connection, credentials = self._settings.connection, self._settings.credentials
        nodes = {one for one in wanted if one.host.startswith(_NODE)}
        servers = set(wanted) - nodes
        accounts = (
            (credentials.reader, nodes),
            (
                ReplicationAccount(connection.user, connection.current_password()),
                nodes if credentials.cloning else set(wanted),
            ),
            (credentials.account, servers),
            (credentials.cloning, servers),
        )
        by_user: dict[str, tuple[ReplicationAccount, set[_Address]]] = {}
        for login, addresses in accounts:
            if login is not None and login.user in self._users and login.password:
                by_user.setdefault(login.user, (login, set()))[1].update(addresses)  # A user may have two tasks.
        return list(by_user.values())


def _plan_additions(
    primary: MysqlConnection, login: ReplicationAccount, wanted: Collection[_Address], noted: Collection[_Address]
) -> list[_Change]:
    """Return the calls for the accounts of a user that are missing or incomplete, or whose host is not recorded."""
    user, changes = login.user, list[_Change]()
    select_hosts = f"SELECT CONVERT(Host USING utf8mb4) AS host FROM mysql.user WHERE {user_condition(user)}"  # noqa: S608
    host_rows, complete_rows, (formats,) = primary.query_each(select_hosts, _SELECT_COMPLETE, SELECT_HASH_FORMAT)
    patterns, complete = [str(row["host"]) for row in host_rows], {row["account"] for row in complete_rows}
    for address in sorted({one.address for one in wanted}):
        if address not in patterns and any(admits_host(pattern, [address]) for pattern in patterns):
            continue
        # The record comes first, so that no account is left without one.
        unnoted = (one for one in sorted(wanted) if one.address == address and one not in noted)
        changes += (_Change(call_note_host(user, *one)) for one in unnoted)
        if f"'{user}'@'{address}'" not in complete:
            hashes = PasswordHashes.of(login.password)
            method = hashes.choose(is_native=bool(formats["is_native"]), is_pbkdf2=bool(formats["is_pbkdf2"]))
            changes.append(_Change(call_add_account(user, address, *method), _ADMITTED, f"{user}@{address}"))
    return changes


def _plan_drops(
    user: str, wanted: Iterable[_Address], noted: Collection[_Address], removed: Collection[str], own_account: str
) -> Iterator[_Change]:
    """Yield the calls that drop a user's addresses whose hosts were all removed, unless a new host has one."""
    kept = {one.address for one in wanted} | {one.address for one in noted if one.host not in removed}
    for address in sorted({one.address for one in noted} - kept):
        if f"{user}@{address}" != own_account:
            yield _Change(call_drop_account(user, address), _DROPPED, f"{user}@{address}")


def _log_change(cluster_id: str, change: _Change) -> None:
    if change.event == _ADMITTED:
        log.info("accounts.host_admitted", extra={"cluster": cluster_id, "account": change.account})
    elif change.event == _DROPPED:
        log.info("accounts.host_dropped", extra={"cluster": cluster_id, "account": change.account})


def _addresses_of(servers: Iterable[Instance]) -> frozenset[_Address]:
    addresses = set()
    for server in servers:
        endpoints = (server.key, *server.other_endpoints)
        hosts = (server.verified_address, *server.addresses, *(key.host for key in endpoints))
        addresses |= {_Address(address, f"{_SERVER}{server.key}") for address in as_account_hosts(hosts)}
    return frozenset(addresses)
