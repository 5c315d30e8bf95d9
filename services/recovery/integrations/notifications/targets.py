"""What a message to people consists of, and which target gets it. Pure; the settings import it."""

import enum
from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass, field
from datetime import datetime
from fnmatch import fnmatchcase

from services.recovery.core.model.recovery import Recovery
from services.shared.registry.labels import LabelSelector
from services.shared.runtime.errors import InvalidField


class Severity(enum.IntEnum):
    """How urgently an operator has to look at it."""

    INFO = 1
    """An operator requested it, and it succeeded."""
    WARNING = 2
    """It was handled; look at it today."""
    CRITICAL = 3
    """Writes are refused or lost, or may be: act now."""


@dataclass(frozen=True, slots=True)
class Notification:
    """One message.

    Attributes:
        cluster: Its name; empty = it concerns all clusters.
        title: One line about what happened; pagers show only this.
        lines: What failed and when, what was done, what may be lost, what to do; one fact per line.
        event: Identifies the event in the whole group, which sends one message about it.
        begin_time: When the event began; None = now.
        recovery: The recovery that it is about, for links; None = no recovery.
        leaderless: There is no leader that could send it in place of this node.
        incident_id: The incident that it is about, if any. A pager keeps one alert for each.
        resolves_above: The incident is no longer worse than this, so it is over for targets with a higher threshold.
        resolves: It is over for the target of this copy, which was told of the incident.
    """

    severity: Severity
    cluster: str
    title: str
    lines: tuple[str, ...]
    event: str = ""
    begin_time: datetime | None = None
    recovery: Recovery | None = None
    leaderless: bool = False
    incident_id: str = ""
    resolves_above: int | None = None
    resolves: bool = False


@dataclass(frozen=True, slots=True)
class Target:
    """Who gets messages.

    Attributes:
        url: Address for Apprise, such as `slack://…` or `mailto://…`; it contains secrets.
        severity: The lowest one that is sent.
        clusters: Pattern for the name of the cluster, such as `shop*`.
        labels: The labels that the cluster must have.
    """

    url: str
    severity: Severity = Severity.WARNING
    clusters: str = "*"
    labels: LabelSelector = field(default_factory=LabelSelector)

    @classmethod
    def parse(cls, text: str) -> Target:
        """Parse a URL after the filters `severity=…`, `cluster=…` and `label=…`; no `ValueError` has the text."""
        *filters, url = text.split() or ("",)
        if "://" not in url:
            raise ValueError("the last word is not a URL such as slack://…")
        target, labels = cls(url), []
        for condition in filters:
            name, _, value = condition.partition("=")
            if name == "severity" and value.upper() in Severity.__members__:
                target = replace(target, severity=Severity[value.upper()])
            elif name == "cluster" and value:
                target = replace(target, clusters=value)
            elif name == "label":
                labels.append(value)
            else:
                raise ValueError("use severity=info|warning|critical, cluster=NAME or label=NAME=VALUE before the URL")
        try:
            return replace(target, labels=LabelSelector.parse(labels))
        except InvalidField:
            raise ValueError("write a label as label=team=payments before the URL") from None

    def wants(self, notification: Notification, labels: Mapping[str, str] = frozendict()) -> bool:
        """Return whether it gets a message; `labels` are those of its cluster."""
        is_selected = fnmatchcase(notification.cluster, self.clusters) and self.labels.matches(labels)
        return (is_selected or not notification.cluster) and notification.severity >= self.severity

    @property
    def name(self) -> str:
        """The kind of target, without its secrets."""
        return self.url.partition(":")[0]
