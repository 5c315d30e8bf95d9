"""The temporary orders because of which the fleet does not behave as its file declares."""

from collections.abc import Collection, Iterator
from datetime import UTC, datetime

from services.recovery.jobs.fleet.declared import DeclaredFleet, temporary_values
from services.shared.registry.items import Scope, author, end_of, expires, holds_at, moment
from services.shared.registry.policy import field_text


def list_overrides(fleet: DeclaredFleet, replaced: Collection[Scope], now: datetime) -> Iterator[tuple[str, str]]:
    """Yield what each temporary policy, pause and downtime of a cluster does, and the same with its end and author.

    Args:
        replaced: The scopes whose policies the file writes, which ends a temporary one.
    """
    for scope, policy in fleet.registry.policies.items():
        is_monitored = not scope.cluster_id or scope.cluster_id in fleet.keys
        if expires(policy) and scope not in replaced and is_monitored and (temporary := temporary_values(policy)):
            values = ", ".join(f"{name} = {field_text(name, value)}" for name, value in temporary.items())
            order = f"{fleet.keys.get(scope.cluster_id, scope)} has the temporary policy {values}"
            yield order, f"{order} until {moment(policy.expire_time.ToDatetime(UTC))}, set by {author(policy.written)}"
    for cluster_id, key in fleet.keys.items():
        downtime, record = fleet.registry.downtimes.get(Scope(cluster_id)), fleet.records.get(cluster_id)
        if downtime is not None and holds_at(downtime, now):
            order = f"{key} is in downtime"
            yield order, f"{order} until {moment(end_of(downtime))}, set by {author(downtime.written)}"
        if record is not None and record.pause is not None and record.is_paused(now):
            order = f"{key} is paused"
            yield order, f"{order} by {record.pause.owner} ({record.pause.reason})"


def describe_server_orders(fleet: DeclaredFleet, now: datetime) -> Iterator[str]:
    """Yield the temporary orders for single servers. Scripts renew them all the time, so they are no difference."""
    registry = fleet.registry
    if ruled := sorted(key for key, rule in registry.rules.items() if expires(rule)):
        yield f"With a temporary promotion rule: {', '.join(map(str, ruled))}"
    scopes = (scope for scope, downtime in registry.downtimes.items() if holds_at(downtime, now))
    if down := sorted(scope.instance for scope in scopes if scope.instance):
        yield f"In downtime: {', '.join(map(str, down))}"
