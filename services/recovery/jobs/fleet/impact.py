"""Describes the difference between a fleet file and the fleet as a plan."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from primacy.advice.v1.impact_pb2 import Impact

from services.recovery.jobs.fleet.difference import Difference
from services.shared.narration.impact import PROTECTION, give_up
from services.shared.narration.policies import describe_policy_change
from services.shared.registry.fleet_file import path_text
from services.shared.registry.items import FLEET, RECOVERIES, Registry, Scope
from services.shared.registry.policy import Policy, effective_policy
from services.shared.topology.key import InstanceKey


def describe_difference(difference: Difference, undiscovered: Mapping[str, Sequence[InstanceKey]]) -> Impact:
    """Return the plan; `undiscovered` has the seeds of the clusters that were new when the request began."""
    before, (after, scopes) = difference.fleet.registry, _apply_policies(difference)
    actions = [f"change {_counted(len(difference.changes), 'value')}"] if difference.changes else []
    actions += [f"discover {_counted(len(undiscovered), 'cluster')}"] if undiscovered else []
    headline = " and ".join(actions).capitalize() or "The fleet is as the file declares it"
    impact = Impact(headline=headline, changes_nothing=not actions, warnings=difference.warnings)
    for key, seeds in undiscovered.items():
        impact.value_changes.add(
            scope=path_text(("clusters", key)), name="seeds", before="not monitored", after=", ".join(map(str, seeds))
        )
    impact.value_changes.extend(difference.changes)
    impact.value_changes.sort(key=lambda change: change.scope)
    keys = difference.fleet.keys | difference.cluster_keys
    for scope in scopes:
        of_policy = describe_policy_change(before, after, scope, keys.get(scope.cluster_id) or str(scope))
        impact.gives_up.extend(of_policy.gives_up)
        impact.warnings.extend(warning for warning in of_policy.warnings if warning not in impact.warnings)
    if any(change.name == RECOVERIES and change.after == "off" for change in difference.changes):
        give_up(impact, PROTECTION, RECOVERIES, "No cluster is recovered automatically any more")
    if difference.kept:
        impact.warnings.append(f"Not in the file, and removed only by --prune: {_counted(difference.kept, 'value')}")
    return impact


def list_new_durabilities(difference: Difference) -> list[tuple[str, Policy]]:
    """Return ID and resulting policy of each published cluster for which the file changes the durability."""
    fleet, (after, scopes) = difference.fleet, _apply_policies(difference)
    if all(change.name != "durability" for change in difference.changes):
        return []
    cluster_ids = fleet.records.keys() & (fleet.records if FLEET in scopes else {scope.cluster_id for scope in scopes})
    policies = ((key, effective_policy(after, key)) for key in sorted(cluster_ids, key=fleet.keys.__getitem__))
    return [
        (key, policy)
        for key, policy in policies
        if "durability" in policy.sources and policy.durability != effective_policy(fleet.registry, key).durability
    ]


def _apply_policies(difference: Difference) -> tuple[Registry, list[Scope]]:
    """Return the registry with the policies of the file, and the scopes in which they change."""
    writes = {Scope.of(write.item.policy): write for write, _ in difference.items if write.item.HasField("policy")}
    policies = {**difference.fleet.registry.policies, **{scope: write.item.policy for scope, write in writes.items()}}
    remaining = {scope: policy for scope, policy in policies.items() if scope not in writes or not writes[scope].remove}
    return replace(difference.fleet.registry, policies=remaining), list(writes)


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"
