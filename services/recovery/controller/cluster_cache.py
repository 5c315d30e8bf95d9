"""Keeps results for a cluster until it changes."""

from collections.abc import Callable, Hashable
from datetime import datetime, timedelta

from services.recovery.controller.state import NodeState
from services.shared.registry.items import Registry


class ClusterCache[T]:
    """A per-cluster cache. An entry expires after `longest`, or when its cluster or the registry changes."""

    def __init__(self, node_state: NodeState, longest: timedelta) -> None:
        self._node_state = node_state
        self._longest = longest
        self._kept: dict[Hashable, tuple[tuple[int, int], Registry, datetime, T]] = {}

    def get(self, key: Hashable, cluster_id: str, now: datetime, compute: Callable[[], T]) -> T:
        """Return the cached result, or compute it. `key` must identify every input other than the cluster's state."""
        registry, version = self._node_state.registry, self._node_state.version_of(cluster_id)
        kept = self._kept.get(key)
        if kept is None or not self._is_recent(kept[2], now) or kept[0] != version or kept[1] is not registry:
            kept = self._kept[key] = version, registry, now, compute()
        return kept[3]

    def drop_expired(self, now: datetime) -> None:
        self._kept = {key: kept for key, kept in self._kept.items() if self._is_recent(kept[2], now)}

    def _is_recent(self, time: datetime, now: datetime) -> bool:
        return timedelta() <= now - time < self._longest
