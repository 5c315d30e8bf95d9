"""How well each cluster is protected: what a failover of its primary would do now, as metrics."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final, NoReturn

from opentelemetry.metrics import Meter, Observation
from primacy.recovery.v1 import recovery_pb2 as pb

from services.recovery.core.model.finding import PublishedPrimary
from services.recovery.core.model.plan import CandidateVerdict, LossState, Plan
from services.recovery.core.model.recovery import Recovery
from services.recovery.integrations.reporter import PREFIX
from services.recovery.node.state import ClusterCache, NodeState
from services.shared.runtime.mapping import duration_to_proto
from services.shared.runtime.telemetry import add_gauge
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import SemiSync

PERIOD_S: Final = 60.0
"""Each cluster is checked once in this time; with more than 300 clusters, it takes longer."""
_PLANNED_FOR: Final = timedelta(minutes=10)
"""Maximum age of the plan of a cluster in which only positions change. A plan takes 2 ms or more, a check 0.05 ms."""
_PAUSE_S: Final = 0.2
"""Least pause between two checks, and the pause until each cluster was planned once. At a quarter of it, plans took 8 %
of a core after a start."""
_LEAST: Final = 12
"""Minimum number of clusters for the pause between two plans: with fewer, each cluster is planned more often."""

Values = Iterable[Observation]


@dataclass(frozen=True, slots=True)
class Protection:
    """What a failover of a cluster would do.

    Attributes:
        outage_s: Expected time without writes; None = not known.
        loss: Most transactions that it could lose; None = not known.
        acknowledging: Number of replicas that acknowledge commits; 0 = replication is asynchronous.
        held_back: The gate that would block it; empty = none.
    """

    promotable: int
    outage_s: float | None
    loss: int | None
    acknowledging: int
    held_back: str = ""

    @classmethod
    def of(cls, plan: Plan, semi_sync: SemiSync) -> Protection:
        unknown = plan.chosen is None or plan.loss.state is LossState.UNKNOWN
        return cls(
            sum(candidate.verdict is not CandidateVerdict.REFUSED for candidate in plan.candidates),
            None if plan.estimated_time is None else plan.estimated_time.total_seconds(),
            None if unknown else plan.loss.transaction_count or 0,
            semi_sync.clients or 0 if semi_sync.source_status else 0,
        )

    def to_proto(self, cluster_id: str) -> pb.ClusterProtection:
        return pb.ClusterProtection(
            cluster_id=cluster_id,
            promotable_replicas=self.promotable,
            expected_outage=None if self.outage_s is None else duration_to_proto(timedelta(seconds=self.outage_s)),
            expected_loss=self.loss,
            held_back=self.held_back,
        )


def pause_s(clusters: int, planned: int) -> float:
    """Return the pause before the next cluster is checked, of which some were never planned yet."""
    return max(PERIOD_S / max(clusters, _LEAST), _PAUSE_S) if planned == clusters else _PAUSE_S


class ProtectionWatch:
    """Plans a failover of each cluster in turn, without reading or changing a server."""

    def __init__(
        self,
        node_state: NodeState,
        plan_of: Callable[[InstanceKey], Plan],
        held_back: Callable[[PublishedPrimary], str],
        now: Callable[[], datetime],
        meter: Meter,
    ) -> None:
        self._node_state = node_state
        self._plan_of = plan_of
        self._held_back = held_back
        self._now = now
        self._known: dict[str, Protection] = {}
        self._plans = ClusterCache[Protection](node_state, _PLANNED_FOR)
        self._add(meter, "promotable_replicas", "Replicas that could replace the primary.", lambda one: one.promotable)
        outage = "Expected time without writes in a failover."
        self._add(meter, "expected_outage_seconds", outage, lambda one: one.outage_s)
        self._add(meter, "expected_loss", "Most transactions that a failover could lose.", lambda one: one.loss)
        semi_sync = "Replicas that acknowledge commits; 0 = replication is asynchronous."
        self._add(meter, "acknowledging_replicas", semi_sync, lambda one: one.acknowledging)
        gates = "Clusters whose primary would not be replaced automatically, by the gate that blocks it."
        add_gauge(meter, PREFIX + "held_back", gates, self._gates)
        age = "Time since the last successful failover or switchover of a cluster."
        add_gauge(meter, PREFIX + "last_failover_age_seconds", age, self._ages)
        enabled = "Whether the group permits automatic recoveries (1), or they are switched off (0)."
        add_gauge(
            meter, PREFIX + "enabled", enabled, lambda: [Observation(int(node_state.registry.recoveries_off is None))]
        )

    def listed(self) -> list[pb.ClusterProtection]:
        return [known.to_proto(cluster_id) for cluster_id, known in self._known.items()]

    async def run(self) -> NoReturn:
        """Check one cluster after the other until cancelled; new clusters come first."""
        planned: dict[str, int] = {}
        for number in itertools.count(1):
            instances = self._node_state.snapshot.instances
            primaries = [primary for primary in self._node_state.primaries.values() if primary.endpoint in instances]
            self._known = {
                primary.cluster_id: known for primary in primaries if (known := self._known.get(primary.cluster_id))
            }
            if primaries:
                oldest = min(primaries, key=lambda primary: planned.get(primary.cluster_id, 0))
                planned[oldest.cluster_id] = number
                self.evaluate(oldest)
            await asyncio.sleep(pause_s(len(primaries), len(self._known)))
        raise AssertionError("the loop ends only by cancellation")

    def evaluate(self, primary: PublishedPrimary) -> None:
        """Check one cluster, whose primary discovery knows; plan its failover if the cluster has changed."""
        cluster_id, semi_sync = primary.cluster_id, self._node_state.snapshot.instances[primary.endpoint].semi_sync
        planned = self._plans.get(
            cluster_id,
            cluster_id,
            primary,
            self._now(),
            lambda: Protection.of(self._plan_of(primary.endpoint), semi_sync),
        )
        self._known[cluster_id] = replace(planned, held_back=self._held_back(primary))

    def _add(self, meter: Meter, name: str, description: str, value: Callable[[Protection], float | None]) -> None:
        def read() -> Values:
            values = ((self._name(cluster_id), value(known)) for cluster_id, known in self._known.items())
            return [
                Observation(measurement, {"cluster": name}) for name, measurement in values if measurement is not None
            ]

        add_gauge(meter, PREFIX + name, description, read)

    def _gates(self) -> Values:
        return [
            Observation(1, {"cluster": self._name(cluster_id), "gate": known.held_back})
            for cluster_id, known in self._known.items()
            if known.held_back
        ]

    def _ages(self) -> Values:
        last: dict[str, datetime] = {}
        for record in self._node_state.records.values():
            recovery = record.recovery
            if recovery.end_time is not None and _replaced_primary(recovery):
                last[recovery.cluster_id] = max(recovery.end_time, last.get(recovery.cluster_id, recovery.end_time))
        now = self._now()
        return [
            Observation((now - time).total_seconds(), {"cluster": self._name(cluster_id)})
            for cluster_id, time in last.items()
        ]

    def _name(self, cluster_id: str) -> str:
        known = self._node_state.primaries.get(cluster_id)
        return known.alias if known is not None and known.alias else cluster_id


def _replaced_primary(recovery: Recovery) -> bool:
    """Return whether a recovery has moved the primary role: because of a failure, or on request."""
    return recovery.state.promoted and recovery.epoch > 0 and recovery.successor != recovery.failed
