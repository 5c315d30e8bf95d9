"""Claims the clusters on which this group acts, and notices the claims of other groups; see `other_groups`.

Only the leader has such sessions. It changes no server with them.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Sequence
from copy import replace
from dataclasses import dataclass, field
from typing import Final, NoReturn

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.safety.other_groups import (
    Claim,
    OtherGroup,
    choose_claimed_servers,
    find_other_group,
)
from services.recovery.execute.mysql import claim_locks
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.errors import MysqlError
from services.shared.registry.policy import Mode
from services.shared.runtime.clock import until_tick_s, utc_now
from services.shared.runtime.logs import TaskThreads
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_TICK_S: Final = 0.5
_TURNS_PER_TICK: Final = 8
_THREADS: Final = 4
_PERIOD_S: Final = 5.0
"""Between two turns of a cluster; longer if the fleet has more clusters than get a turn in that time."""
_RETRY_S: Final = 1.0
"""The same while a cluster has no server to claim, so that a change of its mode takes effect soon."""
_EXPIRY_PERIODS: Final = 4
"""A server ends a session that was silent for this long, so the claim of a node that has lost power expires."""
_WAIT_PERIODS: Final = 6
"""How long another group must be gone. Its claim also lapses for a few seconds whenever it changes its leader."""
_AFTER_ERROR_S: Final = 60.0
"""Until the next login at the same mysqld process. Refused logins count towards a lock of the account."""


class _ServerClaim:
    """The session at one mysqld process. Its methods block, and run in one thread at a time."""

    def __init__(self, server: Instance, settings: ConnectionSettings) -> None:
        self.process = server.process
        self._key = server.key
        self._connection = MysqlConnection(server.key, settings)
        self._settings = settings
        self._retry_s = 0.0
        self._is_holder = self._is_free = False

    @property
    def is_open(self) -> bool:
        return self._connection.is_open

    def read(self, store_ids: Collection[str], expiry_s: float) -> Claim | None:
        """Return the claim on the server, which also keeps the session alive; None = it has not responded."""
        if self._connection.has_ended() and not self._open(expiry_s):
            return None
        foreign = claim_locks.build_foreign_holder(store_ids)
        try:
            (row,) = self._connection.query(f"SELECT {claim_locks.HOLDER} AS holder, {foreign} AS foreign_holder")
            client = claim_locks.identify_group(self._connection.query_each, row["foreign_holder"])
        except MysqlError, LookupError, ValueError:
            self.close()
            return None
        self._is_free, self._is_holder = row["holder"] is None, row["holder"] == self._connection.connection_id
        is_own = not self._is_free and row["foreign_holder"] is None
        return Claim(is_own, OtherGroup(self._key, client) if client else None)

    def _open(self, expiry_s: float) -> bool:
        self.close()
        if time.monotonic() < self._retry_s:
            return False
        self._connection = MysqlConnection(self._key, self._settings)
        try:
            self._connection.open()
            self._connection.query(f"SET SESSION wait_timeout = {expiry_s:.0f}")
        except MysqlError, OSError:
            self._retry_s = time.monotonic() + _AFTER_ERROR_S
            self.close()
        return self.is_open

    def take(self, store_id: str) -> bool:
        """Claim the server if `read` has found it unclaimed; return False if another session was faster."""
        try:
            return not self._is_free or any(
                row.get("got") == 1 for row in self._connection.query(claim_locks.build_claim(store_id))
            )
        except MysqlError:  # Galera may refuse named locks. The session stays, or each turn would need a login.
            return True

    def release(self) -> None:
        try:
            if self._is_holder:
                self._connection.query(claim_locks.RELEASE)
        except MysqlError:
            self.close()

    def close(self) -> None:
        self._is_holder = self._is_free = False
        self._connection.quit()


@dataclass(slots=True)
class _ClusterClaims:
    """The sessions at the servers of one cluster. Times are monotonic.

    Attributes:
        wait_until_s: Until when the other group that was seen last counts as acting.
    """

    servers: dict[InstanceKey, _ServerClaim] = field(default_factory=dict)
    due_s: float = 0.0
    wait_until_s: float = 0.0
    is_running: bool = False

    def keep_only(self, servers: Sequence[Instance]) -> None:
        processes = {server.key: server.process for server in servers}
        for key, claim in list(self.servers.items()):
            if processes.get(key) != claim.process:
                self.servers.pop(key).close()

    def renew(
        self, primary: InstanceKey, store_id: str, store_ids: Collection[str], period_s: float
    ) -> OtherGroup | None:
        """Return the other group that acts now. Claim the servers if none has done so for a while; blocks."""
        readings = {key: claim.read(store_ids, _EXPIRY_PERIODS * period_s) for key, claim in self.servers.items()}
        other = find_other_group(primary, {key: claim for key, claim in readings.items() if claim is not None})
        if other is not None:
            self.wait_until_s = time.monotonic() + _WAIT_PERIODS * period_s
            for claim in self.servers.values():
                claim.release()
        elif store_id and time.monotonic() >= self.wait_until_s:
            for key in sorted(self.servers, key=lambda key: key != primary):
                if not self.servers[key].take(store_id):
                    self.due_s = 0.0
                    break
        return other


class GroupClaims:
    """Keeps the claims of this group, and `NodeState.other_groups`; `notice` is called when that has changed."""

    def __init__(self, node: RecoveryNode, connection: ConnectionSettings, notice: Callable[[], None]) -> None:
        self._node = node
        self._connection = replace(connection, program_name="primacy-claim")
        self._notice = notice
        self._clusters: dict[str, _ClusterClaims] = {}
        self._searched = node.state.searched_clusters = set[str]()

    async def run(self) -> NoReturn:
        """Give each cluster its turns until cancelled."""
        threads = TaskThreads(_THREADS, thread_name_prefix="claims")
        try:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    await asyncio.sleep(until_tick_s(_TICK_S))
                    for cluster_id, claims in self._pick_due_clusters():
                        claims.is_running = True
                        tasks.create_task(self._turn(cluster_id, claims, threads))
        finally:
            threads.shutdown(wait=False, cancel_futures=True)
            for claims in self._clusters.values():
                if not claims.is_running:
                    claims.keep_only(())
            self._clusters.clear()
        raise AssertionError("the loop ends only by cancellation")

    def _pick_due_clusters(self) -> list[tuple[str, _ClusterClaims]]:
        """Return the clusters whose turn begins now, and end the sessions that are no longer needed."""
        state, now_s = self._node.state, time.monotonic()
        leads = state.leadership.local and state.ready_in_part and state.store_id is not None
        wanted = state.primaries.keys() if leads else set()
        for cluster_id in wanted - self._clusters.keys():
            self._clusters[cluster_id] = _ClusterClaims()
        idle = {cluster_id: claims for cluster_id, claims in self._clusters.items() if not claims.is_running}
        free_turns = _TURNS_PER_TICK - (len(self._clusters) - len(idle))
        for cluster_id in idle.keys() - wanted:
            idle[cluster_id].keep_only(())
            self._searched.discard(cluster_id)
            if now_s >= idle[cluster_id].wait_until_s:  # If this node leads again before, it goes on waiting.
                del self._clusters[cluster_id]
                self._note(cluster_id, None)
        due = [(key, claims) for key, claims in idle.items() if key in wanted and claims.due_s <= now_s]
        return sorted(due, key=lambda item: item[1].due_s)[:free_turns]

    async def _turn(self, cluster_id: str, claims: _ClusterClaims, threads: TaskThreads) -> None:
        state, policies = self._node.state, self._node.policies
        period_s = max(_PERIOD_S, len(self._clusters) * _TICK_S / _TURNS_PER_TICK)
        claims.due_s = time.monotonic() + period_s
        record, other = state.primaries.get(cluster_id), None
        if record is None or policies.declared_policy(cluster_id).mode is not Mode.ACT:
            claims.keep_only(())
            claims.wait_until_s = 0.0
            self._searched.discard(cluster_id)
        else:
            allowed = [
                server
                for server in state.snapshot.members(cluster_id)
                if policies.declared_policy(cluster_id, server.key).mode is Mode.ACT
            ]
            servers = choose_claimed_servers(record.endpoint, allowed)
            claims.keep_only(servers)
            if not state.is_failing_over(utc_now()):  # A login with TLS takes 10 ms of CPU time at each end.
                for server in servers:
                    if server.key not in claims.servers:
                        claims.servers[server.key] = _ServerClaim(server, self._connection)
            other = await asyncio.get_running_loop().run_in_executor(
                threads, claims.renew, record.endpoint, state.store_id or "", state.store_ids, period_s
            )
            if claims.servers:
                self._searched.add(cluster_id)
        if not (claims.servers and state.store_id):
            claims.due_s = min(claims.due_s, time.monotonic() + _RETRY_S)
        if other is not None or time.monotonic() >= claims.wait_until_s:
            self._note(cluster_id, other)
        claims.is_running = False

    def _note(self, cluster_id: str, other: OtherGroup | None) -> None:
        if other == self._node.state.other_groups.get(cluster_id):
            return
        if other is None:
            log.info("group_claim.other_group_gone", extra={"cluster_id": cluster_id})
        else:
            log.warning("group_claim.other_group", extra={"cluster_id": cluster_id, "session": str(other)})
        self._node.state.note_other_group(cluster_id, other)
        self._notice()
