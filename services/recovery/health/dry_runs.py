"""Keeps a recent failover dry run of each cluster, and estimates how long its promotion candidate would apply.

A failover dry run takes milliseconds, so dry runs have a CPU budget, and pause during failovers and first publications.
A cluster is not `FailoverReady` while it waits for its dry run. That of a large cluster takes several turns, so that
it does not block the event loop.
"""

import logging
from collections import deque
from collections.abc import Callable, Generator, Iterator
from copy import replace
from dataclasses import dataclass
from typing import Final

from primacy.recovery.v1 import health_pb2 as pb

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.servers.positions import get_failover_source
from services.recovery.health import readiness
from services.recovery.health.apply_time import MIN_NOTABLE_WAIT, ApplierSpeed, get_applier_lag
from services.recovery.health.budget import BURST_S, Budget
from services.recovery.health.group import report_not_ready
from services.recovery.health.readiness import DryRun
from services.recovery.messages.convert import rehearsal_to_proto
from services.shared.registry.policy import Policy
from services.shared.runtime.clock import monotonic_s, thread_cpu_s
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

log = logging.getLogger(__name__)
_INTERVAL_S, _INTERVAL_S_PER_SERVER = 5.0, 0.18
"""The minimum interval between dry runs while only positions change: for a small fleet, and for a large one."""
_MIN_VALID_S: Final = 150.0
_WORK_PER_TURN: Final = 600
"""The stages of a dry run in one turn, times the servers of its cluster. A usual dry run has about ten stages."""


@dataclass(frozen=True, slots=True)
class CachedDryRun:
    """A dry run, with the cluster's version and the monotonic time at which it was made.

    Attributes:
        subject: The policy, the primary and its responding replicas at that time.
    """

    version: tuple[int, int]
    subject: object
    time_s: float
    dry_run: DryRun
    summary: pb.Rehearsal | None


@dataclass(frozen=True, slots=True)
class _Begun:
    """The remaining stages of a dry run, with the version of the cluster that it is about."""

    version: tuple[int, int]
    stages: Generator[None, None, DryRun]


class DryRuns:
    """The last failover dry run of each cluster. `count` is the number of dry runs so far."""

    def __init__(self, app: RecoveryApp, must_wait: Callable[[], bool]) -> None:
        self._app, self._state, self._must_wait = app, app.node.state, must_wait
        self.count = 0
        self.budget = Budget(thread_cpu_s)
        self.awaiting: dict[str, _Begun | None] = {}
        """Clusters that wait for a dry run or for its next turn, longest first."""
        self._cached: dict[str, CachedDryRun] = {}
        self._speeds: dict[str, ApplierSpeed] = {}
        """The apply rate in each cluster whose promotion candidate lags."""
        self._lag_turns: deque[str] = deque()

    def forget(self, cluster_id: str) -> None:
        for results in (self.awaiting, self._cached, self._speeds):
            results.pop(cluster_id, None)

    def get(
        self, cluster_id: str, primary: Instance, policy: Policy, topology: TopologySnapshot
    ) -> CachedDryRun | None:
        """Return the failover dry run of a cluster, after renewing it if it is due and the budget allows.

        A dry run is due after an interval, or as soon as the cluster has changed. If it cannot be renewed:

        - The last result is returned if the cluster is unchanged, for up to three intervals (at least 150 s).
        - Otherwise the cluster is queued, and the result is None. Only a refusal stays, without its summary, as long as
          the policy, the primary and its responding replicas are the same.
        """
        version, now_s = self._state.shape_version_of(cluster_id), monotonic_s()
        interval_s = max(_INTERVAL_S, len(topology.instances) * _INTERVAL_S_PER_SERVER)
        last = self._cached.get(cluster_id)
        age_s = now_s - last.time_s if last and last.version == version else float("inf")
        if age_s < interval_s:
            return last
        replicas = topology.direct_replicas(primary.key)
        subject = policy, primary.key, {replica.key for replica in replicas if not replica.reading.has_failed}
        is_valid = age_s < max(3 * interval_s, _MIN_VALID_S)
        begun = self.awaiting.get(cluster_id)
        reserve_s = BURST_S / 2 if is_valid and not begun else 0  # Clusters that have changed come first.
        if self.budget.has_more_than(reserve_s) and not self._must_wait():
            if begun is None or begun.version != version:
                self.count += 1
                earlier = last.dry_run if last and last.version == version else None
                begun = _Begun(version, self._run(cluster_id, primary, earlier))
            self.awaiting.pop(cluster_id, None)
            with self.budget.charged():
                dry_run = _take_turn(begun, len(topology.members(cluster_id)))
                summary = rehearsal_to_proto(dry_run.plan) if dry_run and dry_run.plan else None
            if dry_run is not None:
                self._cached[cluster_id] = CachedDryRun(version, subject, now_s, dry_run, summary)
                return self._cached[cluster_id]
            self.awaiting[cluster_id] = begun
        if is_valid:
            return last
        self.awaiting.setdefault(cluster_id)
        return replace(last, summary=None) if last and last.dry_run.refusal and last.subject == subject else None

    def _run(self, cluster_id: str, primary: Instance, earlier: DryRun | None) -> Generator[None, None, DryRun]:
        try:
            situation = self._app.node.situation(primary.key, automatic=True)
            return (yield from readiness.dry_run_failover(situation, earlier))
        except Exception as error:  # The data of one cluster must not end the verdict on the others.
            log.exception("recovery.no_dry_run", extra={"cluster": cluster_id})
            evidence = f"the dry run of a failover ended with an internal error: {type(error).__name__}"
            return DryRun(None, report_not_ready("rehearsal-failed", evidence, "see the log of the recovery service"))

    def find_newly_lagging(self, limit: int) -> Iterator[str]:
        """Yield the clusters whose promotion candidate has begun to lag. Lag sends no event, so this polls a few."""
        self._lag_turns = self._lag_turns or deque(self._cached)
        for _ in range(min(limit, len(self._lag_turns))):
            if (cluster_id := self._lag_turns.popleft()) not in self._speeds and self._find_lagging_successor(
                cluster_id
            ):
                yield cluster_id

    def _find_lagging_successor(self, cluster_id: str) -> tuple[Instance, InstanceKey] | None:
        """Return the replica that the last dry run has promoted, and its source, if its lag is notable."""
        cached = self._cached.get(cluster_id)
        plan = cached.dry_run.plan if cached else None
        successor = self._state.snapshot.at(plan.successor) if plan and plan.successor else None
        if plan is None or successor is None or not successor.responds:
            return None
        source = get_failover_source(successor, plan.failed)
        return (successor, source) if get_applier_lag(successor, source) > MIN_NOTABLE_WAIT else None

    def add_apply_time(self, health: pb.ClusterHealth) -> None:
        if (lagging := self._find_lagging_successor(health.cluster_id)) is None:
            self._speeds.pop(health.cluster_id, None)
            return
        estimate = self._speeds.setdefault(health.cluster_id, ApplierSpeed()).estimate_apply_time(*lagging)
        if health.rehearsal.successor:
            health.rehearsal.successor_lag.FromTimedelta(get_applier_lag(*lagging))
            if estimate is not None:
                health.rehearsal.apply_duration.FromTimedelta(estimate)


def _take_turn(begun: _Begun, server_count: int) -> DryRun | None:
    """Continue a dry run, and return its result if it ends in this turn."""
    try:
        for _ in range(1 + _WORK_PER_TURN // (1 + server_count)):
            next(begun.stages)
    except StopIteration as end:
        dry_run: DryRun = end.value
        return dry_run
    return None
