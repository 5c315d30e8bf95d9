"""Watches unreachable deposed (replaced) primaries, to make each read-only as soon as it responds.

A hung primary that was replaced is still writable when it resumes. Discovery would notice this only at its next probe,
too late for connected applications. So a query is kept pending on each such server: on a session that was opened before
the hang, or else on a long connection attempt. When the query returns, the first statement of a fence (the lock-out) is
sent at once; the recorded role `deposed` authorizes it. The control loop then gets the reading, and completes the fence
on the same session.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from copy import replace
from datetime import timedelta
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Final, Self

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import Step, StepKind
from services.recovery.core.model.steps.fence import lock_out_step
from services.recovery.core.procedures.engine.lease import LeaseGuard
from services.recovery.core.safety.rewind import why_no_rewind
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

log = logging.getLogger(__name__)

MAX_WATCHED: Final = 8
"""The most unreachable former primaries watched for their return, newest first; regular probes find the others."""
MAX_IDLE_AT_REPLICAS: Final = 256
"""The most replicas on which an SQL session is kept open to speed up a failover; those of failed primaries first."""
_AGAIN_S: Final = 0.2
"""Seconds between connection attempts to an unreachable former primary, which may return writable at any moment."""
_REST_S: Final = 1.0
"""Seconds before a former primary that has responded is watched again, so that discovery can notice its return."""
_CLUSTERS_PER_ROUND: Final = 100
"""The check of the SQL sessions kept open for failovers waits one `_ROUND` for every this many clusters.

Checking a session takes a system call, so a large fleet is checked less often.
"""
_ROUND: Final = timedelta(seconds=1)
"""The basic interval at which the SQL sessions that are kept open for a fast failover are checked and updated."""


class DeposedWatcher:
    """Waits for unreachable former primaries to respond again, so that primacy can fence them at once.

    Call `update` after each change of this node's state. Leaving the async context ends all waits.
    """

    def __init__(self, node: RecoveryNode, on_writable: Callable[[Instance], None]) -> None:
        """Create the watcher; it calls `on_writable` with the state of a former primary that has returned writable."""
        self._node = node
        self._state = node.state
        self._may_change = node.policies.allows_changes
        self._on_writable = on_writable
        self._tasks = asyncio.TaskGroup()
        self._standing: dict[tuple[InstanceKey, int], asyncio.Task[None]] = {}
        self._last_check = utc_now()
        self._token: int | None = None
        self._publications = -1

    async def __aenter__(self) -> Self:
        await self._tasks.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for task in self._standing.values():
            task.cancel()
        await self._tasks.__aexit__(kind, error, traceback)

    @property
    def is_waiting(self) -> bool:
        return not all(task.done() for task in self._standing.values())

    def update(self) -> None:
        """Start waiting for a response from each unreachable former primary; cancel the waits of an earlier lease."""
        token = self._node.token
        absent = self._absent() if token is not None else []
        wanted = {(instance.key, token or 0): (primary, instance) for primary, instance in absent}
        for place in [entry for entry in self._standing if entry[1] != token]:
            self._standing.pop(place).cancel()
        for place, (primary, instance) in wanted.items():
            task = self._standing.get(place)
            if task is None or task.done():
                self._standing[place] = self._tasks.create_task(self._await_answer(primary, instance, place[1]))
        self._stand_by([instance for _, instance in absent], token)

    def _stand_by(self, absent: list[Instance], token: int | None) -> None:
        """Keep SQL sessions open on primaries and their replicas, so that a failover need not log in first.

        Args:
            absent: Unreachable former primaries, which are included too.
            token: The fencing token of this node; None = it may not act, and keeps no sessions.
        """
        node_state, now = self._state, utc_now()
        changed = node_state.publications != self._publications
        pause = timedelta() if changed else _ROUND
        if token == self._token and (rounds := len(node_state.primaries) // _CLUSTERS_PER_ROUND):
            pause = rounds * _ROUND / (4 if changed and not node_state.is_failing_over(now) else 1)
        if self._last_check <= now < self._last_check + pause:
            return
        self._publications, self._last_check, self._token = node_state.publications, now, token
        if token is None:
            self._node.executor.keep_sessions((), 0)
            return
        known = node_state.snapshot.instances
        guarded = (
            primary
            for primary in node_state.primaries.values()
            if self._may_change(primary.cluster_id, primary.endpoint)
        )
        present = [known[primary.endpoint] for primary in guarded if primary.endpoint in known]
        replicas = (
            replica
            for primary in sorted(present, key=lambda primary: not primary.reading.has_failed)
            if node_state.ready or primary.reading.has_failed  # These logins would delay the reading of other clusters.
            for replica in node_state.snapshot.direct_replicas(primary.key)
            if replica.responds and self._may_change(replica.cluster_id, replica.key)
        )
        self._node.executor.keep_sessions([*present, *absent, *islice(replicas, MAX_IDLE_AT_REPLICAS)], token)

    def _absent(self) -> list[tuple[ClusterRecord, Instance]]:
        records = sorted(
            (record for record in self._state.primaries.values() if record.epoch > 1 or record.recovery_id),
            key=lambda record: -record.log_index,
        )
        silent = ((record, server) for record in records for server in self._silent_deposed(record))
        return list(islice(silent, MAX_WATCHED))

    def _silent_deposed(self, record: ClusterRecord) -> Iterator[Instance]:
        for member in record.members:
            server = self._state.snapshot.at(member.endpoint) if member.role is Role.DEPOSED else None
            if server is None or server.server_uuid not in ("", member.server_uuid) or server.group is not None:
                continue
            if not server.responds and self._may_change(record.cluster_id, server.key):
                yield server

    def _is_absent(self, cluster_id: str, instance: Instance) -> bool:
        record = self._state.primaries.get(cluster_id)
        return record is not None and any(server.key == instance.key for server in self._silent_deposed(record))

    def _lock_out(self, cluster_id: str, instance: Instance) -> tuple[Step, LeaseGuard] | None:
        """Return the first fencing step for a replaced primary that responds again, and a guard of the leader lease.

        Return None if the step must not be sent, for example during a pause or a downtime. Thread-safe.
        """
        state, guard, now = self._state, self._node.lease.guard(), utc_now()
        record = state.primaries.get(cluster_id)
        if guard is None or record is None or record.is_paused(now):
            return None
        is_deposed = any(
            member.role is Role.DEPOSED and member.endpoint in (instance.key, *instance.other_endpoints)
            for member in record.members
            if member.server_uuid != record.partner
        )
        step = lock_out_step(instance)
        is_forbidden = self._node.policies.forbids(step, instance, cluster_id, automatic=True)
        is_in_downtime = state.registry.downtime_of(cluster_id, instance.key, now) is not None
        if not is_deposed or is_forbidden or is_in_downtime:
            return None
        return replace(step, kind=StepKind.KILL) if self._awaits_kill(record, instance) else step, guard

    def _awaits_kill(self, record: ClusterRecord, instance: Instance) -> bool:
        """Return whether the host's agent should kill a replaced MariaDB primary, instead of a fence by SQL.

        A fence by SQL would complete the commits that wait for a semi-synchronous acknowledgement. After a kill, the
        agent can cut them from the binary log instead.
        """
        if not instance.traits.completes_killed_commits or not self._node.agents.asks_for_rewinds(instance.key):
            return False
        member = Cluster(record.cluster_id, record, self._state.snapshot).member_at(instance.key)
        policy = self._node.policies.policy(record.cluster_id, instance.key)
        return member is not None and not why_no_rewind(member, policy, utc_now())

    async def _await_answer(self, primary: ClusterRecord, instance: Instance, token: int) -> None:
        """Wait until the replaced primary `instance` responds, and pass its reading to `on_writable` if writable.

        The wait also ends when `token` is no longer this node's fencing token, or the server no longer counts as an
        unreachable former primary. `primary` is the record of its cluster.
        """
        while self._node.token == token and self._is_absent(primary.cluster_id, instance):
            try:
                answer = await self._node.executor.await_answer(
                    instance, token, partial(self._lock_out, primary.cluster_id, instance)
                )
            except Exception:  # A hostile server may send anything; it must not end the recoveries of others.
                log.exception("recovery.former_primary_not_read", extra={"instance": str(instance.key)})
                await asyncio.sleep(_REST_S)
                continue
            if not answer.responds:
                await asyncio.sleep(_AGAIN_S)
                continue
            facts = {"instance": str(instance.key), "cluster": primary.cluster_id, "read_only": answer.read_only}
            log.info("recovery.former_primary_answers", extra=facts)
            if answer.read_only is False:
                self._on_writable(answer)
            await asyncio.sleep(_REST_S)
            return
