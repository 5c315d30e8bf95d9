"""The reasons for which a verdict is not reported, or not as an actionable finding. Pure.

Whether an actionable finding starts a recovery is decided by the gates of the recovery service.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from primacy.analysis.v1.analysis_pb2 import Suppression

from services.analysis.core.description import way_out
from services.analysis.core.instance_facts import InstanceFacts
from services.analysis.core.kinds import FindingKind, StructureWarning


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of the rules for one instance."""

    instance_facts: InstanceFacts
    kind: FindingKind
    warnings: tuple[StructureWarning, ...] = ()

    @property
    def clean(self) -> bool:
        return self.kind is FindingKind.NO_PROBLEM and not self.warnings


def why_omitted(verdict: Verdict) -> Iterator[Suppression]:
    """Yield the reasons for which there is no finding."""
    facts = verdict.instance_facts
    if (pattern := facts.limits.ignoring(facts.instance.host)) is not None:
        remedy = "remove the filter from the setting recovery_ignore_hostname_filters"
        yield Suppression(name="ignored_host", reason=f"the filter {pattern!r} matches its host name", remedy=remedy)
    # With replicas, a replaced primary stays a finding: they need a new source.
    if facts.replaced and verdict.kind is FindingKind.DEAD_PRIMARY_WITHOUT_REPLICAS:
        remedy = "nothing to do: `primacy findings` lists it as a server that is down"
        yield Suppression(name="replaced", reason="another server is the published primary", remedy=remedy)


def why_skipped(verdict: Verdict) -> Iterator[Suppression]:
    """Yield the reasons for which lists show the finding only on request."""
    facts = verdict.instance_facts
    if facts.downtimed:
        yield Suppression(
            name="downtime",
            reason="it is in downtime",
            remedy="wait until the downtime ends, or start a recovery by hand",
        )
    if verdict.kind.consequence.about_replicas and facts.counts.replicas == facts.counts.downtimed:
        reason = "the finding is only about its replicas, which are all in downtime"
        yield Suppression(name="replicas_downtime", reason=reason, remedy="end the downtime of one replica")


def why_not_actionable(verdict: Verdict) -> Iterator[Suppression]:
    """Yield the reasons for which a problem is reported, but is not actionable."""
    facts, kind = verdict.instance_facts, verdict.kind
    if not kind.actionable and not verdict.clean:
        recovery = kind.consequence.recovery
        reason = (
            f"the recovery for {kind.value} is: {recovery.value}"
            if recovery
            else "primacy does not repair this by itself"
        )
        yield Suppression(name="recovery", reason=reason, remedy=way_out(kind, facts.instance))
    if not facts.read_before:
        remedy = "wait for a successful probe, or recover it by hand"
        yield Suppression(name="never_read", reason="it was never read: its role is not known", remedy=remedy)
