"""The replication graph: trees, their tops, depths and rings, and primaries that still have replication channels. Pure.

Each instance belongs to the tree of its parent: the source of its first channel by name, or else the head of its
replication group. Trees are therefore disjoint, even with multi-source replication. The top of a tree is an instance
without a source, an endpoint that was never read, or a ring such as two co-primaries, whose head is the member with the
lowest server UUID. The head of a group is its primary; if there are several, the one with the lowest server UUID.

A replica that was promoted by hand often keeps its channel, which is stopped or tries to connect to a missing source.
By its configuration it is still a replica. But if it accepts writes, has replicas, and none of its sources accepts
writes, it is the primary, and its failure must be handled as that of a primary.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import GroupMember, GroupMemberRole, GroupMemberState
from services.shared.topology.value import altered


@dataclass(frozen=True, slots=True)
class Tree:
    """A topmost source with all its direct and indirect replicas.

    Attributes:
        top: The address of the topmost source. It is missing from `depths` if only its replicas' channels name it.
        depths: The depth of each known member, topmost first. The depths are None if the top was never read.
    """

    top: InstanceKey
    depths: Mapping[InstanceKey, int | None]


def list_neighbours(instance: Instance) -> tuple[InstanceKey, ...]:
    """Return the endpoints of the sources, reported replicas and group members of an instance, without itself."""
    members = instance.group.members if instance.group is not None else ()
    reported_replicas = {*instance.reported_replicas, *(report.key for report in instance.replica_reports)}
    configured_sources = {
        channel.endpoint for channel in instance.channels_in_use if channel.configured_source is not None
    }
    return tuple(
        sorted(
            {*instance.sources, *configured_sources, *reported_replicas, *(member.key for member in members)}
            - {instance.key}
        )
    )


class Graph:
    """The replication graph of the known instances, updated one instance at a time."""

    def __init__(self) -> None:
        self._instances: dict[InstanceKey, Instance] = {}
        # Example: db2 replicates from db1, and db1 lists db2. Then db2 is a replica of db1, and each is both a
        # neighbour and a reporter of the other. `_reporters` is the reverse index of `_neighbours`.
        self._neighbours: dict[InstanceKey, tuple[InstanceKey, ...]] = {}
        self._reporters: dict[InstanceKey, set[InstanceKey]] = {}
        self._replicas: dict[InstanceKey, set[InstanceKey]] = {}
        self._by_uuid: dict[str, set[InstanceKey]] = {}
        self._groups: dict[str, set[InstanceKey]] = {}

    def put_instance(self, instance: Instance) -> None:
        """Add a server to the replication graph, or replace it, with its edges to its sources and replicas."""
        self.remove(instance.key)
        self._instances[instance.key] = instance
        for source in instance.sources:
            self._replicas.setdefault(source, set()).add(instance.key)
        if instance.server_uuid:
            self._by_uuid.setdefault(instance.server_uuid, set()).add(instance.key)
        if instance.group is not None:
            self._groups.setdefault(instance.group.name, set()).add(instance.key)
        self._index_neighbours(instance)

    def _index_neighbours(self, instance: Instance) -> None:
        self._drop_neighbours(instance.key)
        if neighbour_keys := list_neighbours(instance):
            self._neighbours[instance.key] = neighbour_keys
            for neighbour in neighbour_keys:
                self._reporters.setdefault(neighbour, set()).add(instance.key)

    def _drop_neighbours(self, key: InstanceKey) -> None:
        for neighbour in self._neighbours.pop(key, ()):
            _remove_from_index(self._reporters, neighbour, key)

    def get_neighbours(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        """Return the cached endpoints of the sources, reported replicas and group members of a known instance."""
        return self._neighbours.get(key, ())

    def get_reporters(self, key: InstanceKey) -> frozenset[InstanceKey]:
        """Return the known instances that report this endpoint as their source, replica or group member."""
        return frozenset(self._reporters.get(key, ()))

    def update_reading(self, instance: Instance) -> None:
        """Store a newer probe result of a server whose sources, server UUID and replication group are unchanged."""
        old = self._instances[instance.key]
        self._instances[instance.key] = instance
        if _get_reported_endpoints(old) != _get_reported_endpoints(instance):
            self._index_neighbours(instance)

    def remove(self, key: InstanceKey) -> None:
        """Remove a server from the graph. Its replicas stay, as replicas of an unknown source."""
        old = self._instances.pop(key, None)
        if old is None:
            return
        self._drop_neighbours(key)
        for source in old.sources:
            _remove_from_index(self._replicas, source, key)
        if old.server_uuid:
            _remove_from_index(self._by_uuid, old.server_uuid, key)
        if old.group is not None:
            _remove_from_index(self._groups, old.group.name, key)

    def get(self, key: InstanceKey) -> Instance | None:
        """Return the last known state of the server at this host and port, or None if it is not in the graph."""
        return self._instances.get(key)

    def get_replicas(self, key: InstanceKey) -> frozenset[InstanceKey]:
        """Return the instances with a channel from this endpoint."""
        return frozenset(self._replicas.get(key, ()))

    def find_by_uuid(self, server_uuid: str) -> frozenset[InstanceKey]:
        """Return the endpoints of the instances with a server UUID; empty for an empty UUID."""
        return frozenset(self._by_uuid.get(server_uuid, ()))

    def get_group_peers(self, key: InstanceKey) -> frozenset[InstanceKey]:
        """Return the known members of the replication group of an instance, including itself; empty without a group."""
        instance = self._instances.get(key)
        group = instance.group if instance is not None else None
        return frozenset(self._groups.get(group.name, ())) if group is not None else frozenset()

    def get_group_members(self, name: str) -> frozenset[InstanceKey]:
        """Return the known members of a replication group."""
        return frozenset(self._groups.get(name, ()))

    def find_parent(self, key: InstanceKey) -> InstanceKey | None:
        """Return a server's first replication source, or else the head of its replication group, or else None."""
        instance = self._instances.get(key)
        if instance is None:
            return None
        sources = instance.sources
        return sources[0] if sources else self._find_group_head(instance)

    def _find_group_head(self, instance: Instance) -> InstanceKey | None:
        """Return the head of a server's replication group; None if that is the server itself, or if there is none.

        Every Galera member is a primary, so there the head is the known member with the lowest server UUID.
        """
        if instance.group is not None and instance.group.is_wsrep:
            first_key = min(self.get_group_peers(instance.key), key=lambda key: (self._instances[key].server_uuid, key))
            return None if first_key == instance.key else first_key
        members = instance.group.members if instance.group is not None else ()
        primaries = [member for member in members if _is_online_primary(member)]
        if not primaries:
            return None
        head = min(primaries, key=lambda member: member.server_uuid)
        if head.server_uuid == instance.server_uuid:
            return None
        return min(self._by_uuid.get(head.server_uuid, (head.key,)))

    def walk_ancestors(self, key: InstanceKey) -> Iterator[Instance]:
        """Yield each known direct and indirect source of a server once, over all channels, nearest first."""
        visited_keys = {key}
        queue = deque([key])
        while queue:
            instance = self._instances.get(queue.popleft())
            for source in self._list_parents(instance) if instance is not None else ():
                ancestor = self._instances.get(source)
                if ancestor is not None and source not in visited_keys:
                    visited_keys.add(source)
                    queue.append(source)
                    yield ancestor

    def _list_parents(self, instance: Instance) -> tuple[InstanceKey, ...]:
        head = self._find_group_head(instance)
        return instance.sources if head is None else (*instance.sources, head)

    def is_co_primary(self, key: InstanceKey) -> bool:
        """Return whether an instance and a source replicate from each other, or it is a writer in a longer ring."""
        instance = self._instances.get(key)
        sources = instance.sources if instance is not None else ()
        source_instances = (self._instances.get(source) for source in sources if source != key)
        if any(source is not None and key in source.sources for source in source_instances):
            return True
        is_writer = bool(sources) and instance is not None and instance.read_only is False
        return is_writer and any(key in ancestor.sources for ancestor in self.walk_ancestors(key))

    def build_tree(self, key: InstanceKey) -> Tree:
        """Return the replication tree that contains a server: its topmost source, and all replicas below that source.

        For example, in the chain A -> B -> C, each of the three gives the top A, with the depths A: 0, B: 1 and C: 2.
        """
        top = self._find_top(key)
        top_instance = self._instances.get(top)
        depths: dict[InstanceKey, int | None] = {}
        if top_instance is not None:
            depths[top] = 0 if top_instance.server_uuid else None
        queue = deque([top])
        while queue:
            source = queue.popleft()
            depth = depths.get(source)
            for child in sorted(self._replicas.get(source, set()) | self.get_group_peers(source)):
                if child not in depths and child != top and self.find_parent(child) == source:
                    depths[child] = None if depth is None else depth + 1
                    queue.append(child)
        return Tree(top, depths)

    def build_trees(self, keys: Iterable[InstanceKey]) -> list[Tree]:
        """Return the replication trees (a topmost source with all replicas) that contain these servers, each once."""
        trees: list[Tree] = []
        covered_keys: set[InstanceKey] = set()
        for key in sorted(keys):
            if key not in covered_keys:
                tree = self.build_tree(key)
                covered_keys.update(tree.depths)
                trees.append(tree)
        return trees

    def _find_top(self, key: InstanceKey) -> InstanceKey:
        """Return the topmost source of a server. In a ring, that is the member with the lowest server UUID."""
        path = [key]
        while (parent := self.find_parent(path[-1])) is not None:
            if parent in path:
                ring = path[path.index(parent) :]
                return min(ring, key=lambda member: (self._instances[member].server_uuid, member))
            path.append(parent)
        return path[-1]


def get_edges(instance: Instance) -> tuple[object, ...]:
    """Return the values that determine the position of an instance in the replication graph."""
    group = instance.group
    members = () if group is None else (group.name, group.members)
    return instance.sources, instance.server_uuid, members


def _get_reported_endpoints(instance: Instance) -> tuple[object, ...]:
    """Return a server's reported replicas and configured source addresses, to detect a change of its neighbours."""
    configured = tuple(channel.configured_source for channel in instance.channels)
    return instance.reported_replicas, instance.replica_reports, configured


def _is_online_primary(member: GroupMember) -> bool:
    return member.role is GroupMemberRole.PRIMARY and member.state is GroupMemberState.ONLINE


def _remove_from_index[Name: (str, InstanceKey)](
    index: dict[Name, set[InstanceKey]], name: Name, key: InstanceKey
) -> None:
    index[name].discard(key)
    if not index[name]:
        del index[name]


def may_be_primary(instance: Instance, recorded_primary_uuid: str) -> bool:
    """Return whether a server that has replication channels may nevertheless be a primary.

    The server must be writable, and either be the recorded primary or have no connected IO thread.
    `recorded_primary_uuid` is "" if the cluster has no recorded primary.
    """
    if instance.read_only is not False or not instance.channels:
        return False
    return instance.server_uuid == recorded_primary_uuid or not _may_be_receiving(instance)


def has_left_over_channels(instance: Instance, graph: Graph, recorded_primary_uuid: str) -> bool:
    """Return whether a server is a primary whose channels remain from its time as a replica.

    Example, in a cluster without a recorded primary:
    1. db1 fails. An operator makes db2 writable and re-points db3 to db2, but does not run `RESET REPLICA ALL`.
    2. db2 still has a channel from db1. But db2 is writable, db3 replicates from it, and db1 has no other replica.
    3. So the channel is left over, and db2 is the primary.
    """
    if not may_be_primary(instance, recorded_primary_uuid):
        return False
    is_stopped = all(channel.io_state is ThreadState.OFF for channel in instance.channels)
    is_recorded_primary = instance.server_uuid == recorded_primary_uuid
    if is_recorded_primary and is_stopped:
        return True
    # Any other server needs a replica of its own. If the cluster has a recorded primary, the IO threads must also be
    # stopped, and not merely be reconnecting.
    if not is_recorded_primary and (
        not _has_active_replica(instance, graph) or (recorded_primary_uuid and not is_stopped)
    ):
        return False
    # `sources` omits left-over channels, so the flag is cleared to get the configured sources.
    sources = altered(instance, channels_left_over=False).sources
    if any(graph.get(key) is None for key in sources):
        return is_recorded_primary  # Its source was not probed yet.
    ancestors = list(_walk_sources(sources, instance.key, graph))
    is_in_ring = not is_stopped and any(instance.key in ancestor.sources for ancestor in ancestors)
    return not is_in_ring and not any(
        ancestor.writable or _needs_failover(ancestor, instance, graph) for ancestor in ancestors
    )


def _may_be_receiving(instance: Instance) -> bool:
    return any(channel.io_state in (ThreadState.ON, ThreadState.UNKNOWN) for channel in instance.channels)


def _has_active_replica(instance: Instance, graph: Graph) -> bool:
    """Return whether any replica receives from an instance, or tries to connect to it."""
    replicas: Iterable[Instance | None] = map(graph.get, graph.get_replicas(instance.key))
    return any(
        channel.source == instance.key and channel.io_state in (ThreadState.ON, ThreadState.CONNECTING)
        for replica in replicas
        if replica is not None
        for channel in replica.channels
    )


def _needs_failover(source: Instance, instance: Instance, graph: Graph) -> bool:
    """Return whether a source is down and has replicas other than `instance`, so that it must be replaced."""
    return source.reading.has_failed and bool(graph.get_replicas(source.key) - {instance.key})


def _walk_sources(sources: Iterable[InstanceKey], excluded_key: InstanceKey, graph: Graph) -> Iterator[Instance]:
    """Yield the known servers at the endpoints `sources`, and their ancestors other than `excluded_key`."""
    for key in sources:
        source = graph.get(key)
        if source is not None:
            yield source
            yield from (ancestor for ancestor in graph.walk_ancestors(key) if ancestor.key != excluded_key)


class LeftOverChannels:
    """Finds primaries that still have a channel from their time as a replica, as after a manual promotion."""

    def __init__(self, graph: Graph, get_primary_uuid: Callable[[InstanceKey], str]) -> None:
        """Create the detector, which updates `channels_left_over` of the servers in `graph`.

        Args:
            get_primary_uuid: Returns the UUID of the recorded primary in a server's cluster, or "" if there is none.
        """
        self._graph = graph
        self._get_primary_uuid = get_primary_uuid
        self._possible_primaries: set[InstanceKey] = set()
        """The writable servers that might be primaries despite their channels, depending on the other servers."""

    def is_affected_by(self, instance: Instance) -> bool:
        """Return whether a change of this server requires checking again which servers have left-over channels.

        A writable server with a channel counts as a primary only if none of its sources is writable. So the result is
        True if `instance` is writable, and any such server exists.
        """
        return bool(self._possible_primaries) and instance.read_only is False

    def forget(self, key: InstanceKey) -> None:
        """Stop checking a server that is no longer monitored."""
        self._possible_primaries.discard(key)

    def update_flags(self, keys: Iterable[InstanceKey]) -> set[InstanceKey]:
        """Recompute `channels_left_over`, and return the servers of the replication trees that changed as a result.

        Args:
            keys: The servers that have a new reading or a changed cluster record.
        """
        for key in keys:
            instance = self._graph.get(key)
            if instance is not None and may_be_primary(instance, self._get_primary_uuid(key)):
                self._possible_primaries.add(key)
            elif instance is None or not instance.channels_left_over:
                self._possible_primaries.discard(key)
        affected_keys: set[InstanceKey] = set()
        for key in sorted(self._possible_primaries):
            instance = self._graph.get(key)
            assert instance is not None
            is_left_over = has_left_over_channels(instance, self._graph, self._get_primary_uuid(key))
            if is_left_over != instance.channels_left_over:
                affected_keys |= {key, *self._graph.build_tree(key).depths}
                self._graph.put_instance(altered(instance, channels_left_over=is_left_over))
                affected_keys |= {*self._graph.build_tree(key).depths, *self._graph.get_replicas(key)}
        return affected_keys
