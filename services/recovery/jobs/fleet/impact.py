"""Describes the difference between a fleet file and the fleet as a plan."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from copy import replace

from primacy.advice.v1.impact_pb2 import Impact
from primacy.consensus.v1 import registry_pb2 as pb

from services.recovery.jobs.fleet.difference import Difference
from services.recovery.jobs.fleet.overrides import describe_server_orders
from services.shared.narration.impact import PROTECTION, give_up
from services.shared.narration.policies import describe_policy_change
from services.shared.registry.fleet_file import path_text
from services.shared.registry.home import list_servers_at_home, select_at_home
from services.shared.registry.items import FLEET, RECOVERIES, Registry, Scope
from services.shared.registry.policy import Policy, effective_policy
from services.shared.runtime.clock import utc_now
from services.shared.runtime.config.patterns import matches_host
from services.shared.topology.convert import key_from_proto, rule_from_proto
from services.shared.topology.instance import PromotionRule
from services.shared.topology.key import InstanceKey


def describe_difference(difference: Difference, undiscovered: Mapping[str, Sequence[InstanceKey]]) -> Impact:
    """Return the plan; `undiscovered` has the seeds of the clusters that were new when the request began."""
    before, (after, scopes) = difference.fleet.registry, _apply_policies(difference)
    actions = [f"change {_counted(len(difference.changes), 'value')}"] if difference.changes else []
    actions += [f"discover {_counted(len(undiscovered), 'cluster')}"] if undiscovered else []
    headline = " and ".join(actions).capitalize() or "The fleet is as the file declares it"
    if difference.overrides and not actions:
        orders = _counted(len(difference.overrides), "temporary order")
        headline = f"The file changes nothing, but is overridden by {orders}"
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
    impact.warnings.extend(_list_excluded_servers(difference, after, scopes))
    impact.warnings.extend(_list_distant_homes(difference, after))
    impact.warnings.extend(_list_impossible_promotions(difference, after))
    impact.warnings.extend(describe_server_orders(difference.fleet, utc_now()))
    if any(change.name == RECOVERIES and change.after == "off" for change in difference.changes):
        give_up(impact, PROTECTION, RECOVERIES, "No cluster is recovered automatically any more")
    if difference.kept:
        impact.warnings.append(f"Not in the file, and removed only by --prune: {_counted(difference.kept, 'value')}")
    return impact


def _list_excluded_servers(difference: Difference, after: Registry, scopes: Sequence[Scope]) -> Iterator[str]:
    """Yield the monitored servers and the seeds that each new pattern of `promotion_ignore_hosts` matches."""
    if all(change.name != "promotion_ignore_hosts" for change in difference.changes):
        return
    fleet, servers = difference.fleet, defaultdict[Scope | None, list[InstanceKey]](list)
    keys = fleet.keys | difference.cluster_keys
    for cluster_id, key in keys.items():
        source = effective_policy(after, cluster_id).scope_of("promotion_ignore_hosts")
        servers[source] += difference.undiscovered.get(key) or fleet.servers_of(cluster_id)
    for scope in scopes:
        old, new = (registry.policies.get(scope, pb.Policy()) for registry in (fleet.registry, after))
        if new.promotion_ignore_hosts != old.promotion_ignore_hosts:
            for pattern in new.promotion_ignore_hosts:
                matched = ", ".join(str(server) for server in sorted(servers[scope]) if matches_host(pattern, server))
                effect = f"excludes {matched}" if matched else "matches no known server"
                yield f"In {keys.get(scope.cluster_id, scope)}, {pattern} {effect}"


def _list_distant_homes(difference: Difference, after: Registry) -> Iterator[str]:
    """Yield a warning for each cluster that gets a home without a server, or away from its primary."""
    if all(change.name != "home" for change in difference.changes):
        return
    fleet = difference.fleet
    changed_sites = {write.item.instance_site.site.casefold() for write, _ in difference.items}  # Not applied yet.
    for cluster_id, record in sorted(fleet.records.items()):
        home = effective_policy(after, cluster_id).home
        if not home or home == effective_policy(fleet.registry, cluster_id).home or home.casefold() in changed_sites:
            continue
        key = difference.cluster_keys.get(cluster_id, fleet.keys[cluster_id])
        at_home = list_servers_at_home(home, cluster_id, fleet.snapshot)
        if not at_home:
            yield f"The home {home} has no effect on {key}: it is neither one of its servers nor the site of one"
        elif fleet.snapshot.known_as(record.endpoint) not in at_home:
            yield f"The primary of {key} is not at its home {home}; it returns by itself only after a failover"


def _list_impossible_promotions(difference: Difference, after: Registry) -> Iterator[str]:
    """Yield a warning for each cluster in which no replica, or no server at its home, may be promoted."""
    if {change.name for change in difference.changes}.isdisjoint(("promotion_ignore_hosts", "home", "rule", "site")):
        return
    fleet = difference.fleet
    sites = {key: server.data_center for key, server in fleet.snapshot.instances.items()}
    rules = {key: server.promotion_rule for key, server in fleet.snapshot.instances.items()}
    sites |= {key: item.site for key, item in fleet.registry.sites.items()}
    rules |= {key: rule_from_proto(item.rule) for key, item in fleet.registry.rules.items()}
    for write, _ in difference.items:
        site, rule = write.item.instance_site, write.item.promotion_rule
        if site.instance:
            sites[key_from_proto(site.instance)] = "" if write.remove else site.site
        elif rule.instance:
            rules[key_from_proto(rule.instance)] = PromotionRule.NEUTRAL if write.remove else rule_from_proto(rule.rule)

    for cluster_id, key in (fleet.keys | difference.cluster_keys).items():
        policy = effective_policy(after, cluster_id)
        servers = difference.undiscovered.get(key) or fleet.servers_of(cluster_id)
        excluded = {server for server in servers if rules.get(server) is PromotionRule.MUST_NOT}
        for pattern in policy.promotion_ignore_hosts:
            excluded.update(server for server in servers if matches_host(pattern, server))
        if not excluded:
            continue
        record = fleet.records.get(cluster_id)
        primary = None if record is None else fleet.snapshot.known_as(record.endpoint)
        if len(servers) > 1 and excluded | {primary} >= set(servers):
            yield f"{key} cannot fail over: each of its replicas is excluded from promotion"
        own_sites = {server: sites.get(server, "") for server in servers}
        at_home = select_at_home(policy.home, own_sites, fleet.snapshot) if policy.home else []
        if at_home and excluded.issuperset(at_home):
            names = ", ".join(map(str, at_home))
            yield f"The primary of {key} cannot return to its home {policy.home}: {names} may not be promoted"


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
