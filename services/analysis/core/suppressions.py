"""The reasons for which the result of the rules is not reported, or not as an actionable finding. Pure.

Whether an actionable finding starts a recovery is decided by the gates of the recovery service.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from primacy.analysis.v1.analysis_pb2 import Suppression

from services.analysis.core.description import advice_for
from services.analysis.core.instance_facts import InstanceFacts
from services.analysis.core.kinds import StructureWarning, consequence_of
from services.shared.advice.advice import NO_ADVICE, Advice, WaitUntil, by_hand
from services.shared.advice.convert import advice_to_proto
from services.shared.topology.findings import FindingKind


@dataclass(frozen=True, slots=True)
class RuleResult:
    """The result of the rules for one instance."""

    instance_facts: InstanceFacts
    kind: FindingKind
    warnings: tuple[StructureWarning, ...] = ()

    @property
    def clean(self) -> bool:
        return self.kind is FindingKind.NO_PROBLEM and not self.warnings


def why_omitted(result: RuleResult) -> Iterator[Suppression]:
    """Yield the reasons for which there is no finding."""
    facts = result.instance_facts
    if (pattern := facts.limits.ignoring(facts.instance)) is not None:
        advice = by_hand("remove the filter from the setting recovery_ignore_hostname_filters")
        yield _suppression("ignored_host", f"the filter {pattern!r} matches its host name", advice)
    # With replicas, a replaced primary stays a finding: they need a new source.
    if facts.replaced and result.kind is FindingKind.DEAD_PRIMARY_WITHOUT_REPLICAS:
        yield _suppression("replaced", "primacy announces another server as the primary", NO_ADVICE)


def why_skipped(result: RuleResult) -> Iterator[Suppression]:
    """Yield the reasons for which lists show the finding only on request."""
    facts = result.instance_facts
    if facts.downtimed:
        advice = Advice.of(WaitUntil("the downtime ends")) | by_hand("start a recovery by hand")
        yield _suppression("downtime", "it is in downtime", advice)
    if consequence_of(result.kind).about_replicas and facts.counts.replicas == facts.counts.downtimed:
        reason = "the finding is only about its replicas, which are all in downtime"
        yield _suppression("replicas_downtime", reason, by_hand("end the downtime of one replica"))


def why_not_actionable(result: RuleResult) -> Iterator[Suppression]:
    """Yield the reasons for which a problem is reported, but is not actionable."""
    facts, kind = result.instance_facts, result.kind
    if not consequence_of(kind).actionable and not result.clean:
        recovery = consequence_of(kind).recovery
        reason = (
            f"the recovery for {kind.value} is: {recovery.value}"
            if recovery
            else "primacy does not repair this by itself"
        )
        yield _suppression("recovery", reason, advice_for(kind, facts))
    if not facts.read_before:
        advice = Advice.of(WaitUntil("a probe succeeds")) | by_hand("recover it by hand")
        yield _suppression("never_read", "primacy has never reached it, so its role is not known", advice)


def _suppression(name: str, reason: str, advice: Advice) -> Suppression:
    return Suppression(name=name, reason=reason, advice=advice_to_proto(advice))
