"""Watches the size of binary logs, and requests the purges of the policy; see `changes/purge_policy.py`.

Every node lists the logs of a server that has the policy or a low disk, for its health report. Only the leader purges.
A server is listed when its disk usage or its current file changes, and otherwise rarely.
"""

import asyncio
import logging
import math
from collections import defaultdict, deque
from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass, field
from typing import Final, NoReturn

from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.controller.backlog import REPORT_S, disk_of
from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.binary_logs import LogDisk, LogFile, LogUsage
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.operations import PurgeBinaryLogs
from services.recovery.core.procedures.changes.purge_policy import (
    LOW_PERCENT,
    REACTION_S,
    choose_purge,
    compute_excess_bytes,
    count_old_logs,
    estimate_growth,
    sum_sizes,
)
from services.recovery.core.safety.binary_logs import find_needs
from services.shared.mysql.privileges import Task
from services.shared.registry.policy import Policy, value_text
from services.shared.runtime.clock import monotonic_s, utc_now
from services.shared.runtime.config.values import size_text
from services.shared.runtime.errors import DomainError
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_TICK_S: Final = 0.5
_MIN_PAUSE_S, _LOW_PAUSE_S, _IDLE_PAUSE_S = 1.0, 15.0, 60.0
_MAX_RETRY_S: Final = 300.0
"""A failed purge takes a place in the history, and a listing that hangs on a full disk takes a connection."""
_MAX_LISTINGS: Final = 4


@dataclass(slots=True)
class _Watch:
    """The state of one server; times are monotonic.

    Attributes:
        trigger: What the last listing was made for. A change makes the next one due.
        listings: The recent listings, oldest first, each with its time.
    """

    trigger: object = None
    is_busy: bool = False
    earliest_s: float = -math.inf
    due_s: float = -math.inf
    pause_s: float = _MIN_PAUSE_S
    retry_s: float = _MIN_PAUSE_S
    listings: deque[tuple[float, Sequence[LogFile]]] = field(default_factory=deque)

    def note_listing(self, logs: Sequence[LogFile]) -> int:
        """Remember a listing, and return how many bytes were logged in the last `REACTION_S`."""
        now_s = monotonic_s()
        self.listings.append((now_s, logs))
        while len(self.listings) > 2 and self.listings[1][0] <= now_s - REACTION_S:
            self.listings.popleft()
        return estimate_growth(self.listings)

    def back_off(self) -> None:
        self.retry_s = min(2 * self.retry_s, _MAX_RETRY_S)
        self.earliest_s = self.due_s = monotonic_s() + self.retry_s


class BinaryLogs:
    """Keeps `NodeState.log_usage` up to date, and purges."""

    def __init__(self, app: RecoveryApp) -> None:
        self._requests = app.requests
        self._running_copy = app.running_copy
        self._node = app.node
        self._state = app.node.state
        self._watches: dict[InstanceKey, _Watch] = {}
        self._listing = asyncio.Semaphore(_MAX_LISTINGS)
        self._purging = defaultdict[str, asyncio.Lock](asyncio.Lock)

    async def run(self) -> NoReturn:
        async with asyncio.TaskGroup() as tasks:
            self._watches.clear()
            while True:
                await asyncio.sleep(_TICK_S)
                if self._state.ready and not self._state.is_failing_over(utc_now()):
                    for server, report in self._due():
                        tasks.create_task(self._check(server, report, self._watches[server.key]))
        raise AssertionError("the loop ends by being cancelled only")

    def _due(self) -> list[tuple[Instance, AgentReport]]:
        """Return the servers to list now, with the reports of their agents."""
        reports = {key: report for key, report in self._node.agents.reports().items() if not report.silent}
        servers, due, watches = self._state.snapshot.instances, [], {}
        policies = self._state.registry.policies.values()
        has_policy = any(stored.HasField("purge_logs_older_than") or stored.max_log_size for stored in policies)
        for server in servers.values() if has_policy else map(servers.__getitem__, reports):
            report, policy = reports.get(server.key) or AgentReport(), self._policy(server)
            free_percent = min(report.free_percent.values(), default=100)
            is_listable = server.has_binary_log and not server.reading.has_failed
            if not (is_listable and (policy.purges_logs or free_percent < LOW_PERCENT)):
                continue
            watch = watches[server.key] = self._watches.get(server.key) or _Watch()
            file = server.binlog_position and server.binlog_position.file
            trigger, now_s = (free_percent, file, server.process, policy), monotonic_s()
            if trigger != watch.trigger:
                watch.trigger, watch.due_s, watch.pause_s = trigger, -math.inf, _MIN_PAUSE_S
                # While the disk fills, a purge that has failed is worth another attempt soon.
                watch.earliest_s = min(watch.earliest_s, now_s + _LOW_PAUSE_S / 3)
            if server.responds and not watch.is_busy and now_s >= max(watch.due_s, watch.earliest_s):
                watch.is_busy, watch.due_s = True, math.inf
                due.append((server, report))
        for key in self._state.log_usage.keys() - watches.keys():
            del self._state.log_usage[key]
        self._watches = watches
        return due

    def _policy(self, server: Instance) -> Policy:
        return self._node.policies.policy(server.cluster_id, server.key)

    async def _check(self, server: Instance, report: AgentReport, watch: _Watch) -> None:
        """List the logs of a server, publish their usage, and purge some if that is due."""
        watch.earliest_s, is_low = monotonic_s() + _MIN_PAUSE_S, False
        try:
            is_low = await self._survey(server, report, watch)
        finally:
            watch.is_busy, watch.pause_s = False, min(2 * watch.pause_s, _LOW_PAUSE_S)
            watch.due_s = min(watch.due_s, monotonic_s() + (watch.pause_s / 2 if is_low else _IDLE_PAUSE_S))

    async def _survey(self, server: Instance, report: AgentReport, watch: _Watch) -> bool:
        """Return whether the logs need attention."""
        policy, executor = self._policy(server), self._node.executor
        request = ChangeRequest(ChangeKind.PURGE_BINARY_LOGS, server.key, min_log_age=policy.purge_logs_older_than)
        async with self._listing:
            details = await executor.details(replace(request, check_only=True), server)
            growth_bytes = watch.note_listing(details.binary_logs) if details.binary_logs else 0
            if (disk := disk_of(report, details.log_directory)) is not None:
                backlog_bytes = self._backlog_bytes(server)
                if (source_bytes := self._growth_of_sources(server)) is not None:
                    # A replica that has just caught up has logged much more than it will from now on.
                    growth_bytes = min(growth_bytes, backlog_bytes + source_bytes)
                disk = replace(disk, growth_bytes=growth_bytes, backlog_bytes=backlog_bytes)
            is_low = disk is not None and disk.free_percent < LOW_PERCENT
            is_low = is_low or bool(compute_excess_bytes(policy, details.binary_logs, disk))
            if is_low and details.binary_logs:
                details = await executor.details(request, server)
            needs_grants = policy.purges_logs and details.binary_logs
            missing_grants = await executor.missing_grants(server, [Task.PURGE]) if needs_grants else ()
        if not (logs := details.binary_logs):
            self._state.log_usage.pop(server.key, None)
            watch.back_off()
            return True
        if not is_low:
            self._state.log_usage[server.key] = LogUsage(sum_sizes(logs), missing_grants=missing_grants)
            watch.retry_s = _MIN_PAUSE_S
            return bool(missing_grants)

        cluster = self._node.cluster(server.cluster_id)
        server = cluster.snapshot.instances.get(server.key, server)
        needs = find_needs(cluster, server, logs, self._running_copy(server.cluster_id))
        count = min([count_old_logs(logs), *(need.count for need in needs)])
        is_due = choose_purge(policy, logs, needs, disk).count > 0
        age = f"the minimum age of {value_text(policy.purge_logs_older_than)}" if count < len(logs) - 1 else ""
        refusal = self._why_not_now(server) if policy.purges_logs else ""
        obstacle = refusal or (self._last_failure(server) if is_due else "")
        self._state.log_usage[server.key] = LogUsage(
            sum_sizes(logs),
            purgeable_bytes=sum_sizes(logs[:count]),
            kept_bytes=sum_sizes(logs[count:-1]),
            kept_for=str(needs[0]) if needs and needs[0].count == count else age,
            is_purged=is_due and not obstacle,
            obstacle=obstacle,
            missing_grants=missing_grants,
        )
        if is_due and not refusal and self._node.may_act:
            reason = _reason(policy, logs, disk)
            await self._purge(
                replace(request, retention=policy, log_disk=disk, owner="primacy", reason=reason), server, watch
            )
        return True

    def _growth_of_sources(self, server: Instance) -> int | None:
        """Return how much the sources of a read-only replica have logged lately; None if that is not known."""
        watches = [self._watches.get(source) or _Watch() for source in server.sources]
        is_known = server.read_only and watches and all(len(watch.listings) > 1 for watch in watches)
        return sum(estimate_growth(watch.listings) for watch in watches) if is_known else None

    def _backlog_bytes(self, replica: Instance) -> int:
        """Return what a replica has yet to write to its relay log and its binary log, by the logs of its sources."""
        total = 0
        for channel in replica.channels:
            if (watch := self._watches.get(channel.source)) is not None and watch.listings:
                logs = watch.listings[-1][1]
                total += _bytes_after(logs, channel.read_position) + _bytes_after(logs, channel.executed_position)
        return total

    def _why_not_now(self, server: Instance) -> str:
        running = self._state.journal.open_recovery(server.cluster_id)
        if running and running.change_kind is not ChangeKind.PURGE_BINARY_LOGS and not running.admits_purge(server.key):
            return f"a {running.kind.value.replace('_', ' ')} of {running.failed} is running"
        # A drained replica still logs every write.
        return self._node.policies.why_not_reconciled(server, despite_drain=True)

    def _last_failure(self, server: Instance) -> str:
        history = reversed(self._state.journal.history_of(server.cluster_id))
        steps = (step for recovery in history for step in reversed(recovery.steps) if step.instance == server.key)
        last = next((step for step in steps if step.state.ended and step.get_operations(PurgeBinaryLogs)), None)
        return f"the last purge has failed: {last.error}" if last is not None and last.error else ""

    async def _purge(self, request: ChangeRequest, server: Instance, watch: _Watch) -> None:
        """Request a purge. Planning it reads the members and the logs again."""
        try:
            async with self._purging[server.cluster_id]:
                error = await self._requests.changes.ensure(request)
        except DomainError as refusal:
            error = str(refusal)
        if error:
            log.warning("recovery.not_purged", extra={"instance": str(server.key), "problem": error})
            watch.back_off()
        else:
            # The agent's next report shows the freed space. With the old one, a member might be given up needlessly.
            watch.retry_s, watch.earliest_s = _MIN_PAUSE_S, monotonic_s() + REPORT_S


def _bytes_after(logs: Sequence[LogFile], position: BinlogPosition | None) -> int:
    index = next((index for index, file in enumerate(logs) if position and file.name == position.file), len(logs))
    return sum_sizes(logs[index + 1 :])


def _reason(policy: Policy, logs: Sequence[LogFile], disk: LogDisk | None) -> str:
    if disk is None or (policy.max_log_size and sum_sizes(logs) > policy.max_log_size):
        return f"its binary logs take {size_text(sum_sizes(logs))}, more than {size_text(policy.max_log_size or 0)}"
    expected = max(disk.growth_bytes, disk.backlog_bytes)
    return f"its disk has {disk.free_percent} % free" + (
        f", and is about to get {size_text(expected)}" * bool(expected)
    )
