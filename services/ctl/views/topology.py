"""Views of the topology: one line per instance, below its source.

Replication is a graph, so a tree cannot show all relations: an instance with several sources is shown below the first
one, and co-primaries below the one that accepts writes. Notes show the other relations.

The tree is a table with a header. Values that were not read are `?`. Problems and unusual settings are notes below the
line of their instance.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from primacy.recovery.v1 import health_pb2

from services.ctl.text import (
    UNKNOWN,
    Line,
    Span,
    TreeLine,
    bad,
    columns,
    dim,
    good,
    grouped,
    indent,
    line,
    plain,
    shortened,
    span_text,
    strong,
    tree_rows,
    warn,
    wrapped,
)
from services.shared.topology.key import DETACHED, InstanceKey
from services.shared.topology.role import Role
lazy from services.ctl.views.cluster import record_lines
lazy from services.shared.topology.channel import ReplicationChannel
lazy from services.shared.topology.instance import Instance, PromotionRule
lazy from services.shared.topology.snapshot import Cluster, TopologySnapshot

_SHOWN_BY_TREE: Final = (Role.PRIMARY, Role.REPLICA)


type _Instance = Instance
"""A dataclass evaluates its annotations, and with them a lazy import; it does not evaluate an alias."""


@dataclass(frozen=True, slots=True)
class Branch:
    """An instance and its replicas; `parent` is the source below which it is shown, None at the top."""

    instance: _Instance
    parent: InstanceKey | None
    replicas: tuple[Branch, ...]


def by_cluster(snapshot: TopologySnapshot) -> list[tuple[Cluster | None, Sequence[Instance]]]:
    """Return the clusters by alias, each with its instances; then None with those that are not in a cluster yet."""
    clusters = sorted(snapshot.clusters.values(), key=lambda cluster: (cluster.alias, cluster.cluster_id))
    strays = [instance for instance in snapshot.instances.values() if instance.cluster_id not in snapshot.clusters]
    return [
        *((cluster, snapshot.members(cluster.cluster_id)) for cluster in clusters),
        *([(None, strays)] if strays else ()),
    ]


def grow(instances: Mapping[InstanceKey, Instance], primary: InstanceKey | None) -> tuple[Branch, ...]:
    """Return the trees of a cluster: first that of the primary, then those of other roots, then replication loops."""
    placed: set[InstanceKey] = set()
    below = grouped((source, key) for key in sorted(instances) for source in _sources(instances[key], instances)[:1])

    def branch(key: InstanceKey, parent: InstanceKey | None) -> Branch:
        placed.add(key)
        replicas = tuple(branch(child, key) for child in below.get(key, ()) if child not in placed)
        return Branch(instances[key], parent, replicas)

    starts = (*_roots(instances, primary), *_ring_starts(instances))
    return tuple(branch(key, None) for key in starts if key not in placed)


def _sources(instance: Instance, instances: Mapping[InstanceKey, Instance]) -> list[InstanceKey]:
    return [source for source in instance.sources if source in instances]


def _roots(instances: Mapping[InstanceKey, Instance], primary: InstanceKey | None) -> Iterator[InstanceKey]:
    if primary is not None and primary in instances:
        yield primary
    yield from (key for key in sorted(instances) if not _sources(instances[key], instances))


def _ring_starts(instances: Mapping[InstanceKey, Instance]) -> list[InstanceKey]:
    """Return where to start in replication loops, which have no root: writable instances first, then by endpoint."""
    return sorted(instances, key=lambda key: (instances[key].read_only is not False, key))


HEADER: Final = ("SERVER", "SITE", "STATE", "MODE", "LAG", "SEMI-SYNC", "VERSION")


def cells(instance: Instance) -> tuple[Span, ...]:
    """Return the properties of an instance in the order of the header, without its name."""
    site = Span(instance.data_center) if instance.data_center else dim("-")
    return site, status(instance), _writable(instance), _lag(instance), _semi_sync(instance), Span(_version(instance))


def properties(instance: Instance) -> list[str]:
    """Return the same as words that need no header."""
    site, state, mode, lag, semi_sync, version = (cell.text for cell in cells(instance))
    words = [state, mode, f"lag {lag}", f"semi-sync {semi_sync}", version, f"site {site}"]
    return [word for word in words if not word.endswith(" -")]


def status(instance: Instance) -> Span:
    """Return the worst problem of an instance as one word."""
    reading = instance.reading
    if reading.last_checked_time is None:
        return warn("unchecked")
    if reading.outdated:
        return bad("stale")
    if not instance.responds:
        return bad("unreachable")
    if instance.has_broken_replication:
        return bad("not-replicating")
    if instance.lags:
        return warn("lagging")
    return good("ok")


def _lag(instance: Instance) -> Span:
    """Return the highest lag of all channels; `-` = does not replicate, `?` = a lag is unknown or outdated."""
    if not instance.channels_in_use:
        return dim("-") if instance.reading.last_seen_time else warn(UNKNOWN)
    if (lag := instance.known_lag) is None:
        return warn(UNKNOWN)
    text = f"{lag.total_seconds():g}s" if lag.total_seconds() < 60 else span_text(lag)
    return warn(text) if instance.lags else Span(text)


def _version(instance: Instance) -> str:
    if not instance.version:
        return UNKNOWN
    number = instance.version.split("-", 1)[0]
    return number + instance.traits.version_suffix


def _writable(instance: Instance) -> Span:
    if instance.read_only is None or not instance.responds:
        return warn(UNKNOWN)
    if instance.read_only:
        return Span("read-only")
    return warn("writable") if instance.channels_in_use else good("writable")


def _setting_notes(instance: Instance) -> list[Span]:
    """Return how an instance differs from the usual settings: a binary log of rows with all transactions, and GTIDs."""
    if not instance.has_binary_log and not instance.lacks_binary_log:
        return []
    logs = instance.has_binary_log
    unusual = {
        "no binary log": not logs,
        f"binlog format {instance.binlog_format}": logs and instance.binlog_format not in ("", "ROW"),
        "does not log replicated transactions": logs and instance.omits_replicated_from_log,
        "no GTIDs": not instance.uses_gtids,
    }
    return [warn(text) for text, holds in unusual.items() if holds]


def _semi_sync(instance: Instance) -> Span:
    """Return whether commits wait for replicas, or a replica acknowledges; `inactive` if that is on but not working."""
    sides, roles = instance.semi_sync, {}
    if sides.source_enabled and (not instance.channels_in_use or sides.clients):
        roles["waits"] = sides.source_status
    if sides.replica_enabled and instance.channels_in_use:
        # MariaDB reports that status also while it cannot connect.
        is_connected = any(channel.is_receiving for channel in instance.channels_in_use)
        roles["acks"] = sides.replica_status and is_connected
    if not roles or instance.reading.has_failed:
        return dim("-")
    return Span(", ".join(roles)) if all(roles.values()) else warn("inactive")


def notes(instance: Instance, parent: InstanceKey | None, known: Collection[InstanceKey]) -> Line:
    """Return problems, unusual settings, and a role or relations that the tree below `parent` cannot show."""
    role = [warn(f"role: {instance.role}")] if instance.role and instance.role not in _SHOWN_BY_TREE else []
    return (*role, *_graph_notes(instance, parent, known), *_problem_notes(instance), *_setting_notes(instance))


def _graph_notes(instance: Instance, parent: InstanceKey | None, known: Collection[InstanceKey]) -> list[Span]:
    marks = [warn("co-primary")] if instance.co_primary else []
    for channel in instance.channels:
        source = channel.source
        label = _channel_label(channel)
        if source.host.startswith(DETACHED):
            marks.append(warn(f"detached from {InstanceKey(source.host.removeprefix(DETACHED), source.port)}{label}"))
        elif source not in known:
            marks.append(warn(f"replicates from unknown {source}{label}"))
        elif source != parent and not (instance.co_primary and parent is None):
            marks.append(dim(f"replicates from {source}{label}"))
    return marks + [dim(f"upstream {channel.endpoint}{_channel_label(channel)}") for channel in instance.upstreams]


def _channel_label(channel: ReplicationChannel) -> str:
    return f" (channel {channel.name})" if channel.name else ""


def _problem_notes(instance: Instance) -> list[Span]:
    marks = [bad(text) for channel in (*instance.channels, *instance.upstreams) for text in _channel_errors(channel)]
    if instance.shares_uuid:
        marks.append(bad("another server has the same server UUID"))
    if instance.other_endpoints:
        marks.append(dim(f"also {', '.join(map(str, instance.other_endpoints))}"))
    if instance.errant_gtid_set:
        marks.append(bad(f"errant {instance.errant_gtid_set}"))
    if instance.reading.error and plain((status(instance),)) == "unreachable":
        marks.append(bad(shortened(instance.reading.error)))
    if instance.promotion_rule is not PromotionRule.NEUTRAL:
        marks.append(dim(f"promotion rule {instance.promotion_rule.name.lower().replace('_', '-')}"))
    if instance.downtime:
        marks.append(warn(f"downtime by {instance.downtime.owner}: {instance.downtime.reason}"))
    return marks


def _channel_errors(channel: ReplicationChannel) -> list[str]:
    """Return the errors of a channel, or that it is stopped although no error is reported."""
    label = f" of channel {channel.name}" if channel.name else ""
    io, sql = channel.thread_words
    threads = (
        ("IO", io, channel.is_receiving, channel.io_errno, channel.io_error),
        ("SQL", sql, channel.is_applying, channel.sql_errno, channel.sql_error),
    )
    return [
        f"{name} thread{label} {state}" + (f": {number} {shortened(text)}".rstrip() if number else "")
        for name, state, runs, number, text in threads
        if not runs
    ]


def topology_lines(snapshot: TopologySnapshot, records: Iterable[health_pb2.ClusterHealth] = ()) -> list[Line]:
    """Return the clusters of a snapshot by alias, each with its record; then the instances without a cluster."""
    monitored = set(map(str, snapshot.instances))
    recorded = {record.cluster_id: record_lines(record, monitored) for record in records}
    blocks = [
        [*cluster_lines(cluster, instances), *recorded.get(cluster.cluster_id if cluster else "", ())]
        for cluster, instances in by_cluster(snapshot)
    ]
    if not blocks:
        return [line("there are no instances yet; discover a topology: primacy discover HOST:PORT")]
    return [content for number, block in enumerate(blocks) for content in ([line()] if number else []) + block]


def cluster_lines(cluster: Cluster | None, instances: Sequence[Instance]) -> list[Line]:
    """Return the title of a cluster and its tree."""
    if cluster is None:
        return [line(warn("not in a cluster yet")), *tree_lines(instances, None)]
    primary = (
        line("primary ", strong(str(cluster.primary))) if cluster.primary else line(warn("no unambiguous primary"))
    )
    epoch = f", epoch {cluster.epoch}" if cluster.epoch else ""
    head = line("cluster ", strong(cluster.alias), ": ", primary, epoch)
    return [head, *tree_lines(instances, cluster.primary)]


def tree_lines(instances: Iterable[Instance], primary: InstanceKey | None) -> list[Line]:
    """Return a header, then each instance of a cluster below its source, with its notes; the primary comes first."""
    known = {instance.key: instance for instance in instances}
    trees = grow(known, primary)
    header, *rows = columns([tuple(map(dim, HEADER)), *tree_rows(_subtree(tree, primary) for tree in trees)])
    lines = [header]
    for row, branch in zip(rows, (branch for tree in trees for branch in _in_order(tree)), strict=True):
        remarks = [line(note) for note in notes(branch.instance, branch.parent, known)]
        lines += [row, *wrapped(indent(remarks, len(row[0].text) + 2))]
    return lines


def _in_order(branch: Branch) -> Iterator[Branch]:
    yield branch
    for replica in branch.replicas:
        yield from _in_order(replica)


def _subtree(branch: Branch, primary: InstanceKey | None) -> TreeLine:
    instance = branch.instance
    name = strong(str(instance.key)) if instance.key == primary else str(instance.key)
    return TreeLine((name, *cells(instance)), tuple(_subtree(replica, primary) for replica in branch.replicas))
