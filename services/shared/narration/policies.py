"""Says what a change of a policy would do: each value before and after, and the protection that it gives up."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from primacy.advice.v1.impact_pb2 import Impact

from services.shared.narration.impact import PROTECTION, give_up
from services.shared.registry.items import Registry, Scope
from services.shared.registry.policy import (
    FIELDS,
    Durability,
    LossRule,
    Mode,
    Policy,
    effective_policy,
    field_text,
    option_name,
    value_text,
    values_of,
)

_LOWER_DURABILITIES: Final = {
    Durability.ASYNC: "a failover may lose acknowledged writes",
    Durability.SEMI_SYNC: "after the semi-sync timeout, a failover may lose acknowledged writes",
    Durability.STRICT: "the loss of a site may lose acknowledged writes",
}
_PRICES: Final = {
    Durability.ASYNC: "a failover may lose acknowledged writes; commits that wait now are acknowledged",
    Durability.SEMI_SYNC: "each commit takes a round trip to a replica; after a timeout, writes are unprotected",
    Durability.STRICT: "each commit takes a flush to disk and a round trip to a replica",
    Durability.STRICT_CROSS_SITE: "each commit takes a flush to disk and a round trip to a replica in another site",
}


def describe_policy_change(before: Registry, after: Registry, scope: Scope, name: str) -> Impact:
    """Return the impact of a change of the policy of a scope, which people know as `name`.

    A value is listed if it changes, also as the effect of another one, or if the scope begins or ceases to set it.
    """
    old, new = (
        effective_policy(registry, scope.cluster_id, scope.instance).as_intended() for registry in (before, after)
    )
    old_own, new_own = (
        values_of(registry.policies[scope]) if scope in registry.policies else {} for registry in (before, after)
    )
    impact = Impact(headline=f"{'Change' if new_own else 'Delete'} the policy of {name}")
    for field in FIELDS:
        if getattr(old, field) != getattr(new, field) or old_own.get(field) != new_own.get(field):
            impact.value_changes.add(
                scope=name,
                name=option_name(field),
                before=_describe_value(old, field, scope, is_own=field in old_own),
                after=_describe_value(new, field, scope, is_own=field in new_own),
            )
    for field, text in _find_lost_protection(old, new, name):
        give_up(impact, PROTECTION, f"{field} {name}", text)
    if new.durability and any(old_own.get(field) != new_own.get(field) for field in ("durability", "degrade_after")):
        impact.warnings.append(f"The price of {value_text(new.durability)}: {_describe_price(new, new.durability)}.")
    return impact


def _describe_price(policy: Policy, durability: Durability) -> str:
    if policy.may_degrade:
        return (
            f"{_PRICES[durability]}; commits continue {_describe_delay(policy)} without a replica; until"
            " one has caught up, new writes have only one copy, and a failover needs the primary's agent"
        )
    without_replica = "; without one, no commit completes; a failover that could lose an acknowledged write is refused"
    return _PRICES[durability] + without_replica * durability.is_strict


def _describe_delay(policy: Policy) -> str:
    return f"after {'at most ' if policy.has_default_delay else ''}{value_text(policy.degrade_after)}"


def _get_shortest_wait(policy: Policy) -> timedelta:
    """Return for how long commits wait at least before they continue without a replica."""
    return timedelta() if policy.has_default_delay else policy.degrade_after or timedelta.max


def _describe_value(policy: Policy, field: str, scope: Scope, *, is_own: bool) -> str:
    value, source = getattr(policy, field), policy.scope_of(field)
    text = "never" if field == "degrade_after" and value == timedelta() else field_text(field, value)
    if scope.instance is not None and not is_own:  # The policy of the server's cluster is not known here.
        return "inherited"
    if is_own or value in (None, ()):
        return text
    if policy.is_strict and field in ("loss_rule", "failure_timeout", "rebuild_unacknowledged") and source != Scope():
        return f"{text} (default of strict)"
    return f"{text} ({'default' if source is None else f'from {source}'})"


def _find_lost_protection(old: Policy, new: Policy, name: str) -> Iterator[tuple[str, str]]:
    """Yield each field that protects less than before, with the effect."""
    old_durability, new_durability = (policy.durability or Durability.ASYNC for policy in (old, new))
    if list(Durability).index(new_durability) < list(Durability).index(old_durability):
        effect = _LOWER_DURABILITIES[new_durability]
        yield "durability", f"Ends the {value_text(old_durability)} durability of {name}: {effect}"
    elif _rank_loss(new) > _rank_loss(old):
        yield "loss_rule", f"A failover of {name} may lose more transactions than before"
    if old.is_strict and new.may_degrade and _get_shortest_wait(new) < _get_shortest_wait(old):
        delay = _describe_delay(new)
        yield "degrade_after", f"Commits of {name} continue {delay} without a replica, and then have one copy"
    if old.fence_required and not new.fence_required:
        yield "fence_required", f"A failover of {name} no longer waits until the former primary is fenced"
    if old.mode is Mode.ACT and new.mode is not Mode.ACT:
        release = ", and undoes the settings of strict durability there" if old.is_strict else ""
        yield "mode", f"primacy no longer recovers or changes {name}{release}"


def _rank_loss(policy: Policy) -> tuple[int, int]:
    return list(LossRule).index(policy.loss_rule), policy.max_lost_transactions or 0
