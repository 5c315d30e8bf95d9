"""What a message to people consists of, and which target gets it. Pure; the settings import it."""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from datetime import datetime
from fnmatch import fnmatchcase

from services.recovery.core.model.recovery import Recovery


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
    """

    severity: Severity
    cluster: str
    title: str
    lines: tuple[str, ...]
    event: str = ""
    begin_time: datetime | None = None
    recovery: Recovery | None = None
    leaderless: bool = False


@dataclass(frozen=True, slots=True)
class Target:
    """Who gets messages.

    Attributes:
        url: Address for Apprise, such as `slack://…` or `mailto://…`; it contains secrets.
        severity: The lowest one that is sent.
        clusters: Pattern for the name of the cluster, such as `shop*`.
    """

    url: str
    severity: Severity = Severity.WARNING
    clusters: str = "*"

    @classmethod
    def parse(cls, text: str) -> Target:
        """Parse a URL after the filters `severity=…` and `cluster=…`, if any; `ValueError` never repeats the text."""
        *filters, url = text.split() or ("",)
        if "://" not in url:
            raise ValueError("the last word is not a URL such as slack://…")
        target = cls(url)
        for condition in filters:
            name, _, value = condition.partition("=")
            if name == "severity" and value.upper() in Severity.__members__:
                target = replace(target, severity=Severity[value.upper()])
            elif name == "cluster" and value:
                target = replace(target, clusters=value)
            else:
                raise ValueError("use severity=info|warning|critical or cluster=PATTERN before the URL")
        return target

    def wants(self, notification: Notification) -> bool:
        matches = not notification.cluster or fnmatchcase(notification.cluster, self.clusters)
        return matches and notification.severity >= self.severity

    @property
    def name(self) -> str:
        """The kind of target, without its secrets."""
        return self.url.partition(":")[0]
