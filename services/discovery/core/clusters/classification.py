"""Labels servers and clusters with what operators supply, such as data center, alias and promotion rule. Pure.

A label comes from a configured SQL query, from a pattern for host names, or from the registry: the settings that
operators store in primacy. The queries use separate connections, so that a hanging one does not delay a probe.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field, fields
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

_PROMOTION_RULES: Final = {rule.name.lower(): rule for rule in PromotionRule}
LABELS: Final = "labels"
LAG: Final = "lag"
"""The name of the operator's query for replication lag; the queries for labels are `labels`, `labels 2` and so on."""
PATTERN_LABELS: Final = ("data_center", "region", "environment", "cluster_alias")
"""The labels that the host name pattern can provide, as an alternative to a query."""


@dataclass(frozen=True, slots=True)
class Classification:
    """A server's labels from the operator's queries or host name pattern. An unknown label is None.

    Attributes:
        environment: `prod`, `test`, …
        cluster_alias: The alias of the cluster. Only the primary's value is used.
        cluster_domain: The domain name of the cluster. Only the primary's value is used.
        promotion_rule: Whether the server is preferred or avoided when a replica is chosen for promotion.
        semi_sync_priority: Replicas with a higher number acknowledge first. A replica with 0 never does.
        lag: The replication lag that the operator's lag query returned.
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


_MAX_LABEL_LENGTH: Final = 255
_PRIORITY: Final = re.compile("[0-9]{1,9}")
_LABEL_COLUMNS: Final = frozenset(field.name for field in fields(Classification)) - {LAG}


def split_label_queries(labels_query: str) -> dict[str, str]:
    """Split the setting `labels_query` at semicolons; return its statements by name: `labels`, `labels 2` and so on."""
    statements = enumerate(filter(None, map(str.strip, labels_query.split(";"))), start=1)
    return {LABELS if number == 1 else f"{LABELS} {number}": statement for number, statement in statements}


@dataclass(frozen=True, slots=True)
class Classifiers:
    """The operator's SQL queries and host name pattern that give each server its labels, such as the data center.

    Attributes:
        queries: The SQL by query name. The query `LAG` returns one column. The other queries return columns that are
            named like fields of `Classification`.
        host_pattern: A regular expression for host names, whose groups are named like fields of `Classification`.
    """

    queries: Mapping[str, str] = field(default_factory=dict)
    host_pattern: re.Pattern[str] = re.compile("")

    def match_host_pattern(self, key: InstanceKey) -> Classification:
        """Return the labels, such as the data center, that the configured pattern extracts from a host name."""
        match = self.host_pattern.search(key.host)
        groups: dict[str, Any] = {} if match is None else match.groupdict()
        return Classification(**groups)

    def get_label_queries(self) -> dict[str, str]:
        """Return the queries for labels, whose results rarely change, by query name."""
        return {name: sql for name, sql in self.queries.items() if name != LAG}

    def get_lag_queries(self) -> dict[str, str]:
        """Return the lag query under its name, or an empty dict if none is configured."""
        return {name: sql for name, sql in self.queries.items() if name == LAG}

    def apply_query_results(
        self, key: InstanceKey, classification: Classification, rows_by_query: Mapping[str, Rows]
    ) -> Classification:
        """Return `classification`, updated with the results of the operator's queries.

        A failed query is missing from `rows_by_query`, and its labels keep their values. If a label is NULL, or all
        queries succeeded and none returned it, the host name pattern provides the label. The lag is not kept: an old
        value would hide the lag that the server reports.
        """
        rows = [next(iter(rows), {}) for name, rows in rows_by_query.items() if name != LAG]
        if rows:
            host_labels = self.match_host_pattern(key)
            if rows_by_query.keys() >= self.get_label_queries().keys():
                classification = host_labels
            columns = {column.lower(): value for row in rows for column, value in row.items()}
            labels = {
                name: getattr(host_labels, name) if columns[name] is None else _parse_label(name, columns[name])
                for name in sorted(_LABEL_COLUMNS & columns.keys())
            }
            classification = replace(classification, **labels)
        return replace(classification, lag=_parse_lag(_get_first_value(rows_by_query.get(LAG, ()))))


def _parse_label(name: str, value: object) -> Any:
    text = str(value)[:_MAX_LABEL_LENGTH]
    if name == "promotion_rule":
        return _PROMOTION_RULES.get(text.lower(), PromotionRule.NEUTRAL)
    if name == "semi_sync_priority":
        return int(text) if _PRIORITY.fullmatch(text) else None
    return text


def _get_first_value(rows: Rows) -> str:
    value = next(iter(rows[0].values()), None) if rows else None
    return "" if value is None else str(value)[:_MAX_LABEL_LENGTH]


def _parse_lag(text: str) -> timedelta | None:
    """Parse a lag in seconds, or None if it is invalid. A negative lag, caused by clock skew, becomes zero."""
    try:
        return reported_span(float(text))
    except ValueError, OverflowError:
        return None


class Annotations:
    """Holds what operators supply about servers and clusters, such as data centers, aliases, downtimes and tags."""

    def __init__(self, classifiers: Classifiers) -> None:
        self._classifiers = classifiers
        self._classifications: dict[InstanceKey, Classification] = {}
        self._gaps: dict[InstanceKey, tuple[ReadingGap, ...]] = {}
        self._drained_by_cluster: dict[str, dict[InstanceKey, Downtime]] = {}
        self._drain_downtimes: dict[InstanceKey, Downtime] = {}
        self.registry = Registry()

    def update_drains(self, entries: Iterable[DirectoryEntry]) -> set[InstanceKey]:
        """Store which servers these cluster records list as drained (taken out of service for planned work).

        Return the endpoints that are drained in those clusters now, or were before.
        """
        affected_keys: set[InstanceKey] = set()
        for entry in entries:
            affected_keys.update(self._drained_by_cluster.pop(entry.cluster_id, ()), dict(entry.drained))
            if entry.drained:
                self._drained_by_cluster[entry.cluster_id] = dict(entry.drained)
        if affected_keys:
            self._drain_downtimes = {
                key: downtime for downtimes in self._drained_by_cluster.values() for key, downtime in downtimes.items()
            }
        return affected_keys

    def restore_labels(self, instance: Instance) -> None:
        """Restore a server's saved labels, such as its data center; they apply until a query succeeds."""
        host_labels = self._classifiers.match_host_pattern(instance.key)
        self._classifications[instance.key] = replace(
            host_labels,
            data_center=host_labels.data_center or instance.data_center or None,
            region=host_labels.region or instance.region or None,
            environment=host_labels.environment or instance.environment or None,
            instance_alias=instance.alias or None,
            promotion_rule=instance.promotion_rule if LABELS in self._classifiers.queries else None,
            semi_sync_priority=instance.semi_sync.priority,
        )

    def drop_stored_site(self, key: InstanceKey) -> None:
        """Discard the data center that was loaded from discovery's store for a server.

        Call this once the registry is loaded, because the stored value may come from a setting that was deleted since.
        If `labels_query` is configured, the stored value stays until that query succeeds.
        """
        if LABELS not in self._classifiers.queries:
            site = self._classifiers.match_host_pattern(key).data_center
            self._classifications[key] = replace(self.get_classification(key), data_center=site)

    def forget(self, key: InstanceKey) -> None:
        """Discard the labels and query errors of a server that is no longer monitored."""
        self._classifications.pop(key, None)
        self._gaps.pop(key, None)

    def get_classification(self, key: InstanceKey) -> Classification:
        """Return the labels of a server. Until a query has succeeded, they come from the host name pattern."""
        labels = self._classifications.get(key)
        if labels is None:
            labels = self._classifications[key] = self._classifiers.match_host_pattern(key)
        return labels

    def set_classification(
        self, key: InstanceKey, classification: Classification, gaps: tuple[ReadingGap, ...]
    ) -> None:
        """Store the labels of an instance from the configured queries; `gaps` describes the queries that failed."""
        self._classifications[key] = classification
        self._gaps[key] = gaps

    def get_query_errors(self, key: InstanceKey) -> tuple[ReadingGap, ...]:
        """Return the errors of the operator's label and lag queries that failed on a server."""
        return self._gaps.get(key, ())

    def build_instance_fields(
        self,
        instance: Instance,
        other_endpoints: Collection[InstanceKey],
        former_keys: Iterable[InstanceKey],
        cluster_id: str,
        now: datetime,
    ) -> dict[str, Any]:
        """Return the `Instance` fields that come from labels and the registry, such as site and downtime, by name.

        A server that has moved keeps the promotion rule of its `former_keys`. It may be in another site now.
        """
        labels, registry = self.get_classification(instance.key), self.registry
        downtime = registry.downtime_of(cluster_id, instance.key, now)
        rule = registry.rule_of(instance.key, *other_endpoints, *former_keys)
        field_values: dict[str, Any] = {
            "data_center": registry.site_of((instance.key, *other_endpoints)) or labels.data_center or "",
            "region": labels.region or "",
            "environment": labels.environment or "",
            "alias": labels.instance_alias or "",
            "promotion_rule": rule or labels.promotion_rule or PromotionRule.NEUTRAL,
            "downtime": self._drain_downtimes.get(instance.key) if downtime is None else as_downtime(downtime),
            "tags": registry.tags_of.get(instance.key, ()),
            "pools": registry.pools_of.get(instance.key, ()),
        }
        if labels.semi_sync_priority != instance.semi_sync.priority:
            field_values["semi_sync"] = altered(instance.semi_sync, priority=labels.semi_sync_priority)
        if any(channel.query_lag != labels.lag for channel in instance.channels):
            field_values["channels"] = tuple(altered(channel, query_lag=labels.lag) for channel in instance.channels)
        return field_values

    def get_registry_alias(self, cluster_id: str) -> str:
        """Return the alias that an operator gave a cluster, or "" if there is none."""
        cluster_name = self.registry.names.get(cluster_id)
        return cluster_name.alias if cluster_name is not None else ""

    def get_label_alias(self, primary: InstanceKey | None) -> str:
        """Return the cluster alias from the labels of the primary, or "" if there is none."""
        return (self.get_classification(primary).cluster_alias or "") if primary is not None else ""

    def get_cluster_domain(self, cluster_id: str, primary: InstanceKey | None) -> str:
        """Return the domain name of a cluster from the registry, or else from the primary's labels, or else ""."""
        cluster_name = self.registry.names.get(cluster_id)
        if cluster_name is not None and cluster_name.domain:
            return cluster_name.domain
        return (self.get_classification(primary).cluster_domain or "") if primary is not None else ""
