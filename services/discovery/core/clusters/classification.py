"""Labels servers and clusters with what operators supply, such as data center, alias and promotion rule. Pure.

A label comes from a configured SQL query, from a pattern for host names, or from the registry: the settings that
operators store in primacy. The queries use separate connections, so that a hanging one does not delay a probe.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import datetime, timedelta
from typing import Any, Final

from services.discovery.core.model import DirectoryEntry
from services.shared.mysql.replication_status import reported_span
from services.shared.registry.items import Registry, as_downtime
from services.shared.topology.instance import Downtime, Instance, PromotionRule
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import ReadingGap
from services.shared.topology.value import altered

Rows = Sequence[Mapping[str, Any]]

_RULES: Final = {rule.name.lower(): rule for rule in PromotionRule}
LABELS: Final = "labels"
LAG: Final = "lag"
"""The name of the operator's query for replication lag; the queries for labels are `labels`, `labels 2` and so on."""
PATTERN_LABELS: Final = ("data_center", "region", "environment", "cluster_alias")
"""The labels that the host name pattern can provide, as an alternative to a query."""


@dataclass(frozen=True, slots=True)
class Classification:
    """A server's labels, such as its data center, from the operator's queries or host name pattern; None = unknown.

    Attributes:
        environment: `prod`, `test`, …
        cluster_alias: Alias of its cluster, queried on the primary.
        cluster_domain: Domain name of its cluster, queried on the primary.
        promotion_rule: How to treat it when a replica is chosen for promotion.
        semi_sync_priority: Replicas with a higher number acknowledge first; 0 = never.
        lag: Its lag, from the lag query.
    """

    data_center: str | None = None
    region: str | None = None
    environment: str | None = None
    instance_alias: str | None = None
    cluster_alias: str | None = None
    cluster_domain: str | None = None
    promotion_rule: PromotionRule | None = None
    semi_sync_priority: int | None = None
    lag: timedelta | None = None


_MAX_NAME: Final = 255
_PRIORITY: Final = re.compile("[0-9]{1,9}")
_LABEL_COLUMNS: Final = frozenset(field.name for field in fields(Classification)) - {LAG}


def label_queries(text: str) -> dict[str, str]:
    """Split the setting `labels_query` at semicolons; return its statements by name: `labels`, `labels 2` and so on."""
    statements = enumerate(filter(None, map(str.strip, text.split(";"))), start=1)
    return {LABELS if number == 1 else f"{LABELS} {number}": statement for number, statement in statements}


@dataclass(frozen=True, slots=True)
class Classifiers:
    """The operator's SQL queries and host name pattern that give each server its labels, such as the data center.

    Attributes:
        queries: `LAG` returns one column. All others return columns that are named like fields of `Classification`.
        host_pattern: For host names; its groups are named like those fields.
    """

    queries: Mapping[str, str] = field(default_factory=dict)
    host_pattern: re.Pattern[str] = re.compile("")

    def by_patterns(self, key: InstanceKey) -> Classification:
        """Return the labels, such as the data center, that the configured pattern extracts from a host name."""
        match = self.host_pattern.search(key.host)
        groups: dict[str, Any] = {} if match is None else match.groupdict()
        return Classification(**groups)

    def static_queries(self) -> dict[str, str]:
        """Return the operator's queries for labels that rarely change, such as the data center, by query name."""
        return {name: sql for name, sql in self.queries.items() if name != LAG}

    def dynamic_queries(self) -> dict[str, str]:
        """Return the operator's query for replication lag, whose result keeps changing, by name; empty if unset."""
        return {name: sql for name, sql in self.queries.items() if name == LAG}

    def classified(self, key: InstanceKey, known: Classification, answers: Mapping[str, Rows]) -> Classification:
        """Return a server's labels (`known`), updated from the operator's queries; a failed query changes nothing.

        Args:
            answers: Rows by query name. For a label that is missing or NULL, the host name pattern applies.
        """
        rows = [next(iter(rows), {}) for name, rows in answers.items() if name != LAG]
        if rows:
            pattern = self.by_patterns(key)
            if answers.keys() >= self.static_queries().keys():
                known = replace(pattern, lag=known.lag)
            columns = {column.lower(): value for row in rows for column, value in row.items()}
            labels = {
                name: getattr(pattern, name) if columns[name] is None else _label(name, columns[name])
                for name in sorted(_LABEL_COLUMNS & columns.keys())
            }
            known = replace(known, **labels)
        return replace(known, lag=_seconds(_single(answers[LAG]))) if LAG in answers else known


def _label(name: str, value: object) -> Any:
    text = str(value)[:_MAX_NAME]
    if name == "promotion_rule":
        return _RULES.get(text.lower(), PromotionRule.NEUTRAL)
    if name == "semi_sync_priority":
        return int(text) if _PRIORITY.fullmatch(text) else None
    return text


def _single(rows: Rows) -> str:
    value = next(iter(rows[0].values()), None) if rows else None
    return "" if value is None else str(value)[:_MAX_NAME]


def _seconds(text: str) -> timedelta | None:
    """Parse a lag in seconds; None if it is invalid. A negative lag, caused by clock skew, becomes zero."""
    try:
        return reported_span(float(text))
    except (ValueError, OverflowError):
        return None


class Annotations:
    """Holds what operators supply about servers and clusters, such as data centers, aliases, downtimes and tags."""

    def __init__(self, classifiers: Classifiers) -> None:
        self._classifiers = classifiers
        self._classified: dict[InstanceKey, Classification] = {}
        self._gaps: dict[InstanceKey, tuple[ReadingGap, ...]] = {}
        self._drained: dict[str, dict[InstanceKey, Downtime]] = {}
        self._drain_downtimes: dict[InstanceKey, Downtime] = {}
        self.registry = Registry()

    def take_drains(self, entries: Iterable[DirectoryEntry]) -> set[InstanceKey]:
        """Store which servers these cluster records list as drained (taken out of service for planned work).

        Return the endpoints that are drained in those clusters now, or were before.
        """
        concerned: set[InstanceKey] = set()
        for entry in entries:
            concerned.update(self._drained.pop(entry.cluster_id, ()), dict(entry.drained))
            if entry.drained:
                self._drained[entry.cluster_id] = dict(entry.drained)
        if concerned:
            self._drain_downtimes = {key: span for spans in self._drained.values() for key, span in spans.items()}
        return concerned

    def remember(self, instance: Instance) -> None:
        """Restore a server's saved labels, such as its data center; they apply until a query succeeds."""
        pattern = self._classifiers.by_patterns(instance.key)
        self._classified[instance.key] = replace(
            pattern,
            data_center=pattern.data_center or instance.data_center or None,
            region=pattern.region or instance.region or None,
            environment=pattern.environment or instance.environment or None,
            instance_alias=instance.alias or None,
            promotion_rule=instance.promotion_rule if LABELS in self._classifiers.queries else None,
            semi_sync_priority=instance.semi_sync.priority,
        )

    def drop_stored_site(self, key: InstanceKey) -> None:
        """Discard the data center that discovery saved for a server before its own restart.

        Call this once the operators' current settings (the registry) are loaded: the saved value may come from a
        setting that was deleted since. If `labels_query` is configured, the saved value stays until that query
        succeeds.
        """
        if LABELS not in self._classifiers.queries:
            site = self._classifiers.by_patterns(key).data_center
            self._classified[key] = replace(self.classification(key), data_center=site)

    def forget(self, key: InstanceKey) -> None:
        """Discard the labels and query errors of a server that is no longer monitored."""
        self._classified.pop(key, None)
        self._gaps.pop(key, None)

    def classification(self, key: InstanceKey) -> Classification:
        """Return the labels of an instance, such as its site, from the configured queries and host name pattern."""
        known = self._classified.get(key)
        if known is None:
            known = self._classified[key] = self._classifiers.by_patterns(key)
        return known

    def classify(self, key: InstanceKey, classification: Classification, gaps: tuple[ReadingGap, ...]) -> None:
        """Store the labels of an instance from the configured queries; `gaps` describes the queries that failed."""
        self._classified[key] = classification
        self._gaps[key] = gaps

    def gaps(self, key: InstanceKey) -> tuple[ReadingGap, ...]:
        """Return the errors of the operator's label and lag queries that failed on a server."""
        return self._gaps.get(key, ())

    def of_instance(
        self, instance: Instance, other_endpoints: Iterable[InstanceKey], cluster_id: str, now: datetime
    ) -> dict[str, Any]:
        """Return the `Instance` fields that come from labels and the registry, such as site and downtime, by name."""
        known, registry = self.classification(instance.key), self.registry
        downtime = registry.downtime_of(cluster_id, instance.key, now)
        rule = registry.rule_of(instance.key)
        facts: dict[str, Any] = {
            "data_center": registry.site_of((instance.key, *other_endpoints)) or known.data_center or "",
            "region": known.region or "",
            "environment": known.environment or "",
            "alias": known.instance_alias or "",
            "promotion_rule": rule or known.promotion_rule or PromotionRule.NEUTRAL,
            "downtime": self._drain_downtimes.get(instance.key) if downtime is None else as_downtime(downtime),
            "tags": registry.tags_of.get(instance.key, ()),
            "pools": registry.pools_of.get(instance.key, ()),
        }
        if known.semi_sync_priority != instance.semi_sync.priority:
            facts["semi_sync"] = altered(instance.semi_sync, priority=known.semi_sync_priority)
        if any(channel.query_lag != known.lag for channel in instance.channels):
            facts["channels"] = tuple(altered(channel, query_lag=known.lag) for channel in instance.channels)
        return facts

    def cluster_alias(self, cluster_id: str) -> str:
        """Return the alias that an operator gave a cluster; empty = none."""
        name = self.registry.names.get(cluster_id)
        return name.alias if name is not None else ""

    def found_alias(self, primary: InstanceKey | None) -> str:
        """Return the alias of a cluster from queries or patterns; empty = none."""
        return (self.classification(primary).cluster_alias or "") if primary is not None else ""

    def cluster_domain(self, cluster_id: str, primary: InstanceKey | None) -> str:
        """Return the domain name of a cluster from the registry, or else from a query; empty = none."""
        name = self.registry.names.get(cluster_id)
        if name is not None and name.domain:
            return name.domain
        return (self.classification(primary).cluster_domain or "") if primary is not None else ""
