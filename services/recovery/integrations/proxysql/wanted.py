"""Finds the clusters of `proxysql_hostgroups`, and derives the status that each of their members should have."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import timedelta
from functools import partial
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.controller.cluster_cache import ClusterCache
from services.recovery.controller.policy import Policies
from services.recovery.controller.state import NodeState
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.health.routers import report_misconfigured
from services.recovery.integrations.proxysql.rows import (
    OFFLINE_HARD,
    OFFLINE_SOFT,
    ONLINE,
    ClusterHostgroups,
    ServerAddress,
    WantedCluster,
)
from services.recovery.integrations.readers import Readers
from services.shared.registry.policy import Mode
from services.shared.replication.data_age import DEFAULT_MAX_LAG
from services.shared.runtime.clock import utc_now
from services.shared.topology.key import is_endpoint

_REPLACING: Final = frozenset(
    {
        RecoveryKind.DEAD_PRIMARY,
        RecoveryKind.DEAD_CO_PRIMARY,
        RecoveryKind.FORCED_FAILOVER,
        RecoveryKind.FORCED_TAKEOVER,
    }
)
"""Recoveries during which the published primary must not be used. In a switchover it is used until its successor is."""
_LAG_VALID_FOR: Final = timedelta(seconds=5)
"""A change of one cluster does not make the replicas of all others be judged again."""


class WantedClusters:
    """The clusters that have hostgroups, as this node knows them."""

    def __init__(
        self,
        node_state: NodeState,
        policies: Policies,
        entries: Sequence[ClusterHostgroups],
        addresses: Sequence[ServerAddress] = (),
    ) -> None:
        self._state = node_state
        self._policies = policies
        self._entries = entries
        self._addresses = {mapping.server: mapping.address for mapping in addresses}
        self._cluster_ids: dict[str, str] = {}
        """The last match of each name. A record loses its former name with a promotion, which ProxySQL must follow."""
        self._readable = ClusterCache[Readers](node_state, _LAG_VALID_FOR)

    def version(self) -> object:
        """Return a value that changes whenever the hostgroups may need other servers, except for a growing lag."""
        state = self._state
        versions = [state.shape_version_of(cluster_id) for cluster_id in self._cluster_ids.values()]
        return state.publications, state.registry.names, state.ready, versions

    def record(self, cluster_id: str) -> ClusterRecord | None:
        """Return the record of a cluster if it has hostgroups."""
        if cluster_id not in self._cluster_ids.values():
            self._match()
        return self._state.primaries.get(cluster_id) if cluster_id in self._cluster_ids.values() else None

    def current(self) -> list[WantedCluster]:
        return [self._wanted(entry, record) for entry, record in self._match().items()]

    def problems(self) -> Iterator[Condition]:
        """Yield a problem for each entry that does not have the present name of one cluster."""
        records, advice = self._match(), "correct recovery.proxysql_hostgroups on every node"
        if not self._entries:
            yield report_misconfigured("proxysql_servers is set, but proxysql_hostgroups is empty", advice)
        for entry in self._entries:
            name, record = entry.cluster, records.get(entry)
            if record is None:
                yield report_misconfigured(f"{name} in proxysql_hostgroups matches no cluster, or several", advice)
            elif name not in (record.cluster_id, alias := self._state.alias_of(record)) and not is_endpoint(name):
                yield report_misconfigured(f"{name} in proxysql_hostgroups is a former name of {alias}", advice)

    def _match(self) -> dict[ClusterHostgroups, ClusterRecord]:
        records = self._state.primaries
        present, former = defaultdict[str, set[str]](set), defaultdict[str, set[str]](set)
        for cluster_id, record in records.items():
            for name in (cluster_id, self._state.alias_of(record)):
                present[name].add(cluster_id)
            for name in (record.alias, *(str(member.endpoint) for member in record.members)):
                former[name].add(cluster_id)
        for name, cluster_id in self._cluster_ids.items():
            if cluster_id in records:
                former[name] = {cluster_id}
        matches = {entry: present[entry.cluster] or former[entry.cluster] for entry in self._entries}
        unique = {entry: records[min(ids)] for entry, ids in matches.items() if len(ids) == 1}
        self._cluster_ids = {entry.cluster: record.cluster_id for entry, record in unique.items()}
        return unique

    def _wanted(self, entry: ClusterHostgroups, record: ClusterRecord) -> WantedCluster:
        state, cluster_id = self._state, record.cluster_id
        servers, primary = state.snapshot.members(cluster_id), state.snapshot.known_as(record.endpoint)
        names = {server.key: {server.key, *server.other_endpoints, server.address or server.key} for server in servers}
        for endpoint in (record.endpoint, *(member.endpoint for member in record.members)):
            names.setdefault(state.snapshot.known_as(endpoint), set()).add(endpoint)

        running = state.journal.open_recovery(cluster_id)
        is_replaced = running and running.kind in _REPLACING and running.failed in names[primary]
        status = OFFLINE_HARD if is_replaced else ONLINE if record.drain is None else OFFLINE_SOFT
        readable = self._readable.get(cluster_id, cluster_id, utc_now(), partial(Readers.of, state.snapshot, record))
        replicas, policy = readable.list_fit(DEFAULT_MAX_LAG).keys() - {primary}, self._policies.policy(cluster_id)

        writers = dict.fromkeys(names, OFFLINE_HARD)
        if entry.reader is None:  # The monitor pings only what is listed, and not `OFFLINE_HARD`.
            writers |= dict.fromkeys(sorted(replicas), OFFLINE_SOFT)
        writers[primary] = status if record.closure is None else OFFLINE_HARD

        readers = {member: ONLINE if member in replicas else OFFLINE_SOFT for member in names} if servers else {}
        if is_replaced:  # The failover stops the replicas, whose data does not age meanwhile.
            readers = {primary: OFFLINE_HARD}
        elif not replicas and readable.has_primary and policy.read_from_primary:
            readers[primary] = status

        addresses = self._addresses
        return WantedCluster(
            entry,
            cluster_id,
            record.epoch,
            primary,
            names,
            writers,
            readers,
            addresses={key: addresses[name] for key in names for name in sorted(names[key]) if name in addresses},
            down={server.key for server in servers if server.reading.has_failed},
            distant=set(readable.standbys),
            is_transient=status != ONLINE,
            may_change="registry" in state.synced and policy.mode is Mode.ACT,
            is_drain_abandoned=self._is_drain_abandoned(record),
        )

    def _is_drain_abandoned(self, record: ClusterRecord) -> bool:
        primary = self._state.snapshot.at(record.endpoint)
        if record.drain is None or primary is None or self._state.leadership.leader:
            return False
        read_time = primary.reading.last_seen_time
        return primary.writable and read_time is not None and read_time > record.drain.end_time
