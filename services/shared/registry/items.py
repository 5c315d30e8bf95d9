"""The items of the registry as this node knows them, and their effect on instances and clusters. No I/O."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping
from copy import replace
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Final

from primacy.consensus.v1 import registry_pb2 as pb

from services.shared.group_version import MIN_GROUP_VERSION
from services.shared.registry.labels import parse_labels
from services.shared.runtime.clock import to_wall
from services.shared.topology.convert import key_from_proto, rule_from_proto
from services.shared.topology.instance import Downtime, Instance, PromotionRule, Tag
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.value import altered


@dataclass(frozen=True, slots=True)
class Scope:
    """A scope: a cluster (UUID), an instance, or the fleet without either."""

    cluster_id: str = ""
    instance: InstanceKey | None = None

    @classmethod
    def of(cls, item: pb.Downtime | pb.Policy) -> Scope:
        return cls(instance=key_from_proto(item.instance)) if item.instance else cls(item.cluster_id)

    def __str__(self) -> str:
        if self.instance is not None:
            return str(self.instance)
        return f"cluster {self.cluster_id}" if self.cluster_id else "the fleet"


FLEET: Final = Scope()


def scopes_of(cluster_id: str, instance: InstanceKey | None = None) -> tuple[Scope, ...]:
    """Return the scopes that apply to a cluster or instance, narrowest first."""
    narrow = (Scope(instance=instance),) if instance is not None else ()
    return (*narrow, *((Scope(cluster_id),) if cluster_id else ()), FLEET)


RECOVERIES: Final = "recoveries"
"""Setting: the global switch; `off` = automatic recoveries are disabled, absent = enabled."""
_OFF: Final = "off"
DISCOVERING_POOL: Final = "primacy-apply"
"""An empty pool that exists while a fleet file discovers clusters. Every node then only observes the new ones."""
_PLACES: Final[Mapping[str, tuple[str, Callable[[Any], Any]]]] = {
    "downtime": ("downtimes", Scope.of),
    "promotion_rule": ("rules", lambda rule: key_from_proto(rule.instance)),
    "instance_site": ("sites", lambda site: key_from_proto(site.instance)),
    "tag": ("tags", lambda tag: (key_from_proto(tag.instance), tag.name)),
    "pool": ("pools", lambda pool: pool.name),
    "cluster_name": ("names", lambda name: name.cluster_id),
    "cluster_labels": ("labels", lambda labels: labels.cluster_id),
    "durability_state": ("durability", lambda state: state.cluster_id),
    "known_router": ("routers", lambda router: router.router),
    "known_agent": ("agents", lambda agent: key_from_proto(agent.instance)),
    "policy": ("policies", Scope.of),
    "setting": ("settings", lambda setting: setting.name),
}
"""Attribute of `Registry` and key there, by field of `RegistryItem`."""
DECLARED_KINDS: Final = ("setting", "policy", "cluster_name", "cluster_labels", "instance_site", "promotion_rule")
"""The kinds of items that a fleet file declares."""


def declared_version(items: Iterable[tuple[str, int, bool]]) -> str:
    """Return the version of the items of `DECLARED_KINDS`, given kind, log index and whether it expires for each.

    A write raises the highest index, and a deletion lowers the count. Promotion rules that expire are left out, because
    scripts renew them all the time.
    """
    indexes = [index for kind, index, expires in items if not (expires and kind == "promotion_rule")]
    return f"{len(indexes)}/{max(indexes, default=0)}"


@dataclass(frozen=True)
class Registry:
    """The items of the registry, by key. The messages are shared: do not change them.

    Attributes:
        policy_revision: Log index of the last change of any policy; 0 = there never was one.
        group_version: The active `GroupVersion`.
    """

    downtimes: Mapping[Scope, pb.Downtime] = field(default_factory=dict)
    rules: Mapping[InstanceKey, pb.InstancePromotionRule] = field(default_factory=dict)
    tags: Mapping[tuple[InstanceKey, str], pb.Tag] = field(default_factory=dict)
    pools: Mapping[str, pb.Pool] = field(default_factory=dict)
    names: Mapping[str, pb.ClusterName] = field(default_factory=dict)
    policies: Mapping[Scope, pb.Policy] = field(default_factory=dict)
    settings: Mapping[str, pb.Setting] = field(default_factory=dict)
    durability: Mapping[str, pb.DurabilityState] = field(default_factory=dict)
    sites: Mapping[InstanceKey, pb.InstanceSite] = field(default_factory=dict)
    routers: Mapping[str, pb.KnownRouter] = field(default_factory=dict)
    agents: Mapping[InstanceKey, pb.KnownAgent] = field(default_factory=dict)
    labels: Mapping[str, pb.ClusterLabels] = field(default_factory=dict)
    policy_revision: int = 0
    group_version: int = MIN_GROUP_VERSION

    def is_changed_by(self, message: pb.WatchRegistryResponse) -> bool:
        """Return whether a message has a newer group version, or items of a kind that is kept here."""
        items = (*message.changed, *message.removed)
        return message.group_version > self.group_version or any(item.WhichOneof("item") in _PLACES for item in items)

    def after(self, message: pb.WatchRegistryResponse, *, first: bool = False) -> Registry:
        """Return the items after a message of `WatchRegistry`.

        Args:
            message: A message of the stream; a long snapshot comes in several, of which the last one is `complete`.
            first: The message is the first one of its stream: earlier items are discarded.
        """
        before = Registry() if first else self
        tables: dict[str, dict[Any, Any]] = {}
        for item, stays in (*((item, False) for item in message.removed), *((item, True) for item in message.changed)):
            kind = item.WhichOneof("item")
            if kind is None or kind not in _PLACES:
                continue  # The key of a server, a join token, or a kind that a later version added.
            (name, key_of), value = _PLACES[kind], getattr(item, kind)
            if name not in tables:
                tables[name] = dict(getattr(before, name))
            table = tables[name]
            table.pop(key_of(value), None)
            if stays:
                table[key_of(value)] = value
        version = max(before.group_version, message.group_version)
        return replace(before, policy_revision=message.policy_revision, group_version=version, **tables)

    def scopes_changed_since(self, before: Registry) -> set[Scope]:
        """Return the scopes of all items that have changed, except policies and settings."""
        spans = _changed(before.downtimes, self.downtimes)
        instances = _changed(before.rules, self.rules) | {key for key, _ in _changed(before.tags, self.tags)}
        instances |= _changed(before.sites, self.sites)
        for name in _changed(before.pools, self.pools):
            pools = (registry.pools[name] for registry in (before, self) if name in registry.pools)
            instances |= {key_from_proto(endpoint) for pool in pools for endpoint in pool.instances}
        named = _changed(before.names, self.names)
        return {*spans, *map(Scope, named), *(Scope(instance=instance) for instance in instances)}

    @cached_property
    def declared_version(self) -> str:
        return declared_version(
            (kind, item.written.log_index, expires(item))
            for kind in DECLARED_KINDS
            for item in getattr(self, _PLACES[kind][0]).values()
        )

    @cached_property
    def effective_policies(self) -> dict[Hashable, Any]:
        """The results of `effective_policy` for these items."""
        return {}

    @cached_property
    def tags_of(self) -> Mapping[InstanceKey, tuple[Tag, ...]]:
        """The tags of each instance, by name."""
        by_instance = defaultdict(list)
        for (instance, name), tag in sorted(self.tags.items(), key=lambda entry: entry[0]):
            by_instance[instance].append(Tag(name, tag.value))
        return {instance: tuple(tags) for instance, tags in by_instance.items()}

    @cached_property
    def pools_of(self) -> Mapping[InstanceKey, tuple[str, ...]]:
        """The names of the pools that each instance belongs to."""
        by_instance = defaultdict(list)
        for name, pool in sorted(self.pools.items()):
            for endpoint in pool.instances:
                by_instance[key_from_proto(endpoint)].append(name)
        return {instance: tuple(names) for instance, names in by_instance.items()}

    @property
    def recoveries_off(self) -> pb.Setting | None:
        """The global switch, if it is off."""
        setting = self.settings.get(RECOVERIES)
        return setting if setting is not None and setting.value == _OFF else None

    def downtime_of(self, cluster_id: str, instance: InstanceKey, now: datetime) -> pb.Downtime | None:
        """Return the downtime that applies to an instance: its own, or that of its cluster."""
        if not self.downtimes:
            return None  # The usual case, checked for each instance at each probe.
        candidates = (self.downtimes.get(scope) for scope in scopes_of(cluster_id, instance))
        return next((downtime for downtime in candidates if downtime is not None and holds_at(downtime, now)), None)

    def rule_of(self, *endpoints: InstanceKey) -> PromotionRule | None:
        """Return the promotion rule of a server, from the first of its endpoints for which one is set."""
        item = next((self.rules[endpoint] for endpoint in endpoints if endpoint in self.rules), None)
        return None if item is None else rule_from_proto(item.rule)

    def labels_of(self, cluster_id: str) -> dict[str, str]:
        return parse_labels(self.labels[cluster_id].labels) if cluster_id in self.labels else {}

    def site_of(self, endpoints: Iterable[InstanceKey]) -> str:
        """Return the site of a server, from the first of its endpoints for which one is set; empty = none is."""
        for endpoint in endpoints:
            if endpoint in self.sites:
                return self.sites[endpoint].site
        return ""

    def next_change(self, now: datetime) -> datetime | None:
        """Return when the next downtime begins or ends; None = none does."""
        times = (time for span in self.downtimes.values() for time in (begin_of(span), end_of(span)) if time > now)
        return min(times, default=None)

    def on(self, instance: Instance, now: datetime) -> Instance:
        """Return an instance with its downtime and rule from the registry instead of reported ones."""
        downtime = self.downtime_of(instance.cluster_id, instance.key, now)
        rule = self.rule_of(instance.key)
        if downtime is None and rule is None:
            return instance
        values = instance.downtime if downtime is None else as_downtime(downtime), rule or instance.promotion_rule
        if values == (instance.downtime, instance.promotion_rule):  # Discovery has applied them already.
            return instance
        return altered(instance, downtime=values[0], promotion_rule=values[1])

    def over(
        self,
        snapshot: TopologySnapshot,
        now: datetime,
        before: tuple[TopologySnapshot, TopologySnapshot] | None = None,
    ) -> TopologySnapshot:
        """Return a topology with the downtimes and promotion rules from the registry.

        Args:
            before: An earlier topology with its result, under the same items: unchanged instances are taken from it.
                After the loss of a data centre, hundreds of replicas are in downtime.
        """
        old, result = (before[0].instances, before[1].instances) if before is not None else ({}, {})
        annotated = {}
        for key in self._concerned(snapshot):
            instance = snapshot.instances[key]
            if (newer := result[key] if instance is old.get(key) else self.on(instance, now)) is not instance:
                annotated[key] = newer
        return snapshot.with_instances((), renewed=annotated) if annotated else snapshot

    @cached_property
    def _scopes(self) -> tuple[frozenset[str], frozenset[InstanceKey]]:
        """The clusters and instances that registry items apply to."""
        scopes = self.downtimes.keys()
        named = {*self.rules, *(scope.instance for scope in scopes if scope.instance is not None)}
        return frozenset(scope.cluster_id for scope in scopes if scope.cluster_id), frozenset(named)

    def _concerned(self, snapshot: TopologySnapshot) -> set[InstanceKey]:
        """Return the instances that registry items apply to: a few out of thousands."""
        clusters, named = self._scopes
        within = (member.key for cluster_id in clusters for member in snapshot.members(cluster_id))
        return {*(key for key in named if key in snapshot.instances), *within}


def _changed(before: Mapping[Any, object], after: Mapping[Any, object]) -> set[Any]:
    """Return the keys of items that were put or removed; an item that stays is the same object."""
    if before is after:
        return set()
    return {key for key in before.keys() | after.keys() if before.get(key) is not after.get(key)}


def expires(item: Any) -> bool:
    """Return whether an item was set for a limited time."""
    return hasattr(item, "expire_time") and item.HasField("expire_time")


def permanent_of(item: Any) -> Any:
    """Return an item as it is without its temporary values; None = it has no others."""
    if not expires(item):
        return item
    return item.permanent if item.HasField("permanent") else None


def holds_at(span: pb.Downtime, now: datetime) -> bool:
    """Return whether a downtime has begun and has not ended."""
    # One that was not scheduled has begun, also if the wall clock was set back since, or the leader's clock is ahead.
    has_begun = begin_of(span) <= max(now, span.written.write_time.ToDatetime(UTC))
    return has_begun and now < end_of(span)


def begin_of(span: pb.Downtime) -> datetime:
    return span.begin_time.ToDatetime(UTC)


def end_of(span: pb.Downtime) -> datetime:
    return span.end_time.ToDatetime(UTC)


def why_site_is_misspelt(site: str, others: Iterable[str]) -> str:
    """Return a refusal if a site differs from another one only in case; "" if it does not."""
    twins = sorted(other for other in others if other != site and other.casefold() == site.casefold())
    return f"{site} differs only in case from the site {twins[0]}; use one spelling" if twins else ""


def moment(time: datetime, pattern: str = "%Y-%m-%d %H:%M:%S") -> str:
    """Return a time of the steady clock as part of a sentence, in wall-clock time."""
    return f"{to_wall(time):{pattern}} UTC"


def author(written: pb.Written) -> str:
    """Return who wrote an item, with the reason."""
    owner = written.owner or "an unknown caller"
    return f"{owner} ({written.reason})" if written.reason else owner


def as_downtime(item: pb.Downtime) -> Downtime:
    """Return a downtime as an attribute of an instance."""
    return Downtime(item.written.owner, item.written.reason, end_of(item))
