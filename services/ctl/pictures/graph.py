"""Common content of all pictures: a card for each instance, an arrow for each channel, a frame for each cluster.

In SVG, sources are to the left of their replicas, which are stacked, with the source centred.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from services.ctl.text import Line, Style, printable
from services.ctl.views.topology import Branch, by_cluster, grow, notes, properties, status
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import Cluster, TopologySnapshot


@dataclass(frozen=True, slots=True)
class Card:
    """An instance.

    Attributes:
        name: `host:port`.
        facts: Properties, as in the columns of the text tree.
        notes: Problems, and relations that the tree cannot show.
        primary: It is the primary of its cluster.
    """

    key: InstanceKey
    name: str
    facts: str
    notes: tuple[str, ...]
    tone: Style
    primary: bool


@dataclass(frozen=True, slots=True)
class Arrow:
    """A channel, from source to replica; those with `in_tree` connect a replica with the source above it."""

    source: InstanceKey
    replica: InstanceKey
    label: str
    tone: Style
    in_tree: bool


@dataclass(frozen=True, slots=True)
class Frame:
    """A cluster: alias and epoch as title, its instances as trees, and their cards by endpoint."""

    title: str
    trees: tuple[Branch, ...]
    cards: Mapping[InstanceKey, Card]
    arrows: tuple[Arrow, ...]


def frames(snapshot: TopologySnapshot) -> tuple[Frame, ...]:
    """Return the clusters of a snapshot by alias, then the instances without a cluster."""
    return tuple(_frame(cluster, instances) for cluster, instances in by_cluster(snapshot))


def _frame(cluster: Cluster | None, instances: Sequence[Instance]) -> Frame:
    known = {instance.key: instance for instance in instances}
    primary = None if cluster is None else cluster.primary
    trees = grow(known, primary)
    parents = {branch.instance.key: branch.parent for tree in trees for branch in walk(tree)}
    cards = {key: _card(known[key], parents[key], primary, known) for key in parents}
    return Frame(_title(cluster), trees, cards, tuple(_arrows(known, parents)))


def walk(branch: Branch) -> Iterator[Branch]:
    """Yield a branch and all its descendants, sources before their replicas."""
    yield branch
    for replica in branch.replicas:
        yield from walk(replica)


def _title(cluster: Cluster | None) -> str:
    if cluster is None:
        return "not in a cluster yet"
    epoch = f", epoch {cluster.epoch}" if cluster.epoch else ""
    return printable(f"{cluster.alias or cluster.cluster_id}{epoch}")


def _card(
    instance: Instance,
    parent: InstanceKey | None,
    primary: InstanceKey | None,
    known: Mapping[InstanceKey, Instance],
) -> Card:
    written = notes(instance, parent, known.keys())
    facts = ", ".join(properties(instance))
    texts = tuple(printable(span.text) for span in written if span.text.strip())
    tone = _worst((status(instance), *written))
    return Card(instance.key, printable(str(instance.key)), printable(facts), texts, tone, instance.key == primary)


def _worst(spans: Line) -> Style:
    styles = {span.style for span in spans}
    return next((style for style in (Style.BAD, Style.WARN) if style in styles), Style.GOOD)


def _arrows(
    known: Mapping[InstanceKey, Instance], parents: Mapping[InstanceKey, InstanceKey | None]
) -> Iterator[Arrow]:
    for key in sorted(known):
        for channel in known[key].channels:
            if channel.names_source and channel.source in known:
                tone = _channel_tone(channel, known[key])
                in_tree = parents[key] == channel.source
                yield Arrow(channel.source, key, printable(channel.name), tone, in_tree)


def _channel_tone(channel: ReplicationChannel, replica: Instance) -> Style:
    if not replica.responds:
        return Style.WARN
    return Style.GOOD if channel.replicating else Style.BAD


@dataclass(frozen=True, slots=True)
class CardPosition:
    """Upper left corner of a card, in pixels."""

    x: float
    y: float


@dataclass
class Layout:
    """Positions the cards of one cluster.

    Attributes:
        heights: Height of each card, in pixels.
        column: Distance between two columns.
        gap: Minimum distance between two cards in a column.
        places: Positions so far.
        bottom: Vertical position of the next card without replicas.
        columns: Number of columns in use.
    """

    heights: Mapping[InstanceKey, float]
    column: float
    gap: float
    places: dict[InstanceKey, CardPosition] = field(default_factory=dict)
    bottom: float = 0
    columns: int = 0

    def place(self, trees: Iterable[Branch]) -> None:
        """Position trees, one below the other."""
        for tree in trees:
            self._place(tree, 0)

    def _place(self, branch: Branch, depth: int) -> None:
        self.columns = max(self.columns, depth + 1)
        key, top = branch.instance.key, self.bottom
        for replica in branch.replicas:
            self._place(replica, depth + 1)
        centre = self._centre(branch) if branch.replicas else top + self.heights[key] / 2
        y = max(top, centre - self.heights[key] / 2)
        self.places[key] = CardPosition(depth * self.column, y)
        self.bottom = max(self.bottom, y + self.heights[key] + self.gap)

    def _centre(self, branch: Branch) -> float:
        """Return the centre between the first and the last replica of a card."""
        first, last = branch.replicas[0].instance.key, branch.replicas[-1].instance.key
        return (self.middle(first) + self.middle(last)) / 2

    def middle(self, key: InstanceKey) -> float:
        """Return the vertical centre of a card."""
        return self.places[key].y + self.heights[key] / 2
