"""Assigns each server to a cluster, looks up its role, and gives new clusters their IDs. No I/O, no clock.

The record of a cluster, which Raft replicates, lists its members and their roles. Any other server that replicates from
a member is *proposed*: it gets the ID of that cluster but no role, until the recovery service adds it to the record.
This is also how a re-pointed replica moves from one cluster to another.

Servers that are in no record keep their last cluster ID, so that the ID survives a change of the primary. The ID is
provisional until the topmost source is known.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from uuid import uuid5

from services.discovery.core.clusters.replication_graph import Graph, Tree
from services.discovery.core.model import DirectoryEntry, RecordedMember
from services.shared.replication.upstreams import is_same_channel, separated
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.drift import Drifts
from services.shared.topology.identity import NAMESPACE, mariadb_server_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.value import altered


def make_cluster_id(server_uuid: str) -> str:
    """Return the ID for a new cluster with this topmost server. Every node computes the same ID."""
    return str(uuid5(NAMESPACE, f"cluster/{server_uuid}"))


class Records:
    """The stored records (primary, members, roles) of all clusters, indexed by cluster ID and by server UUID."""

    def __init__(self) -> None:
        self._entries: dict[str, DirectoryEntry] = {}
        self._members: dict[str, tuple[str, RecordedMember]] = {}  # Cluster ID and member, by server UUID.
        # `_members` finds every recorded member. The next two find only primaries: the last one of each cluster, and
        # the former ones that an operator has removed.
        self._cluster_id_by_primary: dict[str, str] = {}  # The keys are server UUIDs.
        self._cluster_id_by_forgotten_primary: dict[str, str] = {}  # The keys are server UUIDs.
        self._uuid_by_server_id: dict[tuple[InstanceKey, int], str] = {}  # The keys are (endpoint, `server_id`).

    def store_entry(self, entry: DirectoryEntry) -> None:
        """Add or replace a cluster record. If a server has changed clusters, both records may arrive in any order."""
        cluster_id = entry.cluster_id
        if (old_entry := self._entries.get(cluster_id)) is not None:
            for member in old_entry.members:
                if self._members.get(member.server_uuid) == (cluster_id, member):
                    del self._members[member.server_uuid]
                    self._uuid_by_server_id.pop((member.endpoint, member.server_id), None)
            _remove_from_index(self._cluster_id_by_primary, (old_entry.server_uuid,), cluster_id)
            _remove_from_index(self._cluster_id_by_forgotten_primary, old_entry.forgotten_primary_uuids, cluster_id)
        self._entries[cluster_id] = entry
        self._members.update((member.server_uuid, (cluster_id, member)) for member in entry.members)
        self._uuid_by_server_id.update(
            ((member.endpoint, member.server_id), member.server_uuid) for member in entry.members if member.server_id
        )
        self._cluster_id_by_forgotten_primary.update(dict.fromkeys(entry.forgotten_primary_uuids, cluster_id))
        if entry.server_uuid:
            self._cluster_id_by_primary[entry.server_uuid] = cluster_id

    def find_cluster_id(self, server_uuid: str) -> str | None:
        """Return the ID of the cluster whose record lists a server as a member or as the last primary, or None."""
        return (
            self._members[server_uuid][0]
            if server_uuid in self._members
            else self._cluster_id_by_primary.get(server_uuid)
        )

    def find_member(self, cluster_id: str, server_uuid: str) -> RecordedMember | None:
        """Return the entry of a server in the record of a cluster, or None if the server is not a member."""
        recorded_id, member = self._members.get(server_uuid, ("", None))
        return member if recorded_id == cluster_id else None

    def find_mariadb_uuid(self, endpoints: Iterable[InstanceKey], server_id: int, current_uuid: str) -> str:
        """Return the UUID under which a cluster record lists a MariaDB server, or "" if no record lists the server.

        MariaDB has no server UUID, so primacy derives a UUID from the endpoint and the `server_id`. A server with
        several endpoints therefore has several possible UUIDs. The UUID of a recorded primary is preferred.

        Args:
            endpoints: All endpoints that lead to the server.
            current_uuid: The UUID that this node has used for the server so far, or "".
        """
        uuids = [current_uuid]
        for endpoint in sorted(endpoints):
            uuids += (self._uuid_by_server_id.get((endpoint, server_id), ""), mariadb_server_uuid(endpoint, server_id))
        recorded_uuids = [uuid for uuid in uuids if self.find_cluster_id(uuid)]
        return min(recorded_uuids, key=lambda uuid: uuid not in self._cluster_id_by_primary, default="")

    def find_members_at(self, cluster_id: str, endpoint: InstanceKey) -> list[RecordedMember]:
        """Return the members of a cluster at an endpoint; there are several after a server was reinstalled."""
        entry = self._entries.get(cluster_id)
        return [member for member in entry.members if member.endpoint == endpoint] if entry is not None else []

    def has_forgotten(self, cluster_id: str, server_uuid: str) -> bool:
        """Return whether an operator has removed a server from a cluster that still exists."""
        entry = self._entries.get(cluster_id)
        forgotten = entry.forgotten if entry is not None and entry.members else ()
        return any(server.server_uuid.lower() == server_uuid for server in forgotten)

    def find_entry_for_upstreams(self, server_uuid: str) -> DirectoryEntry | None:
        """Return the cluster record that lists the upstreams (external sources) that a server may replicate from.

        A forgotten former primary can return with these channels, and must not count as a replica of their source.
        """
        return self.get_entry(
            self.find_cluster_id(server_uuid) or self._cluster_id_by_forgotten_primary.get(server_uuid, "")
        )

    @property
    def primaries(self) -> dict[InstanceKey, str]:
        """The endpoints of the primaries that the cluster records name, with their server UUIDs."""
        return {entry.endpoint: entry.server_uuid for entry in self._entries.values() if entry.endpoint is not None}

    def get_entry(self, cluster_id: str) -> DirectoryEntry | None:
        """Return the stored record of a cluster, with its primary and members, or None if it has none."""
        return self._entries.get(cluster_id)


def _remove_from_index(cluster_ids: dict[str, str], server_uuids: Iterable[str], cluster_id: str) -> None:
    for server_uuid in server_uuids:
        if cluster_ids.get(server_uuid) == cluster_id:
            del cluster_ids[server_uuid]


def choose_cluster_id(
    top_key: InstanceKey, top_uuid: str, previous_ids: Mapping[InstanceKey, str], records: Records
) -> str:
    """Return the cluster ID for a replication tree. The first of these IDs that exists is used.

    1. The ID of the record that lists the topmost server, because all nodes share the records.
    2. The previous ID of the topmost server.
    3. The most frequent ID of the other servers, so that the ID survives a change of the primary.
    4. A new ID.

    Args:
        top_uuid: The UUID of the topmost server, or "" if that server was never read.
        previous_ids: For each server of the tree, the ID of the record that lists it, or else its previous ID.
    """
    recorded_id = records.find_cluster_id(top_uuid) if top_uuid else None
    if recorded_id or top_key in previous_ids:
        return recorded_id or previous_ids[top_key]
    votes = Counter(previous_ids.values())
    if votes:
        max_votes = max(votes.values())
        return min(cluster_id for cluster_id, count in votes.items() if count == max_votes)
    cluster_id = make_cluster_id(top_uuid or str(top_key))
    # The cluster's first primary may have left. It must not get the ID of its former cluster again.
    while top_uuid and (entry := records.get_entry(cluster_id)) is not None and entry.endpoint is not None:
        cluster_id = make_cluster_id(cluster_id)
    return cluster_id


class Membership:
    """Tracks to which cluster each server belongs, and its role and replication depth there."""

    def __init__(self, graph: Graph, aliases: Mapping[str, str]) -> None:
        self._graph = graph
        self._aliases = dict(aliases)
        self._records = Records()
        self.find_mariadb_uuid = self._records.find_mariadb_uuid
        self._cluster_ids: dict[InstanceKey, str] = {}
        self._members: dict[str, set[InstanceKey]] = {}
        self._provisional: set[InstanceKey] = set()
        self._depths: dict[InstanceKey, int | None] = {}

    @property
    def aliases(self) -> Mapping[str, str]:
        """By cluster ID, the name that each cluster got when it was discovered: its topmost server's `host:port`."""
        return self._aliases

    @property
    def cluster_ids(self) -> Iterable[str]:
        """Ids of all clusters that have members."""
        return self._members

    def get_member_keys(self, cluster_id: str) -> frozenset[InstanceKey]:
        """Return the instances of a cluster. An unknown cluster has none."""
        return frozenset(self._members.get(cluster_id, ()))

    def get_cluster_id(self, key: InstanceKey) -> str:
        """Return the cluster id of an instance, or "" if it has none yet."""
        return self._cluster_ids.get(key, "")

    def find_role(self, instance: Instance) -> Role | None:
        """Return the role of a server in its cluster record, or None if the server is not a member.

        Members are matched by server UUID. The endpoint matters only if the server was never read, or if several
        servers have the same UUID because a data directory was copied.
        """
        cluster_id = self.get_cluster_id(instance.key)
        if not instance.server_uuid:
            roles = [member.role for member in self._records.find_members_at(cluster_id, instance.key)]
            return Role.PRIMARY if Role.PRIMARY in roles else next(iter(roles), None)
        member = self._records.find_member(cluster_id, instance.server_uuid)
        if member is None:
            return None
        is_copy = member.endpoint != instance.key and member.endpoint in self._graph.find_by_uuid(member.server_uuid)
        return None if is_copy else member.role

    def get_drift(self, instance: Instance) -> Drifts:
        """Return the recorded reasons why an instance may have other rows than its GTIDs imply (data drift)."""
        member = self._records.find_member(
            self._records.find_cluster_id(instance.server_uuid) or "", instance.server_uuid
        )
        return () if member is None else member.drift

    def find_other_source_clusters(self, instance: Instance) -> tuple[str, ...]:
        """Return the other clusters from which an instance replicates."""
        if len(instance.sources) < 2:
            return ()
        cluster_ids = {self.get_cluster_id(source) for source in instance.sources[1:]}
        return tuple(sorted(cluster_ids - {"", self.get_cluster_id(instance.key)}))

    def get_depth(self, key: InstanceKey) -> int | None:
        """Return the depth of a server in its replication tree, or None if the depth is unknown."""
        return self._depths.get(key)

    def get_record(self, cluster_id: str) -> DirectoryEntry | None:
        """Return the stored record of a cluster, with its primary and members, or None if it has none."""
        return self._records.get_entry(cluster_id)

    @property
    def recorded_primary_endpoints(self) -> Collection[InstanceKey]:
        """The endpoints of the primaries that the cluster records name."""
        return self._records.primaries.keys()

    def find_recorded_endpoint(self, server_uuid: str) -> InstanceKey | None:
        """Return the endpoint under which a cluster record lists a server, or None if no record lists the server."""
        cluster_id = self.find_recorded_cluster_id(server_uuid)
        entry, member = self._records.get_entry(cluster_id), self._records.find_member(cluster_id, server_uuid)
        if entry is not None and entry.server_uuid == server_uuid:
            return entry.endpoint
        return member.endpoint if member is not None else None

    def find_recorded_cluster_id(self, server_uuid: str) -> str:
        """Return the ID of the cluster whose record lists this server UUID, or "" if no record lists it."""
        return self._records.find_cluster_id(server_uuid) or ""

    def with_upstreams(self, server: Instance) -> Instance:
        """Return the server with its channels from external sources moved to `upstreams`.

        A channel counts as external if its source is no member of the cluster, and either the cluster record lists the
        channel, or the server is the writable primary and the channel is named or connected. The default channel of a
        replica that never was the primary is never external.

        The positions of these channels are cleared: no rule compares them, and each advance would count as a change of
        the server.
        """
        entry = self._records.find_entry_for_upstreams(server.server_uuid)
        if entry is None or not (entry.upstreams or server.upstreams or server.server_uuid == entry.server_uuid):
            return server
        is_primary = server.server_uuid == entry.server_uuid and server.read_only is False and server.group is None

        def is_upstream(channel: ReplicationChannel) -> bool:
            if self._is_member(channel.source, entry) or (
                server.server_uuid in entry.replica_uuids and not channel.name
            ):
                return False
            # A default channel that receives nothing may be left over from a promotion by hand.
            is_new = is_primary and (bool(channel.name) or channel.io_state is ThreadState.ON)
            return is_new or any(is_same_channel(channel, upstream.channel) for upstream in entry.upstreams)

        server = separated(server, is_upstream)
        return (
            altered(server, upstreams=tuple(map(_without_positions, server.upstreams))) if server.upstreams else server
        )

    def _is_member(self, key: InstanceKey, entry: DirectoryEntry) -> bool:
        """Return whether a server is in the record of a cluster, or is a replica that is about to be added."""
        if self._records.find_members_at(entry.cluster_id, key):
            return True
        if (server := self._graph.get(key)) is None:
            return False
        is_proposed = bool(server.sources) and self.get_cluster_id(key) == entry.cluster_id
        return is_proposed or self._records.find_member(entry.cluster_id, server.server_uuid) is not None

    def find_unread_primaries(self) -> dict[InstanceKey, str]:
        """Return the endpoints and UUIDs of primaries that cluster records name, but this node has never read."""
        return {key: uuid for key, uuid in self._records.primaries.items() if not self._graph.find_by_uuid(uuid)}

    def store_entries(self, entries: Iterable[DirectoryEntry]) -> set[InstanceKey]:
        """Store new or changed cluster records; return the servers whose cluster and role must be computed again."""
        affected_keys: set[InstanceKey] = set()
        for entry in entries:
            self._records.store_entry(entry)
            affected_keys |= self._members.get(entry.cluster_id, set())
            for uuid in (entry.server_uuid, *(member.server_uuid for member in entry.members)):
                affected_keys |= self._graph.find_by_uuid(uuid)
        return affected_keys

    def add_to_cluster(self, key: InstanceKey, cluster_id: str) -> None:
        """Add a server to a cluster. The server must not belong to any cluster yet."""
        if cluster_id:
            self._cluster_ids[key] = cluster_id
            self._members.setdefault(cluster_id, set()).add(key)

    def forget(self, key: InstanceKey) -> set[str]:
        """Remove a server. Return the ID of its former cluster in a set, which is empty if it had no cluster."""
        self._depths.pop(key, None)
        self._provisional.discard(key)
        return self._remove_from_cluster(key)

    def _remove_from_cluster(self, key: InstanceKey) -> set[str]:
        cluster_id = self._cluster_ids.pop(key, None)
        if cluster_id is None:
            return set()
        self._members[cluster_id].discard(key)
        if not self._members[cluster_id]:
            del self._members[cluster_id]
        return {cluster_id}

    def assign_clusters(self, keys: set[InstanceKey]) -> set[str]:
        """Assign a cluster to every server in the replication trees of `keys`; return the IDs of changed clusters.

        All servers of those trees are added to the set `keys`.
        """
        changed_cluster_ids: set[str] = set()
        for tree in self._graph.build_trees(keys):
            keys.update(tree.depths)
            changed_cluster_ids |= self._assign_tree(tree)
        return changed_cluster_ids

    def _assign_tree(self, tree: Tree) -> set[str]:
        """Assign all servers of a replication tree to one cluster; return the IDs of the clusters that have changed."""
        self._depths.update(tree.depths)
        top_uuid = self._find_top_uuid(tree)
        previous_ids = {
            key: previous_id for key in tree.depths if (previous_id := self._find_previous_cluster_id(key, top_uuid))
        }
        cluster_id = choose_cluster_id(tree.top, top_uuid, previous_ids, self._records)
        # A single server that was never read has an ID that is derived from its address, not from its UUID.
        is_unread_seed = not top_uuid and len(tree.depths) == 1 and cluster_id == make_cluster_id(str(tree.top))
        if not is_unread_seed and (self._graph.get(tree.top) is not None or previous_ids):
            self._provisional.difference_update(tree.depths)
            self._aliases.setdefault(cluster_id, str(tree.top))
        else:  # The top of the tree is not known yet: this id is provisional.
            self._provisional.update(tree.depths)
        changed_cluster_ids: set[str] = set()
        for key in tree.depths:
            if self._cluster_ids.get(key) != cluster_id:
                changed_cluster_ids |= {cluster_id, *self._remove_from_cluster(key)}
                self.add_to_cluster(key, cluster_id)
        return changed_cluster_ids

    def _find_previous_cluster_id(self, key: InstanceKey, top_uuid: str) -> str:
        """Return the ID of the cluster whose record lists an instance, else of the cluster it is assigned to now.

        The current assignment is ignored, and the result is empty, if it is provisional, or if an operator has removed
        the topmost server of the instance's replication tree (`top_uuid`) from that cluster.
        """
        instance = self._graph.get(key)
        recorded_id = self._records.find_cluster_id(instance.server_uuid) if instance is not None else None
        if recorded_id or key in self._provisional:
            return recorded_id or ""
        return "" if self._records.has_forgotten(self.get_cluster_id(key), top_uuid) else self.get_cluster_id(key)

    def _find_top_uuid(self, tree: Tree) -> str:
        """Return the UUID of the topmost server. If that server was never read, its replicas report the UUID."""
        top = self._graph.get(tree.top)
        if top is not None and top.server_uuid:
            return top.server_uuid
        replicas = (self._graph.get(key) for key in sorted(self._graph.get_replicas(tree.top)))
        channels = (channel for replica in replicas if replica is not None for channel in replica.channels)
        source_uuids = (channel.source_uuid for channel in channels if channel.source == tree.top)
        return next(filter(None, source_uuids), "")


def _without_positions(channel: ReplicationChannel) -> ReplicationChannel:
    return altered(
        channel,
        received_gtid_set="",
        read_position=None,
        executed_position=None,
        between_transactions=False,
        remaining_delay=None,
        last_heartbeat_time=None,
        heartbeat_age=None,
        received_heartbeat_count=None,
        applied_age=None,
        idle_time=None,
    )
