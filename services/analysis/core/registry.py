"""What analysis takes from consensus, so that every node has the same: registry entries, settings, ended recoveries.

Settings from the registry are named `analysis.<name>`. They override the settings of the process immediately and on
every node. An invalid value is ignored and reported.
"""

import enum
from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from primacy.consensus.v1 import registry_pb2 as pb

from services.analysis.core.model import AnalysisLimits
from services.shared.registry.durability import why_not_in_force
from services.shared.registry.items import Registry, Scope, begin_of, end_of
from services.shared.registry.policy import (
    MIN_LENIENT_TIMEOUT,
    Durability,
    Mode,
    effective_policy,
    has_strict_timeout,
    values_of,
)
from services.shared.registry.settings import ANALYSIS, KNOWN
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


class RegistryView:
    """The newest registry entries, applied to the instances that discovery reports."""

    def __init__(self) -> None:
        self.registry = Registry()
        self._moments: list[tuple[datetime, Scope]] = []

    def take(self, registry: Registry, now: datetime) -> set[Scope]:
        """Replace the registry entries; return the scopes whose downtimes changed."""
        before, self.registry = self.registry, registry
        self._moments = sorted(
            ((moment, scope) for scope, item in registry.downtimes.items() for moment in _ahead(item, now)),
            key=lambda moment: moment[0],
        )
        return _differing(before.downtimes, registry.downtimes)

    def durability(self, cluster_id: str) -> Durability | None:
        """Return the durability that primacy keeps in a cluster."""
        return effective_policy(self.registry, cluster_id).durability

    def why_released(self, cluster_id: str) -> str:
        """Return why primacy has undone the strict durability that a policy still names; empty if it has not.

        A cluster that primacy has only ever watched has no stored state, or one that mirrors its strict settings.
        """
        policy, state = effective_policy(self.registry, cluster_id), self.registry.durability.get(cluster_id)
        if policy.mode is Mode.ACT or not policy.is_strict or state is None or state.strict:
            return ""
        return f"the mode is `{policy.mode.value}`"

    def log_retention(self, cluster_id: str) -> timedelta | None:
        """Return the minimum age of the binary logs that the policy of a cluster purges; None = it purges none."""
        policy = effective_policy(self.registry, cluster_id)
        return policy.purge_logs_older_than or timedelta() if policy.purges_logs else None

    def may_degrade(self, cluster_id: str) -> bool:
        """Return whether the policy of a cluster lets commits continue while no replica acknowledges."""
        return effective_policy(self.registry, cluster_id).may_degrade

    def due(self, now: datetime) -> set[Scope]:
        """Return the scopes in which a downtime has begun or ended since the last call."""
        over = [scope for moment, scope in self._moments if moment <= now]
        del self._moments[: len(over)]
        return set(over)

    def next_moment(self) -> datetime | None:
        """Return when the next downtime begins or ends; None if there is none."""
        return self._moments[0][0] if self._moments else None

    def on(self, instance: Instance, now: datetime) -> Instance:
        """Return the instance with its downtime and other registry entries filled in."""
        registry = self.registry
        if not (registry.downtimes or registry.rules):
            return instance
        return registry.on(instance, now)


def _ahead(span: pb.Downtime, now: datetime) -> list[datetime]:
    return [moment for moment in (begin_of(span), end_of(span)) if moment > now]


def _differing(before: Mapping[Scope, pb.Downtime], after: Mapping[Scope, pb.Downtime]) -> set[Scope]:
    return {scope for scope in before.keys() | after.keys() if before.get(scope) != after.get(scope)}


_FIELDS: Final[Mapping[str, str]] = {
    "reasonable_replication_lag": "lag",
    "reasonable_locked_semi_sync": "locked_semi_sync",
    "reduce_analysis_count": "reduce",
    "recovery_ignore_hostname_filters": "ignored_hosts",
}
"""Fields of `AnalysisLimits` by setting name."""


def limits_under(settings: Mapping[str, pb.Setting], own: AnalysisLimits) -> tuple[AnalysisLimits, tuple[str, ...]]:
    """Return the effective limits, and the problems of invalid settings by setting name."""
    changes: dict[str, Any] = {}
    problems: list[str] = []
    for name in sorted(name for name in settings if name.startswith(ANALYSIS)):
        field = _FIELDS.get(name.removeprefix(ANALYSIS))
        if field is None:
            problems.append(f"{name}: the analysis service has no such setting; it has {', '.join(_FIELDS)}")
            continue
        try:
            changes[field] = KNOWN[name](settings[name].value)
        except ValueError as error:
            problems.append(f"{name}: {error}")
    return replace(own, **changes), tuple(problems)


def limits_with_policy(limits: AnalysisLimits, policy: pb.Policy) -> AnalysisLimits:
    """Return limits with those values of a policy on which findings depend."""
    names = ("failure_timeout", "stall_timeout", "recover_read_only_primary")
    values = {name: value for name, value in values_of(policy).items() if name in names}
    if has_strict_timeout(policy):  # See `limits_with_durability`.
        values["failure_timeout"] = MIN_LENIENT_TIMEOUT
    return replace(limits, **values)


def limits_with_durability(
    limits: AnalysisLimits, registry: Registry, server: Instance, replicas: Sequence[Instance]
) -> AnalysisLimits:
    """Return limits with the failure timeout of a strict policy, if that was in force when a server was last read."""
    policy = effective_policy(registry, server.cluster_id, server.key)
    if policy.durability is None or not policy.is_strict or why_not_in_force(policy.durability, server, replicas):
        return limits
    return replace(limits, failure_timeout=policy.failure_timeout)


class Consequences(enum.Enum):
    """The effect of a recovery on the failed instance."""

    REPLACED = "replaced"
    """Another server was promoted in its place."""
    FENCED = "fenced"
    """It returned as a former primary and was set read-only."""
    REJOINED = "rejoined"
    """It replicates from the current primary again."""
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class RivalLoss:
    """Transactions of a member that was promoted and not published, which a recovery has given up."""

    instance: InstanceKey
    server_uuid: str
    lost: str


@dataclass(frozen=True, slots=True)
class EndedRecovery:
    """One recovery that has ended.

    Attributes:
        lost: Transactions that the failed instance had and the current primary lacked, or that only the failed instance
            has and whose commit may have been confirmed to a client.
        harmless: Transactions that only the failed instance has, and whose commit was not confirmed to any client.
        exported: It is a rebuild that has exported these transactions, and may have deleted them on the server.
        rivals: What it has given up on other servers than the failed instance.
        successor_server_uuid: The primary after it; empty = not known.
    """

    recovery_id: str
    cluster_id: str
    failed: InstanceKey
    failed_server_uuid: str
    consequences: Consequences
    close_time: datetime
    lost: str = ""
    harmless: str = ""
    acknowledged: bool = False
    automatic: bool = True
    exported: bool = False
    rivals: tuple[RivalLoss, ...] = ()
    successor_server_uuid: str = ""


@dataclass(frozen=True, slots=True)
class JournalChanges:
    """The ended recoveries that are new or changed, and the IDs of the old ones that the journal has deleted."""

    ended: tuple[EndedRecovery, ...]
    removed_ids: tuple[str, ...]
