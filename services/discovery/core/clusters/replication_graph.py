"""The replication graph: trees, their tops, depths and rings, and primaries that still have replication channels. Pure.

Each instance belongs to the tree of its parent: the source of its first channel by name, or else the head of its
replication group. Trees are therefore disjoint, even with multi-source replication. The top of a tree is an instance
without a source, an endpoint that was never read, or a ring such as two co-primaries, whose head is the member with the
lowest server UUID. The head of a group is its primary; if there are several, the one with the lowest server UUID.

A replica that was promoted by hand often keeps its channel, which is stopped or tries to connect to a missing source.
By its configuration it is still a replica. But if it accepts writes, has replicas, and none of its sources accepts
writes, it is the primary, and its failure must be handled as that of a primary.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TypeVar

from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import GroupMember, GroupMemberRole, GroupMemberState
from services.shared.topology.value import altered

_Name = TypeVar("_Name", str, InstanceKey)


@dataclass(frozen=True, slots=True)
class Tree:
    """A topmost source with all its direct and indirect replicas.

    Attributes:
        top: The address of the topmost source. It is missing from `depths` if only its replicas' channels name it.
        depths: The depth of every known member, topmost first; None = unknown, because the top was never read.
    """

    top: InstanceKey
    depths: Mapping[InstanceKey, int | None]


def neighbours(instance: Instance) -> tuple[InstanceKey, ...]:
    """Return the endpoints of the sources, reported replicas and group members of an instance, without itself."""
    members = instance.group.members if instance.group is not None else ()
    reported = {*instance.reported_replicas, *(report.key for report in instance.replica_reports)}
    named = {channel.endpoint for channel in instance.channels_in_use if channel.configured_source is not None}
    return tuple(sorted({*instance.sources, *named, *reported, *(member.key for member in members)} - {instance.key}))


class Graph:
    """The replication graph of the known instances, updated one instance at a time."""

    def __init__(self) -> None:
        self._instances: dict[InstanceKey, Instance] = {}
        self._neighbours: dict[InstanceKey, tuple[InstanceKey, ...]] = {}
        self._named_by: dict[InstanceKey, set[InstanceKey]] = {}
        self._replicas: dict[InstanceKey, set[InstanceKey]] = {}
        self._by_uuid: dict[str, set[InstanceKey]] = {}
        self._groups: dict[str, set[InstanceKey]] = {}

    def put(self, instance: Instance) -> None:
        """Add a server to the replication graph, or replace it, with its edges to its sources and replicas."""
        self.remove(instance.key)
        self._instances[instance.key] = instance
        for source in instance.sources:
            self._replicas.setdefault(source, set()).add(instance.key)
        if instance.server_uuid:
            self._by_uuid.setdefault(instance.server_uuid, set()).add(instance.key)
        if instance.group is not None:
            self._groups.setdefault(instance.group.name, set()).add(instance.key)
        self._take_neighbours(instance)

    def _take_neighbours(self, instance: Instance) -> None:
        self._drop_neighbours(instance.key)
        if neighbour_keys := neighbours(instance):
            self._neighbours[instance.key] = neighbour_keys
            for neighbour in neighbour_keys:
                self._named_by.setdefault(neighbour, set()).add(instance.key)

    def _drop_neighbours(self, key: InstanceKey) -> None:
        for neighbour in self._neighbours.pop(key, ()):
            _discard(self._named_by, neighbour, key)

    def neighbours(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        """Return the cached endpoints of the sources, reported replicas and group members of a known instance."""
        return self._neighbours.get(key, ())

    def named_by(self, key: InstanceKey) -> frozenset[InstanceKey]:
        """Return the known instances that report this endpoint as their source, replica or group member."""
        return frozenset(self._named_by.get(key, ()))

    def renew(self, instance: Instance) -> None:
        """Store a newer probe result of a server whose sources, server UUID and replication group are unchanged."""
        old = self._instances[instance.key]
        self._instances[instance.key] = instance
        if _names(old) != _names(instance):
            self._take_neighbours(instance)

    def remove(self, key: InstanceKey) -> None:
        """Remove a server from the graph. Its replicas stay, as replicas of an unknown source."""
        old = self._instances.pop(key, None)
        if old is None:
            return
        self._drop_neighbours(key)
        for source in old.sources:
            _discard(self._replicas, source, key)
        if old.server_uuid:
            _discard(self._by_uuid, old.server_uuid, key)
        if old.group is not None:
            _discard(self._groups, old.group.name, key)

    def get(self, key: InstanceKey) -> Instance | None:
        """Return the last known state of the server at this host and port; None if it is not in the graph."""
        return self._instances.get(key)

    def replicas(self, key: InstanceKey) -> frozenset[InstanceKey]:
        """Return the instances with a channel from this endpoint."""
        return frozenset(self._replicas.get(key, ()))

    def known_under(self, server_uuid: str) -> frozenset[InstanceKey]:
        """Return the endpoints of the instances with a server UUID; empty for an empty UUID."""
        return frozenset(self._by_uuid.get(server_uuid, ()))

    def group_members(self, key: InstanceKey) -> frozenset[InstanceKey]:
        """Return the known members of the replication group of an instance, including itself; empty without a group."""
        instance = self._instances.get(key)
        group = instance.group if instance is not None else None
        return frozenset(self._groups.get(group.name, ())) if group is not None else frozenset()

    def in_group(self, name: str) -> frozenset[InstanceKey]:
        """Return the known members of a replication group."""
        return frozenset(self._groups.get(name, ()))

    def parent(self, key: InstanceKey) -> InstanceKey | None:
        """Return a server's first replication source, else the head of its replication group; None = neither exists."""
        instance = self._instances.get(key)
        if instance is None:
            return None
        sources = instance.sources
        return sources[0] if sources else self._group_head(instance)

    def _group_head(self, instance: Instance) -> InstanceKey | None:
        if instance.group is not None and instance.group.is_wsrep:
            first = min(self.group_members(instance.key), key=lambda key: (self._instances[key].server_uuid, key))
            return None if first == instance.key else first
        members = instance.group.members if instance.group is not None else ()
        primaries = [member for member in members if _leads(member)]
        if not primaries:
            return None
        head = min(primaries, key=lambda member: member.server_uuid)
        if head.server_uuid == instance.server_uuid:
            return None
        return min(self._by_uuid.get(head.server_uuid, (head.key,)))

    def ancestors(self, key: InstanceKey) -> Iterator[Instance]:
        """Yield each known direct and indirect source of a server once, over all channels, nearest first."""
        seen = {key}
        near = deque([key])
        while near:
            instance = self._instances.get(near.popleft())
            for source in self._above(instance) if instance is not None else ():
                above = self._instances.get(source)
                if above is not None and source not in seen:
                    seen.add(source)
                    near.append(source)
                    yield above

    def _above(self, instance: Instance) -> tuple[InstanceKey, ...]:
        head = self._group_head(instance)
        return instance.sources if head is None else (*instance.sources, head)

    def is_co_primary(self, key: InstanceKey) -> bool:
        """Return whether an instance and a source replicate from each other, or it is a writer in a longer ring."""
        instance = self._instances.get(key)
        sources = instance.sources if instance is not None else ()
        known = (self._instances.get(source) for source in sources if source != key)
        if any(source is not None and key in source.sources for source in known):
            return True
        is_writer = bool(sources) and instance is not None and instance.read_only is False
        return is_writer and any(key in ancestor.sources for ancestor in self.ancestors(key))

    def tree(self, key: InstanceKey) -> Tree:
        """Return the replication tree that contains a server: its topmost source, and all replicas below that source.

        For example, in the chain A -> B -> C, each of the three gives the top A, with the depths A: 0, B: 1 and C: 2.
        """
        top = self._top(key)
        known = self._instances.get(top)
        depths: dict[InstanceKey, int | None] = {}
        if known is not None:
            depths[top] = 0 if known.server_uuid else None
        below = deque([top])
        while below:
            source = below.popleft()
            depth = depths.get(source)
            for child in sorted(self._replicas.get(source, set()) | self.group_members(source)):
                if child not in depths and child != top and self.parent(child) == source:
                    depths[child] = None if depth is None else depth + 1
                    below.append(child)
        return Tree(top, depths)

    def trees(self, keys: Iterable[InstanceKey]) -> list[Tree]:
        """Return the replication trees (a topmost source with all replicas) that contain these servers, each once."""
        trees: list[Tree] = []
        placed: set[InstanceKey] = set()
        for key in sorted(keys):
            if key not in placed:
                tree = self.tree(key)
                placed.update(tree.depths)
                trees.append(tree)
        return trees

    def _top(self, key: InstanceKey) -> InstanceKey:
        path = [key]
        while (parent := self.parent(path[-1])) is not None:
            if parent in path:
                ring = path[path.index(parent) :]
                return min(ring, key=lambda member: (self._instances[member].server_uuid, member))
            path.append(parent)
        return path[-1]


def edges(instance: Instance) -> tuple[object, ...]:
    """Return the values that determine the position of an instance in the replication graph."""
    group = instance.group
    members = () if group is None else (group.name, group.members)
    return instance.sources, instance.server_uuid, members


def _names(instance: Instance) -> tuple[object, ...]:
    """Return a server's reported replicas and configured source addresses, to detect a change of its neighbours."""
    configured = tuple(channel.configured_source for channel in instance.channels)
    return instance.reported_replicas, instance.replica_reports, configured


def _leads(member: GroupMember) -> bool:
    return member.role is GroupMemberRole.PRIMARY and member.state is GroupMemberState.ONLINE


def _discard(index: dict[_Name, set[InstanceKey]], name: _Name, key: InstanceKey) -> None:
    index[name].discard(key)
    if not index[name]:
        del index[name]


def may_lead(instance: Instance, published: str) -> bool:
    """Return whether a server that has replication channels might nevertheless be a primary.

    It must be writable, and either be the recorded primary or have no connected IO thread.

    Args:
        instance: The instance as last read.
        published: Server UUID of the recorded primary of its cluster; empty = none.
    """
    if instance.read_only is not False or not instance.channels:
        return False
    return instance.server_uuid == published or not _receives(instance)


def has_left_over_channels(instance: Instance, graph: Graph, published: str) -> bool:
    """Return whether an instance is a primary whose channels remain from its time as a replica.

    Args:
        instance: The instance as last read.
        graph: The replication graph, with the last readings of the other instances.
        published: Server UUID of the recorded primary of the instance's cluster; empty = none.
    """
    if not may_lead(instance, published):
        return False
    stopped = all(channel.io_state is ThreadState.OFF for channel in instance.channels)
    named = instance.server_uuid == published
    if named and stopped:
        return True
    if not named and (not _is_followed(instance, graph) or (published and not stopped)):
        return False
    sources = altered(instance, channels_left_over=False).sources
    if any(graph.get(key) is None for key in sources):
        return named  # Its source was not probed yet.
    above = list(_above(sources, instance.key, graph))
    pair = not stopped and any(instance.key in one.sources for one in above)
    return not pair and not any(one.writable or _is_awaited(one, instance, graph) for one in above)


def _receives(instance: Instance) -> bool:
    return any(channel.io_state in (ThreadState.ON, ThreadState.UNKNOWN) for channel in instance.channels)


def _is_followed(instance: Instance, graph: Graph) -> bool:
    """Return whether any replica receives from an instance, or tries to connect to it."""
    replicas: Iterable[Instance | None] = map(graph.get, graph.replicas(instance.key))
    return any(
        channel.source == instance.key and channel.io_state in (ThreadState.ON, ThreadState.CONNECTING)
        for replica in replicas
        if replica is not None
        for channel in replica.channels
    )


def _is_awaited(source: Instance, instance: Instance, graph: Graph) -> bool:
    """Return whether a source is down and has replicas other than `instance`, so that it must be replaced."""
    return source.reading.has_failed and bool(graph.replicas(source.key) - {instance.key})


def _above(sources: Iterable[InstanceKey], instance: InstanceKey, graph: Graph) -> Iterator[Instance]:
    """Yield the known instances at these endpoints and their sources, except `instance`."""
    for key in sources:
        source = graph.get(key)
        if source is not None:
            yield source
            yield from (one for one in graph.ancestors(key) if one.key != instance)


class LeftOverChannels:
    """Finds primaries that still have a channel from their time as a replica, as after a manual promotion."""

    def __init__(self, graph: Graph, published: Callable[[InstanceKey], str]) -> None:
        """Create the detector of primaries that still have a replication channel from their time as a replica.

        Args:
            graph: The replication graph; `channels_left_over` of its instances is updated.
            published: Returns the server UUID of the recorded primary in the cluster of an instance; empty = none.
        """
        self._graph = graph
        self._published = published
        self._may_lead: set[InstanceKey] = set()
        """The writable servers that might be primaries despite their channels, depending on the other servers."""

    def depend_on(self, instance: Instance) -> bool:
        """Return whether a change of this server requires checking again which servers have left-over channels.

        A writable server with a channel counts as a primary only if none of its sources is writable. So the result is
        True if `instance` is writable, and any such server exists.
        """
        return bool(self._may_lead) and instance.read_only is False

    def forget(self, key: InstanceKey) -> None:
        """Stop checking a server that is no longer monitored for left-over replication channels."""
        self._may_lead.discard(key)

    def take(self, keys: Iterable[InstanceKey]) -> set[InstanceKey]:
        """Recompute which instances are primaries that still have a channel from their time as a replica.

        Return the instances in the replication trees that have changed as a result.

        Args:
            keys: Instances with a new reading or a changed cluster record.
        """
        for key in keys:
            instance = self._graph.get(key)
            if instance is not None and may_lead(instance, self._published(key)):
                self._may_lead.add(key)
            elif instance is None or not instance.channels_left_over:
                self._may_lead.discard(key)
        moved: set[InstanceKey] = set()
        for key in sorted(self._may_lead):
            instance = self._graph.get(key)
            assert instance is not None
            left_over = has_left_over_channels(instance, self._graph, self._published(key))
            if left_over != instance.channels_left_over:
                moved |= {key, *self._graph.tree(key).depths}
                self._graph.put(altered(instance, channels_left_over=left_over))
                moved |= {*self._graph.tree(key).depths, *self._graph.replicas(key)}
        return moved
